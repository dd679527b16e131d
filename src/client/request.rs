//! Requests: sending, retries, errors.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use reqwest::{Method, RequestBuilder, StatusCode, header};
use serde::de::DeserializeOwned;

use super::{Client, ClientError, ProblemDetails, error::describe, timed_body::note_send_time};
use crate::{
    api::{bodies::SENT_PATH, store_types::Condition},
    runtime::{clock::Moment, retry::Backoff},
    types::token::Token,
};

/// Timeout of a request, in addition to the time that an acquisition waits.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause between attempts starts here, and doubles up to `LONGEST_RETRY_PAUSE`.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The condition and the idempotency key of a write. The default has neither.
#[derive(Debug, Clone)]
pub struct WriteOptions {
    /// The write happens only if the record or the row meets this condition. The default is
    /// [`Condition::Always`].
    pub condition: Condition,
    /// A key of 1 to 255 visible ASCII characters that identifies this write. If you repeat the write with
    /// the same key, it happens only once. The client [retries](crate::client#retries) only writes that have
    /// a key.
    ///
    /// Use a new key for each write. By default, the gateway keeps a key for one day. If you send the key
    /// again for the same record or row with another body or condition, the write fails with a
    /// [`ClientError::Problem`] named `idempotency-key-reused`.
    pub idempotency_key: Option<String>,
}

impl Default for WriteOptions {
    fn default() -> Self {
        Condition::Always.into()
    }
}

impl From<Condition> for WriteOptions {
    fn from(condition: Condition) -> Self {
        Self {
            condition,
            idempotency_key: None,
        }
    }
}

/// A response with a successful status.
pub(super) struct GatewayResponse {
    pub(super) headers: header::HeaderMap,
    pub(super) body: Vec<u8>,
    /// When the request left, if it may have waited for a connection before.
    pub(super) sent: Option<Moment>,
}

/// Decides which connections a request may use, and for how long it waits for a silent gateway.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RequestKind {
    Renewal,
    /// The caller repeats this request after a failure, so it leaves a silent gateway when the renewals do.
    Retried,
    Other,
}

