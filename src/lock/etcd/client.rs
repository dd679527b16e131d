//! Requests to an etcd cluster.
//!
//! All requests go to one member, until it fails or does not answer in time. Then they go to the next one. A connection
//! that balances requests would keep sending some to a member that hangs, since its kernel still accepts connections.
//!
//! A connection that has gone silent is replaced. Behind a load balancer or a NAT, a new one may work at once.
//! A connection that has failed is replaced, too: the client library would reconnect with the old
//! certificates.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use etcd_client::{
    Certificate, Client, ConnectOptions, Error as EtcdError, Identity, TlsOptions, Txn, TxnOp, TxnOpResponse,
    TxnResponse,
};
use futures::future::join_all;
use tokio::{sync::Mutex, time::timeout};

use super::url::{EtcdUrl, url_error};
use crate::{
    batches::Batches, clock::Moment, error::Error, lock::certificates::Certificates, name::FenceName,
    retry::Backoff, server_url::UrlSource,
};

/// How long a request may take, including repetitions.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long one of several members has for its answer, before the next one is asked.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that has answered no request for this long is replaced with the next request.
const MAX_SILENCE: Duration = Duration::from_secs(1);

/// Pauses before a request is repeated. The first one doubles up to the second.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// While requests or watches are open. A member closes connections with pings at shorter intervals than 5 s, or
/// without requests (`--grpc-keepalive-min-time`).
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Finds out in place of pings whether an idle connection is dead, and keeps it open in firewalls.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// How many batches are sent at the same time. etcd writes them to its disk together where it can.
const PARALLEL_BATCHES: usize = 4;

/// Connections to the members of a cluster.
pub(super) struct EtcdClient {
    pub(super) address: EtcdUrl,
    source: UrlSource,
    pub(super) members: Vec<EtcdMember>,
    /// `None`: connections are not encrypted.
    certificates: Option<Certificates>,
    /// Index of the member that gets the requests, modulo their number.
    preferred: AtomicUsize,
    batches: Batches<Txn, Result<Written, EtcdError>>,
}

/// The answer to a transaction, and the revision that it made.
pub(super) struct Written {
    pub(super) revision: i64,
    pub(super) answer: TxnResponse,
}

/// One member, and the present connection to it.
pub(super) struct EtcdMember {
    pub(super) address: String,
    connection: Mutex<Arc<MemberConnection>>,
}

struct MemberConnection {
    client: Arc<Client>,
    /// Locked while logging in, so that concurrent requests log in once.
    last_login: Mutex<Option<Moment>>,
    /// When the first request after the last answer was sent. It counts also if its caller has given up.
    silent_since: parking_lot::Mutex<Option<Moment>>,
    has_failed: AtomicBool,
}

impl MemberConnection {
    /// Reads the certificates. Connects with the first request.
    async fn new(address: &str, certificates: Option<&Certificates>) -> Result<Arc<Self>, EtcdError> {
        let mut options = ConnectOptions::new()
            .with_connect_timeout(Duration::from_secs(2))
            .with_keep_alive(PING_INTERVAL, Duration::from_secs(3))
            .with_keep_alive_while_idle(false)
            .with_tcp_keepalive(TCP_KEEPALIVE)
            .with_require_leader(true);
        if let Some(pem) = certificates.map(Certificates::read) {
            let mut tls = match pem.ca {
                Some(ca) => TlsOptions::new().ca_certificate(Certificate::from_pem(ca)),
                None => TlsOptions::new().with_native_roots(),
            };
            if let Some((cert, key)) = pem.identity {
                tls = tls.identity(Identity::from_pem(cert, key));
            }
            options = options.with_tls(tls);
        }
        Ok(Arc::new(Self {
            client: Arc::new(Client::connect([address], Some(options)).await?),
            last_login: Mutex::default(),
            silent_since: parking_lot::Mutex::default(),
            has_failed: AtomicBool::new(false),
        }))
    }

