//! Bulk writes: many rows of one table in one request.
//!
//! All rows are written by one statement, so they can refer to each other, and statement triggers run once.
//! The rows are only split if SQL cannot express them in one statement: see [`Bulk::statement_length`].
//! `write_rows` also splits them if Postgres finds a repeated key.

mod conflict_target;
mod locate;
mod repeated_keys;
mod skipped_rows;
mod source;
mod statement;

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
};

use fencegate::internal::database::SqlState;
use sqlx::{Row, postgres::PgRow};
use tokio::task::coop;

use self::{
    conflict_target::ConflictTarget,
    skipped_rows::SkipCheck,
    source::RowSource,
    statement::{BulkStatement, RESET_CONFLICTS},
};
use super::{
    Definitions, RowWriter,
    builder::{ROW_JSON, Scope, StatementBuilder, at_most},
    defaults,
    generated_fence::{FenceInputs, OmittedInput},
    reread::{Reread, RereadQuery},
};
use crate::{
    model::{BulkOperation, Resolution, StoreError, Transaction, WriteResult, WrittenRows},
    session::statement::{RequestRejection, all_of},
};

/// Has the keys of the written rows until the commit, as a JSON array.
const KEYS_SETTING: &str = "fencegate.written_keys";

/// Sets a savepoint, so that the next statement can be rolled back alone.
const BEGIN_STATEMENT: &str = "savepoint bulk_statement";

/// The statements that follow `begin` and the claim of any idempotency key. They require a durable commit,
/// because an upsert that changes nothing may rely on an earlier commit that no standby has received yet.
pub(crate) const BEGIN_BULK: [&str; 4] = [
    "select fencegate.require_durable_commit()",
    RESET_CONFLICTS,
    "savepoint bulk",
    BEGIN_STATEMENT,
];

/// The rows of a request, and the definition of their table.
pub(super) struct Bulk<'a> {
    scope: Scope<'a>,
    operation: &'a BulkOperation,
    target: ConflictTarget<'a>,
    /// Whether the statements return the keys of their rows, which are then read again.
    needs_keys: bool,
}

/// Why rows were not written.
enum BulkError {
    /// The gateway has rejected a value, and knows its row.
    Value(StoreError),
    Postgres(sqlx::Error),
}

impl From<sqlx::Error> for BulkError {
    fn from(error: sqlx::Error) -> Self {
        Self::Postgres(error)
    }
}

/// A bulk write whose rows for the first statement are already encoded.
pub(crate) struct PreparedBulk<'a> {
    bulk: Bulk<'a>,
    indexes: Vec<usize>,
    first: RowSource<'a>,
}

impl<'a> PreparedBulk<'a> {
    pub(crate) async fn new(
        definitions: &'a Definitions,
        operation: &'a BulkOperation,
        returns_rows: bool,
    ) -> Result<Self, StoreError> {
        let scope = Scope::writable(definitions.table(&operation.table), &operation.fence)?;
        let may_leave_fence = scope.table.has_late_effects && scope.table.fence_column().is_some();
        let bulk = Bulk {
            scope,
            operation,
            target: ConflictTarget::new(scope.table, operation.on_conflict.as_deref()),
            needs_keys: may_leave_fence || returns_rows,
        };
        for name in bulk.target.columns {
            scope.column(name)?;
        }
        let indexes: Vec<_> = (0..operation.rows.count()).collect();
        let first = bulk.next_source(&indexes).await?;
        Ok(Self { bulk, indexes, first })
    }
}

impl<'a> RowWriter<'a> {
    /// Writes all rows, after [`BEGIN_BULK`].
    pub(crate) async fn write_bulk(
        &mut self,
        PreparedBulk { bulk, indexes, first }: PreparedBulk<'a>,
    ) -> Result<WriteResult, StoreError> {
        match self.write_rows(&bulk, &indexes, first).await {
            Ok(result) => {
                self.written_bulk = Some(bulk);
                Ok(result)
            }
            Err(BulkError::Value(error)) => Err(error),
            Err(BulkError::Postgres(error)) => Err(self.explain(&bulk, error).await),
        }
    }

