//! Leases: acquire, renew, release.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::{Request, State},
    http::{HeaderValue, StatusCode, Version},
    response::{IntoResponse, Response},
};
use fencegate::{
    AcquireOptions, Error, FenceName, Nonce, ScheduledTime,
    internal::{
        api::bodies::{
            LOCK_MAY_REMAIN, LeaseResponse, MAX_REQUEST_WAIT, NOTHING_RELEASED, RUN_REASON, RUN_SUCCEEDED,
            milliseconds,
        },
        fence::{ForceOptions, RunRequest},
        handler::problem::{ApiError, types::*},
        lease::{LeaseGrant, LeaseKind},
        lock::Attempt,
    },
};
use futures::FutureExt;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, value::RawValue};
use tokio::sync::SemaphorePermit;
use utoipa::{IntoParams, ToSchema};

use super::fences::uncached;
use crate::{
    http::{
        Gateway,
        auth::*,
        extract::*,
        job_delivery,
        openapi::*,
        proxy_nonce::{self, ProxyNonce},
    },
    overview::{OF_OTHER_DATABASE, OTHER_DATABASE_ADVICE},
};

/// How long a `lock-held` response waits to learn the database of the holder. It is only a hint, so it
/// is left out if the lock service is slow.
const HOLDER_DATABASE_TIMEOUT: Duration = Duration::from_millis(25);

/// The longest `Retry-After` of an overloaded gateway. By default, the Rust client retries for ten seconds.
const MAX_OVERLOAD_PAUSE: Duration = Duration::from_secs(8);

/// The lowest `max_wait` to which a wait is shortened. Below it, clients would repeat their requests with
/// hardly a pause.
const MIN_SHORTENED_WAIT: Duration = Duration::from_secs(1);

/// Options of an acquisition.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LeaseRequest {
    /// How long the lease lasts after its last renewal: 100ms to 24h. Defaults to 30s.
    #[schema(inline, example = "10s")]
    ttl: Option<JsonDuration>,
    /// How long to wait while other clients hold the fence. Defaults to 0s: try once.
    #[schema(inline, example = "30s")]
    wait: Option<JsonDuration>,
    /// Reserves the fence: no other client can acquire it before this time is over, counted from now, even if
    /// the lease ends earlier. For a job that several machines start, and one shall run. 100ms to 365days.
    #[schema(inline, example = "10m")]
    once: Option<JsonDuration>,
    /// The scheduled time of a job: a date, a time with its zone, or seconds since 1970. The request is
    /// refused once a run for this time or a later one has succeeded.
    #[serde(default, deserialize_with = "scheduled_time")]
    #[schema(value_type = Option<String>, example = "2026-12-26T03:00Z")]
    once_for: Option<ScheduledTime>,
    /// With `once_for`: also grants the lease if a later time has succeeded, unless this time has.
    backfill: Option<bool>,
    /// With `once_for`: the run succeeds only if a transaction with the operation `complete` commits.
    exactly_once: Option<bool>,
    /// At most this many holders: acquires the first free one of the fences `NAME.slot-1` to
    /// `NAME.slot-LIMIT`. The answer names that fence. Only one of `once`, `once_for` and `limit` may be
    /// given.
    #[serde(default, deserialize_with = "limit")]
    #[schema(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// A text for people, shown as the holder of the fence.
    #[schema(max_length = 200, example = "worker-7")]
    label: Option<String>,
    /// 32 hexadecimal digits, random and new for each lease. A request that is repeated with the same nonce,
    /// because its answer was lost, gets the same lease.
    #[serde(default, deserialize_with = "nonce")]
    #[schema(value_type = Option<String>, pattern = "^[0-9a-f]{32}$")]
    nonce: Option<Nonce>,
}

impl LeaseRequest {
    fn kind(&self) -> Result<LeaseKind, ApiError> {
        let backfill = self.backfill.unwrap_or_default();
        let exactly_once = self.exactly_once.unwrap_or_default();
        let run = self.once_for.map(|time| RunRequest {
            time,
            backfill,
            exactly_once,
        });
        let kinds = [
            ("limit", self.limit.map(LeaseKind::Slot)),
            ("once", self.once.as_ref().map(|once| LeaseKind::Once(once.0))),
            ("once_for", run.map(LeaseKind::OnceFor)),
        ];
        let mut given = kinds.into_iter().filter_map(|(field, kind)| Some((field, kind?)));
        match (given.next(), given.next()) {
            (Some((one, _)), Some((other, _))) => Err(malformed_body(format!(
                "{one} and {other} exclude each other: leave one of them out"
            ))),
            _ if backfill && run.is_none() => {
                Err(malformed_body("backfill needs once_for: add the scheduled time"))
            }
            _ if exactly_once && run.is_none() => Err(malformed_body(
                "exactly_once needs once_for: add the scheduled time",
            )),
            (only, _) => Ok(only.map_or(LeaseKind::Plain, |(_, kind)| kind)),
        }
    }
}

