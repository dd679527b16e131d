//! The token of a read, which the statement that reads also checks.
//!
//! `fencegate.refusal` is stable, so it has the statement's snapshot. A snapshot in which the token is
//! current has all writes of older holders. The check takes no lock that a takeover waits for.

use fencegate::{FenceName, internal::types::token::TokenDigest};

use super::{
    builder::{Scope, StatementBuilder},
    classify,
};
use crate::{
    model::StoreError,
    session::{request_session::RequestSession, statement::RequestRejection},
};

/// Begins a read. Returns a condition that its statement must evaluate, even if no row matches. Returns
/// `None` if there is no token, or if this function has already checked it.
pub(super) async fn begin(
    session: &mut RequestSession,
    scope: Scope<'_>,
    token: Option<TokenDigest>,
    sql: &mut StatementBuilder<'_>,
) -> Result<Option<String>, StoreError> {
    session.begin_if_needed().await?;
    let Some(token) = token else {
        return Ok(None);
    };
    // The workers of Citus have no tokens, and snapshots of their own. So the check has to come first.
    if scope.table.has_citus {
        Box::pin(session.check_token(scope.fence, &token)).await?;
        return Ok(None);
    }
    let fence = sql.text(Some(scope.fence.as_str()));
    let hash = sql.parameters.bytes(&token.hash);
    let is_current = format!("(fencegate.refusal({fence}, {hash})).reason is null");
    Ok(Some(RequestRejection::Token.unless(&is_current, "")))
}

/// Ends a read. One that is not plain commits, as it would in psql, because a view may call a function that
/// writes.
///
/// After an error, this checks the token, and returns its refusal, if any, in place of the error. A holder
/// that has lost its lease has to learn that first.
pub(super) async fn finish<T>(
    session: &mut RequestSession,
    fence: &FenceName,
    token: Option<TokenDigest>,
    result: Result<T, StoreError>,
) -> Result<T, StoreError> {
    if result.is_ok() && session.caller().is_some() {
        session.commit(&[]).await.map_err(classify)?;
    }
    if let Some(token) = token
        && result.is_err()
        && Box::pin(session.restart()).await
    {
        Box::pin(session.check_token(fence, &token)).await?;
    }
    result
}
