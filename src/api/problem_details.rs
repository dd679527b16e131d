//! The JSON body of an error response, from the gateway or from an application's own axum service.

use serde::{Deserialize, Serialize};
#[cfg(feature = "internal")]
use utoipa::ToSchema;

use crate::error::LockHolder;

/// Problem details, the JSON body of an error (RFC 9457).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[non_exhaustive]
pub struct ProblemDetails {
    /// The type: `urn:fencegate:problem:` and a name that never changes, such as `token-stale`. Later
    /// versions may add types: treat an unknown one by its status.
    #[serde(rename = "type")]
    pub problem_type: String,
    /// A short description of the problem type.
    #[serde(default)]
    pub title: String,
    /// The HTTP status.
    #[serde(default)]
    pub status: u16,
    /// What happened, and what to do.
    #[serde(default)]
    pub detail: String,
    /// The name of the fence, if the problem concerns one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<String>,
    /// The number of the token that was sent, if it was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub presented: Option<String>,
    /// The number of the fence's current or last token, if the token that was sent was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// The holder, if another client holds the fence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<HolderInfo>,
    /// Why the run is skipped, if the request was for a lease with `once` or `once_for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_reason: Option<crate::lease::SkipReason>,
    /// True if `skip_reason` is `running`, but no client is known to run the requested time of `once_for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<bool>,
    /// The column or the function argument that caused the error, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub column: Option<String>,
    /// The name of the constraint that a row violates, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub constraint: Option<String>,
    /// The error code of Postgres, if Postgres has rejected a row or a function call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sqlstate: Option<String>,
    /// The 1-based index of the line or array element that failed, in a write of many rows or records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
    /// The number of lines that succeeded, if a bulk write of records was interrupted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<usize>,
    /// The lines that failed, in their order, if a bulk write of records was interrupted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Vec<FailedLine>>,
    /// The last line that was tried, or 0, if a bulk write of records was interrupted. No later line was
    /// executed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_line: Option<usize>,
    /// Whether the write can still commit, if the problem is `outcome-unknown`. If this is false, a read
    /// shows whether the write has happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub may_still_commit: Option<bool>,
    /// Whether nothing was changed and the same request may succeed later.
    #[serde(default)]
    pub retryable: bool,
    /// Identifies the request in the gateway's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// How long to wait before a retry, from the header `Retry-After`.
    #[cfg(feature = "client-base")]
    #[serde(skip)]
    pub retry_after: Option<std::time::Duration>,
}

/// The holder of a lock, as other clients may see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[non_exhaustive]
pub struct HolderInfo {
    /// The number of the holder's lock or token, if it has one.
    pub number: Option<String>,
    /// The label with which the holder describes itself, for example its program and host. It is empty if the
    /// holder has none.
    pub label: String,
    /// The milliseconds until the lock expires unless it is renewed, or null if the lock service does not
    /// report that time.
    pub expires_in_ms: Option<u64>,
    /// Whether the lock was acquired by a program that does not use fencegate.
    pub external: bool,
}

impl From<&LockHolder> for HolderInfo {
    fn from(holder: &LockHolder) -> Self {
        Self {
            number: holder.number.map(|number| number.to_string()),
            label: holder.label.clone(),
            expires_in_ms: holder
                .expires_in
                .map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
            external: holder.is_external,
        }
    }
}

/// A failed line of a bulk write of records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct FailedLine {
    /// The 1-based number of the line.
    pub line: usize,
    /// The problem type without its prefix, for example `version-mismatch`.
    pub problem: String,
    /// What happened, and what to do.
    pub detail: String,
}
