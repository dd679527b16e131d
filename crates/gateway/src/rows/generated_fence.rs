//! The check of `fence_check` for a generated fence column. The columns from which the table generates it are
//! its *inputs*.
//!
//! If a row omits an input, the check uses the input's default or stored value. In three cases, the fence is
//! still not known before the write:
//!
//! - The default is volatile.
//! - The fence is null until a trigger has supplied the input.
//! - The row has no input at all, so its defaults may be placeholders that a trigger replaces.
//!
//! Such a row passes here. The statement that writes a row always checks it, and rolls back unless the row
//! ends up under the request's fence. For a row that the statement skips, see `bulk/skipped_rows.rs`.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::Row;

use super::{
    RowWriter,
    builder::{ColumnValue, Scope, StatementBuilder},
    defaults::{self, Defaults},
};
use crate::{
    model::RowChange,
    session::statement::{RequestRejection, Statement, all_of, literal},
};

/// Where the value comes from if a row omits an input.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OmittedInput<'a> {
    Default,
    /// From the fence's stored row with the same key. Without such a row, nothing is written.
    Stored,
    /// From the fence's stored row with the same values in these columns. Without such a row, the default
    /// applies.
    StoredOrDefault(&'a [String]),
}

/// The values from which a table generates its fence column.
pub(super) struct FenceInputs<'a> {
    scope: Scope<'a>,
    columns: &'a [String],
    omitted: OmittedInput<'a>,
    /// The inputs of each row, keyed by column. A row that omits an input also has the columns that find its
    /// stored row.
    rows: BTreeSet<BTreeMap<&'a str, Option<String>>>,
    has_gaps: bool,
}

impl<'a> FenceInputs<'a> {
    pub(super) fn new(scope: Scope<'a>, omitted: OmittedInput<'a>) -> Self {
        let column = scope.table.fence_column().map(|name| &scope.table.columns[name]);
        Self {
            scope,
            columns: column.map_or(&[], |column| &column.generated_from),
            omitted,
            rows: BTreeSet::new(),
            has_gaps: false,
        }
    }

