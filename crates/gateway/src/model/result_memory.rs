//! A limit on the memory of results that clients have not read yet.
//!
//! The length of a write's result is known only after the write, when it is too late to reject the request.
//! So the limit can be exceeded, and later writes that return data are rejected instead.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Counts the bytes of results.
#[derive(Debug)]
pub struct ResultMemory {
    used: AtomicUsize,
    limit: usize,
}

/// A result that counts against the limit until it is dropped.
pub struct CountedResult {
    json: String,
    memory: Arc<ResultMemory>,
}

impl ResultMemory {
    /// Creates a counter with a limit of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        let used = AtomicUsize::new(0);
        Arc::new(Self { used, limit })
    }

    /// Counts a result, even beyond the limit.
    pub fn count(self: &Arc<Self>, json: String) -> CountedResult {
        self.used.fetch_add(json.len(), Ordering::Relaxed);
        let memory = self.clone();
        CountedResult { json, memory }
    }

    /// Returns whether the limit is exceeded.
    pub fn is_full(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.limit
    }
}

impl AsRef<[u8]> for CountedResult {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

impl Drop for CountedResult {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.json.len(), Ordering::Relaxed);
    }
}
