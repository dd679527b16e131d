//! Group commit: writes that arrive during a commit are collected, and written by one statement. Each write
//! gets its own result.
//!
//! Batching raises the throughput, because Postgres can make only a limited number of commits a second. There
//! is no timer: if no batch is running, a write is sent at once.
//!
//! A write is *blocked* if its record is locked, or its fence's token is being replaced. Blocked writes are
//! *parked* in memory, so that they do not delay the others, and are retried until their timeout.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock},
    time::Duration,
};

use fencegate::{
    DatabaseError, PrimaryPool, SPAN_TARGET,
    internal::database::postgres::{PgSession, WRITE_MAX_IDLE_WITHOUT_PING},
};
use futures::FutureExt;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};
use tracing::Instrument;

use super::{
    batch::{Batch, BatchAnswer},
    queued_write::{Blocker, QueuedWrite},
};
use crate::model::{BatchObserver, BatchStats, StoreError, Write, WriteResult};

/// The most writes in a batch.
const MAX_BATCH_WRITES: usize = 512;

/// A batch is full once its values have this many bytes. Its last value may take it over the limit.
const FULL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The capacity of the queue. Further writes fail with [`DatabaseError::Overloaded`].
const MAX_QUEUED_WRITES: usize = 8192;

/// The shortest pause between two retries of blocked writes.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// A batch that takes longer moves to a background task, and the next batch starts on another connection.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_secs(1);

/// The most slow batches, each on a separate connection. Further ones hold up the next batch.
const MAX_SLOW_BATCHES: usize = 6;

/// The handle that queues writes for the [`Worker`]. After the handle is dropped, the worker finishes the
/// remaining writes and exits.
pub(crate) struct GroupCommit {
    pool: PrimaryPool,
    queue: OnceLock<mpsc::Sender<QueuedWrite>>,
    observer: Arc<OnceLock<BatchObserver>>,
}

impl GroupCommit {
    pub(crate) fn new(pool: PrimaryPool) -> Self {
        Self {
            pool,
            queue: OnceLock::new(),
            observer: Arc::default(),
        }
    }

    /// Sets the observer of batches, unless there is one.
    pub(crate) fn observe(&self, observer: BatchObserver) {
        let _ = self.observer.set(observer);
    }

    /// Returns the number of writes in the queue. Writes that are parked or requeued do not count.
    pub(crate) fn queued_writes(&self) -> usize {
        self.queue
            .get()
            .map_or(0, |queue| queue.max_capacity() - queue.capacity())
    }

    /// Writes with the next batch. A write that has not been sent within the timeout fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not be committed.
    pub(crate) async fn write(&self, write: Write, timeout: Duration) -> Result<WriteResult, StoreError> {
        let queue = self.queue.get_or_init(|| Worker::start(self));
        let (sender, answer) = oneshot::channel();
        let queued = QueuedWrite {
            write,
            answer: sender,
            give_up: Instant::now() + timeout,
        };
        if queue.try_send(queued).is_err() {
            return Err(DatabaseError::Overloaded.into());
        }
        let lost = || DatabaseError::OutcomeUnknown("the worker of group commit ended".into()).into();
        answer.await.unwrap_or_else(|_| Err(lost()))
    }
}

/// A task that writes one batch after the other, on one connection.
struct Worker {
    writer: BatchWriter,
    slow_batches: Arc<Semaphore>,
    queue: mpsc::Receiver<QueuedWrite>,
    /// Writes that come before those of the queue.
    ready: VecDeque<QueuedWrite>,
    /// Blocked writes, grouped by what blocks them. Only the first write of a group is retried. The others
    /// follow once that write is no longer blocked.
    parked: BTreeMap<Blocker, VecDeque<QueuedWrite>>,
    /// When the parked writes are retried next.
    retry_at: Instant,
    /// The index in `parked` at which the next retry starts, so that the groups are retried round-robin.
    retry_cursor: usize,
}

/// Executes batches on one connection. A slow batch takes its writer along to the background task.
struct BatchWriter {
    connection: PgSession,
    observer: Arc<OnceLock<BatchObserver>>,
}

