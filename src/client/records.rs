//! Records: reads and fenced writes.

use reqwest::{Method, RequestBuilder, header};
use time::{OffsetDateTime, format_description::well_known::Rfc2822};

use futures::stream::BoxStream;

use super::{
    Client, ClientError, RecordEntry, WriteOptions, path,
    request::{GatewayResponse, with_token},
};
use crate::{
    api::{
        bodies::WrittenRecord,
        store_types::{Condition, Record, Value, Version},
    },
    error::RefusalReason,
    lease::Lease,
    types::{
        name::{FenceName, RecordKey},
        token::Token,
    },
};

impl Client {
    /// Reads a record. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns the [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn read(&self, fence: &FenceName, key: &RecordKey) -> Result<Option<Record>, ClientError> {
        self.read_record(self.request(Method::GET, &path::record(fence, key)))
            .await
    }

    /// Reads a record, and checks that the token is current. The read then sees all writes of earlier
    /// holders. Returns `None` if the record does not exist.
    ///
    /// # Errors
    /// Returns an error for which [`ClientError::is_refused`] is true if the token is refused, or one of the
    /// [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn read_with(
        &self,
        fence: &FenceName,
        token: &Token,
        key: &RecordKey,
    ) -> Result<Option<Record>, ClientError> {
        self.read_record(with_token(
            self.request(Method::GET, &path::record(fence, key)),
            token,
        ))
        .await
    }

    async fn read_record(&self, request: RequestBuilder) -> Result<Option<Record>, ClientError> {
        let answer = match self.send(request).await {
            Err(error) if error.is_problem("record-not-found") => return Ok(None),
            answer => answer?,
        };
        let updated_at = OffsetDateTime::parse(answer.header(header::LAST_MODIFIED)?, &Rfc2822);
        Ok(Some(Record {
            version: answer.entity_tag()?,
            updated_at: updated_at
                .map_err(|error| ClientError::Unexpected(format!("Last-Modified: {error}")))?,
            value: Value {
                content_type: answer.header(header::CONTENT_TYPE)?.to_owned(),
                bytes: answer.body,
            },
        }))
    }

    /// Lists the records of a fence whose keys begin with `prefix`, in byte order, without their values.
    ///
    /// The stream requests each page when you poll it, and you can drop it at any time.
    ///
    /// # Errors
    /// If a page fails, the stream yields one of the [common errors](crate::client#errors) and ends.
    pub fn records(
        &self,
        fence: &FenceName,
        prefix: &str,
    ) -> BoxStream<'static, Result<RecordEntry, ClientError>> {
        self.list(path::records(fence), "records", &[("prefix", prefix)])
    }

    /// Creates or replaces a record if the token may write, and returns the record's new version.
    ///
    /// # Errors
    /// Returns an error for which [`ClientError::is_refused`] is true if the token may not write. Returns a
    /// [`ClientError::Problem`] named `version-mismatch` if the condition in `options` is not met, or one of
    /// the [common errors](crate::client#errors). If [`ClientError::is_outcome_unknown`] is true, the write
    /// may have happened despite the error.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn put(
        &self,
        fence: &FenceName,
        token: &Token,
        key: &RecordKey,
        value: &Value,
        options: &WriteOptions,
    ) -> Result<Version, ClientError> {
        let request = self
            .request(Method::PUT, &path::record(fence, key))
            .header(header::CONTENT_TYPE, &value.content_type)
            .body(value.bytes.clone());
        self.write(request, token, options).await?.version()
    }

    /// Applies a JSON merge patch (RFC 7396) to a record if the token may write, and returns the record's new
    /// version.
    ///
    /// # Errors
    /// Returns a [`ClientError::Problem`] named `record-not-found` if the record does not exist, or
    /// `record-not-json` if its value is not JSON. The other errors are those of [`Client::put`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn patch(
        &self,
        fence: &FenceName,
        token: &Token,
        key: &RecordKey,
        patch: &serde_json::Value,
        options: &WriteOptions,
    ) -> Result<Version, ClientError> {
        let request = self
            .request(Method::PATCH, &path::record(fence, key))
            .header(header::CONTENT_TYPE, "application/merge-patch+json")
            .body(patch.to_string());
        self.write(request, token, options).await?.version()
    }

    /// Deletes a record if the token may write. Without a condition, deleting a record that does not exist
    /// succeeds.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn delete(
        &self,
        fence: &FenceName,
        token: &Token,
        key: &RecordKey,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.write(
            self.request(Method::DELETE, &path::record(fence, key)),
            token,
            options,
        )
        .await
        .map(drop)
    }

    pub(super) async fn write(
        &self,
        request: RequestBuilder,
        token: &Token,
        options: &WriteOptions,
    ) -> Result<GatewayResponse, ClientError> {
        let request = with_token(request, token);
        let request = match options.condition {
            Condition::Always => request,
            Condition::Absent => request.header(header::IF_NONE_MATCH, "*"),
            Condition::Present => request.header(header::IF_MATCH, "*"),
            Condition::Version(version) => request.header(header::IF_MATCH, format!("\"{version}\"")),
        };
        self.send_write(request, options.idempotency_key.as_ref()).await
    }
}

