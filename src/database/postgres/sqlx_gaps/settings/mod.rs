//! From a connection string to sqlx's options, with the meaning that the string has for psql.
//!
//! The parser of sqlx 0.9.1 differs from libpq in many details, and ignores what it does not know.
//! `crates/cli/tests/program/connections/connection_strings.rs` compares this one with psql.
//!
//! Unlike psql, this accepts a key file that other users can read, but only as PEM. `ssl=false` means
//! `sslmode=disable`. An `sslmode` in the same string wins over `ssl`, but except in a JDBC URL, a later
//! `ssl=true` raises it to at least `require`, as in psql.

mod certificate_files;
mod connection_string;
mod defaults;
mod password_file;
mod security;
mod service_file;
mod system_roots;

use std::{net::IpAddr, path::Path, time::Duration};

use sqlx::{ConnectOptions, postgres::PgConnectOptions};
use url::Url;

pub(crate) use self::certificate_files::CertificateFiles;
use self::{connection_string::UrlParameters, defaults::describe, password_file::PasswordFile};
use crate::database::postgres::pooler::Pooler;

const DEFAULT_PORT: u16 = 5432;

/// Where builds of Postgres put their Unix socket.
const SOCKET_FOLDERS: &[&str] = &["/var/run/postgresql", "/private/tmp", "/tmp"];

/// The longest `connect_timeout`. It also stands in for 0, with which libpq waits without a limit.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// Parameters for the pool, the statements and the timeouts of the program that the string was written for.
/// fencegate has its own values.
const IGNORED_PARAMETERS: &[&str] = &[
    // libpq
    "application_name",
    "fallback_application_name",
    "client_encoding",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
    "load_balance_hosts",
    // sqlx
    "statement-cache-capacity",
    // Prisma
    "connection_limit",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
    // Rails
    "pool",
    "min_messages",
    "encoding",
    "checkout_timeout",
    "idle_timeout",
    "reaping_frequency",
    "statement_limit",
    "prepared_statements",
    "advisory_locks",
    // JDBC
    "ApplicationName",
    "loginTimeout",
    "socketTimeout",
    "tcpKeepAlive",
    "prepareThreshold",
    "reWriteBatchedInserts",
    "stringtype",
];

/// What a connection string means, together with the environment and the files that they name.
#[derive(Default)]
pub(crate) struct ConnectionSettings {
    /// The options for each server. The list is never empty.
    pub(crate) servers: Vec<PgConnectOptions>,
    /// Users, passwords and the contents of certificate files. sqlx's options do not reveal whether they have
    /// changed.
    pub(crate) credentials: Vec<Vec<u8>>,
    /// The certificates and the key that sqlx reads when a server accepts TLS.
    pub(crate) certificate_files: CertificateFiles,
    /// The parameter `connect_timeout`, or zero if it is not set.
    pub(crate) connect_timeout: Duration,
    /// The pooler that the string announces.
    pub(crate) pooler: Pooler,
    /// Warnings about unknown parameters, ignored files, and weaker checks than psql's.
    pub(crate) warnings: Vec<String>,
}

impl ConnectionSettings {
    /// Reads a connection string, libpq's variables, the service file and the password file.
    ///
    /// # Errors
    /// Returns a message that says what to write instead. It never contains a password.
    pub(crate) fn read(connection_string: &str) -> Result<Self, String> {
        let parameters = &mut UrlParameters::parse(connection_string)?;
        service_file::complete(parameters)?;
        defaults::complete(parameters);
        check_session_attributes(parameters)?;
        let mut settings = Self {
            connect_timeout: take_connect_timeout(parameters)?,
            ..Self::default()
        };
        if parameters.take("pgbouncer").is_some_and(|value| value != "false") {
            settings.pooler = Pooler::ForgetsStatements;
        }
        let addresses = take_addresses(parameters)?;
        let is_socket = addresses.iter().all(|address| address.host.starts_with('/'));
        let options = take_session_options(parameters);
        let options = security::apply(options, parameters, is_socket, &mut settings)?;
        let (password, password_file) = (parameters.take("password"), parameters.take("passfile"));
        let passwords = match password {
            Some(_) => PasswordFile::default(),
            None => PasswordFile::read(password_file, &mut settings.warnings)?,
        };
        for Address { host, ip, port } in addresses {
            let mut server = options.clone().host(&host).port(port);
            if host.starts_with('/') {
                server = server.socket(&host);
            }
            if let Some(ip) = ip {
                server = server.hostaddr(ip);
            }
            let password = password.clone().or_else(|| passwords.find(&host, &server));
            let password = password.unwrap_or_default();
            settings
                .credentials
                .extend([server.get_username().into(), password.as_str().into()]);
            settings.servers.push(server.password(&password));
        }
        for (name, _) in parameters.take_all(|name| !IGNORED_PARAMETERS.contains(&name)) {
            // A name with other characters may be the rest of a password.
            let is_word = name.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
            let name = if is_word { &name } else { "..." };
            settings.warnings.push(format!(
                "the connection parameter {name} is unknown, and is ignored"
            ));
        }
        Ok(settings)
    }
}

