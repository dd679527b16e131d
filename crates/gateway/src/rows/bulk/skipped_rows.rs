//! The check of the rows that `ignore-duplicates` skips, if their fence is not known before the write.
//!
//! A skipped row has run its `before insert` triggers, which may have given it another fence, and may have
//! written for that fence. `on conflict do nothing` hides such a row, but the `where` of
//! `on conflict do update` can see it. So the statement uses `do update`, with a condition that checks the
//! row and is never true. Where `do update` is not possible, a skipped row fails the write.
//!
//! As a side effect, `do update` locks each existing row, and fires `after update` statement triggers.

use sqlx::Row;

use super::Bulk;
use crate::session::request_session::RequestSession;

/// Makes the statement fail unless it has either inserted or checked each row.
pub(super) struct SkipCheck<'a> {
    /// A column that a row lacks, and from which the fence is generated. The error names it.
    pub missing_input: &'a str,
    /// A quoted column for the `set` list. It is `None` if the statement cannot use `do update`.
    pub updatable_column: Option<String>,
}

impl<'a> SkipCheck<'a> {
    /// Reads the table's triggers, and returns `None` if no trigger sees a skipped row. The result is not
    /// cached, so that a new trigger is never missed.
    pub(super) async fn read(
        session: &mut RequestSession,
        bulk: &Bulk<'a>,
        missing_input: &'a str,
    ) -> Result<Option<Self>, sqlx::Error> {
        let table = bulk.scope.table;
        let query = sqlx::query(include_str!("skipped_rows.sql")).bind(&table.identifier);
        let Some(row) = session.fetch(query).await?.pop() else {
            return Ok(None);
        };
        let column: Option<String> = row.try_get(0)?;
        // The workers of Citus cannot count the checked rows in a setting of this session.
        let allows_do_update = bulk.target.allows_do_update() && !table.has_citus;
        Ok(Some(Self {
            missing_input,
            updatable_column: column.filter(|_| allows_do_update),
        }))
    }
}
