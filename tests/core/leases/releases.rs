//! The errors of a release. It follows committed work, so a retryable one would have that work repeated.

use fencegate::{AcquireOptions, DatabaseError, Error, Outcome};
use sqlx::Executor;
use testkit::Backend;

use super::{LONG_TTL, behind_a_proxy};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_fails_finish_but_no_release() {
    let (backend, mut proxy, locks) = behind_a_proxy().await;
    let mut session = backend.session().await;
    session.must("create table payment (n int)").await;
    let lease = locks.acquire("lease", LONG_TTL).await.unwrap();
    let job = locks.acquire("job", LONG_TTL).await.unwrap();
    let options = AcquireOptions {
        ttl: LONG_TTL,
        ..AcquireOptions::default()
    };
    let group = locks.acquire_many(["a", "b"], options).await.unwrap();
    let db = lease.guard(&backend.pool());
    db.execute("insert into payment values (1)").await.unwrap();

    proxy.refuse(true).await;
    proxy.cut();
    let (lease, group, job) = tokio::join!(lease.release(), group.release(), job.finish(Outcome::Succeeded));
    lease.unwrap();
    group.unwrap();
    job.unwrap_err();
    let held = "select count(*) from fencegate.fences where held";
    assert_eq!(session.text(held).await, "4");

    proxy.refuse(false).await;
    session.until(&format!("select ({held}) = 0")).await;
    assert_eq!(session.text("select count(*) from payment").await, "1");
}

#[tokio::test]
async fn rejected_release_is_an_error() {
    let backend = Backend::postgres().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    let mut session = backend.session().await;
    session.must("alter schema fencegate rename to moved").await;
    let error = lease.release().await.unwrap_err();
    assert!(
        matches!(error, Error::Database(DatabaseError::NotMigrated(_))),
        "{error}"
    );
    session.must("alter schema moved rename to fencegate").await;
    session
        .until("select count(*) = 0 from fencegate.fences where held")
        .await;
}
