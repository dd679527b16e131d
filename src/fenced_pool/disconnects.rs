//! Counts the connections that have left a fenced pool.
//!
//! A leader campaigns again if its work fails because a connection has broken. But the work's error has the
//! application's own type, and sqlx has no hook for a connection that it discards. So the leader looks at the
//! connections that the work still had in its last step: sqlx takes back only those that work.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use sqlx::PgPool;
use tokio::time::{sleep, timeout};

/// How long sqlx gets to take back the work's connections. Other tasks may keep theirs for longer.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Disconnects {
    opened: AtomicU32,
    counted: AtomicU32,
}

impl Disconnects {
    pub(super) fn note_opened(&self, pool: &PgPool) {
        self.opened.fetch_add(1, Ordering::Relaxed);
        self.count(pool);
    }

    /// Brings [`Disconnects::counted`] up to date.
    pub(super) fn count(&self, pool: &PgPool) {
        // Too low while a connection is being opened, because the pool's size already includes that one.
        let gone = self.opened.load(Ordering::Relaxed).saturating_sub(pool.size());
        self.counted.fetch_max(gone, Ordering::Relaxed);
    }

    pub(super) fn counted(&self) -> u32 {
        self.counted.load(Ordering::Relaxed)
    }

    /// Waits until sqlx has tested the returned connections, which it does in the background, and counts.
    pub(super) async fn count_after_returns(&self, pool: &PgPool) -> u32 {
        let all_returned = async {
            while pool.num_idle() < pool.size() as usize && !pool.is_closed() {
                sleep(POLL_PAUSE).await;
            }
        };
        let _ = timeout(RETURN_TIMEOUT, all_returned).await;
        self.count(pool);
        self.counted()
    }
}
