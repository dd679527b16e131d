//! A success means that the work is in the database: `complete`, and releases after a failover.

use std::{cell::Cell, ops::Range, time::Duration};

use fencegate::{
    AcquireOptions, Database, Ending, Error, FencedTransaction, Isolation, JobTransaction, Lease, Locks,
    Outcome, Run, RunOptions, ScheduledTime, SkipReason, SqliteFile,
    internal::{
        fence::RunRequest,
        lease::{LeaseGrant, LeaseKind},
        lock::RequestTimeout,
    },
};
use futures::{StreamExt, stream};
use sqlx::PgPool;
use testkit::{Backend, Postgres, Proxy, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT};

use super::{DAY, begin, endings, run};

/// Begins a run that nothing renews or releases, as that of a process which is killed later.
async fn begin_unattended(locks: &Locks, time: &str) -> LeaseGrant {
    let (fence, time) = (name("nightly"), time.parse::<ScheduledTime>().unwrap());
    let options = AcquireOptions {
        ttl: Duration::from_millis(100),
        ..AcquireOptions::default()
    };
    let grant = locks.acquire_grant_as(
        &fence,
        LeaseKind::OnceFor(time.into()),
        options,
        RequestTimeout::DEFAULT,
    );
    grant.await.unwrap().unwrap()
}

/// `commit` is a method of each database's own transaction.
async fn check_complete<D: Database>(
    locks: &Locks,
    database: &D,
    commit: impl AsyncFn(FencedTransaction<D::Transaction>),
) where
    FencedTransaction<D::Transaction>: JobTransaction,
{
    let fence = name("nightly");
    let complete = async |lease: &Lease| {
        let mut transaction = lease.begin(database).await?;
        lease.complete(&mut transaction).await.map(|()| transaction)
    };
    let forget_commit = async |lease: &Lease| complete(lease).await.map(drop);
    let forgotten = locks.once_for("nightly", DAY, forget_commit).await;
    assert!(matches!(forgotten, Err(Error::NotCompleted(_))), "{forgotten:?}");

    let failed_later = begin(locks, DAY).await;
    commit(complete(&failed_later).await.unwrap()).await;
    assert_eq!(run(locks, DAY).await, Some(SkipReason::Done));
    let reopened = locks.fences().reopen(&fence, DAY.parse().unwrap()).await;
    assert!(
        reopened
            .unwrap_err()
            .to_string()
            .contains("still holds the fence")
    );
    failed_later.finish(Outcome::FAILED).await.unwrap();

    let killed = begin_unattended(locks, "2026-12-27").await;
    let transaction = FencedTransaction::begin(database, &fence, &killed.token, Isolation::Serializable);
    let mut transaction = transaction.await.unwrap();
    transaction.complete_run(&fence, &killed.token).await.unwrap();
    commit(transaction).await;
    assert_eq!(run(locks, "2026-12-27").await, Some(SkipReason::Done));
    let expected = [Ending::Failed, Ending::Released, Ending::Released];
    eventually(CONDITION_TIMEOUT, async || endings(locks).await == expected).await;

    // Its lease is lost before its work returns.
    let work = async |lease: &Lease| {
        // Only the second attempt commits.
        forget_commit(lease).await?;
        commit(complete(lease).await?).await;
        locks.force_release(&fence, None).await
    };
    let forced = locks.once_for("nightly", "2026-12-28", work).await;
    assert!(matches!(forced, Ok(Run::Ran(()))), "{forced:?}");
    assert_eq!(endings(locks).await[1..], [Ending::Released; 3]);

    // The work notices its loss. It goes on only if its second attempt has committed.
    for commits in [false, true] {
        let has_gone_on = Cell::new(false);
        let work = async |lease: &Lease| {
            drop(complete(lease).await?);
            if commits {
                commit(complete(lease).await?).await;
            }
            locks.force_release(&fence, None).await?;
            lease.renew().await.unwrap_err();
            tokio::task::yield_now().await;
            has_gone_on.set(true);
            Ok::<_, Error>(())
        };
        let result = locks.once_for("nightly", "2026-12-29", work).await;
        let seen = (matches!(result, Ok(Run::Ran(()))), has_gone_on.get());
        assert_eq!(seen, (commits, commits), "{result:?}");
    }

    let plain = locks.acquire("nightly", CONDITION_TIMEOUT).await.unwrap();
    let error = complete(&plain).await.unwrap_err().to_string();
    assert!(error.contains("no scheduled time"), "{error}");
    let stale = plain
        .begin(database)
        .await
        .unwrap()
        .complete_run(&fence, &killed.token)
        .await;
    assert!(stale.as_ref().is_err_and(Error::needs_new_lease), "{stale:?}");
}

