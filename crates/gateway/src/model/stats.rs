//! Statistics of a store, for metrics.

use std::{fmt, sync::Arc, time::Duration};

/// A batch of records or of rows that has ended.
#[derive(Debug, Clone, Copy)]
pub struct BatchStats {
    /// Number of writes.
    pub writes: usize,
    /// Duration of its statement, commit included.
    pub duration: Duration,
}

/// How busy a store is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreLoad {
    /// Writes that wait for their first batch.
    pub queued_writes: usize,
    /// Connections in use.
    pub busy_connections: usize,
    /// Open connections that are not in use.
    pub idle_connections: usize,
}

/// A callback for each batch. The next batch waits for it, so it has to return quickly.
#[derive(Clone)]
pub struct BatchObserver(Arc<dyn Fn(&BatchStats) + Send + Sync>);

impl BatchObserver {
    /// Calls `observe` after each batch.
    pub fn new(observe: impl Fn(&BatchStats) + Send + Sync + 'static) -> Self {
        Self(Arc::new(observe))
    }

    pub(crate) fn observe(&self, batch: &BatchStats) {
        (self.0)(batch);
    }
}

impl fmt::Debug for BatchObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BatchObserver")
    }
}
