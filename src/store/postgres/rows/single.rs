//! The write of one row.
//!
//! One statement enters the fence, writes, and checks what it has written. It raises an error unless all is
//! right, so it can commit by itself. Only a put of a new row needs a second one.

use sqlx::Row;

use super::{
    Reread, RowWriter,
    builder::{ColumnValue, ROW_JSON, ROW_VERSION, Scope, StatementBuilder, at_most},
    failure,
};
use crate::{
    database::SqlState,
    store::{
        Condition, RowChange, RowError, RowKey, RowOperation, StoreError, Version, Violation, WriteResult,
        postgres::statement::{RequestRejection, Statement, all_of},
    },
};

/// A change, checked against the definition of its table.
struct RowRequest<'a> {
    scope: Scope<'a>,
    /// The key in the path. It is empty for an insert.
    key: Vec<ColumnValue<'a>>,
    /// Values for the key and the fence column whose text is not that of the path. They are only compared.
    respelled: Vec<ColumnValue<'a>>,
    /// The other values of the body.
    values: Vec<ColumnValue<'a>>,
}

/// The parts in which the statements of a row differ.
struct WriteParts {
    /// Returns the written row `t`.
    statement: String,
    /// Conditions on that row, which reject the request.
    checks: Vec<String>,
    /// Evaluated if no row was written. It is the version of the row that exists, or null.
    otherwise: String,
    returns_key: bool,
}

/// The result of a statement.
enum RowOutcome {
    Written {
        version: Version,
        key: Option<RowKey>,
        json: Option<String>,
    },
    /// Nothing was written. This is the version of the row that exists.
    Unwritten(Option<Version>),
}

impl<'a> RowWriter<'a> {
    /// Executes the operation with this index.
    pub(in crate::store::postgres) async fn write(
        &mut self,
        index: usize,
        operation: &'a RowOperation,
    ) -> Result<WriteResult, StoreError> {
        let RowOperation {
            change, condition, ..
        } = operation;
        let scope = Scope::writable(self.definitions.table(&operation.table), &operation.fence)?;
        let request = RowRequest::new(scope, change)?;
        // Citus has to know of the transaction before it plans the write.
        if scope.table.has_citus {
            self.enter().await?;
        }
        let mut outcome = RowOutcome::Unwritten(None);
        if change.key().is_some() {
            outcome = self.change(&request, change, *condition).await?;
        }
        let existed = matches!(outcome, RowOutcome::Written { .. });
        if let RowOutcome::Unwritten(current) = outcome {
            if current.is_some() || !condition.holds(None) {
                return Err(RowError::Condition { current }.into());
            }
            outcome = match change {
                RowChange::Patch(..) => return Err(RowError::Absent.into()),
                RowChange::Delete(_) => return Ok(WriteResult::new(None, false)),
                RowChange::Insert(_) | RowChange::Put(..) => Box::pin(self.insert(&request)).await?,
            };
        }
        let RowOutcome::Written { version, key, json } = outcome else {
            return Err(RowError::Skipped.into());
        };
        let is_deleted = matches!(change, RowChange::Delete(_));
        if let Some(key) = key.as_ref().filter(|_| scope.table.has_late_effects) {
            let row = (scope.table.identifier.as_str(), key.clone());
            match is_deleted {
                true => self.rereads.remove(&row),
                false => self.rereads.insert(row, self.reread(scope, index, key)?),
            };
        }
        Ok(WriteResult {
            version: (!is_deleted).then_some(version),
            existed,
            inserted_key: change.key().map_or(key, |key| scope.split_key(key)),
            body: json,
        })
    }

    async fn change(
        &mut self,
        request: &RowRequest<'a>,
        change: &RowChange,
        condition: Condition,
    ) -> Result<RowOutcome, StoreError> {
        let mut sql = StatementBuilder::new(request.scope);
        if !request.scope.table.has_citus {
            let write = request.change(&mut sql, change, condition);
            return self.execute(request, sql, write).await;
        }
        // Citus allows no version in the `where` of a write, and runs a subquery even if its result is not
        // needed. So the row is locked and checked first.
        let lock = request.lock(&mut sql);
        let current = match Box::pin(self.execute(request, sql, lock)).await? {
            RowOutcome::Written { version, .. } => Some(version),
            RowOutcome::Unwritten(_) => None,
        };
        if !condition.holds(current) {
            return Ok(RowOutcome::Unwritten(current));
        }
        if current.is_none() {
            self.session
                .control("select fencegate.require_durable_commit()")
                .await?;
            return Ok(RowOutcome::Unwritten(None));
        }
        let mut sql = StatementBuilder::new(request.scope);
        let write = WriteParts {
            otherwise: reject_as_skipped(),
            ..request.change(&mut sql, change, Condition::Always)
        };
        Box::pin(self.execute(request, sql, write)).await
    }

