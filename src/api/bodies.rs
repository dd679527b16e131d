//! JSON bodies of the HTTP API, shared by the gateway and its client. Numbers of tokens and versions are
//! strings, because they may pass 2^53.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
#[cfg(feature = "internal")]
use utoipa::ToSchema;

pub use super::problem_details::{FailedLine, HolderInfo, ProblemDetails};
use super::store_types::Version;
use crate::{
    fence::{Fence, Holding, ScheduledTime, recent_times::TimeOutcome, rejections::StoredRejection},
    lease::DescribedFence,
};

/// The header that says whether the job has succeeded, in the response to a release that reports an outcome.
pub const RUN_SUCCEEDED: &str = "run-succeeded";

/// The header with the code for that verdict's reason, such as `lease-lost`.
pub const RUN_REASON: &str = "run-reason";

/// The header with which the response to a forced release names the service that may still have the lock.
pub const LOCK_MAY_REMAIN: &str = "lock-may-remain";

/// The header with which the response to a forced release says that it has found nothing to end.
pub const NOTHING_RELEASED: &str = "nothing-released";

/// The header in which a client repeats a path that a proxy may change. It has no prefix and no query.
pub const SENT_PATH: &str = "fencegate-path";

/// The longest `wait` that fencegate's clients send in one request, which is the default limit of a gateway.
/// For a longer wait, they repeat the request with the same nonce.
pub const MAX_REQUEST_WAIT: Duration = Duration::from_secs(300);

/// A lease, as its holder sees it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = Lease))]
pub struct LeaseResponse {
    /// The fence to write under, to renew and to release. With `limit`, that of the slot.
    pub fence: String,
    /// Sent with every write, renewal and release. A credential.
    #[cfg_attr(
        feature = "internal",
        schema(example = "1042-9f86d081884c7d659a2feaa0c55ad015")
    )]
    pub token: String,
    /// Number of the token. It rises with every lease of the fence.
    #[cfg_attr(feature = "internal", schema(example = "1042"))]
    pub number: String,
    /// The lock service may grant more than was requested.
    #[cfg_attr(feature = "internal", schema(example = "10s"))]
    pub ttl: String,
    pub expires_in_ms: u64,
    #[cfg_attr(feature = "internal", schema(example = "postgres"))]
    pub lock_service: String,
}

/// Advice for a member of a group that shares fences.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = ShareAdvice))]
pub struct ShareResponse {
    /// How many fences the member should hold. Null while its slot is not held: then keep all, and acquire
    /// none.
    #[cfg_attr(feature = "internal", schema(required))]
    pub quota: Option<usize>,
    /// Up to `quota` minus `held` of the candidates that are free.
    pub free: Vec<String>,
}

/// A fence and its current or last lease, as a list of fences shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct FenceInfo {
    /// The name of the fence.
    pub fence: String,
    /// The number of the current token, or of the last one if the fence is free.
    pub number: String,
    /// Whether a client holds the fence. If the lock service does not respond, this is the state that the
    /// database has stored.
    pub held: bool,
    /// The label with which the holder describes itself, for example its program and host.
    pub label: String,
    /// The lock service that granted the lease, such as `postgres` or `etcd`.
    pub lock_service: String,
    /// When the token was granted, as RFC 3339.
    pub granted_at: Option<String>,
    /// The milliseconds until the lease expires unless it is renewed, or null if that time is unknown.
    pub expires_in_ms: Option<u64>,
    /// The number of waiting clients, or null if it is unknown. Clients that wait at another gateway may
    /// count as one.
    pub waiting: Option<u64>,
    /// The milliseconds for which `once` still reserves the fence, or null if it is not reserved. No other
    /// client can acquire a reserved fence, even after its lease has ended.
    pub reserved_for_ms: Option<u64>,
    /// The scheduled time of the run that holds the fence, as RFC 3339.
    pub scheduled_for: Option<String>,
    /// Whether the lock's holder uses another database with the same lock prefix. The JSON omits this field
    /// if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held_for_other_database: bool,
}

/// A fence, and the state of its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct FenceStatus {
    /// The fence and its current or last lease.
    #[serde(flatten)]
    pub info: FenceInfo,
    /// Whether the lock service responded. If it did not, `holder` is null even if the fence is held.
    pub lock_service_answers: bool,
    /// The holder of the lock, if there is one.
    pub holder: Option<HolderInfo>,
    /// Whether the holder has the lock, but no token of this database. For example, the holder is still
    /// acquiring the fence, or uses another database. The JSON omits this field if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holder_lacks_token: bool,
    /// Whether the gateway lets this client release the fence by force. The JSON omits this field if it is
    /// false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_force_release: bool,
}

