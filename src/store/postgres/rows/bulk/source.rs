//! The rows of one statement, as a single parameter.
//!
//! The parameter is a JSON array of objects, so its length does not depend on how many members a row omits. The
//! member `c0` has the text of the first column, and `n0` marks an explicit null in it.

use std::collections::BTreeMap;

use tokio::task::coop;

use super::in_row;
use crate::store::{
    RowBatch, StoreError,
    postgres::rows::builder::{ColumnValue, Scope, StatementBuilder},
};

pub(super) struct RowSource<'a> {
    scope: Scope<'a>,
    /// The columns that any row has, and the fence column.
    pub columns: BTreeMap<&'a str, SourceColumn>,
    pub count: usize,
    json: Vec<u8>,
}

pub(super) struct SourceColumn {
    /// The number in its names.
    pub number: String,
    /// The number of rows that have it.
    count: usize,
    /// Whether any of its values is [ambiguous](ColumnValue::is_ambiguous).
    pub is_ambiguous: bool,
}

impl<'a> RowSource<'a> {
    /// Checks the rows with these indexes. The table computes generated columns, so their values are left out.
    pub(super) async fn new(
        scope: Scope<'a>,
        rows: &'a RowBatch,
        indexes: &[usize],
    ) -> Result<Self, StoreError> {
        let mut source = Self {
            scope,
            columns: BTreeMap::new(),
            count: indexes.len(),
            json: b"[".into(),
        };
        for &index in indexes {
            coop::consume_budget().await;
            source.separate();
            source.json.push(b'{');
            for (name, json) in rows.members(index).iter() {
                let value = scope
                    .value(name, json)
                    .map_err(|error| in_row(index, error.into()))?;
                if !scope.table.columns[name].is_generated {
                    source.add(&value);
                }
            }
            source.json.push(b'}');
        }
        source.json.push(b']');
        if let Some(fence) = scope.fence_value() {
            column(&mut source.columns, fence.name);
        }
        Ok(source)
    }

    fn separate(&mut self) {
        if !matches!(self.json.last(), Some(b'[' | b'{')) {
            self.json.push(b',');
        }
    }

    fn add(&mut self, value: &ColumnValue<'a>) {
        self.separate();
        let column = column(&mut self.columns, value.name);
        column.count += 1;
        column.is_ambiguous |= value.is_ambiguous;
        let prefix = if value.text.is_some() { "\"c" } else { "\"n" };
        for part in [prefix, &column.number, "\":"] {
            self.json.extend_from_slice(part.as_bytes());
        }
        let text = value.text.as_deref().unwrap_or_default();
        serde_json::to_writer(&mut self.json, text).expect("a text can be written to memory");
    }

    /// Returns whether every row has a value for this column. The path gives it the fence.
    pub(super) fn is_complete(&self, name: &str) -> bool {
        let is_fence = self.scope.table.fence_column() == Some(name);
        self.columns
            .get(name)
            .is_some_and(|column| is_fence || column.count == self.count)
    }

    /// Returns whether some rows omit a column that others have.
    pub(super) fn has_gaps(&self) -> bool {
        !self.columns.keys().all(|name| self.is_complete(name))
    }

    /// Moves the rows into a parameter, and returns their query. It selects the row's number `n` from 1. For the
    /// first column it selects the value `c0`, and whether the row has it as `has0`.
    pub(super) fn query(&mut self, sql: &mut StatementBuilder<'a>) -> String {
        let table = self.scope.table;
        let json = String::from_utf8(std::mem::take(&mut self.json)).expect("JSON is UTF-8");
        let json = sql.parameters.text(json);
        let mut members = Vec::new();
        let mut results = String::new();
        for (&name, SourceColumn { number, count, .. }) in &self.columns {
            let mut text = format!("c{number}");
            let mut has = String::from("true");
            members.push(format!("{text} text"));
            if *count < self.count {
                members.push(format!("n{number} text"));
                has = format!("coalesce({text}, n{number}) is not null");
            }
            if table.fence_column() == Some(name) {
                let fence = sql.text(Some(self.scope.fence.as_str()));
                text = format!("(case when {has} then {text} else {fence} end)");
            }
            let mut value = sql.cast(name, &text);
            // Switching the time zone for each value would take longer than writing the row.
            if table.types.has_time_zone(table.columns[name].type_oid) {
                let base = &sql.base_type(name).name;
                value = format!(
                    "case when current_setting('timezone') = 'UTC' then {text}::{base} else {value} end"
                );
            }
            results += &format!(", {value} as c{number}, {has} as has{number}");
        }
        if members.is_empty() {
            members.push("unused text".into());
        }
        format!(
            "select ordinality as n {results}
               from rows from (pg_catalog.json_to_recordset({json}::json) as ({})) with ordinality",
            members.join(", ")
        )
    }
}

fn column<'c, 'a>(columns: &'c mut BTreeMap<&'a str, SourceColumn>, name: &'a str) -> &'c mut SourceColumn {
    let number = columns.len();
    columns.entry(name).or_insert_with(|| SourceColumn {
        number: number.to_string(),
        count: 0,
        is_ambiguous: false,
    })
}
