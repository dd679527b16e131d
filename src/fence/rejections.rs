//! Rejections: refused writes, stored so that operators see them.
//!
//! Rejections are collected in bounded memory, and stored in the background at most once a second, with one
//! row for each fence, token and reason. Otherwise many stale writers would cause just as many writes.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

#[cfg(feature = "postgres-base")]
use sqlx::{Row, postgres::PgRow};
use time::OffsetDateTime;

use super::{Fences, MisplacedToken, Refusal};
use crate::types::name::FenceName;
#[cfg(feature = "postgres-base")]
use crate::{
    database::{DatabaseError, postgres as database},
    error::Error,
    text,
};

const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// The most rows that are collected between two flushes. A refusal that needs another row is only logged.
const MAX_COLLECTED: usize = 1_000;

/// Where a write was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionSource {
    /// A program that connects to the database itself, including the commands of `fencegate`.
    Guard,
    /// The gateway.
    Gateway,
}

impl RejectionSource {
    /// Returns the name that the database and the gateway's responses use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guard => "guard",
            Self::Gateway => "gateway",
        }
    }
}

/// What a refused write was meant for. It never contains a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteTarget {
    /// The table; `None` for a record.
    pub table: Option<String>,
    /// The key of the record or row, if the request names one.
    pub key: Option<String>,
}

/// Writes under one token that were refused for one reason, to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Where the writes were refused.
    pub source: RejectionSource,
    /// The client, or the program, of the first refused write. `count` includes other clients.
    pub client: String,
    /// The fence.
    pub fence: FenceName,
    /// Why the writes were refused: see [`rejection_reason`].
    pub reason: &'static str,
    /// Number of the refused token.
    pub presented: i64,
    /// Number of the fence's latest token, even if its lease has ended.
    pub current: Option<i64>,
    /// The time of the last refusal.
    pub at: OffsetDateTime,
    /// How many writes were refused since the last flush.
    pub count: u64,
    /// The target of the first refused write of `client` that had one.
    pub target: Option<WriteTarget>,
}

/// Returns the reason that operators see for a refusal.
pub fn rejection_reason(refusal: &Refusal, misplaced: Option<&MisplacedToken>) -> &'static str {
    misplaced.map_or(refusal.reason.as_str(), |_| "other-fence")
}

/// A stored rejection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRejection {
    /// The id of the row. Later rows have higher ids.
    pub id: i64,
    /// Time of the last refusal.
    pub at: OffsetDateTime,
    /// The fence; empty if a row of a protected table names none.
    pub fence: String,
    /// A [`rejection_reason`], or a reason of protected tables, such as `missing`.
    pub reason: String,
    /// Number of the refused token.
    pub presented: Option<i64>,
    /// Number of the fence's latest token, even if its lease has ended.
    pub current: Option<i64>,
    /// How late the write was: the time since the refused token's lease ended, or else since the current
    /// token was granted.
    pub late: Option<Duration>,
    /// `guard`, `gateway` or `report`. With `report`, a table in report mode has let the write pass.
    pub source: String,
    /// The client, or the program.
    pub client: String,
    /// The table that one of the writes was meant for.
    pub relation: Option<String>,
    /// The key of that write. In Postgres, only roles that may read `fencegate.rejection` see it.
    pub key: Option<String>,
    /// How many writes were refused or reported.
    pub count: i64,
}

/// Collects rejections and stores them in the background. Clones share them.
#[derive(Debug, Clone)]
pub struct RejectionLog {
    shared: Arc<SharedLog>,
}

