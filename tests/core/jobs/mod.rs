//! Work under a lease: once in a period, as the one leader, and for a limited time.

mod endings;
mod scheduled_runs;
mod scheduled_times;

use std::{future::pending, time::Duration};

use fencegate::{AcquireOptions, Ending, Error, Locks};
use testkit::{Backend, backend::name, eventually::CONDITION_TIMEOUT, wait_for_releases};
use tokio::{sync::mpsc, time::timeout};

const HOUR: Duration = Duration::from_secs(3600);
const LONG_TTL: Duration = Duration::from_secs(30);

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

async fn endings(locks: &Locks, fence: &str) -> Vec<Ending> {
    let history = locks.history(&name(fence), 10).await.unwrap();
    history.iter().map(|lease| lease.ending).collect()
}

#[tokio::test]
async fn once_runs_one_job_in_its_period() {
    for backend in backends().await {
        let locks = backend.locks.clone();
        let job = async move { locks.once("nightly", HOUR, async |_| Ok::<_, Error>(7)).await };
        assert_eq!(tokio::spawn(job).await.unwrap().unwrap(), Some(7));
        let skipped = backend.locks.once("nightly", HOUR, async |_| Ok::<_, Error>(8));
        assert_eq!(skipped.await.unwrap(), None);
        assert_eq!(endings(&backend.locks, "nightly").await, [Ending::Released]);
        let error = backend
            .locks
            .once("nightly", Duration::ZERO, async |_| Ok::<_, Error>(()))
            .await;
        assert!(error.unwrap_err().to_string().contains("period"));
    }
}

#[tokio::test]
async fn job_that_does_not_return_a_value_is_no_success() {
    for backend in backends().await {
        let locks = backend.locks.clone();
        let failed = locks.once("error", HOUR, async |_| Err::<(), _>(Error::NotInTransaction));
        assert!(matches!(failed.await, Err(Error::NotInTransaction)));

        let (began, mut has_begun) = mpsc::unbounded_channel();
        let work = async |_: &_| {
            began.send(()).unwrap();
            pending::<Result<(), Error>>().await
        };
        tokio::select! {
            _ = locks.once("dropped", HOUR, work) => unreachable!(),
            _ = has_begun.recv() => {}
        }

        let lease = locks.acquire("panic", LONG_TTL).await.unwrap();
        let panics = async move { assert!(lease.is_lost(), "this panic is expected") };
        tokio::spawn(panics).await.unwrap_err();

        wait_for_releases().await;
        for fence in ["error", "dropped", "panic"] {
            assert_eq!(endings(&locks, fence).await, [Ending::Failed], "{fence}");
        }
    }
}

/// Reports that the work of a leader has ended.
struct Term(mpsc::UnboundedSender<Option<i64>>);

impl Drop for Term {
    fn drop(&mut self) {
        let _ = self.0.send(None);
    }
}

#[tokio::test]
async fn leader_stands_again_after_its_work_has_ended() {
    let mut backend = Backend::postgres().await;
    let (locks, (sender, mut events)) = (backend.locks.clone(), mpsc::unbounded_channel());
    // The candidate begins during an outage.
    backend.postgres.as_mut().unwrap().shut_down().await;
    let leader = tokio::spawn(async move {
        let work = async move |lease: &fencegate::Lease| {
            let _term = Term(sender.clone());
            sender.send(Some(lease.token().number())).unwrap();
            pending::<Result<(), Error>>().await
        };
        locks.lead("scheduler", Duration::from_secs(3), work).await
    });
    tokio::time::sleep(Duration::from_secs(6)).await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut next = async || timeout(CONDITION_TIMEOUT, events.recv()).await.unwrap().unwrap();
    let first = next().await.unwrap();
    backend
        .locks
        .force_release(&name("scheduler"), None)
        .await
        .unwrap();
    assert_eq!(next().await, None);
    assert!(next().await.unwrap() > first);

    leader.abort();
    leader.await.unwrap_err();
    wait_for_releases().await;
    drop(backend.locks.try_acquire("scheduler", LONG_TTL).await.unwrap());
}

#[tokio::test]
async fn error_of_a_leader_ends_it_only_while_it_holds_the_fence() {
    let backend = Backend::sqlite().await;
    let mut terms = 0;
    let work = async |lease: &fencegate::Lease| {
        terms += 1;
        if terms == 1 {
            backend.locks.force_release(lease.fence(), None).await?;
        }
        Err::<(), _>(Error::NotInTransaction)
    };
    let result = backend.locks.lead("f", LONG_TTL, work).await;
    assert!(matches!(result, Err(Error::NotInTransaction)), "{result:?}");
    assert_eq!(
        endings(&backend.locks, "f").await,
        [Ending::Failed, Ending::Forced]
    );
}

#[tokio::test]
async fn lease_is_lost_after_its_max_hold() {
    for backend in backends().await {
        let hangs = backend.locks.acquire("f", Duration::from_secs(1)).await.unwrap();
        assert!(
            hangs
                .set_max_hold(Duration::ZERO)
                .unwrap_err()
                .to_string()
                .contains("max_hold")
        );
        hangs.set_max_hold(Duration::from_millis(500)).unwrap();
        timeout(CONDITION_TIMEOUT, hangs.lost()).await.unwrap();
        assert!(matches!(hangs.resume().await, Err(Error::LeaseLost)));
        // The holder lives, and has not released its lease.
        backend.grant("f").await;
        backend.assert_stale("f", hangs.token(), "k").await;
    }
}

#[tokio::test]
async fn default_label_names_program_host_and_process() {
    let backend = Backend::sqlite().await;
    let locks = &backend.locks;
    let label = async |fence| locks.status(&name(fence)).await.unwrap().holder.unwrap().label;
    let _lease = locks.acquire("f", LONG_TTL).await.unwrap();
    let program = std::env::current_exe().unwrap();
    let expected = format!(
        "{} on {} (process {})",
        program.file_name().unwrap().display(),
        rustix::system::uname().nodename().to_string_lossy(),
        std::process::id()
    );
    assert_eq!(label("f").await, expected);
    // A gateway does not name itself as the holder of its clients' leases.
    locks
        .acquire_grant(&name("g"), AcquireOptions::default())
        .await
        .unwrap();
    assert_eq!(label("g").await, "");
}
