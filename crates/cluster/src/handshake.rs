//! The messages that brokers exchange before they are in one cluster. A handshake identifies a broker, and a bootstrap
//! request makes it form a cluster.
//!
//! Anybody who reaches the port may send a handshake. So the response contains the cluster's id and its members only in
//! three cases: the sender is a member, the sender is expected to join, or the request already contains the id. A
//! member is recognized by its incarnation (the random id of its data directory), which outsiders do not know. All
//! other senders learn only that there is a cluster, and whether they may join it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_raft::{Envelope, GroupId, Peer, PeerError, Peers, RpcKind};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::heartbeat::FailureDetector;
use crate::messages::{from_json, short_name, to_json};
use crate::metadata::{BrokerInfo, FORMAT_VERSION, MemberStatus, MetadataCommand, MetadataStore};

/// How long a broker waits for one response while it joins.
pub(crate) const RPC_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HandshakeRequest {
    pub(crate) incarnation: String,
    pub(crate) initial_members: Vec<Peer>,
    /// Whether the broker that sends this message wants to join the cluster now.
    pub(crate) join: bool,
    /// The highest format version of stored data that the sender can read.
    pub(crate) format_version: u32,
}

impl HandshakeRequest {
    /// Creates a request for information only, which does not make the sender join.
    pub(crate) fn new(incarnation: String) -> Self {
        Self {
            incarnation,
            initial_members: Vec::new(),
            join: false,
            format_version: FORMAT_VERSION,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HandshakeResponse {
    /// The cluster's id, or empty until a cluster is formed. The full id is given only to a broker that already knows
    /// it, is a member, or is expected to join. Any other broker gets the cluster's short name.
    pub(crate) cluster: String,
    incarnation: String,
    /// A random id that the broker creates at each start. It is empty in responses to brokers outside the cluster (see
    /// [`Self::redact`]).
    pub(crate) process: String,
    pub(crate) initial_members: Vec<Peer>,
    pub(crate) status: MemberStatus,
    /// Whether the requesting broker still votes in a Raft group, as far as the responding broker knows.
    is_voter: bool,
    pub(crate) brokers: Vec<Peer>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BootstrapRequest {
    pub(crate) cluster: String,
    pub(crate) initial_members: Vec<Peer>,
}

/// A request to form a cluster, and the channel for the response.
pub(crate) type PendingBootstrap = (BootstrapRequest, oneshot::Sender<Result<(), String>>);

/// This broker's information about the cluster.
pub(crate) struct ClusterInfo {
    /// The cluster to which this broker belongs; empty if it belongs to none.
    pub(crate) cluster: String,
    /// Gives access to the cluster's metadata, which lists the members. `None` until the metadata is available.
    pub(crate) metadata: Option<Arc<MetadataStore>>,
    /// The last status that each broker reported.
    pub(crate) failure_detector: Option<Arc<FailureDetector>>,
}

/// Handles the requests of brokers that are joining.
pub(crate) struct HandshakeHandler {
    pub(crate) incarnation: String,
    pub(crate) process: String,
    pub(crate) initial_members: Vec<Peer>,
    pub(crate) bootstrap_requests: mpsc::Sender<PendingBootstrap>,
}

impl HandshakeHandler {
    /// Handles a handshake or a bootstrap request.
    pub(crate) async fn handle(
        &self,
        info: ClusterInfo,
        kind: RpcKind,
        message: &Envelope,
    ) -> Result<Bytes, PeerError> {
        if kind == RpcKind::Bootstrap {
            self.handle_bootstrap(message).await
        } else {
            self.handle_handshake(info, message).await
        }
    }

    async fn handle_bootstrap(&self, message: &Envelope) -> Result<Bytes, PeerError> {
        let from = BrokerId(message.from);
        if self
            .initial_members
            .first()
            .is_none_or(|first| first.id != from)
        {
            return Err(PeerError::Refused(format!(
                "only the first broker in --peers creates the cluster, not broker {from}"
            )));
        }

        let (response, result) = oneshot::channel();
        let closed = || PeerError::refused("this broker already has a cluster");
        let pending = (from_json(&message.body)?, response);
        self.bootstrap_requests
            .send(pending)
            .await
            .map_err(|_| closed())?;
        result
            .await
            .map_err(|_| closed())?
            .map_err(PeerError::Refused)?;
        Ok(Bytes::new())
    }

    async fn handle_handshake(
        &self,
        info: ClusterInfo,
        message: &Envelope,
    ) -> Result<Bytes, PeerError> {
        let from = BrokerId(message.from);
        let request: HandshakeRequest = from_json(&message.body)?;
        let ClusterInfo {
            cluster,
            metadata,
            failure_detector,
        } = info;
        let current_status = || match &metadata {
            Some(metadata) => metadata.state().member_status(from, &request.incarnation),
            None => MemberStatus::Undecided,
        };

        if request.join
            && request.format_version < FORMAT_VERSION
            && current_status() == MemberStatus::Expected
            && let Some(metadata) = &metadata
        {
            // Wait for the newest metadata, because another broker may have just raised the format version.
            metadata
                .group()
                .barrier(RPC_TIMEOUT)
                .await
                .map_err(PeerError::refused)?;
        }

        let format_version = metadata
            .as_ref()
            .map_or(0, |metadata| metadata.state().format_version());
        if request.join && request.format_version < format_version {
            return Err(PeerError::Refused(format!(
                "the cluster uses a format that the release of broker {from} does not support: start that broker with the release of the other brokers"
            )));
        }

        let mut status = current_status();
        if request.join
            && status == MemberStatus::Expected
            && let Some(metadata) = &metadata
        {
            let info = metadata.state().brokers().remove(&from).unwrap_or_default();
            let info = BrokerInfo {
                incarnation: request.incarnation.clone(),
                ..info
            };
            let announce = MetadataCommand::Announce {
                broker: from.0,
                info,
            };
            metadata
                .write(&announce)
                .await
                .map_err(PeerError::refused)?;
            status = current_status();
        }

        let brokers = metadata.as_ref().map(|metadata| metadata.state().brokers());
        let mut response = HandshakeResponse {
            cluster,
            incarnation: self.incarnation.clone(),
            process: self.process.clone(),
            initial_members: self.initial_members.clone(),
            status,
            // A removed broker is still needed while it is a voter in some Raft group. If a group's leader has not yet
            // reported who the voters are, the broker is assumed to be one of them.
            is_voter: status != MemberStatus::Removed
                || failure_detector.is_none_or(|detector| detector.may_be_voter(from)),
            brokers: brokers
                .into_iter()
                .flatten()
                .map(|(id, info)| Peer {
                    id,
                    address: info.peer,
                })
                .collect(),
        };

        let knows_cluster_id = !response.cluster.is_empty() && message.cluster == response.cluster;
        if !knows_cluster_id && !matches!(status, MemberStatus::Member | MemberStatus::Expected) {
            response.redact();
        }
        to_json(&response)
    }
}

impl HandshakeResponse {
    /// Removes the information that would let an outsider impersonate a member. The list of initial members is kept
    /// while no cluster exists yet, because brokers that are about to form a cluster must compare their lists.
    fn redact(&mut self) {
        self.incarnation.clear();
        self.process.clear();
        self.brokers.clear();
        if !self.cluster.is_empty() {
            self.cluster = short_name(&self.cluster);
            self.initial_members.clear();
        }
    }

    /// Stores the addresses of the cluster's members in `peers`.
    pub(crate) fn update_peers(&self, peers: &Peers) {
        for peer in self.brokers.iter().filter(|peer| !peer.address.is_empty()) {
            peers.set_address(peer.id, &peer.address);
        }
    }

    /// Whether this response says that the requesting broker is a member of `cluster`.
    pub(crate) fn has_member(&self, cluster: &str) -> bool {
        self.cluster == cluster && self.status == MemberStatus::Member
    }

    /// Whether this response says that the requesting broker was removed from `cluster`, and that no Raft group needs
    /// its vote any more.
    pub(crate) fn confirms_removal(&self, cluster: &str) -> bool {
        self.cluster == cluster && self.status == MemberStatus::Removed && !self.is_voter
    }
}

/// Checks with the other brokers whether this broker was removed from the cluster and its vote is no longer needed.
///
/// The responses also update the addresses of the members. Without this update, a broker that waits for the metadata
/// might never get it: the leader that sends it may be a new member, and messages from unknown brokers are refused.
#[boxed]
pub async fn is_removal_confirmed(peers: &Peers, incarnation: &str) -> bool {
    let request = HandshakeRequest::new(incarnation.to_owned());
    let others = peers.others();
    let requests = others
        .iter()
        .map(|peer| send_handshake(peers, peer.id, &request));
    let responses = futures_util::future::join_all(requests).await;
    let cluster = peers.cluster();
    let responses: Vec<_> = responses
        .into_iter()
        .flatten()
        .filter(|response| response.cluster == cluster)
        .collect();

    for response in &responses {
        response.update_peers(peers);
    }
    responses
        .iter()
        .any(|response| response.confirms_removal(&cluster))
}

/// Fetches the incarnation of each initial member of a new cluster. Returns `None` if a member does not respond, or has
/// lost its disk since it helped to form the cluster.
#[boxed]
pub async fn fetch_initial_members(
    peers: &Peers,
    own_info: BrokerInfo,
    members: &[BrokerId],
) -> Option<BTreeMap<u64, BrokerInfo>> {
    let mut infos = BTreeMap::from([(peers.me().0, own_info)]);
    let request = HandshakeRequest::new(String::new());
    for peer in peers
        .others()
        .into_iter()
        .filter(|peer| members.contains(&peer.id))
    {
        let response = send_handshake(peers, peer.id, &request).await.ok()?;
        if response.cluster != peers.cluster() {
            // `peer` helped to form this cluster but no longer has the cluster's id. So its disk was emptied, and its
            // Raft votes are lost.
            return None;
        }

        let Peer { id, address } = peer;
        let incarnation = response.incarnation;
        infos.insert(
            id.0,
            BrokerInfo {
                incarnation,
                peer: address,
                ..BrokerInfo::default()
            },
        );
    }
    Some(infos)
}

/// Sends a handshake to a broker, and returns the response.
pub(crate) async fn send_handshake(
    peers: &Peers,
    to: BrokerId,
    request: &HandshakeRequest,
) -> Result<HandshakeResponse, PeerError> {
    let body = to_json(request)?;
    let timeout = if request.join {
        4 * RPC_TIMEOUT
    } else {
        RPC_TIMEOUT
    };
    let response = peers
        .call(to, GroupId::Metadata, RpcKind::Handshake, body, timeout)
        .await?;
    from_json(&response)
}
