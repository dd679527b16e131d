//! Bulk writes: any number of records of one fence, in one request. Each is written or refused by itself.

use std::{
    collections::{HashSet, VecDeque},
    future, io,
    sync::Arc,
};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, header},
    response::Response,
};
use fencegate::{
    FenceName,
    client::FailedLine,
    internal::{
        api::bodies::OperationRequest,
        handler::problem::{ApiError, types::*},
    },
};
use futures::{Stream, StreamExt, TryStreamExt, future::join_all};
use serde::Serialize;
use tokio_util::{
    codec::{AnyDelimiterCodec, AnyDelimiterCodecError, FramedRead},
    io::StreamReader,
};
use utoipa::ToSchema;

use super::{fences::uncached, transactions::parse_operation};
use crate::{
    http::{
        Gateway, auth::*, extract::*, fenced_requests::WriteRequest, openapi::*, refused_tokens::TokenUse,
    },
    store::{Operation, RecordOperation},
};

/// The maximum number of concurrent writes of one request, each to a different record. They form batches.
const MAX_CONCURRENT_WRITES: usize = 256;

/// The maximum length of a line, in bytes. Larger records need a request each.
const MAX_LINE_LENGTH: usize = 16 * 1024;

/// The request ends when more lines have failed.
const MAX_FAILED_LINES: usize = 1000;

/// Errors that affect only their own line, so the request continues with the next one. None of them may be
/// retryable: the client would resend the line, and overwrite a later line for the same record.
const LINE_PROBLEMS: &[ProblemType] = &[BODY_MALFORMED, NAME_MALFORMED, VERSION_MISMATCH];

/// The number of a line, and its operation.
type ParsedLine = (usize, Result<RecordOperation, ApiError>);

/// The lines that were tried so far.
#[derive(Default, Serialize, ToSchema)]
struct BulkWriteResult {
    /// Number of lines that were executed.
    written: usize,
    /// The other lines, in their order. Blank lines are skipped.
    failed: Vec<FailedLine>,
    /// Number of the last line that was tried.
    #[serde(skip)]
    last_line: usize,
}

/// Write many records of one fence
///
/// Each line of the body is an operation, as in a transaction, without `fence`. Operations on the same record
/// are executed in their order. A line that is malformed, or whose condition is not met, stops no others. Any
/// other problem, such as a lost lease or a busy database, ends the request. Its `written`, `failed` and
/// `last_line` account for every line.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/records", operation_id = "writeRecords", tag = "records",
    params(parameters::Fence, parameters::Token),
    request_body(content = OperationRequest, content_type = "application/x-ndjson"),
    responses((status = 200, description = "All lines were read", body = BulkWriteResult), responses::BulkWrite),
)]
pub(super) async fn write(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    WritableFence(fence): WritableFence,
    NoQuery: NoQuery,
    token: FencingToken,
    headers: HeaderMap,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    let unsupported = [IDEMPOTENCY_KEY, header::IF_MATCH, header::IF_NONE_MATCH];
    refuse(
        &headers,
        &unsupported,
        "give each line its if_match or if_none_match",
    )?;
    refuse_dry_run(&headers)?;
    gateway
        .check_token(&client, &fence, &token, TokenUse::Write(&[]))
        .await?;
    let mut result = BulkWriteResult::default();
    match write_lines(&gateway, &client, &fence, &token, body, &mut result).await {
        Ok(()) => Ok(uncached(result)),
        Err(error) => Err(error.interrupted(result.written, result.failed, result.last_line)),
    }
}

/// Writes the lines of a body, and adds each line that it tries to `result`.
async fn write_lines(
    gateway: &Gateway,
    client: &Principal,
    fence: &FenceName,
    token: &FencingToken,
    body: Body,
    result: &mut BulkWriteResult,
) -> Result<(), ApiError> {
    let parse = |(number, line): (usize, Bytes)| {
        let operation = parse_json::<OperationRequest>(&line)
            .and_then(|operation| parse_operation(operation, Some(fence), gateway.config.max_value));
        (number, operation)
    };
    let mut chunks = std::pin::pin!(lines(gateway, body).ready_chunks(MAX_CONCURRENT_WRITES));
    while let Some(mut lines) = chunks.next().await {
        let read_error = lines.pop_if(|line| line.is_err()).and_then(Result::err);
        let length = lines.iter().flatten().map(|(_, line)| line.len()).sum();
        let _memory = gateway.body_memory.reserve(length).await?;
        let lines: VecDeque<_> = lines.into_iter().flatten().map(parse).collect();
        if !lines.is_empty() {
            write_chunk(gateway, client, fence, token, lines, result).await?;
        }
        if let Some(error) = read_error {
            return Err(error);
        }
    }
    Ok(())
}

