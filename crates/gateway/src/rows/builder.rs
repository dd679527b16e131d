//! Builds the SQL fragments of statements on a user's table. In all fragments, `t` is a row of that table.

use std::{borrow::Cow, collections::BTreeSet, fmt};

use fencegate::FenceName;
use serde_json::value::RawValue;

use super::{
    catalog::{Column, TableDefinition},
    types::{Shape, Type},
};
use crate::{
    model::{RowError, RowKey, RowOperation, TableFence, Violation},
    session::statement::{Parameters, RequestRejection, Statement, all_of, constant},
};

macro_rules! is_in_utc {
    () => {
        "current_setting('timezone') = any ('{UTC,Etc/UTC,GMT,Etc/GMT}')"
    };
}

macro_rules! has_json_settings {
    () => {
        concat!(
            is_in_utc!(),
            " and current_setting('datestyle') ^@ 'ISO' and current_setting('extra_float_digits')::int > 0"
        )
    };
}

macro_rules! row_json {
    () => {
        concat!(
            "case when ",
            has_json_settings!(),
            " then pg_catalog.to_json(t.*)::text else fencegate.row_json(t.*) end"
        )
    };
}

/// The condition that the session's time zone is UTC, under one of its usual names.
pub(super) const IS_IN_UTC: &str = is_in_utc!();

/// The condition that the session already has the settings to which the functions in `sql/rows` switch. If
/// so, a statement can skip those functions, whose switch costs more than their work. Each statement must
/// check this itself, because the user's SQL can change the settings.
pub(super) const HAS_JSON_SETTINGS: &str = has_json_settings!();

/// The JSON of the row `t`.
pub(super) const ROW_JSON: &str = row_json!();

/// The version of the row `t`.
pub(super) const ROW_VERSION: &str = concat!("fencegate.row_version(", row_json!(), ")");

/// The rows of one table under one fence.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) table: &'a TableDefinition,
    /// The text that these rows have in the fence column: the fence without its prefix.
    pub(super) fence_text: &'a str,
}

/// A value for a column, in Postgres' text format.
#[derive(Clone)]
pub(super) struct ColumnValue<'a> {
    pub(super) name: &'a str,
    pub(super) text: Option<Cow<'a, str>>,
    /// Whether different stored values can have this same JSON. For example, SQL's null and JSON's null in
    /// `jsonb` both read as `null`. Other cases are white space in `json`, and an array whose subscripts do
    /// not start at 1.
    pub(super) is_ambiguous: bool,
}

impl<'a> Scope<'a> {
    pub(super) fn new(table: &'a TableDefinition, fence: &'a FenceName) -> Result<Self, RowError> {
        if matches!(&table.fence, TableFence::Fixed(own) if own != fence) {
            let text = format!("fence {fence} does not guard this table: use the table's own fence");
            return Err(RowError::OtherFence(Violation::new(text)));
        }
        let fence_text = match table.fence_field() {
            Some(field) => field.text_of(fence)?,
            None => fence.as_str(),
        };
        Ok(Self { table, fence_text })
    }

    pub(super) fn writable(table: &'a TableDefinition, fence: &'a FenceName) -> Result<Self, RowError> {
        let scope = Self::new(table, fence)?;
        table.is_writable.then_some(scope).ok_or(RowError::ReadOnly)
    }

