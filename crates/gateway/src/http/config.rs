//! Settings of the gateway, with their defaults.
//!
//! A new setting also needs a flag in `crates/cli/src/args`, from which `docs/reference/configuration.md` is
//! generated.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use fencegate::FenceName;

use super::{GatewayUrl, ServeError, auth::Authentication, tls::Tls};
use crate::store::{Function, Limits, Table};

const SECOND: Duration = Duration::from_secs(1);
const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The rows or the function result in a response may be this many times as long as [`Config::max_value`],
/// because several writes can fill one row.
const MAX_VALUES_IN_RESPONSE: usize = 4;

macro_rules! settings {
    ($($(#[doc = $doc:literal])* $name:ident: $type:ty = $default:expr;)*) => {
        /// Settings of a gateway.
        #[derive(Debug, Clone)]
        #[non_exhaustive]
        pub struct Config {
            $(
                $(#[doc = $doc])*
                #[doc = concat!("\n\nDefault: `", stringify!($default), "`.")]
                pub $name: $type,
            )*
        }

        impl Default for Config {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Config {
            /// Returns the documentation of a setting: `fencegate serve --help` shows it.
            #[doc(hidden)]
            pub fn help(setting: &str) -> &'static str {
                match setting {
                    $(stringify!($name) => concat!($($doc),*).trim_ascii().trim_end_matches('.'),)*
                    _ => "",
                }
            }
        }
    };
}

settings! {
    /// The clients and their rights. Without authentication, every client may do everything.
    authentication: Option<Authentication> = None;
    /// The gateway's public URL, if a proxy gives it another name. Requests with this host or origin are
    /// accepted.
    advertise: Option<GatewayUrl> = None;
    /// The gateway's certificate. TLS keeps credentials, tokens and records secret on the network.
    tls: Option<Tls> = None;
    /// Allow listening on a non-loopback address without TLS, for example behind a proxy that terminates TLS.
    allow_plaintext: bool = false;
    /// Allow listening on a non-loopback address without authentication.
    allow_unauthenticated: bool = false;
    /// Serve `/metrics` without authentication. By default, any authenticated client may read the metrics.
    open_metrics: bool = false;
    /// The fences whose last success is a metric.
    monitored_jobs: Vec<FenceName> = Vec::new();
    /// Allow forced releases on a gateway without authentication. With authentication, a client needs the
    /// `admin` right instead.
    allow_force_release: bool = false;
    /// The tables whose rows are served.
    tables: Vec<Arc<Table>> = Vec::new();
    /// The functions that can be called.
    functions: Vec<Arc<Function>> = Vec::new();

    /// Maximum length of a record's value or of a row, in bytes.
    max_value: usize = MIB;
    /// Maximum length of the body of a transaction, a write of many rows, or a request to `share`, in bytes.
    max_transaction: usize = 4 * MIB;
    /// Maximum length of any other JSON body, in bytes.
    max_json: usize = 16 * KIB;
    /// Maximum memory for the bodies of all requests and responses in progress, in bytes. Bodies of up to 16
    /// KiB are not counted.
    max_bodies: usize = 24 * MIB;
    /// Maximum number of client connections. Each needs up to 120 KiB of memory. The process's limit on open
    /// files may lower this maximum.
    max_connections: usize = 4_000;
    /// Maximum length of the headers of a request, in bytes; at least 8 KiB.
    max_head: u32 = 64 * 1024;
    /// Maximum number of headers of an HTTP/1 request; at most 10,000.
    max_headers: usize = 100;

    /// Timeout for the headers of the first request on a connection.
    first_head_timeout: Duration = 10 * SECOND;
    /// Timeout for the headers of each later request on a connection, which is also the idle timeout. A load
    /// balancer must close idle connections sooner, or it may send a request on a closed one. Google's load
    /// balancer closes them after ten minutes.
    head_timeout: Duration = 620 * SECOND;
    /// Timeout for the body of a request.
    body_timeout: Duration = 30 * SECOND;
    /// Timeout for a client that stops reading its response. The gateway then closes the connection.
    stall_timeout: Duration = 30 * SECOND;

    /// How long the response to a request with an `Idempotency-Key` is stored.
    idempotency_keep: Duration = 24 * 3600 * SECOND;
    /// How long after its last acquisition a free fence is deleted. Its old tokens are still refused after
    /// that.
    fence_keep: Duration = 30 * 24 * 3600 * SECOND;
    /// Longest `wait` of a lease request. From 1s up, it shortens a request with a `nonce` that asks for
    /// at most 5m, instead of rejecting it.
    max_wait: Duration = 300 * SECOND;
    /// Maximum number of lease requests that wait at the same time. Over HTTP/1, a request may also wait only
    /// while a tenth of `max_connections` is free, so that renewals find room.
    max_waiting: usize = 5_000;
    /// Maximum number of clients that listen to `/v1/events` at the same time.
    max_listeners: usize = 1_000;
    /// Maximum number of successful requests that are logged each second. Above this rate, one in a hundred
    /// is logged. Errors are always logged.
    log_lines: u32 = 100;

    /// Timeout for a lease request, in addition to its `wait`. Each call to the lock service gets two thirds.
    lease_timeout: Duration = 10 * SECOND;
    /// Timeout for reads from the database.
    read_timeout: Duration = 10 * SECOND;
    /// Timeout for a write, including its waits for locks. The gateway then tries to cancel the write, and
    /// reports whether it committed or its outcome is unknown.
    write_timeout: Duration = 30 * SECOND;
    /// Timeout of the health checks of the database and of the lock service.
    probe_timeout: Duration = 2 * SECOND;

    /// How long the gateway keeps serving after the shutdown signal. During this time, `/readyz` returns 503
    /// so that load balancers notice, and each HTTP/1 connection is closed after its response.
    drain_notice: Duration = Duration::ZERO;
    /// Time for requests in progress to finish after `drain_notice`.
    drain_timeout: Duration = 25 * SECOND;
}

impl Config {
    /// Returns the limits of a request for rows.
    pub(super) fn row_limits(&self, timeout: Duration) -> Limits {
        Limits {
            timeout,
            max_length: self.max_value.saturating_mul(MAX_VALUES_IN_RESPONSE),
        }
    }

    /// Checks that clients can use the advertised URL.
    ///
    /// # Errors
    /// Returns [`ServeError::Advertised`] if it is an `http` URL, and this gateway uses TLS.
    pub fn may_advertise(&self) -> Result<(), ServeError> {
        match &self.advertise {
            Some(url) if self.tls.is_some() && !url.is_https() => Err(ServeError::Advertised(url.clone())),
            _ => Ok(()),
        }
    }

    /// Checks that the gateway may listen on this address.
    ///
    /// # Errors
    /// A loopback address is always allowed. For any other address, this returns
    /// [`ServeError::Unauthenticated`] if there is neither authentication nor
    /// [`Config::allow_unauthenticated`]. It returns [`ServeError::Plaintext`] if there is neither TLS nor
    /// [`Config::allow_plaintext`].
    pub fn may_listen(&self, address: SocketAddr) -> Result<(), ServeError> {
        if address.ip().is_loopback() {
            Ok(())
        } else if self.authentication.is_none() && !self.allow_unauthenticated {
            Err(ServeError::Unauthenticated(address))
        } else if self.tls.is_none() && !self.allow_plaintext {
            Err(ServeError::Plaintext(address))
        } else {
            Ok(())
        }
    }
}
