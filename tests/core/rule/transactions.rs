//! Fenced transactions in Rust.

use std::{sync::Arc, time::Duration};

use backon::{ExponentialBuilder, Retryable};
use fencegate::{Error, FencedTransaction, Isolation, SqliteFile, enter};
use sqlx::{Connection, Executor, PgPool};
use testkit::{Backend, PgBouncer, backend::name, session::sqlstate, wait_for_releases};

const LONG_TTL: Duration = Duration::from_secs(3600);
const ISOLATION_LEVELS: [Isolation; 3] = [
    Isolation::ReadCommitted,
    Isolation::RepeatableRead,
    Isolation::Serializable,
];

/// A database with the table `entry`, which the fence `f` protects.
async fn backend() -> (Backend, PgPool) {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    pool.execute("create table entry (n int); select fencegate.protect('entry', fence => 'f')")
        .await
        .unwrap();
    (backend, pool)
}

async fn count(pool: &PgPool) -> i64 {
    sqlx::query_scalar("select count(*) from entry")
        .fetch_one(pool)
        .await
        .unwrap()
}

#[tokio::test]
async fn lease_writes_until_it_is_over() {
    let (backend, pool) = backend().await;
    let first = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    for isolation in ISOLATION_LEVELS {
        let mut transaction = first.begin_with(&pool, isolation).await.unwrap();
        transaction.execute("insert into entry values (1)").await.unwrap();
        transaction.commit().await.unwrap();
        let mut transaction = first.begin_with(&pool, isolation).await.unwrap();
        transaction.execute("insert into entry values (1)").await.unwrap();
        transaction.rollback().await.unwrap();
        drop(first.begin_with(&pool, isolation).await.unwrap());
    }
    assert_eq!(count(&pool).await, 3);

    let token = first.token().clone();
    let mut transaction = first.begin(&pool).await.unwrap();
    transaction.execute("insert into entry values (1)").await.unwrap();
    drop(first);
    assert!(matches!(transaction.commit().await, Err(Error::LeaseLost)));
    wait_for_releases().await;
    let second = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    for isolation in ISOLATION_LEVELS {
        let refused = FencedTransaction::begin(&pool, &name("f"), &token, isolation).await;
        let Err(Error::Refused(refusal)) = refused else {
            panic!("{refused:?}")
        };
        assert_eq!(
            (refusal.presented, refusal.current),
            (token.number(), Some(second.token().number()))
        );
    }
    second.begin(&pool).await.unwrap().commit().await.unwrap();
    assert_eq!(count(&pool).await, 3);
}

#[tokio::test]
async fn lease_writes_to_sqlite_until_it_is_over() {
    let folder = testkit::folder("store");
    let path = folder.path().join("store.db");
    let locks = fencegate::connect(&format!("sqlite:{}", path.display()), None)
        .await
        .unwrap();
    let file = SqliteFile::open(&path).await.unwrap();
    file.pool().execute("create table entry (n int)").await.unwrap();
    let lease = locks.acquire("f", LONG_TTL).await.unwrap();
    let mut transaction = lease.begin(&file).await.unwrap();
    transaction.execute("insert into entry values (1)").await.unwrap();
    transaction.commit().await.unwrap();
    let mut transaction = lease.begin(&file).await.unwrap();
    transaction.execute("insert into entry values (2)").await.unwrap();
    let token = lease.token().clone();
    drop(lease);
    assert!(matches!(transaction.commit().await, Err(Error::LeaseLost)));
    wait_for_releases().await;
    let refused = FencedTransaction::begin(&file, &name("f"), &token, Isolation::default())
        .await
        .unwrap_err();
    assert!(refused.is_stale(), "{refused}");
    let rows: i64 = sqlx::query_scalar("select count(*) from entry")
        .fetch_one(file.pool())
        .await
        .unwrap();
    assert_eq!(rows, 1);
}

/// Postgres answers such a commit with a rollback, and reports no error.
#[tokio::test]
async fn commit_after_a_failed_statement_is_an_error() {
    let (backend, pool) = backend().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    let mut transaction = lease.begin(&pool).await.unwrap();
    transaction.execute("insert into entry values (1)").await.unwrap();
    transaction.execute("select 1 / 0").await.unwrap_err();
    let error = transaction.commit().await.unwrap_err();
    assert!(
        error.to_string().contains("nothing was committed") && !error.is_retryable(),
        "{error}"
    );
    assert_eq!(count(&pool).await, 0);
    lease.begin(&pool).await.unwrap().commit().await.unwrap();
}

