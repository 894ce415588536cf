//! Receives the messages of other brokers. The envelope of every message (sender, receiver, cluster, kind) is checked
//! here, and nowhere else.
//!
//! A message is processed only if it is addressed to this broker, names this cluster, has a supported version, concerns
//! a Raft group that is open on this broker, and comes from a member of the cluster. All other messages are refused
//! with the reason, which appears in the sender's log. Only the messages with which a broker joins (handshake,
//! bootstrap) are accepted from brokers that are not members.
//!
//! Brokers without a secret do not authenticate each other. The cluster's id then serves as a password: it has 128
//! random bits, and every message contains it. The id is sent only to members and to brokers that are expected to join.
//! All other brokers, and users, see only [`crate::short_name`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex};
use aklight_log::Log;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::queues;
use aklight_protocol::wire::BROKER_STARTING;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::peer_message::{put_bytes, seal, with_checksum};
use aklight_raft::{
    Envelope, GroupId, PeerError, PeerHandler, Peers, RaftGroup, ResponseStream, RpcKind,
    WIRE_VERSION, committed_entries,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::faults::{FaultInjector, InjectedFault, injected_error};
use crate::handshake::{ClusterInfo, HandshakeHandler};
use crate::heartbeat::{BrokerStatus, FailureDetector};
use crate::messages::{
    FaultResponse, FetchEntriesRequest, TransferLeaderRequest, from_json, to_json,
};
use crate::metadata::{MemberStatus, MetadataStore};
use crate::query_handler::{forward_check, serve_query};
use crate::quiescence::QuiescenceMonitor;

/// How long a vote for a partition waits until this broker has opened it. All brokers open a new partition at about the
/// same time, and a refusal would delay its first leader by an election timeout.
const OPEN_TIMEOUT: Duration = Duration::from_millis(300);

/// Checks the messages of other brokers, and dispatches them to the components of this broker. This dispatcher is
/// created before the components. Each component is added when it starts.
pub struct PeerRpcHandler {
    me: BrokerId,
    faults: Arc<FaultInjector>,
    components: RwLock<BrokerComponents>,
    /// Notified when a replica becomes active.
    activations: watch::Sender<()>,
}

/// The parts of this broker that process the messages of other brokers. A part is missing until it has started.
#[derive(Default)]
struct BrokerComponents {
    cluster: String,
    handshake: Option<Arc<HandshakeHandler>>,
    groups: BTreeMap<GroupId, LocalReplica>,
    peers: Option<Arc<Peers>>,
    partitions: Option<Arc<Partitions>>,
    metadata: Option<Arc<MetadataStore>>,
    failure_detector: Option<Arc<FailureDetector>>,
    quiescence_monitor: Option<Arc<QuiescenceMonitor>>,
}

/// The local replica of a Raft group.
#[derive(Clone)]
enum LocalReplica {
    /// The replica does not take part in its Raft group yet. Other brokers may read its entries, but only the entries
    /// that are known to be committed.
    Inactive { log: Log, committed: u64 },
    /// The local replica takes part in its Raft group.
    Active(RaftGroup),
}

impl PeerRpcHandler {
    /// Creates a dispatcher for the messages of other brokers. The handlers of these messages are registered later.
    #[must_use]
    pub fn new(me: BrokerId, faults: Arc<FaultInjector>) -> Self {
        Self {
            me,
            faults,
            components: RwLock::default(),
            activations: watch::channel(()).0,
        }
    }

    /// Returns the injector of this broker's faults.
    pub fn faults(&self) -> &Arc<FaultInjector> {
        &self.faults
    }

    /// Sets the cluster whose messages are accepted from now on.
    pub(crate) fn set_cluster(&self, cluster: &str) {
        cluster.clone_into(&mut self.components.write().cluster);
    }

    /// Supplies the directory of the other brokers, with which messages are checked.
    pub fn set_peers(&self, peers: Arc<Peers>) {
        self.components.write().peers = Some(peers);
    }

    pub(crate) fn set_handshake_handler(&self, handshake: Arc<HandshakeHandler>) {
        self.components.write().handshake = Some(handshake);
    }

    /// Registers the local replica. The replica is open, but does not take part in its Raft group yet. Other brokers
    /// may read the entries whose index is below `committed`.
    pub fn register_inactive(&self, id: GroupId, log: Log, committed: u64) {
        self.components
            .write()
            .groups
            .insert(id, LocalReplica::Inactive { log, committed });
    }

    /// Passes the messages of a Raft group to its running replica.
    pub fn register_active(&self, group: RaftGroup) {
        self.components
            .write()
            .groups
            .insert(group.id(), LocalReplica::Active(group));
        self.activations.send_replace(());
    }

    /// Stops passing on the messages of a Raft group.
    pub fn unregister(&self, id: GroupId) {
        self.components.write().groups.remove(&id);
    }

    /// Supplies the monitor that serves the requests about quiescent groups.
    pub fn set_quiescence_monitor(&self, monitor: Arc<QuiescenceMonitor>) {
        self.components.write().quiescence_monitor = Some(monitor);
    }

    /// Supplies the partitions, which serve forwarded records and queries.
    pub fn set_partitions(&self, partitions: Arc<Partitions>) {
        self.components.write().partitions = Some(partitions);
    }

    /// Sets the metadata store. Called once the metadata is available.
    pub fn set_metadata(&self, metadata: Arc<MetadataStore>) {
        self.components.write().metadata = Some(metadata);
    }

    /// Supplies the failure detector, which serves heartbeats.
    pub fn set_failure_detector(&self, failure_detector: Arc<FailureDetector>) {
        self.components.write().failure_detector = Some(failure_detector);
    }

    /// Whether the metadata shows this broker as removed.
    pub fn is_removed(&self) -> bool {
        self.member_status(self.me, "") == MemberStatus::Removed
    }

    /// Returns the membership status of another broker, as far as this broker knows it.
    fn member_status(&self, broker: BrokerId, incarnation: &str) -> MemberStatus {
        let metadata = self.components.read().metadata.clone();
        metadata.map_or(MemberStatus::Undecided, |metadata| {
            metadata.state().member_status(broker, incarnation)
        })
    }

    /// Returns this broker's information about the cluster, for a broker that wants to join.
    fn cluster_info(&self) -> ClusterInfo {
        let components = self.components.read();
        ClusterInfo {
            cluster: components.cluster.clone(),
            metadata: components.metadata.clone(),
            failure_detector: components.failure_detector.clone(),
        }
    }

    /// Checks the envelope of a message. Returns the Raft group and the kind of the message, or the reason why it is
    /// refused.
    fn validate(&self, message: &Envelope) -> Result<(GroupId, RpcKind), PeerError> {
        let refuse = |text: String| Err(PeerError::Refused(text));
        if message.to != self.me.0 {
            return refuse(format!(
                "this is broker {}, but the message is for broker {}: check that each address in --peers leads to the right broker",
                self.me, message.to
            ));
        }
        if message.version != WIRE_VERSION {
            return refuse(format!(
                "broker {} uses version {} of the protocol between brokers, and broker {} version {WIRE_VERSION}: run the same release on both",
                message.from, message.version, self.me
            ));
        }
        let Some(kind) = RpcKind::from_number(message.kind) else {
            return refuse(format!(
                "this release does not know messages of kind {}",
                message.kind
            ));
        };

        let components = self.components.read();
        let id = GroupId::from_number(message.group);
        let is_bootstrap = matches!(kind, RpcKind::Handshake | RpcKind::Bootstrap);
        if message.cluster != components.cluster && !is_bootstrap {
            return refuse(if components.cluster.is_empty() {
                format!("broker {} does not belong to a cluster yet", self.me)
            } else {
                format!("broker {} belongs to another cluster", self.me)
            });
        }

        drop(components);
        self.check_sender(BrokerId(message.from), id, kind)?;
        if self.faults.is_isolated() && kind != RpcKind::Fault {
            return Err(injected_error());
        }
        Ok((id, kind))
    }

    /// Checks whether a broker's messages for a Raft group are accepted. A broker that was removed from the cluster may
    /// still be a voter of the group. Its messages are then accepted, because an election may need its vote. Once it is
    /// no longer a voter, it may still send handshake and status requests.
    fn check_sender(&self, from: BrokerId, id: GroupId, kind: RpcKind) -> Result<(), PeerError> {
        let is_voter = || {
            self.group(id)
                .is_ok_and(|group| group.voters().contains(&from))
        };
        let is_allowed = match self.member_status(from, "") {
            _ if matches!(kind, RpcKind::Handshake | RpcKind::Bootstrap) => true,
            _ if from == self.me => false,
            MemberStatus::Removed => {
                matches!(kind, RpcKind::Status | RpcKind::ActiveStatus) || is_voter()
            }
            MemberStatus::Member | MemberStatus::IncarnationMismatch | MemberStatus::Expected => {
                true
            }
            MemberStatus::Unknown | MemberStatus::Undecided => self.is_known_peer(from, id),
        };
        if is_allowed {
            return Ok(());
        }

        Err(PeerError::Refused(format!(
            "broker {from} is not a member of the cluster, or was removed. If it is a member, start broker {} again with --peers that include it",
            self.me
        )))
    }

    /// Whether `broker`, which the local replica of the metadata does not list, belongs to the cluster anyway. It
    /// belongs if it is listed in `--peers`, or is a member of the Raft group `id`. This broker's knowledge may be out
    /// of date, so `broker` also belongs if another broker reports it as a member of any Raft group.
    fn is_known_peer(&self, broker: BrokerId, id: GroupId) -> bool {
        let (peers, failure_detector) = {
            let components = self.components.read();
            (
                components.peers.clone(),
                components.failure_detector.clone(),
            )
        };
        peers.is_some_and(|peers| peers.contains(broker))
            || self
                .group(id)
                .is_ok_and(|group| group.view().members.contains(broker))
            || failure_detector.is_some_and(|detector| detector.is_reported_member(broker))
    }

    fn replica(&self, id: GroupId) -> Result<LocalReplica, PeerError> {
        let replica = self.components.read().groups.get(&id).cloned();
        replica.ok_or_else(|| PeerError::Refused(format!("this broker has not opened {id} yet")))
    }

    fn group(&self, id: GroupId) -> Result<RaftGroup, PeerError> {
        match self.replica(id)? {
            LocalReplica::Active(group) => Ok(group),
            LocalReplica::Inactive { .. } => Err(PeerError::Refused(format!(
                "this broker's replica of {id} is being repaired"
            ))),
        }
    }

    fn fetch_entries(&self, id: GroupId, body: &[u8]) -> Result<Bytes, PeerError> {
        let FetchEntriesRequest { from, to, .. } = from_json(body)?;
        match self.replica(id)? {
            LocalReplica::Active(group) => group.committed_entries(from, to),
            LocalReplica::Inactive { log, committed } => {
                committed_entries(&log, committed, from, to)
            }
        }
    }

    fn set_fault(&self, body: &[u8]) -> Result<Bytes, PeerError> {
        let fault: Option<InjectedFault> = from_json(body)?;
        if !self.faults.is_enabled() {
            return to_json(&FaultResponse::Disabled);
        }
        match fault {
            Some(fault) => tracing::warn!(%fault, "fault injected"),
            None => tracing::warn!("injected fault cleared"),
        }
        self.faults.set(fault);
        to_json(&FaultResponse::Applied)
    }

    async fn dispatch(self: Arc<Self>, message: Envelope) -> Result<Bytes, PeerError> {
        let (id, kind) = self.validate(&message)?;
        let starting = || PeerError::refused(BROKER_STARTING);
        match kind {
            RpcKind::Handshake | RpcKind::Bootstrap => {
                let handshake = self
                    .components
                    .read()
                    .handshake
                    .clone()
                    .ok_or_else(starting)?;
                handshake.handle(self.cluster_info(), kind, &message).await
            }
            RpcKind::Fault => self.set_fault(&message.body),
            RpcKind::FetchEntries => self.fetch_entries(id, &message.body),
            RpcKind::FetchSnapshot => {
                let FetchEntriesRequest { from, purge, .. } = from_json(&message.body)?;
                if purge {
                    self.group(id)?.request_snapshot(RaftIndex(from));
                }
                let snapshot = self.group(id)?.snapshot_for(RaftIndex(from)).await?;
                let mut response = with_checksum(8 + snapshot.len());
                put_bytes(&mut response, &snapshot);
                Ok(seal(response))
            }
            RpcKind::LastIndexes => {
                let last_index =
                    |number| self.group(GroupId::from_number(number)).ok()?.last_index();
                let groups: Vec<u32> = from_json(&message.body)?;
                let indexes: Vec<_> = groups.into_iter().map(last_index).collect();
                to_json(&indexes)
            }
            RpcKind::IdleGroups => {
                let monitor = self.components.read().quiescence_monitor.clone();
                monitor.ok_or_else(starting)?.handle_poll(&message.body)
            }
            RpcKind::Vote if self.group(id).is_err() => {
                let mut activations = self.activations.subscribe();
                let _ = timeout(
                    OPEN_TIMEOUT,
                    activations.wait_for(|()| self.group(id).is_ok()),
                )
                .await
                .map(drop);
                self.group(id)?.handle(kind, message.body).await
            }
            RpcKind::Status | RpcKind::ActiveStatus => {
                let detector = self.components.read().failure_detector.clone();
                self.serve_status(detector.ok_or_else(starting)?, kind, &message)
                    .await
            }
            RpcKind::RequestLeaderTransfer => {
                let TransferLeaderRequest { to } = from_json(&message.body)?;
                let transferred = self.group(id)?.transfer_to(BrokerId(to)).await;
                transferred.map_err(PeerError::refused)?;
                Ok(Bytes::new())
            }
            RpcKind::Query => {
                let partitions = self
                    .components
                    .read()
                    .partitions
                    .clone()
                    .ok_or_else(starting)?;
                serve_query(&partitions, message.body).await
            }
            RpcKind::FetchBlocks => {
                let partitions = self.components.read().partitions.clone();
                let partition = find_partition(partitions.as_deref(), id)?;
                aklight_series::serve_blocks(&partition, &message.body).await
            }
            RpcKind::Queue | RpcKind::Receive => {
                let partitions = self.components.read().partitions.clone();
                let partition = find_partition(partitions.as_deref(), id)?;
                queues::serve_peer(&partition, &message.body).await
            }
            _ => self.group(id)?.handle(kind, message.body).await,
        }
    }

    /// Responds to a request of the kind `Status` or `ActiveStatus`.
    async fn serve_status(
        &self,
        detector: Arc<FailureDetector>,
        kind: RpcKind,
        message: &Envelope,
    ) -> Result<Bytes, PeerError> {
        let removed = self.member_status(BrokerId(message.from), "") == MemberStatus::Removed;

        // The body of a status request may be the id of a consumer. The response states whether that consumer is
        // connected to this broker.
        let consumer = std::str::from_utf8(&message.body).unwrap_or_default();
        let metadata = self.components.read().metadata.clone();
        let has_consumer = metadata.is_some_and(|metadata| metadata.is_connected(consumer));
        let encode = move |status| {
            to_json(&BrokerStatus {
                removed,
                has_consumer,
                ..status
            })
        };

        if kind == RpcKind::ActiveStatus {
            return encode(detector.status_of(|group| !group.is_quiescent()));
        }

        // With thousands of replicas, this would delay heartbeats.
        let encoded = spawn_blocking_io(move || Ok(encode(detector.local_status())));
        encoded.await.map_err(PeerError::refused)?
    }

    fn dispatch_stream(
        self: &Arc<Self>,
        first: &Envelope,
        messages: BoxStream<'static, Envelope>,
    ) -> Result<ResponseStream, PeerError> {
        let (id, kind) = self.validate(first)?;
        let from = BrokerId(first.from);
        let first_header = Envelope {
            body: Bytes::new(),
            ..first.clone()
        };
        let handler = self.clone();

        // The stream ends if a message differs from the first one in any field but the body. It also ends once the
        // sender has been removed from the cluster and its vote is no longer needed.
        let bodies = messages
            .scan((), move |(), message| {
                let header = Envelope {
                    body: Bytes::new(),
                    ..message.clone()
                };
                let is_accepted = header == first_header
                    && !handler.faults.is_isolated()
                    && handler.check_sender(from, id, kind).is_ok();
                std::future::ready(is_accepted.then_some(message.body))
            })
            .boxed();

        match (kind, id) {
            (RpcKind::Produce, GroupId::Partition(partition)) => {
                let partitions = self.components.read().partitions.clone();
                let replica = find_partition(partitions.as_deref(), id)?;
                let partitions = partitions.ok_or_else(|| PeerError::refused(BROKER_STARTING))?;
                let has_replica = partitions.streams().is_replica(partition, from);
                let check = forward_check(partitions, partition, has_replica);
                Ok(replica.serve_forwarded(from, bodies, check))
            }
            _ => Ok(self.group(id)?.handle_stream(kind, bodies)),
        }
    }
}

/// Returns the partition that a message is about. The request is refused while this broker starts.
fn find_partition(
    partitions: Option<&Partitions>,
    id: GroupId,
) -> Result<Arc<Partition>, PeerError> {
    let target = match id {
        GroupId::Partition(partition) => {
            partitions.and_then(|partitions| partitions.replica(partition))
        }
        GroupId::Metadata => None,
    };
    target.ok_or_else(|| {
        PeerError::Refused(format!("this broker does not accept records for {id} yet"))
    })
}

/// Implements `PeerHandler` for a shared [`PeerRpcHandler`].
pub struct SharedPeerRpcHandler(pub Arc<PeerRpcHandler>);

impl PeerHandler for SharedPeerRpcHandler {
    fn call(&self, message: Envelope) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        self.0.clone().dispatch(message).boxed()
    }

    fn stream(&self, messages: BoxStream<'static, Envelope>) -> ResponseStream {
        let handler = self.0.clone();
        let responses = async move {
            let mut messages = messages.peekable();
            let first = std::pin::Pin::new(&mut messages).peek().await.cloned();
            let responses = match first {
                None => return stream::empty().boxed(),
                Some(first) => handler.dispatch_stream(&first, messages.boxed()),
            };
            responses.unwrap_or_else(|error| stream::iter([Err(error)]).boxed())
        };
        responses.flatten_stream().boxed()
    }
}
