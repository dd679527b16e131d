//! The fast paths of `acquire`, `release` and writes of records keep the order of the general one.

use testkit::session::ISOLATION_LEVELS;

use super::{backend, writer};

/// After this, the next `acquire` takes the fast path.
const ACQUIRE_AND_RELEASE: &str = "select fencegate.release('f', fencegate.acquire('f'))";

#[tokio::test]
async fn writer_commits_before_the_release_or_never() {
    let (backend, mut holder) = backend().await;
    let token = holder.acquire("f").await;
    let mut stalled = writer(&backend, "read committed", &token).await;
    assert_eq!(holder.call("release", "f", &token).await, Ok(true));
    let _ = stalled.run("commit").await;
    assert_eq!(
        holder.run("select from entry").await,
        Ok(0),
        "a commit after the release"
    );
}

/// The transaction has a snapshot from before the change, and has to be run again.
#[tokio::test]
async fn old_snapshot_notices_an_acquisition_and_a_release() {
    let (backend, mut holder) = backend().await;
    let mut old = backend.session().await;
    // At first the snapshot is older than the fence itself.
    for isolation in &ISOLATION_LEVELS[1..] {
        old.begin(isolation).await;
        old.must("select from entry").await;
        let token = holder.acquire("f").await;
        assert_eq!(
            old.enter("f", &token).await,
            Err("40001".into()),
            "after the acquisition"
        );
        old.must("rollback").await;

        old.begin(isolation).await;
        old.must("select from entry").await;
        assert_eq!(holder.call("release", "f", &token).await, Ok(true));
        assert_eq!(
            old.enter("f", &token).await,
            Err("40001".into()),
            "after the release"
        );
        old.must("rollback").await;
    }
}

#[tokio::test]
async fn released_fence_goes_to_one_of_two_clients() {
    let (backend, mut first) = backend().await;
    let (mut second, mut observer) = (backend.session().await, backend.session().await);
    first.must(ACQUIRE_AND_RELEASE).await;
    first.must("begin").await;
    first.acquire("f").await;
    let pid = second.pid;
    let (acquired, ()) = tokio::join!(second.value("select fencegate.acquire('f')"), async {
        observer.until_blocked(pid).await;
        first.must("commit").await;
    });
    assert_eq!(acquired, None, "both clients have the fence");
}

#[tokio::test]
async fn write_of_a_record_keeps_its_token_from_being_replaced() {
    let (backend, mut holder) = backend().await;
    let token = holder.acquire("f").await.expose();
    let mut gateway = backend.session().await;
    gateway.must("begin").await;
    let write = format!("select outcome from fencegate.write_record('f', 1, sha256('{token}'), 'k', '', '')");
    assert_eq!(gateway.text(&write).await, "written");
    let release = format!("select fencegate.release('f', '{token}', end_writers => false)");
    assert_eq!(
        holder.run(&release).await,
        Err("55006".into()),
        "the write holds no lock"
    );
}
