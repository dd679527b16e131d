//! Errors of statements on the user's tables. Most of them are the caller's, not the database's.

use fencegate::{
    DatabaseError,
    internal::database::{SqlClass, SqlState, postgres::is_from_foreign_server},
};
use sqlx::postgres::PgDatabaseError;

use super::{
    builder::{ColumnValue, Scope, StatementBuilder},
    types::Shape,
};
use crate::{
    model::{RowError, RowKey, StoreError, Version, Violation},
    session::{
        outdated_plans::is_outdated_plan,
        request_session::RequestSession,
        statement::{RequestRejection, Statement, classify_own},
    },
};

/// The server's function that reports the errors of PL/pgSQL's `raise`.
const RAISE_ROUTINE: &str = "exec_stmt_raise";

/// The server's function that reports a row without a partition. Check constraints have the same code.
const PARTITION_ROUTINE: &str = "ExecFindPartition";

/// The server's file that reports an unknown setting. Other missing objects have the same code.
const SETTINGS_FILE: &str = "guc.c";

fn of_postgres(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}

fn sqlstate(error: &sqlx::Error) -> Option<&str> {
    of_postgres(error).map(PgDatabaseError::code)
}

/// Converts an error of Postgres into a [`Violation`]. It keeps the message but never the detail, which can
/// show columns that the caller may not read.
pub(super) fn violation(error: &sqlx::Error) -> Option<Box<Violation>> {
    let error = of_postgres(error)?;
    Some(Box::new(Violation {
        message: format!("{:.2000}", error.message()),
        column: error.column().map(str::to_owned),
        constraint: error.constraint().map(str::to_owned),
        sqlstate: Some(error.code().to_owned()),
    }))
}

/// Returns whether a row may be at fault, and not the server or a lock.
pub(super) fn is_about_values(error: &sqlx::Error) -> bool {
    SqlClass::of(error).is_some_and(|class| !class.is_transient())
}

/// Returns whether two statements have failed for the same reason.
pub(super) fn is_same(one: &sqlx::Error, other: &sqlx::Error) -> bool {
    // For these, the detail is the whole row, whose defaults may differ each time.
    let shows_row = SqlState::NotNullViolation.matches(one) || SqlState::CheckViolation.matches(one);
    let (Some(one), Some(other)) = (of_postgres(one), of_postgres(other)) else {
        return false;
    };
    one.code() == other.code()
        && one.message() == other.message()
        && (shows_row || one.detail() == other.detail())
}

/// Returns whether a trigger or a function has raised the error, and it is no `RequestRejection`.
pub(super) fn is_raised(error: &sqlx::Error) -> bool {
    RequestRejection::of(error).is_none()
        && of_postgres(error).is_some_and(|error| error.routine() == Some(RAISE_ROUTINE))
}

