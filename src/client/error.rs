//! Errors of the client.

use super::ProblemDetails;
use crate::{error::RefusalReason, lease::Skip};

impl ProblemDetails {
    /// The type without its prefix: `token-stale`, for example.
    pub fn name(&self) -> &str {
        self.problem_type
            .rsplit([':', '/'])
            .next()
            .unwrap_or(&self.problem_type)
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The gateway's URL cannot be used.
    #[error("the URL of the gateway cannot be used: {0} (expected a URL such as http://127.0.0.1:7411)")]
    Url(String),
    /// An API key or a certificate cannot be used.
    #[error("the credentials for the gateway cannot be used: {0}")]
    Credentials(String),
    /// An argument cannot be sent, for example a content type with a line break. Nothing was sent.
    #[error("the request is invalid, and was not sent: {0}")]
    Request(String),
    /// No connection to the gateway. Nothing was sent.
    #[error("the gateway at {gateway} cannot be reached: {detail}")]
    Unreachable {
        /// Its URL.
        gateway: String,
        /// The cause.
        detail: String,
    },
    /// The connection broke or timed out before the answer, or a proxy answered in place of the gateway. A write may have happened or not.
    #[error("the gateway at {gateway} did not answer: {detail}")]
    NoAnswer {
        /// Its URL.
        gateway: String,
        /// The cause.
        detail: String,
    },
    /// The gateway redirects to a URL that the client does not follow. Nothing was done.
    #[error("the gateway at {gateway} redirects to {location}, which is not followed: {detail}")]
    Redirect {
        /// URL of the gateway that redirected.
        gateway: String,
        /// The other URL.
        location: String,
        /// The reason, and what to do.
        detail: String,
    },
    /// The gateway refused the request.
    #[error("{} ({})", .0.detail, .0.name())]
    Problem(Box<ProblemDetails>),
    /// The lease is over, so nothing was sent.
    #[error("the lease is over: acquire the fence again, which gives a new token")]
    LeaseLost,
    /// A scheduled run has not committed `complete`, or has left a transaction open. Its time is still due.
    #[error("{0}")]
    RunFailed(String),
    /// The gateway could not be asked whether a scheduled run has succeeded.
    #[error("{0}")]
    VerdictUnknown(String),
    /// The answer cannot be understood. A write may have happened or not.
    #[error("the answer does not come from a fencegate gateway: {0}")]
    Unexpected(String),
}

impl ClientError {
    /// The gateway's problem details, if it refused the request.
    pub fn problem(&self) -> Option<&ProblemDetails> {
        match self {
            Self::Problem(problem) => Some(problem),
            _ => None,
        }
    }

    /// Returns whether another token is current.
    pub fn is_stale(&self) -> bool {
        self.refusal_reason() == Some(RefusalReason::Stale)
    }

    /// Returns whether the token may not write, also if only a renewal is missing.
    pub fn is_refused(&self) -> bool {
        self.refusal_reason().is_some()
    }

    pub(super) fn refusal_reason(&self) -> Option<RefusalReason> {
        let mut reasons = RefusalReason::ALL.into_iter();
        reasons.find(|reason| self.is_problem(reason.facts().problem))
    }

    /// Returns whether the lease is over, so that renewing it again is pointless.
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::LeaseLost) || self.is_problem("lease-lost")
    }

    /// Returns whether another client held the fence until the wait was over.
    pub fn is_held(&self) -> bool {
        self.is_problem("lock-held")
    }

    /// Returns whether a transaction was rolled back because an earlier one had completed its run.
    pub fn is_already_completed(&self) -> bool {
        self.is_problem("already-completed")
    }

    /// Says why a request with `once` or `once_for` was refused.
    pub fn skip(&self) -> Option<Skip> {
        let problem = self.problem()?;
        Some(Skip {
            reason: problem.skip_reason?,
            detail: problem.detail.clone(),
            holder: None,
        })
    }

    /// Returns whether a write may have happened or not. Read the record, or repeat the write if it had an
    /// idempotency key.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(
            self,
            Self::NoAnswer { .. } | Self::Unexpected(_) | Self::VerdictUnknown(_)
        ) || self.is_problem("outcome-unknown")
    }

    /// Returns whether nothing was changed and the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Problem(problem) => problem.retryable,
            _ => false,
        }
    }

    /// Returns whether the client repeats a repeatable request by itself. Not while another client holds the
    /// fence, and not if the lease has to be renewed first.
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

/// Returns the message of an error's first cause, such as "Connection refused".
pub(super) fn describe(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(Some(error), |error| error.source());
    sources.last().map(ToString::to_string).unwrap_or_default()
}
