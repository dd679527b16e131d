//! The server: routes, connections and graceful shutdown.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::middleware::from_fn_with_state;
use axum_server::{Handle, Server, tls_rustls::RustlsAcceptor};
use fencegate::{Locks, internal::runtime::clock::Moment};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::{
    Config, Gateway, GatewayUrl,
    accept_queue::AcceptQueue,
    api,
    auth::ClientsReload,
    cleanup,
    connection_limit::{self, SlotAcceptor},
    file_reload, metrics, middleware, protection_check, table_refusals,
};
use crate::store::Store;

/// The upper bound of [`Config::max_headers`]. Hyper reserves memory for that many headers.
const MAX_HEADERS: usize = 10_000;
/// Hyper panics if the buffer for headers is smaller.
const MIN_HEADER_BUFFER: usize = 8 * 1024;
/// Flow control of HTTP/2: how many bytes a connection may send before a handler reads them.
const HTTP2_WINDOW: u32 = 64 * 1024;
/// Requests on a connection beside those that wait for a lease or for events.
const HTTP2_STREAMS: usize = 100;
/// How often a client on HTTP/2 has to show that it is still there.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);

/// Serves the gateway until `shutdown` completes, and then finishes the requests in progress.
///
/// After the shutdown signal the gateway serves as before for [`Config::drain_notice`], but closes each
/// HTTP/1 connection after its response. Then it accepts no new connections, waiting lease requests get a
/// 503, and the other requests have [`Config::drain_timeout`] to finish.
///
/// # Errors
/// Returns the errors of [`Config::may_advertise`], those of [`Config::may_listen`] for the listener's
/// address, and [`ServeError::Io`] if the listener fails.
///
/// # Cancel safety
/// Dropping the future closes all connections. Writes in progress may still happen.
pub async fn serve(
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    locks: Locks,
    store: Arc<dyn Store>,
    config: Config,
) -> Result<(), ServeError> {
    config.may_advertise()?;
    let address = listener.local_addr()?;
    config.may_listen(address)?;
    let gateway = Arc::new(Gateway::new(locks, store, config, address.ip().is_loopback()));
    let metrics = gateway.telemetry.metrics.clone();
    let handle = Handle::new();
    let _close = CloseOnDrop(handle.clone());
    // Without a notice, the operator wants the gateway to stop at once.
    let queue = (!gateway.config.drain_notice.is_zero()).then(|| AcceptQueue::of(&listener));
    let drained = drain(gateway.clone(), handle.clone(), queue.transpose()?, shutdown);
    let drained = AbortOnDropHandle::new(tokio::spawn(drained));
    let clients = gateway.config.authentication.clone().and_then(ClientsReload::new);
    let _tasks = [
        tokio::spawn(cleanup::delete_expired_keys(gateway.clone())),
        tokio::spawn(cleanup::delete_idle_fences(gateway.clone())),
        tokio::spawn(metrics::upkeep(metrics.clone())),
        tokio::spawn(metrics::jobs::monitor(gateway.clone())),
        tokio::spawn(api::monitor_health(gateway.clone())),
        tokio::spawn(protection_check::monitor(gateway.clone())),
        tokio::spawn(table_refusals::copy(gateway.clone())),
        tokio::spawn(file_reload::watch(clients)),
        tokio::spawn(file_reload::watch(gateway.config.authentication.clone())),
        tokio::spawn(file_reload::watch(gateway.config.tls.clone())),
    ]
    .map(AbortOnDropHandle::new);
    gateway.protections.wait_for_first_check().await;

    let log_accept_error = connection_limit::accept_error_handler(metrics.clone());
    let mut server = Server::<SocketAddr>::from_listener(listener)
        .handle(handle.clone())
        .first_request_timeout(gateway.config.first_head_timeout)
        .accept_error_handler(move |_, error| log_accept_error(error));
    limit_headers(&mut server, &gateway.config);
    let [routes, reserved_routes] = [api::routes(), api::reserved_routes()].map(|routes| {
        let middleware = from_fn_with_state(gateway.clone(), middleware::handle);
        routes.layer(middleware).with_state(gateway.clone())
    });
    let service = connection_limit::make_service(routes, handle, gateway.connections.clone());
    let acceptor = SlotAcceptor {
        limit: gateway.connections.clone(),
        metrics,
        reserved_routes: connection_limit::close_after_response(reserved_routes),
        write_timeout: gateway.config.stall_timeout,
    };
    match &gateway.config.tls {
        None => server.acceptor(acceptor).serve(service).await?,
        Some(tls) => {
            let acceptor = RustlsAcceptor::new(tls.config())
                .handshake_timeout(gateway.config.first_head_timeout)
                .acceptor(acceptor);
            server.acceptor(acceptor).serve(service).await?;
        }
    }

    gateway.tasks.close();
    let deadline = drained.await.unwrap_or_else(|_| Moment::now());
    let finish = async {
        gateway.tasks.wait().await;
        gateway.telemetry.rejections.flush().await;
        fencegate::wait_for_releases().await;
    };
    if tokio::time::timeout(deadline.remaining(), finish).await.is_err() {
        tracing::warn!(
            writes = gateway.tasks.len(),
            "shutdown timed out before all writes and releases had finished"
        );
    }
    Ok(())
}