/// Returns whether a subquery of the statement itself, and not of a function, has found a second row.
pub(super) fn is_second_row(error: &sqlx::Error) -> bool {
    SqlState::CardinalityViolation.matches(error)
        && of_postgres(error).is_some_and(|error| error.r#where().is_none())
}

/// Returns whether a sequence has run out, or no partition takes the row.
fn is_exhausted(error: &sqlx::Error) -> bool {
    match SqlState::of(error) {
        Some(SqlState::SequenceLimitExceeded) => !is_raised(error),
        Some(SqlState::CheckViolation) => {
            of_postgres(error).and_then(PgDatabaseError::routine) == Some(PARTITION_ROUTINE)
        }
        _ => false,
    }
}

/// Returns the error for the caller.
pub(super) fn classify(error: sqlx::Error) -> StoreError {
    if let Some((rejection, subject)) = RequestRejection::of(&error) {
        return of_rejection(rejection, subject).map_or_else(|| classify_own(error), StoreError::from);
    }
    let (Some(class), Some(violation)) = (SqlClass::of(&error), violation(&error)) else {
        return error.into();
    };
    let row_error = match (class, SqlState::of(&error)) {
        _ if is_exhausted(&error) => RowError::Exhausted(violation),
        (SqlClass::Data | SqlClass::ProgramLimit, _)
        | (_, Some(SqlState::NotNullViolation | SqlState::CheckViolation))
        | (_, Some(SqlState::GeneratedAlways | SqlState::InvalidColumnReference)) => {
            RowError::Invalid(violation)
        }
        (_, Some(SqlState::InsufficientPrivilege)) => RowError::Forbidden(violation),
        // The request's own tokens were admitted. So a cascade or a trigger wrote to another protected table.
        (SqlClass::Fencegate, _) => RowError::OtherFence(violation),
        // Whatever a trigger or a function raises is meant for the caller, unless it asks for a retry.
        _ if is_raised(&error) && class != SqlClass::TransactionRollback => RowError::Constraint(violation),
        // These have the codes of an outage, but the database is healthy.
        (_, Some(SqlState::ConfigurationLimitExceeded)) => RowError::Constraint(violation),
        (_, code)
            if class.is_outage()
                && code != Some(SqlState::QueryCancelled)
                && is_from_foreign_server(&error) =>
        {
            RowError::Constraint(violation)
        }
        (_, Some(SqlState::UndefinedObject))
            if of_postgres(&error).and_then(PgDatabaseError::file) == Some(SETTINGS_FILE) =>
        {
            RowError::UnknownSetting(violation.message)
        }
        // A missing table, column or function is not one of fencegate's.
        (SqlClass::SchemaName | SqlClass::SyntaxOrAccess | SqlClass::Internal, _) => {
            return DatabaseError::Refused(violation.message).into();
        }
        _ => match StoreError::from(error) {
            // Constraints, and limits of Citus.
            StoreError::Database(DatabaseError::Refused(_)) => RowError::Constraint(violation),
            other => return other,
        },
    };
    row_error.into()
}

/// Returns the error for a result that cannot be parsed. The statement may have been committed, so the error
/// must not say that nothing was written.
pub(super) fn malformed_result() -> StoreError {
    StoreError::Unconfirmed("its result is malformed".into())
}

fn of_rejection(rejection: RequestRejection, subject: Vec<String>) -> Option<RowError> {
    let first = subject.first().map_or("", String::as_str);
    let of_column = |reason| RowError::Invalid(Violation::of_column(first, reason));
    Some(match rejection {
        RequestRejection::Token | RequestRejection::KeyInUse => return None,
        RequestRejection::AlteredTable => {
            RowError::Invalid(Violation::new("the table has just been altered: try again"))
        }
        RequestRejection::Skipped => RowError::Skipped,
        RequestRejection::OtherFence => RowError::OtherFence(Violation::new(
            "the row would leave its fence: its fence column must still name the request's fence after the \
             table's triggers have run",
        )),
        RequestRejection::Incomplete => RowError::Constraint(Violation::new(
            "a row was skipped: a trigger or a policy has left it out or changed its key, or its key is in use \
             under a different fence",
        )),
        RequestRejection::Absent => RowError::Absent,
        RequestRejection::Unmet => RowError::Condition {
            current: first.parse().ok().map(Version),
        },
        RequestRejection::RepeatedKey => {
            RowError::Constraint(Violation::new("several rows have the same key"))
        }
        RequestRejection::KeyInBody => {
            of_column("differs from the row's key, which cannot change: leave it out")
        }
        RequestRejection::Generated => {
            of_column("is generated, and has another value in the row: leave it out")
        }
        RequestRejection::IdentityOfNewRow => of_column(
            "is generated, and the fence has no row to update: check the key, or leave the column out to insert \
             a row",
        ),
        RequestRejection::MissingFenceInput => of_column(
            "is missing, and the row's fence is generated from it. Postgres has skipped a row without showing \
             its fence: send the column",
        ),
        RequestRejection::TooLong => RowError::TooLong(first.parse().unwrap_or_default()),
        RequestRejection::StoredKey => RowError::Invalid(Violation::new(format!(
            "the table would store the key {first} as {}: write that in the path",
            RowKey(subject.get(1..).unwrap_or_default().to_vec())
        ))),
    })
}

/// Like [`classify`], and names the column of a value that does not fit, which Postgres does not.
pub(super) async fn explain<'a>(
    session: &mut RequestSession,
    scope: Scope<'a>,
    values: Vec<&ColumnValue<'a>>,
    error: sqlx::Error,
) -> StoreError {
    let conversions = values
        .into_iter()
        .map(|value| (value.name, conversion(scope, value)));
    explain_by(session, "column", conversions.collect(), error).await
}

/// Like `classify`. If a value may be at fault, also rolls the failed transaction back, and names the first
/// conversion that fails with the same SQLSTATE.
pub(super) async fn explain_by(
    session: &mut RequestSession,
    noun: &str,
    conversions: Vec<(&str, Statement)>,
    error: sqlx::Error,
) -> StoreError {
    // During a migration, a conversion can fail with the code of an outdated plan, although its value fits.
    let violation =
        violation(&error).filter(|_| RequestRejection::of(&error).is_none() && !is_outdated_plan(&error));
    let error = classify(error);
    // The input functions of extensions report a malformed value with any code.
    let may_be_of_value = matches!(
        error,
        StoreError::Row(RowError::Invalid(_)) | StoreError::Database(DatabaseError::Refused(_))
    );
    let Some(mut violation) = violation.filter(|_| may_be_of_value) else {
        return error;
    };
    if !session.restart().await {
        return error;
    }
    for (name, conversion) in conversions {
        match session.fetch(conversion.query()).await {
            Ok(_) => {}
            Err(failure) if sqlstate(&failure) == violation.sqlstate.as_deref() => {
                violation.message = format!("{noun} {name:?}: {:.500}", violation.message);
                violation.column = Some(name.to_owned());
                return RowError::Invalid(violation).into();
            }
            Err(_) if session.restart().await => {}
            Err(_) => break,
        }
    }
    error
}

/// Returns a statement that fails if a value does not fit its column, and changes nothing.
fn conversion<'a>(scope: Scope<'a>, value: &ColumnValue<'a>) -> Statement {
    let mut sql = StatementBuilder::new(scope);
    let (table, column) = (&scope.table.identifier, &scope.table.columns[value.name]);
    let json = match (&value.text, &scope.table.types.base(column.type_oid).shape) {
        (Some(json), Shape::Json) => json.to_string(),
        (text, _) => serde_json::json!(text).to_string(),
    };
    let object = sql
        .parameters
        .text(format!("{{{}:{json}}}", serde_json::json!(value.name)));
    let cast = sql.value(value);
    // This function applies the column's length and domain. It starts from a row of nulls, because otherwise
    // it would check the domains of all columns.
    sql.finish(format!(
        "select {cast} is null, pg_catalog.json_populate_record(row((null::{table}).*)::{table}, {object}::json) is null"
    ))
}
