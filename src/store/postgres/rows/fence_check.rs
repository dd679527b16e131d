//! The check that a request names no fence but its own. One row, many rows, transactions and function calls all
//! use it.
//!
//! It runs in the gateway, because Postgres may evaluate a constraint or an index expression while it plans a
//! statement, before any condition of that statement. A value that passes is replaced by the fence's name, so
//! the user's SQL never sees a caller's own text in a fence column or a fence argument.

use std::collections::BTreeSet;

use sqlx::Row;
use uuid::Uuid;

use super::{
    RowWriter,
    builder::{ColumnValue, Scope, StatementBuilder},
    types::{TypeOid, Types},
};
use crate::{
    name::FenceName,
    store::{
        RowError, Violation,
        postgres::request::statement::{RequestRejection, all_of},
    },
};

/// The bytes that `atttypmod` adds to the length of a `varchar`.
const LENGTH_HEADER: i32 = 4;

/// A type that can name a fence. Each of its values has one text, so no two fences mean the same value.
#[derive(Clone, Copy)]
pub(super) enum FenceType {
    Text,
    Integer { max: i64 },
    Uuid,
}

impl FenceType {
    pub(super) fn of(types: &Types, oid: TypeOid) -> Option<Self> {
        match types.name(oid) {
            "text" | "character varying" => Some(Self::Text),
            "smallint" => Some(Self::Integer { max: i16::MAX.into() }),
            "integer" => Some(Self::Integer { max: i32::MAX.into() }),
            "bigint" => Some(Self::Integer { max: i64::MAX }),
            "uuid" => Some(Self::Uuid),
            _ => None,
        }
    }

    /// Returns whether Postgres prints a value as this name. The error is a sentence without its subject.
    fn prints_as(self, text: &str, name: &str) -> Result<bool, &'static str> {
        match self {
            Self::Text => Ok(text == name),
            Self::Integer { max } => match text.trim_ascii().parse::<i64>() {
                Ok(number) if (-max - 1..=max).contains(&number) => Ok(number.to_string() == name),
                _ => Err("names the fence, which must be an integer that fits its type"),
            },
            Self::Uuid => match Uuid::try_parse(&text.replace(['-', '{', '}'], "")) {
                Ok(uuid) => Ok(uuid.to_string() == name),
                Err(_) => Err("names the fence, which must be a UUID"),
            },
        }
    }
}

/// A fence column or a fence argument.
pub(super) struct FenceField<'a> {
    /// `column` or `argument`.
    pub noun: &'static str,
    pub name: &'a str,
    pub fence_type: FenceType,
    /// `atttypmod` of a column, or -1.
    pub modifier: i32,
}

impl FenceField<'_> {
    /// Checks that a value names the request's fence, and returns the text to send in its place.
    pub(super) fn check<'f>(&self, text: Option<&str>, fence: &'f FenceName) -> Result<&'f str, RowError> {
        let violation = |reason| Violation::of_named(self.noun, self.name, reason);
        let fence = fence.as_str();
        let is_own = text.map_or(Ok(false), |text| self.fence_type.prints_as(text, fence));
        if !is_own.map_err(|reason| RowError::Invalid(violation(reason)))? {
            return Err(RowError::OtherFence(violation(
                "must be the fence of the path, in the spelling of its type: leave it out, and check the \
                 fence's name",
            )));
        }
        // A `varchar` drops spaces that do not fit, and what remains is the name of another fence.
        let max_length = usize::try_from(self.modifier - LENGTH_HEADER);
        if max_length.is_ok_and(|max_length| fence.chars().count() > max_length) {
            return Err(RowError::Invalid(violation("is too short for the fence's name")));
        }
        Ok(fence)
    }
}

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
