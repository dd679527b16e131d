//! A Redis Cluster: each server has the locks of some fences.

use fencegate::Error;
use futures::future::join_all;
use redis::{FromRedisValue, cmd};
use testkit::{
    LockCalls, Redis,
    certificates::{url_parameters, write_certificates},
    eventually, folder,
    ports::Port,
    redis::RedisBuilder,
};

use super::{CONDITION_TIMEOUT, LOCK_KEY, locks, request, waiting};

/// The first of two masters has the slots above this one, and so the lock of the fence `a`.
const LAST_SLOT_OF_SECOND: u16 = 8191;

/// Two masters, and replicas of the first one.
struct Cluster {
    servers: Vec<Redis>,
    _bus_ports: Vec<Port>,
}

impl Cluster {
    async fn start(replicas: usize, builder: impl Fn() -> RedisBuilder) -> Self {
        let bus_ports: Vec<_> = (0..2 + replicas).map(|_| Port::reserve()).collect();
        let start = |bus: &Port| {
            let server = builder().set("cluster-enabled", "yes");
            let server = server.set("repl-diskless-sync-delay", 0);
            server.set("cluster-port", bus.number()).start()
        };
        let servers = join_all(bus_ports.iter().map(start)).await;
        let (last, next) = (LAST_SLOT_OF_SECOND, LAST_SLOT_OF_SECOND + 1);
        run::<()>(&servers[1], &format!("CLUSTER ADDSLOTSRANGE 0 {last}")).await;
        run::<()>(&servers[0], &format!("CLUSTER ADDSLOTSRANGE {next} 16383")).await;
        for (place, (server, bus)) in servers.iter().zip(&bus_ports).enumerate() {
            let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", server.port(), bus.number());
            for earlier in &servers[..place] {
                run::<()>(earlier, &meet).await;
            }
        }
        for server in &servers {
            until_reply(server, "CLUSTER INFO", |info| info.contains("cluster_state:ok")).await;
        }
        let master: String = run(&servers[0], "CLUSTER MYID").await;
        for replica in &servers[2..] {
            run::<()>(replica, &format!("CLUSTER REPLICATE {master}")).await;
            until_reply(replica, "INFO", |info| info.contains("link_status:up")).await;
        }
        for server in &servers {
            let knows_replicas = |nodes: &str| nodes.matches("slave").count() == replicas;
            until_reply(server, "CLUSTER NODES", knows_replicas).await;
        }
        Self {
            servers,
            _bus_ports: bus_ports,
        }
    }
}

async fn run<T: FromRedisValue>(server: &Redis, command: &str) -> T {
    let words: Vec<_> = command.split(' ').collect();
    let connection = &mut server.connect().await;
    cmd(words[0])
        .arg(&words[1..])
        .query_async(connection)
        .await
        .unwrap()
}

async fn until_reply(server: &Redis, command: &str, is_expected: impl Fn(&str) -> bool) {
    eventually(CONDITION_TIMEOUT, async || {
        is_expected(&run::<String>(server, command).await)
    })
    .await;
}

#[tokio::test]
async fn locks_are_found_on_all_servers_of_a_cluster() {
    let cluster = Cluster::start(0, Redis::builder).await;
    let url = cluster.servers[0].url();
    let (locks, others) = (locks(&url), locks(&url));
    for i in 0..16 {
        let held = request(&format!("f{i}"));
        locks.acquire_lock(&held).await.unwrap();
        let refused = others
            .acquire_lock(&request(held.fence.as_str()))
            .await
            .unwrap_err();
        assert!(matches!(refused, Error::Held { .. }), "{refused}");
        locks.renew_lock(&held.fence, &held.owner).await.unwrap();
        let next = waiting(held.fence.as_str());
        let (acquired, released) = tokio::join!(
            others.acquire_lock(&next),
            locks.release_lock(&held.fence, &held.owner)
        );
        acquired.unwrap();
        assert!(released.unwrap());
    }
    for server in &cluster.servers {
        assert!(run::<u64>(server, "DBSIZE").await > 0, "one server has all locks");
    }
}

