//! Finding a server and connecting to it: at the address of the URL, through sentinels, or in a cluster.
//!
//! A connection leads to one server until that redirects a request. If the server belongs to a cluster, it
//! names the others. They are tried when the servers of the URL do not answer.
//!
//! A sentinel must respond within half a second. Until a dead master is replaced, an acquisition can fail
//! with a retryable error, however long its `wait` is. So can one that meets a pause of writes of over five
//! seconds. After `SENTINEL FAILOVER`, the old master still grants locks for about eleven seconds, and those
//! are lost.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, ErrorKind, PushInfo,
    RedisResult, TlsCertificates, TlsMode, Value,
    aio::MultiplexedConnection,
    cluster::ClusterClient,
    cmd, from_redis_value_ref,
    sentinel::{SentinelClientBuilder, SentinelServerType},
};

use super::{
    release_waiters::ReleaseWaiters,
    server_connection::ServerConnection,
    url::{RedisServer, RedisTarget},
};
use crate::{
    lock::{certificates::Certificates, first_success::first_success},
    net::server_url::UrlSource,
};

/// How long a new connection to a cluster waits for each server. It then does without that server at first.
const CLUSTER_SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a server has to accept a connection before the next one is tried, too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(200);

/// Number of requests that are queued before further ones wait.
const MAX_QUEUED_REQUESTS: usize = 4096;

const NOT_A_CLUSTER: &str = "several hosts in redis:// have to be servers of one Redis Cluster: write \
    redlock://host,host,host for independent servers, or \
    redis+sentinel://host,host/master-name for sentinels";

/// Opens the connections to one [`RedisServer`].
pub(super) struct Connector {
    server: Mutex<RedisServer>,
    source: UrlSource,
    /// `None`: connections are not encrypted.
    certificates: Option<Arc<Certificates>>,
    waiters: ReleaseWaiters,
    /// Host and port of the servers of the cluster, as of the last connection.
    cluster: Mutex<Vec<(String, u16)>>,
    is_redirected: AtomicBool,
}

/// A server that has answered.
struct FoundServer {
    server: ConnectionInfo,
    connection: MultiplexedConnection,
    /// Empty unless it belongs to a cluster.
    cluster: Vec<(String, u16)>,
}

impl Connector {
    pub(super) fn new(
        server: &RedisServer,
        source: UrlSource,
        certificates: Option<Arc<Certificates>>,
        waiters: ReleaseWaiters,
    ) -> Self {
        Self {
            server: Mutex::new(server.clone()),
            source,
            certificates,
            waiters,
            cluster: Mutex::default(),
            is_redirected: AtomicBool::new(false),
        }
    }

    /// Makes later connections use all servers of the cluster.
    pub(super) fn follow_redirects(&self) {
        self.is_redirected.store(true, Ordering::Relaxed);
    }

    /// Returns whether requests go to several servers of a cluster.
    pub(super) fn is_redirected(&self) -> bool {
        self.is_redirected.load(Ordering::Relaxed)
    }

    /// Reads the login and the certificates, and connects.
    pub(super) async fn find_and_connect(&self) -> RedisResult<ServerConnection> {
        self.server.lock().reload_login(&self.source);
        let server = self.server.lock().clone();
        let tls = self.certificates.as_deref().map(read_certificates);
        let found = match &server.target {
            RedisTarget::Hosts(named) => self.find_server(named, tls.as_ref()).await?,
            RedisTarget::Sentinels {
                sentinels,
                name,
                master,
            } => {
                let connect = |sentinel| self.connect_to_master(sentinel, name, master, tls.as_ref());
                let found = first_success(sentinels.iter().map(connect).collect(), NEXT_SERVER_DELAY);
                return found.await.map(ServerConnection::Single);
            }
        };
        *self.cluster.lock() = found.cluster;
        if !self.is_redirected() {
            return Ok(ServerConnection::Single(found.connection));
        }
        let mut cluster = ClusterClient::builder([found.server.clone()])
            .tcp_settings(found.server.tcp_settings().clone())
            .connection_timeout(CLUSTER_SERVER_TIMEOUT)
            .push_sender(self.receiver());
        if let Some(tls) = tls {
            cluster = cluster.certs(tls);
        }
        let connection = cluster.build()?.get_async_connection().await?;
        Ok(ServerConnection::Cluster(connection))
    }

    /// Connects to a server of the URL, or else to another one of its cluster.
    async fn find_server(
        &self,
        named: &[ConnectionInfo],
        tls: Option<&TlsCertificates>,
    ) -> RedisResult<FoundServer> {
        let mut servers = named.to_vec();
        for (host, port) in self.cluster.lock().iter() {
            let server = at_address(&named[0], host.clone(), *port);
            if servers.iter().all(|known| known.addr() != server.addr()) {
                servers.push(server);
            }
        }
        let may_stand_alone =
            |server: &ConnectionInfo| matches!(named, [only] if only.addr() == server.addr());
        let connect = async |server: ConnectionInfo| {
            let mut connection = client(server.clone(), tls)?
                .get_multiplexed_async_connection_with_config(&self.config())
                .await?;
            let cluster = match hello(&mut connection).await?.get("mode").map(String::as_str) {
                Some("cluster") => cluster_servers(&mut connection).await,
                // Otherwise two clients could find different servers, and both get the lock.
                _ if !may_stand_alone(&server) => Err((ErrorKind::InvalidClientConfig, NOT_A_CLUSTER))?,
                _ => Vec::new(),
            };
            Ok(FoundServer {
                server,
                connection,
                cluster,
            })
        };
        first_success(servers.into_iter().map(connect).collect(), NEXT_SERVER_DELAY).await
    }

