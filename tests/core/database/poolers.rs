//! Detection of connection poolers, however they open their sessions.

use fencegate::{
    PrimaryPool,
    internal::database::postgres::{PoolSize, begin, connect},
};
use futures::future::join_all;
use sqlx::AssertSqlSafe;
use testkit::{Backend, PgBouncer, Postgres, Session, eventually::CONDITION_TIMEOUT};

/// Exactly what fencegate sends.
const OWN_STARTUP: &str = "application_name=fencegate datestyle='ISO, MDY' timezone=UTC";

/// Runs different statements on many connections, and checks that each gets its own result.
async fn assert_statements_stay_apart(pool: &PrimaryPool) {
    join_all((0..8).map(async |worker| {
        for round in 0..20 {
            let number = worker * 10 + round % 3;
            let mut transaction = begin(pool).await.unwrap();
            let query = sqlx::query_scalar::<_, i32>(AssertSqlSafe(format!("select {number}")));
            assert_eq!(query.fetch_one(&mut *transaction).await.unwrap(), number);
            transaction.commit().await.unwrap();
        }
    }))
    .await;
}

#[tokio::test]
async fn pooler_is_detected_whatever_its_startup_message() {
    let server = Postgres::start().await;
    for startup in ["", "application_name=fencegate", OWN_STARTUP] {
        let pooler = PgBouncer::start_with_startup(&server, 3, startup).await;
        let url = pooler.url().replace("?statement-cache-capacity=0", "");
        let pool = PrimaryPool::open(&url).unwrap();
        begin(&pool).await.unwrap().commit().await.unwrap();
        assert_eq!(
            pool.forgets_statements(),
            !PgBouncer::has_prepared_statements(),
            "{startup}"
        );
        assert_statements_stay_apart(&pool).await;
    }
}

/// The pooler opens its session with this program's own proof, so only a second connection reveals it.
#[tokio::test]
async fn pooler_that_passes_the_startup_message_on_is_detected() {
    let server = Postgres::start().await;
    let direct = PrimaryPool::open(&server.url()).unwrap();
    let mut transaction = begin(&direct).await.unwrap();
    assert!(!direct.is_pooled());
    let proof = sqlx::query_scalar("select set_config('application_name', null, true)");
    let proof: String = proof.fetch_one(&mut *transaction).await.unwrap();
    let pooler = PgBouncer::start_with_startup(&server, 3, &format!("application_name='{proof}'")).await;
    let pool = PrimaryPool::open(&pooler.url().replace("?statement-cache-capacity=0", "")).unwrap();
    begin(&pool).await.unwrap().commit().await.unwrap();
    assert!(pool.is_pooled());
    assert_statements_stay_apart(&pool).await;
}

#[tokio::test]
async fn idle_program_keeps_no_session_of_the_pooler() {
    let mut backend = Backend::postgres().await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 3).await;
    let locks = fencegate::connect(&pooler.url(), None).await.unwrap();
    let lease = locks.acquire("f", CONDITION_TIMEOUT).await.unwrap();
    lease.release().await.unwrap();
    let kept = "select from pg_stat_activity where state = 'idle in transaction'";
    let mut session = backend.session().await;
    session.until(&format!("select not exists ({kept})")).await;
    // The program must end the transaction, and not leave that to Postgres.
    let log = backend.postgres.as_mut().unwrap().process().log();
    assert!(!log.contains("idle-in-transaction timeout"), "{log}");
}

/// Each program is the first client of its session, and both give their first statement the same name.
#[tokio::test]
async fn programs_that_start_together_on_a_new_pooler_run_their_own_statements() {
    let server = Postgres::start().await;
    let pooler = PgBouncer::start_with_startup(&server, 3, OWN_STARTUP).await;
    let url = pooler.url().replace("?statement-cache-capacity=0", "");
    let size = PoolSize {
        connections: 1,
        ..PoolSize::default()
    };
    let programs = [(1, "select 1"), (2, "select 2")].map(|query| (query, connect(&*url, &size).unwrap()));
    // In whichever order the pooler hands out its two sessions, the programs swap them in some round.
    for order in [[0, 1], [0, 1], [1, 0], [1, 0]] {
        let mut transactions = Vec::new();
        for ((number, query), pool) in order.map(|index| &programs[index]) {
            let mut transaction = begin(pool).await.unwrap();
            let result = sqlx::query_scalar::<_, i32>(*query).fetch_one(&mut *transaction);
            assert_eq!(result.await.unwrap(), *number);
            transactions.push(transaction);
        }
        for transaction in transactions {
            transaction.commit().await.unwrap();
        }
    }
}

#[tokio::test]
async fn role_with_a_single_connection_is_not_taken_for_a_pooler() {
    let server = Postgres::start().await;
    let mut admin = Session::open(&server.url()).await;
    admin.must("create role app login connection limit 1").await;
    let pool = PrimaryPool::open(&server.url().replace("postgres@", "app@")).unwrap();
    begin(&pool).await.unwrap().commit().await.unwrap();
    assert!(!pool.forgets_statements());
}

#[tokio::test]
async fn direct_connection_keeps_its_statements_unless_the_url_names_a_pooler() {
    let server = Postgres::builder().set("timezone", "Asia/Tokyo").start().await;
    for (parameters, is_pooled) in [
        ("", false),
        ("options=-c%20datestyle%3DGerman", false),
        ("pgbouncer=false", false),
        ("pgbouncer=true", true),
    ] {
        let pool = PrimaryPool::open(&format!("{}?{parameters}", server.url())).unwrap();
        assert_statements_stay_apart(&pool).await;
        assert_eq!(pool.forgets_statements(), is_pooled, "{parameters}");
    }
}
