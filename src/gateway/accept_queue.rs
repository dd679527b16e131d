//! Closing the listening port without resetting a connection.
//!
//! The system completes handshakes by itself, and resets the connections in its queue when the port is
//! closed. A proxy has then sent its request, and cannot know that it may send it again. So the gateway first
//! ignores new handshakes, and serves the connections that are already there. An ignored client repeats its
//! handshake after a second, finds the port closed, and can safely try another gateway.

use std::{io, time::Duration};

use socket2::{SockRef, Socket};
use tokio::net::TcpListener;

/// The time for the last connections to send their requests. It has several steps, so that one stall of this
/// process cannot use it up.
const DRAIN_STEP: Duration = Duration::from_millis(100);
const DRAIN_STEPS: u32 = 5;

/// The queue of a listener. The port stays open as long as this exists.
pub(super) struct AcceptQueue(Socket);

impl AcceptQueue {
    pub(super) fn of(listener: &TcpListener) -> io::Result<Self> {
        SockRef::from(listener).try_clone().map(Self)
    }

    /// Lets no new connection in, and waits for the requests of the last ones.
    pub(super) async fn drain(self) {
        if let Err(error) = ignore_handshakes(&self.0) {
            tracing::debug!(%error, "connections may be reset when the port closes");
            return;
        }
        for _ in 0..DRAIN_STEPS {
            tokio::time::sleep(DRAIN_STEP).await;
        }
    }
}

/// Drops the TCP segments that have the flag SYN. Handshakes that have begun are completed.
#[cfg(target_os = "linux")]
fn ignore_handshakes(listener: &Socket) -> io::Result<()> {
    use socket2::SockFilter;

    // Instructions of classic BPF: see linux/filter.h. A filter returns the number of bytes to keep.
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const RETURN: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    listener.attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ])
}

#[cfg(not(target_os = "linux"))]
fn ignore_handshakes(_: &Socket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
