//! Fencing tokens in the routes of a user's own axum service. Its error responses are those of the gateway.

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, request::Parts},
    response::{IntoResponse, Response},
};

use super::{
    problem::{ApiError, types::TOKEN_MALFORMED},
    token_header,
};
use crate::{
    error::{Error, RefusalReason},
    fence::{Database, FencedTransaction, Isolation},
    types::{
        name::FenceName,
        token::{Token, TokenError},
    },
};

/// The most tokens in one header. Each may cost a request to the database.
const MAX_TOKENS: usize = 200;

/// An axum extractor for the token in a request's `Fencing-Token` header. Use it in the handlers of your own
/// service.
///
/// The caller holds the lease and renews it. The handler names the fence, and writes in a transaction that
/// only the current holder of that fence can commit.
///
/// ```no_run
/// use axum::extract::{Path, State};
/// use fencegate::{CallerToken, Error};
/// use sqlx::PgPool;
///
/// async fn pay(State(pool): State<PgPool>, Path(id): Path<i32>, token: CallerToken) -> Result<(), Error> {
///     let db = token.guard(&pool, "billing").await?;
///     sqlx::query("update invoice set paid = true where id = $1").bind(id).execute(&db).await?;
///     Ok(())
/// }
/// ```
///
/// A request without a token gets a 428, and a request with a malformed token gets a 400. If the handler
/// returns an [`Error`], the response is a 412 for a stale token, and a 409 for a lease that must be renewed
/// first. All these responses are problem details with the gateway's types. Neither they nor `Debug` show the
/// secret of a token.
#[derive(Debug, Clone)]
pub struct CallerToken {
    /// One token for each fence of the caller's lease. There is at least one.
    tokens: Vec<Token>,
}

impl CallerToken {
    /// Begins a transaction at read committed, and enters the fence with the caller's token. If the header
    /// has several tokens, this uses the one that belongs to the fence.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the caller's token may not write, [`Error::Name`] if the fence's name is
    /// invalid, and [`Error::Database`] if the database fails.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back.
    pub async fn begin<D: Database>(
        &self,
        database: &D,
        fence: &str,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        self.begin_with(database, fence, Isolation::ReadCommitted).await
    }

    /// Like [`CallerToken::begin`], but at the given isolation level.
    ///
    /// # Errors
    /// Returns the same errors as [`CallerToken::begin`].
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back.
    pub async fn begin_with<D: Database>(
        &self,
        database: &D,
        fence: &str,
        isolation: Isolation,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        Ok(self.enter(database, &fence.parse()?, isolation).await?.0)
    }

    /// Checks the caller's token, and returns a guarded pool that can write only while that token is the
    /// fence's current one.
    ///
    /// # Errors
    /// Returns the same errors as [`CallerToken::begin`].
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind. The check's transaction is always rolled back.
    #[cfg(feature = "postgres-base")]
    pub async fn guard(&self, pool: &sqlx::PgPool, fence: &str) -> Result<crate::guard::GuardedPool, Error> {
        let fence = fence.parse()?;
        let (checked, token) = self.enter(pool, &fence, Isolation::ReadCommitted).await?;
        drop(checked);
        Ok(crate::guard::GuardedPool::new(pool, &fence, token))
    }

    /// Begins a transaction, and returns it together with the caller's token for this fence.
    /// A refusal here does not appear in `fencegate rejections`.
    async fn enter<D: Database>(
        &self,
        database: &D,
        fence: &FenceName,
        isolation: Isolation,
    ) -> Result<(FencedTransaction<D::Transaction>, &Token), Error> {
        let (mut token, mut others) = (&self.tokens[0], self.tokens[1..].iter());
        loop {
            let refusal = match FencedTransaction::begin(database, fence, token, isolation).await {
                Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Stale => refusal,
                begun => return Ok((begun?, token)),
            };
            // A token does not name its fence. Only one with the fence's number can be the current one.
            match others.find(|other| Some(other.number()) == refusal.current) {
                Some(other) => token = other,
                None => return Err(Error::Refused(refusal)),
            }
        }
    }

    fn read(headers: &HeaderMap) -> Result<Self, ApiError> {
        let texts = token_header::required(token_header::read_text(headers)?)?.split_ascii_whitespace();
        let tokens: Vec<Token> = texts
            .take(MAX_TOKENS + 1)
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        match tokens.len() {
            0 => Err(TokenError::Empty.into()),
            1..=MAX_TOKENS => Ok(Self { tokens }),
            _ => Err(ApiError::new(
                TOKEN_MALFORMED,
                format!(
                    "the request has more than {MAX_TOKENS} tokens: send only those that the service needs"
                ),
            )),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for CallerToken {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        Self::read(&parts.headers).map_err(|error| error.render(None, None, HeaderMap::new()))
    }
}

/// Responds with problem details, as the gateway does. Error messages of the database go only to the log.
impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut error = ApiError::from(self);
        if let Some(cause) = error.log_cause() {
            tracing::error!(problem = error.problem().name, cause, "request failed");
            // The gateway's advice is about its own log, flags and records.
            error = ApiError::new(*error.problem(), "the log of the service has the cause");
        }
        error.render(None, None, HeaderMap::new())
    }
}
