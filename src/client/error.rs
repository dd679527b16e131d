//! Errors of the client.

use super::ProblemDetails;
use crate::{error::RefusalReason, lease::Skip};

impl ProblemDetails {
    /// Returns the problem type without its prefix, for example `token-stale`.
    pub fn name(&self) -> &str {
        self.problem_type
            .rsplit([':', '/'])
            .next()
            .unwrap_or(&self.problem_type)
    }
}

/// The error of a [`Client`](super::Client)'s request.
///
/// Use the methods to decide what to do next, for example [`is_refused`](Self::is_refused),
/// [`is_retryable`](Self::is_retryable) and [`is_outcome_unknown`](Self::is_outcome_unknown).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The gateway's URL is invalid.
    #[error("the URL of the gateway cannot be used: {0} (expected a URL such as http://127.0.0.1:7411)")]
    Url(String),
    /// The API key, the JWT or a certificate is invalid, or could not be loaded.
    #[error("the credentials for the gateway cannot be used: {0}")]
    Credentials(String),
    /// An argument is invalid, such as a content type with a line break, or the caller already holds the
    /// fence that it tries to acquire. The request was not sent.
    #[error("the request is invalid, and was not sent: {0}")]
    Request(String),
    /// The client could not connect to the gateway. The request was not sent.
    #[error("the gateway at {gateway} cannot be reached: {detail}")]
    Unreachable {
        /// The URL of the gateway.
        gateway: String,
        /// Why the connection failed.
        detail: String,
    },
    /// The connection broke or timed out before the response arrived, or a proxy responded in place of the
    /// gateway. A write may or may not have happened.
    #[error("the gateway at {gateway} did not answer: {detail}")]
    NoAnswer {
        /// The URL of the gateway.
        gateway: String,
        /// Why there was no response.
        detail: String,
    },
    /// The gateway responded with an error. [`ProblemDetails::name`] tells which one.
    #[error("{} ({})", .0.detail, .0.name())]
    Problem(Box<ProblemDetails>),
    /// The lease has ended. Acquire the fence again to get a new token.
    #[error("the lease is over: acquire the fence again, which gives a new token")]
    LeaseLost,
    /// A scheduled run has failed, for example because it did not commit `complete`, or left a transaction
    /// open. Its scheduled time is still due.
    #[error("{0}")]
    RunFailed(String),
    /// The client could not find out from the gateway whether a scheduled run has succeeded.
    #[error("{0}")]
    VerdictUnknown(String),
    /// The client cannot parse the response, or the JSON does not fit the type that you asked for. A write
    /// may or may not have happened.
    #[error("the response is not what the client expects from a fencegate gateway: {0}")]
    Unexpected(String),
}

impl ClientError {
    /// Returns the gateway's problem details if this is a [`ClientError::Problem`].
    pub fn problem(&self) -> Option<&ProblemDetails> {
        match self {
            Self::Problem(problem) => Some(problem),
            _ => None,
        }
    }

    /// Returns whether the token was refused because it is not the fence's current token. It will never write
    /// again.
    pub fn is_stale(&self) -> bool {
        self.refusal_reason() == Some(RefusalReason::Stale)
    }

    /// Returns whether the token was refused. Either it [is stale](Self::is_stale), or its lease has not been
    /// renewed since the database restarted.
    pub fn is_refused(&self) -> bool {
        self.refusal_reason().is_some()
    }

    pub(super) fn refusal_reason(&self) -> Option<RefusalReason> {
        let mut reasons = RefusalReason::ALL.into_iter();
        reasons.find(|reason| self.is_problem(&format!("token-{}", reason.as_str())))
    }

    /// Returns whether the lease has ended, or its token is stale. You must then acquire the fence again, and
    /// reread the data that you are going to change.
    pub fn needs_new_lease(&self) -> bool {
        self.is_lost() || self.is_stale()
    }

    /// Returns whether the lease has ended, so that a renewal is pointless. This is false for a request that
    /// was refused because its token is stale.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::LeaseLost) || self.is_problem("lease-lost")
    }

    /// Returns whether an acquisition failed because the fence was still held or reserved when the wait
    /// ended. This is also true for a [skipped run](Self::skip).
    pub fn is_held(&self) -> bool {
        self.is_problem("lock-held")
    }

    /// Returns whether a transaction was rolled back because an earlier one had completed its run.
    pub fn is_already_completed(&self) -> bool {
        self.is_problem("already-completed")
    }

    /// Returns why a run was skipped, if an acquisition with `once` or `once_for` failed for that reason.
    pub fn skip(&self) -> Option<Skip> {
        let problem = self.problem()?;
        Some(Skip {
            reason: problem.skip_reason?,
            detail: problem.detail.clone(),
            holder: None,
            is_blocked: problem.blocked == Some(true),
        })
    }

    /// Returns whether the request may have had its effect despite the error.
    ///
    /// If a write had an idempotency key, repeat it with the same key. Otherwise read the record or the row,
    /// but mind that the write may still commit after your read.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(
            self,
            Self::NoAnswer { .. } | Self::Unexpected(_) | Self::VerdictUnknown(_)
        ) || self.is_problem("outcome-unknown")
    }

    /// Returns whether nothing was changed and the same call may succeed later. For example, the gateway is
    /// unreachable, or another client holds the fence. It is false for [`ClientError::NoAnswer`], even after
    /// a read.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Problem(problem) => problem.retryable,
            _ => false,
        }
    }

    /// Returns whether the client retries an idempotent request after this error. It does not if another
    /// client holds the fence, or if the lease must be renewed first.
    pub(super) fn is_temporary(&self) -> bool {
        let is_lost_answer = matches!(self, Self::NoAnswer { .. }) || self.is_problem("outcome-unknown");
        (self.is_retryable() || is_lost_answer) && !self.is_held() && !self.is_refused()
    }

    /// Returns whether the gateway did not serve the request, so that another one might.
    pub(super) fn is_gateway_failure(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::NoAnswer { .. })
            || self.problem().is_some_and(|problem| problem.status >= 500)
    }

    /// Returns whether a write may have failed before its idempotency key was looked up. Such an error says
    /// nothing about an earlier attempt.
    pub(super) fn precedes_idempotency_check(&self) -> bool {
        self.is_problem("unauthenticated")
            || self.is_problem("forbidden")
            || (self.is_temporary() && !self.is_outcome_unknown())
    }

    pub(super) fn is_problem(&self, name: &str) -> bool {
        self.problem().is_some_and(|problem| problem.name() == name)
    }
}

/// Returns the message of an error's root cause, such as "Connection refused".
pub(super) fn describe(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(Some(error), |error| error.source());
    sources.last().map(ToString::to_string).unwrap_or_default()
}
