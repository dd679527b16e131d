//! A record for each scheduled time: skips tell the truth, and earlier times can be caught up.

use std::time::Duration;

use fencegate::{AcquireOptions, Error, Lease, Locks, Outcome, Run, RunOptions, ScheduledTime, SkipReason};
use testkit::{Backend, backend::name, eventually::CONDITION_TIMEOUT};

use super::{DAY, backends, begin, run};

const NEXT_DAY: &str = "2026-12-27";

/// Runs a job that succeeds, and returns `ran`, or the reason and the sentence of its skip.
async fn attempt(locks: &Locks, time: &str, options: RunOptions) -> String {
    let run = locks.once_for_with("nightly", time, options, async |_| Ok::<_, Error>(()));
    match run.await.unwrap() {
        Run::Ran(()) => "ran".into(),
        Run::Skipped(skip) => format!("{}: {skip}", skip.reason()),
    }
}

fn backfill() -> RunOptions {
    RunOptions::new().backfill(true)
}

async fn reopen(locks: &Locks, time: &str) -> Result<bool, Error> {
    locks
        .fences()
        .reopen(&name("nightly"), time.parse().unwrap())
        .await
}

#[tokio::test]
async fn failed_day_is_superseded_until_a_backfill() {
    for backend in backends().await {
        let locks = &backend.locks;
        begin(locks, DAY).await.finish(Outcome::FAILED).await.unwrap();
        assert_eq!(run(locks, NEXT_DAY).await, None);
        assert_eq!(
            attempt(locks, DAY, RunOptions::new()).await,
            "superseded: nightly was not run for 2026-12-26T00:00:00Z: the run for the later time \
             2026-12-27T00:00:00Z has succeeded. To catch up, use backfill"
        );
        assert_eq!(attempt(locks, DAY, backfill()).await, "ran");
        for day in [DAY, NEXT_DAY] {
            assert!(attempt(locks, day, backfill()).await.starts_with("done"));
        }
        let history = locks.history(&name("nightly"), 10).await.unwrap();
        let times: Vec<_> = history.iter().map(|lease| lease.scheduled_for).collect();
        assert_eq!(times, [DAY, NEXT_DAY, DAY].map(|day| day.parse().ok()));
    }
}

#[tokio::test]
async fn reopened_time_runs_once_more() {
    for backend in backends().await {
        let locks = &backend.locks;
        assert!(!reopen(locks, DAY).await.unwrap());
        for day in [DAY, NEXT_DAY] {
            assert_eq!(run(locks, day).await, None);
        }
        for day in [DAY, NEXT_DAY] {
            assert!(reopen(locks, day).await.unwrap());
            assert_eq!(run(locks, day).await, None);
            assert_eq!(run(locks, day).await, Some(SkipReason::Done));
        }
    }
}

#[tokio::test]
async fn force_release_forgets_only_times_in_the_future() {
    for backend in backends().await {
        let locks = &backend.locks;
        for time in ["2020-01-01", "2099-01-01"] {
            assert_eq!(run(locks, time).await, None);
        }
        let skip = attempt(locks, "2020-01-02", RunOptions::new()).await;
        assert!(
            skip.starts_with("superseded") && skip.ends_with("force a release"),
            "{skip}"
        );
        locks.force_release(&name("nightly"), None).await.unwrap();
        assert_eq!(run(locks, "2020-01-01").await, Some(SkipReason::Done));
        assert_eq!(run(locks, "2020-01-02").await, None);
    }
}

