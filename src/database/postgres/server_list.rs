//! The options for each server of a database, kept current while passwords change.

use std::{fmt, time::Duration};

use parking_lot::Mutex;
use sqlx::postgres::PgConnectOptions;
use tokio::time::Instant;

use super::{
    direct_session,
    sqlx_gaps::settings::{CertificateFiles, ConnectionSettings},
};
use crate::net::server_url::UrlSource;

/// The connection options of each server. The list is never empty.
pub(super) struct ServerList(Mutex<ListState>);

struct ListState {
    servers: Vec<PgConnectOptions>,
    /// `None` if the application supplies the options.
    origin: Option<LoginSource>,
}

/// The connection string of the servers, and what it meant when it was last read.
struct LoginSource {
    source: UrlSource,
    credentials: Vec<Vec<u8>>,
    certificate_files: CertificateFiles,
    read_at: Instant,
}

impl ServerList {
    /// Returns the list for settings that were just read from this source.
    pub(super) fn of_source(source: UrlSource, settings: ConnectionSettings) -> Self {
        let origin = LoginSource {
            source,
            credentials: settings.credentials,
            certificate_files: settings.certificate_files,
            read_at: Instant::now(),
        };
        Self(Mutex::new(ListState {
            servers: settings.servers.into_iter().map(for_fencegate).collect(),
            origin: Some(origin),
        }))
    }

    pub(super) fn of_options(options: PgConnectOptions) -> Self {
        Self(Mutex::new(ListState {
            servers: vec![for_fencegate(options)],
            origin: None,
        }))
    }

    pub(super) fn all(&self) -> Vec<PgConnectOptions> {
        self.0.lock().servers.clone()
    }

    pub(super) fn has_several(&self) -> bool {
        self.0.lock().servers.len() > 1
    }

    /// Returns the current options for the server at this address, or else for the first server.
    pub(super) fn at(&self, wanted: &str) -> PgConnectOptions {
        let servers = &self.0.lock().servers;
        let found = servers.iter().find(|server| address(server) == wanted);
        found.unwrap_or(&servers[0]).clone()
    }

    /// Returns the message for a failed connection, if a certificate or a key of ours has caused the failure.
    pub(super) fn explain_certificate_error(&self, error: &sqlx::Error) -> Option<String> {
        self.0.lock().origin.as_ref()?.certificate_files.explain(error)
    }

    /// Replaces all servers by this one.
    pub(super) fn replace(&self, options: PgConnectOptions) {
        *self.0.lock() = Self::of_options(options).0.into_inner();
    }

    /// Reads the connection string, the password file and the certificates again, unless they were read
    /// within `max_age`. Returns whether a login has changed.
    ///
    /// A file that is being rewritten may be invalid for a moment, and then the old login stays. So it does
    /// if the file names other servers or another database, whose fences would be different ones.
    pub(super) fn reload_logins(&self, max_age: Duration) -> bool {
        let ListState { servers, origin } = &mut *self.0.lock();
        let Some(origin) = origin
            .as_mut()
            .filter(|origin| origin.read_at.elapsed() >= max_age)
        else {
            return false;
        };
        origin.read_at = Instant::now();
        let settings = ConnectionSettings::read(&origin.source.reread()).ok();
        let Some(settings) = settings.filter(|settings| settings.credentials != origin.credentials) else {
            return false;
        };
        origin.credentials = settings.credentials;
        if !settings
            .servers
            .iter()
            .map(database)
            .eq(servers.iter().map(database))
        {
            tracing::warn!(
                "new login ignored, because it is for another server or database: restart to use it"
            );
            return false;
        }
        origin.certificate_files = settings.certificate_files;
        *servers = settings.servers.into_iter().map(for_fencegate).collect();
        tracing::info!("database login reloaded");
        true
    }
}

/// Shows no password.
impl fmt::Debug for ServerList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all().iter().map(address)).finish()
    }
}

fn for_fencegate(server: PgConnectOptions) -> PgConnectOptions {
    // zookeeper-tls compiles a second provider into rustls, and sqlx panics unless one of them is the
    // default.
    #[cfg(feature = "zookeeper-tls")]
    if matches!(server.get_ssl_mode(), sqlx::postgres::PgSslMode::VerifyCa) {
        let _ = crate::net::tls_provider::require();
    }
    // PgBouncer refuses `extra_float_digits` by default.
    let server = direct_session::with_proof(server).extra_float_digits(None);
    // Without a cache, sqlx uses unnamed statements, which a pooler loses outside a transaction. A gateway
    // has a statement for each table that it writes, and one that has left the cache costs three round trips.
    server.statement_cache_capacity(400)
}

/// Returns `host:port`.
pub(super) fn address(server: &PgConnectOptions) -> String {
    format!("{}:{}", server.get_host(), server.get_port())
}

fn database(server: &PgConnectOptions) -> (String, &str) {
    (
        address(server),
        server.get_database().unwrap_or(server.get_username()),
    )
}