/// Where a server listens.
struct Address {
    /// A host name, an IP address, or the folder of a Unix socket.
    host: String,
    /// Where to connect, instead of looking the host name up.
    ip: Option<IpAddr>,
    port: u16,
}

/// Takes the lists `host`, `hostaddr` and `port`.
fn take_addresses(parameters: &mut UrlParameters) -> Result<Vec<Address>, String> {
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(|name| {
        let list = parameters.take(name).unwrap_or_default();
        list.split(',')
            .map(|item| item.trim().to_owned())
            .collect::<Vec<_>>()
    });
    let count = names.len().max(addresses.len());
    let fits = |list: &[String]| list.len() == count || list == [""];
    if !fits(&names) || !fits(&addresses) || ![1, count].contains(&ports.len()) {
        return Err(
            "the lists host, hostaddr and port differ in length: write one entry for each server".into(),
        );
    }
    let address = |index: usize| -> Result<Address, String> {
        let [name, address, port] = [&names, &addresses, &ports].map(|list| &list[index % list.len()]);
        let port = match port.parse() {
            Ok(port @ 1..) => port,
            _ if port.is_empty() => DEFAULT_PORT,
            _ => {
                let name = describe("port");
                return Err(format!(
                    "invalid {name} number: write host:5432, or [::1]:5432 for an IPv6 address"
                ));
            }
        };
        let ip = (!address.is_empty()).then(|| address.parse()).transpose();
        let ip = ip.map_err(|_| format!("{} must be an IP address", describe("hostaddr")))?;
        // The pool tells several servers apart by their hosts, and they may share a name.
        let is_named = ip.is_none() || count == 1 && !name.is_empty() && !name.starts_with('/');
        let host = match if is_named { name } else { address } {
            host if host.is_empty() && count > 1 => {
                return Err("the list of hosts has an empty entry: remove the extra comma".into());
            }
            host if host.is_empty() => default_host(port).to_owned(),
            host if !host.starts_with('/')
                && host.contains(|c: char| c.is_whitespace() || c.is_control()) =>
            {
                return Err("a host contains a space or a control character: remove it".into());
            }
            host => host.clone(),
        };
        Ok(Address { host, ip, port })
    };
    (0..count).map(address).collect()
}

fn default_host(port: u16) -> &'static str {
    let has_socket = |folder: &&str| Path::new(folder).join(format!(".s.PGSQL.{port}")).exists();
    SOCKET_FOLDERS
        .iter()
        .copied()
        .find(has_socket)
        .unwrap_or("localhost")
}

/// Takes user, database and the settings for the session.
fn take_session_options(parameters: &mut UrlParameters) -> PgConnectOptions {
    let is_for_sqlx =
        |name: &str| ["user", "dbname", "options"].contains(&name) || name.starts_with("options[");
    // Only sqlx's parser can set `options` as a whole. With a password, it leaves the password file alone.
    let mut url = Url::parse("postgres:///?password=").expect("this URL is valid");
    url.query_pairs_mut()
        .extend_pairs(parameters.take_all(is_for_sqlx));
    PgConnectOptions::from_url(&url).expect("sqlx accepts any value for these parameters")
}

fn take_connect_timeout(parameters: &mut UrlParameters) -> Result<Duration, String> {
    match parameters
        .take("connect_timeout")
        .map(|seconds| seconds.trim().parse::<i64>())
    {
        None => Ok(Duration::ZERO),
        Some(Ok(..=0)) => Ok(MAX_CONNECT_TIMEOUT),
        Some(Ok(seconds)) => Ok(Duration::from_secs(seconds.unsigned_abs()).min(MAX_CONNECT_TIMEOUT)),
        Some(Err(_)) => Err(format!(
            "{} must be a number of seconds: write connect_timeout=30",
            describe("connect_timeout")
        )),
    }
}

/// fencegate always looks for the server that accepts writes, so it only refuses values that exclude that
/// one.
fn check_session_attributes(parameters: &mut UrlParameters) -> Result<(), String> {
    match parameters.take("target_session_attrs").as_deref() {
        None | Some("any" | "read-write" | "primary" | "prefer-standby") => Ok(()),
        Some(_) => Err("fencegate needs a server that accepts writes: \
                        write target_session_attrs=read-write, or leave it out"
            .into()),
    }
}
