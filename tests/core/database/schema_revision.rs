//! Every way into Postgres names `migrate` on a schema that is too old, and works after the migration.

use std::{fmt::Debug, time::Duration};

use fencegate::{
    DatabaseError, Error, FencedTransaction, GuardedPool, Token, internal::database::schema::REVISION,
    migrate,
};
use fencegate_gateway::store::StoreError;
use sqlx::{Executor, PgPool};
use testkit::{
    Backend, Postgres, Session,
    backend::name,
    baseline::{V0_1_1, V0_1_4, V0_1_14},
};

const TTL: Duration = Duration::from_secs(3600);
const INSERT: &str = "insert into work values (1)";
const ROWS: &str = "select count(*) from work";

#[track_caller]
fn assert_names_migrate(result: Result<impl Debug, impl Into<Error>>) {
    let error = result.map_err(Into::into).unwrap_err();
    assert!(
        matches!(error, Error::Database(DatabaseError::NotMigrated(_))),
        "{error:?}"
    );
    assert!(error.to_string().contains("fencegate migrate"), "{error}");
}

async fn set_revision(session: &mut Session, revision: i32) {
    let function = "create or replace function fencegate.revision() returns int language sql stable";
    session.must(&format!("{function} as 'select {revision}'")).await;
}

#[tokio::test]
async fn leases_and_records_wait_for_the_migration() {
    // The first of these has no revision at all.
    for baseline in [V0_1_1, V0_1_14] {
        let (server, mut session) = baseline.restore().await;
        let token = session.acquire("held").await;
        let backend = Backend::open(&server.url(), None, TTL).await;
        assert_names_migrate(backend.locks.acquire("new", TTL).await);
        assert_names_migrate(backend.locks.holder("held").await);
        let put = backend.put("held", &token, "k", "x").await;
        assert!(
            matches!(put, Err(StoreError::Database(DatabaseError::NotMigrated(_)))),
            "{put:?}"
        );
        let written = "select name from fencegate.fences where name = 'new'
                       union all select key from fencegate.record where fence = 'held'";
        assert_eq!(session.run(written).await, Ok(0));

        backend.store.migrate().await.unwrap();
        let _lease = backend.locks.acquire("new", TTL).await.unwrap();
        backend.put("held", &token, "k", "x").await.unwrap();
    }
}

#[tokio::test]
async fn locks_can_be_opened_before_the_schema_exists() {
    let server = Postgres::start().await;
    let locks = fencegate::connect(&server.url(), None).await.unwrap();
    assert_names_migrate(locks.acquire("f", TTL).await);
    // The locks keep the identity, so the missing schema must not hide it.
    assert_ne!(locks.fences().database_id().await.unwrap().to_string(), "");
    migrate(PgPool::connect(&server.url()).await.unwrap())
        .await
        .unwrap();
    let _lease = locks.acquire("f", TTL).await.unwrap();
}

/// Tries each way to write a row with a token on the application's pool.
async fn write_with_token(pool: &PgPool, token: &Token) -> [Result<(), Error>; 4] {
    let fence = name("f");
    let guarded = GuardedPool::new(pool, &fence, token);
    let in_transaction = async {
        let mut transaction = FencedTransaction::begin(pool, &fence, token, Default::default()).await?;
        transaction.execute(INSERT).await?;
        transaction.commit().await
    };
    let ignoring_the_error = async {
        let mut transaction = pool.begin().await?;
        let entered = fencegate::enter(&mut transaction, &fence, token).await;
        let _ = transaction.execute(INSERT).await;
        transaction.commit().await?;
        entered
    };
    let script = "insert into work values (1); commit";
    [
        guarded.execute(INSERT).await.map(drop).map_err(Error::from),
        guarded.execute(script).await.map(drop).map_err(Error::from),
        in_transaction.await,
        ignoring_the_error.await,
    ]
}

#[tokio::test]
async fn token_writes_nothing_before_the_migration() {
    for baseline in [V0_1_4, V0_1_14] {
        let (server, mut session) = baseline.restore().await;
        session.must("create table work (n int)").await;
        let token = session.acquire("f").await;
        let pool = PgPool::connect(&server.url()).await.unwrap();
        write_with_token(&pool, &token)
            .await
            .into_iter()
            .for_each(assert_names_migrate);
        assert_eq!(session.text(ROWS).await, "0");

        migrate(&pool).await.unwrap();
        write_with_token(&pool, &token)
            .await
            .into_iter()
            .for_each(Result::unwrap);
        assert_eq!(session.text(ROWS).await, "4");
    }
}

/// A lease can come from a gateway, which has checked the schema only against its own revision.
#[tokio::test]
async fn fenced_pool_checks_the_revision_itself() {
    let backend = Backend::postgres().await;
    let lease = backend.locks.acquire("f", TTL).await.unwrap();
    let mut session = backend.session().await;
    let pool = PgPool::connect(&backend.url).await.unwrap();
    set_revision(&mut session, REVISION - 1).await;
    assert_names_migrate(lease.pool(&pool).await);
    set_revision(&mut session, REVISION + 1).await;
    lease.pool(&pool).await.unwrap();
}

#[tokio::test]
async fn missing_right_is_named_and_does_not_waive_the_check() {
    let (server, mut session) = V0_1_14.restore().await;
    session.must("create role worker login").await;
    let url = server.url().replace("postgres@", "worker@");
    let (locks, _) = fencegate_gateway::open(&url, None).await.unwrap();
    let error = locks.acquire("f", TTL).await.unwrap_err();
    assert!(
        matches!(error, Error::Database(DatabaseError::NotPermitted(_))),
        "{error:?}"
    );
    session.must("grant usage on schema fencegate to worker").await;
    assert_names_migrate(locks.acquire("f", TTL).await);
    migrate(PgPool::connect(&server.url()).await.unwrap())
        .await
        .unwrap();
    let _lease = locks.acquire("f", TTL).await.unwrap();
}

#[tokio::test]
async fn login_whose_rights_come_from_an_assumed_role_is_checked() {
    let (server, mut session) = V0_1_14.restore().await;
    let roles = "create role jobs; grant usage on schema fencegate to jobs;
                 create role worker login noinherit in role jobs; alter role worker set role jobs";
    session.must(roles).await;
    let url = server.url().replace("postgres@", "worker@");
    let locks = fencegate::connect(&url, None).await.unwrap();
    assert_names_migrate(locks.acquire("f", TTL).await);
    migrate(PgPool::connect(&server.url()).await.unwrap())
        .await
        .unwrap();
    let _lease = locks.acquire("f", TTL).await.unwrap();
}