#[derive(Debug)]
struct SharedLog {
    fences: Arc<dyn Fences>,
    source: RejectionSource,
    collected: Mutex<CollectedRejections>,
    /// Held from taking the collected rejections until they are stored.
    flushing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct CollectedRejections {
    /// The key is the fence, the number of the refused token, and the reason. Tokens of different fences may
    /// have the same number.
    rejections: HashMap<(FenceName, i64, &'static str), Rejection>,
    /// Whether the background task runs.
    is_storing: bool,
}

impl RejectionLog {
    /// Creates a log that stores its rejections in the database of these fences.
    pub fn new(fences: Arc<dyn Fences>, source: RejectionSource) -> Self {
        Self {
            shared: Arc::new(SharedLog {
                fences,
                source,
                collected: Mutex::default(),
                flushing: tokio::sync::Mutex::default(),
            }),
        }
    }

    /// Adds a refusal, and returns at once. Outside a Tokio runtime it is stored by [`RejectionLog::flush`].
    pub fn record(&self, refusal: &Refusal, client: &str) {
        self.record_write(refusal, rejection_reason(refusal, None), client, None);
    }

    /// Like [`RejectionLog::record`], for a caller that may know more about the reason and the target.
    pub fn record_write(
        &self,
        refusal: &Refusal,
        reason: &'static str,
        client: &str,
        target: Option<WriteTarget>,
    ) {
        let mut collected = self.shared.collected.lock();
        let is_full = collected.rejections.len() >= MAX_COLLECTED;
        match collected
            .rejections
            .entry((refusal.fence.clone(), refusal.presented, reason))
        {
            Entry::Occupied(mut entry) => {
                let rejection = entry.get_mut();
                rejection.count += 1;
                if rejection.target.is_none() && rejection.client == client {
                    rejection.target = target;
                }
                rejection.at = OffsetDateTime::now_utc();
            }
            Entry::Vacant(_) if is_full => {
                tracing::warn!(fence = %refusal.fence, token = refusal.presented, "rejection not stored: there are too many");
            }
            Entry::Vacant(entry) => {
                entry.insert(Rejection {
                    source: self.shared.source,
                    client: client.to_owned(),
                    fence: refusal.fence.clone(),
                    reason,
                    presented: refusal.presented,
                    current: refusal.current,
                    at: OffsetDateTime::now_utc(),
                    count: 1,
                    target,
                });
            }
        }
        if !collected.is_storing
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            collected.is_storing = true;
            runtime.spawn(store_until_empty(self.clone()));
        }
    }

    /// Stores the collected rejections now, and waits for those that are being stored in the background: for
    /// a program that is about to exit.
    ///
    /// # Cancel safety
    /// Rejections that were being stored may be lost.
    pub async fn flush(&self) {
        let _flushing = self.shared.flushing.lock().await;
        let rejections: Vec<_> = std::mem::take(&mut self.shared.collected.lock().rejections)
            .into_values()
            .collect();
        if rejections.is_empty() {
            return;
        }
        if let Err(error) = self.shared.fences.store_rejections(&rejections).await {
            tracing::warn!(count = rejections.len(), %error, "rejections not stored");
        }
    }
}

async fn store_until_empty(log: RejectionLog) {
    loop {
        {
            let mut collected = log.shared.collected.lock();
            if collected.rejections.is_empty() {
                collected.is_storing = false;
                return;
            }
        }
        log.flush().await;
        tokio::time::sleep(STORE_INTERVAL).await;
    }
}

#[cfg(feature = "postgres-base")]
pub(super) async fn store_in_postgres(
    pool: &database::PrimaryPool,
    rejections: &[Rejection],
) -> Result<(), Error> {
    match insert(pool, rejections).await {
        // One key that the database's encoding cannot store must not cost the other rejections their rows.
        Err(DatabaseError::Untranslatable(_)) => {
            let rejections: Vec<_> = rejections.iter().cloned().map(in_ascii).collect();
            Ok(insert(pool, &rejections).await?)
        }
        stored => Ok(stored?),
    }
}

#[cfg(feature = "postgres-base")]
fn in_ascii(mut rejection: Rejection) -> Rejection {
    rejection.client = text::to_ascii(&rejection.client);
    if let Some(target) = &mut rejection.target {
        target.key = target.key.as_deref().map(text::to_ascii);
    }
    rejection
}

#[cfg(feature = "postgres-base")]
async fn insert(pool: &database::PrimaryPool, rejections: &[Rejection]) -> Result<(), DatabaseError> {
    let Some(first) = rejections.first() else {
        return Ok(());
    };
    let now = OffsetDateTime::now_utc();
    // Not retried on another connection, because a retry could count the refusals twice.
    let mut transaction = database::begin(pool).await?;
    sqlx::query("select fencegate.record_rejections($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)")
        .persistent(false)
        .bind(first.source.as_str())
        .bind(database::column(rejections, |rejection| {
            rejection.client.as_str()
        }))
        .bind(database::column(rejections, |rejection| rejection.fence.as_str()))
        .bind(database::column(rejections, |rejection| rejection.reason))
        .bind(database::column(rejections, |rejection| rejection.presented))
        .bind(database::column(rejections, |rejection| rejection.current))
        .bind(database::column(rejections, |rejection| {
            (now - rejection.at).whole_milliseconds().max(0) as i64
        }))
        .bind(database::column(rejections, |rejection| {
            i64::try_from(rejection.count).unwrap_or(i64::MAX)
        }))
        .bind(database::column(rejections, |rejection| {
            rejection.target.as_ref()?.table.as_deref()
        }))
        .bind(database::column(rejections, |rejection| {
            rejection.target.as_ref()?.key.as_deref()
        }))
        .execute(&mut *transaction)
        .await?;
    database::commit_within_deadline(transaction).await
}

#[cfg(feature = "postgres-base")]
pub(super) async fn read_from_postgres(
    pool: &database::PrimaryPool,
    fence: Option<&FenceName>,
    before: Option<i64>,
    limit: u32,
) -> Result<Vec<StoredRejection>, Error> {
    let rows = database::rows(pool, || {
        sqlx::query(
            "select id, at, fence, reason, presented, current, source, client, relation, key, count,
                    (extract(epoch from late) * 1000)::bigint as late_ms
               from fencegate.rejections
              where ($1::text is null or fence = $1) and id < $2 order by id desc limit $3",
        )
        .bind(fence.map(FenceName::as_str))
        .bind(before.unwrap_or(i64::MAX))
        .bind(i64::from(limit))
    });
    rows.await?.iter().map(read_rejection).collect()
}

#[cfg(feature = "postgres-base")]
pub(super) fn read_rejection(row: &PgRow) -> Result<StoredRejection, Error> {
    let late: Option<i64> = row.try_get("late_ms")?;
    Ok(StoredRejection {
        id: row.try_get("id")?,
        at: row.try_get::<database::Timestamp, _>("at")?.0,
        fence: row.try_get("fence")?,
        reason: row.try_get("reason")?,
        presented: row.try_get("presented")?,
        current: row.try_get("current")?,
        late: late.map(|ms| Duration::from_millis(ms.max(0).unsigned_abs())),
        source: row.try_get("source")?,
        client: row.try_get("client")?,
        relation: row.try_get("relation")?,
        key: row.try_get("key")?,
        count: row.try_get("count")?,
    })
}