    fn is_usable(&self) -> bool {
        let silent_since = *self.silent_since.lock();
        !self.has_failed.load(Ordering::Relaxed)
            && silent_since.is_none_or(|since| since.elapsed() < MAX_SILENCE)
    }
}

impl EtcdMember {
    /// Returns the connection for a request. Requests and watches on a replaced connection go on.
    async fn connection(
        &self,
        certificates: Option<&Certificates>,
    ) -> Result<Arc<MemberConnection>, EtcdError> {
        let mut connection = self.connection.lock().await;
        if !connection.is_usable() {
            *connection = MemberConnection::new(&self.address, certificates).await?;
        }
        connection.silent_since.lock().get_or_insert_with(Moment::now);
        Ok(connection.clone())
    }
}

impl EtcdClient {
    /// Connects to no server yet.
    pub(super) async fn new(source: UrlSource) -> Result<Self, Error> {
        let address = EtcdUrl::parse(source.url())?;
        if address.is_encrypted {
            crate::tls_provider::require().map_err(url_error)?;
        }
        let certificates = address.is_encrypted.then(|| Certificates::open(&address.files));
        let certificates = certificates.transpose().map_err(url_error)?;
        let mut members = Vec::new();
        for member in &address.members {
            let connection = MemberConnection::new(member, certificates.as_ref()).await;
            members.push(EtcdMember {
                address: member.clone(),
                connection: Mutex::new(connection.map_err(|error| url_error(describe(&error)))?),
            });
        }
        // A random one, so that processes spread over the members.
        let random = getrandom::u32().unwrap_or_default();
        Ok(Self {
            address,
            source,
            members,
            certificates,
            preferred: AtomicUsize::new(random as usize),
            batches: Batches::new(PARALLEL_BATCHES),
        })
    }

    /// Sends a transaction that only reads.
    pub(super) async fn read(&self, txn: &Txn) -> Result<TxnResponse, Error> {
        self.send(async |etcd| etcd.kv_client().txn(txn.clone()).await)
            .await
    }

    /// Sends a transaction once, in a batch with those for other fences. After a transient error, etcd may have executed it, or may do so
    /// later.
    pub(super) async fn write_once(
        self: &Arc<Self>,
        fence: &FenceName,
        txn: Txn,
    ) -> Result<Written, EtcdError> {
        let client = self.clone();
        let written = self.batches.send(fence.as_str(), txn, move |txns| {
            let client = client.clone();
            async move { client.write_batch(txns).await }
        });
        // Other batches may come before this one.
        match timeout(REQUEST_TIMEOUT, written).await {
            Ok(Some(written)) => written,
            Ok(None) => Err(io::Error::other("the task that sends batches has ended").into()),
            Err(_) => Err(no_answer(REQUEST_TIMEOUT)),
        }
    }

    /// Sends a transaction until it is answered. etcd may execute it several times.
    pub(super) async fn write(self: &Arc<Self>, fence: &FenceName, txn: Txn) -> Result<Written, Error> {
        self.repeat(|| self.write_once(fence, txn.clone())).await
    }

    async fn write_batch(&self, txns: Vec<Txn>) -> Vec<Result<Written, EtcdError>> {
        if let [txn] = &txns[..] {
            return vec![self.write_alone(txn).await];
        }
        let parts: Vec<_> = txns.iter().cloned().map(TxnOp::txn).collect();
        match self.write_alone(&Txn::new().and_then(parts)).await {
            Ok(batch) => {
                let answers = batch.answer.op_responses().into_iter();
                let answers = answers.filter_map(|answer| match answer {
                    TxnOpResponse::Txn(answer) => Some(answer),
                    _ => None,
                });
                let revision = batch.revision;
                answers.map(|answer| Ok(Written { revision, answer })).collect()
            }
            Err(error) if is_transient(&error) => {
                let copy = || io::Error::new(io::ErrorKind::ConnectionAborted, describe(&error));
                txns.iter().map(|_| Err(copy().into())).collect()
            }
            // etcd refused one of them, and executed none.
            Err(_) => join_all(txns.iter().map(|txn| self.write_alone(txn))).await,
        }
    }

