//! Errors of statements on the user's tables. Most of them are the caller's, not the database's.

use sqlx::{AssertSqlSafe, PgConnection};

use super::statement::RowRequest;
use crate::{
    database::DatabaseError,
    store::{RowError, StoreError, postgres::transaction::LOCK_TIMEOUT_MS},
};

const NOT_NULL_VIOLATION: &str = "23502";
pub(super) const UNIQUE_VIOLATION: &str = "23505";
const CHECK_VIOLATION: &str = "23514";
const INSUFFICIENT_PRIVILEGE: &str = "42501";
/// A value for a generated column.
const GENERATED_ALWAYS: &str = "428C9";

pub(super) fn sqlstate(error: &sqlx::Error) -> String {
    let code = error.as_database_error().and_then(|error| error.code());
    code.unwrap_or_default().into_owned()
}

/// Returns the error for the caller. It has the message of Postgres, and never the detail, which can show
/// columns that the caller may not read.
pub(super) fn classify(error: sqlx::Error) -> StoreError {
    let code = sqlstate(&error);
    let message = error.as_database_error().map(|error| error.message().to_owned());
    let (Some(message), Some(class)) = (message, code.get(..2)) else {
        return error.into();
    };
    let row_error = match (class, code.as_str()) {
        // Data exceptions, and limits such as the length of an index entry.
        ("22" | "54", _) | (_, NOT_NULL_VIOLATION | CHECK_VIOLATION | GENERATED_ALWAYS) => {
            RowError::Invalid(message)
        }
        (_, INSUFFICIENT_PRIVILEGE) => RowError::Forbidden(message),
        // The request's own tokens were admitted. So a cascade or a trigger wrote to another protected table.
        ("ZF", _) => RowError::OtherFence(message),
        // A missing table, column or function is not one of fencegate's.
        ("3F" | "42" | "XX", _) => return DatabaseError::Refused(message).into(),
        _ => match DatabaseError::from(error) {
            // Constraints, limits of Citus, and whatever code a trigger raises.
            DatabaseError::Refused(_) => RowError::Constraint(message),
            other => return other.into(),
        },
    };
    row_error.into()
}

/// Like [`classify`], and names the column of a value that does not fit, which Postgres does not. To find it,
/// this rolls the failed transaction back.
pub(super) async fn explain(
    connection: &mut PgConnection,
    request: &RowRequest<'_>,
    error: sqlx::Error,
) -> StoreError {
    let error = classify(error);
    if !matches!(error, StoreError::Row(RowError::Invalid(_))) {
        return error;
    }
    let restart = format!("rollback and chain; set local lock_timeout = {LOCK_TIMEOUT_MS}");
    if sqlx::raw_sql(AssertSqlSafe(restart))
        .execute(&mut *connection)
        .await
        .is_err()
    {
        return error;
    }
    for (column, conversion) in request.conversions() {
        match conversion
            .query()
            .execute(&mut *connection)
            .await
            .map_err(classify)
        {
            Ok(_) => {}
            Err(StoreError::Row(RowError::Invalid(message))) => {
                return RowError::Invalid(format!("column {column:?}: {message:.500}")).into();
            }
            Err(_) => break,
        }
    }
    error
}
