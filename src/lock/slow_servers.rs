//! How all lock services tell a slow server from a dead one.
//!
//! No fixed timeout can do that, so they follow two rules:
//!
//! - A request waits for as long as its caller can use the response ([`RequestTimeout`]).
//! - A silent connection is replaced when another one has proved faster ([`find_faster_connection`]).

use std::{io, time::Duration};

use tokio::time::{sleep, timeout};

use super::RequestTimeout;
use crate::runtime::retry::hedge;

/// How long a server may be silent before another server, or another connection, is tried as well.
pub(super) const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// How long new connections are hedged before the search starts again, with short delays.
const SEARCH_ROUND: Duration = Duration::from_secs(6);

/// Waits for a response until the caller's timeout.
pub(super) async fn in_time<T>(limit: RequestTimeout, response: impl Future<Output = T>) -> io::Result<T> {
    let limit = limit.get();
    timeout(limit, response).await.map_err(|_| no_answer(limit))
}

pub(super) fn no_answer(limit: Duration) -> io::Error {
    let detail = format!("no answer within {:.1} s", limit.as_secs_f64());
    io::Error::new(io::ErrorKind::TimedOut, detail)
}

/// Races a `probe` on an open connection against new connections, which begin after `head_start`. Returns
/// the new connection that wins, or `None` if the probe ends first, even with an error.
///
/// If the whole service is slow, the probe wins. Reconnecting would then only add handshakes and logins.
pub(super) async fn find_faster_connection<C, E, F: Future<Output = Result<C, E>>>(
    probe: impl Future,
    head_start: Duration,
    connect: impl Fn() -> F,
) -> Option<C> {
    let search = async {
        sleep(head_start).await;
        loop {
            match timeout(SEARCH_ROUND, hedge(HEDGE_DELAY, &connect, |_| true)).await {
                Ok(Ok(connection)) => return connection,
                Ok(Err(_)) => sleep(HEDGE_DELAY).await,
                Err(_) => {}
            }
        }
    };
    tokio::select! {
        biased;
        _ = probe => None,
        connection = search => Some(connection),
    }
}
