//! Fenced sessions in Postgres. A session that has entered a fence is registered in the database, so the next
//! holder terminates it, also between its transactions. That requires a direct connection.

use sqlx::{PgConnection, Row};

use super::refusal_of;
use crate::{
    database::postgres::require_revision,
    error::{Error, RefusalReason},
    fence::claim::Claims,
};

/// Enters the fences with this session. With `is_prepared`, the statement stays in the connection's cache.
///
/// # Errors
/// [`Error::Refused`] if a token may not write. After any error the caller must close the connection, which
/// may have entered some of the fences.
pub(crate) async fn enter(
    connection: &mut PgConnection,
    claims: &Claims,
    is_prepared: bool,
) -> Result<(), Error> {
    for (fence, token) in claims.tokens() {
        let enter = sqlx::query("select fencegate.enter_session($1, $2), fencegate.revision()");
        let enter = enter
            .persistent(is_prepared)
            .bind(fence.as_str())
            .bind(token.expose());
        match enter.fetch_one(&mut *connection).await {
            Ok(row) => require_revision(row.try_get(1)?)?,
            Err(error) if is_refusal(&error) => {
                return Err(refusal_of(connection, fence, &token.digest()).await?);
            }
            Err(error) => return Err(Error::Database(error.into())),
        }
    }
    Ok(())
}

fn is_refusal(error: &sqlx::Error) -> bool {
    let mut reasons = RefusalReason::ALL.into_iter();
    reasons.any(|reason| reason.facts().sqlstate.matches(error))
}

/// Leaves the fences that [`enter`] has entered.
pub(crate) async fn leave(connection: &mut PgConnection, claims: &Claims) -> sqlx::Result<()> {
    for (fence, token) in claims.tokens() {
        let leave = sqlx::query("select fencegate.leave_session($1, $2)");
        let leave = leave.bind(fence.as_str()).bind(token.expose());
        leave.execute(&mut *connection).await?;
    }
    Ok(())
}