    /// Looks up a column that the request has named. Fails if it does not exist.
    pub(super) fn column(self, name: &str) -> Result<&'a Column, RowError> {
        self.table.columns.get(name).ok_or_else(|| unknown_column(name))
    }

    /// Returns whether the type is `json`, which keeps its input text, and the statement can compare such
    /// texts. On Citus it cannot.
    fn compares_json_texts(self, base: &Type) -> bool {
        base.name == "json" && !self.table.has_citus
    }

    /// Validates and converts a value from a request's body. A value for the fence column must name the
    /// request's fence.
    pub(super) fn value(self, name: &str, json: &'a RawValue) -> Result<ColumnValue<'a>, RowError> {
        let column = self.table.columns.get_key_value(name);
        let (name, column) = column.ok_or_else(|| unknown_column(name))?;
        let (types, oid) = (&self.table.types, column.type_oid);
        let text = types.text(oid, json);
        let text = text.map_err(|reason| RowError::Invalid(Violation::of_column(name, &reason)))?;
        if self.table.fence_column() == Some(name) {
            return self.own_fence(name, text.as_deref());
        }
        let is_ambiguous = match types.base(oid).shape {
            Shape::Json => text.is_none() || self.compares_json_texts(types.base(oid)),
            // Citus cannot evaluate the comparison that an ambiguous value of these types needs.
            Shape::Array(..) | Shape::Composite(_) if !self.table.has_citus => {
                json.get().starts_with(['[', '{'])
            }
            _ => false,
        };
        Ok(ColumnValue {
            name,
            text,
            is_ambiguous,
        })
    }

    /// Validates a value that is given as text, such as a part of a key or the value of a filter.
    pub(super) fn text(self, name: &'a str, text: &str) -> Result<ColumnValue<'a>, RowError> {
        let checked = self.table.types.check(self.column(name)?.type_oid, text);
        checked.map_err(|reason| RowError::Invalid(Violation::of_column(name, &reason)))?;
        Ok(ColumnValue {
            name,
            text: Some(text.to_owned().into()),
            is_ambiguous: false,
        })
    }

    /// Splits a composite key that has arrived as a single value. A client that is generated from the OpenAPI
    /// description percent-encodes the whole key, including its slashes.
    pub(super) fn split_key(self, key: &RowKey) -> Option<RowKey> {
        match key.values() {
            [whole] if self.table.key.len() > 1 => whole.parse().ok(),
            _ => None,
        }
    }

    /// Normalizes the JSON numbers in an operation's key, so that `9.0` becomes `9` for an integer column.
    /// Returns `None` if no value needs that.
    pub(super) fn integer_key(self, operation: &RowOperation) -> Option<RowKey> {
        let key = operation.change.key()?;
        let mut integer_key = None;
        for (index, (name, is_number)) in self.table.key.iter().zip(&operation.key_is_number).enumerate() {
            let oid = self.column(name).ok()?.type_oid;
            if *is_number && let Some(text) = self.table.types.integer_text(oid, &key.values()[index]) {
                integer_key.get_or_insert_with(|| key.clone()).0[index] = text;
            }
        }
        integer_key
    }

    /// Checks a key, and returns the value of each of its columns.
    pub(super) fn key(self, key: &RowKey) -> Result<Vec<ColumnValue<'a>>, RowError> {
        let split = self.split_key(key);
        let key = split.as_ref().unwrap_or(key);
        if key.values().len() != self.table.key.len() {
            return Err(RowError::Invalid(Violation::new(format!(
                "the table's key is {}: give one value for each column, and write a slash in a path's value \
                 as %2F",
                self.table.key.join("/")
            ))));
        }
        let values = self.table.key.iter().zip(key.values());
        values.map(|(name, text)| self.text(name, text)).collect()
    }

    /// Like [`Scope::key`], to find a row under the fence. If the key names another fence, that part of it is
    /// null, and matches no row.
    pub(super) fn own_key(self, key: &RowKey) -> Result<Vec<ColumnValue<'a>>, RowError> {
        let mut key = self.key(key)?;
        let fence_column = self.table.fence_column();
        if let Some(part) = key.iter_mut().find(|part| Some(part.name) == fence_column) {
            part.text = match self.own_fence(part.name, part.text.as_deref()) {
                Ok(fence) => fence.text,
                Err(RowError::OtherFence(_)) => None,
                Err(error) => return Err(error),
            };
        }
        Ok(key)
    }

    /// Checks that `text`, a value for the fence column, names the request's fence. Returns the fence's own
    /// spelling of that value.
    pub(super) fn own_fence(self, name: &'a str, text: Option<&str>) -> Result<ColumnValue<'a>, RowError> {
        if let Some(field) = self.table.fence_field() {
            field.check(text, self.fence_text)?;
        }
        Ok(ColumnValue {
            name,
            text: Some(self.fence_text.into()),
            is_ambiguous: false,
        })
    }

    /// Returns the value that a new row gets in the fence column. Returns `None` if the table has no fence
    /// column, or generates it.
    pub(super) fn fence_value(self) -> Option<ColumnValue<'a>> {
        let name = self.table.fence_column()?;
        (!self.table.columns[name].is_generated).then(|| ColumnValue {
            name,
            text: Some(self.fence_text.into()),
            is_ambiguous: false,
        })
    }
}

fn unknown_column(name: &str) -> RowError {
    RowError::Invalid(Violation::of_column(name, "does not exist in the table"))
}

/// Builds the fragments of one statement, and collects their parameters.
pub(super) struct StatementBuilder<'a> {
    scope: Scope<'a>,
    pub(super) parameters: Parameters,
    /// The columns whose cached types the statement relies on.
    cast_columns: BTreeSet<&'a str>,
}

impl<'a> StatementBuilder<'a> {
    pub(super) fn new(scope: Scope<'a>) -> Self {
        Self {
            scope,
            parameters: Parameters::default(),
            cast_columns: BTreeSet::new(),
        }
    }

    /// Returns a builder for expressions without parameters.
    pub(super) fn with_literals(scope: Scope<'a>) -> Self {
        Self {
            parameters: Parameters::literals(),
            ..Self::new(scope)
        }
    }

    /// Returns a builder for the statement of a batch, in which `r.n` is the number of a write.
    pub(super) fn with_elements(scope: Scope<'a>) -> Self {
        Self {
            parameters: Parameters::elements(),
            ..Self::new(scope)
        }
    }

    pub(super) fn finish(self, sql: impl fmt::Display) -> Statement {
        self.parameters.finish(sql)
    }

    /// Returns an expression of type `text`.
    pub(super) fn text(&mut self, text: Option<&str>) -> String {
        self.parameters.text(text.map(str::to_owned))
    }

