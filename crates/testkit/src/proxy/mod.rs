//! A TCP proxy that injects network faults: it resets connections, holds data back, delays it, or drops one reply.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use self::faults::{ExpectedFaults, FaultFlag};
use self::traffic::Traffic;
use super::{eventually, eventually::CONDITION_TIMEOUT, ports::Port};

mod connection;
mod faults;
mod traffic;

/// Forwards all data until a test calls one of the methods. Dropping it closes all connections.
///
/// Dropping it also fails the test if a fault that waits for a request has not fired.
pub struct Proxy {
    port: Port,
    network: watch::Sender<NetworkState>,
    reply_cut: PendingReplyCut,
    listening: Option<JoinHandle<()>>,
    upstream: String,
    faults: ExpectedFaults,
}

/// State of the network, the same for all connections.
#[derive(Clone, Default)]
struct NetworkState {
    requests_silent: bool,
    replies_silent: bool,
    /// A connection holds back its requests from the first one that matches.
    pause: Option<RequestFault>,
    /// The reply to each request that matches is lost.
    repeated_cut: Option<RequestFault>,
    observer: Option<Observer>,
    delay: Duration,
    traffic: Arc<Traffic>,
    /// The number of cuts so far: a connection ends when it grows.
    cuts: u64,
    /// The number of times that open connections went silent for good: those that were open before do not pass anything on.
    silences: u64,
}

/// A fault that fires at each matching piece of data from a client.
#[derive(Clone)]
struct RequestFault {
    matches: fn(&[u8]) -> bool,
    fired: FaultFlag,
}

impl RequestFault {
    fn fires_at(&self, chunk: &[u8]) -> bool {
        let is_match = (self.matches)(chunk);
        if is_match {
            self.fired.set();
        }
        is_match
    }
}

type Observer = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// Waits for one request, and drops its reply.
struct ReplyCut {
    matches: Predicate,
    /// What the client gets instead.
    substitute: Vec<u8>,
    triggered: oneshot::Sender<()>,
    fired: FaultFlag,
}

type Predicate = Box<dyn FnMut(&[u8]) -> bool + Send>;

/// At most one is set at a time.
type PendingReplyCut = Arc<Mutex<Option<ReplyCut>>>;

impl Proxy {
    /// Starts a proxy to `host:port`, which need not be up yet.
    pub async fn start(upstream: impl ToString) -> Self {
        let (network, _) = watch::channel(NetworkState::default());
        let mut proxy = Self {
            port: Port::reserve(),
            network,
            reply_cut: PendingReplyCut::default(),
            listening: None,
            upstream: upstream.to_string(),
            faults: ExpectedFaults::default(),
        };
        proxy.listen().await;
        proxy
    }