/// Options of a renewal. The lease keeps its TTL.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RenewalRequest {
    /// If the lock was lost, acquire it again with this TTL, and go on if no other client has acquired the
    /// fence since. Leases that the database grants need no such option.
    #[schema(inline, example = "10s")]
    resume: Option<JsonDuration>,
}

impl RenewalRequest {
    /// Parses the body. A `ttl` gets an error of its own, because serde's error would suggest `resume`, which
    /// does not extend a lease either.
    fn parse(json: &[u8]) -> Result<Self, ApiError> {
        parse_json(json).map_err(|error| match parse_json::<Value>(json) {
            Ok(body) if body.get("ttl").is_some() => malformed_body(
                "a lease keeps its TTL, so a renewal must not have `ttl`: send no body. For another TTL, \
                 release the lease and acquire a new one",
            ),
            _ => error,
        })
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ReleaseQuery {
    /// End the lease without its token, for operators.
    #[serde(default)]
    force: bool,
    /// With `force`: why. The history keeps the first 200 characters, and the name of the client.
    reason: Option<String>,
    /// With `force`: fail with `lease-lost` unless the fence's token still has this number.
    number: Option<i64>,
    /// With `force`: end only a lease. If the fence is only reserved, nothing is released.
    #[serde(default)]
    lease_only: bool,
    /// The job has not begun: do not leave the fence reserved.
    #[serde(default)]
    unused: bool,
    /// The lease was a job: whether it failed. If so, its `once_for` time is not stored. Without effect if
    /// the lease was `unused`.
    failed: Option<bool>,
    /// The lease was a job, which ended with this exit code: 0 if it succeeded. Likewise.
    exit_code: Option<i32>,
}

fn nonce<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Nonce>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| text.parse().map_err(serde::de::Error::custom))
        .transpose()
}

fn scheduled_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ScheduledTime>, D::Error> {
    let time = match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::Null => return Ok(None),
        serde_json::Value::String(text) => text.parse(),
        other => other
            .as_i64()
            .map_or_else(|| other.to_string().parse(), ScheduledTime::try_from),
    };
    time.map(Some).map_err(serde::de::Error::custom)
}

/// Deserializes `limit` with an error that names the field, which serde's own error would not.
fn limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    Option::deserialize(deserializer)
        .map_err(|_| serde::de::Error::custom("limit must be a whole number from 1"))
}

