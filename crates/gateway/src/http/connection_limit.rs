//! Connection limit. Without one, the process could run out of file descriptors, and then not even reach its
//! database.
//!
//! Connections over the limit get one of a few reserved slots, on which a single request is answered: health
//! checks and metrics as always, all others with a 503. When the reserved slots are in use as well, new
//! connections are closed. So no client waits behind idle connections, and refused ones can use another
//! gateway at once.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::Request,
    http::{self, HeaderValue, Version, header},
    middleware::{self, Next},
    response::Response,
};
use axum_server::{ConnectionShutdown, Handle, accept::Accept};
use futures::{FutureExt, future::BoxFuture};
use rustix::process::{Resource, getrlimit};
use tokio::{
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_io_timeout::TimeoutStream;
use tower::Service;

use super::{
    metrics::{Metrics, UnservedConnection},
    middleware::{access_log::LogSampler, write_timeout::limit_writes},
};

/// File descriptors for the database, the lock service, the log and the reserved slots.
const RESERVED_FILES: u64 = 256;
const MAX_RESERVED_SLOTS: usize = 64;
/// How long a connection on a reserved slot may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most connections that are accepted and have no slot yet.
const MAX_CONNECTIONS_WITHOUT_SLOT: usize = 16;

/// The slots for client connections.
pub(super) struct ConnectionLimit {
    slots: Arc<Semaphore>,
    reserved_slots: Arc<Semaphore>,
    /// The number of regular and reserved slots together.
    total_slots: usize,
    /// With fewer free slots than this, new lease requests over HTTP/1 may not wait.
    headroom: usize,
}

impl ConnectionLimit {
    /// Allows `max_connections`, or fewer if the limit of open files requires it.
    pub(super) fn new(max_connections: usize) -> Arc<Self> {
        let allowed = connections_for_files(getrlimit(Resource::Nofile).current);
        if allowed < max_connections {
            tracing::warn!(
                allowed,
                max_connections,
                "the limit of open files allows fewer connections: raise it with ulimit -n or LimitNOFILE, or lower --max-connections"
            );
        }
        let slots = max_connections.min(allowed).min(Semaphore::MAX_PERMITS);
        let reserved_slots = (slots / 8).clamp(1, MAX_RESERVED_SLOTS);
        Arc::new(Self {
            slots: Arc::new(Semaphore::new(slots)),
            reserved_slots: Arc::new(Semaphore::new(reserved_slots)),
            total_slots: slots + reserved_slots,
            headroom: slots / 10,
        })
    }

    /// Returns whether the remaining slots are needed for renewals and writes.
    pub(super) fn is_nearly_reached(&self) -> bool {
        self.slots.available_permits() < self.headroom
    }

    /// Returns whether half of the `headroom` is in use, too.
    pub(super) fn is_critical(&self) -> bool {
        self.slots.available_permits() < self.headroom / 2
    }

    /// Returns the number of connections.
    pub(super) fn count(&self) -> usize {
        self.total_slots - self.slots.available_permits() - self.reserved_slots.available_permits()
    }
}

/// Returns how many connections a limit of open files allows.
fn connections_for_files(files: Option<u64>) -> usize {
    let Some(files) = files else { return usize::MAX };
    let connections = files.saturating_sub(RESERVED_FILES).max(files / 2);
    usize::try_from(connections).unwrap_or(usize::MAX)
}

/// Returns the service that provides the routes for each accepted connection. It slows the accept loop down
/// while many connections have no slot yet, because each uses a file descriptor.
pub(super) fn make_service(
    routes: Router,
    handle: Handle<SocketAddr>,
    limit: Arc<ConnectionLimit>,
) -> impl Service<SocketAddr, Response = Router, Error = Infallible, Future: Send> + Send {
    tower::service_fn(move |_| {
        let (routes, handle, limit) = (routes.clone(), handle.clone(), limit.clone());
        async move {
            let started = Instant::now();
            while handle.connection_count() > limit.count() + MAX_CONNECTIONS_WITHOUT_SLOT
                && started.elapsed() < FIRST_BYTE_TIMEOUT
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(routes)
        }
    })
}

/// Accepts a connection if there is a slot for it.
#[derive(Clone)]
pub(super) struct SlotAcceptor {
    pub(super) limit: Arc<ConnectionLimit>,
    pub(super) metrics: Arc<Metrics>,
    /// The routes for connections on reserved slots.
    pub(super) reserved_routes: Router,
    /// See [`Config::stall_timeout`](super::Config).
    pub(super) write_timeout: Duration,
}

impl SlotAcceptor {
    async fn take_reserved_slot(self, stream: &TcpStream) -> io::Result<SlotService> {
        let slot = self.limit.reserved_slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| io::Error::other(TooManyConnections))?;
        let first_byte = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await;
        first_byte.map_err(|_| io::Error::other(TooManyConnections))??;
        self.metrics.connection_not_served(UnservedConnection::Rejected);
        Ok(SlotService::new(self.reserved_routes, slot))
    }
}

