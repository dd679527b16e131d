//! The connection that all requests to one server share.
//!
//! It is replaced when it has failed, or when it is silent while a new connection responds. That happens
//! after a failover, or if a load balancer or a NAT has forgotten it.
//!
//! A busy connection stays. A new one would be faster only because it has no queue yet, and all requests of
//! the old one would be sent twice.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::Mutex, time::sleep};
use tokio_util::sync::CancellationToken;

use super::slow_servers::{HEDGE_DELAY, find_faster_connection};
use crate::runtime::{clock::Moment, retry::hedge};

/// The head start of the probe on the old connection, so that a new connection cannot win by chance against
/// one that works.
const PROBE_HEAD_START: Duration = Duration::from_millis(250);

/// Opens the connections to one server.
pub(super) trait Connect {
    /// A connection of the client library. Clones share it.
    type Client: Clone;
    type Error: From<io::Error>;

    fn connect(&self) -> impl Future<Output = Result<Self::Client, Self::Error>> + Send;

    /// Returns whether requests need a new connection after this error.
    fn needs_new_connection(error: &Self::Error) -> bool;

    /// Returns whether a connection leads to several servers, of which one can be silent while others
    /// respond.
    fn is_sharded(&self) -> bool {
        false
    }
}

pub(super) struct SharedConnection<C: Connect> {
    pub(super) connector: C,
    current: Mutex<Option<Arc<OpenConnection<C::Client>>>>,
}

pub(super) struct OpenConnection<T> {
    pub(super) client: T,
    #[cfg(feature = "etcd")]
    opened: Moment,
    /// When the first request after the last response was sent, even if its caller has given up.
    silent_since: parking_lot::Mutex<Option<Moment>>,
    last_response: parking_lot::Mutex<Option<Moment>>,
    needs_replacement: AtomicBool,
    /// Locked by the request that probes the connection.
    probing: Mutex<()>,
    /// Cancelled when a faster connection has replaced this one.
    replaced: CancellationToken,
}

impl<T> OpenConnection<T> {
    fn new(client: T) -> Arc<Self> {
        Arc::new(Self {
            client,
            #[cfg(feature = "etcd")]
            opened: Moment::now(),
            silent_since: parking_lot::Mutex::default(),
            last_response: parking_lot::Mutex::default(),
            needs_replacement: AtomicBool::new(false),
            probing: Mutex::default(),
            replaced: CancellationToken::new(),
        })
    }

    /// Makes later requests open a new connection. Those that are on their way keep this one.
    #[cfg(feature = "etcd")]
    pub(super) fn retire_if_older_than(&self, age: Duration) {
        if self.opened.elapsed() > age {
            self.needs_replacement.store(true, Ordering::Relaxed);
        }
    }
}

impl<C: Connect> SharedConnection<C> {
    /// Does not connect yet.
    pub(super) fn new(connector: C) -> Self {
        Self {
            connector,
            current: Mutex::default(),
        }
    }

    /// Returns the open connection, or opens one.
    pub(super) async fn open(&self) -> Result<Arc<OpenConnection<C::Client>>, C::Error> {
        let mut current = self.current.lock().await;
        if let Some(open) = &*current
            && !open.needs_replacement.load(Ordering::Relaxed)
        {
            return Ok(open.clone());
        }
        let client = hedge(HEDGE_DELAY, || self.connector.connect(), |_| true).await?;
        Ok(current.insert(OpenConnection::new(client)).clone())
    }

    /// Waits for the response to a request on `open`. Fails with [`io::ErrorKind::TimedOut`] if that
    /// connection is replaced first. `probe` sends a cheap request without effects.
    pub(super) async fn wait_for<T, P: Future<Output = Result<(), C::Error>>>(
        &self,
        open: &OpenConnection<C::Client>,
        response: impl Future<Output = Result<T, C::Error>>,
        probe: impl Fn(C::Client) -> P,
    ) -> Result<T, C::Error> {
        let silent_since = *open.silent_since.lock().get_or_insert_with(Moment::now);
        let replace = async {
            sleep((silent_since + HEDGE_DELAY).remaining()).await;
            // Boxed, because few requests get here.
            while !Box::pin(self.replace_if_dead(open, &probe)).await {
                sleep(HEDGE_DELAY).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = response => result,
            _ = open.replaced.run_until_cancelled(replace) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the connection went silent").into())
            }
        };
        *open.silent_since.lock() = None;
        if result.is_ok() {
            *open.last_response.lock() = Some(Moment::now());
        }
        if result.as_ref().is_err_and(C::needs_new_connection) {
            open.needs_replacement.store(true, Ordering::Relaxed);
        }
        result
    }

    fn is_responding(&self, open: &OpenConnection<C::Client>) -> bool {
        let is_recent = |response: Moment| response.elapsed() < HEDGE_DELAY;
        open.last_response.lock().is_some_and(is_recent) && !self.connector.is_sharded()
    }

    /// Replaces a connection if a new one responds to the probe first. Returns whether it did.
    async fn replace_if_dead<P: Future<Output = Result<(), C::Error>>>(
        &self,
        open: &OpenConnection<C::Client>,
        probe: &impl Fn(C::Client) -> P,
    ) -> bool {
        if self.is_responding(open) {
            return false;
        }
        let Ok(_probing) = open.probing.try_lock() else {
            return false;
        };
        let connect = || async {
            let client = self.connector.connect().await?;
            probe(client.clone()).await.map(|()| client)
        };
        let faster = find_faster_connection(probe(open.client.clone()), PROBE_HEAD_START, connect);
        let Some(client) = faster.await.filter(|_| !self.is_responding(open)) else {
            *open.silent_since.lock() = None;
            return false;
        };
        *self.current.lock().await = Some(OpenConnection::new(client));
        open.replaced.cancel();
        true
    }
}