/// Acquire a lease
///
/// Waits in the queue as long as `wait` allows. If the client disconnects, the request leaves the queue.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/lease", operation_id = "acquireLease", tag = "leases",
    params(parameters::Fence),
    request_body(content = Option<LeaseRequest>, description = "An empty body and `null` stand for an empty object."),
    responses(
        (status = 201, description = "The lease is acquired, and older tokens of the fence are stale", body = LeaseResponse,
         headers(("Fencing-Token" = String, description = "The token"))),
        responses::Acquire
    ),
)]
pub(super) async fn acquire(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    LeasableFence(fence): LeasableFence,
    NoQuery: NoQuery,
    (version, sent_nonce): (Version, Result<ProxyNonce, ApiError>),
    sent_token: Result<LeaseToken, ApiError>,
    OptionalJson(request): OptionalJson<LeaseRequest>,
) -> Result<Response, ApiError> {
    let kind = request.kind()?;
    if let Some(limit) = kind.slots() {
        for slot in fence.slots(limit)? {
            client.require(&[Right::Lease], &slot)?;
        }
    }
    let config = &gateway.config;
    let defaults = AcquireOptions::default();
    let mut options = AcquireOptions {
        ttl: request.ttl.map_or(defaults.ttl, |ttl| ttl.0),
        wait: request.wait.map_or(defaults.wait, |wait| wait.0),
        label: request.label.unwrap_or_default(),
        nonce: request.nonce,
        ..defaults
    };
    let is_shortened = options.wait > config.max_wait;
    if is_shortened {
        options.wait = shortened_wait(&options, config.max_wait)?;
    }
    let mut has_proxy_nonce = false;
    if options.nonce.is_none() {
        options.nonce = sent_nonce?.0;
        has_proxy_nonce = options.nonce.is_some();
    }
    // Over HTTP/1, a waiter occupies a whole connection. Near the connection limit, try once instead of
    // waiting, so that connections remain for renewals and writes.
    let is_short_of_connections = version < Version::HTTP_2 && gateway.connections.is_nearly_reached();
    if is_short_of_connections {
        reject_if_overloaded(&gateway, options.wait)?;
    }
    let cannot_wait = is_short_of_connections && !options.wait.is_zero();
    if cannot_wait {
        options.wait = Duration::ZERO;
    }
    let waiter = match options.wait {
        Duration::ZERO => None,
        _ => Some(admit_waiter(&gateway)?),
    };
    let timeout = options.wait + config.lease_timeout;
    let (started, label) = (Instant::now(), options.label.clone());
    let undo = has_proxy_nonce
        .then(|| proxy_nonce::undo_on_disconnect(gateway.clone(), fence.clone(), kind, options.clone()));
    let acquisition = match options.nonce.clone().filter(|_| has_proxy_nonce && kind.is_job()) {
        Some(nonce) => Box::pin(job_delivery::acquire(&gateway, &fence, kind, options, nonce)).left_future(),
        None => gateway
            .locks
            .acquire_grant_as(&fence, kind, options, gateway.lock_request_timeout())
            .right_future(),
    };
    let acquired = tokio::select! {
        biased;
        () = gateway.closing.cancelled(), if waiter.is_some() => Err(draining()),
        acquired = tokio::time::timeout(timeout, acquisition) => Ok(acquired),
    };
    if let Some(undo) = undo {
        undo.disarm();
    }
    let result = match acquired? {
        Ok(Ok(Err(skip))) => {
            let (fence, holder) = (fence.clone(), None);
            gateway
                .telemetry
                .lease_not_acquired(Some(&Error::Held { fence, holder }));
            Err(skip.into())
        }
        Ok(Ok(Ok(grant))) => {
            gateway
                .telemetry
                .lease_acquired(&client, &grant, &label, started.elapsed());
            Ok(lease_response(&gateway, &grant, StatusCode::CREATED))
        }
        Ok(Err(error)) => {
            gateway.telemetry.lease_not_acquired(Some(&error));
            Err(ApiError::of_lease(error))
        }
        Err(_) => {
            gateway.telemetry.lease_not_acquired(None);
            let detail = "the lock service or the database did not answer in time: try again later, with the same nonce if there was one";
            Err(ApiError::new(LOCK_SERVICE_UNAVAILABLE, detail))
        }
    };
    let is_held = |error: &ApiError| error.problem().name == LOCK_HELD.name && error.problem().is_retryable;
    match result {
        Err(error) if cannot_wait && is_held(&error) => Err(no_connection_to_wait_on()),
        Err(mut error) if is_held(&error) => {
            if kind.slots().is_none() {
                error = add_other_database_hint(&gateway, &fence, error).await;
            }
            if is_shortened {
                let note = "The gateway's --max-wait has ended this wait early, so repeat the request";
                error = error.append(note).retry_after(Duration::ZERO);
            }
            if sent_token.is_ok() {
                error = error.append("POST acquires a new lease. To renew the lease of your token, use PUT");
            }
            Err(error)
        }
        result => result,
    }
}

/// Returns the wait for a request that exceeds `max_wait`, or rejects the request. Clients do not know a
/// gateway's limit. They split a long wait into requests with one nonce, and send the next one after a 409.
fn shortened_wait(options: &AcquireOptions, max_wait: Duration) -> Result<Duration, ApiError> {
    if options.nonce.is_some() && options.wait <= MAX_REQUEST_WAIT && max_wait >= MIN_SHORTENED_WAIT {
        return Ok(max_wait);
    }
    let longest = humantime::format_duration(max_wait);
    Err(malformed_body(format!("wait must be at most {longest}")))
}

/// Explains a `lock-held` error, if the lock service says in time that the holder uses another database.
async fn add_other_database_hint(gateway: &Gateway, fence: &FenceName, error: ApiError) -> ApiError {
    let compare = async {
        let theirs = gateway.locks.service()?.holder_database(fence).await.ok()?;
        let ours = gateway.locks.fences().database_id().await.ok()?;
        Some(theirs.differs_from(&ours))
    };
    if tokio::time::timeout(HOLDER_DATABASE_TIMEOUT, compare).await != Ok(Some(true)) {
        return error;
    }
    error.append(&format!(
        "The lock's holder is {OF_OTHER_DATABASE}. {OTHER_DATABASE_ADVICE}"
    ))
}

