//! Locks of other programs: the same key with a value of their own.

use std::time::{Duration, Instant};

use fencegate::Error;
use redis::{AsyncCommands, aio::MultiplexedConnection};
use testkit::{LockCalls, Redis};

use super::{LOCK_KEY, locks, name, request, waiting};

/// Acquires the lock of the fence `a` as most programs do.
async fn set(connection: &mut MultiplexedConnection) -> bool {
    let mut set = redis::cmd("SET");
    set.arg(LOCK_KEY)
        .arg(b"\xff4cfb1ea0")
        .arg("NX")
        .arg("PX")
        .arg(60_000);
    set.query_async::<Option<String>>(connection)
        .await
        .unwrap()
        .is_some()
}

#[tokio::test]
async fn external_locks_and_ours_exclude_each_other() {
    let server = Redis::start().await;
    let (locks, mut connection) = (locks(&server.url()), server.connect().await);
    assert!(set(&mut connection).await);
    let Err(Error::Held {
        holder: Some(holder), ..
    }) = locks.acquire_lock(&request("a")).await
    else {
        panic!("the lock is held");
    };
    assert!(
        holder.is_external && holder.expires_in.unwrap() > Duration::from_secs(50),
        "{holder:?}"
    );

    // This release wakes no waiter.
    let ours = waiting("a");
    let (acquired, released) = tokio::join!(locks.acquire_lock(&ours), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let () = connection.del(LOCK_KEY).await.unwrap();
        Instant::now()
    });
    acquired.unwrap();
    assert!(
        released.elapsed() < Duration::from_secs(2),
        "{:?}",
        released.elapsed()
    );
    assert!(!set(&mut connection).await);
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    assert!(set(&mut connection).await);
}

#[tokio::test]
async fn external_lock_is_not_released_by_force() {
    let server = Redis::start().await;
    let (locks, mut connection) = (locks(&server.url()), server.connect().await);
    locks
        .force_release(&name("a"), &Default::default())
        .await
        .unwrap();
    locks.acquire_lock(&request("a")).await.unwrap();
    locks
        .force_release(&name("a"), &Default::default())
        .await
        .unwrap();
    assert!(set(&mut connection).await);
    let refused = locks.force_release(&name("a"), &Default::default()).await;
    assert!(matches!(refused, Err(Error::ExternalLock(_))), "{refused:?}");
    assert!(connection.exists::<_, bool>(LOCK_KEY).await.unwrap());
}

#[tokio::test]
async fn lock_without_expiry_or_of_another_type_is_held() {
    let server = Redis::start().await;
    let (locks, mut connection) = (locks(&server.url()), server.connect().await);
    let () = connection.set(LOCK_KEY, "for ever").await.unwrap();
    for _ in 0..2 {
        let ours = request("a");
        let error = locks.acquire_lock(&ours).await.unwrap_err();
        assert!(
            matches!(error, Error::Held { .. }) && error.expires_in().is_none(),
            "{error}"
        );
        assert!(matches!(
            locks.renew_lock(&ours.fence, &ours.owner).await,
            Err(Error::LeaseLost)
        ));
        locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
        assert!(connection.exists::<_, bool>(LOCK_KEY).await.unwrap());
        // Redisson's locks are hashes.
        let () = connection.del(LOCK_KEY).await.unwrap();
        let () = connection.hset(LOCK_KEY, "holder", 1).await.unwrap();
    }
}