#[tokio::test]
async fn success_is_stored_if_and_only_if_its_transaction_commits() {
    let backend = Backend::postgres().await;
    check_complete(&backend.locks, &backend.pool(), async |it| {
        it.commit().await.unwrap()
    })
    .await;
    let backend = Backend::sqlite().await;
    let path = backend.url.strip_prefix("sqlite:").unwrap();
    let file = SqliteFile::open(path.as_ref()).await.unwrap();
    check_complete(&backend.locks, &file, async |it| it.commit().await.unwrap()).await;
}

#[tokio::test]
async fn completing_transaction_and_renewals_do_not_disturb_each_other() {
    let backend = Backend::postgres().await;
    let lease = begin(&backend.locks, DAY).await;
    let pool = backend.pool();
    let mut transaction = lease.begin_with(&pool, Isolation::RepeatableRead).await.unwrap();
    lease.renew().await.unwrap();
    lease.complete(&mut transaction).await.unwrap();
    lease.renew().await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(run(&backend.locks, DAY).await, Some(SkipReason::Done));
}

/// A primary with an asynchronous standby. Clients connect through `address`.
struct Cluster {
    primary: Postgres,
    standby: Postgres,
    replication: Proxy,
    address: Proxy,
}

impl Cluster {
    async fn start() -> Self {
        let primary = Postgres::builder().keep_log().start().await;
        let server = format!("127.0.0.1:{}", primary.port());
        let (replication, address) = tokio::join!(Proxy::start(&server), Proxy::start(&server));
        let port = replication.addr().port();
        let source = format!("primary_conninfo = 'host=127.0.0.1 port={port} user=postgres'\n");
        let standby = Postgres::replay("standby.signal", &source).await;
        Self {
            primary,
            standby,
            replication,
            address,
        }
    }

    /// The standby gets all commits so far, and no later one.
    async fn end_replication(&mut self) {
        let mut primary = Session::open(&self.primary.url()).await;
        let position = primary.text("select pg_current_wal_lsn()").await;
        let has_all = format!("select pg_last_wal_replay_lsn() >= '{position}'");
        Session::open(&self.standby.url()).await.until(&has_all).await;
        self.replication.refuse(true).await;
        self.replication.cut();
    }

    async fn fail_over(&mut self) {
        self.primary.kill9();
        let mut standby = Session::open(&self.standby.url()).await;
        standby.must("select pg_promote()").await;
        self.address
            .lead_to(format!("127.0.0.1:{}", self.standby.port()))
            .await;
    }
}

