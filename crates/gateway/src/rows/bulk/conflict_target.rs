//! The conflict target of a bulk write: the columns by which it finds existing rows, and the unique indexes
//! on those columns.
//!
//! `on_conflict` names only columns. For an index on an expression, such as `lower(email)`, the user has to
//! index a generated column, or write the `insert` in a function.

use std::collections::BTreeSet;

use sqlx::Row;

use crate::{
    rows::catalog::{TableDefinition, UniqueIndex, UniqueIndexKind},
    session::request_session::RequestSession,
};

pub(super) struct ConflictTarget<'a> {
    table: &'a TableDefinition,
    pub columns: &'a [String],
    /// Whether the request has named the columns. Otherwise they are the primary key.
    pub is_named: bool,
    /// The indexes that detect conflicts, which are all of one kind. If there is none, Postgres rejects the
    /// statement.
    indexes: Vec<&'a UniqueIndex>,
}

impl<'a> ConflictTarget<'a> {
    pub(super) fn new(table: &'a TableDefinition, on_conflict: Option<&'a [String]>) -> Self {
        let columns = on_conflict.unwrap_or(&table.key);
        let names: BTreeSet<_> = columns.iter().cloned().collect();
        let indexes = table.unique_indexes.iter().filter(|index| index.columns == names);
        let kind = indexes.clone().map(|index| index.kind).min();
        Self {
            table,
            columns,
            is_named: on_conflict.is_some(),
            indexes: indexes.filter(|index| Some(index.kind) == kind).collect(),
        }
    }

    fn kind(&self) -> Option<UniqueIndexKind> {
        self.indexes.first().map(|index| index.kind)
    }

    pub(super) fn is_partial(&self) -> bool {
        self.kind() == Some(UniqueIndexKind::Partial)
    }

    /// Returns whether Postgres accepts `on conflict do update` for this target.
    pub(super) fn allows_do_update(&self) -> bool {
        !matches!(
            self.kind(),
            Some(UniqueIndexKind::Deferrable | UniqueIndexKind::Temporal)
        )
    }

    /// Returns the SQL that follows `on conflict`. The predicates of partial indexes are read here, and not
    /// with the cached definition, because Postgres locks the table to print them.
    pub(super) async fn clause(&self, session: &mut RequestSession) -> Result<String, sqlx::Error> {
        if self.kind() == Some(UniqueIndexKind::Temporal) {
            return Ok(format!("on constraint {}", self.indexes[0].identifier));
        }
        let columns = self
            .columns
            .iter()
            .map(|name| &*self.table.columns[name].identifier);
        let mut clause = format!("({})", columns.collect::<Vec<_>>().join(", "));
        if self.is_partial() {
            // Postgres uses each index whose predicate is implied by the `where`. So joining all predicates
            // with `and` selects all indexes.
            let predicates = sqlx::query(
                "select coalesce(string_agg('(' || pg_get_expr(indpred, indrelid) || ')', ' and '), 'true')
                   from pg_index where indexrelid = any ($1::oid[])",
            );
            let oids: Vec<_> = self.indexes.iter().map(|index| index.oid).collect();
            for row in session.fetch(predicates.bind(oids)).await? {
                clause += &format!(" where {}", row.try_get::<&str, _>(0)?);
            }
        }
        Ok(clause)
    }
}
