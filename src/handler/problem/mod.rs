//! Problems: error responses as in RFC 9457.
//!
//! Handlers return an [`ApiError`]. The middleware renders it, because only the middleware knows the request
//! id.

mod conversions;
mod response;
pub mod types;

use std::{borrow::Cow, fmt, time::Duration};

use axum::http::HeaderName;

use crate::{
    api::{problem_details::FailedLine, violation::Violation},
    database::SqlState,
    error::LockHolder,
    fence::MisplacedToken,
    lease::SkipReason,
    types::name::FenceName,
};
pub use types::ProblemType;

/// The advice for a write that may still commit. A read alone does not show the outcome, because the commit
/// can follow it.
pub const PENDING_WRITE_ADVICE: &str = "if the request had an Idempotency-Key, repeat it with the \
    same key. Otherwise release the lease and acquire a new one, and only then read whether the write \
    has happened";

/// An error of a request. Boxed, because every handler returns it.
#[derive(Clone)]
pub struct ApiError(Box<ErrorParts>);

#[derive(Clone)]
struct ErrorParts {
    problem: ProblemType,
    /// The message for the client.
    detail: String,
    /// The cause, which only the log shows.
    cause: Option<String>,
    fence: Option<String>,
    /// Numbers of the refused token and of the current one.
    presented: Option<i64>,
    current: Option<i64>,
    /// The client that holds the lock.
    holder: Option<LockHolder>,
    skip_reason: Option<SkipReason>,
    is_blocked: bool,
    /// The column, the constraint and the SQLSTATE of an error about a row.
    violation: Violation,
    /// The index of the row that has failed in a bulk write of rows, and its line or element in the body.
    row_index: Option<usize>,
    line: Option<usize>,
    /// What an interrupted bulk write of records had done.
    written: Option<usize>,
    failed: Option<Vec<FailedLine>>,
    last_line: Option<usize>,
    /// Whether the write of an `outcome-unknown` is known to be over.
    is_over: bool,
    retry_after: Option<Duration>,
    header: Option<(HeaderName, &'static str)>,
}

impl ApiError {
    pub fn new(problem: ProblemType, detail: impl Into<String>) -> Self {
        Self(Box::new(ErrorParts {
            problem,
            detail: detail.into(),
            cause: None,
            fence: None,
            presented: None,
            current: None,
            holder: None,
            skip_reason: None,
            is_blocked: false,
            violation: Violation::default(),
            row_index: None,
            line: None,
            written: None,
            failed: None,
            last_line: None,
            is_over: false,
            retry_after: None,
            header: None,
        }))
    }

    /// An error inside the gateway. The client sees the request id only.
    pub fn internal(cause: impl fmt::Display) -> Self {
        Self::new(
            types::INTERNAL,
            "the gateway's log has the cause, under the request id",
        )
        .cause(cause)
    }

    /// Adds a cause, which only the log shows.
    pub fn cause(mut self, cause: impl fmt::Display) -> Self {
        self.0.cause = Some(cause.to_string());
        self
    }

    /// Says that a write with an unknown outcome cannot commit any more.
    pub fn over(mut self) -> Self {
        self.0.is_over = true;
        self
    }

    /// Names the fence that the error is about. The default is the fence in the path.
    pub fn fence(mut self, fence: &FenceName) -> Self {
        self.0.fence = Some(fence.to_string());
        self
    }

    /// Replaces the detail if the token belongs to another fence.
    pub fn misplaced(mut self, token: Option<MisplacedToken>) -> Self {
        if let Some(token) = token {
            self.0.detail = token.to_string();
        }
        self
    }

    /// Moves the refusal of a protected table from the detail to the log. The request's own tokens were
    /// admitted, so that message names the fence of another row, which may be another tenant's.
    pub fn hide_other_fence(mut self) -> Self {
        const REPLACEMENT: &str = "a cascade, a trigger or a function wrote to a protected table under \
            another fence, which the gateway's log names";
        let parts = &mut *self.0;
        if parts.violation.sqlstate.as_deref() == Some(SqlState::TokenStale.code()) {
            let refusal = std::mem::take(&mut parts.violation.message);
            parts.detail = parts.detail.replace(&refusal, REPLACEMENT);
            parts.cause = Some(refusal);
        }
        self
    }