/// One lease in the history of a fence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct HistoryEntry {
    /// The name of the fence.
    pub fence: String,
    /// The number of the lease's token.
    pub number: String,
    /// The label with which the holder described itself, for example its program and host.
    pub label: String,
    /// The lock service that granted the lease, such as `postgres` or `etcd`.
    pub lock_service: String,
    /// When the token was granted, as RFC 3339.
    pub granted_at: Option<String>,
    /// When the lease ended, as RFC 3339. It is null while the lease is held.
    pub ended_at: Option<String>,
    /// How the lease ended: `released`, `failed`, `expired` or `forced`. It is `held` until then. A job that
    /// is `released` has succeeded.
    pub outcome: String,
    /// The exit code of a job, if its holder reported one.
    pub exit_code: Option<i32>,
    /// Whether the lease was a job, which the history keeps however short it was.
    pub job: bool,
    /// When another client acquired the fence after this lease had expired, as RFC 3339.
    pub taken_over_at: Option<String>,
    /// The scheduled time, if the lease was a run of `once_for`, as RFC 3339.
    pub scheduled_for: Option<String>,
    /// Who released the lease by force: the name of a gateway's client, the label of a process, or a database
    /// role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forced_by: Option<String>,
    /// The reason that was given for the forced release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force_reason: Option<String>,
}

/// The latest scheduled times of a job.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
pub struct ScheduledTimeList {
    pub times: Vec<ScheduledTimeInfo>,
}

/// A scheduled time of a job, and the outcome of its runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[non_exhaustive]
pub struct ScheduledTimeInfo {
    /// The scheduled time, as RFC 3339.
    pub scheduled_for: String,
    /// The outcome is `succeeded`, `running`, `failed`, or `missing` if no run is recorded. If the time had
    /// several runs, the first of these that applies counts. fencegate infers missing times from the usual
    /// interval between the job's runs.
    pub outcome: String,
}

/// A record in a list, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct RecordEntry {
    /// The key of the record.
    pub key: String,
    /// The version of the record, which rises with every write.
    #[cfg_attr(feature = "internal", schema(value_type = String))]
    pub version: Version,
    /// The media type of the value.
    pub content_type: String,
    /// The length of the value in bytes.
    pub length: u64,
    /// When the record was last written, as RFC 3339.
    pub updated_at: Option<String>,
}

/// A record that was written.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
pub struct WrittenRecord {
    pub fence: String,
    pub key: String,
    #[cfg_attr(feature = "internal", schema(value_type = String))]
    pub version: Version,
}

/// A row that was written.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
pub struct WrittenRow {
    pub fence: String,
    pub table: String,
    /// Its primary key, as in a path.
    pub key: String,
    #[cfg_attr(feature = "internal", schema(value_type = String))]
    pub version: Version,
}

/// What an operation does to a row.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RowOperationKind {
    #[default]
    Put,
    Patch,
    Delete,
    Insert,
}

/// An operation of a transaction on a row.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = RowOperation))]
#[serde(deny_unknown_fields)]
pub struct RowOperationRequest {
    // Inline, because a generated Go client would declare the constants of `OperationKind` twice.
    #[serde(default)]
    #[cfg_attr(feature = "internal", schema(inline))]
    pub op: RowOperationKind,
    pub fence: String,
    pub table: String,
    /// The value of the primary key, or a list of the values of a composite one. An insert has none.
    #[cfg_attr(feature = "internal", schema(value_type = Option<serde_json::Value>))]
    pub key: Option<Box<RawValue>>,
    /// The columns. A delete has none.
    #[cfg_attr(feature = "internal", schema(value_type = Option<Object>))]
    pub value: Option<Box<RawValue>>,
    /// A version, or `*`.
    pub if_match: Option<String>,
    /// `*`.
    pub if_none_match: Option<String>,
}

/// What an operation does.
#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    #[default]
    Put,
    Delete,
}

