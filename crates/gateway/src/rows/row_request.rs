//! The change of one row, and the SQL fragments that make it.

use super::builder::{ColumnValue, ROW_VERSION, Scope, StatementBuilder};
use crate::{
    model::{Condition, RowChange, RowError, RowKey, RowOperation},
    session::statement::{RequestRejection, all_of},
};

/// A condition that forces a durable commit. A write that changes nothing needs it, because its success may
/// rely on an earlier commit that no standby has received yet.
const DURABLE: &str = "fencegate.require_durable_commit() is not null";

/// A change, checked against the definition of its table.
pub(super) struct RowRequest<'a> {
    pub(super) scope: Scope<'a>,
    pub(super) change: &'a RowChange,
    /// The key in the path. It is empty for an insert.
    pub(super) key: Vec<ColumnValue<'a>>,
    /// The normalized key for the result, if the request has an integer such as the JSON number `9.0`, or a
    /// composite key as a single value.
    pub(super) result_key: Option<RowKey>,
    /// The value of a new row's fence column, unless the key has it or the table generates it.
    pub(super) fence: Option<ColumnValue<'a>>,
    /// Values in the body for key columns, whose text differs from the path. They are not written, but must
    /// equal the path's values.
    pub(super) respelled: Vec<ColumnValue<'a>>,
    /// The other values of the body.
    pub(super) values: Vec<ColumnValue<'a>>,
}

/// The SQL fragments that differ between an insert, an update and a delete.
pub(super) struct WriteParts {
    /// The statement, which returns the written row `t`.
    pub(super) statement: String,
    /// Conditions on that row. Each rejects the request if its check fails.
    pub(super) checks: Vec<String>,
    /// A condition that is evaluated if no row was written, and may reject the request.
    pub(super) otherwise: String,
    pub(super) is_insert: bool,
}

impl<'a> RowRequest<'a> {
    pub(super) fn new(scope: Scope<'a>, operation: &'a RowOperation) -> Result<Self, RowError> {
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

    /// Returns whether the table computes this value's column, so that an update cannot assign to it.
    pub(super) fn is_computed(&self, value: &ColumnValue<'a>) -> bool {
        let column = &self.scope.table.columns[value.name];
        column.is_generated || column.is_always_identity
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
    pub(super) fn require_as_in_path(
        &self,
        sql: &mut StatementBuilder<'a>,
        value: &ColumnValue<'a>,
    ) -> String {
        let (name, given) = (value.name, sql.value(value));
        let text = sql.text(self.text_in_path(name));
        let (null, equals, in_path) = (sql.null_of(name), sql.operator(name, "="), sql.cast(name, &text));
        let is_same = format!("coalesce({null}, {given}) {equals} {in_path}");
        RequestRejection::KeyInBody.unless(&is_same, &sql.text(Some(name)))
    }

    /// Returns the fragments that lock the row without changing it.
    pub(super) fn lock(&self, sql: &mut StatementBuilder<'a>, otherwise: String) -> WriteParts {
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
    pub(super) fn change(&self, sql: &mut StatementBuilder<'a>, condition: Condition) -> WriteParts {
        let change = self.change;
        let table = &self.scope.table.identifier;
        let is_row = all_of([sql.is_own(), sql.has_key(&self.key)]);
        let holds = meets_condition(sql, condition);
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
            let (computed, values): (Vec<_>, Vec<_>) =
                self.values.iter().partition(|value| self.is_computed(value));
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
    pub(super) fn assignments(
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

    pub(super) fn insert(&self, sql: &mut StatementBuilder<'a>) -> WriteParts {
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
pub(super) fn without_row(change: &RowChange, condition: Condition) -> String {
    match change {
        _ if !condition.holds(None) => RequestRejection::Unmet.raise(""),
        RowChange::Patch(..) => RequestRejection::Absent.raise(""),
        RowChange::Delete(_) => DURABLE.into(),
        RowChange::Insert(_) | RowChange::Put(..) => "true".into(),
    }
}

/// Returns whether the existing row `t` meets a condition.
pub(super) fn meets_condition(sql: &mut StatementBuilder<'_>, condition: Condition) -> String {
    match condition {
        Condition::Always | Condition::Present => "true".into(),
        Condition::Absent => "false".into(),
        Condition::Version(version) => format!(
            "{ROW_VERSION} = {}::bigint",
            sql.parameters.text(version.to_string())
        ),
    }
}
