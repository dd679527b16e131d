//! Rows of the tables that the gateway serves: reads and fenced writes.

use std::fmt::Display;

use reqwest::{Method, RequestBuilder};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Client, ClientError, RowFilter, RowList, WriteOptions, path,
    request::{GatewayResponse, with_token},
    row_list::quoted_list,
};
use crate::{
    api::{
        bodies::WrittenRow,
        store_types::{RowKey, Version, WrittenRows},
    },
    types::{name::FenceName, token::Token},
};

const PREFER: &str = "Prefer";
const UPSERT: &str = "resolution=merge-duplicates";
const IGNORE_DUPLICATES: &str = "resolution=ignore-duplicates";

/// A client for the rows of one table under one fence. You get one from [`Client::table`].
///
/// The columns of a row are any type that serde turns into a JSON object: a struct, a map, or a
/// [`serde_json::Value`]. A `Value` rounds numbers to 64 bits, so send a long `numeric` as a string, and read
/// it as a [`RawValue`](serde_json::value::RawValue).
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
/// A dropped read leaves nothing behind. If you drop the future of a write, the write may still happen. See
/// [cancel safety](crate::client#cancel-safety).
#[derive(Debug, Clone)]
pub struct TableClient {
    client: Client,
    path: String,
    on_conflict: Option<String>,
    resolution: &'static str,
}

/// A client whose writes return the rows as they are stored, with defaults and generated values. You get one
/// from [`TableClient::returning`].
///
/// # Errors
/// Each method returns the errors of the [`TableClient`] method of the same name. In two more cases it
/// returns [`ClientError::Unexpected`], although the write has succeeded: if the client lacks the right
/// `read`, and if a row is not a `T`.
///
/// # Cancel safety
/// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
#[derive(Debug, Clone, Copy)]
pub struct ReturningClient<'a>(&'a TableClient);

/// A row and its version, as a read or a write of a [`ReturningClient`] returns them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row<T = serde_json::Value> {
    /// The values of the row's columns.
    pub columns: T,
    /// A hash of the columns. Pass it in [`Condition::Version`](super::Condition::Version) to write only if
    /// the row is unchanged.
    pub version: Version,
}

impl Client {
    /// Returns a client for the rows of a table under a fence. The gateway must serve the table
    /// (`serve --table`). This call sends no request.
    pub fn table(&self, fence: &FenceName, table: &str) -> TableClient {
        TableClient {
            client: self.clone(),
            path: path::table(fence, table),
            on_conflict: None,
            resolution: UPSERT,
        }
    }
}

impl TableClient {
    /// Reads a row. Returns `None` if the fence has no row with this key.
    ///
    /// # Errors
    /// Returns a [`ClientError::Problem`] named `table-not-found` if the gateway does not serve the table.
    /// Returns [`ClientError::Request`] if a value of the key is empty, `.` or `..`,
    /// [`ClientError::Unexpected`] if the row is not a `T`, or another of the
    /// [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn read<T: DeserializeOwned>(&self, key: &RowKey) -> Result<Option<Row<T>>, ClientError> {
        self.read_row(self.request(Method::GET, key)?).await
    }

    /// Like [`TableClient::read`], and checks that the token is current. The read then sees all writes of
    /// earlier holders.
    ///
    /// # Errors
    /// Returns an error for which [`ClientError::is_refused`] is true if the token is refused. The other
    /// errors are those of [`TableClient::read`].
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn read_with<T: DeserializeOwned>(
        &self,
        token: &Token,
        key: &RowKey,
    ) -> Result<Option<Row<T>>, ClientError> {
        self.read_row(with_token(self.request(Method::GET, key)?, token))
            .await
    }

    /// Lists the rows that meet a filter, in the filter's order and then by their key. No request is sent
    /// until you call [`RowList::next_page`].
    pub fn list(&self, filter: &RowFilter) -> RowList {
        RowList::new(self.client.clone(), self.path.clone(), filter, None)
    }

    /// Like [`TableClient::list`], but each page is refused unless the token is current.
    pub fn list_with(&self, token: &Token, filter: &RowFilter) -> RowList {
        RowList::new(
            self.client.clone(),
            self.path.clone(),
            filter,
            Some(token.clone()),
        )
    }

    /// Returns a client whose writes return the rows as they are stored.
    pub fn returning(&self) -> ReturningClient<'_> {
        ReturningClient(self)
    }

    /// Returns a client whose `upsert_many` finds existing rows by these columns, instead of the primary key.
    /// They must have a unique index.
    #[must_use]
    pub fn on_conflict(&self, columns: impl IntoIterator<Item = impl Display>) -> Self {
        Self {
            on_conflict: Some(quoted_list(columns)),
            ..self.clone()
        }
    }

    /// Returns a client whose `upsert_many` skips existing rows, instead of updating them.
    #[must_use]
    pub fn ignore_duplicates(&self) -> Self {
        Self {
            resolution: IGNORE_DUPLICATES,
            ..self.clone()
        }
    }

    /// Inserts all rows or none of them. `options` must not have a condition.
    ///
    /// # Errors
    /// Returns the same errors as [`TableClient::put`]. If one row has caused the error, the problem's `line`
    /// is the 1-based index of that row.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn insert_many(
        &self,
        token: &Token,
        rows: &[impl Serialize],
        options: &WriteOptions,
    ) -> Result<WrittenRows, ClientError> {
        self.client.write(self.post(&rows), token, options).await?.json()
    }

    /// Like [`TableClient::insert_many`], but updates the rows whose keys already exist. Such a row keeps the
    /// columns that you leave out. See also [`TableClient::on_conflict`] and
    /// [`TableClient::ignore_duplicates`].
    ///
    /// # Errors
    /// Returns the same errors as [`TableClient::insert_many`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn upsert_many(
        &self,
        token: &Token,
        rows: &[impl Serialize],
        options: &WriteOptions,
    ) -> Result<WrittenRows, ClientError> {
        let request = self.upsert(rows);
        self.client.write(request, token, options).await?.json()
    }

    /// Inserts a row, and returns its key and its version. The table may generate the key. `options` must not
    /// have a condition.
    ///
    /// # Errors
    /// Returns the same errors as [`TableClient::put`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn insert(
        &self,
        token: &Token,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<(RowKey, Version), ClientError> {
        let written: WrittenRow = self
            .client
            .write(self.post(columns), token, options)
            .await?
            .json()?;
        let unexpected = |_| ClientError::Unexpected("its key is not UTF-8".into());
        Ok((written.key.parse().map_err(unexpected)?, written.version))
    }

    /// Inserts or replaces a row, and returns its new version. The columns that you leave out get their
    /// defaults.
    ///
    /// # Errors
    /// Returns the errors of [`Client::put`], and [`ClientError::Request`] if a value of the key is empty,
    /// `.` or `..`. A [`ClientError::Problem`] can also have these names:
    ///
    /// - `table-not-found` if the gateway does not serve the table;
    /// - `row-invalid` for an unknown column or an invalid value;
    /// - `row-refused` if a constraint or a trigger rejects the write;
    /// - `row-forbidden` if a grant or a policy of the table does not allow the write;
    /// - `fence-mismatch` if the row belongs to another fence.
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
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

    /// Updates the given columns of a row, and returns its new version. The other columns keep their values.
    ///
    /// # Errors
    /// Returns a [`ClientError::Problem`] named `row-not-found` if the row does not exist. The other errors
    /// are those of [`TableClient::put`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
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

    /// Deletes a row. Without a condition, deleting a row that does not exist succeeds.
    ///
    /// # Errors
    /// Returns the same errors as [`TableClient::put`].
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn delete(
        &self,
        token: &Token,
        key: &RowKey,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        let request = self.request(Method::DELETE, key)?;
        self.client.write(request, token, options).await.map(drop)
    }

    fn post(&self, body: &impl Serialize) -> RequestBuilder {
        self.client.request(Method::POST, &self.path).json(body)
    }

    fn upsert(&self, rows: &[impl Serialize]) -> RequestBuilder {
        let request = self.post(&rows).header(PREFER, self.resolution);
        match &self.on_conflict {
            Some(columns) => request.query(&[("on_conflict", columns)]),
            None => request,
        }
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
        answer.row().map(Some)
    }
}

