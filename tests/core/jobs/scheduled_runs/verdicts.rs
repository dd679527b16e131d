//! The verdict on a run agrees with the history, the scheduled times and the job's own table.

use std::time::Duration;

use fencegate::{
    AcquireOptions, Ending, Error, Lease, Outcome, Run, RunOptions, SkipReason, SqliteFile, Token,
    internal::{
        database::QueueDeadline,
        fence::{RunRequest, RunState, Verdict},
        lease::LeaseKind,
        lock::RequestTimeout,
    },
};
use fencegate_gateway::store::{Operation, Transaction};
use sqlx::Executor;
use testkit::{Backend, Proxy, Session, backend::name};

use super::{DAY, backends, begin, endings, run};

const CREATE_TABLE: &str = "create table bill (cents int)";
const BILL: &str = "insert into bill values (5)";
const BILLS: &str = "select count(*) from bill";

/// What happens between the beginning of a run and its end.
#[derive(Debug, Clone, Copy)]
enum Step {
    Complete,
    LoseLease,
    /// A release without an outcome, which is rejected if it would store a success.
    Release,
}

#[tokio::test]
async fn both_databases_give_the_same_verdicts_and_repeat_them() {
    use Step::*;
    let returns = Outcome::Succeeded;
    let fails = Outcome::FAILED;
    // The verdicts without `exactly_once`, and with it.
    let cases: [(&[Step], Outcome, [Verdict; 2]); 9] = [
        (&[], returns, [Verdict::Returned, Verdict::NotCompleted]),
        (&[], fails, [Verdict::WorkFailed; 2]),
        (&[LoseLease], returns, [Verdict::LeaseLost; 2]),
        (&[LoseLease], fails, [Verdict::WorkFailed; 2]),
        (&[Release], fails, [Verdict::WorkFailed, Verdict::NotCompleted]),
        (&[Complete], returns, [Verdict::Completed; 2]),
        (&[Complete], fails, [Verdict::Completed; 2]),
        (&[Complete, LoseLease], fails, [Verdict::Completed; 2]),
        (&[Complete, Release], returns, [Verdict::Completed; 2]),
    ];
    for backend in backends().await {
        for (steps, outcome, [by_default, if_exactly_once]) in cases {
            check_verdict(&backend, false, steps, outcome, by_default).await;
            check_verdict(&backend, true, steps, outcome, if_exactly_once).await;
        }
    }
}

async fn check_verdict(
    backend: &Backend,
    exactly_once: bool,
    steps: &[Step],
    outcome: Outcome,
    expected: Verdict,
) {
    let locks = &backend.locks;
    let fence = name("nightly");
    let case = format!(
        "{}: {steps:?}, {outcome:?}, exactly once: {exactly_once}",
        locks.service_name()
    );
    let run = RunRequest {
        time: DAY.parse().unwrap(),
        backfill: false,
        exactly_once,
    };
    let grant = locks.acquire_grant_as(
        &fence,
        LeaseKind::OnceFor(run),
        AcquireOptions::default(),
        RequestTimeout::DEFAULT,
    );
    let token = grant.await.unwrap().unwrap().token;
    for step in steps {
        match step {
            Step::Complete => {
                let transaction = Transaction {
                    tokens: [(fence.clone(), token.digest())].into(),
                    operations: vec![Operation::Complete(fence.clone())],
                    whole_tokens: [(fence.clone(), token.clone())].into(),
                    ..Transaction::default()
                };
                backend.store.transact(&transaction, None).await.unwrap();
            }
            Step::LoseLease => locks.force_release(&fence, None).await.unwrap(),
            Step::Release => {
                let is_rejected = locks.release(&fence, &token).await.is_err();
                assert_eq!(is_rejected, expected == Verdict::WorkFailed, "{case}");
            }
        }
    }
    for reported in [outcome, Outcome::Succeeded, Outcome::FAILED] {
        let end = locks.end_run(&fence, &token, reported).await.unwrap();
        assert_eq!(end.verdict, expected, "{case}");
    }
    let is_done = locks
        .fences()
        .run_state(&fence, run, QueueDeadline::NONE)
        .await
        .unwrap()
        == RunState::Done;
    let is_in_history = endings(locks).await.pop() == Some(Ending::Released);
    assert_eq!([is_done, is_in_history], [expected.has_succeeded(); 2], "{case}");
    locks.fences().reopen(&fence, run.time).await.unwrap();
}

