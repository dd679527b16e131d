//! A batch of writes: the arguments of `fencegate.write_records`, and the answer for each write.

use std::collections::{HashMap, HashSet};

use fencegate::{
    DatabaseError, FenceName, RecordKey, Refusal, RefusalReason,
    internal::{database::postgres::column, types::token::TokenDigest},
};
use sqlx::{
    Postgres, Row,
    postgres::{PgArguments, PgRow},
    query::Query,
};

use super::queued_write::{Blocker, QueuedWrite};
use crate::model::{Change, Condition, StoreError, Value, Version, Write, WriteResult};

/// Writes of one batch by record, in the order of fences and keys, in which rows are locked.
pub(super) struct Batch {
    records: Vec<RecordWrites>,
    tokens: Vec<(FenceName, TokenDigest)>,
    /// Whether records that others have locked are left for another attempt. If not, the batch waits a moment
    /// for them, and fails if they stay locked.
    pub(super) skips_locked: bool,
}

/// The writes of one record, in the order in which they arrived. Only the last one reaches the table. The
/// puts before it get the versions just below, which no reader ever sees.
struct RecordWrites {
    /// Index in [`Batch::tokens`].
    token: usize,
    writes: Vec<QueuedWrite>,
}

impl Batch {
    /// Makes a batch of the writes that fit into one, and returns the others in their order.
    ///
    /// A record takes part with one write, or with several puts without conditions under the same token.
    pub(super) fn new(mut writes: Vec<QueuedWrite>, skips_locked: bool) -> (Self, Vec<QueuedWrite>) {
        writes.sort_by(|a, b| record(&a.write).cmp(&record(&b.write)));
        let (mut tokens, mut records) = (Vec::new(), Vec::<RecordWrites>::new());
        let mut later = Vec::<QueuedWrite>::new();
        for queued in writes {
            let write = &queued.write;
            let is_same = |other: &Write| record(other) == record(write);
            match records.last_mut().filter(|earlier| is_same(earlier.last())) {
                // No write overtakes an earlier one of its record.
                Some(earlier)
                    if !can_replace(earlier.last(), write)
                        || later.last().is_some_and(|earlier| is_same(&earlier.write)) =>
                {
                    later.push(queued);
                }
                Some(earlier) => earlier.writes.push(queued),
                None => {
                    let token = (write.fence.clone(), write.token);
                    if tokens.last() != Some(&token) {
                        tokens.push(token);
                    }
                    records.push(RecordWrites {
                        token: tokens.len() - 1,
                        writes: vec![queued],
                    });
                }
            }
        }
        let batch = Self {
            records,
            tokens,
            skips_locked,
        };
        (batch, later)
    }

    pub(super) fn len(&self) -> usize {
        self.records.iter().map(|record| record.writes.len()).sum()
    }

    pub(super) fn has_several_records(&self) -> bool {
        self.records.len() > 1
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn into_writes(self) -> Vec<QueuedWrite> {
        self.records
            .into_iter()
            .flat_map(|record| record.writes)
            .collect()
    }

    /// Answers all writes with the same error.
    pub(super) fn fail(self, error: &DatabaseError) {
        for queued in self.into_writes() {
            queued.answer(Err(error.clone().into()));
        }
    }

    /// Splits the batch into two, with half of the records each, or half of the writes of its only record.
    /// The second one has to run first.
    pub(super) fn split(mut self) -> [Self; 2] {
        let rest = match &mut self.records[..] {
            [only] => vec![RecordWrites {
                token: only.token,
                writes: only.writes.split_off(only.writes.len() / 2),
            }],
            records => {
                let half = records.len() / 2;
                self.records.split_off(half)
            }
        };
        let rest = Self {
            records: rest,
            tokens: self.tokens.clone(),
            ..self
        };
        [rest, self]
    }

    /// The statement that writes the batch.
    pub(super) fn query(&self) -> Query<'_, Postgres, PgArguments> {
        if !self.skips_locked
            && let [record] = &self.records[..]
            && let [queued] = &record.writes[..]
            && let (Change::Put(value), Condition::Always) = (&queued.write.change, queued.write.condition)
        {
            return single_put_query(&queued.write, value);
        }
        let writes = || self.records.iter().map(RecordWrites::last);
        let (contents, content_types): (Vec<_>, Vec<_>) = writes().map(content).unzip();
        let (conditions, versions): (Vec<_>, Vec<_>) =
            writes().map(|write| condition_code(write.condition)).unzip();
        sqlx::query(
            "select outcome, item, version, existed, current, fence, key
               from fencegate.write_records($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, waits => $12)",
        )
        .bind(column(&self.tokens, |(fence, _)| fence.as_str()))
        .bind(column(&self.tokens, |(_, token)| token.number))
        .bind(column(&self.tokens, |(_, token)| &token.hash[..]))
        .bind(column(&self.records, |record| sql_int(record.token + 1)))
        .bind(writes().map(|write| write.key.as_str()).collect::<Vec<_>>())
        .bind(writes().map(is_put).collect::<Vec<_>>())
        .bind(contents)
        .bind(content_types)
        .bind(conditions)
        .bind(versions)
        .bind(column(&self.records, |record| sql_int(record.writes.len() - 1)))
        .bind(!self.skips_locked)
    }
}

impl RecordWrites {
    /// Returns the record's last write, which is the only one that reaches the table.
    fn last(&self) -> &Write {
        &self.writes[self.writes.len() - 1].write
    }
}

