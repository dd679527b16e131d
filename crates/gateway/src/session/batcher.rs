//! Writes that wait for a connection share one statement and one commit. Postgres spends most of a write's
//! time once for each statement and transaction.
//!
//! There is no worker and no timer: the write that gets the next connection takes the others along. A write
//! that its batch cannot make runs alone afterwards, so it waits for its locks in Postgres, and gets its own
//! error.

use std::{
    collections::{BTreeMap, HashMap},
    sync::OnceLock,
    time::Duration,
};

use async_trait::async_trait;
use fencegate::{DatabaseError, SPAN_TARGET};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use crate::model::{BatchObserver, BatchStats, WriteResult};

/// A statement that makes many writes at once.
#[async_trait]
pub(crate) trait BatchStatement: Sync {
    type Write: Send;
    type Outcome: Send;
    type Connection: Send;

    /// Only writes with the same key share a batch.
    fn key(&self) -> &str;

    /// Waits for the connection of the next batch.
    async fn connection(&self) -> Self::Connection;

    /// Returns the filter that decides which writes join the next batch. It sees the caller's own write
    /// first, which always joins, and then the others from the oldest on.
    fn filter(&self, connection: &Self::Connection) -> impl FnMut(&Self::Write) -> bool;

    /// Runs a batch, and sends each write its outcome.
    async fn run(&self, connection: Self::Connection, writes: Vec<QueuedWrite<Self::Write, Self::Outcome>>);
}

/// The result of offering a write to the batches.
pub(crate) enum Batched<T> {
    Written(WriteResult),
    /// Nothing was written. The caller has to run the write alone, with this.
    Alone(T),
}

pub(crate) struct QueuedWrite<W, O> {
    pub(crate) write: W,
    pub(crate) deadline: Instant,
    outcome: oneshot::Sender<O>,
}

impl<W, O> QueuedWrite<W, O> {
    pub(crate) fn respond(self, outcome: O) {
        // The caller may have dropped its future.
        let _ = self.outcome.send(outcome);
    }
}

pub(crate) struct Batcher<W, O> {
    queues: Mutex<Queues<W, O>>,
    observer: OnceLock<BatchObserver>,
    /// Until when each fence is paused.
    pauses: Mutex<HashMap<String, Instant>>,
}

/// The writes of one statement, by their ids. Dropping a sender tells its write that a batch has taken it.
type Queue<W, O> = BTreeMap<u64, (QueuedWrite<W, O>, oneshot::Sender<()>)>;

struct Queues<W, O> {
    /// No queue is empty.
    by_key: HashMap<String, Queue<W, O>>,
    last_id: u64,
}

/// A write's position in its queue. Dropping it removes the write.
struct Position<'a, W, O> {
    batcher: &'a Batcher<W, O>,
    key: &'a str,
    id: u64,
}

impl<W, O> Default for Batcher<W, O> {
    fn default() -> Self {
        let queues = Queues {
            by_key: HashMap::new(),
            last_id: 0,
        };
        Self {
            queues: Mutex::new(queues),
            observer: OnceLock::new(),
            pauses: Mutex::default(),
        }
    }
}

impl<W: Send, O: Send> Batcher<W, O> {
    /// Queues a write, and returns its outcome in the batch that takes it.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Overloaded`] if no batch has taken the write before the deadline.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not be committed.
    pub(crate) async fn write<S>(
        &self,
        statement: &S,
        write: W,
        deadline: Instant,
    ) -> Result<O, DatabaseError>
    where
        S: BatchStatement<Write = W, Outcome = O>,
    {
        if Instant::now() >= deadline {
            return Err(DatabaseError::Overloaded);
        }
        let (outcome, receiver) = oneshot::channel();
        let (position, is_taken) = self.push(
            statement.key(),
            QueuedWrite {
                write,
                deadline,
                outcome,
            },
        );
        tokio::select! {
            biased;
            _ = is_taken => {}
            connection = timeout_at(deadline, statement.connection()) => match connection {
                Ok(connection) => {
                    let writes = position.take(statement.filter(&connection));
                    if !writes.is_empty() {
                        statement.run(connection, writes).await;
                    }
                }
                Err(_) if position.withdraw() => return Err(DatabaseError::Overloaded),
                Err(_) => {}
            },
        }
        let stopped = |_| DatabaseError::OutcomeUnknown("the write's batch was abandoned".into());
        receiver.await.map_err(stopped)
    }

    fn push<'a>(
        &'a self,
        key: &'a str,
        write: QueuedWrite<W, O>,
    ) -> (Position<'a, W, O>, oneshot::Receiver<()>) {
        let (sender, is_taken) = oneshot::channel();
        let mut queues = self.queues.lock();
        queues.last_id += 1;
        let id = queues.last_id;
        queues
            .by_key
            .entry(key.to_owned())
            .or_default()
            .insert(id, (write, sender));
        (
            Position {
                batcher: self,
                key,
                id,
            },
            is_taken,
        )
    }

    pub(crate) fn queued_writes(&self) -> usize {
        self.queues.lock().by_key.values().map(BTreeMap::len).sum()
    }

    pub(crate) fn queued_writes_of(&self, key: &str) -> usize {
        self.queues.lock().by_key.get(key).map_or(0, BTreeMap::len)
    }

    /// Notes that a write of this fence has made a batch fail, or would have. The statement decides how it
    /// keeps such a fence from delaying the others.
    pub(crate) fn pause(&self, fence: &str, duration: Duration) {
        let now = Instant::now();
        let mut pauses = self.pauses.lock();
        pauses.retain(|_, until| *until > now);
        pauses.insert(fence.to_owned(), now + duration);
    }

    pub(crate) fn is_paused(&self, fence: &str) -> bool {
        self.pauses
            .lock()
            .get(fence)
            .is_some_and(|until| *until > Instant::now())
    }

    /// Sets the observer of batches, unless there is one.
    pub(crate) fn observe(&self, observer: BatchObserver) {
        let _ = self.observer.set(observer);
    }

    /// Awaits the statement of a batch, and reports it in the metrics and the traces.
    pub(crate) async fn measure<T>(&self, writes: usize, statement: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let span = tracing::debug_span!(target: SPAN_TARGET, parent: None, "batch", writes);
        let result = statement.instrument(span).await;
        if let Some(observer) = self.observer.get() {
            let duration = started.elapsed();
            observer.observe(&BatchStats { writes, duration });
        }
        result
    }
}

impl<W, O> Position<'_, W, O> {
    /// Removes the write, and the others that pass the filter. Returns none if a batch has taken the write.
    fn take(&self, mut filter: impl FnMut(&W) -> bool) -> Vec<QueuedWrite<W, O>> {
        self.remove_with(|own, queue| {
            filter(&own.write);
            let others = queue.extract_if(.., |_, (other, _)| filter(&other.write));
            [own]
                .into_iter()
                .chain(others.map(|(_, (other, _))| other))
                .collect()
        })
    }

    /// Removes the write. Returns `false` if a batch has taken it.
    fn withdraw(&self) -> bool {
        self.remove_with(|_, _| true)
    }

    fn remove_with<T: Default>(&self, then: impl FnOnce(QueuedWrite<W, O>, &mut Queue<W, O>) -> T) -> T {
        let by_key = &mut self.batcher.queues.lock().by_key;
        let Some(queue) = by_key.get_mut(self.key) else {
            return T::default();
        };
        let result = queue.remove(&self.id).map(|(own, _)| then(own, queue));
        if queue.is_empty() {
            by_key.remove(self.key);
        }
        result.unwrap_or_default()
    }
}

impl<W, O> Drop for Position<'_, W, O> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
