//! Rows of the tables that the gateway serves: reads and fenced writes.

use reqwest::{Method, RequestBuilder};
use serde::{Serialize, de::DeserializeOwned};

use super::{Client, ClientError, WriteOptions, path, request::with_token};
use crate::{
    http_api::WrittenRow,
    name::FenceName,
    store::{RowKey, Version},
    token::Token,
};

/// The rows of one table under one fence.
///
/// Columns are any type that serde turns into a JSON object: a struct, a map, or a [`serde_json::Value`].
/// That last one rounds numbers to 64 bits, so send a long `numeric` as a string, and read it as a
/// [`RawValue`](serde_json::value::RawValue).
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use fencegate::client::{Client, RowKey};
///
/// let client = Client::new("http://127.0.0.1:7411")?;
/// let lease = client.acquire("billing", std::time::Duration::from_secs(10)).await?;
/// let invoices = client.table(lease.fence(), "invoice");
/// let paid = serde_json::json!({"paid": true});
/// invoices.patch(lease.token(), &RowKey::new(7), &paid, &Default::default()).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Cancel safety
/// A write whose future is dropped may or may not happen.
#[derive(Debug, Clone)]
pub struct TableClient {
    client: Client,
    path: String,
}

/// A row that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row<T = serde_json::Value> {
    /// Its columns.
    pub columns: T,
    /// A hash of them, for [`Condition::Version`](super::Condition::Version).
    pub version: Version,
}

impl Client {
    /// Returns the client of a table's rows under a fence. The gateway has to serve it: `serve --table`.
    pub fn table(&self, fence: &FenceName, table: &str) -> TableClient {
        TableClient {
            client: self.clone(),
            path: path::table(fence, table),
        }
    }
}

impl TableClient {
    /// Reads a row. Returns `None` if the fence has none with this key.
    ///
    /// # Errors
    /// [`ClientError::Problem`] with the name `table-not-found` if the gateway does not serve the table.
    pub async fn read<T: DeserializeOwned>(&self, key: &RowKey) -> Result<Option<Row<T>>, ClientError> {
        self.read_row(self.request(Method::GET, key)?).await
    }

    /// Reads a row if the token is current: no other holder has written then.
    ///
    /// # Errors
    /// [`ClientError::is_refused`] if it is not.
    pub async fn read_with<T: DeserializeOwned>(
        &self,
        token: &Token,
        key: &RowKey,
    ) -> Result<Option<Row<T>>, ClientError> {
        self.read_row(with_token(self.request(Method::GET, key)?, token))
            .await
    }

    /// Inserts a row, and returns its key, which the table may generate. `options` has no condition.
    ///
    /// # Errors
    /// As [`TableClient::put`].
    pub async fn insert(
        &self,
        token: &Token,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<(RowKey, Version), ClientError> {
        let request = self.client.request(Method::POST, &self.path).json(columns);
        let written: WrittenRow = self.client.write(request, token, options).await?.json()?;
        let unexpected = |_| ClientError::Unexpected("its key is not UTF-8".into());
        Ok((written.key.parse().map_err(unexpected)?, written.version))
    }

    /// Inserts or replaces a row. The other columns get their defaults.
    ///
    /// # Errors
    /// As [`Client::put`]; also [`ClientError::Problem`] with the names `row-invalid`, `row-refused`,
    /// `row-forbidden` and `fence-mismatch`.
    pub async fn put(
        &self,
        token: &Token,
        key: &RowKey,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<Version, ClientError> {
        let request = self.request(Method::PUT, key)?.json(columns);
        Ok(self
            .client
            .write(request, token, options)
            .await?
            .json::<WrittenRow>()?
            .version)
    }

    /// Updates these columns of a row.
    ///
    /// # Errors
    /// As [`TableClient::put`]; also `row-not-found`.
    pub async fn patch(
        &self,
        token: &Token,
        key: &RowKey,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<Version, ClientError> {
        let request = self.request(Method::PATCH, key)?.json(columns);
        Ok(self
            .client
            .write(request, token, options)
            .await?
            .json::<WrittenRow>()?
            .version)
    }

    /// Deletes a row. Does nothing if there is none and no condition.
    ///
    /// # Errors
    /// As [`TableClient::put`].
    pub async fn delete(
        &self,
        token: &Token,
        key: &RowKey,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        let request = self.request(Method::DELETE, key)?;
        self.client.write(request, token, options).await.map(drop)
    }

    fn request(&self, method: Method, key: &RowKey) -> Result<RequestBuilder, ClientError> {
        // URLs resolve these segments, and proxies merge slashes: the request would reach another path.
        if key
            .values()
            .iter()
            .any(|value| ["", ".", ".."].contains(&value.as_str()))
        {
            let detail = r#"a path cannot have the key "", "." or "..": write this row in a transaction"#;
            return Err(ClientError::Request(detail.into()));
        }
        Ok(self.client.request(method, &format!("{}/{key}", self.path)))
    }

    async fn read_row<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<Option<Row<T>>, ClientError> {
        let answer = match self.client.send(request).await {
            Err(error) if error.is_problem("row-not-found") => return Ok(None),
            answer => answer?,
        };
        Ok(Some(Row {
            columns: answer.json()?,
            version: answer.entity_tag()?,
        }))
    }
}
