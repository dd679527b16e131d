//! Request bodies that no handler reads to their end, because the request was rejected.
//!
//! Over HTTP/1, hyper then closes the connection without notice, and the client's next request on it is lost.
//! So the gateway reads the rest of a short body. Unless it can count on reaching the body's end, it
//! announces that it closes the connection.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Request,
    http::{Version, header},
};
use http_body::{Frame, SizeHint};
use tokio::runtime::Handle;

use crate::http::extract::discard;

/// How much of a body is read and discarded.
const MAX_LENGTH: usize = 64 * 1024;

/// Tells whether the rest of a dropped body may stay unread, so that the connection is of no further use.
#[derive(Clone, Default)]
pub(super) struct Abandoned(Arc<AtomicBool>);

impl Abandoned {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Watches the body of a request over HTTP/1.
pub(super) fn watch(request: &mut Request) -> Option<Abandoned> {
    if request.version() > Version::HTTP_11 || request.body().is_end_stream() {
        return None;
    }
    let abandoned = Abandoned::default();
    *request.body_mut() = Body::new(WatchedBody {
        body: std::mem::take(request.body_mut()),
        asks_first: request.headers().contains_key(header::EXPECT),
        was_polled: false,
        abandoned: abandoned.clone(),
    });
    Some(abandoned)
}

struct WatchedBody {
    body: Body,
    /// Whether the client has sent `Expect`. Such a client does not send the body of a rejected request.
    asks_first: bool,
    /// Whether the handler has begun to read. If it stops in the middle, it may have given up on a slow
    /// client.
    was_polled: bool,
    abandoned: Abandoned,
}

impl HttpBody for WatchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.was_polled = true;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() {
            // A chunked body does not remember that it has ended.
            self.body = Body::empty();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for WatchedBody {
    fn drop(&mut self) {
        let (false, Ok(runtime)) = (self.body.is_end_stream(), Handle::try_current()) else {
            return;
        };
        let rest = self.body.size_hint();
        let discards = !self.asks_first && rest.lower() <= MAX_LENGTH as u64;
        if discards {
            let body = std::mem::take(&mut self.body);
            runtime.spawn(discard(body.into_data_stream(), MAX_LENGTH));
        }
        let will_end = discards && rest.exact().is_some() && !self.was_polled;
        self.abandoned.0.store(!will_end, Ordering::Relaxed);
    }
}