    /// Writes the rows with these indexes. `source` has the encoded rows for the first statement.
    async fn write_rows(
        &mut self,
        bulk: &Bulk<'a>,
        mut indexes: &[usize],
        mut source: RowSource<'a>,
    ) -> Result<WriteResult, BulkError> {
        let mut counts = WrittenRows::default();
        let mut keys = Vec::<String>::new();
        let target_clause = bulk.target.clause(self.session).await?;
        let mut max_length = usize::MAX;
        // The rows that repeat a key, once Postgres has been asked for them.
        let mut starts = None;
        loop {
            let length = source.count;
            match self.write_statement(bulk, source, &target_clause).await {
                Ok(rows) => {
                    for row in rows {
                        let count = |name| row.try_get(name).map(|count: i64| count as usize);
                        counts.updated += count("updated")?;
                        counts.inserted += count("written")? - count("updated")?;
                        keys.extend(row.try_get::<Option<String>, _>("keys")?);
                    }
                    indexes = &indexes[length..];
                    if indexes.is_empty() {
                        break;
                    }
                    max_length = max_length.saturating_mul(2);
                    let next = format!("release {BEGIN_STATEMENT}; {RESET_CONFLICTS}; {BEGIN_STATEMENT}");
                    self.session.control(&next).await?;
                }
                // Two rows have the same key, although the gateway has seen different texts.
                Err(error)
                    if bulk.operation.resolution.is_some() && length > 1 && is_repeated_key(&error) =>
                {
                    self.roll_back_to(BEGIN_STATEMENT).await?;
                    if starts.is_none() {
                        starts = Some(self.find_repeated_keys(bulk, indexes).await?);
                    } else {
                        // A trigger or a default has made the keys equal. Only a trial finds those.
                        max_length = length / 2;
                    }
                }
                Err(error) => return Err(error.into()),
            }
            let next = before_next_start(indexes, starts.as_deref().unwrap_or_default());
            let next = &next[..next.len().min(max_length)];
            source = bulk.next_source(next).await.map_err(BulkError::Value)?;
        }
        if bulk.needs_keys {
            let keys = format!("[{}]", keys.join(","));
            self.session.set_local(KEYS_SETTING, &keys).await?;
        }
        Ok(WriteResult {
            body: Some(serde_json::json!(counts).to_string()),
            ..WriteResult::new(None, counts.inserted == 0)
        })
    }

    /// Rolls back to a savepoint. The savepoints were set before the fence was entered, so the next statement
    /// must enter it again.
    async fn roll_back_to(&mut self, savepoint: &str) -> Result<(), sqlx::Error> {
        self.has_entered = false;
        self.session.control(&format!("rollback to {savepoint}")).await
    }

    async fn write_statement(
        &mut self,
        bulk: &Bulk<'a>,
        source: RowSource<'a>,
        target_clause: &str,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        // Citus has to know of the transaction before it plans the write.
        if bulk.scope.table.has_citus {
            self.enter().await?;
        }
        let missing_input = self.check_generated_fence(&source.fence_inputs).await?;
        let skip_check = match (bulk.operation.resolution, missing_input) {
            (Some(Resolution::Ignore), Some(input)) => SkipCheck::read(self.session, bulk, input).await?,
            _ => None,
        };
        let defaults = if source.has_gaps() {
            defaults::read(self.session, bulk.scope).await?
        } else {
            HashMap::new()
        };
        let mut sql = StatementBuilder::new(bulk.scope);
        let enter = self.enter_condition(&mut sql.parameters);
        let query = BulkStatement::new(bulk, source, target_clause, skip_check, sql)
            .build(&enter, self.definition_checks(bulk.scope.table), &defaults)
            .into_query();
        // Plan an upsert each time. A plan that was cached while the table was small would scan the whole
        // table.
        self.session.fetch(query.persistent(!bulk.is_upsert())).await
    }
}

