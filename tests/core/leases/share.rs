//! `share`: workers divide tenants among them. The work adds one to its tenant's counter, by a read and a later
//! write, so only the fence keeps a value from being written twice.

use std::time::Duration;

use fencegate::{Error, GuardedPool, Lease, connect};
use sqlx::PgPool;
use testkit::{
    Backend, Proxy, Session,
    backend::until_queued,
    eventually::{CONDITION_TIMEOUT, in_time},
    postgres::with_long_connect_timeout,
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// No lease ends by itself, so a fence that moves was released.
const LONG_TTL: Duration = Duration::from_secs(300);
const SHORT_TTL: Duration = Duration::from_secs(4);
const STEP_PAUSE: Duration = Duration::from_millis(250);

type Failure = Box<dyn std::error::Error + Send + Sync>;

struct Fleet {
    backend: Backend,
    service: Option<String>,
    sql: Session,
}

struct Worker {
    stop: CancellationToken,
    task: JoinHandle<Result<(), Failure>>,
}

impl Worker {
    async fn stop(self) {
        self.stop.cancel();
        in_time(self.task).await.unwrap().unwrap();
    }
}

impl Fleet {
    /// Creates six tenants.
    async fn new(service: Option<String>) -> Self {
        let backend = match &service {
            Some(url) => Backend::with_locks(url).await,
            None => Backend::postgres().await,
        };
        let mut sql = backend.session().await;
        sql.must(
            "create table tenant (name text primary key, value int default 0, habit text default '');
             create table step (name text, value int, worker text, number bigint, is_last bool);
             insert into tenant select 'tenant:' || n from generate_series(1, 6) n;
             create view owner as select distinct f.name, s.worker from fencegate.fences f
               join step s on s.name = f.name and s.number = f.number where f.held",
        )
        .await;
        Self {
            backend,
            service,
            sql,
        }
    }

    async fn start(&self, name: &str, ttl: Duration) -> Worker {
        self.start_at(&self.backend.url, self.service.as_deref(), name, ttl)
            .await
    }

    async fn start_at(&self, url: &str, service: Option<&str>, name: &str, ttl: Duration) -> Worker {
        let locks = connect(&with_long_connect_timeout(url), service).await.unwrap();
        let (pool, stop) = (self.backend.pool(), CancellationToken::new());
        let names_pool = pool.clone();
        let name = name.to_owned();
        let names = async move || read_names(&names_pool).await;
        let work = async move |lease: &Lease| count_until_stopped(lease, &pool, &name).await;
        let stopped = stop.clone().cancelled_owned();
        let task = tokio::spawn(async move { locks.share("billing", names, ttl, work, stopped).await });
        Worker { stop, task }
    }

    /// Waits until the workers have these numbers of tenants, and have made a step for each.
    async fn until_split(&mut self, expected: &str) {
        let split = "select string_agg(worker || n, ' ' order by worker)
                       from (select worker, count(*) n from owner group by 1) o";
        // Spares the 15 seconds in which a new member does not count.
        let age = "update fencegate.current_token set granted_at = granted_at - interval '1 min'
                    where name like 'billing.slot-%' and granted_at > now() - interval '15 s'";
        let query = format!("with aged as ({age}) select ({split}) = '{expected}'");
        self.sql.until(&query).await;
    }

    async fn count_leases(&mut self, condition: &str) -> String {
        let query = format!("select count(distinct (name, number))::text from step where {condition}");
        self.sql.text(&query).await
    }

    async fn assert_no_step_is_lost_or_doubled(&mut self) {
        let wrong = "select string_agg(name, ' ') from tenant t
                      where value <> (select count(*) from step s where s.name = t.name)";
        assert_eq!(self.sql.value(wrong).await, None);
    }
}

async fn read_names(pool: &PgPool) -> Result<Vec<String>, Failure> {
    Ok(sqlx::query_scalar("select name from tenant")
        .fetch_all(pool)
        .await?)
}

async fn count_until_stopped(lease: &Lease, pool: &PgPool, worker: &str) -> Result<(), Failure> {
    let db = lease.guard(pool);
    loop {
        let is_last = lease.is_lost();
        match count(lease, &db, worker, is_last).await?.as_str() {
            "fails" => return Err("this tenant's own server is down".into()),
            "panics" => panic!("this tenant has a defect"),
            "returns" => return Ok(()),
            "deaf" => sleep(STEP_PAUSE).await,
            _ if is_last => return Ok(()),
            _ => _ = timeout(STEP_PAUSE, lease.lost()).await,
        }
    }
}

/// Makes one step, and returns the tenant's habit.
async fn count(lease: &Lease, db: &GuardedPool, worker: &str, is_last: bool) -> sqlx::Result<String> {
    let read = sqlx::query_as("select value, habit from tenant where name = $1").bind(lease.fence().as_str());
    let (value, habit): (i32, String) = read.fetch_one(db).await?;
    sqlx::query(
        "with counted as (update tenant set value = $2 where name = $1)
         insert into step values ($1, $2, $3, $4, $5)",
    )
    .bind(lease.fence().as_str())
    .bind(value + 1)
    .bind(worker)
    .bind(lease.token().number())
    .bind(is_last)
    .execute(db)
    .await?;
    Ok(habit)
}

async fn few_fences_move_when_workers_join_and_leave(service: Option<String>) {
    let mut fleet = Fleet::new(service).await;
    let a = fleet.start("a", LONG_TTL).await;
    fleet.until_split("a6").await;
    let b = fleet.start("b", LONG_TTL).await;
    fleet.until_split("a3 b3").await;
    let c = fleet.start("c", LONG_TTL).await;
    fleet.until_split("a2 b2 c2").await;
    a.stop().await;
    fleet.until_split("b3 c3").await;
    let least = (6 + 3 + 2 + 2).to_string();
    assert_eq!(fleet.count_leases("true").await, least);

    tokio::join!(b.stop(), c.stop());
    let leases = fleet.count_leases("true").await;
    assert_eq!(fleet.count_leases("is_last").await, leases);
    let failed = "select string_agg(fence, ' ') from fencegate.history
                   where fence like 'tenant:%' and outcome <> 'released'";
    assert_eq!(fleet.sql.value(failed).await, None);
    fleet.assert_no_step_is_lost_or_doubled().await;
}

#[tokio::test]
async fn few_fences_move_in_postgres() {
    few_fences_move_when_workers_join_and_leave(None).await;
}

#[tokio::test]
async fn few_fences_move_in_etcd() {
    let etcd = testkit::Etcd::start().await;
    few_fences_move_when_workers_join_and_leave(Some(testkit::backend::etcd_url(&etcd))).await;
}

#[tokio::test]
async fn few_fences_move_in_zookeeper() {
    let zookeeper = testkit::ZooKeeper::start().await;
    let url = format!("zookeeper://{}", zookeeper.endpoint());
    few_fences_move_when_workers_join_and_leave(Some(url)).await;
}

#[tokio::test]
async fn other_fences_go_on_beside_work_that_fails_panics_or_returns() {
    let mut fleet = Fleet::new(None).await;
    let habits =
        "update tenant set habit = (array['fails', 'panics', 'returns', '', '', ''])[right(name, 1)::int]";
    fleet.sql.must(habits).await;
    let worker = fleet.start("a", LONG_TTL).await;
    fleet.sql.until("select min(value) >= 3 from tenant").await;
    assert_eq!(fleet.count_leases("name > 'tenant:2'").await, "4");
    for name in ["tenant:1", "tenant:2"] {
        // The second pause is twice the first.
        let has_paused = format!(
            "select (max(granted_at) - min(granted_at) >= '3 s' and count(*) filter (where outcome = 'failed') >= 2)::text
               from fencegate.history where fence = '{name}'"
        );
        assert_eq!(fleet.sql.text(&has_paused).await, "true");
    }
    worker.stop().await;
}

#[tokio::test]
async fn deaf_work_loses_its_fence_and_delays_a_stop_by_one_ttl() {
    let mut fleet = Fleet::new(None).await;
    fleet.sql.must("update tenant set habit = 'deaf'").await;
    let a = fleet.start("a", SHORT_TTL).await;
    fleet.until_split("a6").await;
    let _b = fleet.start("b", SHORT_TTL).await;
    fleet.until_split("a3 b3").await;
    a.stop().await;
    fleet.until_split("b6").await;
    fleet.assert_no_step_is_lost_or_doubled().await;
}

#[tokio::test]
async fn queued_job_gets_a_fence_after_a_forced_release() {
    let mut fleet = Fleet::new(None).await;
    let worker = fleet.start("a", LONG_TTL).await;
    fleet.until_split("a6").await;
    let locks = &fleet.backend.locks;
    let force = async {
        until_queued(locks, "tenant:1").await;
        locks.force_release("tenant:1", None).await.unwrap();
    };
    let (job, ()) = tokio::join!(
        timeout(CONDITION_TIMEOUT, locks.acquire("tenant:1", LONG_TTL)),
        force
    );
    job.unwrap().unwrap().release().await.unwrap();
    fleet.until_split("a6").await;
    assert_eq!(fleet.count_leases("true").await, "7");
    worker.stop().await;
}

/// The worker `a` loses its servers, but its work can still reach the tables.
async fn no_step_is_lost_when_a_worker_is_cut_off(etcd: Option<String>) {
    let mut fleet = Fleet::new(etcd.as_ref().map(|address| format!("etcd://{address}"))).await;
    let port = fleet.backend.postgres.as_ref().unwrap().port();
    let postgres = Proxy::start(format!("127.0.0.1:{port}")).await;
    let mut proxies = Vec::new();
    if let Some(address) = etcd {
        proxies.push(Proxy::start(address).await);
    }
    let service = proxies.first().map(|proxy| format!("etcd://{}", proxy.addr()));
    let url = format!("postgres://postgres@{}/postgres", postgres.addr());
    proxies.push(postgres);
    let _a = fleet.start_at(&url, service.as_deref(), "a", SHORT_TTL).await;
    let _b = fleet.start("b", SHORT_TTL).await;
    fleet.until_split("a3 b3").await;
    proxies.iter().for_each(Proxy::pause);
    fleet.until_split("b6").await;

    fleet.backend.postgres.as_mut().unwrap().restart().await;
    fleet.sql = fleet.backend.session().await;
    let remember = "create table restart as select name, value from tenant";
    fleet.sql.must(remember).await;
    let has_gone_on = "select bool_and(t.value > r.value + 8) from tenant t join restart r using (name)";
    fleet.sql.until(has_gone_on).await;
    // No fence was given up for the member that is gone.
    let last_steps = "select count(*)::text from step s join restart r using (name)
                       where worker = 'b' and is_last and s.value > r.value";
    assert_eq!(fleet.sql.text(last_steps).await, "0");

    proxies.iter().for_each(Proxy::resume);
    fleet.until_split("a3 b3").await;
    fleet.assert_no_step_is_lost_or_doubled().await;
}

#[tokio::test]
async fn no_step_is_lost_in_postgres() {
    no_step_is_lost_when_a_worker_is_cut_off(None).await;
}

#[tokio::test]
async fn no_step_is_lost_in_etcd() {
    let etcd = testkit::Etcd::start().await;
    no_step_is_lost_when_a_worker_is_cut_off(Some(etcd.endpoint().to_string())).await;
}

#[tokio::test]
async fn invalid_group_and_sqlite_are_errors() {
    let backend = Backend::sqlite().await;
    let share = async |group: &str| {
        let work = async |_: &Lease| Ok::<_, Error>(());
        let names = async || Ok(["tenant:1"]);
        let sharing = backend
            .locks
            .share(group, names, LONG_TTL, work, std::future::pending());
        in_time(sharing).await.unwrap_err()
    };
    assert!(matches!(share("a/b").await, Error::Name(_)));
    assert_eq!(
        share("billing").await.to_string(),
        "to share fences, the database must be Postgres"
    );
    assert!(backend.locks.holder("billing.slot-1").await.unwrap().is_none());
}
