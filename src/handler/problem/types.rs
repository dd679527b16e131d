//! Problem types. This table is their only definition: the responses and the OpenAPI description are made
//! from it.

use axum::http::StatusCode;

/// A type of problem.
#[derive(Debug, Clone, Copy)]
pub struct ProblemType {
    /// The name, which never changes. Clients see it after `urn:fencegate:problem:`.
    pub name: &'static str,
    pub status: StatusCode,
    /// Whether nothing was changed and the same request may succeed later. An `ApiError` can turn this off in
    /// its copy, for example for a scheduled time that is done.
    pub is_retryable: bool,
    pub title: &'static str,
}

macro_rules! problem_types {
    ($($constant:ident, $status:ident, $retryable:literal, $name:literal, $title:literal;)*) => {
        $(pub const $constant: ProblemType = ProblemType {
            name: $name,
            status: StatusCode::$status,
            is_retryable: $retryable,
            title: $title,
        };)*
        /// All problem types.
        pub const PROBLEM_TYPES: &[ProblemType] = &[$($constant),*];
    };
}

problem_types! {
    // Constant, status, whether it is retryable, name, title.
    TOKEN_REQUIRED, PRECONDITION_REQUIRED, false, "token-required", "A fencing token is required";
    OUTCOME_REQUIRED, BAD_REQUEST, false, "outcome-required", "The release must state the run's outcome";
    TOKEN_MALFORMED, BAD_REQUEST, false, "token-malformed", "The fencing token is malformed";
    TOKEN_STALE, PRECONDITION_FAILED, false, "token-stale", "The fencing token is stale";
    TOKEN_NOT_RENEWED, CONFLICT, true, "token-not-renewed", "The lease was not renewed since the database restarted";
    LEASE_LOST, PRECONDITION_FAILED, false, "lease-lost", "The lease is over";
    LOCK_HELD, CONFLICT, true, "lock-held", "Another client holds the lock";
    LOCK_EXTERNAL, CONFLICT, false, "lock-external", "Another program or lock service granted the lock";
    LOCK_SERVICE_UNAVAILABLE, SERVICE_UNAVAILABLE, true, "lock-service-unavailable", "The lock service is unavailable";
    VERSION_MISMATCH, PRECONDITION_FAILED, false, "version-mismatch", "The record has another version";
    RECORD_NOT_JSON, CONFLICT, false, "record-not-json", "The record is not JSON";
    ROW_INVALID, UNPROCESSABLE_ENTITY, false, "row-invalid", "Unknown column or invalid value";
    ROW_REFUSED, CONFLICT, false, "row-refused", "A constraint, a trigger or a function refused the write";
    ROW_FORBIDDEN, FORBIDDEN, false, "row-forbidden", "A grant or a policy of the table does not allow this";
    FENCE_MISMATCH, FORBIDDEN, false, "fence-mismatch", "The row belongs to another fence";
    ALREADY_COMPLETED, CONFLICT, false, "already-completed", "An earlier transaction has completed the job";
    KEY_REUSED, UNPROCESSABLE_ENTITY, false, "idempotency-key-reused", "The idempotency key belongs to another request";
    KEY_IN_FLIGHT, CONFLICT, true, "idempotency-key-in-flight", "A request with this idempotency key is running";
    OUTCOME_UNKNOWN, SERVICE_UNAVAILABLE, false, "outcome-unknown", "The outcome of the write is unknown";
    STORE_UNAVAILABLE, SERVICE_UNAVAILABLE, true, "store-unavailable", "The database is unavailable";
    STORE_BUSY, SERVICE_UNAVAILABLE, true, "store-busy", "The database is busy";
    STATEMENT_CANCELLED, SERVICE_UNAVAILABLE, false, "statement-cancelled", "The statement was cancelled";
    NOT_READY, SERVICE_UNAVAILABLE, true, "not-ready", "The database is not set up";
    NAME_MALFORMED, BAD_REQUEST, false, "name-malformed", "The name is invalid";
    PATH_CHANGED, BAD_REQUEST, false, "path-changed", "The path was changed on the way to the gateway";
    QUERY_MALFORMED, BAD_REQUEST, false, "query-malformed", "The query is malformed";
    HEADER_MALFORMED, BAD_REQUEST, false, "header-malformed", "A header is malformed";
    BODY_MALFORMED, BAD_REQUEST, false, "body-malformed", "The body is malformed";
    BODY_TOO_LARGE, PAYLOAD_TOO_LARGE, false, "body-too-large", "The body is too large";
    BODY_TIMEOUT, REQUEST_TIMEOUT, false, "body-timeout", "The body did not arrive in time";
    MEDIA_TYPE_UNSUPPORTED, UNSUPPORTED_MEDIA_TYPE, false, "media-type-unsupported", "The media type is not supported";
    UNAUTHENTICATED, UNAUTHORIZED, false, "unauthenticated", "The client is not authenticated";
    FORBIDDEN, FORBIDDEN, false, "forbidden", "The client lacks a right";
    NOT_ALLOWED, FORBIDDEN, false, "not-allowed", "The gateway's configuration does not allow this";
    ORIGIN_NOT_ALLOWED, FORBIDDEN, false, "origin-not-allowed", "The request comes from another web site";
    HOST_NOT_ALLOWED, FORBIDDEN, false, "host-not-allowed", "The host name is not this gateway's";
    RECORD_NOT_FOUND, NOT_FOUND, false, "record-not-found", "The record does not exist";
    ROW_NOT_FOUND, NOT_FOUND, false, "row-not-found", "The row does not exist";
    TABLE_NOT_FOUND, NOT_FOUND, false, "table-not-found", "The gateway does not serve this table";
    FUNCTION_NOT_FOUND, NOT_FOUND, false, "function-not-found", "The gateway does not serve this function";
    FENCE_NOT_FOUND, NOT_FOUND, false, "fence-not-found", "The fence does not exist";
    ROUTE_NOT_FOUND, NOT_FOUND, false, "route-not-found", "The path does not exist";
    METHOD_NOT_ALLOWED, METHOD_NOT_ALLOWED, false, "method-not-allowed", "The path does not support this method";
    TOO_MANY_WAITING, SERVICE_UNAVAILABLE, true, "too-many-waiting", "Too many lease requests are waiting";
    TOO_MANY_LISTENING, SERVICE_UNAVAILABLE, true, "too-many-listening", "Too many clients listen to events";
    TOO_MANY_BODIES, SERVICE_UNAVAILABLE, true, "too-many-bodies", "Too many bodies are in memory";
    TOO_MANY_CONNECTIONS, SERVICE_UNAVAILABLE, true, "too-many-connections", "Too many clients are connected";
    DRAINING, SERVICE_UNAVAILABLE, true, "draining", "The gateway is shutting down";
    INTERNAL, INTERNAL_SERVER_ERROR, false, "internal", "Internal error";
}
