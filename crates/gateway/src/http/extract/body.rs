//! Bodies of requests and responses. Large bodies share one memory limit, and the results of writes have
//! another. A request body that ends early is never mistaken for a complete one.
//!
//! Over HTTP/2, a body that waits for memory stalls the other bodies of its connection. The connection can
//! then need more memory than the manual allows for it.

use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc, time::Duration};

use axum::{
    body::{self, Body, BodyDataStream, Bytes, HttpBody},
    extract::{FromRequest, Request},
    http::header,
    response::Response,
};
use fencegate::internal::{
    handler::problem::{ApiError, types::*},
    text,
};
use futures::StreamExt;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, RefOr, Schema, Type, schema::SchemaType},
};

use crate::{
    http::{Config, Gateway},
    store::ResultMemory,
};

/// How far beyond its limit a rejected body is still read, and for how long. A client that is still sending
/// when the connection closes would see a broken pipe instead of the response.
const MAX_DISCARDED_BYTES: usize = 4 * 1024 * 1024;
const MAX_DISCARD_TIME: Duration = Duration::from_secs(2);

/// `read_body` and `count_response` do not count bodies up to this size against the memory limit, so that
/// small requests succeed while large ones use up the memory.
const UNCOUNTED_BYTES: usize = 16 * 1024;
/// How long a request body waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// Memory for the bodies of requests, and of responses to reads: one semaphore permit per byte.
pub struct BodyMemory {
    permits: Arc<Semaphore>,
    total: usize,
    /// The results of writes, which have a limit of their own.
    pub results: Arc<ResultMemory>,
}

/// A body's part of the memory limit. Keep it as long as the bytes, even if they outlive their request.
pub type BodyPermit = Option<OwnedSemaphorePermit>;

impl BodyMemory {
    /// Raises the limit if necessary, so that the longest permitted body fits.
    pub fn new(config: &Config) -> Self {
        let longest = config.max_value.max(config.max_transaction).max(config.max_json);
        let total = config.max_bodies.max(longest).min(Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(total)),
            total,
            results: ResultMemory::new(total / 2),
        }
    }

    /// Returns how much is in use, in bytes.
    pub fn used(&self) -> usize {
        self.total - self.permits.available_permits()
    }

    /// Waits until memory is free for a request body, and reserves it. A length above the limit reserves all
    /// memory.
    pub async fn reserve(&self, length: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let permits = self
            .permits
            .clone()
            .acquire_many_owned(length.min(self.total) as u32);
        let reserved = tokio::time::timeout(MEMORY_TIMEOUT, permits).await;
        reserved.ok().and_then(Result::ok).ok_or_else(no_memory)
    }

    /// Counts a response body against the limit for as long as its bytes are in memory, which is until the
    /// client has read them.
    fn hold(&self, bytes: Bytes) -> Result<Bytes, ApiError> {
        struct CountedBytes {
            bytes: Bytes,
            _permit: OwnedSemaphorePermit,
        }

        impl AsRef<[u8]> for CountedBytes {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }

        let permits = u32::try_from(bytes.len()).ok();
        let permit = permits.and_then(|permits| self.permits.clone().try_acquire_many_owned(permits).ok());
        Ok(Bytes::from_owner(CountedBytes {
            bytes,
            _permit: permit.ok_or_else(no_memory)?,
        }))
    }
}

fn no_memory() -> ApiError {
    let detail =
        "the gateway has reached its memory limit for bodies: try again later, or use another gateway";
    ApiError::new(TOO_MANY_BODIES, detail)
}

/// Counts the response to a read against the memory limit, and fails if it does not fit. Do not use this for
/// a write: the write has happened, so its response must arrive. Streams have limits of their own.
pub async fn count_response(gateway: &Gateway, response: Response) -> Result<Response, ApiError> {
    let length = response.body().size_hint().exact().unwrap_or_default();
    if length <= UNCOUNTED_BYTES as u64 {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let bytes = body::to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Response::from_parts(
        head,
        gateway.body_memory.hold(bytes)?.into(),
    ))
}

