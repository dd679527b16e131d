//! The statement of a batch of records, and the outcome of each write.
//!
//! ```sql
//! select outcome, item, version, existed, current, fence, key
//!   from fencegate.write_records(fences => '{billing}', ..., tokens => '{1, 1}', keys => '{a, b}', ...)
//! ```

use std::ops::Range;

use fencegate::{
    DatabaseError, Refusal, RefusalReason,
    internal::database::postgres::{PgQuery, column},
};
use sqlx::{FromRow, postgres::PgRow};

use crate::model::{Change, Condition, StoreError, Version, Write, WriteResult};

/// `None` if the write was blocked, and nothing was written.
pub(crate) type RecordOutcome = Option<Result<WriteResult, StoreError>>;

pub(super) struct RecordBatch<'a> {
    /// In the order of [`record_of`], in which the rows are locked.
    writes: &'a [&'a Write],
    records: Vec<RecordWrites<'a>>,
    /// A write with each fence and token.
    tokens: Vec<&'a Write>,
    /// Whether the batch waits a moment for locked records, and fails if they stay locked. Otherwise it skips
    /// them.
    waits: bool,
}

/// The writes of one record. Only the last one reaches the table. The puts before it get the versions just
/// below, which no reader ever sees.
struct RecordWrites<'a> {
    last: &'a Write,
    indexes: Range<usize>,
    /// The 1-based index in [`RecordBatch::tokens`].
    token: usize,
}

/// A row of the statement's result. `item` is the 1-based index of a record, or of a token that was not
/// admitted. A put that may replace a record has its fence and key instead.
#[derive(FromRow)]
struct ResultRow<'r> {
    outcome: &'r str,
    item: Option<i32>,
    version: Option<i64>,
    existed: Option<bool>,
    current: Option<i64>,
    fence: Option<&'r str>,
    key: Option<&'r str>,
}

pub(super) fn record_of(write: &Write) -> (&str, &str) {
    (write.fence.as_str(), write.key.as_str())
}

impl<'a> RecordBatch<'a> {
    pub(super) fn new(writes: &'a [&'a Write], waits: bool) -> Self {
        let mut tokens = Vec::<&Write>::new();
        let mut records = Vec::<RecordWrites>::new();
        for same in writes.chunk_by(|one, other| record_of(one) == record_of(other)) {
            let last = same[same.len() - 1];
            if tokens
                .last()
                .is_none_or(|earlier| (&earlier.fence, earlier.token) != (&last.fence, last.token))
            {
                tokens.push(last);
            }
            let start = records.last().map_or(0, |earlier| earlier.indexes.end);
            records.push(RecordWrites {
                last,
                indexes: start..start + same.len(),
                token: tokens.len(),
            });
        }
        Self {
            writes,
            records,
            tokens,
            waits,
        }
    }

    pub(super) fn query(&self) -> PgQuery<'_> {
        if let [write] = self.writes
            && let (Change::Put(value), Condition::Always, true) =
                (&write.change, write.condition, self.waits)
        {
            return sqlx::query("select * from fencegate.write_record($1, $2, $3, $4, $5, $6)")
                .bind(write.fence.as_str())
                .bind(write.token.number)
                .bind(&write.token.hash[..])
                .bind(write.key.as_str())
                .bind(&value.bytes[..])
                .bind(&value.content_type);
        }
        let writes = column(&self.records, |record| record.last);
        let (contents, content_types): (Vec<_>, Vec<_>) = writes.iter().copied().map(content).unzip();
        let (conditions, versions): (Vec<_>, Vec<_>) =
            writes.iter().map(|write| condition_code(write.condition)).unzip();
        sqlx::query(
            "select * from fencegate.write_records($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)",
        )
        .bind(column(&self.tokens, |write| write.fence.as_str()))
        .bind(column(&self.tokens, |write| write.token.number))
        .bind(column(&self.tokens, |write| &write.token.hash[..]))
        .bind(column(&self.records, |record| record.token as i32))
        .bind(column(&writes, |write| write.key.as_str()))
        .bind(column(&writes, |write| matches!(write.change, Change::Put(_))))
        .bind(contents)
        .bind(content_types)
        .bind(conditions)
        .bind(versions)
        .bind(column(&self.records, |record| record.indexes.len() as i32 - 1))
        .bind(self.waits)
    }

    /// Returns the outcome of each write. It includes refusals and unmet conditions, because a former
    /// holder's import would otherwise send thousands of writes to the connections of the rows.
    pub(super) fn outcomes(&self, rows: &[PgRow]) -> Result<Vec<RecordOutcome>, DatabaseError> {
        let mut outcomes = column(self.writes, |_| None);
        for row in rows {
            let row = ResultRow::from_row(row)?;
            let version = row.version.map(Version);
            match row.outcome {
                "again" | "busy" => {}
                "condition" => {
                    let index = self.record(&row)?.indexes.start;
                    outcomes[index] = Some(Err(StoreError::Condition { current: version }));
                }
                "written" => {
                    let Range { start, end } = self.record(&row)?.indexes;
                    for (index, outcome) in (start..).zip(&mut outcomes[start..end]) {
                        let version = version.map(|Version(last)| Version(last - (end - 1 - index) as i64));
                        *outcome = Some(Ok(WriteResult::new(
                            version,
                            index > start || row.existed == Some(true),
                        )));
                    }
                }
                reason => {
                    let reason = RefusalReason::from_name(reason)?;
                    let refused = self
                        .records
                        .iter()
                        .filter(|record| row.item == Some(record.token as i32));
                    for index in refused.flat_map(|record| record.indexes.clone()) {
                        let refusal = Refusal {
                            reason,
                            fence: self.writes[index].fence.clone(),
                            presented: self.writes[index].token.number,
                            current: row.current,
                        };
                        outcomes[index] = Some(Err(StoreError::Refused(Box::new(refusal))));
                    }
                }
            }
        }
        Ok(outcomes)
    }

    fn record(&self, row: &ResultRow<'_>) -> Result<&RecordWrites<'a>, DatabaseError> {
        let index = match row.fence.zip(row.key) {
            Some(id) => self
                .records
                .binary_search_by_key(&id, |record| record_of(record.last))
                .ok(),
            None => row.item.and_then(|item| usize::try_from(item - 1).ok()),
        };
        let record = index.and_then(|index| self.records.get(index));
        record.ok_or_else(|| DatabaseError::Corrupt("an outcome of an unknown write".into()))
    }
}

/// Returns the bytes and their media type, which are empty for a delete. Merge patches join no batch.
fn content(write: &Write) -> (&[u8], &str) {
    match &write.change {
        Change::Put(value) => (&value.bytes, &value.content_type),
        Change::Delete | Change::Merge(_) => (&[], ""),
    }
}

/// Returns a condition as `fencegate.write_records` expects it.
fn condition_code(condition: Condition) -> (i16, Option<i64>) {
    match condition {
        Condition::Always => (0, None),
        Condition::Absent => (1, None),
        Condition::Present => (2, None),
        Condition::Version(version) => (3, Some(version.0)),
    }
}
