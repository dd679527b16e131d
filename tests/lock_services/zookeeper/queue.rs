//! The order of waiting clients.

use super::*;

#[tokio::test]
async fn external_lock_excludes_ours_until_its_session_ends() {
    let ensemble = Ensemble::start().await;
    let locks = ensemble.process().await;
    let holder = ensemble.session().await;
    create_external_lock(&holder).await;
    match acquire(&locks, once(LONG_TTL)).await {
        Err(Error::Held {
            holder: Some(holder), ..
        }) => assert!(holder.is_external),
        other => panic!("{other:?}"),
    }
    let waiter = spawn_acquire(&locks, waiting(LONG_TTL));
    queue_has(&holder, 2).await;
    assert!(!waiter.is_finished());
    drop(holder);
    waiter.await.unwrap().unwrap();
}

#[tokio::test]
async fn waiter_that_dies_does_not_let_the_next_one_pass_the_holder() {
    let ensemble = Ensemble::start().await;
    let locks = ensemble.process().await;
    let (holder, dying) = (ensemble.session().await, ensemble.session().await);
    let (held, _) = create_external_lock(&holder).await;
    create_external_lock(&dying).await;
    let waiter = spawn_acquire(&locks, waiting(LONG_TTL));
    queue_has(&holder, 3).await;
    drop(dying);
    queue_has(&holder, 2).await;
    // The waiter has read the queue again, and watches the holder.
    eventually(CONDITION_TIMEOUT, async || {
        ensemble.server.ask("wchp").await.unwrap().contains(&held)
    })
    .await;
    assert!(!waiter.is_finished());
    holder.delete(&held, None).await.unwrap();
    waiter.await.unwrap().unwrap();
}

#[tokio::test]
async fn processes_acquire_in_the_order_in_which_they_came() {
    let ensemble = Ensemble::start().await;
    let (first, session) = (ensemble.process().await, ensemble.session().await);
    let mut last = acquire(&first, once(LONG_TTL)).await.unwrap();
    let mut waiters = Vec::new();
    for length in 2..12 {
        let locks = ensemble.process().await;
        waiters.push((spawn_acquire(&locks, waiting(LONG_TTL)), locks));
        queue_has(&session, length).await;
    }
    // Each waiter watches only the znode before it, so that a release wakes one of them.
    eventually(CONDITION_TIMEOUT, async || {
        let watches = ensemble.server.ask("wchp").await.unwrap();
        let (paths, watchers): (Vec<_>, Vec<_>) = watches.lines().partition(|line| line.starts_with('/'));
        (
            paths.len(),
            watchers.iter().filter(|line| line.contains("0x")).count(),
        ) == (10, 10)
    })
    .await;
    release(&first, &last).await;
    for (waiter, locks) in waiters {
        let next = waiter.await.unwrap().unwrap();
        assert!(next.token.number() > last.token.number());
        release(&locks, &next).await;
        last = next;
    }
}

#[tokio::test]
async fn wait_that_runs_out_leaves_the_queue() {
    let ensemble = Ensemble::start().await;
    let (holder, locks, session) = (
        ensemble.process().await,
        ensemble.process().await,
        ensemble.session().await,
    );
    let held = acquire(&holder, once(LONG_TTL)).await.unwrap();
    for wait in [Duration::ZERO, Duration::from_millis(200)] {
        match acquire(
            &locks,
            AcquireOptions {
                wait,
                ..once(LONG_TTL)
            },
        )
        .await
        {
            Err(Error::Held {
                holder: Some(holder), ..
            }) => assert_eq!(holder.label, "worker-7"),
            other => panic!("{other:?}"),
        }
        assert_eq!(session.list_children(QUEUE_PATH).await.unwrap().len(), 1);
    }
    release(&holder, &held).await;
    acquire(&locks, once(LONG_TTL)).await.unwrap();
}

/// Returns a snapshot of a server's data, in which so many znodes have been created in the queue of `f`.
fn snapshot(created: i32) -> Vec<u8> {
    let text = |text: &str| [(text.len() as i32).to_be_bytes().as_slice(), text.as_bytes()].concat();
    // The version of the format, the id of the database, no sessions and no ACLs.
    let mut bytes = [b"ZKSN".as_slice(), &2_i32.to_be_bytes(), &[0xff; 8], &[0; 8]].concat();
    for path in ["", "/zookeeper", "/fencegate", "/fencegate/locks", QUEUE_PATH] {
        let children = if path == QUEUE_PATH { created } else { 0 };
        // No data, the open ACL, and a stat that is zero except for the number of created children.
        bytes.extend([text(path), text("")].concat());
        bytes.extend([[0xff; 8].as_slice(), &[0; 36], &children.to_be_bytes(), &[0; 20]].concat());
    }
    bytes.extend(text("/"));
    let (low, high) = bytes.iter().fold((1, 0), |(low, high), byte| {
        let low = (low + i64::from(*byte)) % 65521;
        (low, (high + low) % 65521)
    });
    let adler32: i64 = (high << 16) | low;
    [bytes, adler32.to_be_bytes().into(), text("/")].concat()
}

#[tokio::test]
async fn queue_stays_in_order_after_its_sequence_has_overflowed() {
    let mut ensemble = Ensemble::start().await;
    ensemble.server.kill9();
    let data = ensemble.server.data().join("version-2");
    std::fs::write(data.join("snapshot.0"), snapshot(i32::MAX - 1)).unwrap();
    ensemble.server.restart().await;
    let (first, second) = (ensemble.process().await, ensemble.process().await);
    let session = ensemble.session().await;
    // Names are random, so the waiter's sorts before the holder's in half of the rounds.
    for _ in 0..16 {
        let held = acquire(&first, once(LONG_TTL)).await.unwrap();
        let waiter = spawn_acquire(&second, waiting(LONG_TTL));
        queue_has(&session, 2).await;
        let names = session.list_children(QUEUE_PATH).await.unwrap();
        assert!(names.iter().any(|name| name.contains("214748364")), "{names:?}");
        // An adopted znode is newer than the waiter's.
        for locks in [&second, &first] {
            renew(locks, &held).await.unwrap();
        }
        assert!(!waiter.is_finished());
        release(&first, &held).await;
        release(&second, &waiter.await.unwrap().unwrap()).await;
    }
}
