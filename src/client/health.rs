//! Health of a gateway.

use reqwest::{Method, StatusCode, header};

use super::{Client, ClientError, GatewayHealth};

impl Client {
    /// Returns whether the gateway in use is ready, with the details that this client's rights allow. A
    /// gateway that is not ready is not an error: see [`GatewayHealth::status`].
    ///
    /// The request is not retried, and is not sent to another gateway.
    ///
    /// # Errors
    /// Returns [`ClientError::Unreachable`] or [`ClientError::NoAnswer`] if the gateway does not respond, or
    /// another of the [common errors](crate::client#errors), for example if it rejects the credentials.
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn health(&self) -> Result<GatewayHealth, ClientError> {
        let request = self.request(Method::GET, "/readyz").build();
        let mut request = request.map_err(|error| ClientError::Request(error.to_string()))?;
        let attempt = self.gateways.route(request.url_mut());
        let url = request.url().clone();
        let (status, headers, body) = self.execute(request).await?;
        attempt.end(None);
        // A gateway that is not ready answers 503 with the same body. Problem details have a number as
        // status.
        match serde_json::from_slice::<GatewayHealth>(&body) {
            Ok(health) => {
                let date = headers.get(header::DATE).and_then(|date| date.to_str().ok());
                Ok(GatewayHealth {
                    date: date.map(str::to_owned),
                    ..health
                })
            }
            Err(error) if status.is_success() => Err(ClientError::Unexpected(error.to_string())),
            Err(_) => Err(self.refusal(&url, status, &headers, &body)),
        }
    }

    /// Returns whether a proxy on the way merges slashes. No gateway serves a path with two slashes in a row
    /// where a route has one, but such a proxy turns it into that route.
    ///
    /// # Errors
    /// Returns the problem `unauthenticated` if the proxy merges the slashes at the start of a path, and only
    /// a client with a credential can test the others.
    #[doc(hidden)]
    pub async fn is_behind_merged_slashes(&self) -> Result<bool, ClientError> {
        if !self.is_served("//livez", br#"{"status":"ok""#).await? {
            return Ok(false);
        }
        // Apache may merge only the slashes that follow its own prefix, which changes no key. This route
        // rejects a GET, so the test needs neither a right nor the database.
        let request = self
            .request_without_path_check(Method::GET, "/v1//transactions")
            .build();
        let request = request.map_err(|error| ClientError::Request(error.to_string()))?;
        let url = request.url().clone();
        match self.execute(request).await? {
            (StatusCode::METHOD_NOT_ALLOWED, ..) => Ok(true),
            (StatusCode::NOT_FOUND, ..) => Ok(false),
            (status, headers, body) => Err(self.refusal(&url, status, &headers, &body)),
        }
    }

    /// Returns whether a proxy in between decodes `%2F`, and resolves the dot segments that this reveals.
    #[doc(hidden)]
    pub async fn is_behind_decoded_paths(&self) -> Result<bool, ClientError> {
        // Not `/livez`, which proxies often respond to by themselves.
        self.is_served("/x%2F..%2Fopenapi.json", b"{").await
    }

    /// Returns whether a GET of this path succeeds, with a body that begins with these bytes.
    async fn is_served(&self, path: &str, beginning: &[u8]) -> Result<bool, ClientError> {
        let request = self.request_without_path_check(Method::GET, path).build();
        let request = request.map_err(|error| ClientError::Request(error.to_string()))?;
        let (status, _, body) = self.execute(request).await?;
        Ok(status.is_success() && body.starts_with(beginning))
    }
}