    /// Connects to the master that one sentinel names. It has the login and the database of `like`.
    async fn connect_to_master(
        &self,
        sentinel: &ConnectionInfo,
        name: &str,
        like: &ConnectionInfo,
        tls: Option<&TlsCertificates>,
    ) -> RedisResult<MultiplexedConnection> {
        let (of_sentinel, of_master) = (sentinel.redis_settings(), like.redis_settings());
        let mut builder =
            SentinelClientBuilder::new([sentinel.addr().clone()], name, SentinelServerType::Master)?
                .set_client_to_redis_db(of_master.db())
                .set_client_to_redis_protocol(of_master.protocol())
                .set_client_to_redis_tcp_settings(like.tcp_settings().clone());
        if let Some(user) = of_master.username() {
            builder = builder.set_client_to_redis_username(user);
        }
        if let Some(password) = of_master.password() {
            builder = builder.set_client_to_redis_password(password);
        }
        if let Some(user) = of_sentinel.username() {
            builder = builder.set_client_to_sentinel_username(user);
        }
        if let Some(password) = of_sentinel.password() {
            builder = builder.set_client_to_sentinel_password(password);
        }
        if let Some(tls) = tls {
            builder = builder
                .set_client_to_redis_tls_mode(TlsMode::Secure)
                .set_client_to_redis_certificates(tls.clone())
                .set_client_to_sentinel_certificates(tls.clone());
        }
        let mut client = builder.build()?;
        client.get_async_connection_with_config(&self.config()).await
    }

    /// Turns off the client library's timeouts, because each request has that of its caller.
    fn config(&self) -> AsyncConnectionConfig {
        AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_pipeline_buffer_size(MAX_QUEUED_REQUESTS)
            .set_push_sender(self.receiver())
    }

    /// Returns the callback that receives published releases.
    fn receiver(&self) -> impl Fn(PushInfo) -> Result<(), ()> + Send + Sync + 'static {
        let waiters = self.waiters.clone();
        move |message| {
            waiters.receive(&message);
            Ok(())
        }
    }
}

fn client(server: ConnectionInfo, tls: Option<&TlsCertificates>) -> RedisResult<Client> {
    match tls {
        Some(tls) => Client::build_with_tls(server, tls.clone()),
        None => Client::open(server),
    }
}

/// Fails if the certificates cannot be parsed. Connects to no server.
pub(super) fn check_certificates(certificates: &Certificates) -> RedisResult<()> {
    Client::build_with_tls("rediss://localhost", read_certificates(certificates)).map(drop)
}

fn read_certificates(certificates: &Certificates) -> TlsCertificates {
    let pem = certificates.read();
    TlsCertificates {
        root_cert: pem.ca.map(String::into_bytes),
        client_tls: pem.identity.map(|(cert, key)| ClientTlsConfig {
            client_cert: cert.into_bytes(),
            client_key: key.into_bytes(),
        }),
    }
}

/// Returns what a server tells every user: its `server`, `version`, `mode` and `role`.
pub(super) async fn hello(
    connection: &mut impl redis::aio::ConnectionLike,
) -> RedisResult<HashMap<String, String>> {
    let fields: HashMap<String, Value> = cmd("HELLO").arg(3).query_async(connection).await?;
    let texts = fields.into_iter();
    let texts = texts.filter_map(|(name, value)| Some((name, from_redis_value_ref(&value).ok()?)));
    Ok(texts.collect())
}

/// Returns the masters and replicas of a cluster; none if the user may not list them.
async fn cluster_servers(connection: &mut MultiplexedConnection) -> Vec<(String, u16)> {
    // Each range has its first and last slot, and then its servers.
    let ranges: RedisResult<Vec<Vec<Value>>> = cmd("CLUSTER").arg("SLOTS").query_async(connection).await;
    let host_and_port = |server: &Value| match server.as_sequence()? {
        [host, port, ..] => Some((from_redis_value_ref(host).ok()?, from_redis_value_ref(port).ok()?)),
        _ => None,
    };
    let ranges = ranges.unwrap_or_default();
    let mut servers: Vec<_> = ranges.iter().flatten().filter_map(host_and_port).collect();
    servers.sort_unstable();
    servers.dedup();
    servers
}

/// Returns another server with the settings of `like`.
fn at_address(like: &ConnectionInfo, host: String, port: u16) -> ConnectionInfo {
    let address = match like.addr() {
        ConnectionAddr::TcpTls { .. } => ConnectionAddr::TcpTls {
            host,
            port,
            insecure: false,
            tls_params: None,
        },
        _ => ConnectionAddr::Tcp(host, port),
    };
    like.clone().set_addr(address)
}