    /// Returns the inputs of one row. `values` include its key.
    pub(super) fn of_change<'v>(
        scope: Scope<'a>,
        change: &RowChange,
        values: impl Iterator<Item = &'v ColumnValue<'v>> + Clone,
    ) -> Self {
        let mut inputs = match change {
            RowChange::Insert(_) | RowChange::Put(..) => Self::new(scope, OmittedInput::Default),
            RowChange::Patch(..) => Self::new(scope, OmittedInput::Stored),
            RowChange::Delete(_) => return Self::new(scope, OmittedInput::Stored),
        };
        inputs.add_row(values);
        inputs
    }

    pub(super) fn add_row<'v>(&mut self, values: impl Iterator<Item = &'v ColumnValue<'v>> + Clone) {
        if self.columns.is_empty() {
            return;
        }
        let table = self.scope.table;
        let given = |name: &'a String| {
            let value = values.clone().find(|value| value.name == name)?;
            let text = value.text.as_deref().map(str::to_owned);
            (!table.columns[name].is_generated).then_some((name.as_str(), text))
        };
        let mut row: BTreeMap<_, _> = self.columns.iter().filter_map(given).collect();
        if row.len() < self.columns.len() {
            // An update that changes no input keeps the fence.
            if self.omitted == OmittedInput::Stored && row.keys().all(|name| table.is_in_key(name)) {
                return;
            }
            self.has_gaps = true;
            row.extend(self.lookup_columns().iter().filter_map(given));
        }
        self.rows.insert(row);
    }

    /// Returns the columns by which stored rows are looked up. It is empty if no lookup is needed.
    fn lookup_columns(&self) -> &'a [String] {
        match self.omitted {
            OmittedInput::Stored if self.has_gaps => &self.scope.table.key,
            OmittedInput::StoredOrDefault(columns) if self.has_gaps => columns,
            _ => &[],
        }
    }

    /// Returns the join of each row `r` with its stored row `t`, if any is needed.
    fn join(&self, sql: &mut StatementBuilder<'a>) -> Option<String> {
        let columns = self.lookup_columns();
        if columns.is_empty() {
            return None;
        }
        let matches = all_of(columns.iter().map(|name| {
            let value = given_value(sql, name);
            sql.compare(name, "=", &value)
        }));
        let join = if self.omitted == OmittedInput::Stored {
            "join"
        } else {
            "left join"
        };
        let table = &self.scope.table.identifier;
        // Refer to `r`, so that the fence check is a join condition. As a filter on the table, the planner
        // would expect it to leave one row, and might choose a quadratic plan.
        let is_own = format!("case when r.value is not null then {} end", sql.is_own());
        Some(format!("{join} {table} t on {matches} and {is_own}"))
    }

    /// Returns a statement that rejects a row of another fence, and counts the rows of the request's fence.
    /// Returns `None` if the column is no longer generated.
    fn statement(&self, defaults: &Defaults) -> Option<Statement> {
        let fence_column = self.scope.table.fence_column()?;
        let fence = &defaults.get(fence_column)?.expression;
        let mut sql = StatementBuilder::new(self.scope);
        let join = self.join(&mut sql);
        let mut values = Vec::new();
        let mut has_inputs = Vec::new();
        let mut is_predictable = Vec::new();
        let mut are_null = Vec::new();
        for name in self.columns {
            let column = sql.identifier(name);
            let mut has_input = format!("r.value -> {} is not null", literal(Some(name)));
            // A trigger may replace a null, too.
            let is_null = format!("r.value ->> {} is null", literal(Some(name)));
            has_inputs.push(format!("not ({has_input} and {is_null})"));
            are_null.push(is_null);
            let mut cases = format!("when {has_input} then {}", given_value(&mut sql, name));
            if join.is_some() {
                let is_stored = format!("t.{} is not null", sql.identifier(fence_column));
                cases += &format!(" when {is_stored} then t.{column}");
                has_input = format!("({has_input} or {is_stored})");
            }
            match defaults.get(name).filter(|_| self.has_gaps) {
                Some(default) if !default.is_volatile => {
                    cases += &format!(" else ({})::{}", default.expression, sql.base_type(name).name);
                }
                Some(_) => is_predictable.push(has_input),
                None => has_inputs.push(has_input),
            }
            values.push(format!(
                "coalesce({}, case {cases} end) as {column}",
                sql.null_of(name)
            ));
        }
        // No input has the name of the fence column, so that name is free for the flags.
        let flags = sql.identifier(fence_column);
        let lacks_one = format!("not ({})", all_of(has_inputs));
        let lacks_all = all_of(are_null);
        values.push(format!("array[{lacks_one}, {lacks_all}] as {flags}"));
        let is_own = sql.is_fence(fence);
        let may_be_own = format!("coalesce({is_own}, {flags}[1]) or {flags}[2]");
        let checks = all_of([
            sql.require_cached_types(),
            RequestRejection::OtherFence.unless(&may_be_own, ""),
        ]);
        let rows = sql.parameters.text(serde_json::json!(self.rows).to_string());
        Some(sql.finish(format!(
            "select count(*) filter (where {is_own}), bool_and({checks})
               from (select {} from pg_catalog.json_array_elements({rows}::json) r {} where {}) t",
            values.join(", "),
            join.unwrap_or_default(),
            all_of(is_predictable),
        )))
    }

    /// Returns an input that a row sets to null, or omits without a known default, or else the first input.
    fn missing_input(&self, defaults: &Defaults) -> Option<&'a str> {
        let unknown = self.columns.iter().find(|name| {
            let name = name.as_str();
            let has_default = defaults.get(name).is_some_and(|default| !default.is_volatile);
            let mut values = self.rows.iter().map(|row| row.get(name));
            values.any(|value| value.map_or(!has_default, Option::is_none))
        });
        unknown.or(self.columns.first()).map(String::as_str)
    }
}

/// Returns the value that the row `r` has for a column.
fn given_value<'a>(sql: &mut StatementBuilder<'a>, name: &'a str) -> String {
    sql.cast(name, &format!("(r.value ->> {})", literal(Some(name))))
}

impl RowWriter<'_> {
    /// Checks that these values generate the request's fence. Only the column's own expression sees them.
    ///
    /// If the fence of a row is only known after the write, returns the name of an input that is missing.
    pub(super) async fn check_generated_fence<'a>(
        &mut self,
        inputs: &FenceInputs<'a>,
    ) -> Result<Option<&'a str>, sqlx::Error> {
        if inputs.rows.is_empty() {
            return Ok(None);
        }
        let defaults = defaults::read(self.session, inputs.scope).await?;
        let Some(statement) = inputs.statement(&defaults) else {
            return Ok(None);
        };
        // Plan a join each time. A plan that was cached while the table was small would scan the whole table.
        let query = statement
            .into_query()
            .persistent(inputs.lookup_columns().is_empty());
        let counts = self.session.fetch(query).await?;
        let own_rows: i64 = counts.first().map_or(Ok(0), |row| row.try_get(0))?;
        if own_rows as usize == inputs.rows.len() {
            return Ok(None);
        }
        Ok(inputs.missing_input(&defaults))
    }
}