    async fn insert(&mut self, request: &RowRequest<'a>) -> Result<RowOutcome, StoreError> {
        let mut sql = StatementBuilder::new(request.scope);
        let write = request.insert(&mut sql);
        self.execute(request, sql, write)
            .await
            .map_err(|error| match error {
                StoreError::Row(RowError::Constraint(violation))
                    if !request.key.is_empty()
                        && violation.sqlstate.as_deref() == Some(SqlState::UniqueViolation.code()) =>
                {
                    RowError::Duplicate(violation).into()
                }
                error => error,
            })
    }

    async fn execute(
        &mut self,
        request: &RowRequest<'a>,
        sql: StatementBuilder<'a>,
        write: WriteParts,
    ) -> Result<RowOutcome, StoreError> {
        let statement = self.statement(request, sql, write);
        let rows = match self.session.write(statement.into_query()).await {
            Ok(rows) => rows,
            Err(error) => {
                let values = request
                    .values
                    .iter()
                    .chain(&request.respelled)
                    .chain(&request.key);
                let fence = request.scope.fence_value();
                let values = values.chain(&fence).collect();
                return Err(Box::pin(failure::explain(self.session, request.scope, values, error)).await);
            }
        };
        // A primary key does not cover the tables that inherit from its table. These have late effects, so a
        // transaction is open.
        let [row] = &rows[..] else {
            return Err(RowError::Constraint(Violation::new("several rows have this key")).into());
        };
        Ok(match row.try_get::<Option<i64>, _>("version")? {
            Some(version) => RowOutcome::Written {
                version: Version(version),
                key: row.try_get::<Option<_>, _>("key")?.map(RowKey),
                json: row.try_get("json")?,
            },
            None => RowOutcome::Unwritten(row.try_get::<Option<i64>, _>("current")?.map(Version)),
        })
    }

    /// Postgres evaluates the left side of the join first, so the triggers of a protected table find the
    /// token. Safety does not rest on that order: any rejection rolls the whole statement back.
    fn statement(
        &mut self,
        request: &RowRequest<'a>,
        mut sql: StatementBuilder<'a>,
        write: WriteParts,
    ) -> Statement {
        let WriteParts {
            statement,
            checks,
            otherwise,
            returns_key,
        } = write;
        let respelled = all_of(
            request
                .respelled
                .iter()
                .map(|value| request.require_as_in_path(&mut sql, value)),
        );
        let checks = all_of([sql.require_own()].into_iter().chain(checks));
        let key = match returns_key {
            true => format!("array[{}]", sql.key_texts()),
            false => "null::text[]".into(),
        };
        let json = match self.transaction.returns_rows {
            true => at_most(self.transaction.limits.max_length, ROW_JSON),
            false => "null::text".into(),
        };
        let (enter, types) = (
            self.enter_condition(&mut sql.parameters),
            sql.require_cached_types(),
        );
        sql.finish(format!(
            "with written as ({statement})
             select w.version, w.key, w.json, case when w.version is null then {otherwise} end as current
               from (select {enter} and {types} and {respelled} offset 0) checked
               left join (select case when {checks} then {ROW_VERSION} end as version, {key} as key, {json} as json
                            from written t offset 0) w on true"
        ))
    }

    fn reread(&self, scope: Scope<'a>, index: usize, key: &RowKey) -> Result<Reread, RowError> {
        let mut sql = StatementBuilder::with_literals(scope);
        let (table, has_key, is_own) = (
            &scope.table.identifier,
            sql.has_key(&scope.key(key)?),
            sql.require_own(),
        );
        let select = |value: &str| {
            format!("(select case when {is_own} then {value} end from {table} t where {has_key} limit 1)")
        };
        let json = || select(&at_most(self.transaction.limits.max_length, ROW_JSON));
        Ok(Reread {
            index,
            version: select(ROW_VERSION),
            json: self.transaction.returns_rows.then(json),
        })
    }
}

