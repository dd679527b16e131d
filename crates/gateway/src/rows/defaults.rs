//! The expressions of defaults and of generated columns. They are not cached, so that no row gets an old one.

use std::collections::HashMap;

use sqlx::FromRow;

use super::builder::Scope;
use crate::session::request_session::RequestSession;

/// The default or generation expression of each column that has one, keyed by the column's name.
pub(super) type Defaults = HashMap<String, ColumnDefault>;

pub(super) struct ColumnDefault {
    pub(super) expression: String,
    /// Whether each evaluation may have another result, as with `nextval`.
    pub(super) is_volatile: bool,
}

pub(super) async fn read(session: &mut RequestSession, scope: Scope<'_>) -> Result<Defaults, sqlx::Error> {
    let query = sqlx::query(include_str!("defaults.sql")).bind(&scope.table.identifier);
    let mut defaults = Defaults::new();
    for row in session.fetch(query).await? {
        let (column, expression, is_volatile) = FromRow::from_row(&row)?;
        defaults.insert(
            column,
            ColumnDefault {
                expression,
                is_volatile,
            },
        );
    }
    Ok(defaults)
}
