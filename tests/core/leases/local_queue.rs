//! The queue of the waiters of one process.

use std::time::Duration;

use fencegate::{
    FenceName,
    internal::{
        lock::{Attempt, LocalQueues, RequestTimeout},
        runtime::clock::Moment,
    },
};

fn soon() -> Moment {
    Moment::now() + Duration::from_millis(50)
}

#[tokio::test]
async fn waiters_come_first_one_after_the_other() {
    let queues = LocalQueues::default();
    let (a, b): (FenceName, FenceName) = ("a".parse().unwrap(), "b".parse().unwrap());
    let first = queues.first_place(&a, Moment::now()).await.unwrap();
    assert!(queues.first_place(&a, soon()).await.is_none());
    assert!(queues.first_place(&b, soon()).await.is_some());
    let second = tokio::spawn({
        let (queues, a) = (queues.clone(), a.clone());
        async move {
            queues
                .first_place(&a, Moment::now() + Duration::from_secs(60))
                .await
                .is_some()
        }
    });
    drop(first);
    assert!(second.await.unwrap());
}

#[tokio::test]
async fn unused_queues_are_removed() {
    let queues = LocalQueues::default();
    let fence = "a".parse().unwrap();
    let place = queues.first_place(&fence, Moment::now()).await;
    assert!(queues.first_place(&fence, Moment::now()).await.is_none());
    assert_eq!(queues.count(), 1);
    drop(place);
    assert_eq!(queues.count(), 0);
}

#[tokio::test(start_paused = true)]
async fn release_in_this_process_ends_the_pause() {
    let queues = LocalQueues::default();
    let fence = "a".parse().unwrap();
    let place = queues.first_place(&fence, Moment::now()).await.unwrap();
    let mut attempts = 0;
    let poll = place.poll();
    let exempt = Attempt::exempt(RequestTimeout::DEFAULT);
    let acquired = poll.until_acquired(Duration::from_secs(60), &exempt, || {
        attempts += 1;
        queues.released(&fence);
        let acquired = (attempts == 200).then_some(());
        async move { Ok::<_, ()>(acquired) }
    });
    let started = tokio::time::Instant::now();
    assert_eq!(acquired.await, Ok(Some(())));
    // The paused clock advances only if the waiter sleeps.
    assert_eq!(started.elapsed(), Duration::ZERO);
}
