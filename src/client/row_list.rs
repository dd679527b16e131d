//! Lists of rows, page by page.

use std::fmt::Display;

use reqwest::{Method, header};
use serde::de::DeserializeOwned;

use super::{Client, ClientError, request::with_token};
use crate::{text::quote, types::token::Token};

/// The filters, columns and order of a list of rows. A row is listed only if it meets all conditions. As in
/// SQL, a null meets no comparison, not even [`neq`](Self::neq).
///
/// ```no_run
/// # async fn example(invoices: fencegate::client::TableClient)
/// #     -> Result<(), fencegate::client::ClientError> {
/// use fencegate::client::RowFilter;
///
/// let unpaid = RowFilter::new().eq("paid", false).lt("due", "2026-12-27").select(["id", "amount"]);
/// let mut pages = invoices.list(&unpaid);
/// while let Some(rows) = pages.next_page::<serde_json::Value>().await? {
///     println!("{} unpaid invoices", rows.len());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct RowFilter {
    parameters: Vec<(String, String)>,
    order: Vec<String>,
}

macro_rules! comparisons {
    ($($operator:ident $meaning:literal)*) => {$(
        #[doc = concat!("Keeps the rows whose column is ", $meaning, " the value.")]
        pub fn $operator(self, column: &str, value: impl Display) -> Self {
            self.condition(column, format!("{}.{value}", stringify!($operator)))
        }
    )*};
}

impl RowFilter {
    /// Returns a filter that selects all rows and all columns.
    pub fn new() -> Self {
        Self::default()
    }

    comparisons! {
        eq "equal to" neq "not equal to" lt "less than" lte "less than or equal to"
        gt "greater than" gte "greater than or equal to"
    }

    /// Keeps the rows whose column is one of the values.
    pub fn is_in(self, column: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        self.condition(column, format!("in.({})", quoted_list(values)))
    }

    /// Keeps the rows whose column is null.
    pub fn is_null(self, column: &str) -> Self {
        self.condition(column, "is.null".into())
    }

    /// Keeps the rows whose column is not null.
    pub fn is_not_null(self, column: &str) -> Self {
        self.condition(column, "is.not_null".into())
    }

    /// Selects only these columns of each row. Call this at most once, or [`RowList::next_page`] fails.
    pub fn select(mut self, columns: impl IntoIterator<Item = impl Display>) -> Self {
        self.parameters.push(("select".into(), quoted_list(columns)));
        self
    }

    /// Sorts the rows by this column, after the columns of earlier calls. Nulls come last.
    pub fn order_by(mut self, column: &str) -> Self {
        self.order.push(quote(column));
        self
    }

    /// Like [`RowFilter::order_by`], but nulls and the highest values come first.
    pub fn order_by_descending(mut self, column: &str) -> Self {
        self.order.push(quote(column) + ".desc");
        self
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000. The default is 100. If the number is out
    /// of range, or if you call this twice, [`RowList::next_page`] fails.
    pub fn page_length(mut self, rows: u32) -> Self {
        self.parameters.push(("limit".into(), rows.to_string()));
        self
    }

    fn condition(mut self, column: &str, condition: String) -> Self {
        self.parameters.push((format!("\"{column}\""), condition));
        self
    }
}

pub(super) fn quoted_list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items = items.into_iter().map(|item| quote(&item.to_string()));
    items.collect::<Vec<_>>().join(",")
}

/// A list of rows, which you read page by page. You get one from
/// [`TableClient::list`](super::TableClient::list).
///
/// Each page begins after the last row of the previous page, and not at an offset. So other clients' inserts
/// and deletes do not make the list skip rows.
#[derive(Debug, Clone)]
pub struct RowList {
    client: Client,
    path: String,
    token: Option<Token>,
    /// The query of the next page, or `None` after the last one.
    query: Option<String>,
}

impl RowList {
    pub(super) fn new(client: Client, path: String, filter: &RowFilter, token: Option<Token>) -> Self {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        if !filter.order.is_empty() {
            query.append_pair("order", &filter.order.join(","));
        }
        Self {
            client,
            path,
            token,
            query: Some(query.extend_pairs(&filter.parameters).finish()),
        }
    }

    /// Requests the next page. Returns `None` if no row is left.
    ///
    /// # Errors
    /// Returns a [`ClientError::Problem`] named `row-invalid` for an unknown column or a malformed value, or
    /// `table-not-found` if the gateway does not serve the table. The name is `query-malformed` if the filter
    /// is invalid in another way, for example because of its page length. If the list has a token and that
    /// token is refused, [`ClientError::is_refused`] is true. Returns [`ClientError::Unexpected`] if a row is
    /// not a `T`, or another of the [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// If you drop the future, or if it fails, the next call requests the same page again.
    pub async fn next_page<T: DeserializeOwned>(&mut self) -> Result<Option<Vec<T>>, ClientError> {
        let Some(query) = &self.query else {
            return Ok(None);
        };
        let mut request = self
            .client
            .request(Method::GET, &format!("{}?{query}", self.path));
        if let Some(token) = &self.token {
            request = with_token(request, token);
        }
        let answer = self.client.send(request).await?;
        let rows: Vec<T> = answer.json()?;
        // Use only the link's query, because a proxy may serve the gateway under another path.
        let links = answer
            .headers
            .get_all(header::LINK)
            .iter()
            .filter_map(|link| link.to_str().ok());
        let mut queries = links.filter_map(|link| link.split_once(">; rel=\"next\"")?.0.rsplit_once('?'));
        self.query = queries.next().map(|(_, query)| query.to_owned());
        Ok(Some(rows).filter(|rows| !rows.is_empty()))
    }
}
