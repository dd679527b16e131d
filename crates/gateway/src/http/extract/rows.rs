//! Bodies of requests for rows and functions.

use axum::http::{HeaderMap, header};
use fencegate::internal::handler::problem::{ApiError, types::*};
use serde_json::value::RawValue;
use tokio::task::coop;

use super::body::{BoundedList, malformed_body, without_surroundings};
use crate::store::{BulkRows, Columns};

/// The maximum number of rows in one request.
const MAX_ROWS: usize = 100_000;

/// Returns the media type of a request's body, without its parameters.
pub fn media_type(headers: &HeaderMap) -> String {
    let text = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let essence = text.and_then(|text| text.split(';').next());
    essence.unwrap_or_default().trim().to_ascii_lowercase()
}

/// Parses a JSON object of columns or arguments.
pub fn parse_columns(json: &[u8]) -> Result<Columns, ApiError> {
    let json = str::from_utf8(without_surroundings(json));
    let json = json.map_err(|error| malformed_body(format!("the body is not UTF-8: {error}")))?;
    require_object(json)?;
    Columns::new(json).map_err(malformed_json)
}

/// Fails unless the JSON is an object. serde's own error would quote the whole value.
fn require_object(json: &str) -> Result<(), ApiError> {
    if json.starts_with('{') {
        Ok(())
    } else {
        Err(malformed_body("a JSON object is required here"))
    }
}

fn malformed_json(error: serde_json::Error) -> ApiError {
    malformed_body(error.to_string())
}

/// Rejects a body that looks like a form, CSV or UTF-16, and names that format. Other invalid JSON passes.
/// The body decides before the media type, because curl calls every body a form.
pub fn require_json(body: &[u8], media_type: &str) -> Result<(), ApiError> {
    let body = without_surroundings(body);
    let first_line = body.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let format = match body {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] => "text in UTF-16",
        [] | [b'{' | b'[', ..] => return Ok(()),
        _ if media_type.starts_with("multipart/") => "a form",
        _ if media_type == "text/csv" => "CSV",
        _ if first_line.contains(&b'=') => "a form",
        _ if first_line.iter().any(|byte| b",;\t".contains(byte)) => "CSV",
        _ => return Ok(()),
    };
    Err(malformed_body(format!(
        "the body is {format}: send JSON in UTF-8, with one object for each row"
    )))
}

/// The rows of a body that is a JSON array, JSON Lines or one object.
pub struct RowsBody {
    pub rows: BulkRows,
    pub places: RowPlaces,
}

/// Where each row is in its body.
pub enum RowPlaces {
    Elements,
    /// The number of each row's line, from 1.
    Lines(Vec<u32>),
}

impl RowPlaces {
    /// Names the row with this index in an error.
    pub fn locate(&self, error: ApiError, index: usize) -> ApiError {
        match self {
            Self::Elements => error.element(index + 1),
            Self::Lines(lines) => error.line(lines[index] as usize),
        }
    }
}

impl RowsBody {
    /// Parses the body. `max_length` is the maximum length of one row, in bytes.
    pub async fn parse(body: &[u8], max_length: usize) -> Result<Self, ApiError> {
        let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        let (objects, places) = if body.trim_ascii_start().starts_with(b"[") {
            let list: BoundedList<&RawValue, MAX_ROWS> =
                serde_json::from_slice(body).map_err(malformed_json)?;
            (list.0, RowPlaces::Elements)
        } else {
            split_lines(body).await?
        };
        if objects.len() > MAX_ROWS {
            let detail =
                format!("a request may have at most {MAX_ROWS} rows: send the others in the next one");
            return Err(ApiError::new(BODY_TOO_LARGE, detail));
        }
        let is_lone = objects.len() == 1 && matches!(places, RowPlaces::Lines(_));
        let mut rows = BulkRows::with_capacity(body.len());
        for (index, object) in objects.into_iter().enumerate() {
            // Lets this thread serve other requests in between, such as renewals.
            coop::consume_budget().await;
            let json = object.get();
            let added = if json.len() > max_length {
                Err(ApiError::new(
                    BODY_TOO_LARGE,
                    format!("a row may have at most {max_length} bytes"),
                ))
            } else {
                require_object(json).and_then(|()| rows.push(json).map_err(malformed_json))
            };
            added.map_err(|error| {
                if is_lone {
                    error
                } else {
                    places.locate(error, index)
                }
            })?;
        }
        Ok(Self { rows, places })
    }
}

/// Splits JSON values that follow each other. One may span several lines, as `jq` prints them.
async fn split_lines(body: &[u8]) -> Result<(Vec<&RawValue>, RowPlaces), ApiError> {
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<&RawValue>();
    let (mut objects, mut lines) = (Vec::new(), Vec::new());
    let (mut line, mut counted) = (1, 0);
    while let Some(value) = values.next()
        && objects.len() <= MAX_ROWS
    {
        coop::consume_budget().await;
        // The error has the line and the column.
        let value = value.map_err(malformed_json)?;
        let start = values.byte_offset() - value.get().len();
        line += body[counted..start].iter().filter(|byte| **byte == b'\n').count();
        counted = start;
        objects.push(value);
        lines.push(line as u32);
    }
    Ok((objects, RowPlaces::Lines(lines)))
}
