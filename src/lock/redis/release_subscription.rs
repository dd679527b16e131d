//! Published releases, which end the pauses of waiters in other processes.
//!
//! A release is published under the name of the lock's key. Messages can be lost, so waiters also poll.

use std::sync::Arc;

use super::connection::RedisConnection;
use crate::{background_release, lock::Poll};

/// Subscription to the releases of a lock, until it is dropped.
pub(in crate::lock) struct ReleaseSubscription {
    connection: Arc<RedisConnection>,
    key: String,
}

impl ReleaseSubscription {
    /// Subscribes in the background. A server that refuses it changes nothing: the waiter polls.
    pub(super) fn new(connection: Arc<RedisConnection>, key: String, poll: Poll) -> Self {
        connection.waiters.insert(&key, poll);
        let (server, channel) = (connection.clone(), key.clone());
        background_release::spawn(async move {
            if let Ok(open) = server.open().await {
                let _ = open.redis.clone().subscribe(channel).await;
            }
        });
        Self { connection, key }
    }
}

impl Drop for ReleaseSubscription {
    fn drop(&mut self) {
        self.connection.waiters.remove(&self.key);
        let (server, channel) = (self.connection.clone(), std::mem::take(&mut self.key));
        background_release::spawn(async move {
            if let Ok(open) = server.open().await {
                let _ = open.redis.clone().unsubscribe(channel).await;
            }
        });
    }
}