impl<'a> RowRequest<'a> {
    fn new(scope: Scope<'a>, change: &'a RowChange) -> Result<Self, RowError> {
        let mut request = Self {
            scope,
            key: change.key().map_or(Ok(Vec::new()), |key| scope.key(key))?,
            respelled: Vec::new(),
            values: Vec::new(),
        };
        for (name, json) in change.members().iter() {
            let value = scope.value(name, json)?;
            match request.text_in_path(name) {
                Some(text) if value.text.as_deref() == Some(text) => {}
                Some(_) => request.respelled.push(value),
                None => request.values.push(value),
            }
        }
        Ok(request)
    }

    /// Returns what the path says about a column: the fence, or a value of the key.
    fn text_in_path(&self, name: &str) -> Option<&str> {
        match self.scope.table.fence_column() == Some(name) {
            true => Some(self.scope.fence.as_str()),
            false => self.key.iter().find(|part| part.name == name)?.text.as_deref(),
        }
    }

    /// Returns a condition that rejects the request unless a value of the body equals that of the path.
    fn require_as_in_path(&self, sql: &mut StatementBuilder<'a>, value: &ColumnValue<'a>) -> String {
        let (name, given) = (value.name, sql.value(value));
        if self.scope.table.fence_column() == Some(name) {
            return RequestRejection::OtherFence.unless(&sql.is_fence(&given), "");
        }
        let text = sql.text(self.text_in_path(name));
        let (null, equals, in_path) = (sql.null_of(name), sql.operator(name, "="), sql.cast(name, &text));
        let is_same = format!("coalesce({null}, {given}) {equals} {in_path}");
        RequestRejection::KeyInBody.unless(&is_same, &sql.text(Some(name)))
    }

    /// Locks the row, and changes nothing.
    fn lock(&self, sql: &mut StatementBuilder<'a>) -> WriteParts {
        let table = &self.scope.table.identifier;
        let is_row = format!("{} and {}", sql.is_own(), sql.has_key(&self.key));
        WriteParts {
            statement: format!("select t.* from {table} t where {is_row} for no key update"),
            checks: Vec::new(),
            otherwise: "null::bigint".into(),
            returns_key: false,
        }
    }

