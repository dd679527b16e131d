//! Notifications from Postgres: a release wakes the first waiter of the fence.
//!
//! A notification only ends a pause early. Waiters poll all the same, so a lost one costs time and nothing
//! else. Each `PostgresFences` has at most one connection that listens, and closes it when no waiter is left.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::{sync::Notify, time::Instant};
use uuid::Uuid;

use crate::{database::postgres::PrimaryPool, types::token::Nonce};

/// The channel on which `fencegate.wake_next` notifies.
const CHANNEL: &str = "fencegate";

/// How often the listener checks whether a waiter is left, and retries after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// After this time the connection is replaced: it sends nothing, so it may have gone silent unnoticed.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);

/// A waiter that listens polls less often. Its place in the queue outlasts the advised pause by 0.5 seconds.
const PAUSE_FACTOR: u32 = 5;
const MAX_EXTRA_PAUSE: Duration = Duration::from_millis(100);

/// Delivers the notifications of one database to its subscribed waiters. Clones share the connection.
#[derive(Clone)]
pub(super) struct Notifications {
    pool: PrimaryPool,
    waiters: Arc<Mutex<Waiters>>,
}

#[derive(Default)]
struct Waiters {
    by_key: HashMap<String, Arc<Notify>>,
    has_listener: bool,
    /// Whether the listener has a connection.
    is_listening: bool,
}

/// A waiter's entry in [`Waiters`], until it is dropped.
struct Subscription {
    notifications: Notifications,
    key: String,
    woken: Arc<Notify>,
}

impl Notifications {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        Self {
            pool,
            waiters: Arc::default(),
        }
    }

    /// Returns the notifications for the waiter with this nonce. No connection listens before the stream is
    /// polled, so an acquisition that never waits needs none.
    pub(super) fn subscribe(&self, nonce: &Nonce) -> BoxStream<'static, ()> {
        let (key, woken) = (wake_key(nonce), Arc::<Notify>::default());
        self.waiters.lock().by_key.insert(key.clone(), woken.clone());
        let subscription = Subscription {
            notifications: self.clone(),
            key,
            woken,
        };
        let next = async |subscription: Subscription| {
            subscription.notifications.start_listener();
            subscription.woken.notified().await;
            Some(((), subscription))
        };
        stream::unfold(subscription, next).boxed()
    }

    /// Returns how long to pause. The server's advice is for waiters that get no notifications.
    pub(super) fn stretch(&self, pause: Duration) -> Duration {
        if self.waiters.lock().is_listening {
            (pause * PAUSE_FACTOR).min(pause + MAX_EXTRA_PAUSE)
        } else {
            pause
        }
    }

    fn start_listener(&self) {
        if self.pool.can_listen() && !std::mem::replace(&mut self.waiters.lock().has_listener, true) {
            tokio::spawn(self.clone().listen_while_needed());
        }
    }

    async fn listen_while_needed(self) {
        loop {
            tokio::select! {
                () = self.listen() => {}
                () = self.until_outdated() => {}
            }
            let mut waiters = self.waiters.lock();
            waiters.is_listening = false;
            if waiters.by_key.is_empty() {
                waiters.has_listener = false;
                return;
            }
        }
    }

    /// Delivers notifications until the connection fails, and pauses then.
    async fn listen(&self) {
        if let Some(mut listener) = self.pool.listen(CHANNEL).await {
            self.waiters.lock().is_listening = true;
            while let Ok(Some(notification)) = listener.try_recv().await {
                if let Some(woken) = self.waiters.lock().by_key.get(notification.payload()) {
                    woken.notify_one();
                }
            }
            self.waiters.lock().is_listening = false;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    /// Waits until a connection that is opened now has no waiters, is too old, or leads to a former primary.
    async fn until_outdated(&self) {
        let opened = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let age = opened.elapsed();
            if self.waiters.lock().by_key.is_empty() || age > MAX_CONNECTION_AGE || !self.pool.is_current(age)
            {
                return;
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let by_key = &mut self.notifications.waiters.lock().by_key;
        // A repeated request has the same key.
        if by_key
            .get(&self.key)
            .is_some_and(|woken| Arc::ptr_eq(woken, &self.woken))
        {
            by_key.remove(&self.key);
        }
    }
}

/// As `fencegate.wake_key`: a hash, because any session can listen, and the nonce yields the token.
fn wake_key(nonce: &Nonce) -> String {
    hex::encode(&Sha256::digest(Uuid::from_bytes(nonce.0).to_string())[..8])
}
