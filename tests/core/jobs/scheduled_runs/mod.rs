//! One successful run for each scheduled time, and what the history says about jobs.

mod completion;
mod records;
mod verdicts;

use std::time::Duration;

use fencegate::{
    AcquireOptions, DatabaseError, Ending, Error, Lease, Locks, Outcome, Run, RunOptions, ScheduledTime,
    SkipReason,
    internal::{lease::LeaseKind, lock::RequestTimeout},
};
use futures::future::join_all;
use testkit::{Backend, backend::name, eventually, eventually::CONDITION_TIMEOUT, wait_for_releases};
use tokio::time::timeout;

const DAY: &str = "2026-12-26";

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

/// Runs a job that succeeds, and returns why it was skipped, if it was.
async fn run(locks: &Locks, time: &str) -> Option<SkipReason> {
    match locks
        .once_for("nightly", time, async |_| Ok::<_, Error>(()))
        .await
        .unwrap()
    {
        Run::Ran(()) => None,
        Run::Skipped(skip) => Some(skip.reason()),
    }
}

async fn begin(locks: &Locks, time: &str) -> Lease {
    let lease = locks.acquire_once_for("nightly", time, RunOptions::new());
    lease.await.unwrap().unwrap()
}

async fn endings(locks: &Locks) -> Vec<Ending> {
    let history = locks.history(&name("nightly"), 1000).await.unwrap();
    history.iter().rev().map(|lease| lease.ending).collect()
}

#[tokio::test]
async fn only_a_success_stores_its_time() {
    for backend in backends().await {
        let locks = backend.locks.clone();
        begin(&locks, "2099-01-01")
            .await
            .finish(Outcome::FAILED)
            .await
            .unwrap();
        let dropped = begin(&locks, "2099-01-01").await;
        assert_eq!(run(&locks, DAY).await, Some(SkipReason::Running));
        drop(dropped);
        wait_for_releases().await;
        // Nor does a later lease of another kind store it.
        let other = locks.acquire_with(
            "nightly",
            AcquireOptions {
                once: Some(Duration::from_millis(100)),
                ..Default::default()
            },
        );
        other.await.unwrap().finish(Outcome::Succeeded).await.unwrap();
        locks
            .acquire("nightly", CONDITION_TIMEOUT)
            .await
            .unwrap()
            .finish(Outcome::Succeeded)
            .await
            .unwrap();

        let spawned = tokio::spawn(async move { run(&locks, DAY).await });
        assert_eq!(spawned.await.unwrap(), None, "a failure has stored its time");
        assert_eq!(run(&backend.locks, DAY).await, Some(SkipReason::Done));
        assert_eq!(
            run(&backend.locks, "2026-12-25").await,
            Some(SkipReason::Superseded)
        );
        assert_eq!(run(&backend.locks, "2026-12-27").await, None);
    }
}

#[tokio::test]
async fn time_outlives_its_fence_and_a_force_release() {
    for backend in backends().await {
        let (locks, fence) = (&backend.locks, name("nightly"));
        assert_eq!(run(locks, DAY).await, None);
        eventually(CONDITION_TIMEOUT, || async {
            locks.fences().delete_idle(Duration::ZERO).await.unwrap() == 1
        })
        .await;
        assert_eq!(run(locks, DAY).await, Some(SkipReason::Done));
        // To end a run that hangs does not repeat the day before.
        let hanging = begin(locks, "2026-12-27").await;
        locks.force_release(&fence, None).await.unwrap();
        let finished = hanging.finish(Outcome::Succeeded).await;
        assert!(matches!(finished, Err(Error::LeaseLost)), "{finished:?}");
        assert_eq!(run(locks, DAY).await, Some(SkipReason::Done));
        assert_eq!(run(locks, "2026-12-27").await, None);
        locks.force_release(&fence, None).await.unwrap();
        assert_eq!(run(locks, DAY).await, Some(SkipReason::Done));
    }
}

