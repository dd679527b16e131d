//! Keyset pagination: the order of a list, and the position of a row in it.
//!
//! Every order ends with the key's columns, so no two rows have the same position. A page begins after the
//! position of the previous page's last row. Unlike an offset, that position does not move when other rows
//! are inserted or deleted.
//!
//! An index scan cannot start at a condition with `or`, so each page would read all earlier rows again. The
//! rows after a position are therefore split into [`Ranges`], whose conditions have no `or`.

use super::builder::{ColumnValue, Scope, StatementBuilder};
use crate::{
    model::{Filter, Predicate, RowError, RowKey, SortColumn, Violation},
    session::statement::all_of,
};

/// The prefix of each value in a position that is not part of the key. It distinguishes the empty string from
/// null.
const VALUE_PREFIX: char = ':';

/// The maximum number of ranges, because Postgres plans the filters again for each one. Only an order of
/// eight or more columns can exceed it.
const MAX_RANGES: usize = 16;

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

/// A column of the order, and its value in a position.
type Bound<'b, 'a> = (&'b SortTerm<'a>, &'b ColumnValue<'a>);

/// Consecutive parts of a list. A suitable index can read each part in one scan.
pub(super) struct Ranges {
    /// The condition of each range, in the order of the list. There is at least one.
    pub(super) conditions: Vec<String>,
    /// Whether one plan suits all positions.
    pub(super) has_fixed_plan: bool,
}

impl Ranges {
    pub(super) fn whole_list() -> Self {
        Self {
            conditions: vec!["true".into()],
            has_fixed_plan: true,
        }
    }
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
            // The operator has promised that the key of a view is not null.
            let is_nullable = scope.column(name)?.is_nullable && (scope.table.is_writable || !is_key);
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

    /// Returns the SQL that follows `order by`.
    pub(super) fn clause(&self, sql: &StatementBuilder<'a>) -> String {
        let terms = self.terms.iter().map(|term| {
            let direction = if term.is_descending { "desc" } else { "asc" };
            let nulls = if term.has_nulls_first { "first" } else { "last" };
            format!("t.{} {direction} nulls {nulls}", sql.identifier(term.name))
        });
        terms.collect::<Vec<_>>().join(", ")
    }

    /// Returns the position of the row with these values, or `None` if its key contains a null.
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

    /// Returns the ranges of the rows after `position`, in a list with these filters.
    pub(super) fn rows_after(
        &self,
        sql: &mut StatementBuilder<'a>,
        position: &[ColumnValue<'a>],
        filters: &[Filter],
    ) -> Ranges {
        let filters_of = |name| filters.iter().filter(move |filter| filter.column == name);
        // Skip a column that a filter fixes to one value, such as the fence column. It does not affect the
        // order.
        let is_constant = |value: &ColumnValue<'a>| {
            filters_of(value.name).any(|filter| match &filter.predicate {
                Predicate::Compare("=", text) => value.text.as_deref() == Some(text),
                _ => false,
            })
        };
        let bounds = self.terms.iter().zip(position);
        let bounds: Vec<_> = bounds.filter(|(_, value)| !is_constant(value)).collect();
        // Avoid the row comparison if a sort column has a filter. The index scan might start at the filter's
        // value instead of the position.
        let is_filtered = bounds
            .iter()
            .any(|(term, _)| filters_of(term.name).next().is_some());
        if !is_filtered && let Some(ranges) = compare_as_row(sql, &bounds) {
            return ranges;
        }
        compare_by_column(sql, &bounds)
    }
}

impl SortTerm<'_> {
    /// Returns the operator that holds for later values.
    fn later(&self) -> &'static str {
        if self.is_descending { "<" } else { ">" }
    }

    /// Returns the condition that the column is null. `is null` would also hold for a composite value whose
    /// fields are null.
    fn is_null(&self, sql: &StatementBuilder) -> String {
        format!("t.{} is not distinct from null", sql.identifier(self.name))
    }

    /// Returns the condition that selects the column's nulls, if it can have nulls and they sort last.
    fn last_nulls(&self, sql: &StatementBuilder) -> Option<String> {
        (self.is_nullable && !self.has_nulls_first).then(|| self.is_null(sql))
    }
}

/// Compares all columns at once, as in `(due, id) > (5, 7)`. Returns `None` if such a row comparison cannot
/// express the order: it has a single operator for all columns, and does not sort nulls.
fn compare_as_row<'a>(sql: &mut StatementBuilder<'a>, bounds: &[Bound<'_, 'a>]) -> Option<Ranges> {
    let ((first, _), others) = bounds.split_first()?;
    let later = sql.operator(first.name, first.later());
    let fits = |(term, _): &Bound| !term.is_nullable && sql.operator(term.name, term.later()) == later;
    if !others.iter().all(fits) || bounds.iter().any(|(_, value)| value.text.is_none()) {
        return None;
    }
    let columns: Vec<_> = bounds.iter().map(|(term, _)| sql.operand(term.name)).collect();
    // The subqueries hide the values from the planner. It would judge by the first column alone, and sort
    // all rows that are equal in it if few have a later value.
    let values = bounds
        .iter()
        .map(|(_, value)| format!("(select {})", sql.value(value)));
    let values: Vec<_> = values.collect();
    let mut conditions = vec![format!(
        "({}) {later} ({})",
        columns.join(", "),
        values.join(", ")
    )];
    conditions.extend(first.last_nulls(sql));
    Some(Ranges {
        conditions,
        has_fixed_plan: true,
    })
}

/// Compares column by column, with a range for each column in which a row can first differ from the position.
/// For example, the order `due desc, id` gives `due = 5 and id > 7`, and then `due < 5`.
fn compare_by_column<'a>(sql: &mut StatementBuilder<'a>, bounds: &[Bound<'_, 'a>]) -> Ranges {
    let mut conditions = Vec::new();
    let mut equalities = Vec::new();
    for (term, value) in bounds {
        let mut later = Vec::new();
        let equality = if value.text.is_some() {
            let value = sql.value(value);
            later.push(sql.compare(term.name, term.later(), &value));
            later.extend(term.last_nulls(sql));
            sql.compare(term.name, "=", &value)
        } else {
            later.extend(term.has_nulls_first.then(|| format!("not {}", term.is_null(sql))));
            term.is_null(sql)
        };
        let range = |later| all_of(equalities.iter().cloned().chain([later]));
        conditions.splice(..0, later.into_iter().map(range));
        equalities.push(equality);
    }
    if conditions.is_empty() {
        conditions.push("false".into());
    }
    if conditions.len() > MAX_RANGES {
        let nearest: Vec<_> = conditions.drain(..=conditions.len() - MAX_RANGES).collect();
        conditions.insert(0, format!("({})", nearest.join(" or ")));
    }
    Ranges {
        conditions,
        has_fixed_plan: false,
    }
}