fn no_connection_to_wait_on() -> ApiError {
    let detail = "the fence is held, and the gateway keeps its last connections for renewals and writes: try \
        again later, or raise --max-connections";
    ApiError::new(TOO_MANY_WAITING, detail)
}

/// Load shedding: fails if the acquisition would queue for admission while it occupies one of the last
/// connections, which renewals need.
fn reject_if_overloaded(gateway: &Gateway, wait: Duration) -> Result<(), ApiError> {
    if !gateway.connections.is_critical() || gateway.locks.admission_queue_length() == 0 {
        return Ok(());
    }
    let detail = "the gateway is overloaded with acquisitions, and keeps its last connections for renewals and \
        writes: try again later, or raise --max-connections";
    // Each retry costs a new connection. Thousands of them every second would starve the renewals, too.
    let pause = (wait / 4).min(MAX_OVERLOAD_PAUSE);
    Err(ApiError::new(TOO_MANY_WAITING, detail).retry_after(pause))
}

fn admit_waiter(gateway: &Gateway) -> Result<SemaphorePermit<'_>, ApiError> {
    gateway.lease_waiters.try_acquire().map_err(|_| {
        let waiting = gateway.config.max_waiting;
        let detail = format!("{waiting} lease requests are already waiting: try again later");
        ApiError::new(TOO_MANY_WAITING, detail)
    })
}

pub(super) fn draining() -> ApiError {
    let detail = "the gateway is shutting down, and accepts no more lease requests and event listeners: use another gateway";
    ApiError::new(DRAINING, detail)
}

/// Renew a lease
///
/// It lasts for its TTL from now. A lease that is over cannot be renewed: acquire the fence again. If the
/// database grants the leases, one that has expired is renewed as long as no other client has acquired the
/// fence.
#[utoipa::path(
    put, path = "/v1/fences/{fence}/lease", operation_id = "renewLease", tag = "leases",
    params(parameters::Fence, parameters::LeaseToken),
    request_body(content = Option<RenewalRequest>, description = "Nothing, `null` or an empty object."),
    responses((status = 200, description = "The lease is renewed", body = LeaseResponse,
               headers(("Fencing-Token" = String, description = "The token"))),
              responses::Renew),
)]
pub(super) async fn renew(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    LeasableFence(fence): LeasableFence,
    NoQuery: NoQuery,
    LeaseToken(token): LeaseToken,
    OptionalJson(body): OptionalJson<Box<RawValue>>,
) -> Result<Response, ApiError> {
    let request = RenewalRequest::parse(body.get().as_bytes())?;
    let attempt = Attempt::exempt(gateway.lock_request_timeout());
    let renewal = async {
        match request.resume {
            Some(ttl) => gateway.locks.resume_with(&fence, &token, ttl.0, &attempt).await,
            None => gateway.locks.renew_with(&fence, &token, &attempt).await,
        }
    };
    let renewal = gateway.lock_request(renewal).await;
    let term = gateway.renewal_ended(&client, &fence, &token, renewal).await?;
    let grant = LeaseGrant { fence, token, term };
    Ok(lease_response(&gateway, &grant, StatusCode::OK))
}