    async fn write_alone(&self, txn: &Txn) -> Result<Written, EtcdError> {
        let answer = self.send_once(async |etcd| etcd.kv_client().txn(txn.clone()).await);
        let answer = answer.await?;
        let revision = answer.header().map_or(0, |header| header.revision());
        Ok(Written { revision, answer })
    }

    /// Repeats a request until it is answered, or [`REQUEST_TIMEOUT`] has passed. etcd may execute it several times.
    pub(super) async fn send<T, F>(&self, request: impl Fn(Arc<Client>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        self.repeat(|| self.send_once(&request)).await
    }

    async fn repeat<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let give_up = Moment::now() + REQUEST_TIMEOUT;
        let retries = retry_pauses().retry(attempt, |error, pause| {
            (is_transient(error) && !give_up.has_passed()).then_some(pause)
        });
        retries.await.map_err(|error| self.error(&error))
    }

    async fn send_once<T, F>(&self, request: impl Fn(Arc<Client>) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let index = self.preferred.load(Ordering::Relaxed);
        let member = &self.members[index % self.members.len()];
        let limit = match self.members.len() {
            1 => REQUEST_TIMEOUT,
            _ => MEMBER_TIMEOUT,
        };
        let answer = self.send_to(member, limit, request).await;
        if answer.as_ref().is_err_and(is_transient) {
            // Several requests may fail together: only the first one moves on.
            let next = index.wrapping_add(1);
            let (preferred, order) = (&self.preferred, Ordering::Relaxed);
            let _ = preferred.compare_exchange(index, next, order, order);
        }
        answer
    }

    pub(super) async fn send_to<T, F>(
        &self,
        member: &EtcdMember,
        limit: Duration,
        request: impl Fn(Arc<Client>) -> F,
    ) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let answer = async {
            let sent = Moment::now();
            let connection = member.connection(self.certificates.as_ref()).await?;
            let answer = request(connection.client.clone()).await;
            *connection.silent_since.lock() = None;
            if answer.as_ref().is_err_and(is_connection_failure) {
                connection.has_failed.store(true, Ordering::Relaxed);
            }
            match (answer, &self.address.login) {
                (Err(error), Some(login)) if is_login_missing(&error) || is_denied(&error) => {
                    let mut last_login = connection.last_login.lock().await;
                    // Before the first login, etcd takes the name in the client's certificate for the user.
                    if is_denied(&error) && last_login.is_some_and(|last_login| last_login < sent) {
                        return Err(error);
                    }
                    if last_login.is_none_or(|last_login| last_login < sent) {
                        let current = EtcdUrl::parse(&self.source.reread()).ok();
                        let current = current.and_then(|url| url.login);
                        Client::clone(&connection.client)
                            .update_user(current.or_else(|| Some(login.clone())))
                            .await?;
                        *last_login = Some(Moment::now());
                    }
                    drop(last_login);
                    request(connection.client.clone()).await
                }
                (answer, _) => answer,
            }
        };
        timeout(limit, answer)
            .await
            .unwrap_or_else(|_| Err(no_answer(limit)))
    }

    pub(super) fn error(&self, error: &EtcdError) -> Error {
        Error::LockServiceUnavailable {
            service: format!("{self:?}"),
            detail: describe(error),
        }
    }
}

impl fmt::Debug for EtcdClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "etcd at {}", self.address.members.join(","))
    }
}

/// Returns the pauses before each repetition of a request.
pub(super) fn retry_pauses() -> Backoff {
    Backoff::new(FIRST_RETRY_PAUSE, LONGEST_RETRY_PAUSE)
}

fn no_answer(limit: Duration) -> EtcdError {
    let detail = format!("no answer within {} s", limit.as_secs());
    io::Error::new(io::ErrorKind::TimedOut, detail).into()
}