/// Writes lines that have arrived together.
async fn write_chunk(
    gateway: &Gateway,
    client: &Principal,
    fence: &FenceName,
    token: &FencingToken,
    mut lines: VecDeque<ParsedLine>,
    result: &mut BulkWriteResult,
) -> Result<(), ApiError> {
    // A stream can outlast an external lock, and the database does not notice that the lock has ended.
    let token = FencingToken::Lease(
        gateway
            .resolve_token(client, fence, token, TokenUse::Write(&[]))
            .await?,
    );
    while !lines.is_empty() {
        // Without batches, writes run one at a time, and the last of many would time out in the queue.
        let count = if gateway.store.has_batches() {
            count_distinct_records(&lines)
        } else {
            1
        };
        let writes = lines.drain(..count).map(async |(number, operation)| {
            let write = async {
                let request =
                    WriteRequest::single(client.clone(), token.clone(), Operation::Record(operation?));
                gateway.write_in_current_task(request).await.map(drop)
            };
            (number, write.await)
        });
        result.add(join_all(writes).await)?;
    }
    Ok(())
}

/// Returns how many of the first lines can be written at the same time, because no two have the same record.
fn count_distinct_records(lines: &VecDeque<ParsedLine>) -> usize {
    let mut keys = HashSet::new();
    let distinct = lines.iter().take_while(|(_, operation)| match operation {
        Ok(operation) => keys.insert(&operation.key),
        Err(_) => true,
    });
    distinct.count()
}

impl BulkWriteResult {
    /// Adds lines that were written at the same time, and returns the first error that ends the request.
    /// The lines after that error count too, because they may have been executed.
    fn add(&mut self, outcomes: Vec<(usize, Result<(), ApiError>)>) -> Result<(), ApiError> {
        let mut fatal_error = None;
        for (line, outcome) in outcomes {
            self.last_line = line;
            let Err(error) = outcome else {
                self.written += 1;
                continue;
            };
            let problem = error.problem().name;
            self.failed.push(FailedLine {
                line,
                problem: problem.into(),
                detail: error.detail().into(),
            });
            let is_line_problem = LINE_PROBLEMS
                .iter()
                .any(|line_problem| line_problem.name == problem);
            if !is_line_problem || self.failed.len() > MAX_FAILED_LINES {
                fatal_error.get_or_insert_with(|| error.line(line));
            }
        }
        fatal_error.map_or(Ok(()), Err)
    }
}

/// Returns the lines of a body that are not blank, with their numbers from 1. An error is the last item.
fn lines(gateway: &Gateway, body: Body) -> impl Stream<Item = Result<(usize, Bytes), ApiError>> {
    let timeout = gateway.config.body_timeout;
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    // Bytes, not text: a line that is not UTF-8 fails by itself.
    let codec = AnyDelimiterCodec::new_with_max_length(b"\n".into(), Vec::new(), MAX_LINE_LENGTH);
    let start = (FramedRead::new(reader, codec), 1);
    let lines = futures::stream::try_unfold(start, move |(mut lines, number)| async move {
        let error = match tokio::time::timeout(timeout, lines.next()).await {
            Ok(None) => return Ok(None),
            // Reject a JSON array at once. With one element on each line, only the last has no comma, and
            // would be the only one written.
            Ok(Some(line)) if number == 1 && is_array(line.as_deref().unwrap_or(lines.read_buffer())) => {
                malformed_body(
                    "the body is a JSON array: send JSON Lines, one object on each line without commas. \
                     `jq -c '.[]'` converts it",
                )
            }
            Ok(Some(Ok(line))) => return Ok(Some(((number, line), (lines, number + 1)))),
            Ok(Some(Err(AnyDelimiterCodecError::MaxChunkLengthExceeded))) => ApiError::new(
                BODY_TOO_LARGE,
                format!("a line may have at most {MAX_LINE_LENGTH} bytes: write a larger record with PUT"),
            ),
            Ok(Some(Err(AnyDelimiterCodecError::Io(_)))) => {
                malformed_body("the connection ended before the body was complete")
            }
            Err(_) => {
                let timeout = humantime::format_duration(timeout);
                ApiError::new(BODY_TIMEOUT, format!("it did not arrive within {timeout}"))
            }
        };
        Err(error.line(number))
    });
    lines.try_filter(|(_, line)| future::ready(!without_surroundings(line).is_empty()))
}

fn is_array(start: &[u8]) -> bool {
    without_surroundings(start).starts_with(b"[")
}
