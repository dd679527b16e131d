//! One member of an etcd cluster: the connection to it, and the login.

use std::{io, sync::Arc, time::Duration};

use etcd_client::{Certificate, ConnectOptions, Error as EtcdError, Identity, TlsOptions};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{
    connection::EtcdConnection,
    errors::{is_authentication_off, is_connection_failure, is_denied, is_login_missing, is_without_leader},
    url::EtcdUrl,
};
use crate::{
    lock::{
        certificates::Certificates,
        shared_connection::{Connect, SharedConnection},
    },
    net::server_url::UrlSource,
    runtime::clock::Moment,
};

/// The interval of HTTP/2 pings. They are only sent while a request, a watch or a keep-alive stream is open.
/// etcd closes a connection that pings without one, or more often than every 5 s
/// (`--grpc-keepalive-min-time`).
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Idle connections send no pings. TCP keepalive detects when they are dead, and stops firewalls from
/// dropping them.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// How long a ping may take before the connection counts as dead, which stops its watches. Requests move to
/// another connection much sooner.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a connection is replaced while its member has no leader. Each new one may cost a login.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct EtcdMember {
    connection: SharedConnection<MemberConnector>,
    source: UrlSource,
    /// The user and password at startup. They are the fallback if the URL cannot be read again.
    login: Option<(String, String)>,
}

struct MemberConnector {
    address: String,
    /// `None`: connections are not encrypted.
    certificates: Option<Arc<Certificates>>,
}

#[derive(Clone)]
struct MemberClient {
    etcd: Arc<EtcdConnection>,
    /// Locked while logging in, so that concurrent requests log in once.
    last_login: Arc<Mutex<Option<Moment>>>,
}

impl EtcdMember {
    /// Checks the address and the certificates. Does not connect yet.
    pub(super) async fn new(
        address: &str,
        url: &EtcdUrl,
        source: UrlSource,
        certificates: Option<Arc<Certificates>>,
    ) -> Result<Self, EtcdError> {
        let address = address.to_owned();
        let connection = SharedConnection::new(MemberConnector {
            address,
            certificates,
        });
        connection.open().await?;
        Ok(Self {
            connection,
            source,
            login: url.login.clone(),
        })
    }

    pub(super) fn address(&self) -> &str {
        &self.connection.connector.address
    }

    /// Sends a request, without a timeout.
    pub(super) async fn send<T, F>(&self, request: impl Fn(Arc<EtcdConnection>) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let open = self.connection.open().await?;
        let response = Box::pin(self.send_with_login(&open.client, request));
        let response = self.connection.wait_for(&open, response, probe).await;
        // Reconnect, because the address may be a load balancer, which routes new connections to a healthy
        // member.
        if response.as_ref().is_err_and(is_without_leader) {
            open.retire_if_older_than(RECONNECT_INTERVAL);
        }
        response
    }

    /// Sends a request. If the member demands a login, logs in and sends the request again.
    async fn send_with_login<T, F>(
        &self,
        client: &MemberClient,
        request: impl Fn(Arc<EtcdConnection>) -> F,
    ) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let sent = Moment::now();
        let error = match request(client.etcd.clone()).await {
            Err(error) if self.login.is_some() && (is_login_missing(&error) || is_denied(&error)) => error,
            answer => return answer,
        };
        let last_login = client.last_login.clone().lock_owned().await;
        match *last_login {
            Some(time) if time >= sent => drop(last_login),
            // A denial is final only after a login. Before the first login, etcd takes the name in the
            // client's certificate as the user.
            Some(_) if is_denied(&error) => return Err(error),
            // Log in from a task that outlives the request. Checking a password is expensive, so a busy
            // member would never catch up if each retry began another login.
            _ => {
                let login = log_in(client.etcd.clone(), self.current_login(), last_login);
                tokio::spawn(login).await.map_err(io::Error::other)??;
            }
        }
        request(client.etcd.clone()).await
    }

    fn current_login(&self) -> Option<(String, String)> {
        let url = EtcdUrl::parse(&self.source.reread()).ok();
        url.and_then(|url| url.login).or_else(|| self.login.clone())
    }
}

async fn log_in(
    etcd: Arc<EtcdConnection>,
    login: Option<(String, String)>,
    mut last_login: OwnedMutexGuard<Option<Moment>>,
) -> Result<(), EtcdError> {
    let (user, password) = login.unwrap_or_default();
    match etcd.log_in(user, password).await {
        Ok(()) => *last_login = Some(Moment::now()),
        // After `auth disable`, etcd rejects requests that still carry a token.
        Err(error) if is_authentication_off(&error) => {
            etcd.forget_login();
            *last_login = None;
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Succeeds if the member responds, even with an error. It needs no quorum for that.
async fn probe(client: MemberClient) -> Result<(), EtcdError> {
    match client.etcd.maintenance_client().status().await {
        Err(error) if is_connection_failure(&error) => Err(error),
        _ => Ok(()),
    }
}

impl Connect for MemberConnector {
    type Client = MemberClient;
    type Error = EtcdError;

    /// Reads the certificates. The client library connects with the first request.
    async fn connect(&self) -> Result<MemberClient, EtcdError> {
        let mut options = ConnectOptions::new()
            .with_keep_alive(PING_INTERVAL, PING_TIMEOUT)
            .with_keep_alive_while_idle(false)
            .with_tcp_keepalive(TCP_KEEPALIVE)
            .with_require_leader(true);
        if let Some(pem) = self.certificates.as_deref().map(Certificates::read) {
            let mut tls = match pem.ca {
                Some(ca) => TlsOptions::new().ca_certificate(Certificate::from_pem(ca)),
                None => TlsOptions::new().with_native_roots(),
            };
            if let Some((cert, key)) = pem.identity {
                tls = tls.identity(Identity::from_pem(cert, key));
            }
            options = options.with_tls(tls);
        }
        Ok(MemberClient {
            etcd: Arc::new(EtcdConnection::new(&self.address, options).await?),
            last_login: Arc::default(),
        })
    }

    /// The client library would reconnect by itself, but with the old certificates.
    fn needs_new_connection(error: &EtcdError) -> bool {
        is_connection_failure(error)
    }
}
