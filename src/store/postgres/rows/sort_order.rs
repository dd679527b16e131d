//! The order of a list, and the position of a row in it.
//!
//! The key ends every order, so no two rows have the same position. A page begins after the position of the last
//! row before it. Unlike an offset, that position does not move when other rows come or go.

use super::builder::{ColumnValue, Scope, StatementBuilder};
use crate::store::{RowError, RowKey, Violation, rows::SortColumn};

/// Begins a value of a position that is not part of the key, to tell the empty text from null.
const VALUE_PREFIX: char = ':';

pub(super) struct SortOrder<'a> {
    scope: Scope<'a>,
    terms: Vec<SortTerm<'a>>,
}

struct SortTerm<'a> {
    name: &'a str,
    is_descending: bool,
    has_nulls_first: bool,
    is_key: bool,
    is_nullable: bool,
}

impl<'a> SortOrder<'a> {
    pub(super) fn new(scope: Scope<'a>, columns: &'a [SortColumn]) -> Result<Self, RowError> {
        let named = columns
            .iter()
            .map(|column| (&column.name, column.is_descending, column.has_nulls_first));
        let key = scope.table.key.iter().map(|name| (name, false, false));
        let mut terms: Vec<SortTerm> = Vec::new();
        for (name, is_descending, has_nulls_first) in named.chain(key) {
            let is_key = scope.table.is_in_key(name);
            let is_nullable = scope.column(name)?.is_nullable && !is_key;
            if terms.iter().all(|term| term.name != name) {
                terms.push(SortTerm {
                    name,
                    is_descending,
                    has_nulls_first,
                    is_key,
                    is_nullable,
                });
            }
        }
        Ok(Self { scope, terms })
    }

    /// Returns the names of the columns of a position.
    pub(super) fn names(&self) -> impl ExactSizeIterator<Item = &'a str> {
        self.terms.iter().map(|term| term.name)
    }

    /// Returns the list of `order by`.
    pub(super) fn clause(&self, sql: &StatementBuilder<'a>) -> String {
        let terms = self.terms.iter().map(|term| {
            let direction = if term.is_descending { "desc" } else { "asc" };
            let nulls = if term.has_nulls_first { "first" } else { "last" };
            format!("t.{} {direction} nulls {nulls}", sql.identifier(term.name))
        });
        terms.collect::<Vec<_>>().join(", ")
    }

    /// Returns the position of the row with these texts, unless its key has a null.
    pub(super) fn position(&self, texts: &[Option<&str>]) -> Option<RowKey> {
        let values = self.terms.iter().zip(texts).map(|(term, text)| match text {
            _ if term.is_key => text.map(str::to_owned),
            Some(text) => Some(format!("{VALUE_PREFIX}{text}")),
            None => Some(String::new()),
        });
        values.collect::<Option<_>>().map(RowKey)
    }

    /// Checks a position, and returns the value of each of its columns.
    pub(super) fn values(&self, position: &RowKey) -> Result<Vec<ColumnValue<'a>>, RowError> {
        let malformed = || {
            let names = self.names().collect::<Vec<_>>().join("/");
            let text = format!("after must be a position in the order {names}: take it from the header Link");
            RowError::Invalid(Violation::new(text))
        };
        if position.values().len() != self.terms.len() {
            return Err(malformed());
        }
        let values = self.terms.iter().zip(position.values()).map(|(term, text)| {
            if term.is_key {
                self.scope.text(term.name, text)
            } else if text.is_empty() {
                Ok(ColumnValue {
                    name: term.name,
                    text: None,
                    is_ambiguous: false,
                })
            } else {
                self.scope
                    .text(term.name, text.strip_prefix(VALUE_PREFIX).ok_or_else(malformed)?)
            }
        });
        values.collect()
    }

    /// Returns the condition that `t` comes after the position with these values.
    pub(super) fn follows(&self, sql: &mut StatementBuilder<'a>, values: &[ColumnValue<'a>]) -> String {
        follows(sql, &self.terms, values)
    }
}

impl SortTerm<'_> {
    /// Returns the operator that holds for later values.
    fn later(&self) -> &'static str {
        if self.is_descending { "<" } else { ">" }
    }
}

fn follows<'a>(sql: &mut StatementBuilder<'a>, terms: &[SortTerm<'a>], values: &[ColumnValue<'a>]) -> String {
    let Some(first) = terms.first() else {
        return "false".into();
    };
    // An index can begin its scan at a row value, but that has one operator for all columns.
    let later = sql.operator(first.name, first.later());
    if terms
        .iter()
        .all(|term| !term.is_nullable && sql.operator(term.name, term.later()) == later)
    {
        let parts = values
            .iter()
            .map(|part| (format!("t.{}", sql.identifier(part.name)), sql.value(part)));
        let (columns, values): (Vec<_>, Vec<_>) = parts.unzip();
        return format!("({}) {later} ({})", columns.join(", "), values.join(", "));
    }
    let rest = follows(sql, &terms[1..], &values[1..]);
    // `is null` would also hold for a composite value whose fields are null.
    let is_null = format!("t.{} is not distinct from null", sql.identifier(first.name));
    if values[0].text.is_none() {
        return if first.has_nulls_first {
            format!("(not {is_null} or {rest})")
        } else {
            format!("({is_null} and {rest})")
        };
    }
    let value = sql.value(&values[0]);
    let is_not_earlier = sql.compare(first.name, &format!("{}=", first.later()), &value);
    let is_later = sql.compare(first.name, first.later(), &value);
    let nulls_follow = first.is_nullable && !first.has_nulls_first;
    format!("({is_not_earlier} and ({is_later} or {rest}) or {nulls_follow} and {is_null})")
}
