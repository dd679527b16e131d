//! HTTP client of the gateway: it sends exactly what a test wants, and returns the response as it is.

use std::{sync::Once, time::Duration};

use futures::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{
    Body, RequestBuilder,
    header::{HeaderMap, HeaderName, HeaderValue},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::openapi;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct HttpClient {
    port: u16,
    http: reqwest::Client,
    /// An API key or a JWT.
    pub(super) credential: Option<String>,
}

impl HttpClient {
    pub fn new(port: u16) -> Self {
        static PROVIDER: Once = Once::new();
        PROVIDER.call_once(fencegate::internal::net::tls_provider::install_ring);
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            // Loading those of the system takes longer than most requests.
            .tls_certs_only([])
            .timeout(RESPONSE_TIMEOUT);
        Self {
            port,
            http: http.build().unwrap(),
            credential: None,
        }
    }

    /// Returns a client that sends an API key or a JWT with each request.
    pub fn with_credential(&self, credential: &str) -> Self {
        Self {
            credential: Some(credential.into()),
            ..self.clone()
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn request(&self, method: &str, path: &str) -> HttpRequest {
        let url = format!("http://127.0.0.1:{}{path}", self.port);
        let request = self.http.request(method.parse().unwrap(), url);
        HttpRequest(match &self.credential {
            Some(credential) => request.bearer_auth(credential),
            None => request,
        })
    }

    pub fn get(&self, path: &str) -> HttpRequest {
        self.request("GET", path)
    }

    /// Requests a lease with these options.
    pub fn lease(&self, fence: &str, options: Value) -> HttpRequest {
        self.request("POST", &lease(fence)).body(options.to_string())
    }

    /// Acquires a fence for longer than a test takes, as soon as it is free, and returns the token.
    pub async fn acquire(&self, fence: &str) -> String {
        let options = json!({"ttl": "5m", "wait": "30s"});
        self.lease(fence, options).await.expect(201).token()
    }

    /// Acquires a fence for a short time, and returns the token.
    pub async fn acquire_for(&self, fence: &str, ttl: &str) -> String {
        self.lease(fence, json!({"ttl": ttl})).await.expect(201).token()
    }

    pub fn renew(&self, fence: &str, token: &str) -> HttpRequest {
        self.request("PUT", &lease(fence)).token(token)
    }

    pub fn release(&self, fence: &str, token: &str) -> HttpRequest {
        self.request("DELETE", &lease(fence)).token(token)
    }

    pub fn force_release(&self, fence: &str) -> HttpRequest {
        self.request("DELETE", &format!("{}?force=true", lease(fence)))
    }

    pub fn check(&self, fence: &str, token: &str) -> HttpRequest {
        let path = format!("/v1/fences/{}/check", encode(fence));
        self.request("POST", &path).token(token)
    }

    pub fn put(&self, fence: &str, key: &str, token: &str, value: impl Into<Body>) -> HttpRequest {
        self.request("PUT", &record(fence, key)).token(token).body(value)
    }

    /// Sends a JSON merge patch.
    pub fn patch(&self, fence: &str, key: &str, token: &str, patch: impl Into<Body>) -> HttpRequest {
        let request = self.request("PATCH", &record(fence, key)).token(token);
        request
            .header("content-type", "application/merge-patch+json")
            .body(patch)
    }

    pub fn delete(&self, fence: &str, key: &str, token: &str) -> HttpRequest {
        self.request("DELETE", &record(fence, key)).token(token)
    }

    pub fn read(&self, fence: &str, key: &str) -> HttpRequest {
        self.get(&record(fence, key))
    }

    pub fn transact(&self, tokens: Value, operations: Value) -> HttpRequest {
        let body = json!({"tokens": tokens, "operations": operations});
        self.request("POST", "/v1/transactions").body(body.to_string())
    }

    /// Returns the text of a record.
    pub async fn text(&self, fence: &str, key: &str) -> Option<String> {
        let response = self.read(fence, key).await;
        match response.status {
            200 => Some(response.text()),
            404 => None,
            _ => panic!("{response:?}"),
        }
    }

    /// Returns the number of a fence's current or last token.
    pub async fn number(&self, fence: &str) -> Option<String> {
        let response = self.get(&format!("/v1/fences/{}", encode(fence))).await;
        match response.status {
            200 => Some(response.json()["number"].as_str().unwrap().into()),
            404 => None,
            _ => panic!("{response:?}"),
        }
    }

    pub async fn connect(&self) -> TcpStream {
        TcpStream::connect(("127.0.0.1", self.port)).await.unwrap()
    }

    /// Sends bytes on a connection of their own, and reads until the gateway closes it.
    pub async fn raw(&self, request: impl AsRef<[u8]>) -> HttpResponse {
        let mut stream = self.connect().await;
        stream.write_all(request.as_ref()).await.unwrap();
        HttpResponse::read(stream).await
    }
}

/// A request, which is sent when it is awaited.
pub struct HttpRequest(RequestBuilder);

impl HttpRequest {
    /// Adds a header, also if there is one of this name.
    pub fn header<V>(self, name: &str, value: V) -> Self
    where
        HeaderValue: TryFrom<V>,
        <HeaderValue as TryFrom<V>>::Error: Into<axum::http::Error>,
    {
        Self(self.0.header(name, value))
    }

    pub fn token(self, token: &str) -> Self {
        self.header("fencing-token", token)
    }

    pub fn body(self, body: impl Into<Body>) -> Self {
        Self(self.0.body(body))
    }

    /// Returns when the head of the response has arrived: for streams.
    pub async fn open(self) -> reqwest::Response {
        self.0.send().await.expect("the gateway answers")
    }

    /// Sends the request, and returns an error if there is no response.
    pub async fn try_send(self) -> reqwest::Result<HttpResponse> {
        let (client, request) = self.0.build_split();
        let request = request?;
        let (method, path) = (request.method().clone(), request.url().path().to_owned());
        let response = client.execute(request).await?;
        let response = HttpResponse {
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            body: response.bytes().await?.to_vec(),
        };
        openapi::assert_described(&method, &path, &response);
        Ok(response)
    }
}

impl IntoFuture for HttpRequest {
    type Output = HttpResponse;
    type IntoFuture = BoxFuture<'static, HttpResponse>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.try_send().await.expect("the gateway answers") })
    }
}

pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Reads a response up to the end of the connection.
    pub async fn read(mut stream: TcpStream) -> Self {
        let mut bytes = Vec::new();
        // A reset after the response loses nothing.
        let read = tokio::time::timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut bytes)).await;
        let _ = read.expect("the gateway closes the connection");
        Self::parse(&bytes)
    }

    pub fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n");
        let end = end.unwrap_or_else(|| panic!("no response: {:?}", String::from_utf8_lossy(bytes)));
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let (first, rest) = head.split_once("\r\n").unwrap_or((&head, ""));
        let headers = rest.lines().map(|line| {
            let (name, value) = line.split_once(": ").unwrap();
            (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())
        });
        Self {
            status: first.split(' ').nth(1).unwrap().parse().unwrap(),
            headers: headers.collect(),
            body: bytes[end + 4..].to_vec(),
        }
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    #[track_caller]
    pub fn etag(&self) -> String {
        self.header("etag").unwrap_or_else(|| panic!("{self:?}")).into()
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.body.clone()).unwrap()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The token of a lease.
    #[track_caller]
    pub fn token(&self) -> String {
        let token = self.json()["token"].as_str().map(str::to_owned);
        token.unwrap_or_else(|| panic!("{self:?}"))
    }

    /// Checks that this is a complete problem of this type, and returns it.
    #[track_caller]
    pub fn problem(self, status: u16, name: &str) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{self:?}"
        );
        let problem = self.json();
        let expected = json!(format!("urn:fencegate:problem:{name}"));
        assert_eq!(
            (&problem["type"], &problem["status"]),
            (&expected, &json!(status))
        );
        assert_eq!(problem["request_id"].as_str(), self.header("x-request-id"));
        let is_text = |field: &str| problem[field].as_str().is_some_and(|text| !text.is_empty());
        assert!(is_text("title") && is_text("detail"), "{self:?}");
        let is_retryable = problem["retryable"].as_bool().unwrap();
        assert_eq!(is_retryable, self.header("retry-after").is_some(), "{self:?}");
        problem
    }
}

impl std::fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let body = String::from_utf8_lossy(&self.body);
        write!(f, "{} {:?} {body}", self.status, self.headers)
    }
}

pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Path of a fence's lease.
pub fn lease(fence: &str) -> String {
    format!("/v1/fences/{}/lease", encode(fence))
}

/// Path of a record.
pub fn record(fence: &str, key: &str) -> String {
    format!("/v1/fences/{}/records/{}", encode(fence), encode(key))
}

/// The number of a token, which is no secret.
pub fn number(token: &str) -> &str {
    token.split_once('-').unwrap().0
}