/// The other run succeeds between the first check and the acquisition.
#[tokio::test]
async fn time_is_checked_again_under_the_lease() {
    let backend = Backend::postgres().await;
    let (mut first, mut second) = (backend.session().await, backend.session().await);
    let acquire = "select fencegate.acquire_once_for('nightly', '2026-12-26Z')";
    let release = format!(
        "select fencegate.release('nightly', '{}', failed => false)",
        first.text(acquire).await
    );
    let pid = second.text("select pg_backend_pid()").await.parse().unwrap();
    first.must("begin; lock table fencegate.current_token").await;
    let (token, ()) = tokio::join!(second.value(acquire), async {
        backend.session().await.until_blocked(pid).await;
        first.must(&format!("{release}; commit")).await;
    });
    assert_eq!(token, None, "the time ran twice");
    assert_eq!(endings(&backend.locks).await, [Ending::Released]);
}

#[tokio::test]
async fn each_time_succeeds_once_among_rivals() {
    for backend in backends().await {
        each_time_succeeds_once(&backend).await;
    }
}

/// The lock may expire or be deleted before the token is released.
#[tokio::test]
async fn run_is_not_overtaken_between_the_releases_of_its_etcd_lock_and_its_token() {
    let backend = Backend::postgres_and_etcd().await;
    let (locks, fence) = (&backend.locks, name("nightly"));
    let granted = locks.acquire_grant_as(
        &fence,
        LeaseKind::OnceFor(DAY.parse::<ScheduledTime>().unwrap().into()),
        AcquireOptions::default(),
        RequestTimeout::DEFAULT,
    );
    let grant = granted.await.unwrap().unwrap();
    let database = locks.fences().database_id().await.unwrap();
    locks
        .service()
        .unwrap()
        .force_release(&fence, &database)
        .await
        .unwrap();
    assert_eq!(run(locks, DAY).await, Some(SkipReason::Running));
    locks
        .finish(&fence, &grant.token, Outcome::Succeeded)
        .await
        .unwrap();
    assert_eq!(run(locks, DAY).await, Some(SkipReason::Done));
}

#[tokio::test]
async fn release_without_an_outcome_changes_nothing_also_with_etcd() {
    for backend in [Backend::sqlite().await, Backend::postgres_and_etcd().await] {
        let (locks, fence) = (&backend.locks, name("nightly"));
        let lease = begin(locks, DAY).await;
        let rejected = locks.release(&fence, lease.token()).await;
        assert!(
            matches!(rejected, Err(Error::Database(DatabaseError::OutcomeRequired))),
            "{rejected:?}"
        );
        let rival = locks.try_acquire("nightly", CONDITION_TIMEOUT).await;
        assert!(matches!(rival, Err(Error::Held { .. })));
        lease.finish(Outcome::FAILED).await.unwrap();
        assert_eq!(run(locks, DAY).await, None);
    }
}

#[tokio::test]
async fn release_in_sql_stores_only_a_stated_success() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    // The arguments of the acquisition and of the release, the release's error, and the state of the time.
    let cases = [
        ("", "", Some("ZF009"), "due"),
        ("", ", job => true, end_writers => false", Some("ZF009"), "due"),
        ("", ", failed => true", None, "due"),
        ("", ", failed => false", None, "done"),
        ("", ", exit_code => 0", None, "done"),
        (", exactly_once => true", "", None, "due"),
    ];
    for (job, (options, outcome, error, state)) in cases.into_iter().enumerate() {
        let acquire = format!("select fencegate.acquire_once_for('{job}', '{DAY}Z', '1 h'{options})");
        let token = session.text(&acquire).await;
        let release = format!("select fencegate.release('{job}', '{token}'{outcome})");
        assert_eq!(session.run(&release).await.err().as_deref(), error, "{release}");
        let found = format!(
            "select fencegate.run_state(name, '{DAY}Z') || ' ' || held from fencegate.fences where name = '{job}'"
        );
        assert_eq!(session.text(&found).await, format!("{state} {}", error.is_some()));
    }
}