fn limit_headers<A>(server: &mut Server<SocketAddr, A>, config: &Config) {
    let builder = server.http_builder();
    let buffer = usize::try_from(config.max_head)
        .unwrap_or(usize::MAX)
        .max(MIN_HEADER_BUFFER);
    builder
        .http1()
        .header_read_timeout(config.head_timeout)
        .max_headers(config.max_headers.min(MAX_HEADERS))
        .max_buf_size(buffer);
    // Allow enough streams that renewals still pass, however many requests wait on the connection.
    let waiting = config.max_waiting.saturating_add(config.max_listeners);
    let streams = waiting.saturating_add(HTTP2_STREAMS);
    // Pings detect clients that are gone.
    builder
        .http2()
        .max_header_list_size(config.max_head)
        .max_concurrent_streams(u32::try_from(streams).unwrap_or(u32::MAX))
        .initial_stream_window_size(HTTP2_WINDOW)
        .initial_connection_window_size(HTTP2_WINDOW)
        .keep_alive_interval(HTTP2_PING_INTERVAL)
        .keep_alive_timeout(HTTP2_PING_INTERVAL);
}

/// Waits for the shutdown signal and stops accepting requests. Returns the deadline for those in progress,
/// without waiting for them.
async fn drain(
    gateway: Arc<Gateway>,
    handle: Handle<SocketAddr>,
    queue: Option<AcceptQueue>,
    shutdown: impl Future<Output = ()> + Send,
) -> Moment {
    shutdown.await;
    let config = &gateway.config;
    gateway.draining.cancel();
    tracing::info!(connections = handle.connection_count(), "shutting down");
    tokio::time::sleep(config.drain_notice).await;
    if let Some(queue) = queue {
        queue.drain().await;
    }
    handle.graceful_shutdown(Some(config.drain_timeout));
    gateway.closing.cancel();
    Moment::now() + config.drain_timeout
}

/// Closes all connections when it is dropped. They are tasks of their own, which would go on.
struct CloseOnDrop(Handle<SocketAddr>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}

/// Why the gateway does not start, or stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// Without authentication, any client on another machine would have all rights.
    #[error(
        "other machines can reach {0}, and there is no authentication: name a clients file or a key for JWTs, listen on 127.0.0.1, \
         or allow it with --allow-unauthenticated"
    )]
    Unauthenticated(SocketAddr),
    /// Credentials and records would cross the network in plain text.
    #[error(
        "other machines can reach {0}, and there is no TLS: name a certificate and its key, listen on 127.0.0.1, or, behind a proxy \
         that terminates TLS, allow it with --allow-plaintext"
    )]
    Plaintext(SocketAddr),
    /// The advertised URL begins with `http://`, and the gateway uses TLS.
    #[error("this gateway uses TLS, so clients cannot reach it at {0}: advertise an https URL")]
    Advertised(GatewayUrl),
    /// The listener failed.
    #[error("the listener failed: {0}")]
    Io(#[from] io::Error),
}