impl Worker {
    fn start(group_commit: &GroupCommit) -> mpsc::Sender<QueuedWrite> {
        let (sender, queue) = mpsc::channel(MAX_QUEUED_WRITES);
        let has_room = group_commit.pool.shares().has_room_for_batches();
        let slow_batches = if has_room { MAX_SLOW_BATCHES } else { 0 };
        let worker = Self {
            writer: BatchWriter {
                connection: PgSession::new(group_commit.pool.clone(), WRITE_MAX_IDLE_WITHOUT_PING),
                observer: group_commit.observer.clone(),
            },
            slow_batches: Arc::new(Semaphore::new(slow_batches)),
            queue,
            ready: VecDeque::new(),
            parked: BTreeMap::new(),
            retry_at: Instant::now(),
            retry_cursor: 0,
        };
        tokio::spawn(worker.run());
        sender
    }

    async fn run(mut self) {
        while self.wait().await {
            // The writes of a batch that panics have an unknown outcome. Later ones are not affected.
            if AssertUnwindSafe(self.run_batch()).catch_unwind().await.is_err() {
                tracing::error!("a batch of writes panicked: please report this as a bug");
            }
        }
    }

    /// Waits until there is something to write. Returns `false` if the store was dropped and nothing is left.
    async fn wait(&mut self) -> bool {
        if self.ready.is_empty() && self.parked.is_empty() {
            self.ready.extend(self.queue.recv().await);
            return !self.ready.is_empty();
        }
        if self.ready.is_empty() {
            tokio::select! {
                Some(queued) = self.queue.recv() => self.ready.push_back(queued),
                () = tokio::time::sleep_until(self.retry_at) => {}
            }
        }
        true
    }

    async fn run_batch(&mut self) {
        if !self.parked.is_empty() && self.retry_at <= Instant::now() {
            let started = Instant::now();
            self.retry_parked().await;
            // Spend at most a fifth of the time on retries, so that they cannot starve the other writes.
            self.retry_at = Instant::now() + RETRY_PAUSE.max(4 * started.elapsed());
        }
        let writes = self.next_writes();
        if !writes.is_empty() {
            self.write(writes, false).await;
        }
    }

    /// Collects the writes of the next batch. Parks a write if its fence or record is known to be blocked.
    fn next_writes(&mut self) -> Vec<QueuedWrite> {
        let (mut writes, mut bytes) = (Vec::new(), 0);
        let mut parked_writes: usize = self.parked.values().map(VecDeque::len).sum();
        while writes.len() < MAX_BATCH_WRITES && bytes < FULL_BATCH_BYTES {
            let Some(queued) = self.ready.pop_front().or_else(|| self.queue.try_recv().ok()) else {
                break;
            };
            let Some(queued) = queued.fail_if_queued_too_long() else {
                continue;
            };
            let Some(blocker) = self.find_blocker(&queued.write) else {
                bytes += queued.bytes();
                writes.push(queued);
                continue;
            };
            // The limit of the queue does not apply to parked writes, so they have their own.
            if parked_writes < MAX_QUEUED_WRITES {
                parked_writes += 1;
                self.parked.entry(blocker).or_default().push_back(queued);
            } else {
                queued.answer(Err(DatabaseError::Overloaded.into()));
            }
        }
        writes
    }

    fn find_blocker(&self, write: &Write) -> Option<Blocker> {
        if self.parked.is_empty() {
            return None;
        }
        let (fence, key) = (&write.fence, &write.key);
        let mut blockers = [(fence.clone(), None), (fence.clone(), Some(key.clone()))].into_iter();
        blockers.find(|blocker| self.parked.contains_key(blocker))
    }

