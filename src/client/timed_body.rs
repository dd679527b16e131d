//! Notes when a renewal is really sent. It may wait for a connection for seconds, and a deadline that counted
//! from before that wait would leave no time for the next renewal.

use std::{
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use http_body::{Body, Frame, SizeHint};

use crate::runtime::clock::Moment;

struct TimedBody {
    body: reqwest::Body,
    sent: Arc<OnceLock<Moment>>,
}

/// Returns a cell for the time at which a connection takes the request's body. The gateway cannot renew the
/// lease before that, because it first reads the body.
pub(super) fn note_send_time(renewal: &mut reqwest::Request) -> Arc<OnceLock<Moment>> {
    let sent = Arc::new(OnceLock::new());
    let timed = TimedBody {
        body: renewal.body_mut().take().unwrap_or_else(|| "{}".into()),
        sent: sent.clone(),
    };
    *renewal.body_mut() = Some(reqwest::Body::wrap(timed));
    sent
}

impl Body for TimedBody {
    type Data = <reqwest::Body as Body>::Data;
    type Error = reqwest::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        self.sent.get_or_init(Moment::now);
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
