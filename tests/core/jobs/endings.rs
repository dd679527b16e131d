//! A job fails only for a write that Postgres or the guard has seen, and that was not committed.

use std::{any::Any, time::Duration};

use fencegate::{AcquireOptions, Ending, Error, Lease, Locks, Outcome, internal::fence::Verdict};
use futures::{StreamExt, future::join_all};
use sqlx::{
    Executor, PgPool,
    postgres::{PgListener, PgPoolOptions},
};
use testkit::{Backend, Postgres, Session, backend::name, eventually::CONDITION_TIMEOUT};

use super::{HOUR, backends, endings};

const BILL: &str = "insert into bill values (5)";
const BILLS: &str = "select count(*) from bill";

/// What the work has left open.
type Leftover = Box<dyn Any>;

fn leave(open: impl Any) -> Leftover {
    Box::new(open)
}

async fn database() -> Backend {
    let backend = Backend::postgres().await;
    let create = "create table bill (cents int); create role app; grant all on bill to app;
                  grant usage on schema fencegate to app";
    backend.session().await.must(create).await;
    backend
}

/// Runs a job through `once` or `once_for`. Returns whether it has succeeded, if the history agrees.
async fn succeeds(
    locks: &Locks,
    fence: &str,
    is_scheduled: bool,
    work: impl AsyncFnOnce(&Lease) -> Result<Leftover, Error>,
) -> bool {
    let result = if is_scheduled {
        locks.once_for(fence, "2026-12-26", work).await.map(drop)
    } else {
        locks.once(fence, HOUR, work).await.map(drop)
    };
    match (result, &endings(locks, fence).await[..]) {
        (Ok(()), [Ending::Released]) => true,
        (Err(Error::TransactionLeftOpen(_)), [Ending::Failed]) => false,
        seen => panic!("{fence}: {seen:?}"),
    }
}

/// Returns a pool whose login has no connection to spare, and gets its rights from a hook.
async fn restricted_pool(backend: &Backend, login: &str) -> PgPool {
    let create = format!("create role {login} login noinherit connection limit 1 in role app");
    backend.session().await.must(&create).await;
    PgPoolOptions::new()
        .max_connections(1)
        .after_connect(|connection, _| Box::pin(async { connection.execute("set role app").await.map(drop) }))
        .connect_lazy(&backend.url.replace("postgres@", &format!("{login}@")))
        .unwrap()
}

#[tokio::test]
async fn committed_job_succeeds_whatever_it_still_reads() {
    const STREAM: &str = "select repeat('x', 300000), pg_sleep(0.1) from generate_series(1, 600)";
    let backend = database().await;
    let run = async |leftover: &str, is_scheduled| {
        let fence = format!("{leftover}_{is_scheduled}");
        let pool = restricted_pool(&backend, &fence).await;
        let work = async |lease: &Lease| -> Result<Leftover, Error> {
            if leftover.starts_with("guarded") {
                let db = lease.guard(&pool);
                db.execute(BILL).await?;
                return Ok(match leftover {
                    "guarded_stream" => leave(db.fetch(STREAM).next().await),
                    _ => leave(db.begin().await?),
                });
            }
            let db = lease.pool(&pool).await?;
            db.execute(BILL).await?;
            Ok(match leftover {
                "stream" => leave(db.fetch(STREAM).next().await),
                "listener" => leave(PgListener::connect_with(&db).await?),
                _ => leave(db.begin().await?),
            })
        };
        assert!(
            succeeds(&backend.locks, &fence, is_scheduled, work).await,
            "{fence}"
        );
    };
    let leftovers = ["stream", "listener", "read", "guarded_stream", "guarded_read"];
    for is_scheduled in [true, false] {
        join_all(leftovers.map(|leftover| run(leftover, is_scheduled))).await;
    }
    assert_eq!(backend.session().await.text(BILLS).await, "10");
}

