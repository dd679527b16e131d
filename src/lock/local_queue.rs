//! Local queue: the waiters of this process for the same fence.
//!
//! The first waiter requests the lock, so a thousand waiters cost the lock service about as much as one. The
//! others wait in the order of their arrival. A caller of `LocalQueues::place` skips that wait.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};

use super::Attempt;
use crate::{
    runtime::{clock::Moment, retry::Backoff},
    types::name::FenceName,
};

/// Bounds of the exponential backoff between two polls. A notification of a release ends a pause early.
const FIRST_POLL_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_POLL_PAUSE: Duration = Duration::from_millis(250);

/// The local queues of all fences. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct LocalQueues(Arc<Mutex<HashMap<FenceName, Weak<LocalQueue>>>>);

#[derive(Debug, Default)]
struct LocalQueue {
    /// Held by the first waiter, or by a lease that shares an outer `fencegate run`. Tokio's mutex is fair.
    first: Arc<tokio::sync::Mutex<()>>,
    /// Notified when a lease of the fence is released in this process.
    released: Arc<Notify>,
}

/// A place in the local queue of a fence, until it is dropped.
#[derive(Debug)]
pub struct QueuePlace {
    queues: LocalQueues,
    fence: FenceName,
    queue: Option<Arc<LocalQueue>>,
    _first: Option<OwnedMutexGuard<()>>,
}

impl LocalQueues {
    /// Waits until the caller is the fence's first waiter in this process. Returns `None` if the deadline
    /// `give_up` passes first.
    ///
    /// # Cancel safety
    /// If the future is dropped, the waiter leaves the queue.
    pub async fn first_place(&self, fence: &FenceName, give_up: Moment) -> Option<QueuePlace> {
        let mut place = self.place(fence);
        let first = place.queue.as_ref()?.first.clone();
        place._first = Some(match first.clone().try_lock_owned() {
            Ok(first) => first,
            Err(_) => tokio::time::timeout(give_up.remaining(), first.lock_owned())
                .await
                .ok()?,
        });
        Some(place)
    }

    /// Joins the queue without waiting to be first, for example for a retry that already holds the lock.
    pub fn place(&self, fence: &FenceName) -> QueuePlace {
        QueuePlace {
            queues: self.clone(),
            fence: fence.clone(),
            queue: Some(self.queue(fence)),
            _first: None,
        }
    }

    /// Wakes the first waiter of the fence in this process, if there is one: its lease was released here.
    pub fn released(&self, fence: &FenceName) {
        if let Some(queue) = self.0.lock().get(fence).and_then(Weak::upgrade) {
            queue.released.notify_one();
        }
    }

    /// Returns the number of waiters of a fence in this process.
    pub fn length(&self, fence: &FenceName) -> usize {
        self.0.lock().get(fence).map_or(0, Weak::strong_count)
    }

    /// Returns the names of the fences that have a waiter in this process.
    pub fn fences(&self) -> Vec<String> {
        self.0.lock().keys().map(FenceName::to_string).collect()
    }

    /// Returns the number of queues with a waiter.
    #[cfg(test)]
    fn count(&self) -> usize {
        self.0.lock().len()
    }

    fn queue(&self, fence: &FenceName) -> Arc<LocalQueue> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(fence).and_then(Weak::upgrade) {
            return queue;
        }
        let queue = Arc::default();
        queues.insert(fence.clone(), Arc::downgrade(&queue));
        queue
    }
}

impl QueuePlace {
    /// Returns a [`Poll`] whose pauses end early when this process releases the fence.
    pub fn poll(&self) -> Poll {
        let released = self.queue.as_ref().map(|queue| queue.released.clone());
        Poll(released.unwrap_or_default())
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        self.queue = None;
        if queues
            .get(&self.fence)
            .is_some_and(|queue| queue.strong_count() == 0)
        {
            queues.remove(&self.fence);
        }
    }
}

/// An interruptible sleep between attempts to acquire a lock.
#[derive(Debug, Clone, Default)]
pub struct Poll(Arc<Notify>);

impl Poll {
    /// Ends the present pause, or the next one.
    #[cfg(feature = "redis")]
    pub fn end_pause(&self) {
        self.0.notify_one();
    }

    /// Ends the pause when another client's lock expires, if it expires within `LONGEST_POLL_PAUSE`.
    #[cfg(feature = "redis")]
    pub fn end_pause_after(&self, expires_in: Option<Duration>) {
        if let Some(expires_in) = expires_in.filter(|expires_in| *expires_in < LONGEST_POLL_PAUSE) {
            let poll = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(expires_in).await;
                poll.end_pause();
            });
        }
    }

    /// Calls `try_acquire` until it returns a lock. Returns `None` if the wait ends first.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running call, which must clean up after itself.
    pub async fn until_acquired<T, E, F: Future<Output = Result<Option<T>, E>>>(
        &self,
        wait: Duration,
        attempt: &Attempt,
        mut try_acquire: impl FnMut() -> F,
    ) -> Result<Option<T>, E> {
        let give_up = Moment::now() + wait;
        let mut pauses = Self::pauses();
        loop {
            if let Some(acquired) = try_acquire().await? {
                return Ok(Some(acquired));
            }
            let remaining = give_up.remaining();
            if remaining.is_zero() {
                return Ok(None);
            }
            self.pause(pauses.next_pause().min(remaining), attempt).await;
        }
    }

    /// Returns the backoff between attempts. It has jitter, so that waiters of several processes do not poll
    /// at the same moment.
    pub fn pauses() -> Backoff {
        Backoff::new(FIRST_POLL_PAUSE, LONGEST_POLL_PAUSE)
    }

    /// Like [`Poll::pauses`], for a waiter in the database's queue. The backoff starts lower, because the
    /// waiter may reach the head of that queue within a millisecond.
    pub(crate) fn queue_pauses() -> Backoff {
        Backoff::new(Duration::from_millis(1), LONGEST_POLL_PAUSE)
    }

    /// Sleeps for `pause`, or until it is woken: see `QueuePlace::poll`. Unless `pause` is zero, the
    /// acquisition gives up its admission turn, so that others can run meanwhile.
    pub async fn pause(&self, pause: Duration, attempt: &Attempt) {
        if !pause.is_zero() {
            attempt.release_permit();
        }
        let _ = tokio::time::timeout(pause, self.0.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::RequestTimeout;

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
}
