//! Sends messages to the peer port, as another broker or an attacker would.

use std::time::Duration;

use aklight_broker::peer::GrpcTransport;
use aklight_common::BrokerId;
use aklight_store::transport::{Envelope, Peer, PeerError, PeerTransport, RpcKind, WIRE_VERSION};
use bytes::Bytes;
use futures_util::{StreamExt, stream};

use super::cluster::Cluster;
use super::read_identity;

/// The time limit for a response. It is long on purpose, so that only a broker that is not running exceeds it.
const TTL: Duration = Duration::from_secs(20);

/// Sends messages to brokers, as another broker would.
pub struct TestPeerClient {
    runtime: tokio::runtime::Runtime,
    transport: GrpcTransport,
    cluster: String,
}

impl TestPeerClient {
    pub fn new(cluster: String) -> Self {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        Self {
            runtime,
            transport: GrpcTransport::default(),
            cluster,
        }
    }

    pub fn envelope(&self, from: u64, to: u64, group: u32, kind: RpcKind, body: &[u8]) -> Envelope {
        let cluster = self.cluster.clone();
        let kind = kind as u32;
        let body = Bytes::copy_from_slice(body);
        Envelope {
            version: WIRE_VERSION,
            cluster,
            from,
            to,
            group,
            kind,
            body,
        }
    }

    pub fn call(&self, target: &Peer, message: Envelope) -> Result<Bytes, PeerError> {
        self.runtime
            .block_on(async { self.transport.call(target, message, TTL).await })
    }

    /// Sends a message over a stream, as brokers do for the message kinds that carry the most data.
    pub fn stream(
        &self,
        target: &Peer,
        kind: RpcKind,
        message: Envelope,
    ) -> Result<Bytes, PeerError> {
        self.runtime.block_on(async {
            let messages = stream::iter([message]).chain(stream::pending()).boxed();
            let mut responses = self.transport.stream(target, kind, messages, TTL).await?;
            let ended = || PeerError::Refused("the stream ended".to_owned());
            let response = tokio::time::timeout(TTL, responses.next())
                .await
                .expect("it ends in time");
            response.unwrap_or_else(|| Err(ended()))
        })
    }
}

/// Returns every kind of message, including those that are added later.
pub fn rpc_kinds() -> impl Iterator<Item = RpcKind> {
    (0..1000).filter_map(RpcKind::from_number)
}

pub fn peers(cluster: &Cluster) -> Vec<Peer> {
    let ids = cluster.ids().into_iter();
    ids.map(|id| Peer {
        id: BrokerId(id),
        address: cluster.peer(id).to_string(),
    })
    .collect()
}

/// Returns the id of a cluster. Only someone who can read a broker's directory can learn this id.
pub fn cluster_id(cluster: &Cluster) -> String {
    read_identity(&cluster.data_dir(1))["cluster"]
        .as_str()
        .expect("a text")
        .to_owned()
}

/// Encodes a vote as `crates/raft/src/wire.rs` does.
pub fn vote(term: u64, broker: u64, is_committed: bool) -> Vec<u8> {
    [
        &term.to_le_bytes()[..],
        &broker.to_le_bytes(),
        &[u8::from(is_committed)],
    ]
    .concat()
}

/// Encodes a request for a vote. The request is made as hard to refuse as possible: it claims that the sender's log is
/// newer than any other, and that the leader ordered the election.
pub fn vote_request(term: u64, from: u64) -> Vec<u8> {
    let newest = [
        &[1][..],
        &(1_u64 << 40).to_le_bytes(),
        &(1_u64 << 40).to_le_bytes(),
    ]
    .concat();
    [vote(term, from, false), newest, vec![1]].concat()
}

/// Encodes a heartbeat of a leader.
pub fn heartbeat(term: u64, from: u64) -> Vec<u8> {
    let body = [
        vote(term, from, true),
        vec![0, 0],
        0_u32.to_le_bytes().to_vec(),
    ]
    .concat();
    [crc32c::crc32c(&body).to_le_bytes().to_vec(), body].concat()
}

pub fn assert_healthy(cluster: &Cluster) {
    for id in cluster.ids() {
        for key in 0..4 {
            cluster
                .connect(id)
                .acked(&format!("PRODUCE|t|key{key}|still"));
        }
        let view = cluster.view(id).expect("a cluster view");
        for group in view["groups"].as_array().expect("a list") {
            assert!(group["term"].as_u64().expect("a term") < 1000, "{group}");
        }
    }
}
