//! A restart of Postgres ends no lease, and no program has to reconnect by hand.

use std::{sync::Arc, time::Duration};

use fencegate::{
    FencedTransaction, Isolation, Locks, PrimaryPool, RefusalReason,
    internal::{
        database::{
            QueueDeadline,
            postgres::{PoolSize, connect},
        },
        fence::postgres::PostgresFences,
    },
};
use fencegate_gateway::store::{Store, postgres::PostgresStore};
use futures::future::{BoxFuture, join_all};
use sqlx::{Connection, PgPool};
use testkit::{
    Backend, Postgres, backend::name, eventually, eventually::CONDITION_TIMEOUT, session::ISOLATION_LEVELS,
};

const POOL_CONNECTIONS: u32 = 4;

#[tokio::test]
async fn lease_goes_on_after_a_restart_when_it_is_renewed() {
    let mut backend = Backend::postgres().await;
    let mut server = backend.postgres.take().unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let lease = backend
        .locks
        .acquire("f", Duration::from_secs(3600))
        .await
        .unwrap();
    backend.put("f", lease.token(), "k", "before").await.unwrap();
    server.restart().await;
    // The token does not write until then: another run of the server may have granted it to another client.
    let mut session = testkit::Session::open(&server.url()).await;
    for isolation in ISOLATION_LEVELS {
        session.begin(isolation).await;
        assert_eq!(
            session.enter("f", lease.token()).await,
            Err("ZF002".into()),
            "{isolation}"
        );
        session.must("rollback").await;
    }
    let refused = FencedTransaction::begin(&pool, lease.fence(), lease.token(), Isolation::default())
        .await
        .unwrap_err();
    assert!(
        matches!(&refused, fencegate::Error::Refused(refusal) if refusal.reason == RefusalReason::NotRenewed),
        "{refused}"
    );
    assert!(refused.is_retryable());
    // A lease renews itself when it begins a transaction.
    lease.begin(&pool).await.unwrap().commit().await.unwrap();
    backend.put("f", lease.token(), "k", "after").await.unwrap();
    session.begin("read committed").await;
    assert_eq!(session.enter("f", lease.token()).await, Ok(true));
    assert_eq!(session.value("select fencegate.acquire('f')").await, None);
}

/// Opens as many connections as the pool may have, and leaves all of them idle.
async fn fill(pool: &PgPool) {
    eventually(CONDITION_TIMEOUT, async || {
        let connections = join_all((0..POOL_CONNECTIONS).map(|_| pool.acquire())).await;
        let pings = connections
            .into_iter()
            .map(async |connection| connection?.ping().await);
        join_all(pings).await.iter().all(Result::is_ok)
    })
    .await;
    eventually(CONDITION_TIMEOUT, async || {
        pool.num_idle() == POOL_CONNECTIONS as usize
    })
    .await;
}

type NamedCall<'a> = (&'static str, BoxFuture<'a, Result<(), String>>);

/// Every call that reads, or that may be repeated.
fn calls<'a>(locks: &'a Locks, store: &'a dyn Store) -> Vec<NamedCall<'a>> {
    let fences = locks.fences();
    macro_rules! calls {
        ($($on:ident.$call:ident($($argument:expr),*)),+ $(,)?) => {
            vec![$((stringify!($call), Box::pin(async move {
                $on.$call($($argument),*).await.map(drop).map_err(|error| error.to_string())
            }))),+]
        };
    }
    calls![
        store.check(),
        store.records(&name("f"), "", "", 1),
        store.read(&name("f"), &"k".parse().unwrap()),
        store.delete_expired_keys(),
        fences.fence(&name("f")),
        fences.fences("", "", 1),
        fences.state(&name("f"), QueueDeadline::NONE),
        fences.rejections(None, None, 1),
        fences.force_release(&name("f"), None, &Default::default()),
        locks.status(&name("f")),
        locks.try_acquire("f", Duration::from_secs(1)),
    ]
}

async fn pool_of(server: &Postgres, acquire_timeout: Duration) -> (PrimaryPool, Locks, PostgresStore) {
    let size = PoolSize {
        connections: POOL_CONNECTIONS,
        acquire_timeout,
    };
    // On another pool, since a connection may take longer than `acquire_timeout`.
    Backend::at(&server.url()).await;
    let pool = connect(&server.url(), &size).unwrap();
    let store = PostgresStore::new(pool.clone());
    (
        pool.clone(),
        Locks::new(Arc::new(PostgresFences::new(pool)), None),
        store,
    )
}

#[tokio::test]
async fn calls_replace_connections_that_died_while_idle() {
    let mut server = Postgres::start().await;
    let (pool, locks, store) = pool_of(&server, Duration::from_secs(5)).await;
    let mut failed = Vec::new();
    for (name, call) in calls(&locks, &store) {
        fill(&pool).await;
        server.restart().await;
        if let Err(error) = call.await {
            failed.push(format!("{name}: {error}"));
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[tokio::test]
async fn calls_report_a_server_that_is_down() {
    let mut server = Postgres::start().await;
    let (pool, locks, store) = pool_of(&server, Duration::from_millis(500)).await;
    fill(&pool).await;
    server.kill9();
    for (name, call) in calls(&locks, &store) {
        let error = call.await.unwrap_err();
        assert!(
            error.contains("unavailable") || error.contains("may have happened"),
            "{name}: {error}"
        );
    }
}
