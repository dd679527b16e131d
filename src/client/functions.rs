//! Calls of the functions that the gateway serves.

use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};

use super::{Client, ClientError, WriteOptions, path};
use crate::types::{name::FenceName, token::Token};

impl Client {
    /// Calls a function that the gateway serves (`serve --function`) under the fence, and returns its result.
    ///
    /// `arguments` is any type that serde turns into a JSON object. Use `()` as `T` if the function returns
    /// `void`, and a `Vec` if it returns a set. `options` must not have a condition.
    ///
    /// # Errors
    /// Returns a [`ClientError::Problem`] named `function-not-found` if the gateway does not serve the
    /// function. If the function raises an exception, the problem has its message and its `sqlstate`. Returns
    /// [`ClientError::Unexpected`] if the call has committed, but its result is not a `T`. The other errors
    /// are those of [`TableClient::put`](super::TableClient::put).
    ///
    /// # Cancel safety
    /// If you drop the future, the write may still happen. See [cancel safety](crate::client#cancel-safety).
    pub async fn call<T: DeserializeOwned>(
        &self,
        fence: &FenceName,
        token: &Token,
        function: &str,
        arguments: &impl Serialize,
        options: &WriteOptions,
    ) -> Result<T, ClientError> {
        let request = self.request(Method::POST, &path::function(fence, function));
        let mut answer = self.write(request.json(arguments), token, options).await?;
        if answer.body.is_empty() {
            answer.body = b"null".into();
        }
        answer.json()
    }
}