/// Reads a whole body of at most `limit` bytes, within [`Config::body_timeout`](crate::http::Config).
pub async fn read_body(
    gateway: &Gateway,
    body: Body,
    limit: usize,
) -> Result<(Vec<u8>, BodyPermit), ApiError> {
    let timeout = gateway.config.body_timeout;
    let read = tokio::time::timeout(timeout, collect(body, limit, &gateway.body_memory)).await;
    read.unwrap_or_else(|_| {
        let detail = format!(
            "the body did not arrive within {}",
            humantime::format_duration(timeout)
        );
        Err(ApiError::new(BODY_TIMEOUT, detail))
    })
}

async fn collect(body: Body, limit: usize, memory: &BodyMemory) -> Result<(Vec<u8>, BodyPermit), ApiError> {
    let too_large = || ApiError::new(BODY_TOO_LARGE, format!("the body may have at most {limit} bytes"));
    let size = body.size_hint();
    let announced = usize::try_from(size.lower()).unwrap_or(usize::MAX);
    if announced > limit.saturating_add(MAX_DISCARDED_BYTES) {
        return Err(too_large());
    }
    let mut chunks = body.into_data_stream();
    let read = async {
        if announced > limit {
            return Err(too_large());
        }
        // If the body's length is unknown, reserve memory for the longest one that is allowed.
        let reserved = if size.exact().is_some() { announced } else { limit };
        let (mut bytes, mut permit) = (Vec::new(), None);
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|_| malformed_body("the connection ended before the body was complete"))?;
            let length = bytes.len() + chunk.len();
            if length > limit {
                return Err(too_large());
            }
            if permit.is_none() && length > UNCOUNTED_BYTES {
                permit = Some(memory.reserve(reserved).await?);
                bytes.reserve_exact(announced.saturating_sub(bytes.len()));
            }
            bytes.extend_from_slice(&chunk);
        }
        if let Some(permit) = &mut permit {
            drop(permit.split(reserved.saturating_sub(bytes.len())));
        }
        Ok((bytes, permit))
    };
    let error = match read.await {
        Ok(read) => return Ok(read),
        Err(error) => error,
    };
    discard(chunks, announced.max(MAX_DISCARDED_BYTES)).await;
    Err(error)
}

/// Reads the rest of a body, up to about this many bytes, and at most for [`MAX_DISCARD_TIME`].
pub async fn discard(mut chunks: BodyDataStream, max_length: usize) {
    let mut length = 0;
    let read = async {
        while let Some(Ok(chunk)) = chunks.next().await
            && length <= max_length
        {
            length += chunk.len();
        }
    };
    let _ = tokio::time::timeout(MAX_DISCARD_TIME, read).await;
}

pub fn malformed_body(detail: impl Into<String>) -> ApiError {
    ApiError::new(BODY_MALFORMED, detail)
}

/// The body of a request. A body with a `Content-Encoding` is rejected.
pub struct PlainBody(pub Body);

impl<S: Sync> FromRequest<S> for PlainBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let (head, body) = request.into_parts();
        let mut encodings = head.headers.get_all(header::CONTENT_ENCODING).iter();
        let is_encoded = encodings.any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity"));
        if is_encoded && body.size_hint().exact() != Some(0) {
            let detail = "send the body without Content-Encoding. To store compressed bytes, name their media type, such as application/gzip";
            return Err(
                ApiError::new(MEDIA_TYPE_UNSUPPORTED, detail).header(header::ACCEPT_ENCODING, "identity")
            );
        }
        Ok(Self(body))
    }
}