    /// Returns the name of a column, quoted for SQL.
    pub(super) fn identifier(&self, name: &str) -> &'a str {
        &self.scope.table.columns[name].identifier
    }

    pub(super) fn base_type(&self, name: &str) -> &'a Type {
        self.scope
            .table
            .types
            .base(self.scope.table.columns[name].type_oid)
    }

    /// Returns a null that has the column's current type and collation.
    pub(super) fn null_of(&self, name: &str) -> &'a str {
        &self.scope.table.columns[name].sql.null
    }

    /// Casts an expression of type `text` to the column's type.
    pub(super) fn cast(&mut self, name: &'a str, text: &str) -> String {
        self.cast_columns.insert(name);
        let column = &self.scope.table.columns[name];
        self.scope
            .table
            .types
            .cast(column.type_oid, column.modifier, text)
    }

    /// Returns a value as a constant of the column's type. Unlike a cast of a parameter, a constant can match
    /// a partial index. The text must mean the same in any time zone.
    pub(super) fn constant(&mut self, name: &'a str, text: &str) -> String {
        self.cast_columns.insert(name);
        format!("{}::{}", constant(text), self.base_type(name).name)
    }

    /// Returns the expression of a value.
    pub(super) fn value(&mut self, value: &ColumnValue<'a>) -> String {
        let text = self.text(value.text.as_deref());
        self.cast(value.name, &text)
    }

    /// Returns the SQL for an operator such as `=`, with the schema and name that the column's index uses.
    pub(super) fn operator(&self, name: &str, operator: &str) -> String {
        self.base_type(name).operator(operator)
    }

    /// Returns a column of `t`, cast if its operators need that.
    pub(super) fn operand(&self, name: &str) -> &'a str {
        &self.scope.table.columns[name].sql.operand
    }

    /// Returns the comparison of a column of `t` with an expression.
    pub(super) fn compare(&self, name: &str, operator: &str, value: &str) -> String {
        [self.operand(name), &self.operator(name, operator), value].join(" ")
    }

    /// Returns the condition that `t` has this key.
    pub(super) fn has_key(&mut self, key: &[ColumnValue<'a>]) -> String {
        let conditions = key.iter().map(|part| {
            let column = &self.scope.table.columns[part.name].sql;
            [column.operand.as_str(), &column.equals, &self.value(part)].join(" ")
        });
        all_of(conditions)
    }

    /// Returns the condition that `t` is under the fence.
    pub(super) fn is_own(&mut self) -> String {
        match self.scope.table.fence_column() {
            Some(name) => self.is_fence(format_args!("t.{}", self.identifier(name))),
            None => "true".into(),
        }
    }

    /// Returns the condition that a value names the fence. It compares bytes: `7` and `07` are two fences.
    pub(super) fn is_fence(&mut self, value: impl fmt::Display) -> String {
        let fence = self.text(Some(self.scope.fence_text));
        format!(r#"({value})::text collate "C" = {fence}"#)
    }

    /// Returns a condition that rejects the request unless `t` is under the fence.
    pub(super) fn require_own(&mut self) -> String {
        match self.scope.table.fence_column() {
            Some(_) => RequestRejection::OtherFence.unless(&self.is_own(), ""),
            None => "true".into(),
        }
    }

    /// Returns a condition that rejects the request if a column has another type than its casts assume. A
    /// cast to the old type could round the value. It also rejects the request if a plain table has got a
    /// policy, which would hide its rows. Call it after the last cast.
    pub(super) fn require_cached_types(&self) -> String {
        let columns = self
            .cast_columns
            .iter()
            .map(|name| &self.scope.table.columns[*name]);
        let types = columns.map(|column| &column.sql.has_cached_type);
        let conditions = all_of(types.chain(&self.scope.table.sql.has_no_policy));
        RequestRejection::AlteredTable.unless(&conditions, "")
    }

    /// Returns the expression that an update assigns to a column. If the value is ambiguous, and the stored
    /// value has the same JSON, the column keeps the stored value. So a client that writes back a row as it
    /// has read it changes nothing.
    pub(super) fn new_value(&self, name: &str, value: &str, is_ambiguous: bool) -> String {
        let (column, base) = (self.identifier(name), self.base_type(name));
        let reads_the_same = match base.shape {
            _ if !is_ambiguous => return value.to_owned(),
            Shape::Json if self.scope.compares_json_texts(base) => {
                format!("fencegate.is_same_json(t.{column}, coalesce({value}, 'null'::json))")
            }
            Shape::Json => format!(
                "{value} is null and pg_catalog.{}_typeof(t.{column}) = 'null'",
                base.name
            ),
            _ => format!("pg_catalog.to_jsonb(t.{column})::text = pg_catalog.to_jsonb({value})::text"),
        };
        format!("case when {reads_the_same} then t.{column} else {value} end")
    }
}

/// Wraps the expression `text`, so that it rejects the request if its value is longer than `max_length`
/// bytes.
pub(super) fn at_most(max_length: usize, text: &str) -> String {
    let fits = format!("coalesce(pg_catalog.octet_length(result.text), 0) <= {max_length}");
    let fits = RequestRejection::TooLong.unless(&fits, &max_length.to_string());
    format!("(select result.text from (select {text} as text offset 0) result where {fits})")
}
