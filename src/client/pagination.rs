//! Lists, which the gateway returns in pages.

use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Client, ClientError};

/// The maximum number of entries in a page.
const PAGE_SIZE: &str = "1000";

impl Client {
    /// Streams all entries of a list, and requests each page when it is needed. `field` is the name of the
    /// array in the responses, and `filters` are query parameters.
    pub(super) fn list<T: DeserializeOwned + Send + 'static>(
        &self,
        path: String,
        field: &'static str,
        filters: &[(&'static str, &str)],
    ) -> BoxStream<'static, Result<T, ClientError>> {
        let client = self.clone();
        let filters: Vec<_> = filters
            .iter()
            .map(|&(name, value)| (name, value.to_owned()))
            .collect();
        let pages = stream::try_unfold(Some(String::new()), move |after| {
            let (client, path, mut parameters) = (client.clone(), path.clone(), filters.clone());
            async move {
                let Some(after) = after else { return Ok(None) };
                parameters.extend([("after", after), ("limit", PAGE_SIZE.into())]);
                parameters.retain(|(_, value)| !value.is_empty());
                let request = client.request(Method::GET, &path).query(&parameters);
                let mut page: Value = client.send(request).await?.json()?;
                let entries: Vec<T> = serde_json::from_value(page[field].take())
                    .map_err(|error| ClientError::Unexpected(format!("{field}: {error}")))?;
                let next = page["next"].as_str().map(str::to_owned);
                Ok(Some((stream::iter(entries).map(Ok), next)))
            }
        });
        pages.try_flatten().boxed()
    }
}
