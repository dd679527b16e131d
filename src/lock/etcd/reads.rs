//! Reads that happen together share a transaction.
//!
//! The transaction lists the gets of all reads side by side. etcd would take one with nested transactions
//! for a write, and store it in its log.

use std::{fmt, io, sync::Arc, time::Duration};

use etcd_client::{Error as EtcdError, GetOptions, GetResponse, Txn, TxnOp, TxnOpResponse};
use futures::future::join_all;
use tokio::{sync::oneshot, time::timeout};

use super::{
    client::EtcdClient,
    connection::EtcdConnection,
    errors::{copy_transient, is_transient},
};
use crate::{
    error::Error,
    lock::RequestTimeout,
    runtime::batches::{Batches, Priority},
};

/// How long a batch holds up the next one. A slow member therefore delays a read by only one round trip.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(10);

/// A key, or a range of keys.
pub(super) type Get = (Vec<u8>, Option<GetOptions>);

type ReadResult = Result<Vec<GetResponse>, EtcdError>;

/// A read that waits for its batch.
struct QueuedRead {
    gets: Vec<Get>,
    result: oneshot::Sender<ReadResult>,
}

/// Sends the reads of one client. Clones share their batches.
#[derive(Clone)]
pub(super) struct BatchedReads {
    client: Arc<EtcdClient>,
    batches: Batches<QueuedRead, ()>,
}

impl BatchedReads {
    pub(super) fn new(client: Arc<EtcdClient>) -> Self {
        Self {
            client,
            batches: Batches::new(1),
        }
    }

    /// Sends one or two gets, which see the same revision. The read is linearizable.
    pub(super) async fn read<const N: usize>(
        &self,
        gets: [Get; N],
        priority: Priority,
        timeout: RequestTimeout,
    ) -> Result<[GetResponse; N], Error> {
        self.client
            .repeat(timeout, || async {
                let responses = self.read_once(gets.to_vec(), priority).await?;
                let incomplete = |_| io::Error::other("a read got an incomplete response").into();
                responses.try_into().map_err(incomplete)
            })
            .await
    }

    async fn read_once(&self, gets: Vec<Get>, priority: Priority) -> ReadResult {
        let (result, received) = oneshot::channel();
        let sender = self.clone();
        let start_batch = move |reads: Vec<QueuedRead>| {
            let started = vec![(); reads.len()];
            let batch = tokio::spawn(sender.clone().deliver(reads));
            async move {
                let _ = timeout(MAX_BATCH_DELAY, batch).await;
                started
            }
        };
        let read = QueuedRead { gets, result };
        self.batches.send(None, priority, read, start_batch).await;
        received.await.map_err(io::Error::other)?
    }

    /// Sends a batch, and waits for as long as any of its callers does.
    async fn deliver(self, batch: Vec<QueuedRead>) {
        let (reads, mut callers): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|read| (read.gets, read.result)).unzip();
        let results = tokio::select! {
            results = self.read_batch(&reads) => results,
            _ = join_all(callers.iter_mut().map(oneshot::Sender::closed)) => return,
        };
        for (caller, result) in callers.into_iter().zip(results) {
            let _ = caller.send(result);
        }
    }

    async fn read_batch(&self, reads: &[Vec<Get>]) -> Vec<ReadResult> {
        if let [gets] = reads {
            return vec![self.read_alone(gets).await];
        }
        match self.read_alone(&reads.concat()).await {
            Ok(responses) => {
                let mut responses = responses.into_iter();
                let own_responses = |gets: &Vec<Get>| Ok(responses.by_ref().take(gets.len()).collect());
                reads.iter().map(own_responses).collect()
            }
            Err(error) if is_transient(&error) => reads.iter().map(|_| Err(copy_transient(&error))).collect(),
            // For example, a full cluster may reject all transactions, while it still serves a plain get.
            Err(_) => join_all(reads.iter().map(|gets| self.read_alone(gets))).await,
        }
    }

    async fn read_alone(&self, gets: &[Get]) -> ReadResult {
        let read = async |etcd: Arc<EtcdConnection>| {
            if let [(key, options)] = gets {
                return Ok(vec![etcd.kv_client().get(key.clone(), options.clone()).await?]);
            }
            let gets = gets
                .iter()
                .cloned()
                .map(|(key, options)| TxnOp::get(key, options));
            let response = etcd
                .kv_client()
                .txn(Txn::new().and_then(Vec::from_iter(gets)))
                .await?;
            let responses = response.op_responses().into_iter();
            let responses = responses.filter_map(|response| match response {
                TxnOpResponse::Get(response) => Some(response),
                _ => None,
            });
            Ok(responses.collect())
        };
        self.client.send_once(&read).await
    }
}

impl fmt::Debug for BatchedReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchedReads").finish_non_exhaustive()
    }
}