#[tokio::test]
async fn fence_is_entered_in_a_transaction_and_outside_savepoints() {
    let (backend, pool) = backend().await;
    let (f, g) = (backend.grant("f").await, backend.grant("g").await);
    let mut connection = pool.acquire().await.unwrap();
    let entered = enter(&mut connection, &name("f"), &f).await;
    assert!(matches!(entered, Err(Error::NotInTransaction)), "{entered:?}");
    for isolation in testkit::session::ISOLATION_LEVELS {
        let begin = sqlx::AssertSqlSafe(format!("begin isolation level {isolation}"));
        let mut transaction = pool.begin_with(begin).await.unwrap();
        transaction
            .execute("create temp table mine on commit drop as select 1")
            .await
            .unwrap();
        let mut savepoint = transaction.begin().await.unwrap();
        let entered = enter(&mut savepoint, &name("f"), &f).await;
        assert!(matches!(entered, Err(Error::InSavepoint)), "{entered:?}");
        drop(savepoint);
        for (fence, token) in [("g", &g), ("f", &f), ("f", &f)] {
            enter(&mut transaction, &name(fence), token).await.unwrap();
        }
        transaction.execute("insert into entry values (1)").await.unwrap();
        transaction.commit().await.unwrap();
    }
    assert_eq!(count(&pool).await, 3);
}

/// Eight clients read a number, add one and write it, without a lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_are_retryable_and_lose_no_update() {
    let (backend, pool) = backend().await;
    let lease = Arc::new(backend.locks.acquire("f", LONG_TTL).await.unwrap());
    pool.execute("create table counter (n int); insert into counter values (0)")
        .await
        .unwrap();
    for isolation in [Isolation::RepeatableRead, Isolation::Serializable] {
        pool.execute("update counter set n = 0").await.unwrap();
        let clients: Vec<_> = (0..8)
            .map(|_| {
                let (lease, pool) = (lease.clone(), pool.clone());
                tokio::spawn(async move {
                    let add_one = async || {
                        let mut transaction = lease.begin_with(&pool, isolation).await?;
                        let n: i32 = sqlx::query_scalar("select n from counter")
                            .fetch_one(&mut *transaction)
                            .await?;
                        sqlx::query("update counter set n = $1")
                            .bind(n + 1)
                            .execute(&mut *transaction)
                            .await?;
                        transaction.commit().await
                    };
                    let pauses = ExponentialBuilder::default()
                        .with_min_delay(Duration::from_millis(5))
                        .with_jitter();
                    let pauses = pauses
                        .with_max_delay(Duration::from_millis(500))
                        .with_max_times(50);
                    add_one.retry(pauses).when(Error::is_retryable).await
                })
            })
            .collect();
        for client in clients {
            client.await.unwrap().unwrap();
        }
        let n: i32 = sqlx::query_scalar("select n from counter")
            .fetch_one(&pool)
            .await
            .unwrap();
        assert_eq!(n, 8, "{isolation:?}");
    }
}

/// Each transaction gets any of two server connections, and leaves no token in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_transactions_pass_through_a_pooler() {
    let (backend, direct) = backend().await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 2).await;
    let pool = PgPool::connect(&pooler.url()).await.unwrap();
    let lease = Arc::new(backend.locks.acquire("f", LONG_TTL).await.unwrap());
    let clients: Vec<_> = (0..6)
        .map(|_| {
            let (lease, pool) = (lease.clone(), pool.clone());
            tokio::spawn(async move {
                for _ in 0..5 {
                    let mut transaction = lease.begin(&pool).await.unwrap();
                    let insert = sqlx::query("insert into entry values (1)").persistent(false);
                    insert.execute(&mut *transaction).await.unwrap();
                    transaction.commit().await.unwrap();
                    let unfenced = pool.execute("insert into entry values (2)").await;
                    assert_eq!(sqlstate(&unfenced.unwrap_err()), "ZF003");
                }
            })
        })
        .collect();
    for client in clients {
        client.await.unwrap();
    }
    assert_eq!(count(&direct).await, 30);
}

#[tokio::test]
async fn error_of_the_users_statement_keeps_its_sqlstate() {
    let (backend, pool) = backend().await;
    pool.execute("create table once (n int primary key)")
        .await
        .unwrap();
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    for (statement, code) in [
        ("select mistyped from entry", "42703"),
        ("select from mistyped", "42P01"),
        ("insert into once values (1), (1)", "23505"),
        ("set local role pg_monitor; select from once", "42501"),
    ] {
        let mut transaction = lease.begin(&pool).await.unwrap();
        let own = transaction.execute(statement).await.unwrap_err();
        let text = own.to_string();
        let error = Error::from(own);
        assert!(
            matches!(&error, Error::Sql(error) if sqlstate(error) == code),
            "{error:?}"
        );
        assert_eq!(error.to_string(), text);
        assert!(!error.needs_new_lease() && !error.is_retryable());
    }
}

#[tokio::test]
async fn missing_schema_is_still_blamed_on_fencegate() {
    let (backend, pool) = backend().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    pool.execute("drop schema fencegate cascade").await.unwrap();
    let error = lease.begin(&pool).await.unwrap_err();
    assert!(error.to_string().contains("fencegate migrate"), "{error}");
}

#[tokio::test]
async fn every_form_of_loss_needs_a_new_lease() {
    let (backend, pool) = backend().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    backend.locks.force_release(lease.fence(), None).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    let own_enter = sqlx::query("select fencegate.enter('f', $1)").bind(lease.token().expose());
    let own_enter = own_enter.execute(&mut *transaction).await;
    for error in [
        own_enter.unwrap_err().into(),
        lease.begin(&pool).await.unwrap_err(),
        lease.renew().await.unwrap_err(),
    ] {
        assert!(error.needs_new_lease(), "{error:?}");
    }
}