#[tokio::test]
async fn run_whose_write_a_failover_has_lost_is_not_done() {
    let mut cluster = Cluster::start().await;
    let url = format!("postgres://postgres@{}/postgres", cluster.address.addr());
    let backend = Backend::at(&url).await;
    let (locks, pool) = (&backend.locks, backend.pool());
    // No renewal notices the failover before the release.
    let options = RunOptions::new().ttl(Duration::from_secs(3600));
    let begin = async |fence: &str| {
        let lease = locks.acquire_once_for(fence, DAY, options.clone());
        lease.await.unwrap().unwrap()
    };
    let complete = async |lease: &Lease| {
        let mut transaction = lease.guard(&pool).begin().await.unwrap();
        lease.complete(&mut transaction).await.unwrap();
        transaction.commit().await.unwrap();
    };
    let leases = [begin("kept").await, begin("lost").await, begin("nightly").await];
    let plain = [backend.grant("plain").await, backend.grant("batch").await];
    complete(&leases[0]).await;
    cluster.end_replication().await;
    complete(&leases[1]).await;
    cluster.fail_over().await;

    for (lease, is_done) in leases.into_iter().zip([true, false, false]) {
        let fence = lease.fence().clone();
        let result = lease.run_job(async |_| Ok::<_, Error>(())).await;
        assert_eq!(result.is_ok(), is_done, "the run of {fence} gave {result:?}");
        let retry = locks.once_for(&fence, DAY, async |_| Ok::<_, Error>(())).await;
        assert_eq!(matches!(retry.unwrap(), Run::Skipped(_)), is_done, "{fence}");
    }
    assert_eq!(endings(locks).await, [Ending::Failed, Ending::Released]);
    let released = backend.session().await.call("release", "plain", &plain[0]).await;
    assert_eq!(released, Ok(false), "a broken lease was released cleanly");
    let released = locks.release(&name("batch"), &plain[1]).await.unwrap();
    assert!(!released, "a batch has released a broken lease cleanly");
}

/// Bills a time in a table that has no key. A run that `dies` after its commit sends no release.
async fn bill(locks: &Locks, pool: &PgPool, time: i64, dies: bool) -> Result<(), Error> {
    let (fence, time_of_run) = (name("nightly"), ScheduledTime::try_from(1_700_000_000 + time)?);
    let options = AcquireOptions {
        ttl: Duration::from_millis(if dies { 300 } else { 5000 }),
        wait: CONDITION_TIMEOUT,
        ..AcquireOptions::default()
    };
    let run = RunRequest {
        time: time_of_run,
        backfill: true,
        exactly_once: true,
    };
    let token = match locks
        .acquire_grant_as(&fence, LeaseKind::OnceFor(run), options, RequestTimeout::DEFAULT)
        .await?
    {
        Ok(grant) => grant.token,
        Err(skip) if skip.reason() == SkipReason::Done => return Ok(()),
        Err(_) => return Err(Error::Held { fence, holder: None }),
    };
    let mut transaction = pool.begin().await?;
    let insert = sqlx::query("insert into bill values ($1)").bind(time);
    insert.execute(&mut *transaction).await?;
    transaction.complete_run(&fence, &token).await?;
    transaction.commit().await?;
    match !dies
        && locks
            .end_run(&fence, &token, Outcome::Succeeded)
            .await?
            .verdict
            .has_succeeded()
    {
        true => Ok(()),
        false => Err(Error::LeaseLost),
    }
}

#[tokio::test]
async fn each_of_200_times_has_its_effect_once_despite_deaths_and_a_failover() {
    let mut cluster = Cluster::start().await;
    let backend = Backend::at(&format!(
        "postgres://postgres@{}/postgres",
        cluster.address.addr()
    ))
    .await;
    let (locks, pool) = (&backend.locks, backend.pool());
    backend.session().await.must("create table bill (time int)").await;
    // Three workers, each of which repeats its time until that is reported as done.
    let deliver = async |times: Range<i64>| {
        let deliver_one = async |time| {
            let dies = Cell::new(time % 16 == 7);
            let is_done = async || bill(locks, &pool, time, dies.take()).await.is_ok();
            eventually(2 * CONDITION_TIMEOUT, is_done).await;
        };
        stream::iter(times).for_each_concurrent(3, deliver_one).await;
    };
    deliver(0..80).await;
    cluster.end_replication().await;
    deliver(80..100).await;
    tokio::join!(deliver(100..200), cluster.fail_over());

    let mut session = backend.session().await;
    let lost = "select count(*) from bill where time between 80 and 99";
    assert_eq!(session.text(lost).await, "0");
    deliver(0..200).await;
    let bills = "select count(*) || ' bills for ' || count(distinct time) || ' times' from bill";
    assert_eq!(session.text(bills).await, "200 bills for 200 times");
}
