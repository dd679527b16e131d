//! Keep-alive streams that all leases share. A new stream costs etcd several times as much as a message.
//!
//! The client library binds a stream to one lease, so this file makes the gRPC call itself.
//!
//! A stream carries one request at a time. etcd handles the messages of a stream one after the other, and a
//! follower forwards each to the leader, so renewals that happen together would wait for each other.

use etcd_client::{Channel, Error as EtcdError};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use parking_lot::Mutex;
use tonic::{Request, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, metadata::MetadataValue};
use tonic_prost::ProstCodec;

const METHOD: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Further streams are closed after their response.
const MAX_IDLE_STREAMS: usize = 32;

#[derive(prost::Message)]
struct KeepAliveRequest {
    #[prost(int64, tag = "1")]
    lease: i64,
}

#[derive(prost::Message)]
struct KeepAliveResponse {
    #[prost(int64, tag = "2")]
    lease: i64,
    /// In seconds. Zero if the lease has ended.
    #[prost(int64, tag = "3")]
    ttl: i64,
}

/// The keep-alive streams of one connection.
pub(super) struct KeepAliveStreams {
    channel: Channel,
    idle: Mutex<Vec<KeepAliveStream>>,
}

struct KeepAliveStream {
    requests: UnboundedSender<KeepAliveRequest>,
    responses: Streaming<KeepAliveResponse>,
}

impl KeepAliveStreams {
    pub(super) fn new(channel: Channel) -> Self {
        Self {
            channel,
            idle: Mutex::default(),
        }
    }

    /// Renews a lease. Returns `false` if it has ended.
    ///
    /// # Cancel safety
    /// Yes: the stream is closed, so a late response cannot be taken for that of a later request.
    pub(super) async fn renew(&self, lease: i64) -> Result<bool, EtcdError> {
        let idle = self.idle.lock().pop();
        // An idle stream may have ended, for example with its login. That says nothing about the member.
        if let Some(stream) = idle
            && stream.requests.unbounded_send(KeepAliveRequest { lease }).is_ok()
            && let Ok(is_alive) = self.receive(stream, lease).await
        {
            return Ok(is_alive);
        }
        self.receive(self.open(lease).await?, lease).await
    }

    /// Opens a stream with its first request. etcd sends the headers only with its first response.
    async fn open(&self, lease: i64) -> Result<KeepAliveStream, EtcdError> {
        let (requests, queued) = unbounded();
        let first = requests.unbounded_send(KeepAliveRequest { lease });
        first.expect("the receiver exists");
        let mut request = Request::new(queued);
        // A member without a leader then ends the stream.
        let requires_leader = MetadataValue::from_static("true");
        request.metadata_mut().insert("hasleader", requires_leader);
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(tonic::Status::from_error)?;
        let method = PathAndQuery::from_static(METHOD);
        let responses = grpc.streaming(request, method, ProstCodec::default()).await?;
        Ok(KeepAliveStream {
            requests,
            responses: responses.into_inner(),
        })
    }

    /// Waits for the response, and keeps the stream for the next request.
    async fn receive(&self, mut stream: KeepAliveStream, lease: i64) -> Result<bool, EtcdError> {
        let response = stream.responses.message().await?;
        let response = response.filter(|response| response.lease == lease);
        let missing = || EtcdError::LeaseKeepAliveError("the stream has no response for the lease".into());
        let is_alive = response.ok_or_else(missing)?.ttl > 0;
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_STREAMS {
            idle.push(stream);
        }
        Ok(is_alive)
    }
}