#[tokio::test]
async fn time_is_blocked_unless_the_holder_runs_it() {
    for backend in backends().await {
        let locks = &backend.locks;
        let _holder = begin(locks, DAY).await;
        for (time, is_blocked) in [(DAY, false), ("2026-12-27", true)] {
            let attempt = locks.acquire_once_for("nightly", time, RunOptions::new());
            let skip = attempt.await.unwrap().err().unwrap();
            assert_eq!(
                (skip.reason(), skip.is_blocked()),
                (SkipReason::Running, is_blocked)
            );
        }
    }
}

#[tokio::test]
async fn each_time_succeeds_once_among_rivals_with_etcd() {
    each_time_succeeds_once(&Backend::postgres_and_etcd().await).await;
}

async fn each_time_succeeds_once(backend: &Backend) {
    let (locks, fence) = (&backend.locks, name("nightly"));
    let options = AcquireOptions {
        wait: CONDITION_TIMEOUT,
        ..AcquireOptions::default()
    };
    for tick in 1..=10 {
        let rival = async |_| {
            let granted = locks.acquire_grant_as(
                &fence,
                LeaseKind::OnceFor(ScheduledTime::try_from(tick).unwrap().into()),
                options.clone(),
                RequestTimeout::DEFAULT,
            );
            let Ok(grant) = granted.await.unwrap() else {
                return 0;
            };
            locks
                .finish(&fence, &grant.token, Outcome::Succeeded)
                .await
                .unwrap();
            1
        };
        assert_eq!(
            join_all((0..4).map(rival)).await.iter().sum::<i32>(),
            1,
            "tick {tick}"
        );
    }
    assert_eq!(endings(locks).await, [Ending::Released; 10]);
}

#[tokio::test]
async fn work_that_returns_after_max_hold_has_not_succeeded() {
    let backend = Backend::sqlite().await;
    let work = async |lease: &Lease| {
        lease.set_max_hold(Duration::from_millis(1))?;
        while !lease.is_lost() {}
        Ok::<_, Error>(())
    };
    let result = backend.locks.once_for("nightly", DAY, work).await;
    assert!(matches!(result, Err(Error::LeaseLost)), "{result:?}");
    wait_for_releases().await;
    assert_eq!(endings(&backend.locks).await, [Ending::Failed]);
}

#[tokio::test]
async fn successor_of_an_expired_lease_is_kept_however_brief() {
    for backend in backends().await {
        let (locks, fence) = (&backend.locks, name("nightly"));
        let options = AcquireOptions {
            ttl: Duration::from_millis(100),
            ..AcquireOptions::default()
        };
        locks.acquire_grant(&fence, options).await.unwrap();
        let successor = timeout(CONDITION_TIMEOUT, locks.acquire(&fence, CONDITION_TIMEOUT));
        successor.await.unwrap().unwrap().release().await.unwrap();
        assert_eq!(endings(locks).await, [Ending::Expired, Ending::Released]);
    }
}

#[tokio::test]
async fn other_leases_do_not_push_out_the_last_job() {
    let backend = Backend::postgres().await;
    assert_eq!(run(&backend.locks, DAY).await, None);
    let mut session = backend.session().await;
    let last_success = "select fencegate.last_success('nightly')";
    let before = session.text(last_success).await;
    let manual = "do $$ declare token text; begin for lease in 1..150 loop
        token := fencegate.acquire('nightly');
        update fencegate.current_token set granted_at = now() - interval '2 s';
        perform fencegate.release('nightly', token);
    end loop; end $$";
    session.must(manual).await;
    assert_eq!(session.text(last_success).await, before);
    assert_eq!(endings(&backend.locks).await.len(), 101);
}

#[tokio::test]
async fn refused_write_is_late_from_the_end_of_its_lease() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let token = session.acquire("nightly").await;
    session
        .must("update fencegate.current_token set granted_at = now() - interval '1 day'")
        .await;
    session.call("release", "nightly", &token).await.unwrap();
    let refuse = "select fencegate.record_rejections('guard', '{c}', '{nightly}', '{stale}', '{1}', '{1}', '{0}', '{1}')";
    session.must(refuse).await;
    assert_eq!(
        session
            .text("select late < '1 h' from fencegate.rejections")
            .await,
        "t"
    );
}
