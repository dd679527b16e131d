//! Confirms a znode while ZooKeeper responds more slowly than a renewal can wait.
//!
//! A gateway has to respond within seconds, so that its client can still try another one. Therefore a read
//! outlives the renewal that has sent it, and further reads follow while it is on its way. Responses then
//! arrive at short intervals, however long each one takes, and a renewal only waits for the next. Its term
//! counts from when that read was sent. A gateway that is cut off gets no response, and so renews nothing.
//!
//! Only the renewals of `keep_alive` work this way. `acquire` and `renew` never use a read that an earlier
//! request has sent.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesOrdered};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};
use zookeeper_client::Error as ZkError;

use super::session::Session;
use crate::{lock::RequestTimeout, runtime::clock::Moment};

/// How many reads are sent in one TTL. Some clients give up on a renewal after a quarter of the TTL, and two
/// reads fit into that time.
const READS_PER_TTL: u32 = 8;
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INTERVAL: Duration = Duration::from_secs(4);

/// The send time of a read that has found the znode, or `None` if the znode is gone.
pub(super) type Confirmation = Result<Option<Moment>, ZkError>;

pub(super) async fn confirm(session: &Session, path: &str, timeout: RequestTimeout) -> Confirmation {
    let sent = Moment::now();
    let znode = session
        .unless_stalled(session.read(path.to_owned(), timeout))
        .await?;
    Ok(znode.map(|_| sent))
}

/// The responses for one znode. The channel is open while a read is on its way.
#[derive(Debug, Default)]
pub(super) struct OverlappingReads(Mutex<Option<watch::Receiver<Confirmation>>>);

impl OverlappingReads {
    /// While reads are on their way, returns the latest response that no renewal has used, or waits for one.
    /// Otherwise sends a new read.
    pub(super) async fn next(
        &self,
        session: &Session,
        path: &str,
        ttl: Duration,
        timeout: RequestTimeout,
    ) -> Confirmation {
        let mut responses = self.subscribe(session, path, ttl);
        if responses.changed().await.is_err() {
            return confirm(session, path, timeout).await;
        }
        if let Some(unused) = &mut *self.0.lock() {
            unused.mark_unchanged();
        }
        responses.borrow().clone()
    }

    fn subscribe(&self, session: &Session, path: &str, ttl: Duration) -> watch::Receiver<Confirmation> {
        let mut responses = self.0.lock();
        responses.take_if(|responses| responses.has_changed().is_err());
        let start = || {
            let (sender, receiver) = watch::channel(Ok(None));
            let interval = (ttl / READS_PER_TTL).clamp(MIN_INTERVAL, MAX_INTERVAL);
            let reads = read_while_slow(session.clone(), path.to_owned(), interval, sender);
            session.runtime.spawn(reads);
            receiver
        };
        responses.get_or_insert_with(start).clone()
    }
}

/// Sends a read in each interval, until all have been answered, or one fails or does not find the znode.
async fn read_while_slow(
    session: Session,
    path: String,
    interval: Duration,
    responses: watch::Sender<Confirmation>,
) {
    let mut reads = FuturesOrdered::new();
    while !responses.is_closed() {
        reads.push_back(confirm(&session, &path, RequestTimeout::new(session.timeout())));
        let publish = async {
            while let Some(response) = reads.next().await {
                let is_last = !matches!(response, Ok(Some(_)));
                if responses.send(response).is_err() || is_last {
                    break;
                }
            }
        };
        if timeout(interval, publish).await.is_ok() {
            return;
        }
    }
}
