//! Answers that are lost or late leave no lock behind, and no holder without its lock.

use std::time::Duration;

use fencegate::Error;
use redis::AsyncCommands;
use testkit::{LockCalls, LockHandle, Proxy, Redis, eventually};

use super::{CONDITION_TIMEOUT, LOCK_KEY, is_free, locks, request, script_calls};

/// A server, with one service behind a proxy and one that reaches it directly.
async fn start() -> (Redis, Proxy, LockHandle, LockHandle) {
    let server = Redis::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let through = locks(&format!("redis://{}", proxy.addr()));
    // Connects, and loads the script.
    assert!(is_free(&through, "a").await);
    let directly = locks(&server.url());
    (server, proxy, through, directly)
}

/// Whether a piece of data is a request about the fence `a`.
fn is_about_a(data: &[u8]) -> bool {
    String::from_utf8_lossy(data).contains(&format!("{LOCK_KEY}\r\n"))
}

#[tokio::test]
async fn acquisition_whose_answer_was_lost_is_repeated() {
    let (_server, proxy, through, directly) = start().await;
    let answer_lost = proxy.cut_on_request(is_about_a);
    let request = request("a");
    through.acquire_lock(&request).await.unwrap();
    answer_lost.await.unwrap();
    directly.renew_lock(&request.fence, &request.owner).await.unwrap();
}

#[tokio::test]
async fn acquisition_without_an_answer_leaves_no_lock() {
    let (_server, proxy, through, directly) = start().await;
    proxy.pause_replies();
    let error = through.acquire_lock(&request("a")).await.unwrap_err();
    assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
    // Long before its TTL, and while answers are still lost.
    eventually(CONDITION_TIMEOUT, async || is_free(&directly, "a").await).await;
    proxy.resume();
    eventually(CONDITION_TIMEOUT, async || {
        through.acquire_lock(&request("a")).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn dropped_acquisition_leaves_no_lock() {
    let (_server, proxy, through, directly) = start().await;
    for is_request_lost in [false, true] {
        match is_request_lost {
            true => proxy.pause(),
            false => proxy.pause_replies(),
        }
        let request = request("a");
        let acquisition = tokio::time::timeout(Duration::from_millis(100), through.acquire_lock(&request));
        assert!(acquisition.await.is_err());
        if is_request_lost {
            proxy.resume();
        }
        eventually(CONDITION_TIMEOUT, async || is_free(&directly, "a").await).await;
        proxy.resume();
    }
}

#[tokio::test]
async fn late_release_of_a_dropped_attempt_spares_the_next_attempt() {
    let (server, proxy, through, directly) = start().await;
    let request = request("a");
    let mut connection = server.connect().await;
    proxy.pause_replies();
    let mut acquisition = Box::pin(through.acquire_lock(&request));
    let is_acquired = eventually(CONDITION_TIMEOUT, async || !is_free(&directly, "a").await);
    tokio::select! {
        _ = &mut acquisition => panic!("there is no answer"),
        () = is_acquired => {}
    }
    // The release of the first attempt is held up, and arrives after the second attempt.
    proxy.pause_requests();
    drop(acquisition);
    directly.acquire_lock(&request).await.unwrap();
    let before = script_calls(&mut connection).await;
    proxy.resume();
    eventually(CONDITION_TIMEOUT, async || {
        script_calls(&mut connection).await > before
    })
    .await;
    directly.renew_lock(&request.fence, &request.owner).await.unwrap();
}

#[tokio::test]
async fn renewal_and_release_whose_answers_were_lost_are_repeated() {
    let (_server, proxy, through, directly) = start().await;
    let request = request("a");
    through.acquire_lock(&request).await.unwrap();
    let answer_lost = proxy.cut_on_request(is_about_a);
    through.renew_lock(&request.fence, &request.owner).await.unwrap();
    answer_lost.await.unwrap();
    let answer_lost = proxy.cut_on_request(is_about_a);
    through
        .release_lock(&request.fence, &request.owner)
        .await
        .unwrap();
    answer_lost.await.unwrap();
    assert!(is_free(&directly, "a").await);
}

#[tokio::test]
async fn silent_server_is_an_error_until_it_answers_again() {
    let (_server, proxy, through, _directly) = start().await;
    let request = request("a");
    through.acquire_lock(&request).await.unwrap();
    proxy.pause();
    let renewals = [(); 3].map(|()| through.renew_lock(&request.fence, &request.owner));
    for renewed in futures::future::join_all(renewals).await {
        let error = renewed.unwrap_err();
        assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
    }
    proxy.resume();
    eventually(CONDITION_TIMEOUT, async || {
        through.renew_lock(&request.fence, &request.owner).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn unreachable_server_is_named_without_the_password() {
    let mut server = Redis::builder().set("requirepass", "hunter2").start().await;
    let wrong = locks(&format!("redis://:hunter1@{}", server.endpoint()));
    let right = locks(&format!("redis://:hunter2@{}", server.endpoint()));
    assert!(is_free(&right, "a").await);
    assert!(!is_free(&wrong, "a").await);

    server.kill9();
    for (locks, password) in [(&wrong, "hunter1"), (&right, "hunter2")] {
        let error = locks.acquire_lock(&request("a")).await.unwrap_err();
        assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
        let shown = format!("{error} {error:?} {locks:?}");
        assert!(
            shown.contains(&server.endpoint()) && !shown.contains(password),
            "{shown}"
        );
    }

    server.restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        right.acquire_lock(&request("a")).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn script_that_the_server_lost_is_sent_again() {
    let server = Redis::start().await;
    let locks = locks(&server.url());
    let request = request("a");
    locks.acquire_lock(&request).await.unwrap();
    let mut connection = server.connect().await;
    let () = redis::cmd("SCRIPT")
        .arg("FLUSH")
        .query_async(&mut connection)
        .await
        .unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    assert!(!connection.exists::<_, bool>(LOCK_KEY).await.unwrap());
}
