//! Reads the time zone and the date style that psql gets from a server.
//!
//! sqlx 0.9.1 sends its own values at each login, and a session cannot see the values that they have
//! overridden. tokio-postgres sends neither. It logs in over the TLS of sqlx, so the password reaches only a
//! server whose certificate the pool would accept, too.

use std::{
    collections::HashMap,
    env, io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::FutureExt;
use percent_encoding::percent_decode_str;
use sqlx::{
    ConnectOptions,
    error::BoxDynError,
    postgres::{PgConnectOptions, PgSslMode},
};
use sqlx_core::net::{
    self, Socket, SocketIntoBox,
    tls::{self, CertificateInput, TlsConfig},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
};
use tokio_postgres::{Config, NoTls, config::SslMode, types::Type};

/// The message `SSLRequest` of Postgres' protocol: its length, and its code.
const TLS_REQUEST: &[u8] = &[0, 0, 0, 8, 4, 210, 22, 47];

/// The settings of psql's session.
pub(super) struct TimeDefaults {
    pub(super) time_zone: String,
    pub(super) date_style: String,
}

/// Logs in with these options, and returns the settings of that session.
pub(super) async fn read(options: Arc<PgConnectOptions>) -> Result<TimeDefaults, BoxDynError> {
    // sqlx reveals its other options only in a URL. It panics at a user or a host that a URL cannot contain.
    let url = PgConnectOptions::clone(&options)
        .username("user")
        .host("host")
        .to_url_lossy();
    let parameters = url.query_pairs().into_owned().collect();
    let mut config = Config::new();
    config
        .user(options.get_username())
        .password(Vec::from_iter(percent_decode_str(
            url.password().unwrap_or_default(),
        )))
        .dbname(options.get_database().unwrap_or(options.get_username()))
        .application_name("fencegate")
        // The socket does the encryption.
        .ssl_mode(SslMode::Disable);
    if let Some(settings) = options.get_options() {
        config.options(settings);
    }
    let socket = AsyncSocket(open_socket(&options, &parameters).await?);
    let (client, connection) = config.connect_raw(socket, NoTls).await?;
    // libpq sends these variables with its login. A pooler may reject other settings there, so the query
    // makes them, for its own transaction.
    let [time_zone, date_style] = ["PGTZ", "PGDATESTYLE"].map(|name| {
        let value = env::var(name).ok();
        value.filter(|value| !value.is_empty() && !value.eq_ignore_ascii_case("default"))
    });
    // Dropping the client ends the connection. An unnamed statement also works behind a pooler.
    let query = async move {
        let query = "select set_config('timezone', coalesce($1, current_setting('timezone')), true),
                            set_config('datestyle', coalesce($2, current_setting('datestyle')), true)";
        client
            .query_typed(query, &[(&time_zone, Type::TEXT), (&date_style, Type::TEXT)])
            .await
    };
    let (rows, _) = tokio::join!(query, connection);
    let row = rows?.pop().ok_or("the server has returned no settings")?;
    Ok(TimeDefaults {
        time_zone: row.try_get(0)?,
        date_style: row.try_get(1)?,
    })
}

/// Connects as sqlx does. `parameters` are those of sqlx's URL for these options.
async fn open_socket(
    options: &PgConnectOptions,
    parameters: &HashMap<String, String>,
) -> Result<Box<dyn Socket>, BoxDynError> {
    let (host, port) = (options.get_host().trim_matches(['[', ']']), options.get_port());
    if let Some(folder) = options.get_socket() {
        return Ok(net::connect_uds(folder.join(format!(".s.PGSQL.{port}")), SocketIntoBox).await?);
    }
    let address = parameters.get("hostaddr").map_or(host, String::as_str);
    let mut socket = TcpStream::connect((address, port)).await?;
    let mode = options.get_ssl_mode();
    let is_optional = matches!(mode, PgSslMode::Prefer);
    if matches!(mode, PgSslMode::Disable | PgSslMode::Allow) || is_optional && !tls::available() {
        return Ok(Box::new(socket));
    }
    socket.write_all(TLS_REQUEST).await?;
    match socket.read_u8().await? {
        b'S' => {}
        b'N' if is_optional => return Ok(Box::new(socket)),
        _ => return Err("the server does not accept TLS".into()),
    }
    let [root, certificate, key] = ["sslrootcert", "sslcert", "sslkey"].map(|name| {
        let value = parameters.get(name)?;
        Some(match value.strip_prefix("file: ") {
            Some(path) => CertificateInput::File(path.into()),
            None => CertificateInput::Inline(value.clone().into_bytes()),
        })
    });
    let connector = tls::connector(TlsConfig {
        accept_invalid_certs: !matches!(mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull),
        accept_invalid_hostnames: !matches!(mode, PgSslMode::VerifyFull),
        root_cert_path: root.as_ref(),
        client_cert_path: certificate.as_ref(),
        client_key_path: key.as_ref(),
    });
    let connector = connector.await?;
    Ok(tls::handshake(socket, host, &connector, SocketIntoBox).await?)
}

/// A socket of sqlx, with Tokio's traits.
struct AsyncSocket(Box<dyn Socket>);

impl AsyncRead for AsyncSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let length = ready!(self.0.read(&mut buffer.initialize_unfilled()).poll_unpin(context))?;
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AsyncSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.write(data).poll_unpin(context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_flush(context)
    }

    /// Closes the socket only when it is dropped. sqlx's own shutdown of TLS can wait for the server.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