    /// Adds sentences to the detail.
    pub fn append(mut self, text: &str) -> Self {
        self.0.detail = format!("{}. {text}", self.0.detail);
        self
    }

    /// Sets the pause in `Retry-After`, which only retryable problems have. It is clamped to 1 to 10 seconds.
    pub fn retry_after(mut self, pause: Duration) -> Self {
        self.0.retry_after = Some(pause);
        self
    }

    /// Sets the one extra header of the response.
    pub fn header(mut self, name: HeaderName, value: &'static str) -> Self {
        self.0.header = Some((name, value));
        self
    }

    /// Names the operation of a transaction that the error is about.
    pub fn operation(mut self, index: usize) -> Self {
        self.0.detail = format!("operation {index}: {}", self.0.detail);
        self
    }

    /// Names the line of a bulk write that the error is about.
    pub fn line(mut self, number: usize) -> Self {
        self.0.detail = format!("line {number}: {}", self.0.detail);
        self.0.line = Some(number);
        self
    }

    /// Names the element of a JSON array that the error is about, from 1.
    pub fn element(mut self, number: usize) -> Self {
        self.0.detail = format!("element {number}: {}", self.0.detail);
        self.0.line = Some(number);
        self
    }

    /// Names the row of a bulk write that the error is about.
    pub fn in_row(mut self, index: usize) -> Self {
        self.0.row_index = Some(index);
        self
    }

    /// Adds the column, the constraint and the SQLSTATE of an error about a row.
    pub fn violation(mut self, violation: Violation) -> Self {
        self.0.violation = violation;
        self
    }

    /// The index of the row of a bulk write that the error is about.
    pub fn row_index(&self) -> Option<usize> {
        self.0.row_index
    }

    /// The error of a statement that was cancelled at the limit that this flag sets.
    pub fn timed_out(flag: &str) -> Self {
        let detail = format!(
            "the statement did not finish within the gateway's {flag}, and nothing was changed: make it faster, \
             or raise that limit"
        );
        Self::new(types::STATEMENT_CANCELLED, detail)
    }

    /// Adds what a bulk write of records had done when the error ended it.
    pub fn interrupted(mut self, written: usize, failed: Vec<FailedLine>, last_line: usize) -> Self {
        let progress = match last_line {
            0 => "No line was executed".into(),
            _ => format!(
                "Of the lines up to {last_line}, {written} were executed, and `failed` lists the others. No \
                 later line was executed"
            ),
        };
        self.0.detail = format!("{}. {progress}", self.0.detail);
        // A retryable problem promises that nothing was changed.
        let is_unknown = |line: &FailedLine| line.problem == types::OUTCOME_UNKNOWN.name;
        self.0.problem.is_retryable &= written == 0 && !failed.iter().any(is_unknown);
        self.0.written = Some(written);
        self.0.failed = Some(failed);
        self.0.last_line = Some(last_line);
        self
    }

    /// The message for the client.
    pub fn detail(&self) -> Cow<'_, str> {
        shorten(&self.0.detail)
    }

    pub fn problem(&self) -> &ProblemType {
        &self.0.problem
    }

    pub fn log_cause(&self) -> Option<&str> {
        self.0.cause.as_deref()
    }

    /// Number of the refused token.
    pub fn presented(&self) -> Option<i64> {
        self.0.presented
    }

    /// Number of the current token.
    pub fn current(&self) -> Option<i64> {
        self.0.current
    }
}

/// Cuts the middle out of a text that repeats a long part of the request. The end often has the advice.
fn shorten(text: &str) -> Cow<'_, str> {
    const BYTES_AT_EACH_END: usize = 750;
    if text.len() <= 2 * BYTES_AT_EACH_END {
        return text.into();
    }
    let start = &text[..text.floor_char_boundary(BYTES_AT_EACH_END)];
    let end = &text[text.ceil_char_boundary(text.len() - BYTES_AT_EACH_END)..];
    format!("{start}[...]{end}").into()
}