impl Lease<Client> {
    /// Reads a record of the lease's fence, and checks that the lease's token is still current. Returns
    /// `None` if the record does not exist.
    ///
    /// # Errors
    /// If the lease has ended, [`ClientError::needs_new_lease`] is true for the error. The other errors are
    /// those of [`Client::read_with`]. A stale token also marks the lease as lost.
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn read(&self, key: &RecordKey) -> Result<Option<Record>, ClientError> {
        let client = self.provider();
        self.send(|| client.read_with(self.fence(), self.token(), key))
            .await
    }

    /// Creates or replaces a record of the lease's fence, and returns the record's new version.
    ///
    /// If the database has restarted, this renews the lease and repeats the write. So do
    /// [`patch`](Self::patch) and [`delete`](Self::delete).
    ///
    /// # Errors
    /// If the lease has ended, [`ClientError::needs_new_lease`] is true for the error. The other errors are
    /// those of [`Client::put`]. A stale token also marks the lease as lost.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn put(
        &self,
        key: &RecordKey,
        bytes: Vec<u8>,
        content_type: &str,
        options: WriteOptions,
    ) -> Result<Version, ClientError> {
        let value = Value {
            bytes,
            content_type: content_type.to_owned(),
        };
        let client = self.provider();
        self.send(|| client.put(self.fence(), self.token(), key, &value, &options))
            .await
    }

    /// Applies a JSON merge patch (RFC 7396) to a record of the lease's fence, and returns the record's new
    /// version.
    ///
    /// # Errors
    /// If the lease has ended, [`ClientError::needs_new_lease`] is true for the error. The other errors are
    /// those of [`Client::patch`]. A stale token also marks the lease as lost.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn patch(
        &self,
        key: &RecordKey,
        patch: &serde_json::Value,
        options: WriteOptions,
    ) -> Result<Version, ClientError> {
        let client = self.provider();
        self.send(|| client.patch(self.fence(), self.token(), key, patch, &options))
            .await
    }

    /// Deletes a record of the lease's fence. Without a condition, deleting a record that does not exist
    /// succeeds.
    ///
    /// # Errors
    /// If the lease has ended, [`ClientError::needs_new_lease`] is true for the error. The other errors are
    /// those of [`Client::delete`]. A stale token also marks the lease as lost.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn delete(&self, key: &RecordKey, options: WriteOptions) -> Result<(), ClientError> {
        let client = self.provider();
        self.send(|| client.delete(self.fence(), self.token(), key, &options))
            .await
    }

    /// Sends a request under the lease. After a restart of the database, the token is refused until the lease
    /// is renewed, so this renews the lease and repeats the request.
    async fn send<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, ClientError> {
        self.confirm().await?;
        let response = match request().await {
            Err(error) if error.refusal_reason() == Some(RefusalReason::NotRenewed) => {
                self.renew().await?;
                request().await
            }
            response => response,
        };
        if response.as_ref().is_err_and(ClientError::is_stale) {
            self.note_loss();
        }
        response
    }
}

impl GatewayResponse {
    fn version(&self) -> Result<Version, ClientError> {
        Ok(self.json::<WrittenRecord>()?.version)
    }

    /// Returns the version in the header `ETag`, which a compressing proxy may have made weak.
    pub(super) fn entity_tag(&self) -> Result<Version, ClientError> {
        let tag = self
            .header(header::ETAG)?
            .trim_start_matches("W/")
            .trim_matches('"');
        let unexpected = |_| ClientError::Unexpected("its ETag is not a version".into());
        tag.parse().map(Version).map_err(unexpected)
    }
}
