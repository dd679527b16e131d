//! The problems that each request can fail with.

use std::collections::BTreeMap;

use fencegate::internal::handler::problem::types::*;
use utoipa::{
    IntoResponses,
    openapi::{
        Content, HeaderBuilder, ObjectBuilder, Ref, RefOr, Response, ResponseBuilder, Type, schema::Schema,
    },
};

/// The problems of all requests.
const COMMON_PROBLEMS: &[ProblemType] = &[INTERNAL, ORIGIN_NOT_ALLOWED, HOST_NOT_ALLOWED];
/// The problems of all requests except health checks and metrics.
const CONNECTION_PROBLEMS: &[ProblemType] = &[TOO_MANY_CONNECTIONS, TOO_MANY_BODIES];
/// The problems of requests that need a right on a fence.
const FENCE_PROBLEMS: &[ProblemType] = &[
    TOO_MANY_CONNECTIONS,
    TOO_MANY_BODIES,
    UNAUTHENTICATED,
    NAME_MALFORMED,
    PATH_CHANGED,
    FORBIDDEN,
    QUERY_MALFORMED,
];
const BODY_PROBLEMS: &[ProblemType] = &[
    BODY_MALFORMED,
    BODY_TOO_LARGE,
    BODY_TIMEOUT,
    MEDIA_TYPE_UNSUPPORTED,
];
const STORE_PROBLEMS: &[ProblemType] = &[STORE_UNAVAILABLE, STORE_BUSY, STATEMENT_CANCELLED, NOT_READY];
const LEASE_PROBLEMS: &[ProblemType] = &[LOCK_SERVICE_UNAVAILABLE, STORE_UNAVAILABLE, STORE_BUSY, NOT_READY];
/// The problems of requests with a token, which may be the number of an external lock.
const TOKEN_PROBLEMS: &[ProblemType] = &[
    TOKEN_MALFORMED,
    TOKEN_STALE,
    TOKEN_NOT_RENEWED,
    LEASE_LOST,
    LOCK_SERVICE_UNAVAILABLE,
];
const WRITE_PROBLEMS: &[ProblemType] = &[
    TOKEN_REQUIRED,
    HEADER_MALFORMED,
    VERSION_MISMATCH,
    KEY_REUSED,
    KEY_IN_FLIGHT,
    OUTCOME_UNKNOWN,
];
const ROW_PROBLEMS: &[ProblemType] = &[
    HEADER_MALFORMED,
    TABLE_NOT_FOUND,
    ROW_INVALID,
    ROW_REFUSED,
    ROW_FORBIDDEN,
    FENCE_MISMATCH,
    NOT_ALLOWED,
];

macro_rules! responses {
    ($($request:ident: $($problems:expr),*;)*) => {$(
        pub(in crate::http) struct $request;

        impl IntoResponses for $request {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                by_status(&[COMMON_PROBLEMS, $($problems),*])
            }
        }
    )*};
}