/// Release a lease
///
/// Afterwards its token writes nothing. Releasing a lease that is over has no effect.
///
/// The release of a `once_for` run must have `exit_code`, `failed` or `unused=true`, unless the run is
/// `exactly_once` or has committed `complete`.
///
/// The number of an external lock releases the fence, but not that lock. As for a write, the client needs the
/// right `write`, and the lock must still be held.
#[utoipa::path(
    delete, path = "/v1/fences/{fence}/lease", operation_id = "releaseLease", tag = "leases",
    params(parameters::Fence, parameters::TokenUnlessForced, ReleaseQuery),
    responses((status = 204, description = "The lease is over",
               headers(("Run-Succeeded" = bool, description = "With `exit_code` or `failed`: whether the database has \
                        the job's success. For a run of `once_for`, a repeated request gets the same value"),
                       ("Run-Reason" = String, description = "The reason for `Run-Succeeded`: `completed`, `returned`, \
                        `work-failed`, `lease-lost`, `not-completed` or `open-transaction`"),
                       ("Lock-May-Remain" = String, description = "With `force`: the holder's lock service, if the \
                        gateway uses another one. The lock may block that service's clients until it \
                        expires"),
                       ("Nothing-Released" = bool, description = "With `force`: present if the fence had \
                        no token, no lock and no reservation"))),
              responses::Release),
)]
pub(super) async fn release(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    PathFence(fence): PathFence,
    query: Result<StrictQuery<ReleaseQuery>, ApiError>,
    token: Result<FencingToken, ApiError>,
    request: Request,
) -> Result<Response, ApiError> {
    let StrictQuery(query) = query?;
    if query.force {
        return force_release(gateway, client, fence, query).await;
    }
    let right = match token {
        Ok(FencingToken::External(_)) => Right::Write,
        _ => Right::Lease,
    };
    client.require(&[right], &fence)?;
    let token = token?;
    let options = ReleaseOptions {
        unused: Some(query.unused),
        failed: query.failed,
        exit_code: query.exit_code,
    };
    let options = options.or_from_body(&gateway, request).await?;
    let shared = gateway.clone();
    let token = match token {
        FencingToken::Lease(token) => token,
        FencingToken::External(number) => {
            let exchange = gateway.locks.external_token_to_release(
                &fence,
                number,
                client.name(),
                gateway.lock_request_timeout(),
            );
            gateway.lock_request(exchange).await.map_err(ApiError::of_lease)?
        }
    };
    let release = async move {
        let (was_held, verdict) = match options.outcome() {
            Some(outcome) => {
                let end = shared.locks.end_run(&fence, &token, outcome).await?;
                (end.was_held, Some(end.verdict))
            }
            None => (
                shared
                    .locks
                    .release_as(&fence, &token, options.is_unused())
                    .await?,
                None,
            ),
        };
        if was_held {
            shared.telemetry.lease_released(&client, &fence, &token);
        }
        Ok(verdict)
    };
    let advice = "repeat the request, which is safe";
    match gateway.run_to_completion(release, advice).await? {
        Ok(None) => Ok(StatusCode::NO_CONTENT.into_response()),
        Ok(Some(verdict)) => {
            let headers = [
                (RUN_SUCCEEDED, verdict.has_succeeded().to_string()),
                (RUN_REASON, verdict.reason().to_owned()),
            ];
            Ok((StatusCode::NO_CONTENT, headers).into_response())
        }
        Err(error @ Error::LockServiceUnavailable { .. }) => {
            let detail = "the lock service is unavailable: the token can no longer write, but the lock may \
                stay held until its TTL expires. Release again, or wait";
            Err(ApiError::new(LOCK_SERVICE_UNAVAILABLE, detail).cause(error))
        }
        Err(error) => Err(ApiError::of_lease(error)),
    }
}

async fn force_release(
    gateway: Arc<Gateway>,
    client: Principal,
    fence: FenceName,
    query: ReleaseQuery,
) -> Result<Response, ApiError> {
    gateway.require_operator(&client, &fence)?;
    let shared = gateway.clone();
    let release = async move {
        let options = ForceOptions {
            by: client.name().to_owned(),
            reason: query.reason,
            lease_only: query.lease_only,
        };
        let released = shared.locks.force_release_as(&fence, query.number, options).await;
        if released.as_ref().is_ok_and(|released| !released.was_free) {
            shared.telemetry.lease_force_released(&client, &fence);
        }
        released
    };
    let advice = "see who holds the fence before you repeat the request";
    let released = gateway.run_to_completion(release, advice).await??;
    let lock_may_remain = released.other_service.map(|service| [(LOCK_MAY_REMAIN, service)]);
    let nothing_released = released.was_free.then_some([(NOTHING_RELEASED, "true")]);
    Ok((StatusCode::NO_CONTENT, lock_may_remain, nothing_released, ()).into_response())
}

impl Gateway {
    /// Fails unless the client may release this fence by force.
    pub(super) fn require_operator(&self, client: &Principal, fence: &FenceName) -> Result<(), ApiError> {
        client.require(&[Right::Admin], fence)?;
        if client.is_anonymous() && !self.config.allow_force_release {
            let detail = "force releases are for operators: start the gateway with --allow-force-release, or with authentication";
            return Err(ApiError::new(NOT_ALLOWED, detail));
        }
        Ok(())
    }
}

fn lease_response(gateway: &Gateway, grant: &LeaseGrant, status: StatusCode) -> Response {
    let token = grant.token.expose();
    let mut header = HeaderValue::from_str(&token).expect("a token is ASCII text");
    header.set_sensitive(true);
    let body = LeaseResponse {
        fence: grant.fence.to_string(),
        token,
        number: grant.token.number().to_string(),
        ttl: humantime::format_duration(grant.term.ttl).to_string(),
        expires_in_ms: milliseconds(grant.term.deadline.remaining()),
        lock_service: gateway.locks.service_name().into(),
    };
    (status, [(FENCING_TOKEN, header)], uncached(body)).into_response()
}
