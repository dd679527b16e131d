//! Closing the listening port without resetting a connection.
//!
//! The system completes handshakes by itself, and resets the connections in its queue when the port is
//! closed. A proxy has then sent its request, and cannot know that it may send it again. So a gateway with a
//! `drain_notice` first stops new handshakes, and serves the connections that are already there. A client
//! that could not connect can safely try another gateway.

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

    /// Stops new connections, and gives those that are already queued a fixed time to send their requests.
    /// Returns at once if new connections cannot be stopped.
    pub(super) async fn drain(self) {
        if !stop_handshakes(&self.0) {
            return;
        }
        for _ in 0..DRAIN_STEPS {
            tokio::time::sleep(DRAIN_STEP).await;
        }
    }
}

/// Lets no new handshake begin. Those that have begun are completed, and queued connections stay. Returns
/// whether that has worked.
///
/// Current kernels allow a filter only with `CAP_NET_ADMIN`. Those before 5.7 allow the other way only with
/// `CAP_NET_RAW`.
#[cfg(target_os = "linux")]
fn stop_handshakes(listener: &Socket) -> bool {
    ignore_handshakes(listener)
        .or_else(|_| refuse_handshakes(listener))
        .inspect_err(|error| tracing::warn!(%error, "connections may be reset when the port closes"))
        .is_ok()
}

/// Other systems have no way to do it. There is no warning, because an operator could not act on it.
#[cfg(not(target_os = "linux"))]
fn stop_handshakes(_: &Socket) -> bool {
    false
}

/// Drops the TCP segments that have the flag SYN. The client repeats its handshake after a second, and finds
/// the port closed.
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

/// Binds the listener to an interface that does not exist, so that no handshake finds it. The port then
/// refuses connections, although it is still in use.
#[cfg(target_os = "linux")]
fn refuse_handshakes(listener: &Socket) -> io::Result<()> {
    let missing_interface = std::num::NonZeroU32::new(i32::MAX.unsigned_abs());
    // Despite its name, this sets an option of the socket layer, which also applies to IPv6.
    listener.bind_device_by_index_v4(missing_interface)
}