    /// Updates or deletes the row, if it exists and meets the condition.
    fn change(&self, sql: &mut StatementBuilder<'a>, change: &RowChange, condition: Condition) -> WriteParts {
        let table = &self.scope.table.identifier;
        let is_row = format!("{} and {}", sql.is_own(), sql.has_key(&self.key));
        let holds = match condition {
            Condition::Always | Condition::Present => "true".into(),
            Condition::Absent => "false".into(),
            Condition::Version(version) => format!(
                "{ROW_VERSION} = {}::bigint",
                sql.parameters.text(version.to_string())
            ),
        };
        let filter = format!("where {is_row} and {holds}");
        // A row that meets the condition and was not written has been skipped.
        let is_unmet = RequestRejection::Skipped.unless(&format!("not ({holds})"), "");
        // Postgres prepares an expression at each execution, even one that it cannot reach.
        let current = match condition {
            Condition::Always | Condition::Present => "0::bigint",
            Condition::Absent | Condition::Version(_) => ROW_VERSION,
        };
        let mut otherwise =
            format!("(select case when {is_unmet} then {current} end from {table} t where {is_row} limit 1)");
        // The success of a write that changes nothing may rest on a commit that no standby has yet.
        let durable = "fencegate.require_durable_commit() is not null";
        let mut checks = Vec::new();
        let statement = if let RowChange::Delete(_) = change {
            if condition.holds(None) {
                otherwise = format!("coalesce({otherwise}, case when not {durable} then 0 end)");
            }
            format!("delete from {table} t {filter} returning t.*")
        } else {
            let is_computed = |value: &&ColumnValue<'a>| {
                let column = &self.scope.table.columns[value.name];
                column.is_generated || column.is_always_identity
            };
            let (computed, values): (Vec<_>, Vec<_>) = self.values.iter().partition(is_computed);
            checks.extend(
                computed
                    .iter()
                    .map(|value| self.require_generated(sql, value, Some(&is_row))),
            );
            let assignments = self.assignments(sql, &values, matches!(change, RowChange::Put(..)));
            if !assignments.is_empty() && condition != Condition::Absent {
                format!(
                    "update {table} t set {} {filter} returning t.*",
                    assignments.join(", ")
                )
            } else {
                checks.push(durable.into());
                let is_locked = matches!(condition, Condition::Present | Condition::Version(_));
                let lock = if is_locked { " for no key update" } else { "" };
                format!("select t.* from {table} t {filter}{lock}")
            }
        };
        WriteParts {
            statement,
            checks,
            otherwise,
            returns_key: self.scope.table.has_late_effects,
        }
    }

    /// Returns the `set` list. With `resets`, it gives the other columns their defaults.
    fn assignments(
        &self,
        sql: &mut StatementBuilder<'a>,
        values: &[&ColumnValue<'a>],
        resets: bool,
    ) -> Vec<String> {
        let table = self.scope.table;
        let mut assignments = Vec::new();
        for value in values {
            let cast = sql.value(value);
            let new_value = sql.new_value(value.name, &cast, value.is_ambiguous);
            assignments.push(format!("{} = {new_value}", sql.identifier(value.name)));
        }
        for (name, column) in table.columns.iter().filter(|_| resets) {
            let is_fixed = column.is_generated || column.is_identity || self.text_in_path(name).is_some();
            if !is_fixed && values.iter().all(|value| value.name != name) {
                assignments.push(format!("{} = default", column.identifier));
            }
        }
        assignments
    }

    /// Returns a condition that rejects the request unless a value for a generated column is that of the
    /// written row, or that of the row before. A caller may send back what it has read.
    fn require_generated(
        &self,
        sql: &mut StatementBuilder<'a>,
        value: &ColumnValue<'a>,
        old_row: Option<&str>,
    ) -> String {
        let (column, given) = (sql.identifier(value.name), sql.value(value));
        // As JSON, because not every type has an equality.
        let is_same = format!("pg_catalog.to_jsonb(row(t.{column})) = pg_catalog.to_jsonb(row({given}))");
        let was_same = old_row.map_or("false".into(), |is_row| {
            format!(
                "exists (select from {} t where {is_row} and {is_same})",
                self.scope.table.identifier
            )
        });
        RequestRejection::Generated.unless(&format!("{is_same} or {was_same}"), &sql.text(Some(value.name)))
    }

    fn insert(&self, sql: &mut StatementBuilder<'a>) -> WriteParts {
        let table = self.scope.table;
        let is_generated = |value: &&ColumnValue<'a>| table.columns[value.name].is_generated;
        let (generated, values): (Vec<_>, Vec<_>) = self.values.iter().partition(is_generated);
        let fence = self
            .scope
            .fence_value()
            .filter(|fence| self.key.iter().all(|part| part.name != fence.name));
        let values = self.key.iter().chain(&fence).chain(values);
        let (names, values): (Vec<_>, Vec<_>) = values
            .map(|value| (sql.identifier(value.name), sql.value(value)))
            .unzip();
        let source = match names.is_empty() {
            true => "default values".into(),
            false => format!("({}) values ({})", names.join(", "), values.join(", ")),
        };
        let mut checks: Vec<_> = generated
            .iter()
            .map(|value| self.require_generated(sql, value, None))
            .collect();
        // The column may have rounded the key, or a trigger replaced it.
        if !self.key.is_empty() {
            let subject = format!(
                "{}, {}",
                sql.parameters.text(table.key.join("/")),
                sql.key_texts()
            );
            checks.push(RequestRejection::StoredKey.unless(&sql.has_key(&self.key), &subject));
        }
        WriteParts {
            statement: format!("insert into {} as t {source} returning t.*", table.identifier),
            checks,
            otherwise: reject_as_skipped(),
            returns_key: true,
        }
    }
}

/// Returns the [`WriteParts::otherwise`] of a statement that has to write its row.
fn reject_as_skipped() -> String {
    format!(
        "case when {} then 0::bigint end",
        RequestRejection::Skipped.unless("false", "")
    )
}