impl Client {
    /// Begins a request. A path that a proxy may change is repeated in a header, so that the gateway rejects
    /// the request instead of using another key.
    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.request_without_path_check(method, path);
        let path = path.split_once('?').map_or(path, |(path, _query)| path);
        if path.contains("//") || path.contains("%2F") {
            request.header(SENT_PATH, path)
        } else {
            request
        }
    }

    pub(super) fn request_without_path_check(&self, method: Method, path: &str) -> RequestBuilder {
        self.http
            .request(method, self.gateways.url_of(path))
            .timeout(REQUEST_TIMEOUT)
    }

    /// Sends an idempotent request, and retries it after a temporary error.
    pub(super) async fn send(&self, request: RequestBuilder) -> Result<GatewayResponse, ClientError> {
        self.retry(|| {
            let request = request.try_clone().expect("the body is in memory");
            self.send_once_as(RequestKind::Retried, request)
        })
        .await
    }

    /// Sends a write, and retries it only if it has an idempotency key.
    pub(super) async fn send_write(
        &self,
        request: RequestBuilder,
        idempotency_key: Option<&String>,
    ) -> Result<GatewayResponse, ClientError> {
        let Some(key) = idempotency_key else {
            return self.send_once(request).await;
        };
        // Use one credential for all attempts. Idempotency keys are stored for each client, so a retry as
        // another client would write again.
        let authorization = self.authorization(REQUEST_TIMEOUT).await?;
        let request = request.header("Idempotency-Key", key).headers(authorization);
        let may_have_written = AtomicBool::new(false);
        let attempt = || async {
            let request = request.try_clone().expect("the body is in memory");
            let answer = self.send_once_as(RequestKind::Retried, request).await;
            may_have_written.fetch_or(
                answer.as_ref().is_err_and(ClientError::is_outcome_unknown),
                Ordering::Relaxed,
            );
            answer
        };
        match self.retry(attempt).await {
            Err(error) if may_have_written.load(Ordering::Relaxed) && error.precedes_idempotency_check() => {
                Err(ClientError::NoAnswer {
                    gateway: self.url().to_owned(),
                    detail: format!("the write may have happened, and its retry failed: {error}"),
                })
            }
            answer => answer,
        }
    }

    /// Calls `attempt` until it succeeds, its error is not temporary, or the retry timeout has passed since
    /// the first failure. Unless that timeout is zero, each gateway gets an attempt, however long the others
    /// took to fail.
    pub(super) fn retry<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> impl Future<Output = Result<T, ClientError>> {
        let mut give_up = None;
        let mut untried = self.gateways.urls().len();
        Backoff::new(FIRST_RETRY_PAUSE, LONGEST_RETRY_PAUSE).retry(attempt, move |error, pause| {
            let give_up = *give_up.get_or_insert_with(|| Moment::now() + self.retry_timeout);
            let retry_after = error.problem().and_then(|problem| problem.retry_after);
            let pause = pause.max(retry_after.unwrap_or_default());
            untried = untried.saturating_sub(1);
            let may_retry = pause < give_up.remaining() || untried > 0 && !self.retry_timeout.is_zero();
            (error.is_temporary() && may_retry).then_some(pause)
        })
    }

    /// Sends a request to the first gateway that accepts a connection.
    pub(super) async fn send_once(&self, request: RequestBuilder) -> Result<GatewayResponse, ClientError> {
        self.send_once_as(RequestKind::Other, request).await
    }

    pub(super) async fn send_once_as(
        &self,
        kind: RequestKind,
        request: RequestBuilder,
    ) -> Result<GatewayResponse, ClientError> {
        let request = request
            .build()
            .map_err(|error| ClientError::Request(describe(&error.without_url())))?;
        for _ in 1..self.gateways.urls().len() {
            let copy = request.try_clone().expect("the body is in memory");
            match self.send_to_current(kind, copy).await {
                Err(ClientError::Unreachable { .. }) => {}
                answer => return answer,
            }
        }
        self.send_to_current(kind, request).await
    }

    async fn send_to_current(
        &self,
        kind: RequestKind,
        mut request: reqwest::Request,
    ) -> Result<GatewayResponse, ClientError> {
        let attempt = self.gateways.route(request.url_mut());
        let url = request.url().clone();
        let renewal = match kind {
            RequestKind::Renewal => self.renewal_pools.begin(&self.gateways, attempt.gateway_url()),
            RequestKind::Retried | RequestKind::Other => None,
        };
        let http = renewal.as_ref().and_then(|renewal| renewal.http);
        let sent = http.map(|_| note_send_time(&mut request));
        let may_leave = kind == RequestKind::Retried && !self.retry_timeout.is_zero();
        let executed = tokio::select! {
            biased;
            executed = self.execute_on(http.unwrap_or(&self.http), request) => executed,
            () = attempt.until_silent(), if may_leave => Err(ClientError::NoAnswer {
                gateway: self.gateways.name(&url),
                detail: "it does not respond to renewals either".into(),
            }),
        };
        let answer = executed.and_then(|(status, headers, body)| {
            if status.is_success() {
                let sent = sent.and_then(|sent| sent.get().copied());
                Ok(GatewayResponse { headers, body, sent })
            } else {
                Err(self.refusal(&url, status, &headers, &body))
            }
        });
        attempt.end(answer.as_ref().err());
        answer
    }

    /// Returns the header `Authorization` with the current credential, if the client has one.
    async fn authorization(&self, timeout: Duration) -> Result<header::HeaderMap, ClientError> {
        let mut headers = header::HeaderMap::new();
        if let Some(token) = &self.bearer_token {
            let too_slow = |_| ClientError::Credentials("the function for the token timed out".into());
            let value = tokio::time::timeout(timeout, token.header()).await;
            headers.insert(header::AUTHORIZATION, value.map_err(too_slow)??);
        }
        Ok(headers)
    }

    pub(super) async fn execute(
        &self,
        request: reqwest::Request,
    ) -> Result<(StatusCode, header::HeaderMap, Vec<u8>), ClientError> {
        self.execute_on(&self.http, request).await
    }

    async fn execute_on(
        &self,
        http: &reqwest::Client,
        mut request: reqwest::Request,
    ) -> Result<(StatusCode, header::HeaderMap, Vec<u8>), ClientError> {
        if !request.headers().contains_key(header::AUTHORIZATION) {
            let timeout = request.timeout().copied().unwrap_or(REQUEST_TIMEOUT);
            request.headers_mut().extend(self.authorization(timeout).await?);
        }
        let url = request.url().clone();
        let http = http.clone();
        let answer = async move {
            let response = http.execute(request).await?;
            let (status, headers) = (response.status(), response.headers().clone());
            Ok((status, headers, response.bytes().await?.to_vec()))
        };
        // Use the library's own runtime. Renewals share these connections, and the application may block its
        // runtime.
        let answer = crate::runtime::background_release::run_on(Some(crate::runtime::own()), answer);
        answer.await.map_err(|error: reqwest::Error| {
            let is_connect = error.is_connect();
            let gateway = self.gateways.name(&url);
            let detail = self.gateways.with_proxy(&url, describe(&error.without_url()));
            if is_connect {
                ClientError::Unreachable { gateway, detail }
            } else {
                ClientError::NoAnswer { gateway, detail }
            }
        })
    }

    /// Converts an unsuccessful response into an error.
    pub(super) fn refusal(
        &self,
        url: &url::Url,
        status: StatusCode,
        headers: &header::HeaderMap,
        body: &[u8],
    ) -> ClientError {
        let mut problem = match serde_json::from_slice::<ProblemDetails>(body) {
            // A proxy may send problem details, too.
            Ok(problem) if problem.problem_type.starts_with("urn:fencegate:") || !is_of_proxy(status) => {
                problem
            }
            _ if is_of_proxy(status) => {
                return ClientError::NoAnswer {
                    gateway: self.gateways.name(url),
                    detail: self
                        .gateways
                        .with_proxy(url, format!("a proxy in between answers {status}")),
                };
            }
            _ => {
                let detail = format!("it has the status {status}, and no problem details");
                return ClientError::Unexpected(self.gateways.with_proxy(url, detail));
            }
        };
        let retry_after = headers
            .get(header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        problem.status = status.as_u16();
        problem.retry_after = retry_after.map(Duration::from_secs);
        ClientError::Problem(Box::new(problem))
    }
}

/// Returns whether this is a status that a proxy sends when the gateway is unreachable or too slow. Those
/// from 520 on are Cloudflare's.
fn is_of_proxy(status: StatusCode) -> bool {
    matches!(status.as_u16(), 502..=504 | 520..=524)
}

impl GatewayResponse {
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|error| ClientError::Unexpected(error.to_string()))
    }

    pub(super) fn header(&self, name: header::HeaderName) -> Result<&str, ClientError> {
        let value = self.headers.get(&name).and_then(|value| value.to_str().ok());
        value.ok_or_else(|| ClientError::Unexpected(format!("it has no {name} header")))
    }
}

/// Adds the header `Fencing-Token`.
pub(super) fn with_token(request: RequestBuilder, token: &Token) -> RequestBuilder {
    let mut value = header::HeaderValue::from_str(&token.expose()).expect("a token has digits and a hyphen");
    value.set_sensitive(true);
    request.header("Fencing-Token", value)
}
