//! Write timeout: closes the connection of a client that stops reading its responses. Otherwise the
//! connection and its responses would stay in memory forever.
//!
//! Over HTTP/1, a write to the socket then makes no progress, and times out. Over HTTP/2, flow control lets a
//! client hold back each response separately. Nothing is written, so no write can time out. Instead, the
//! timeout limits how long the body's next frame may stay unrequested.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Request,
    http::Version,
    response::Response,
};
use axum_server::ConnectionShutdown;
use http_body::{Frame, SizeHint};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;
use tokio_util::task::AbortOnDropHandle;

/// Larger frames would be buffered, which would hide whether the client reads them.
const MAX_FRAME_LENGTH: usize = 16 * 1024;

/// Returns a connection with a timeout for writes that make no progress. Idle connections are not affected.
pub(in crate::http) fn limit_writes(
    stream: TcpStream,
    timeout: Duration,
) -> Pin<Box<TimeoutStream<TcpStream>>> {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(timeout));
    Box::pin(stream)
}

/// Returns a handle that can close the request's connection, if that uses HTTP/2.
pub(super) fn http2_connection(request: &Request) -> Option<ConnectionShutdown> {
    let is_http2 = request.version() == Version::HTTP_2;
    is_http2
        .then(|| request.extensions().get::<ConnectionShutdown>().cloned())
        .flatten()
}

/// Closes the connection when the next frame of the response is not requested within the timeout.
pub(super) fn limit_response(
    response: Response,
    connection: ConnectionShutdown,
    timeout: Duration,
) -> Response {
    response.map(|body| {
        Body::new(TimeoutBody {
            body,
            rest: Bytes::new(),
            connection,
            timeout,
            timer: None,
        })
    })
}

/// A response body that closes the connection if its next frame is not requested in time. The timeout does
/// not limit how long the inner body takes to produce a frame.
struct TimeoutBody {
    body: Body,
    /// The rest of the body's last frame.
    rest: Bytes,
    connection: ConnectionShutdown,
    timeout: Duration,
    /// Closes the connection, unless the next frame is requested or the body is dropped before.
    timer: Option<AbortOnDropHandle<()>>,
}

impl TimeoutBody {
    fn start_timer(&mut self) {
        let (connection, timeout) = (self.connection.clone(), self.timeout);
        self.timer = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            connection.shutdown();
        })));
    }
}

impl HttpBody for TimeoutBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.timer = None;
        if self.rest.is_empty() {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let length = self.rest.len().min(MAX_FRAME_LENGTH);
        let data = self.rest.split_to(length);
        self.start_timer();
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (body, rest) = (self.body.size_hint(), self.rest.len() as u64);
        let mut hint = SizeHint::new();
        hint.set_lower(body.lower() + rest);
        if let Some(upper) = body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}