/// The answer of `fencegate.write_records`.
#[derive(Default)]
pub(super) struct BatchAnswer<'a> {
    /// Refused tokens, each with the number of the current one.
    refused: HashMap<usize, (RefusalReason, Option<i64>)>,
    /// Tokens that are being replaced right now.
    busy: HashSet<usize>,
    /// Records that did not meet the condition.
    unmet: HashMap<usize, Option<Version>>,
    /// Records that others have locked, or just inserted.
    contended: HashSet<usize>,
    /// Deleted records, each with whether it existed.
    deleted: HashMap<usize, bool>,
    /// Records that were inserted under the condition that there is none.
    inserted: HashMap<usize, Version>,
    /// All other puts by fence and key, each with whether the record existed.
    put: HashMap<(&'a str, &'a str), (Version, bool)>,
}

impl<'a> BatchAnswer<'a> {
    pub(super) fn read(rows: &'a [PgRow]) -> Result<Self, DatabaseError> {
        let mut answer = Self::default();
        for row in rows {
            let outcome: &str = row.try_get("outcome")?;
            let item: Option<i32> = row.try_get("item")?;
            let index = item.and_then(|item| usize::try_from(item - 1).ok());
            let version = row.try_get::<Option<i64>, _>("version")?.map(Version);
            match (outcome, index, version) {
                ("written", None, Some(version)) => {
                    let record = (row.try_get("fence")?, row.try_get("key")?);
                    answer.put.insert(record, (version, row.try_get("existed")?));
                }
                ("written", Some(record), Some(version)) => {
                    answer.inserted.insert(record, version);
                }
                ("written", Some(record), None) => {
                    answer.deleted.insert(record, row.try_get("existed")?);
                }
                ("condition", Some(record), version) => {
                    answer.unmet.insert(record, version);
                }
                ("again", Some(record), _) => {
                    answer.contended.insert(record);
                }
                ("busy", Some(token), _) => {
                    answer.busy.insert(token);
                }
                (reason, Some(token), _) => {
                    let refusal = (RefusalReason::from_name(reason)?, row.try_get("current")?);
                    answer.refused.insert(token, refusal);
                }
                _ => return Err(DatabaseError::Corrupt(format!("the outcome {outcome}"))),
            }
        }
        Ok(answer)
    }

    /// Answers the writes. Returns those that cannot go on.
    pub(super) fn send(self, batch: Batch) -> Vec<(Blocker, QueuedWrite)> {
        let mut blocked = Vec::new();
        for (index, record) in batch.records.into_iter().enumerate() {
            if self.busy.contains(&record.token) {
                let writes = record.writes.into_iter();
                blocked.extend(writes.map(|queued| ((queued.write.fence.clone(), None), queued)));
            } else if self.contended.contains(&index) {
                blocked.extend(record.writes.into_iter().map(QueuedWrite::blocked_by_record));
            } else if let Some(&(reason, current)) = self.refused.get(&record.token) {
                for queued in record.writes {
                    let Write { fence, token, .. } = &queued.write;
                    let refusal = Refusal {
                        reason,
                        fence: fence.clone(),
                        presented: token.number,
                        current,
                    };
                    queued.answer(Err(StoreError::Refused(Box::new(refusal))));
                }
            } else {
                self.send_written(index, record);
            }
        }
        blocked
    }

    fn send_written(&self, index: usize, record: RecordWrites) {
        let write = record.last();
        let put = self.put.get(&(write.fence.as_str(), write.key.as_str()));
        let (last_version, existed) = if let Some(&(version, existed)) = put {
            (Some(version), existed)
        } else if let Some(&version) = self.inserted.get(&index) {
            (Some(version), false)
        } else if let Some(&existed) = self.deleted.get(&index) {
            (None, existed)
        } else {
            for queued in record.writes {
                queued.answer(Err(match self.unmet.get(&index) {
                    Some(&current) => StoreError::Condition { current },
                    None => DatabaseError::Corrupt("no answer to a write".into()).into(),
                }));
            }
            return;
        };
        let mut replaced = record.writes.len() as i64;
        for (i, queued) in record.writes.into_iter().enumerate() {
            replaced -= 1;
            let version = last_version.map(|Version(last)| Version(last - replaced));
            queued.answer(Ok(WriteResult::new(version, existed || i > 0)));
        }
    }
}

fn record(write: &Write) -> (&FenceName, &RecordKey) {
    (&write.fence, &write.key)
}

/// Whether a write can replace an earlier one of the same record in the same batch.
fn can_replace(earlier: &Write, later: &Write) -> bool {
    let is_plain = |write: &Write| is_put(write) && write.condition == Condition::Always;
    is_plain(earlier) && is_plain(later) && earlier.token == later.token
}

fn is_put(write: &Write) -> bool {
    matches!(write.change, Change::Put(_))
}

/// Returns the query for a batch of one unconditional put. Its result has the same columns as that of any
/// other batch.
fn single_put_query<'q>(write: &'q Write, value: &'q Value) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(
        "select outcome, item, version, existed, current, fence, key
           from fencegate.write_record($1, $2, $3, $4, $5, $6)",
    )
    .bind(write.fence.as_str())
    .bind(write.token.number)
    .bind(&write.token.hash[..])
    .bind(write.key.as_str())
    .bind(&value.bytes[..])
    .bind(&value.content_type)
}

/// The bytes and their media type; empty for a delete. Merge patches do not come here.
fn content(write: &Write) -> (&[u8], &str) {
    match &write.change {
        Change::Put(value) => (&value.bytes, &value.content_type),
        Change::Delete | Change::Merge(_) => (&[], ""),
    }
}

/// A condition as `fencegate.write_records` expects it.
fn condition_code(condition: Condition) -> (i16, Option<i64>) {
    match condition {
        Condition::Always => (0, None),
        Condition::Absent => (1, None),
        Condition::Present => (2, None),
        Condition::Version(version) => (3, Some(version.0)),
    }
}

/// Converts a count or an index of a batch, which is always far below `i32::MAX`.
fn sql_int(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