async fn begin_in_sql(session: &mut Session, fence: &str) -> Token {
    let acquire = format!("select fencegate.acquire_once_for('{fence}', '{DAY}Z', exactly_once => true)");
    session.text(&acquire).await.parse().unwrap()
}

#[tokio::test]
async fn no_kind_of_release_is_a_success_of_a_run_that_is_exactly_once() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let token = begin_in_sql(&mut session, "nightly").await;
    assert_eq!(session.call("release", "nightly", &token).await, Ok(false));
    let token = begin_in_sql(&mut session, "nightly").await.expose();
    // The `release` of early versions calls this, and a user's function may still depend on it.
    session
        .must(&format!(
            "select fencegate.release_as_owner('nightly', '{token}', true, false)"
        ))
        .await;
    assert_eq!(endings(&backend.locks).await, [Ending::Failed; 2]);
    assert_eq!(run(&backend.locks, DAY).await, None);
}

/// The client has given up on the first transaction, whose commit is only slow.
#[tokio::test]
async fn retry_is_rolled_back_if_the_first_transaction_commits() {
    let backend = Backend::postgres().await;
    let mut first = backend.session().await;
    let mut retry = backend.session().await;
    let pid = retry.text("select pg_backend_pid()").await.parse().unwrap();
    first.must(CREATE_TABLE).await;
    for end in ["commit", "rollback"] {
        let token = begin_in_sql(&mut first, end).await;
        let complete = format!("select fencegate.complete('{end}', '{}')", token.expose());
        first
            .must(&format!("begin; {BILL}; {complete}; {complete}"))
            .await;
        retry.must(&format!("begin; {BILL}")).await;
        let (completed, ()) = tokio::join!(retry.run(&complete), async {
            backend.session().await.until_blocked(pid).await;
            first.must(end).await;
        });
        retry.must("commit").await;
        assert_eq!(first.text(BILLS).await, "1", "bills after a {end}");
        assert_eq!(completed.err().as_deref(), (end == "commit").then_some("ZF008"));
        assert_eq!(first.run(&complete).await, Err("ZF008".into()));
        first.must("truncate bill").await;
    }
}

#[tokio::test]
async fn retry_in_sqlite_cannot_commit_although_it_ignores_the_error() {
    let backend = Backend::sqlite().await;
    let path = backend.url.strip_prefix("sqlite:").unwrap();
    let file = SqliteFile::open(path.as_ref()).await.unwrap();
    file.pool().execute(CREATE_TABLE).await.unwrap();
    let lease = begin(&backend.locks, DAY).await;
    for is_retry in [false, true] {
        let mut transaction = lease.begin(&file).await.unwrap();
        transaction.execute(BILL).await.unwrap();
        for _call in 0..2 {
            let completed = lease.complete(&mut transaction).await;
            assert_eq!(matches!(completed, Err(Error::AlreadyCompleted(_))), is_retry);
        }
        assert_eq!(transaction.commit().await.is_err(), is_retry);
    }
    lease.finish(Outcome::Succeeded).await.unwrap();
    let bills: i64 = sqlx::query_scalar(BILLS).fetch_one(file.pool()).await.unwrap();
    assert_eq!(bills, 1);
}

