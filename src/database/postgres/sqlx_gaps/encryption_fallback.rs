//! Connecting with or without TLS as libpq does, and the remedies where only libpq can connect.
//!
//! With `sslmode=prefer`, the default, libpq tries again without TLS if the encrypted connection fails. With
//! `allow` it does so in the other order. sqlx 0.9.1 makes only the first attempt, and its TLS library
//! accepts fewer certificates than OpenSSL. A failed handshake therefore falls back only on loopback:
//! elsewhere, it would send plain text over the network to a server with which psql uses TLS.
//!
//! After a fallback, a pool's later connections are unencrypted too, until the server rejects such a
//! connection or the process restarts.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
};

use sqlx::{
    ConnectOptions, Connection, PgConnection,
    postgres::{PgConnectOptions, PgSslMode},
};

use crate::database::SqlState;

/// A part of an error's message, and what to do about it. The TLS library's error types are not ours to name:
/// the application chooses that library.
const REMEDIES: &[(&str, &str)] = &[
    (
        "UnsupportedCertVersion",
        "a certificate has X.509 version 1: replace it by one of version 3, which `openssl req -x509` makes",
    ),
    (
        "CaUsedAsEndEntity",
        "the server uses a CA certificate as its own: give it one with basicConstraints=CA:FALSE",
    ),
    (
        "not valid for name",
        "use a host name from the certificate's subjectAltName: its common name does not count",
    ),
    (
        "UnknownIssuer",
        "name the authority with sslrootcert=FILE. For a public one, remove sslrootcert and \
         install ca-certificates",
    ),
    (
        "HandshakeFailure",
        "the server needs TLS 1.2 or newer, and a key of the kind RSA, P-256, P-384 or Ed25519",
    ),
    (
        "requires a valid client certificate",
        "name it with sslcert=FILE&sslkey=FILE",
    ),
];

/// Connects, if necessary in the other way that the `sslmode` permits. Returns the options that worked, too.
pub async fn connect(options: &PgConnectOptions) -> Result<(PgConnection, PgConnectOptions), sqlx::Error> {
    let error = match PgConnection::connect_with(options).await {
        Ok(connection) => return Ok((connection, options.clone())),
        Err(error) => error,
    };
    if let (PgSslMode::Prefer, sqlx::Error::Io(cause)) = (options.get_ssl_mode(), &error)
        && depends_on_encryption(&error)
        && !is_loopback(options)
    {
        let message =
            format!("TLS failed. Write sslmode=disable to send plain text, or fix the cause: {cause}");
        return Err(io::Error::new(cause.kind(), message).into());
    }
    // To sqlx, `allow` means without TLS. Unlike `disable`, it permits the way back.
    let other = match options.get_ssl_mode() {
        PgSslMode::Prefer if depends_on_encryption(&error) => options.clone().ssl_mode(PgSslMode::Allow),
        PgSslMode::Allow if depends_on_encryption(&error) => options.clone().ssl_mode(PgSslMode::Prefer),
        _ => return Err(error),
    };
    match PgConnection::connect_with(&other).await {
        Ok(connection) => Ok((connection, other)),
        // Then the first error tells more: that of TLS, if the server demands it.
        Err(second) if SqlState::InvalidAuthorization.matches(&second) => Err(error),
        Err(second) => Err(second),
    }
}

/// Returns whether a connection with these options stays on this machine.
fn is_loopback(options: &PgConnectOptions) -> bool {
    // sqlx reveals `hostaddr` only in a URL. It panics at a user or a host that a URL cannot contain.
    let url = options.clone().username("user").host("host").to_url_lossy();
    let address = url.query_pairs().find(|(name, _)| name == "hostaddr");
    let host = address.map_or(options.get_host().into(), |(_, address)| address);
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

/// Returns whether a connection that failed with this error may succeed with TLS, or without it.
pub(crate) fn depends_on_encryption(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => error.kind() == ErrorKind::InvalidData,
        error => SqlState::InvalidAuthorization.matches(error),
    }
}

/// Appends the remedy to the message of a failed connection, if there is one.
pub(crate) fn with_remedy(message: String) -> String {
    match REMEDIES.iter().find(|(mark, _)| message.contains(mark)) {
        Some((_, remedy)) => format!("{message}: {remedy}"),
        None => message,
    }
}