    /// Retries the first write of each parked group. If it is no longer blocked, the rest of its group is
    /// written next.
    async fn retry_parked(&mut self) {
        let first = match self.retry_cursor {
            first if first < self.parked.len() => first,
            _ => 0,
        };
        let (mut blockers, mut writes, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (blocker, parked) in self.parked.iter_mut().skip(first).take(MAX_BATCH_WRITES) {
            blockers.push(blocker.clone());
            let next =
                std::iter::from_fn(|| parked.pop_front()).find_map(QueuedWrite::fail_if_blocked_too_long);
            bytes += next.as_ref().map_or(0, QueuedWrite::bytes);
            writes.extend(next);
            if bytes >= FULL_BATCH_BYTES {
                break;
            }
        }
        self.retry_cursor = first + blockers.len();
        let remaining = self.write(writes, true).await;
        blockers.retain(|blocker| !remaining.contains(blocker));
        for blocker in blockers {
            let parked = self.parked.remove(&blocker).unwrap_or_default();
            self.requeue_at_front(parked);
        }
    }

    /// Puts writes before all others that are ready.
    fn requeue_at_front(&mut self, mut writes: VecDeque<QueuedWrite>) {
        writes.append(&mut self.ready);
        self.ready = writes;
    }

    /// Writes a batch, and sends each caller its result. Parks the blocked writes, and returns their
    /// blockers.
    ///
    /// The connection may be dead. So after [`SLOW_BATCH_THRESHOLD`] the batch moves to a background task, as
    /// soon as the limit of slow batches allows it.
    async fn write(&mut self, writes: Vec<QueuedWrite>, skips_locked: bool) -> HashSet<Blocker> {
        let (batch, deferred) = Batch::new(writes, skips_locked);
        let mut writer = BatchWriter {
            connection: self.writer.connection.take(),
            observer: self.writer.observer.clone(),
        };
        let mut writing = Box::pin(async move {
            let blocked = writer.write(batch).await;
            (writer, blocked)
        });
        let is_slow = async {
            tokio::time::sleep(SLOW_BATCH_THRESHOLD).await;
            self.slow_batches.clone().acquire_owned().await
        };
        let blocked = tokio::select! {
            (writer, blocked) = &mut writing => {
                self.writer = writer;
                blocked
            }
            permit = is_slow => {
                tokio::spawn(async move {
                    let (mut writer, mut blocked) = writing.await;
                    while !blocked.is_empty() {
                        tokio::time::sleep(RETRY_PAUSE).await;
                        let writes = blocked.into_iter().filter_map(|(_, queued)| queued.fail_if_blocked_too_long());
                        let (batch, deferred) = Batch::new(writes.collect(), true);
                        blocked = writer.write(batch).await;
                        blocked.extend(deferred.into_iter().map(QueuedWrite::blocked_by_record));
                    }
                    drop(permit);
                });
                Vec::new()
            }
        };
        self.requeue_at_front(deferred.into());
        let mut blockers = HashSet::new();
        for (blocker, queued) in blocked.into_iter().rev() {
            self.parked.entry(blocker.clone()).or_default().push_front(queued);
            blockers.insert(blocker);
        }
        blockers
    }
}

impl BatchWriter {
    /// Writes a batch, and sends each caller its result. Returns the blocked writes, which have no result
    /// yet.
    async fn write(&mut self, batch: Batch) -> Vec<(Blocker, QueuedWrite)> {
        let mut blocked = Vec::new();
        let mut batches = vec![batch];
        while let Some(mut batch) = batches.pop() {
            if batch.is_empty() {
                continue;
            }
            let (writes, started) = (batch.len(), Instant::now());
            let span = tracing::debug_span!(target: SPAN_TARGET, "batch", writes);
            let executed = self.connection.run(|| batch.query()).instrument(span).await;
            if let Some(observer) = self.observer.get() {
                observer.observe(&BatchStats {
                    writes,
                    duration: started.elapsed(),
                });
            }
            let rows = executed.as_ref().map_err(Clone::clone);
            match rows.and_then(|rows| BatchAnswer::read(rows)) {
                Ok(answer) => blocked.extend(answer.send(batch)),
                // One of the writes cannot be stored: find it, so that the others succeed.
                Err(
                    DatabaseError::Refused(_)
                    | DatabaseError::NotPermitted(_)
                    | DatabaseError::Untranslatable(_),
                ) if batch.len() > 1 => {
                    batches.extend(batch.split());
                }
                // One of the records is locked: write the others.
                Err(DatabaseError::Conflict(_)) if !batch.skips_locked => {
                    batch.skips_locked = true;
                    batches.push(batch);
                }
                // Another transaction is inserting one of the records, and `skip locked` cannot skip that.
                // Split the batch to find the record.
                Err(DatabaseError::Conflict(_)) if batch.has_several_records() => {
                    batches.extend(batch.split())
                }
                Err(DatabaseError::Conflict(_)) => {
                    blocked.extend(
                        batch
                            .into_writes()
                            .into_iter()
                            .map(QueuedWrite::blocked_by_record),
                    );
                }
                Err(error) => batch.fail(&error),
            }
        }
        blocked
    }
}