impl ReturningClient<'_> {
    /// Like [`TableClient::insert`], but returns the stored row. [`ReturningClient`] describes the errors and
    /// cancel safety.
    pub async fn insert<T: DeserializeOwned>(
        self,
        token: &Token,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<Row<T>, ClientError> {
        self.write(self.0.post(columns), token, options).await?.row()
    }

    /// Like [`TableClient::put`], but returns the stored row. [`ReturningClient`] describes the errors and
    /// cancel safety.
    pub async fn put<T: DeserializeOwned>(
        self,
        token: &Token,
        key: &RowKey,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<Row<T>, ClientError> {
        let request = self.0.request(Method::PUT, key)?.json(columns);
        self.write(request, token, options).await?.row()
    }

    /// Like [`TableClient::patch`], but returns the stored row. [`ReturningClient`] describes the errors and
    /// cancel safety.
    pub async fn patch<T: DeserializeOwned>(
        self,
        token: &Token,
        key: &RowKey,
        columns: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<Row<T>, ClientError> {
        let request = self.0.request(Method::PATCH, key)?.json(columns);
        self.write(request, token, options).await?.row()
    }

    /// Like [`TableClient::insert_many`], but returns the stored rows. [`ReturningClient`] describes the
    /// errors and cancel safety.
    pub async fn insert_many<T: DeserializeOwned>(
        self,
        token: &Token,
        rows: &[impl Serialize],
        options: &WriteOptions,
    ) -> Result<Vec<T>, ClientError> {
        self.write(self.0.post(&rows), token, options).await?.json()
    }

    /// Like [`TableClient::upsert_many`], but returns the stored rows. With
    /// [`TableClient::ignore_duplicates`], it returns only the new rows. [`ReturningClient`] describes the
    /// errors and cancel safety.
    pub async fn upsert_many<T: DeserializeOwned>(
        self,
        token: &Token,
        rows: &[impl Serialize],
        options: &WriteOptions,
    ) -> Result<Vec<T>, ClientError> {
        let request = self.0.upsert(rows);
        self.write(request, token, options).await?.json()
    }

    async fn write(
        self,
        request: RequestBuilder,
        token: &Token,
        options: &WriteOptions,
    ) -> Result<GatewayResponse, ClientError> {
        let request = request.header(PREFER, "return=representation");
        let answer = self.0.client.write(request, token, options).await?;
        if answer.headers.contains_key("preference-applied") {
            Ok(answer)
        } else {
            Err(ClientError::Unexpected(
                "the write succeeded, but returned no row: the client needs the right read".into(),
            ))
        }
    }
}

impl GatewayResponse {
    fn row<T: DeserializeOwned>(&self) -> Result<Row<T>, ClientError> {
        Ok(Row {
            columns: self.json()?,
            version: self.entity_tag()?,
        })
    }
}