/// A JSON object with optional fields. An empty body and `null` stand for an empty object.
pub struct OptionalJson<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Arc<Gateway>> for OptionalJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, gateway: &Arc<Gateway>) -> Result<Self, ApiError> {
        let PlainBody(body) = PlainBody::from_request(request, gateway).await?;
        let (bytes, _permit) = read_body(gateway, body, gateway.config.max_json).await?;
        match without_surroundings(&bytes) {
            b"" | b"null" => parse_json(b"{}").map(Self),
            bytes => parse_json(bytes).map(Self),
        }
    }
}

/// Parses a JSON object. Serde would also accept an array of the fields, but their order is not part of the
/// API.
pub fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let bytes = without_surroundings(bytes);
    if !bytes.starts_with(b"{") {
        return Err(malformed_body("a JSON object is required here"));
    }
    serde_json::from_slice(bytes).map_err(|error| malformed_body(error.to_string()))
}

/// Strips the white space around JSON, and the byte order mark that Windows programs put into files.
pub fn without_surroundings(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes).trim_ascii()
}

/// A JSON object that rejects duplicate keys, because one of two tokens would otherwise be ignored. Like
/// [`BoundedList`], it keeps at most `MAX + 1` members.
pub struct UniqueKeys<T, const MAX: usize>(pub BTreeMap<String, T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for UniqueKeys<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct UniqueKeysVisitor<T, const MAX: usize>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for UniqueKeysVisitor<T, MAX> {
            type Value = UniqueKeys<T, MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut values = BTreeMap::new();
                while let Some((key, value)) = map.next_entry::<String, T>()? {
                    if values.contains_key(&key) {
                        return Err(A::Error::custom(format!("the object has {key:.200?} twice")));
                    }
                    if values.len() <= MAX {
                        values.insert(key, value);
                    }
                }
                Ok(UniqueKeys(values))
            }
        }
        deserializer.deserialize_map(UniqueKeysVisitor(PhantomData))
    }
}

/// A JSON array that keeps at most `MAX + 1` elements, which is enough for the caller to reject it as too
/// long. The elements of a long array could take many times the memory of its text.
pub struct BoundedList<T, const MAX: usize>(pub Vec<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedList<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedList<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Self, A::Error> {
        while let Some(element) = elements.next_element()? {
            self.0.push(element);
            if self.0.len() > MAX {
                return IgnoredAny.visit_seq(elements).map(|_| self);
            }
        }
        Ok(self)
    }
}

/// A duration in JSON: `"10s"`, `"1m 30s"`, `"500ms"`, or a number of seconds.
pub struct JsonDuration(pub Duration);

impl<'de> Deserialize<'de> for JsonDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        let duration = match (value.as_str(), value.as_f64()) {
            (Some(text), _) if text.parse::<f64>().is_ok() => {
                Err(format!("leave out the quotes, or write \"{text}s\""))
            }
            (Some(text), _) => text::parse_duration(text),
            (_, Some(seconds)) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string()),
            _ => Err("write \"10s\", \"1m 30s\", or a number of seconds".into()),
        };
        duration
            .map(Self)
            .map_err(|advice| D::Error::custom(format!("{value} is not a duration: {advice}")))
    }
}

impl ToSchema for JsonDuration {}

impl PartialSchema for JsonDuration {
    fn schema() -> RefOr<Schema> {
        let types = SchemaType::from_iter([Type::String, Type::Number]);
        let description = "A text such as `10s` or `1m 30s`, or a number of seconds";
        ObjectBuilder::new()
            .schema_type(types)
            .description(Some(description))
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_texts_or_seconds() {
        let parse = |text: &str| serde_json::from_str::<JsonDuration>(text).map(|duration| duration.0);
        for (text, seconds) in [(r#""1m 30s""#, 90.0), ("30", 30.0), ("0.5", 0.5), ("0", 0.0)] {
            assert_eq!(parse(text).unwrap().as_secs_f64(), seconds, "{text}");
        }
        for invalid in [r#""30""#, "{}", "-1", "1e300", "true", r#""soon""#] {
            let error = parse(invalid).unwrap_err().to_string();
            assert!(error.contains("is not a duration: "), "{error}");
        }
    }
}
