//! The write of one row.
//!
//! One statement enters the fence, writes the row, and checks the result. It raises an error if a check
//! fails, so it can run in autocommit. Therefore no check that can fail may come after it. A put of a new
//! row needs a second statement, and Citus or a generated fence column can need more. If the statement is the
//! whole request, it also claims the idempotency key, and stores the response.

use super::{
    Reread, RowWriter,
    builder::{ColumnValue, ROW_JSON, ROW_VERSION, Scope, StatementBuilder, at_most},
    failure::{self, malformed_result},
    generated_fence::FenceInputs,
    returned_row::{self, ReturnedRow},
};
use crate::{
    database::SqlState,
    store::{
        Condition, RowChange, RowError, RowKey, RowOperation, StoreError, Violation, WriteResult,
        postgres::request::statement::{RequestRejection, Statement, all_of},
    },
};

/// A condition that forces a durable commit. A write that changes nothing needs it, because its success may
/// rely on an earlier commit that no standby has received yet.
const DURABLE: &str = "fencegate.require_durable_commit() is not null";

/// A change, checked against the definition of its table.
struct RowRequest<'a> {
    scope: Scope<'a>,
    change: &'a RowChange,
    /// The key in the path. It is empty for an insert.
    key: Vec<ColumnValue<'a>>,
    /// The normalized key for the result, if the request has an integer such as the JSON number `9.0`, or a
    /// composite key as a single value.
    result_key: Option<RowKey>,
    /// The value of a new row's fence column, unless the key has it or the table generates it.
    fence: Option<ColumnValue<'a>>,
    /// Values in the body for key columns, whose text differs from the path. They are not written, but must
    /// equal the path's values.
    respelled: Vec<ColumnValue<'a>>,
    /// The other values of the body.
    values: Vec<ColumnValue<'a>>,
}

