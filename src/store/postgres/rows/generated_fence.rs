//! The check of `fence_check` for a fence column that the table generates from other columns.

use std::collections::BTreeSet;

use sqlx::Row;

use super::{
    RowWriter,
    builder::{ColumnValue, Scope, StatementBuilder},
};
use crate::store::{
    RowError, Violation,
    postgres::request::statement::{RequestRejection, all_of},
};

/// The values from which a table generates its fence column.
///
/// A row must have them all, because a default or a trigger could supply those of another fence. The
/// exception is an update that changes none of them.
pub(super) struct FenceInputs<'a> {
    scope: Scope<'a>,
    pub columns: &'a [String],
    rows: BTreeSet<Vec<Option<String>>>,
}

impl<'a> FenceInputs<'a> {
    pub(super) fn new(scope: Scope<'a>) -> Self {
        let column = scope.table.fence_column().map(|name| &scope.table.columns[name]);
        Self {
            scope,
            columns: column.map_or(&[], |column| &column.generated_from),
            rows: BTreeSet::new(),
        }
    }

    /// Adds a row that is inserted or replaced.
    pub(super) fn add_row<'v>(
        &mut self,
        values: impl Iterator<Item = &'v ColumnValue<'v>> + Clone,
    ) -> Result<(), RowError> {
        if self.columns.is_empty() {
            return Ok(());
        }
        let texts = self.columns.iter().map(|name| {
            let value = values.clone().find(|value| value.name == name);
            let text = value.map(|value| value.text.as_deref().map(str::to_owned));
            text.ok_or_else(|| missing_input(name))
        });
        self.rows.insert(texts.collect::<Result<_, _>>()?);
        Ok(())
    }

    /// Adds a row that keeps its key, and the columns that it omits.
    pub(super) fn add_update<'v>(
        &mut self,
        values: impl Iterator<Item = &'v ColumnValue<'v>> + Clone,
    ) -> Result<(), RowError> {
        let is_changed = |name: &String| {
            !self.scope.table.is_in_key(name) && values.clone().any(|value| value.name == name)
        };
        let keeps_fence = !self.columns.iter().any(is_changed);
        match self.add_row(values) {
            Err(_) if keeps_fence => Ok(()),
            added => added,
        }
    }
}

pub(super) fn missing_input(column: &str) -> RowError {
    let reason = "is missing, and the row's fence is generated from it: add it to the request";
    RowError::Invalid(Violation::of_column(column, reason))
}

impl RowWriter<'_> {
    /// Checks that these values generate the request's fence. Only the column's own expression sees them.
    pub(super) async fn check_generated_fence(
        &mut self,
        inputs: &FenceInputs<'_>,
    ) -> Result<(), sqlx::Error> {
        let FenceInputs { scope, columns, rows } = inputs;
        if rows.is_empty() {
            return Ok(());
        }
        let expression = sqlx::query(
            "select pg_get_expr(d.adbin, d.adrelid)
               from pg_attrdef d join pg_attribute a on (a.attrelid, a.attnum) = (d.adrelid, d.adnum)
              where a.attrelid = $1::regclass and a.attname = $2 and a.attgenerated <> ''",
        );
        let expression = expression.bind(&scope.table.identifier);
        let found = self
            .session
            .fetch(expression.bind(scope.table.fence_column()))
            .await?;
        let Some(expression) = found.first() else {
            return Ok(());
        };
        let mut sql = StatementBuilder::new(*scope);
        let rows = sql.parameters.text(serde_json::json!(rows).to_string());
        let values = columns.iter().enumerate().map(|(index, name)| {
            let value = sql.cast(name, &format!("(r ->> {index})"));
            format!(
                "coalesce({}, {value}) as {}",
                sql.null_of(name),
                sql.identifier(name)
            )
        });
        let values = values.collect::<Vec<_>>().join(", ");
        let is_own = sql.is_fence(expression.try_get(0)?);
        let checks = all_of([
            sql.require_cached_types(),
            RequestRejection::OtherFence.unless(&is_own, ""),
        ]);
        let statement = sql.finish(format!(
            "select bool_and({checks}) from (select {values} from pg_catalog.json_array_elements({rows}::json) r) t"
        ));
        self.session.fetch(statement.into_query()).await.map(drop)
    }
}
