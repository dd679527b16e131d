//! [Batches](crate::session::batcher) of puts and deletes of records.
//!
//! They run one after the other, on a connection of their own, so slow rows and transactions cannot delay
//! them. A write runs alone only if it is *blocked*: its record is locked, or its token is being replaced.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use fencegate::{
    DatabaseError, PrimaryPool,
    internal::database::postgres::{PgSession, WRITE_MAX_IDLE_WITHOUT_PING, column},
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout_at},
};

use super::batch_statement::{RecordBatch, RecordOutcome, record_of};
use crate::{
    model::{Change, Condition, StoreError, Write},
    session::{
        batcher::{BatchStatement, Batched, Batcher, QueuedWrite},
        keyed_semaphore::KeyedSemaphore,
    },
};

const MAX_BATCH_WRITES: usize = 512;

/// A batch is full once its values have this many bytes. Its last value may take it over the limit.
const FULL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The most writes that wait for a batch, and the most blocked ones. Further writes are rejected.
const MAX_QUEUED_WRITES: usize = 8192;

/// How many blocked writes of one fence wait in Postgres. More would take the connections of other requests.
const MAX_BLOCKED_CONNECTIONS: usize = 2;

/// For how long batches skip locked records, after a write of one of their fences was blocked. Otherwise a
/// batch waits a moment for them, which is faster if they are free.
const PAUSE_AFTER_BLOCK: Duration = Duration::from_secs(1);

/// After this time the next batch starts on another connection, because this one may be dead.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_secs(1);

/// The most slow batches. Further ones hold up the next batch.
const MAX_SLOW_BATCHES: usize = 6;

type QueuedRecord = QueuedWrite<Write, RecordOutcome>;

pub(crate) struct RecordBatches {
    pub(crate) batcher: Arc<Batcher<Write, RecordOutcome>>,
    session: Arc<Mutex<PgSession>>,
    slow_batches: Arc<Semaphore>,
    queued: Semaphore,
    blocked: Semaphore,
    blocked_connections: KeyedSemaphore,
}

impl RecordBatches {
    pub(crate) fn new(pool: PrimaryPool) -> Self {
        let slow_batches = if pool.limits().has_room_for_batches() {
            MAX_SLOW_BATCHES
        } else {
            0
        };
        Self {
            batcher: Arc::default(),
            session: Arc::new(Mutex::new(PgSession::new(pool, WRITE_MAX_IDLE_WITHOUT_PING))),
            slow_batches: Arc::new(Semaphore::new(slow_batches)),
            queued: Semaphore::new(MAX_QUEUED_WRITES),
            blocked: Semaphore::new(MAX_QUEUED_WRITES),
            blocked_connections: KeyedSemaphore::new(MAX_BLOCKED_CONNECTIONS),
        }
    }

    /// Writes with the next batch. For a blocked write, returns the permit with which it may run alone.
    pub(crate) async fn write(
        &self,
        write: Write,
        deadline: Instant,
    ) -> Result<Batched<OwnedSemaphorePermit>, StoreError> {
        let fence = write.fence.clone();
        let queued = self.queued.try_acquire().map_err(|_| DatabaseError::Overloaded)?;
        if let Some(result) = self.batcher.write(self, write, deadline).await? {
            return result.map(Batched::Written);
        }
        drop(queued);
        self.batcher.pause(fence.as_str(), PAUSE_AFTER_BLOCK);
        let _blocked = self
            .blocked
            .try_acquire()
            .map_err(|_| DatabaseError::Overloaded)?;
        let permit = timeout_at(deadline, self.blocked_connections.acquire(fence.as_str())).await;
        permit.map(Batched::Alone).map_err(|_| StoreError::Locked)
    }
}

#[async_trait]
impl BatchStatement for RecordBatches {
    type Write = Write;
    type Outcome = RecordOutcome;
    type Connection = OwnedMutexGuard<PgSession>;

    fn key(&self) -> &str {
        "records"
    }

    async fn connection(&self) -> Self::Connection {
        self.session.clone().lock_owned().await
    }

    /// A record takes part with one write, or with several unconditional puts under one token. The statement
    /// checks all conditions before it writes, so two puts with `If-None-Match: *` would both succeed.
    fn filter(&self, _: &Self::Connection) -> impl FnMut(&Write) -> bool {
        // The token under which further puts of each record may join.
        let mut tokens = HashMap::new();
        let (mut writes, mut bytes) = (0, 0);
        move |write| {
            if writes == MAX_BATCH_WRITES || bytes >= FULL_BATCH_BYTES {
                return false;
            }
            let (token, length) = match &write.change {
                Change::Put(value) => (
                    (write.condition == Condition::Always).then_some(write.token),
                    value.bytes.len(),
                ),
                Change::Delete | Change::Merge(_) => (None, 0),
            };
            let record = (write.fence.clone(), write.key.clone());
            let joins = tokens
                .get(&record)
                .is_none_or(|earlier| token.is_some() && *earlier == token);
            // No write overtakes an earlier one of its record that was left out.
            tokens.insert(record, token.filter(|_| joins));
            if joins {
                writes += 1;
                bytes += length;
            }
            joins
        }
    }

    /// Runs the batch in a task, because a bulk import drops its writes when its client disconnects.
    async fn run(&self, mut turn: Self::Connection, writes: Vec<QueuedRecord>) {
        let (batcher, slow_batches) = (self.batcher.clone(), self.slow_batches.clone());
        tokio::spawn(async move {
            let mut writing = pin!(write_all(&batcher, turn.take(), writes));
            let is_slow = async {
                sleep(SLOW_BATCH_THRESHOLD).await;
                slow_batches.acquire().await
            };
            tokio::select! {
                session = &mut writing => *turn = session,
                _permit = is_slow => {
                    drop(turn);
                    writing.await;
                }
            }
        });
    }
}

/// Makes the writes, and sends each its outcome. Returns the session for the next batch.
async fn write_all(
    batcher: &Batcher<Write, RecordOutcome>,
    mut session: PgSession,
    mut writes: Vec<QueuedRecord>,
) -> PgSession {
    writes.sort_by(|one, other| record_of(&one.write).cmp(&record_of(&other.write)));
    let mut waits = !writes
        .iter()
        .any(|queued| batcher.is_paused(queued.write.fence.as_str()));
    let mut parts = vec![writes];
    while let Some(mut part) = parts.pop() {
        let writes = column(&part, |queued| &queued.write);
        let batch = RecordBatch::new(&writes, waits);
        let rows = batcher.measure(part.len(), session.run(|| batch.query())).await;
        let outcomes = match rows.and_then(|rows| batch.outcomes(&rows)) {
            Ok(outcomes) => outcomes,
            // A record has stayed locked: write the others.
            Err(DatabaseError::Conflict(_)) if waits => {
                waits = false;
                parts.push(part);
                continue;
            }
            // One write cannot be stored, or another transaction is inserting its record, which `skip locked`
            // cannot skip. Find that write, so that the others need no connection of the rows.
            Err(
                DatabaseError::Conflict(_)
                | DatabaseError::Refused(_)
                | DatabaseError::NotPermitted(_)
                | DatabaseError::Untranslatable(_),
            ) if part.len() > 1 => {
                let second = part.split_off(part.len() / 2);
                parts.extend([second, part]);
                continue;
            }
            Err(DatabaseError::Conflict(_)) => vec![None],
            Err(error) => column(&part, |_| Some(Err(error.clone().into()))),
        };
        for (queued, outcome) in part.into_iter().zip(outcomes) {
            queued.respond(outcome);
        }
    }
    session
}