/// The SQL fragments that differ between an insert, an update and a delete.
struct WriteParts {
    /// The statement, which returns the written row `t`.
    statement: String,
    /// Conditions on that row. Each rejects the request if its check fails.
    checks: Vec<String>,
    /// A condition that is evaluated if no row was written, and may reject the request.
    otherwise: String,
    is_insert: bool,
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
        let request = RowRequest::new(scope, operation)?;
        // Citus has to know of the transaction before it plans the write.
        if scope.table.has_citus {
            self.enter().await.map_err(failure::classify)?;
        }
        let inputs = FenceInputs::of_change(scope, change, request.values.iter().chain(&request.key));
        if let Err(error) = self.check_generated_fence(&inputs).await {
            return Err(Box::pin(self.explain_row(&request, error)).await);
        }
        let changed = match change {
            RowChange::Insert(_) => None,
            _ => self.change(&request, *condition).await?,
        };
        let existed = changed.is_some();
        let ReturnedRow { version, key, json } = match changed {
            Some(written) => written,
            None if matches!(change, RowChange::Delete(_)) => return Ok(WriteResult::new(None, false)),
            None => Box::pin(self.insert(&request)).await?,
        };
        let is_deleted = matches!(change, RowChange::Delete(_));
        if let Some(key) = key.as_ref().filter(|_| self.needs_reread(scope.table)) {
            let row = (scope.table.identifier.as_str(), key.clone());
            let reread = (!is_deleted)
                .then(|| self.reread(scope, index, key))
                .transpose()?;
            let rereads = if scope.table.has_late_effects {
                &mut self.rereads
            } else {
                &mut self.optional_rereads
            };
            match reread {
                Some(reread) => rereads.insert(row, reread),
                None => rereads.remove(&row),
            };
        }
        Ok(WriteResult {
            version: (!is_deleted).then_some(version),
            existed,
            inserted_key: if change.key().is_some() {
                request.result_key
            } else {
                key
            },
            body: json,
        })
    }

    /// Updates or deletes the row. Returns `None` if a put or a delete finds no row, and its condition allows
    /// that.
    async fn change(
        &mut self,
        request: &RowRequest<'a>,
        condition: Condition,
    ) -> Result<Option<ReturnedRow>, StoreError> {
        let mut sql = StatementBuilder::new(request.scope);
        if !request.scope.table.has_citus {
            let write = request.change(&mut sql, condition);
            return self.execute(request, sql, write).await;
        }
        // Citus allows no version in the `where` of a write, and runs a subquery even if its result is not
        // needed. So the row is locked and checked first, in the open transaction.
        let lock = request.lock(&mut sql, without_row(request.change, condition));
        let Some(current) = Box::pin(self.execute(request, sql, lock)).await? else {
            return Ok(None);
        };
        let current = Some(current.version);
        if !condition.holds(current) {
            return Err(RowError::Condition { current }.into());
        }
        let mut sql = StatementBuilder::new(request.scope);
        let write = WriteParts {
            otherwise: RequestRejection::Skipped.raise(""),
            ..request.change(&mut sql, Condition::Always)
        };
        Box::pin(self.execute(request, sql, write)).await
    }

    async fn insert(&mut self, request: &RowRequest<'a>) -> Result<ReturnedRow, StoreError> {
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
            })?
            .ok_or_else(malformed_result)
    }

    async fn execute(
        &mut self,
        request: &RowRequest<'a>,
        sql: StatementBuilder<'a>,
        write: WriteParts,
    ) -> Result<Option<ReturnedRow>, StoreError> {
        let statement = self.statement(request, sql, write);
        match self.session.write(statement.into_query()).await {
            Ok(rows) => ReturnedRow::parse(&rows).ok_or_else(malformed_result),
            Err(error) => Err(Box::pin(self.explain_row(request, error)).await),
        }
    }

    async fn explain_row(&mut self, request: &RowRequest<'a>, error: sqlx::Error) -> StoreError {
        // Several rows can have the same key: a primary key does not cover child tables, and a migration may
        // just have added a column to it. With row security, the error may instead come from a policy's
        // subquery.
        if failure::is_second_row(&error) && !request.scope.table.has_row_security {
            return RowError::Constraint(Violation::new("several rows have this key")).into();
        }
        let values = request.values.iter().chain(&request.respelled);
        let values = values.chain(&request.key).chain(&request.fence);
        failure::explain(self.session, request.scope, values.collect(), error).await
    }

    /// Builds the whole statement: enters the fence, writes, and checks the written row.
    ///
    /// Postgres evaluates the `where` first, so the triggers of a protected table find the token. Safety does
    /// not depend on that order, because any rejection rolls the whole statement back. The subquery on
    /// `written` fails if a second row was written.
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
            is_insert,
        } = write;
        let respelled = all_of(
            request
                .respelled
                .iter()
                .map(|value| request.require_as_in_path(&mut sql, value)),
        );
        let checks = all_of([sql.require_own()].into_iter().chain(checks));
        let key = if is_insert || self.needs_reread(request.scope.table) {
            format!(", {}", request.scope.table.sql.key_texts)
        } else {
            String::new()
        };
        let json = if self.transaction.returns_rows {
            at_most(self.transaction.limits.max_length, ROW_JSON)
        } else {
            "null::text".into()
        };
        let (enter, types) = (
            self.enter_condition(&mut sql.parameters),
            sql.require_cached_types(),
        );
        let root = &request.scope.table.sql.require_cached_root;
        let conditions = format_args!("{enter} and {types} and {root} and {respelled}");
        let texts = format_args!(
            "coalesce((select case when {checks} then array[{ROW_VERSION}::text, {json}{key}] end
                         from written t),
                      case when not ({otherwise}) then array[]::text[] end)"
        );
        let Some(key) = self.statement_key else {
            return sql.finish(format_args!(
                "with written as ({statement}) select {texts} where {conditions}"
            ));
        };
        let claim = key.claim(&mut sql.parameters);
        let store = returned_row::store(
            key,
            &mut sql.parameters,
            request.scope,
            request.change,
            request.result_key.as_ref(),
            is_insert,
        );
        sql.finish(format_args!(
            "with written as ({statement}),
                  returned (texts) as (select {texts} where case when {claim} then {conditions} end),
                  stored as ({store})
             table returned"
        ))
    }

    fn reread(&self, scope: Scope<'a>, index: usize, key: &RowKey) -> Result<Reread, RowError> {
        let mut sql = StatementBuilder::with_literals(scope);
        let table = &scope.table.identifier;
        let has_key = sql.has_key(&scope.key(key)?);
        // A call may move the row to another fence, whose token the transaction has.
        let is_own = if scope.table.has_late_effects {
            sql.require_own()
        } else {
            sql.is_own()
        };
        let select = |value: &str| {
            format!("(select case when {is_own} then {value} end from {table} t where {has_key} limit 1)")
        };
        let json = || select(&at_most(self.transaction.limits.max_length, ROW_JSON));
        Ok(Reread {
            index,
            caller: self
                .session
                .caller()
                .filter(|_| scope.table.has_row_security)
                .cloned(),
            version: select(ROW_VERSION),
            json: self.transaction.returns_rows.then(json),
        })
    }
}