/// Returns `true` if another member may answer, or this one a little later.
pub(super) fn is_transient(error: &EtcdError) -> bool {
    match error {
        // Cancelled, unknown, deadline exceeded, aborted, unavailable.
        EtcdError::GRpcStatus(status) if matches!(status.code() as i32, 1 | 2 | 4 | 10 | 14) => true,
        EtcdError::TransportError(_) | EtcdError::IoError(_) => true,
        EtcdError::WatchError(_) | EtcdError::LeaseKeepAliveError(_) => true,
        error => is_overloaded(error) || is_of_learner(error),
    }
}

/// Returns `true` for an error that no member has sent.
fn is_connection_failure(error: &EtcdError) -> bool {
    match error {
        EtcdError::GRpcStatus(status) => std::error::Error::source(status).is_some(),
        error => matches!(error, EtcdError::TransportError(_)),
    }
}

/// Returns `true` if the member is a learner, as each new member is at first. Its code depends on the
/// version.
fn is_of_learner(error: &EtcdError) -> bool {
    matches!(error, EtcdError::GRpcStatus(status) if status.message().contains("not supported for learner"))
}

/// Returns `true` if a member refused a request because it is overloaded, and executed nothing. A full disk has the same code.
fn is_overloaded(error: &EtcdError) -> bool {
    matches!(error, EtcdError::GRpcStatus(status) if status.message().contains("too many requests"))
}

/// Returns `true` if an etcd lease has ended.
pub(super) fn is_lease_not_found(error: &EtcdError) -> bool {
    match error {
        EtcdError::GRpcStatus(status) => status.message().contains("requested lease not found"),
        EtcdError::LeaseKeepAliveError(detail) => detail == "lease not found",
        _ => false,
    }
}

/// Returns `true` if the client is not logged in, or authentication was enabled or changed since its login.
fn is_login_missing(error: &EtcdError) -> bool {
    let messages = [
        "invalid auth token",
        "user name is empty",
        "revision of auth store is old",
    ];
    let has_message = |text: &str| messages.iter().any(|message| text.contains(message));
    match error {
        EtcdError::GRpcStatus(status) => has_message(status.message()),
        // Older versions of etcd deny the watch, whatever the cause is.
        EtcdError::WatchError(reason) => has_message(reason) || reason.contains("permission denied"),
        _ => false,
    }
}

/// Returns `true` if etcd knows the user, who lacks a right.
pub(super) fn is_denied(error: &EtcdError) -> bool {
    matches!(error, EtcdError::GRpcStatus(status) if status.message().contains("permission denied"))
}

/// Returns the innermost cause of a connection's failure, or the message of the server.
fn describe(error: &EtcdError) -> String {
    let (error, message): (&dyn std::error::Error, _) = match error {
        EtcdError::GRpcStatus(status) => (status, status.message().to_owned()),
        EtcdError::TransportError(error) => (error, error.to_string()),
        EtcdError::IoError(error) => return error.to_string(),
        error => return error.to_string(),
    };
    match std::iter::successors(error.source(), |error| error.source()).last() {
        Some(cause) => cause.to_string(),
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A login would have to expire between a waiter's last request and its watch.
    #[test]
    fn watch_that_is_cancelled_for_a_missing_login_logs_in_again() {
        for (reason, logs_in) in [
            ("Unauthenticated desc = etcdserver: invalid auth token", true),
            (
                "InvalidArgument desc = etcdserver: revision of auth store is old",
                true,
            ),
            ("InvalidArgument desc = etcdserver: user name is empty", true),
            ("PermissionDenied desc = etcdserver: permission denied", true),
            ("Unavailable desc = etcdserver: no leader", false),
        ] {
            let error = EtcdError::WatchError(format!("rpc error: code = {reason}"));
            assert_eq!(is_login_missing(&error), logs_in, "{reason}");
        }
    }
}