impl Accept<TcpStream, Router> for SlotAcceptor {
    type Stream = Pin<Box<TimeoutStream<TcpStream>>>;
    type Service = SlotService;
    type Future = BoxFuture<'static, io::Result<(Self::Stream, SlotService)>>;

    fn accept(&self, stream: TcpStream, routes: Router) -> Self::Future {
        let slot = self.limit.slots.clone().try_acquire_owned();
        let acceptor = self.clone();
        let accept = async move {
            stream.set_nodelay(true)?;
            let timeout = acceptor.write_timeout;
            let service = match slot {
                Ok(slot) => SlotService::new(routes, slot),
                Err(_) => acceptor.take_reserved_slot(&stream).await?,
            };
            Ok((limit_writes(stream, timeout), service))
        };
        accept.boxed()
    }
}

/// The routes of a connection, with its slot. The server drops it when the connection is closed.
#[derive(Clone)]
pub(super) struct SlotService {
    routes: Router,
    _slot: Arc<OwnedSemaphorePermit>,
}

impl SlotService {
    fn new(routes: Router, slot: OwnedSemaphorePermit) -> Self {
        Self {
            routes,
            _slot: Arc::new(slot),
        }
    }
}

impl<B> Service<http::Request<B>> for SlotService
where
    Router: Service<http::Request<B>>,
{
    type Response = <Router as Service<http::Request<B>>>::Response;
    type Error = <Router as Service<http::Request<B>>>::Error;
    type Future = <Router as Service<http::Request<B>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        self.routes.call(request)
    }
}

/// Closes the connection after one response.
pub(super) fn close_after_response(routes: Router) -> Router {
    async fn close(request: Request, next: Next) -> Response {
        if let Some(connection) = request.extensions().get::<ConnectionShutdown>() {
            connection.graceful_shutdown();
        }
        // HTTP/2 has no such header.
        let has_header = request.version() < Version::HTTP_2;
        let mut response = next.run(request).await;
        if has_header {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
    routes.layer(middleware::from_fn(close))
}

/// No reserved slot was free, or the client sent nothing on it.
#[derive(Debug, thiserror::Error)]
#[error("too many connections")]
struct TooManyConnections;

/// Counts connections that were not accepted, and logs at most one a second.
pub(super) fn accept_error_handler(metrics: Arc<Metrics>) -> impl Fn(&io::Error) {
    let sampler = LogSampler::new(1, u64::MAX);
    move |error| {
        let is_limit = error
            .get_ref()
            .is_some_and(|inner| inner.is::<TooManyConnections>());
        metrics.connection_not_served(if is_limit {
            UnservedConnection::Closed
        } else {
            UnservedConnection::Failed
        });
        if let Some(left_out) = sampler.next() {
            tracing::warn!(%error, left_out, "connection not accepted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_files_are_never_used_for_connections() {
        assert_eq!(connections_for_files(None), usize::MAX);
        assert_eq!(connections_for_files(Some(1024)), 768);
        assert_eq!(connections_for_files(Some(20_000)), 19_744);
        for files in [0, 1, 64, 255, 256, 300] {
            assert_eq!(connections_for_files(Some(files)) as u64, files / 2, "{files}");
        }
    }
}