impl<'a> Bulk<'a> {
    /// Returns the read that checks that no trigger has moved a written row to another fence, if that is
    /// possible. Its JSON is the rows if the caller wants them, and otherwise null.
    pub(super) fn reread(&self, transaction: &Transaction) -> Option<Reread> {
        if !self.needs_keys {
            return None;
        }
        let mut sql = StatementBuilder::with_literals(self.scope);
        let has_key = all_of(self.scope.table.key.iter().enumerate().map(|(index, name)| {
            let value = sql.cast(name, &format!("(w.key ->> {index})"));
            sql.compare(name, "=", &value)
        }));
        let is_own = sql.require_own();
        let rows = format!(
            "pg_catalog.json_array_elements($1::json) with ordinality w (key, n) join {} t on {has_key}",
            self.scope.table.identifier
        );
        let query = if transaction.returns_rows {
            let json = format!("string_agg(case when {is_own} then {ROW_JSON} end, ',' order by w.n)");
            let json = format!("(select '[' || coalesce({json}, '') || ']' from {rows})");
            format!("select {}", at_most(transaction.limits.max_length, &json))
        } else {
            format!("select max(case when {is_own} then null::text end) from {rows}")
        };
        Some(Reread {
            index: 0,
            caller: None,
            is_optional: false,
            version: None,
            json: Some(RereadQuery::with_setting(query, KEYS_SETTING)),
        })
    }

    fn is_upsert(&self) -> bool {
        self.operation.resolution == Some(Resolution::Merge)
    }

    /// Encodes as many of these rows as the next statement takes.
    async fn next_source(&self, indexes: &[usize]) -> Result<RowSource<'a>, StoreError> {
        let length = self.statement_length(indexes).await;
        RowSource::new(
            self.scope,
            &self.operation.rows,
            &indexes[..length],
            self.fence_inputs(),
        )
        .await
    }

    fn fence_inputs(&self) -> FenceInputs<'a> {
        let omitted = match self.operation.resolution {
            // Only `on conflict` finds a row by a partial index, and it begins with the defaults.
            Some(Resolution::Merge) if !self.target.is_partial() => {
                OmittedInput::StoredOrDefault(self.target.columns)
            }
            _ => OmittedInput::Default,
        };
        FenceInputs::new(self.scope, omitted)
    }

    /// Returns how many of these rows the next statement takes. That is all of them, with four exceptions:
    ///
    /// - An upsert has the same key twice, but a statement can change a row only once.
    /// - Only some rows have a value for an identity column, and the role may not call `nextval` for the
    ///   others.
    /// - Only some rows of an upsert have a column with an `update of` trigger, which would also fire for the
    ///   other rows.
    /// - The rows of an upsert have different members, and the workers of Citus cannot tell them apart.
    async fn statement_length(&self, indexes: &[usize]) -> usize {
        let table = self.scope.table;
        let uniform = table.columns.iter().filter(|(_, column)| {
            column.has_private_sequence || self.is_upsert() && (column.has_update_trigger || table.has_citus)
        });
        let uniform: Vec<_> = uniform.map(|(name, _)| name).collect();
        if indexes.is_empty() || uniform.is_empty() && !self.is_upsert() {
            return indexes.len();
        }
        let first = self.operation.rows.members(indexes[0]);
        let hasher = RandomState::new();
        let mut keys = HashSet::new();
        for (length, &index) in indexes.iter().enumerate() {
            coop::consume_budget().await;
            let row = self.operation.rows.members(index);
            let names = self
                .target
                .columns
                .iter()
                .filter(|name| table.fence_column() != Some(name));
            let texts = names.map(|name| self.scope.value(name, row.get(name)?).ok()?.text);
            let key: Option<Vec<_>> = texts.collect();
            let is_repeated = self.is_upsert() && key.is_some_and(|key| !keys.insert(hasher.hash_one(key)));
            let differs = uniform
                .iter()
                .any(|name| row.get(name).is_some() != first.get(name).is_some());
            if is_repeated || differs {
                return length;
            }
        }
        indexes.len()
    }
}

/// Returns the first of these rows, up to the next one that must begin a statement. Both lists are sorted.
fn before_next_start<'i>(indexes: &'i [usize], starts: &[usize]) -> &'i [usize] {
    let next_start = starts.get(starts.partition_point(|start| *start <= indexes[0]));
    &indexes[..next_start.map_or(indexes.len(), |start| {
        indexes.partition_point(|index| index < start)
    })]
}

fn is_repeated_key(error: &sqlx::Error) -> bool {
    SqlState::CardinalityViolation.matches(error)
        || matches!(
            RequestRejection::of(error),
            Some((RequestRejection::RepeatedKey, _))
        )
}

fn in_row(index: usize, error: StoreError) -> StoreError {
    let error = Box::new(error);
    StoreError::BulkRow { index, error }
}