#[tokio::test]
async fn failure_beside_a_reader_that_stays_connected_is_final() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let mut reader = backend.session().await;
    for (isolation, refusal) in [("read committed", "55000"), ("repeatable read", "40001")] {
        let lease = begin(&backend.locks, DAY).await;
        let token = lease.token();
        reader.begin(isolation).await;
        reader.enter("nightly", token).await.unwrap();
        let end = format!(
            "select reason || ', ' || lease
               from fencegate.end_run('nightly', '{}', called_complete => true, end_writers => false)",
            token.expose()
        );
        assert_eq!(session.text(&end).await, "not-completed, held");
        let completed = reader.call("complete", "nightly", token).await;
        assert_eq!(completed, Err(refusal.into()), "a failed run was completed");
        reader.must("rollback").await;
        assert_eq!(session.call("release", "nightly", token).await, Ok(false));
    }
    assert_eq!(endings(&backend.locks).await, [Ending::Failed; 2]);
}

#[tokio::test]
async fn open_transaction_fails_its_job_only_if_it_has_written() {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    pool.execute(CREATE_TABLE).await.unwrap();
    let leave_open = async |statement: &'static str| {
        let work = async |lease: &Lease| {
            let mut transaction = lease.guard(&pool).begin().await?;
            sqlx::query(statement).execute(&mut *transaction).await?;
            Ok::<_, Error>(transaction)
        };
        backend.locks.once_for("nightly", DAY, work).await
    };
    let has_failed = matches!(leave_open(BILL).await, Err(Error::TransactionLeftOpen(_)));
    assert!(has_failed, "a lost write was a success");
    let reader = leave_open(BILLS).await;
    assert!(matches!(reader, Ok(Run::Ran(_))));
    // The success is stored before the call returns, while the program still has that transaction.
    assert_eq!(endings(&backend.locks).await, [Ending::Failed, Ending::Released]);
    assert_eq!(backend.session().await.text(BILLS).await, "0");
}

#[tokio::test]
async fn database_finds_an_open_write_that_the_client_does_not_see() {
    let backend = Backend::postgres().await;
    let mut writer = backend.session().await;
    writer.must(CREATE_TABLE).await;
    let lease = begin(&backend.locks, DAY).await;
    writer.must("begin").await;
    writer.enter(lease.fence().as_str(), lease.token()).await.unwrap();
    writer.must(BILL).await;
    let finished = lease.finish(Outcome::Succeeded).await;
    let has_failed = matches!(finished, Err(Error::TransactionLeftOpen(_)));
    assert!(has_failed, "a lost write was a success");
    assert_eq!(backend.session().await.text(BILLS).await, "0");
}

#[tokio::test]
async fn verdict_is_unknown_until_the_database_is_reachable() {
    let direct = Backend::postgres().await;
    let server = format!("127.0.0.1:{}", direct.postgres.as_ref().unwrap().port());
    let mut proxy = Proxy::start(&server).await;
    let backend = Backend::at(&direct.url.replace(&server, &proxy.addr().to_string())).await;
    let lease = begin(&backend.locks, DAY).await;
    proxy.refuse(true).await;
    proxy.cut();
    let verdict = lease
        .end_run(Outcome::Succeeded, Duration::from_millis(300))
        .await;
    assert!(
        matches!(verdict, Err(Error::VerdictUnknown { .. })),
        "{verdict:?}"
    );
    proxy.refuse(false).await;
    lease.finish(Outcome::Succeeded).await.unwrap();
    assert_eq!(run(&direct.locks, DAY).await, Some(SkipReason::Done));
}

#[tokio::test]
async fn job_that_never_reaches_complete_stays_due() {
    let backend = Backend::sqlite().await;
    let options = RunOptions::new().exactly_once(true);
    let result = backend
        .locks
        .once_for_with("nightly", DAY, options, async |_| Ok::<_, Error>(()))
        .await;
    assert!(matches!(result, Err(Error::NotCompleted(_))), "{result:?}");
    assert_eq!(run(&backend.locks, DAY).await, None);
}
