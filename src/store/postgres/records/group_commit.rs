//! Group commit: writes that arrive while a commit is under way are collected, written by one statement, and
//! answered one by one.
//!
//! However many clients wait, Postgres makes only so many commits a second. There is no timer: a write that
//! arrives while nothing is under way is sent at once.
//!
//! Writes that cannot go on do not hold up the others. They wait in memory, and are tried again and again.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::FutureExt;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};
use tracing::Instrument;

use super::{
    batch::{Batch, BatchAnswer},
    queued_write::{Obstacle, QueuedWrite},
};
use crate::{
    SPAN_TARGET,
    database::{
        DatabaseError,
        postgres::{PgSession, PrimaryPool, WRITE_MAX_IDLE_WITHOUT_PING},
    },
    store::{BatchObserver, BatchStats, StoreError, Write, WriteResult},
};

/// The most writes in a batch.
const MAX_BATCH_WRITES: usize = 512;

/// The most bytes of values in a batch, unless a single value is larger.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Writes that wait for a batch, before more are refused.
const MAX_QUEUED_WRITES: usize = 8192;

/// The shortest pause before another attempt at writes that cannot go on.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// A batch that takes longer goes on by itself, and the next one is written.
const SLOW_BATCH: Duration = Duration::from_secs(1);

/// The most slow batches, each on a separate connection. Further ones hold up the next batch.
const MAX_SLOW_BATCHES: usize = 6;

/// Sends writes to the worker. It ends after this is dropped, when its queue is empty.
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

    /// Number of writes that wait for a batch.
    pub(crate) fn queued_writes(&self) -> usize {
        self.queue
            .get()
            .map_or(0, |queue| queue.max_capacity() - queue.capacity())
    }

    /// Writes with the next batch. A write that has not been sent within the timeout fails.
    ///
    /// # Cancel safety
    /// The write may or may not happen.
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
    /// Writes that wait for the same obstacle. The first one is tried again, the others follow when it is gone.
    parked: BTreeMap<Obstacle, VecDeque<QueuedWrite>>,
    /// When the parked writes are tried next, and how many obstacles to skip, because it was their turn.
    retry_at: Instant,
    retried_obstacles: usize,
}

/// Writes one batch after the other.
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
            retried_obstacles: 0,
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
            // Most of the time is left to the writes that can go on.
            self.retry_at = Instant::now() + RETRY_PAUSE.max(4 * started.elapsed());
        }
        let writes = self.next_writes();
        if !writes.is_empty() {
            self.write(writes, false).await;
        }
    }

    /// The writes of the next batch. Those that have to wait are parked.
    fn next_writes(&mut self) -> Vec<QueuedWrite> {
        let (mut writes, mut bytes) = (Vec::new(), 0);
        let mut parked_writes: usize = self.parked.values().map(VecDeque::len).sum();
        while writes.len() < MAX_BATCH_WRITES && bytes < MAX_BATCH_BYTES {
            let Some(queued) = self.ready.pop_front().or_else(|| self.queue.try_recv().ok()) else {
                break;
            };
            let Some(queued) = queued.unless_late() else {
                continue;
            };
            let Some(obstacle) = self.obstacle(&queued.write) else {
                bytes += queued.bytes();
                writes.push(queued);
                continue;
            };
            // The limit of the queue does not apply to parked writes, so they have their own.
            if parked_writes < MAX_QUEUED_WRITES {
                parked_writes += 1;
                self.parked.entry(obstacle).or_default().push_back(queued);
            } else {
                queued.answer(Err(DatabaseError::Overloaded.into()));
            }
        }
        writes
    }

    fn obstacle(&self, write: &Write) -> Option<Obstacle> {
        if self.parked.is_empty() {
            return None;
        }
        let (fence, key) = (&write.fence, &write.key);
        let mut obstacles = [(fence.clone(), None), (fence.clone(), Some(key.clone()))].into_iter();
        obstacles.find(|obstacle| self.parked.contains_key(obstacle))
    }

    /// Tries one write for each obstacle. Where the obstacle is gone, the others are written next.
    async fn retry_parked(&mut self) {
        let first = match self.retried_obstacles {
            first if first < self.parked.len() => first,
            _ => 0,
        };
        let (mut obstacles, mut writes, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (obstacle, parked) in self.parked.iter_mut().skip(first).take(MAX_BATCH_WRITES) {
            obstacles.push(obstacle.clone());
            let next = std::iter::from_fn(|| parked.pop_front()).find_map(QueuedWrite::unless_late);
            bytes += next.as_ref().map_or(0, QueuedWrite::bytes);
            writes.extend(next);
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        self.retried_obstacles = first + obstacles.len();
        let remaining = self.write(writes, true).await;
        obstacles.retain(|obstacle| !remaining.contains(obstacle));
        for obstacle in obstacles {
            let parked = self.parked.remove(&obstacle).unwrap_or_default();
            self.write_next(parked);
        }
    }

    /// Puts writes before all others that are ready.
    fn write_next(&mut self, mut writes: VecDeque<QueuedWrite>) {
        writes.append(&mut self.ready);
        self.ready = writes;
    }

    /// Writes a batch and answers its writes. Parks those that cannot go on, and returns their obstacles.
    ///
    /// Its connection may be dead. The next batch does not wait for that longer than `SLOW_BATCH`.
    async fn write(&mut self, writes: Vec<QueuedWrite>, skips_locked: bool) -> HashSet<Obstacle> {
        let (batch, later) = Batch::new(writes, skips_locked);
        let mut writer = BatchWriter {
            connection: self.writer.connection.take(),
            observer: self.writer.observer.clone(),
        };
        let mut writing = Box::pin(async move {
            let blocked = writer.write(batch).await;
            (writer, blocked)
        });
        let is_slow = async {
            tokio::time::sleep(SLOW_BATCH).await;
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
                        let writes = blocked.into_iter().filter_map(|(_, queued)| queued.unless_late());
                        let (batch, later) = Batch::new(writes.collect(), true);
                        blocked = writer.write(batch).await;
                        blocked.extend(later.into_iter().map(QueuedWrite::behind_lock));
                    }
                    drop(permit);
                });
                Vec::new()
            }
        };
        self.write_next(later.into());
        let mut obstacles = HashSet::new();
        for (obstacle, queued) in blocked.into_iter().rev() {
            self.parked
                .entry(obstacle.clone())
                .or_default()
                .push_front(queued);
            obstacles.insert(obstacle);
        }
        obstacles
    }
}

impl BatchWriter {
    /// Writes a batch and answers its writes. Returns those that cannot go on.
    async fn write(&mut self, batch: Batch) -> Vec<(Obstacle, QueuedWrite)> {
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
                Err(DatabaseError::Refused(_) | DatabaseError::NotPermitted(_)) if batch.len() > 1 => {
                    batches.extend(batch.split());
                }
                // One of the records is locked: write the others.
                Err(DatabaseError::Conflict(_)) if !batch.skips_locked => {
                    batch.skips_locked = true;
                    batches.push(batch);
                }
                // Others are inserting one of the records, which cannot be skipped: find it.
                Err(DatabaseError::Conflict(_)) if batch.has_several_records() => {
                    batches.extend(batch.split())
                }
                Err(DatabaseError::Conflict(_)) => {
                    blocked.extend(batch.into_writes().into_iter().map(QueuedWrite::behind_lock));
                }
                Err(error) => batch.fail(&error),
            }
        }
        blocked
    }
}