#[tokio::test]
async fn all_servers_of_a_cluster_get_the_certificates() {
    let files = folder("tls");
    write_certificates(files.path());
    let cluster = Cluster::start(0, || Redis::builder().tls(files.path()).set("tls-cluster", "yes")).await;
    let (server, files) = (cluster.servers[1].secure_endpoint(), url_parameters(files.path()));
    let (locks, request) = (locks(&format!("rediss://{server}?{files}")), request("a"));
    eventually(CONDITION_TIMEOUT, async || {
        locks.acquire_lock(&request).await.is_ok()
    })
    .await;
    assert_eq!(run::<u64>(&cluster.servers[0], "DBSIZE").await, 1);
}

/// The URL names the master that has the lock. With `is_redirected`, the client has used the other master,
/// too.
async fn lock_outlives_its_master(is_redirected: bool, fail: fn(&mut Redis)) {
    let mut cluster = Cluster::start(1, Redis::builder).await;
    let [master, other, replica] = &mut cluster.servers[..] else {
        unreachable!()
    };
    // A replica is listed when it has replicated something.
    run::<()>(master, &format!("SET {{{LOCK_KEY}}}other 1")).await;
    eventually(CONDITION_TIMEOUT, async || {
        let slots: redis::Value = run(master, "CLUSTER SLOTS").await;
        format!("{slots:?}").contains(&format!("int({})", replica.port()))
    })
    .await;
    let (holder, held) = (locks(&master.url()), request("a"));
    holder.acquire_lock(&held).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        run::<u64>(replica, "DBSIZE").await == 2
    })
    .await;
    for i in (0..16).filter(|_| is_redirected) {
        holder.acquire_lock(&request(&format!("f{i}"))).await.unwrap();
    }

    fail(master);
    run::<()>(replica, "CLUSTER FAILOVER TAKEOVER").await;
    let renew = async || holder.renew_lock(&held.fence, &held.owner).await.is_ok();
    eventually(CONDITION_TIMEOUT, renew).await;

    let newcomer = locks(&format!("{},{}", master.url(), other.endpoint()));
    let release = async || newcomer.release_lock(&held.fence, &held.owner).await.is_ok();
    eventually(CONDITION_TIMEOUT, release).await;
    let renewed = holder.renew_lock(&held.fence, &held.owner).await;
    assert!(renewed.is_err());
    let answers: Vec<_> = newcomer
        .servers()
        .await
        .iter()
        .map(|server| server.facts.is_ok())
        .collect();
    assert_eq!(answers, [false, true]);
}

#[tokio::test]
async fn lock_outlives_the_only_server_that_the_client_has_used() {
    lock_outlives_its_master(false, Redis::kill9).await;
}

#[tokio::test]
async fn lock_outlives_a_master_that_hangs() {
    lock_outlives_its_master(true, |master| master.stop()).await;
}

#[tokio::test]
async fn several_hosts_have_to_be_a_cluster() {
    let (one, other) = tokio::join!(Redis::start(), Redis::start());
    let locks = locks(&format!("{},{}", one.url(), other.endpoint()));
    let error = locks.acquire_lock(&request("a")).await.unwrap_err().to_string();
    assert!(error.contains("redlock://host,host,host"), "{error}");
}

#[tokio::test]
async fn probe_succeeds_whichever_master_is_silent() {
    let cluster = Cluster::start(0, || Redis::builder().set("cluster-node-timeout", 600_000)).await;
    let locks = locks(&cluster.servers[0].url());
    for i in 0..16 {
        locks.acquire_lock(&request(&format!("f{i}"))).await.unwrap();
    }
    for master in &cluster.servers {
        master.stop();
        assert!(locks.probe(&"fencegate:health".parse().unwrap()).await);
        master.cont();
    }
}