responses! {
    Acquire: FENCE_PROBLEMS, BODY_PROBLEMS, LEASE_PROBLEMS,
        &[HEADER_MALFORMED, LOCK_HELD, LOCK_EXTERNAL, TOO_MANY_WAITING, DRAINING];
    Renew: FENCE_PROBLEMS, BODY_PROBLEMS, LEASE_PROBLEMS,
        &[TOKEN_REQUIRED, TOKEN_MALFORMED, LEASE_LOST];
    Release: FENCE_PROBLEMS, BODY_PROBLEMS, LEASE_PROBLEMS,
        &[TOKEN_REQUIRED, TOKEN_MALFORMED, TOKEN_STALE, LEASE_LOST, LOCK_EXTERNAL, NOT_ALLOWED,
          OUTCOME_REQUIRED, OUTCOME_UNKNOWN];
    Share: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, &[NOT_ALLOWED];
    ListFences: CONNECTION_PROBLEMS, STORE_PROBLEMS, &[UNAUTHENTICATED, QUERY_MALFORMED];
    ShowFence: FENCE_PROBLEMS, STORE_PROBLEMS, &[FENCE_NOT_FOUND];
    History: FENCE_PROBLEMS, STORE_PROBLEMS;
    Check: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, &[TOKEN_REQUIRED];
    Read: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, &[RECORD_NOT_FOUND, VERSION_MISMATCH];
    List: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS;
    Put: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS;
    BulkWrite: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS,
        &[TOKEN_REQUIRED, HEADER_MALFORMED, OUTCOME_UNKNOWN];
    Patch: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS,
        &[RECORD_NOT_FOUND, RECORD_NOT_JSON];
    Delete: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS;
    ReadRow: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, ROW_PROBLEMS,
        &[ROW_NOT_FOUND, VERSION_MISMATCH, OUTCOME_UNKNOWN];
    ListRows: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, ROW_PROBLEMS, &[OUTCOME_UNKNOWN];
    Call: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS,
        &[FUNCTION_NOT_FOUND, ROW_INVALID, ROW_REFUSED, ROW_FORBIDDEN, FENCE_MISMATCH, NOT_ALLOWED];
    Served: CONNECTION_PROBLEMS, &[UNAUTHENTICATED, QUERY_MALFORMED];
    PutRow: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS, ROW_PROBLEMS;
    PatchRow: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS, ROW_PROBLEMS,
        &[ROW_NOT_FOUND];
    DeleteRow: FENCE_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS, ROW_PROBLEMS;
    Transact: FENCE_PROBLEMS, BODY_PROBLEMS, STORE_PROBLEMS, TOKEN_PROBLEMS, WRITE_PROBLEMS, ROW_PROBLEMS,
        &[ROW_NOT_FOUND, FUNCTION_NOT_FOUND, ALREADY_COMPLETED];
    Rejections: FENCE_PROBLEMS, STORE_PROBLEMS;
    Listen: FENCE_PROBLEMS, &[HEADER_MALFORMED, TOO_MANY_LISTENING, DRAINING];
    Live: ;
    Ready: ;
    Metrics: &[UNAUTHENTICATED];
    Describe: CONNECTION_PROBLEMS;
    Dashboard: CONNECTION_PROBLEMS;
}

/// Returns one response for each status. Its description names the problem types.
fn by_status(groups: &[&[ProblemType]]) -> BTreeMap<String, RefOr<Response>> {
    let mut problems: BTreeMap<&str, BTreeMap<&str, ProblemType>> = BTreeMap::new();
    for problem in groups.iter().copied().flatten() {
        problems
            .entry(problem.status.as_str())
            .or_default()
            .insert(problem.name, *problem);
    }
    let response = |(status, problems): (&str, BTreeMap<&str, ProblemType>)| {
        let lines: Vec<_> = problems
            .values()
            .map(|problem| format!("`{}`: {}.", problem.name, problem.title))
            .collect();
        let content = Content::new(Some(Ref::from_schema_name("ProblemDetails")));
        let mut response = ResponseBuilder::new()
            .description(lines.join(" "))
            .content("application/problem+json", content);
        if problems.values().any(|problem| problem.is_retryable) {
            let seconds = ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0));
            let retry_after = HeaderBuilder::new()
                .schema(Some(Schema::from(seconds.build())))
                .description(Some("Seconds, if `retryable` is true"));
            response = response.header("Retry-After", retry_after.build());
        }
        (status.to_owned(), RefOr::T(response.build()))
    };
    let responses = problems.into_iter().map(response);
    responses.chain([("429".to_owned(), declined().into())]).collect()
}

/// The response of `middleware::decline`, which is not a problem.
fn declined() -> Response {
    let text = ObjectBuilder::new().schema_type(Type::String);
    ResponseBuilder::new()
        .description(
            "Only if a proxy has sent the header `Fencegate-May-Decline`: the gateway cannot reach its \
             database. The request has not begun, so send it to another gateway.",
        )
        .content("text/plain", Content::new(Some(Schema::from(text.build()))))
        .build()
}