impl<'a> RowRequest<'a> {
    fn new(scope: Scope<'a>, operation: &'a RowOperation) -> Result<Self, RowError> {
        let change = &operation.change;
        let integer_key = scope.integer_key(operation);
        let key = integer_key.as_ref().or(change.key());
        let mut request = Self {
            scope,
            change,
            key: key.map_or(Ok(Vec::new()), |key| scope.own_key(key))?,
            result_key: integer_key.or_else(|| scope.split_key(change.key()?)),
            fence: None,
            respelled: Vec::new(),
            values: Vec::new(),
        };
        if matches!(change, RowChange::Insert(_) | RowChange::Put(..)) {
            let fence_column = scope.table.fence_column();
            match request.key.iter().find(|part| Some(part.name) == fence_column) {
                Some(part) => drop(scope.own_fence(part.name, part.text.as_deref())?),
                None => request.fence = scope.fence_value(),
            }
        }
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

    /// Returns the value that the request's path gives a column: the fence, or a part of the key.
    fn text_in_path(&self, name: &str) -> Option<&str> {
        if self.scope.table.fence_column() == Some(name) {
            Some(self.scope.fence_text)
        } else {
            self.key.iter().find(|part| part.name == name)?.text.as_deref()
        }
    }

    /// Returns a condition that rejects the request unless a value of the body equals that of the path.
    fn require_as_in_path(&self, sql: &mut StatementBuilder<'a>, value: &ColumnValue<'a>) -> String {
        let (name, given) = (value.name, sql.value(value));
        let text = sql.text(self.text_in_path(name));
        let (null, equals, in_path) = (sql.null_of(name), sql.operator(name, "="), sql.cast(name, &text));
        let is_same = format!("coalesce({null}, {given}) {equals} {in_path}");
        RequestRejection::KeyInBody.unless(&is_same, &sql.text(Some(name)))
    }

    /// Returns the fragments that lock the row without changing it.
    fn lock(&self, sql: &mut StatementBuilder<'a>, otherwise: String) -> WriteParts {
        let table = &self.scope.table.identifier;
        let is_row = all_of([sql.is_own(), sql.has_key(&self.key)]);
        WriteParts {
            statement: format!("select t.* from {table} t where {is_row} for no key update"),
            checks: Vec::new(),
            otherwise,
            is_insert: false,
        }
    }

    /// Returns the fragments that update or delete the row, if it exists and meets the condition.
    fn change(&self, sql: &mut StatementBuilder<'a>, condition: Condition) -> WriteParts {
        let change = self.change;
        let table = &self.scope.table.identifier;
        let is_row = all_of([sql.is_own(), sql.has_key(&self.key)]);
        let holds = match condition {
            Condition::Always | Condition::Present => "true".into(),
            Condition::Absent => "false".into(),
            Condition::Version(version) => format!(
                "{ROW_VERSION} = {}::bigint",
                sql.parameters.text(version.to_string())
            ),
        };
        let filter = format_args!("where {is_row} and {holds}");
        // If the row meets the condition but was not written, a trigger or a policy has skipped it.
        let skipped = RequestRejection::Skipped.raise("");
        // Leave out a branch that cannot be reached, because Postgres would still prepare it at each
        // execution.
        let with_row = match condition {
            Condition::Always | Condition::Present => skipped,
            Condition::Absent | Condition::Version(_) => {
                let unmet = RequestRejection::Unmet.raise(&format!("{ROW_VERSION}::text"));
                format!("case when {holds} then {skipped} else {unmet} end")
            }
        };
        let otherwise = format!(
            "coalesce((select {with_row} from {table} t where {is_row} limit 1), {})",
            without_row(change, condition)
        );
        let mut checks = Vec::new();
        let statement = if let RowChange::Delete(_) = change {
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
                checks.push(DURABLE.into());
                let is_locked = matches!(condition, Condition::Present | Condition::Version(_));
                let lock = if is_locked { " for no key update" } else { "" };
                format!("select t.* from {table} t {filter}{lock}")
            }
        };
        WriteParts {
            statement,
            checks,
            otherwise,
            is_insert: false,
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
            assignments.push([sql.identifier(value.name), &new_value].join(" = "));
        }
        for (name, column) in table.columns.iter().filter(|_| resets) {
            let is_fixed = column.is_generated || column.is_identity || self.text_in_path(name).is_some();
            if !is_fixed && values.iter().all(|value| value.name != name) {
                assignments.push(format!("{} = default", column.identifier));
            }
        }
        assignments
    }

    /// Returns a condition that rejects the request unless the body's value for a generated column equals the
    /// row's value, before or after the write. This lets a caller send back a row that it has read.
    fn require_generated(
        &self,
        sql: &mut StatementBuilder<'a>,
        value: &ColumnValue<'a>,
        old_row: Option<&str>,
    ) -> String {
        let (column, given) = (sql.identifier(value.name), sql.value(value));
        // Compare as JSON, because not every type has an equality operator.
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
        let values = self.key.iter().chain(&self.fence).chain(values);
        let (names, values): (Vec<_>, Vec<_>) = values
            .map(|value| (sql.identifier(value.name), sql.value(value)))
            .unzip();
        let source = if names.is_empty() {
            "default values".into()
        } else {
            format!("({}) values ({})", names.join(", "), values.join(", "))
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
                table.sql.key_texts
            );
            checks.push(RequestRejection::StoredKey.unless(&sql.has_key(&self.key), &subject));
        }
        WriteParts {
            statement: format!("insert into {} as t {source} returning t.*", table.identifier),
            checks,
            otherwise: RequestRejection::Skipped.raise(""),
            is_insert: true,
        }
    }
}

/// Returns the [`WriteParts::otherwise`] of a change whose row does not exist.
fn without_row(change: &RowChange, condition: Condition) -> String {
    match change {
        _ if !condition.holds(None) => RequestRejection::Unmet.raise(""),
        RowChange::Patch(..) => RequestRejection::Absent.raise(""),
        RowChange::Delete(_) => DURABLE.into(),
        RowChange::Insert(_) | RowChange::Put(..) => "true".into(),
    }
}
