//! Connections for concurrent renewals over TLS, with one handshake at a time.
//!
//! When a gateway dies, all of a worker's renewals move to the next one, and each would open a connection. So
//! many handshakes slow that gateway down until the renewals time out, and their retries add more. So a
//! renewal waits for its turn to connect, and takes any connection that becomes idle meanwhile. The number of
//! connections has no limit, because slow renewals need many.
//!
//! Other requests must not wait for a turn: a thousand waiters need a thousand connections at once. reqwest
//! does not tell its connector which request it serves, so each gateway has a pool just for renewals.

use std::{
    io,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};
use tower::{BoxError, util::MapFutureLayer};

use super::gateways::{CONNECT_TIMEOUT, Gateways};

/// After this time, the next handshake begins anyway. A load balancer may lead it to a gateway that responds.
const MAX_TURN: Duration = Duration::from_secs(1);

/// The pause after a handshake is this many times as long, so that a busy gateway has time for renewals.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Returns the settings that all of a client's connections have.
type Settings = Box<dyn Fn(&Gateways) -> Option<reqwest::ClientBuilder> + Send + Sync>;

/// A pool for each of a client's gateways.
pub(super) struct RenewalPools {
    settings: Settings,
    pools: Vec<RenewalPool>,
}

struct RenewalPool {
    url: String,
    /// Built when it is first needed, because that reads the certificates of the system.
    http: OnceLock<Option<reqwest::Client>>,
    turns: Arc<Turns>,
}

#[derive(Default)]
struct Turns {
    /// The number of renewals that are under way at this gateway.
    renewals: AtomicUsize,
    /// The turn, and when the pause after the last handshake ends.
    next_handshake: Mutex<Option<Instant>>,
}

/// Counts a renewal as under way, until it is dropped.
pub(super) struct Renewal<'a> {
    /// The pool to send it through, or `None` for the client's usual one.
    pub(super) http: Option<&'a reqwest::Client>,
    turns: &'a Turns,
}

impl RenewalPools {
    pub(super) fn new(settings: Settings, gateways: &Gateways) -> Self {
        let with_tls = gateways.urls().iter().filter(|url| url.starts_with("https:"));
        let pools = with_tls.map(|url| RenewalPool {
            url: url.clone(),
            http: OnceLock::new(),
            turns: Arc::default(),
        });
        Self {
            settings,
            pools: pools.collect(),
        }
    }

    /// Begins a renewal at a gateway, or returns `None` if that has no TLS. A lone renewal uses the client's
    /// usual pool, so that a process with one lease keeps one connection.
    pub(super) fn begin(&self, gateways: &Gateways, gateway_url: &str) -> Option<Renewal<'_>> {
        let pool = self.pools.iter().find(|pool| pool.url == gateway_url)?;
        let turns = &*pool.turns;
        if turns.renewals.fetch_add(1, Ordering::Relaxed) == 0 {
            return Some(Renewal { http: None, turns });
        }
        let http = pool.http.get_or_init(|| {
            let turns = pool.turns.clone();
            let layer = MapFutureLayer::new(move |connect| connect_in_turn(turns.clone(), connect));
            let builder = (self.settings)(gateways)?;
            builder.connector_layer(layer).build().ok()
        });
        let http = http.as_ref();
        Some(Renewal { http, turns })
    }
}

impl Drop for Renewal<'_> {
    fn drop(&mut self) {
        self.turns.renewals.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Opens a connection. Its timeout begins with its turn, or a long queue would look like a dead gateway.
async fn connect_in_turn<C>(
    turns: Arc<Turns>,
    connect: impl Future<Output = Result<C, BoxError>>,
) -> Result<C, BoxError> {
    let mut turn = turns.next_handshake.lock().await;
    if let Some(pause_end) = *turn {
        sleep_until(pause_end).await;
    }
    // hyper goes on connecting for a request that has got another connection.
    if turns.renewals.load(Ordering::Relaxed) == 0 {
        return Err("no renewal needs the connection any more".into());
    }
    let began = Instant::now();
    let mut connect = pin!(timeout(CONNECT_TIMEOUT, connect));
    let connected = if let Ok(connected) = timeout(MAX_TURN, &mut connect).await {
        if matches!(connected, Ok(Ok(_))) {
            *turn = Some(Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
        }
        connected
    } else {
        drop(turn);
        connect.await
    };
    connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}