#[tokio::test]
async fn transaction_that_is_gone_fails_its_job_only_if_it_was_seen_to_write() {
    let backend = database().await;
    let pool = PgPool::connect(&backend.url).await.unwrap();
    let cases: [(&str, &[&str], bool); 5] = [
        ("write", &[BILL], false),
        ("read", &[BILLS], true),
        ("no row", &["delete from bill"], true),
        ("undone", &["savepoint a", BILL, "rollback to a"], true),
        ("done again", &["savepoint a", BILL, "rollback to a", BILL], false),
    ];
    let runs = cases.map(async |(fence, statements, is_good)| {
        let work = async |lease: &Lease| -> Result<Leftover, Error> {
            let db = lease.guard(&pool);
            let mut transaction = db.begin().await?;
            for statement in statements {
                transaction.execute(*statement).await?;
            }
            transaction
                .execute("select pg_terminate_backend(pg_backend_pid())")
                .await
                .unwrap_err();
            // A reader that is still connected must not hide the write.
            Ok(leave((transaction, db.begin().await?)))
        };
        assert_eq!(
            succeeds(&backend.locks, fence, true, work).await,
            is_good,
            "{fence}"
        );
    });
    join_all(runs).await;
    assert_eq!(backend.session().await.text(BILLS).await, "0");
}

#[tokio::test]
async fn postgres_finds_the_open_write_of_once() {
    let backend = database().await;
    let pool = PgPool::connect(&backend.url).await.unwrap();
    let work = async |lease: &Lease| -> Result<Leftover, Error> {
        let mut transaction = lease.begin(&pool).await?;
        transaction.execute(BILL).await?;
        Ok(leave(transaction))
    };
    assert!(!succeeds(&backend.locks, "job", false, work).await);
    assert_eq!(backend.session().await.text(BILLS).await, "0");
}

#[tokio::test]
async fn success_of_once_is_repeated() {
    let [sqlite, postgres] = backends().await;
    for locks in [&sqlite.locks, &postgres.locks] {
        let lease = locks
            .acquire_with(
                "periodic",
                AcquireOptions {
                    once: Some(HOUR),
                    ..Default::default()
                },
            )
            .await
            .unwrap();
        for _call in 0..2 {
            let verdict = lease.end_run(Outcome::Succeeded, CONDITION_TIMEOUT).await;
            assert_eq!(verdict.unwrap(), Verdict::Returned, "{}", locks.service_name());
        }
    }
}

#[tokio::test]
async fn success_of_once_outlasts_its_reader_and_the_next_run() {
    let backend = database().await;
    let locks = &backend.locks;
    let lease = locks
        .acquire_with(
            "job",
            AcquireOptions {
                once: Some(HOUR),
                ..Default::default()
            },
        )
        .await
        .unwrap();
    let _reader = lease.begin(&backend.pool()).await.unwrap();
    let end = format!(
        "select reason || ', ' || lease from fencegate.end_run('job', '{}', end_writers => false)",
        lease.token().expose()
    );
    let mut session = backend.session().await;
    assert_eq!(session.text(&end).await, "returned, held");
    locks.force_release(&name("job"), None).await.unwrap();
    let next = locks.acquire("job", HOUR).await.unwrap();
    next.run_job(async |_| Err::<(), _>(Error::NotInTransaction))
        .await
        .unwrap_err();
    assert_eq!(session.text(&end).await, "returned, over");
    assert_eq!(endings(locks, "job").await, [Ending::Failed, Ending::Released]);

    assert_eq!(locks.fences().delete_idle(Duration::ZERO).await.unwrap(), 1);
    assert_eq!(session.must("table fencegate.latest_run").await, 0);
}

#[tokio::test]
async fn standby_answers_every_request_for_a_lease_with_one_error() {
    let backend = Backend::on(Postgres::start().await).await;
    let token = backend.grant("job").await.expose();
    let standby = backend.postgres.as_ref().unwrap().start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    session
        .until("select to_regproc('fencegate.end_run') is not null")
        .await;
    for call in [
        "acquire('job')",
        "acquire_many('{job}')",
        "acquire_slot('job', 2)",
        "acquire_once_for('job', now())",
        "fence_state('job')",
        "take('job')",
        "begin_run('job', '$t', now())",
        "renew('job', '$t')",
        "renew_many('{job}', '{$t}')",
        "release('job', '$t')",
        "end_run('job', '$t')",
        "force_release('job')",
    ] {
        let result = session
            .run(&format!("select fencegate.{}", call.replace("$t", &token)))
            .await;
        assert_eq!(result, Err("57P03".into()), "{call}");
    }
}
