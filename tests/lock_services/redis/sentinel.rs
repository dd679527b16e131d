//! Failover to the replica that Sentinel names.

use std::{collections::HashMap, path::Path, process::Command};

use fencegate::Error;
use redis::{AsyncCommands, FromRedisValue, RedisResult};
use testkit::{
    LockCalls, Process, Proxy, Redis,
    certificates::{url_parameters, write_certificates},
    eventually, folder, installed_programs,
    ports::Port,
    redis::connect,
};

use super::{CONDITION_TIMEOUT, LOCK_KEY, locks, request, script_calls};

fn spawn_sentinel(folder: &Path, lines: &str) -> Process {
    let configuration = folder.join("sentinel.conf");
    std::fs::write(&configuration, lines).unwrap();
    let mut command = Command::new(installed_programs::find("redis-server", "redis-server", &[]));
    command.arg(&configuration).arg("--sentinel").current_dir(folder);
    Process::spawn("sentinel", command, &folder.join("log"))
}

/// Runs a `SENTINEL` command about the master `main`.
async fn ask_sentinel<T: FromRedisValue>(port: u16, subcommand: &str) -> RedisResult<T> {
    let mut command = redis::cmd("SENTINEL");
    command.arg(subcommand).arg("main");
    command.query_async(&mut connect(port).await?).await
}

#[tokio::test]
async fn replicated_lock_outlives_a_failover() {
    let mut master = Redis::start().await;
    let replica = Redis::builder()
        .set("replicaof", format!("127.0.0.1 {}", master.port()))
        .start()
        .await;
    let (folder, port) = (folder("sentinel"), Port::reserve());
    // The test begins the failover. With a short down-after time, a stall would begin it too early.
    let lines = format!(
        "port {}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {} 1\n\
         sentinel down-after-milliseconds main 3600000\n",
        port.number(),
        master.port()
    );
    let mut sentinel = spawn_sentinel(folder.path(), &lines);
    let number = port.number();
    let knows_replica = move || async move {
        match ask_sentinel::<Vec<HashMap<String, String>>>(number, "REPLICAS").await {
            // Before it has reached the replica, it does not promote it.
            Ok(replicas)
                if replicas
                    .iter()
                    .any(|replica| replica["master-link-status"] == "ok") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    };
    sentinel
        .ready(knows_replica)
        .await
        .map_err(|error| error.text)
        .unwrap();

    // The first sentinels of the URL hang.
    let proxy = Proxy::start(format!("127.0.0.1:{number}")).await;
    proxy.pause();
    let hanging = format!("{},", proxy.addr()).repeat(3);
    let locks = locks(&format!("redis+sentinel://{hanging}127.0.0.1:{number}/main"));
    let request = request("a");
    locks.acquire_lock(&request).await.unwrap();
    let mut connection = replica.connect().await;
    eventually(CONDITION_TIMEOUT, async || {
        connection.exists::<_, bool>(LOCK_KEY).await.unwrap()
    })
    .await;

    master.kill9();
    let error = locks
        .renew_lock(&request.fence, &request.owner)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
    ask_sentinel::<()>(number, "FAILOVER").await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        locks.renew_lock(&request.fence, &request.owner).await.is_ok()
    })
    .await;
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    // The promotion closed the connection.
    let mut connection = replica.connect().await;
    assert!(!connection.exists::<_, bool>(LOCK_KEY).await.unwrap());
}

#[tokio::test]
async fn sentinel_and_master_get_their_logins_and_the_certificates() {
    let (folder, port) = (folder("sentinel"), Port::reserve());
    write_certificates(folder.path());
    let master = Redis::builder().tls(folder.path());
    let master = master.set("user", "app on >of-master ~* &* +@all").start().await;
    let lines = format!(
        "port 0\nbind 127.0.0.1\ntls-port {}\ntls-replication yes\ntls-ca-cert-file ca.pem\n\
         tls-cert-file server.pem\ntls-key-file server.key\nrequirepass of-sentinel\n\
         sentinel monitor main {} 1\n",
        port.number(),
        master.secure_endpoint().replace(':', " "),
    );
    let _sentinel = spawn_sentinel(folder.path(), &lines);
    let locks = locks(&format!(
        "rediss+sentinel://app:of-master@127.0.0.1:{}/main/2?sentinel_password=of-sentinel&{}",
        port.number(),
        url_parameters(folder.path())
    ));
    let request = request("a");
    eventually(CONDITION_TIMEOUT, async || {
        locks.acquire_lock(&request).await.is_ok()
    })
    .await;
    let mut list = redis::cmd("CLIENT");
    let clients: String = list
        .arg("LIST")
        .query_async(&mut master.connect().await)
        .await
        .unwrap();
    let is_holder = |client: &str| client.contains(" db=2 ") && client.contains(" user=app ");
    assert!(clients.lines().any(is_holder), "{clients}");
}

#[tokio::test]
async fn acquisition_waits_for_the_server_that_takes_over() {
    let server = Redis::start().await;
    let mut connection = server.connect().await;
    let mut replicate = redis::cmd("REPLICAOF");
    let replicate = replicate.arg("127.0.0.1").arg(1);
    replicate.exec_async(&mut connection).await.unwrap();
    let (locks, request) = (locks(&server.url()), request("a"));
    let promoted = async {
        eventually(CONDITION_TIMEOUT, async || {
            script_calls(&mut connection.clone()).await > 1
        })
        .await;
        let mut promote = redis::cmd("REPLICAOF");
        let promote = promote.arg("NO").arg("ONE");
        promote.exec_async(&mut connection.clone()).await.unwrap();
    };
    let (acquired, ()) = tokio::join!(locks.acquire_lock(&request), promoted);
    acquired.unwrap();
}
