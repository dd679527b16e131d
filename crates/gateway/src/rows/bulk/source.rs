//! Encodes the rows of one statement as two parameters. A column that a row omits takes no space in them.
//!
//! The first parameter is a JSON array with an object for each row, in which the member `c0` has the text of
//! column number 0. The second lists the numbers of the columns that each row has, such as `,0,2,`. It is
//! only sent if some rows omit a column that others have.

use std::collections::BTreeMap;

use tokio::task::coop;

use super::in_row;
use crate::{
    model::{BulkRows, StoreError},
    rows::{
        builder::{ColumnValue, IS_IN_UTC, Scope, StatementBuilder},
        generated_fence::FenceInputs,
    },
};

pub(super) struct RowSource<'a> {
    scope: Scope<'a>,
    /// The columns that any row has, and the fence column. Generated columns are left out.
    pub columns: BTreeMap<&'a str, SourceColumn>,
    pub count: usize,
    pub fence_inputs: FenceInputs<'a>,
    json: Vec<u8>,
    /// The lists of the rows' members, separated by semicolons.
    members: String,
}

pub(super) struct SourceColumn {
    /// The column's number, such as the 0 in `c0`.
    pub number: String,
    /// The number of rows that have a value for this column.
    count: usize,
    /// Whether any of its values is [ambiguous](ColumnValue::is_ambiguous).
    pub is_ambiguous: bool,
}

impl<'a> RowSource<'a> {
    /// Validates and encodes the rows with these indexes. Values for generated columns are left out, because
    /// the table computes them.
    pub(super) async fn new(
        scope: Scope<'a>,
        rows: &'a BulkRows,
        indexes: &[usize],
        fence_inputs: FenceInputs<'a>,
    ) -> Result<Self, StoreError> {
        let mut source = Self {
            scope,
            columns: BTreeMap::new(),
            count: indexes.len(),
            fence_inputs,
            json: b"[".into(),
            members: String::new(),
        };
        let mut values = Vec::new();
        for &index in indexes {
            coop::consume_budget().await;
            values.clear();
            for (name, json) in rows.members(index).iter() {
                let value = scope.value(name, json);
                values.push(value.map_err(|error| in_row(index, error.into()))?);
            }
            source.fence_inputs.add_row(values.iter());
            source.add_row(&values);
        }
        source.json.push(b']');
        if let Some(fence) = scope.fence_value() {
            column(&mut source.columns, fence.name).count = source.count;
        }
        Ok(source)
    }

    fn add_row(&mut self, values: &[ColumnValue<'a>]) {
        let table = self.scope.table;
        self.members += if self.members.is_empty() { "," } else { ";," };
        separate(&mut self.json);
        self.json.push(b'{');
        for value in values {
            // A generated column's value is ignored, although the write of one row would check it.
            if !table.columns[value.name].is_generated && table.fence_column() != Some(value.name) {
                self.add_value(value);
            }
        }
        self.json.push(b'}');
    }

    fn add_value(&mut self, value: &ColumnValue<'a>) {
        let column = column(&mut self.columns, value.name);
        column.count += 1;
        column.is_ambiguous |= value.is_ambiguous;
        self.members.extend([&column.number, ","]);
        if let Some(text) = &value.text {
            separate(&mut self.json);
            for part in ["\"c", &column.number, "\":"] {
                self.json.extend_from_slice(part.as_bytes());
            }
            serde_json::to_writer(&mut self.json, text).expect("a text can be written to memory");
        }
    }

    /// Returns whether every row has a value for this column. For the fence column, the request's path
    /// supplies that value.
    pub(super) fn is_complete(&self, name: &str) -> bool {
        self.columns
            .get(name)
            .is_some_and(|column| column.count == self.count)
    }

    /// Returns whether some rows omit a column that others have.
    pub(super) fn has_gaps(&self) -> bool {
        self.columns.values().any(|column| column.count < self.count)
    }

    /// Returns the condition that a row has this column. `members` is the SQL expression for the row's list
    /// of column numbers.
    pub(super) fn has(&self, name: &str, members: &str) -> String {
        match self.columns.get(name) {
            None => "false".into(),
            Some(column) if column.count == self.count => "true".into(),
            Some(column) => format!("pg_catalog.strpos({members}, ',{},') > 0", column.number),
        }
    }

    /// Moves the rows into parameters, and returns a query that selects them. Its columns are the 1-based row
    /// number `n`, the values `c0`, `c1` and so on, and `members` if [`Self::has_gaps`].
    pub(super) fn query(&mut self, sql: &mut StatementBuilder<'a>) -> String {
        let table = self.scope.table;
        let json = String::from_utf8(std::mem::take(&mut self.json)).expect("JSON is UTF-8");
        let json = sql.parameters.text(json);
        let members = std::mem::take(&mut self.members);
        let mut fields = Vec::new();
        let mut results = String::new();
        for (&name, SourceColumn { number, .. }) in &self.columns {
            let mut text = format!("c{number}");
            if table.fence_column() == Some(name) {
                text = sql.text(Some(self.scope.fence_text));
            } else {
                fields.push(format!("{text} text"));
            }
            let mut value = sql.cast(name, &text);
            // Switching the time zone for each value would take longer than writing the row.
            if table.types.has_time_zone(table.columns[name].type_oid) {
                let base = &sql.base_type(name).name;
                value = format!("case when {IS_IN_UTC} then {text}::{base} else {value} end");
            }
            results += &format!(", {value} as c{number}");
        }
        if fields.is_empty() {
            fields.push("unused text".into());
        }
        let mut functions = format!(
            "pg_catalog.json_to_recordset({json}::json) as ({})",
            fields.join(", ")
        );
        if self.has_gaps() {
            functions += &format!(
                ", pg_catalog.string_to_table({}, ';')",
                sql.parameters.text(members)
            );
            results += ", string_to_table as members";
        }
        format!("select ordinality as n {results} from rows from ({functions}) with ordinality")
    }
}

fn separate(json: &mut Vec<u8>) {
    if !matches!(json.last(), Some(b'[' | b'{')) {
        json.push(b',');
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