#[tokio::test]
async fn forced_end_of_a_lease_keeps_times_in_the_future() {
    for backend in backends().await {
        let (locks, fence) = (&backend.locks, name("nightly"));
        assert_eq!(run(locks, "2099-01-01").await, None);
        backend.grant("nightly").await;
        let fences = locks.fences();
        assert!(
            fences
                .force_release(&fence, None, &Default::default())
                .await
                .unwrap()
        );
        assert_eq!(run(locks, "2099-01-01").await, Some(SkipReason::Done));

        // The lease ends by itself just before a repair's forced release.
        let token = backend.grant("nightly").await;
        locks.release(&fence, &token).await.unwrap();
        let released = locks.force_release_as(&fence, Some(token.number()), Default::default());
        assert!(released.await.unwrap().was_free);
        assert_eq!(run(locks, "2099-01-01").await, Some(SkipReason::Done));
    }
}

/// Stores successes for the times from 1,000,000,001 on, so many days ago. The next run prunes them.
async fn fill(backend: &Backend, count: u32, days: u32) {
    if backend.postgres.is_some() {
        let fill = format!(
            "truncate fencegate.scheduled_run, fencegate.schedule, fencegate.latest_run;
             insert into fencegate.scheduled_run
             select 'nightly', to_timestamp(1e9 + n), now() - interval '{days} days'
               from generate_series(1, {count}) n;
             insert into fencegate.latest_run values ('nightly', '', false, null, 999)"
        );
        backend.session().await.must(&fill).await;
    } else {
        let fill = format!(
            "delete from scheduled_run; delete from schedule;
             with recursive s (n) as (values (1) union all select n + 1 from s where n < {count})
             insert into scheduled_run select 'nightly', (1e9 + n) * 1e6, true, false, null from s;
             insert into success_time
             select fence, scheduled_for, unixepoch('now', '-{days} days') * 1000 from scheduled_run;
             insert or replace into latest_run values ('nightly', x'', false, null, 999)"
        );
        let pool = sqlx::SqlitePool::connect(&backend.url).await.unwrap();
        sqlx::raw_sql(sqlx::AssertSqlSafe(fill))
            .execute(&pool)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn success_is_kept_for_30_days_and_a_forgotten_time_is_not_run_again() {
    for backend in backends().await {
        let locks = &backend.locks;
        fill(&backend, 1005, 29).await;
        assert_eq!(run(locks, DAY).await, None);
        assert_eq!(attempt(locks, "1000000000", backfill()).await, "ran");
        assert_eq!(run(locks, "1000000001").await, Some(SkipReason::Done));

        for (count, days) in [(1005, 31), (100_005, 0)] {
            fill(&backend, count, days).await;
            assert_eq!(run(locks, DAY).await, None);
            assert_eq!(run(locks, "1000000006").await, Some(SkipReason::Done));
            let skip = attempt(locks, "1000000002", backfill()).await;
            assert!(
                skip.starts_with("superseded") && skip.contains("is not known"),
                "{skip}"
            );
        }
    }
}

#[tokio::test]
async fn run_reads_few_of_the_successes_of_its_job() {
    let backend = Backend::postgres().await;
    fill(&backend, 5000, 0).await;
    assert_eq!(run(&backend.locks, DAY).await, None);
    let mut session = backend.session().await;
    let run = "begin;
        select fencegate.end_run('nightly', fencegate.acquire_once_for('nightly', '2026-12-27Z'))";
    session.must(run).await;
    let read =
        "select sum(pg_stat_get_xact_tuples_returned(oid)) from pg_class where relname ~ '^scheduled_run'";
    let read: u32 = session.text(read).await.parse().unwrap();
    assert!(read < 20, "{read} successes were read");
}

#[tokio::test]
async fn run_reads_few_successes_if_the_statistics_lack_its_job() {
    let backend = Backend::postgres().await;
    let fill = "
        alter table fencegate.scheduled_run set (autovacuum_enabled = off);
        insert into fencegate.scheduled_run select n, now(), now() from generate_series(1, 100) n;
        analyze fencegate.scheduled_run;
        insert into fencegate.scheduled_run
        select 'nightly', to_timestamp(1e9 + n), now() from generate_series(1, 5000) n";
    backend.session().await.must(fill).await;
    let mut session = backend.session().await;
    let run = "begin;
        select fencegate.end_run('nightly', fencegate.acquire_once_for('nightly', '2026-12-27Z'));
        select fencegate.gap_around('nightly', to_timestamp(1e9 + 2500))";
    session.must(run).await;
    let read =
        "select sum(pg_stat_get_xact_tuples_returned(oid)) from pg_class where relname ~ '^scheduled_run'";
    let read: u32 = session.text(read).await.parse().unwrap();
    assert!(read < 20, "{read} successes were read");
}

#[tokio::test]
async fn reservation_of_once_is_no_success_of_a_scheduled_time() {
    for backend in backends().await {
        let locks = &backend.locks;
        let once = locks.acquire_with(
            "nightly",
            AcquireOptions {
                once: Some(Duration::from_secs(3600)),
                ..Default::default()
            },
        );
        once.await.unwrap().finish(Outcome::Succeeded).await.unwrap();
        let skip = attempt(locks, DAY, RunOptions::new()).await;
        assert!(skip.starts_with("running: nightly is reserved"), "{skip}");
        if backend.postgres.is_some() {
            let reason = "select reason from fencegate.skip_reason('nightly', '2026-12-26Z')";
            assert_eq!(backend.session().await.text(reason).await, "running");
        }
    }
}

#[tokio::test]
async fn wait_repeats_a_failed_run_and_is_an_error_at_its_end() {
    for backend in backends().await {
        let locks = &backend.locks;
        let (other, wait) = (begin(locks, DAY).await, |wait| RunOptions::new().wait(wait));
        let brief = wait(Duration::from_millis(100));
        let result = locks.once_for_with("nightly", DAY, brief, async |_| Ok::<_, Error>(()));
        assert!(matches!(result.await, Err(Error::Held { .. })));
        let (retry, failed) = tokio::join!(
            attempt(locks, DAY, wait(CONDITION_TIMEOUT)),
            other.finish(Outcome::FAILED)
        );
        assert_eq!((retry.as_str(), failed.ok()), ("ran", Some(())));
    }
}

#[tokio::test]
async fn job_that_asks_for_its_own_lock_is_told_so() {
    let backend = Backend::sqlite().await;
    let (locks, nothing) = (&backend.locks, async |_: &Lease| Ok::<_, Error>(()));
    let work = async |_: &Lease| {
        let errors = [
            locks.once_for("nightly", NEXT_DAY, nothing).await.err(),
            locks.once("nightly", CONDITION_TIMEOUT, nothing).await.err(),
        ];
        assert!(
            matches!(
                errors,
                [Some(Error::HeldByCaller(_)), Some(Error::HeldByCaller(_))]
            ),
            "{errors:?}"
        );
        Ok::<_, Error>(())
    };
    assert!(matches!(
        locks.once_for("nightly", DAY, work).await,
        Ok(Run::Ran(()))
    ));
}

/// The library writes its sentences itself, because it also serves SQLite.
#[tokio::test]
async fn sql_has_the_same_sentences() {
    let backend = Backend::postgres().await;
    let (locks, mut session) = (&backend.locks, backend.session().await);
    session
        .must("insert into fencegate.schedule values ('nightly', '2020-01-01Z', '2020-01-01Z')")
        .await;
    for latest in ["2020-06-01", "2099-01-01"] {
        assert_eq!(run(locks, latest).await, None);
        for time in ["31122026", "2019-01-01", "2020-01-01", "2020-02-01"] {
            let at: ScheduledTime = time.parse().unwrap();
            let skip =
                format!("select reason || ': ' || detail from fencegate.skip_reason('nightly', '{at}')");
            let in_sql = session.text(&skip).await.replace(" UTC", "Z");
            let in_rust = attempt(locks, time, RunOptions::new()).await;
            assert_eq!(in_sql.replace('T', " "), in_rust.replace('T', " "));
        }
    }
}