/// An operation of a transaction, or a line of a bulk write.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = Operation))]
#[serde(deny_unknown_fields)]
pub struct OperationRequest {
    #[serde(default)]
    pub op: OperationKind,
    /// Required in a transaction. A bulk write has it in its path.
    pub fence: Option<String>,
    pub key: String,
    /// The value of a put: any JSON.
    #[serde(
        default,
        deserialize_with = "raw_value",
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(feature = "internal", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// The value of a put, instead of `value`: any bytes.
    pub value_base64: Option<String>,
    /// The media type of a put. Defaults to `application/json` for `value`, and to `application/octet-stream`
    /// for `value_base64`.
    pub content_type: Option<String>,
    /// A version, or `*`.
    pub if_match: Option<String>,
    /// `*`.
    pub if_none_match: Option<String>,
}

/// The operation of a transaction that calls a function.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = CallOperation))]
#[serde(deny_unknown_fields)]
pub struct CallOperationRequest {
    #[cfg_attr(feature = "internal", schema(inline))]
    pub op: CallOperationKind,
    pub fence: String,
    pub function: String,
    /// Arguments by their names.
    #[cfg_attr(feature = "internal", schema(value_type = Option<Object>))]
    pub arguments: Option<Box<RawValue>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CallOperationKind {
    Call,
}

/// The operation of a transaction that stores the success of a scheduled run.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema), schema(as = CompleteOperation))]
#[serde(deny_unknown_fields)]
pub struct CompleteOperationRequest {
    #[cfg_attr(feature = "internal", schema(inline))]
    pub op: CompleteOperationKind,
    /// The fence of a lease that was acquired with `once_for`.
    pub fence: String,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CompleteOperationKind {
    Complete,
}

/// Keeps the text of a value. `null` is a value, too.
fn raw_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

/// Answer to a transaction.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
pub struct TransactionResult {
    pub results: Vec<OperationResult>,
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct OperationResult {
    /// The fence under which the operation ran.
    pub fence: String,
    /// The name of the table, if the operation wrote a row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// The key of the record, or the key of the row in the form that it has in a URL's path. It is empty for
    /// `call` and `complete`.
    pub key: String,
    /// The new version of the record or row. It is null for `delete`, `call` and `complete`.
    #[cfg_attr(feature = "internal", schema(value_type = Option<String>))]
    pub version: Option<Version>,
    /// Whether the record or row existed before the operation. It is false for `call` and `complete`.
    pub existed: bool,
    /// The result of a call, unless the function returns `void`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<serde_json::Value>))]
    #[doc(hidden)]
    pub result: Option<JsonText>,
}

/// JSON that is kept and compared as text. A `serde_json::Value` would round its numbers.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JsonText(pub Box<RawValue>);

impl PartialEq for JsonText {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

impl Eq for JsonText {}

/// A group of writes that were refused under the same token and fence, within about a second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct RejectionInfo {
    /// The ID of this entry. Entries that were stored later have higher IDs.
    pub id: String,
    /// The time of the last refusal, as RFC 3339.
    pub at: Option<String>,
    /// The name of the fence. It is empty if a row of a protected table names no fence.
    pub fence: String,
    /// Why the writes were refused, for example `stale`, `not-renewed`, `other-fence` for a token of another
    /// fence, or `missing` for a write without a token.
    pub reason: String,
    /// The number of the refused token, if the writer had one.
    pub presented: Option<String>,
    /// The number of the fence's current token at the time of the refusal, or of its last one.
    pub current: Option<String>,
    /// How late the write was: the milliseconds from the end of the refused token's lease to the refusal. If
    /// the history does not have that lease, they count from the grant of the fence's latest token. It is
    /// null if the delay is unknown or does not apply.
    pub late_ms: Option<u64>,
    /// Where the writes were detected: `gateway` for requests to a gateway, `guard` for an application's own
    /// transactions, or `report` for a protected table in report mode, which accepted the writes.
    pub source: String,
    /// The gateway's client or the application that sent the writes.
    pub client: String,
    /// The table that one of the writes was meant for, if that is known.
    pub table: Option<String>,
    /// The key of that write's record, or the key of its row in the form that it has in a URL's path. It is
    /// cut off after 200 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The number of refusals in this group.
    pub count: i64,
}

/// The response to a gateway's readiness probe.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct GatewayHealth {
    /// The status is `ready`, `not-ready`, or `draining` while the gateway shuts down. A gateway can be
    /// `ready` while one of its servers is down, if it can still serve some requests.
    pub status: String,
    /// The health of the database. Only clients with the right `admin` on all fences get it, because it names
    /// a server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<DependencyHealth>,
    /// The health of the lock service. Only clients with the right `admin` on all fences get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_service: Option<DependencyHealth>,
    /// The health of the database, and of the lock service if that is another server. Healthy servers are
    /// listed too. Only clients that have at least one right get this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<ServerHealth>,
    /// The time on the gateway's clock, from the response's header `Date`.
    #[cfg(feature = "client-base")]
    #[serde(skip)]
    pub date: Option<String>,
}

/// The health of a gateway's database or lock service, as an admin sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct DependencyHealth {
    /// The kind of server. For the database, the name also includes its address.
    pub name: String,
    /// Why the server cannot be used, and how to fix that. It is null if the server is healthy.
    pub problem: Option<String>,
}

/// Whether a server is down, since when, and what still works.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ServerHealth {
    /// The role of the server: `database` or `lock service`.
    pub role: String,
    /// The kind of server, such as `postgres` or `etcd`.
    pub name: String,
    /// Why the server cannot be used, or null if it is healthy. Only clients with the right `admin` on all
    /// fences see the details.
    pub problem: Option<String>,
    /// When this gateway's health checks of the server began to fail, as RFC 3339. It is absent while the
    /// server is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since: Option<String>,
    /// What fails without the server, and what still works. It is absent while the server is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impact: Option<String>,
    /// Whether the database responds, but lacks fencegate's tables or has old ones. It is absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_migration: bool,
}

impl From<Fence> for FenceInfo {
    fn from(fence: Fence) -> Self {
        let scheduled_for = fence.scheduled_for.filter(|_| fence.is_held);
        Self {
            fence: fence.name.to_string(),
            number: fence.number.to_string(),
            held: fence.is_held,
            label: fence.label,
            lock_service: fence.service,
            granted_at: fence.granted_at.and_then(rfc3339),
            expires_in_ms: fence.expires_in.map(milliseconds),
            waiting: fence.waiting,
            reserved_for_ms: fence.reserved_for.map(milliseconds),
            scheduled_for: scheduled_for.map(|time| time.to_string()),
            held_for_other_database: fence.is_held_for_other_database,
        }
    }
}

impl From<DescribedFence> for FenceStatus {
    fn from(described: DescribedFence) -> Self {
        Self {
            info: described.fence.into(),
            lock_service_answers: described.lock.is_some(),
            holder: described.lock.and_then(|lock| Some(lock.holder.as_ref()?.into())),
            holder_lacks_token: described.holder_lacks_token,
            may_force_release: false,
        }
    }
}

impl From<Holding> for HistoryEntry {
    fn from(holding: Holding) -> Self {
        Self {
            fence: holding.fence.to_string(),
            number: holding.number.to_string(),
            label: holding.label,
            lock_service: holding.service,
            granted_at: rfc3339(holding.granted_at),
            ended_at: holding.ended_at.and_then(rfc3339),
            outcome: holding.ending.as_str().into(),
            exit_code: holding.exit_code,
            job: holding.is_job,
            forced_by: holding.forced_by,
            force_reason: holding.force_reason,
            taken_over_at: holding.taken_over_at.and_then(rfc3339),
            scheduled_for: holding.scheduled_for.map(|time| time.to_string()),
        }
    }
}

impl From<(ScheduledTime, TimeOutcome)> for ScheduledTimeInfo {
    fn from((time, outcome): (ScheduledTime, TimeOutcome)) -> Self {
        Self {
            scheduled_for: time.to_string(),
            outcome: outcome.as_str().into(),
        }
    }
}

impl From<StoredRejection> for RejectionInfo {
    fn from(rejection: StoredRejection) -> Self {
        Self {
            id: rejection.id.to_string(),
            at: rfc3339(rejection.at),
            fence: rejection.fence,
            reason: rejection.reason,
            presented: rejection.presented.map(|number| number.to_string()),
            current: rejection.current.map(|number| number.to_string()),
            late_ms: rejection.late.map(milliseconds),
            source: rejection.source,
            client: rejection.client,
            table: rejection.relation,
            key: rejection.key,
            count: rejection.count,
        }
    }
}

pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn rfc3339(time: OffsetDateTime) -> Option<String> {
    time.format(&Rfc3339).ok()
}
