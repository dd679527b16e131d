//! Published releases, which end the pauses of waiters in other processes.
//!
//! A release is published under the name of the lock's key. Messages can be lost, so waiters also poll.

use std::sync::Arc;

use super::{connection::RedisConnection, finish_in_background};
use crate::lock::{Poll, RequestTimeout, slow_servers::in_time};

/// Subscription to the releases of a lock, until it is dropped or the connection is replaced.
pub(in crate::lock) struct ReleaseSubscription {
    connection: Arc<RedisConnection>,
    key: String,
}

impl ReleaseSubscription {
    /// Subscribes in the background. A server that refuses it changes nothing: the waiter polls.
    pub(super) fn new(connection: Arc<RedisConnection>, key: String, poll: Poll) -> Self {
        connection.waiters.insert(&key, poll);
        let (server, channel) = (connection.clone(), key.clone());
        finish_in_background(async move {
            if let Ok(open) = server.open(RequestTimeout::DEFAULT).await {
                let _ = in_time(RequestTimeout::DEFAULT, open.client.clone().subscribe(channel)).await;
            }
        });
        Self { connection, key }
    }
}

impl Drop for ReleaseSubscription {
    fn drop(&mut self) {
        self.connection.waiters.remove(&self.key);
        let (server, channel) = (self.connection.clone(), std::mem::take(&mut self.key));
        finish_in_background(async move {
            if let Ok(open) = server.open(RequestTimeout::DEFAULT).await {
                let _ = in_time(RequestTimeout::DEFAULT, open.client.clone().unsubscribe(channel)).await;
            }
        });
    }
}
