//! Callers that drop a future while something is under way on a connection that others will use.

use std::time::Duration;

use fencegate::{
    PrimaryPool,
    internal::database::postgres::{PoolSize, begin, connect},
};
use fencegate_gateway::store::{Store, postgres::PostgresStore};
use testkit::{
    Backend, Proxy, Session, backend::put, eventually, eventually::CONDITION_TIMEOUT, wait_for_releases,
};

/// A pool of one connection through a proxy, so that the next caller gets the connection of the last one.
async fn pool_of_one(backend: &Backend) -> (Proxy, PrimaryPool) {
    let proxy = Proxy::start(format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port())).await;
    let size = PoolSize {
        connections: 1,
        ..PoolSize::default()
    };
    let pool = connect(&format!("postgres://postgres@{}/postgres", proxy.addr()), &size).unwrap();
    // The first transaction also looks for a pooler.
    begin(&pool).await.unwrap().commit().await.unwrap();
    (proxy, pool)
}

/// Drops a `begin` whose answer is on its way.
async fn drop_begin(proxy: &Proxy, pool: &PrimaryPool, admin: &mut Session) {
    sqlx::query("select 1").execute(&**pool).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || pool.num_idle() == 1).await;
    proxy.pause_replies();
    let mut beginning = Box::pin(begin(pool));
    eventually(CONDITION_TIMEOUT, async || {
        assert!(futures::poll!(&mut beginning).is_pending());
        let open = "select from pg_stat_activity where application_name = 'fencegate' and state = 'idle in transaction'";
        admin.run(open).await == Ok(1)
    })
    .await;
    drop(beginning);
    proxy.resume();
}

#[tokio::test]
async fn dropped_begin_leaves_no_transaction_behind() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin.must("create table entry (id int)").await;
    let (proxy, pool) = pool_of_one(&backend).await;
    for id in 0..20 {
        drop_begin(&proxy, &pool, &mut admin).await;
        sqlx::query("insert into entry values ($1)")
            .bind(id)
            .execute(&*pool)
            .await
            .unwrap();
        let seen = admin.run(&format!("select from entry where id = {id}")).await;
        assert_eq!(seen, Ok(1), "an acknowledged insert was not committed");
    }
}

#[tokio::test]
async fn acknowledged_record_is_committed_after_a_dropped_begin() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let mut admin = backend.session().await;
    let (proxy, pool) = pool_of_one(&backend).await;
    for round in 0..5 {
        drop_begin(&proxy, &pool, &mut admin).await;
        let text = format!("round {round}");
        PostgresStore::new(pool.clone())
            .write(put("f", &token, "k", &text))
            .await
            .unwrap();
        assert_eq!(
            backend.text("f", "k").await,
            Some(text),
            "an acknowledged write was not committed"
        );
    }
}

/// Some are dropped before they send anything, some in the middle, some when they have the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_acquisition_leaves_the_fence_free() {
    let hour = Duration::from_secs(3600);
    for backend in [Backend::sqlite().await, Backend::postgres().await] {
        for i in 0..40 {
            let acquiring = backend.locks.acquire("f", hour);
            if let Ok(lease) = tokio::time::timeout(Duration::from_micros(i * 400), acquiring).await {
                lease.unwrap().release().await.unwrap();
            }
        }
        wait_for_releases().await;
        drop(backend.locks.try_acquire("f", hour).await.unwrap());
    }
}

/// The commit of the dropped acquisition takes a while, and the background release must not miss it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquisition_that_is_dropped_at_its_commit_is_released() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin
        .must(
            "create function dawdle() returns trigger language plpgsql as
             'begin if new.holder is not null then perform pg_sleep(1); end if; return null; end';
             create constraint trigger dawdle after insert or update on fencegate.current_token
             deferrable initially deferred for each row execute function dawdle()",
        )
        .await;
    let locks = backend.locks.clone();
    let acquiring = tokio::spawn(async move { locks.acquire("f", Duration::from_secs(3600)).await });
    admin
        .until("select count(*) = 1 from pg_stat_activity where wait_event = 'PgSleep'")
        .await;
    acquiring.abort();
    acquiring.await.unwrap_err();
    wait_for_releases().await;
    admin.must("drop trigger dawdle on fencegate.current_token").await;
    drop(
        backend
            .locks
            .try_acquire("f", Duration::from_secs(1))
            .await
            .unwrap(),
    );
}

#[test]
fn locks_can_be_dropped_outside_a_runtime() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let backend = runtime.block_on(async {
        let backend = Backend::postgres().await;
        let lease = backend.locks.acquire("f", Duration::from_secs(60)).await;
        lease.unwrap().release().await.unwrap();
        backend
    });
    drop(backend);
}