    pub fn addr(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.port.number()).into()
    }

    pub fn traffic(&self) -> Arc<Traffic> {
        self.network.borrow().traffic.clone()
    }

    /// Calls `observer` with each piece of data from a client, before it is passed on.
    pub fn observe_requests(&self, observer: impl Fn(&[u8]) + Send + Sync + 'static) {
        let observer: Observer = Arc::new(observer);
        self.network
            .send_modify(|network| network.observer = Some(observer));
    }

    /// Resets every connection, now. New ones get through.
    pub fn cut(&self) {
        self.network.send_modify(|network| network.cuts += 1);
    }

    /// Refuses new connections, as a machine does on which the server is down, or accepts them again.
    /// Open connections go on.
    pub async fn refuse(&mut self, refuse: bool) {
        match (refuse, self.listening.take()) {
            (true, Some(listening)) => {
                listening.abort();
                let _ = listening.await;
            }
            (false, None) => self.listen().await,
            (_, listening) => self.listening = listening,
        }
    }

    /// Forwards to another server from now on, as a load balancer may.
    pub async fn lead_to(&mut self, upstream: impl ToString) {
        self.lead_new_connections_to(upstream).await;
        self.cut();
    }

    /// Leads new connections to another server, as a name that moves does.
    pub async fn lead_new_connections_to(&mut self, upstream: impl ToString) {
        self.refuse(true).await;
        self.upstream = upstream.to_string();
        self.refuse(false).await;
    }

    /// Loses all open connections without a sign, as a firewall that was restarted does. New ones get through.
    pub fn forget_open_connections(&self) {
        self.network.send_modify(|network| network.silences += 1);
    }

    /// Holds data back in both directions. Connections stay open, and no data is lost.
    pub fn pause(&self) {
        self.pause_requests();
        self.pause_replies();
    }

    /// Holds back everything that clients send.
    pub fn pause_requests(&self) {
        self.network.send_modify(|network| network.requests_silent = true);
    }

    /// Holds back a client's piece of data for which `matches` is true, and all that follow it.
    #[track_caller]
    pub fn pause_at_request(&self, matches: fn(&[u8]) -> bool) {
        let fired = self.faults.add();
        self.network
            .send_modify(|network| network.pause = Some(RequestFault { matches, fired }));
    }

    /// Holds back everything that the server sends, so that it acts on requests without visible replies.
    pub fn pause_replies(&self) {
        self.network.send_modify(|network| network.replies_silent = true);
    }

    /// Forwards the data that was held back, and ends [`Proxy::cut_on_every_request`].
    pub fn resume(&self) {
        self.network.send_modify(|network| {
            network.requests_silent = false;
            network.replies_silent = false;
            network.pause = None;
            network.repeated_cut = None;
        });
    }

    /// Delays all data by this time, in each direction.
    pub fn delay(&self, delay: Duration) {
        self.network.send_modify(|network| network.delay = delay);
    }

    /// Loses one reply: the next piece of data from a client for which `matches` is true is passed on, and
    /// the client's connection is reset when the server begins to reply. The server's end of it stays open,
    /// so that the server finishes the request. The receiver is notified when that has happened.
    ///
    /// A protocol that answers several requests at once over one connection (HTTP/2) may begin to reply to
    /// another one: then wait for the server's act by other means before relying on it.
    ///
    /// For a prepared statement, match the value of a parameter. sqlx sends the statement's text only to
    /// prepare it, once for each connection.
    #[track_caller]
    pub fn cut_on_request(
        &self,
        matches: impl FnMut(&[u8]) -> bool + Send + 'static,
    ) -> oneshot::Receiver<()> {
        self.replace_reply(matches, Vec::new())
    }

    /// Like [`Proxy::cut_on_request`], but the client's retries lose their replies too.
    #[track_caller]
    pub fn cut_on_every_request(&self, matches: fn(&[u8]) -> bool) {
        let fired = self.faults.add();
        self.network
            .send_modify(|network| network.repeated_cut = Some(RequestFault { matches, fired }));
    }

    /// Like [`Proxy::cut_on_request`], and sends these bytes before the connection ends, as a pooler does.
    #[track_caller]
    pub fn replace_reply(
        &self,
        matches: impl FnMut(&[u8]) -> bool + Send + 'static,
        substitute: Vec<u8>,
    ) -> oneshot::Receiver<()> {
        let (triggered, receiver) = oneshot::channel();
        *self.reply_cut.lock().unwrap() = Some(ReplyCut {
            matches: Box::new(matches),
            substitute,
            triggered,
            fired: self.faults.add(),
        });
        receiver
    }

    /// Waits until each fault has met its request.
    #[track_caller]
    pub fn until_faults_fired(&self) -> impl Future<Output = ()> {
        eventually(CONDITION_TIMEOUT, async move || self.faults.have_fired())
    }

    async fn listen(&mut self) {
        // A process that is being started has this one's sockets for a moment, the old listener among them.
        let mut listener = None;
        eventually(CONDITION_TIMEOUT, async || {
            listener = TcpListener::bind(self.addr()).await.ok();
            listener.is_some()
        })
        .await;
        let listener = listener.unwrap();
        let (upstream, reply_cut) = (self.upstream.clone(), self.reply_cut.clone());
        let network = self.network.subscribe();
        self.listening = Some(tokio::spawn(async move {
            loop {
                let Ok((client, _)) = listener.accept().await else {
                    continue;
                };
                // Not our child: it outlives the listener when new connections are refused, and ends with
                // the sender of the network's state.
                tokio::spawn(connection::forward(
                    client,
                    upstream.clone(),
                    network.clone(),
                    reply_cut.clone(),
                ));
            }
        }));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(listening) = self.listening.take() {
            listening.abort();
        }
    }
}
