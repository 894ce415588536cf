//! A broker without its sockets. It uses the disk, clock and network that it is given: the real ones in the daemon
//! (crate `aklight-broker`), and simulated ones in tests.
//!
//! Start: the node locks the data folder, opens the logs in parallel, and forms, joins or rejoins its cluster. Then it
//! starts the Raft group of the metadata, and for each partition a Raft group and an actor (the task that orders new
//! records). After that, it can serve clients. Other brokers can reach the node through its [`Door`] during the whole
//! start.
//!
//! Shutdown: acknowledged offsets are written, the actors empty their mailboxes, the Raft groups write their
//! checkpoints, and logs are synced.

mod error;
mod logs;
mod maintenance;
mod named;
mod serving;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::Gate;
use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId, RaftIndex};
use aklight_log::{Disk, Log, LogOptions, OpenError, OpenReport};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cluster::{self, Door, FaultyTransport, JoinError, Mender};
use crate::config::{PARTITIONS_DEFAULT, StoreConfig};
use crate::control;
use crate::data_dir::{DataDir, Identity};
use crate::events::Events;
use crate::partition::{Partition, PartitionParts, Partitions, RecordMachine};
use crate::replication::{
    Begin, Group, GroupConfig, GroupId, Machine, PeerTransport, Peers, committed_hint,
};
use crate::sessions::{BrokerInfo, Expiry, MetadataMachine, Sessions};
use crate::stamp::Stamp;
use crate::store::Store;
use crate::telemetry::Telemetry;
use logs::Logs;
use named::{expect_peers, own_address};

pub use error::NodeError;

/// How long a shutdown waits for the tasks that store new records (the partitions' actors), and then for a segment that
/// is being compressed. The waits are short, because Docker kills a container that does not stop in time
/// (`stop_grace_period` in the Compose file).
const DRAIN: Duration = Duration::from_secs(5);

/// Pause between two checks whether the cluster has been created.
const PAUSE: Duration = Duration::from_millis(200);

/// The interval at which a starting broker asks the other brokers whether it was removed from the cluster. It does so
/// while it waits for the cluster.
const LET_GO_EVERY: Duration = Duration::from_secs(10);

/// The number of checks (one every `PAUSE`) between two warnings that this broker is still waiting for its cluster.
const TELL_EVERY: u32 = 50;

/// The function that opens the log in a folder. It also starts the thread that writes the log, unless a simulation runs
/// the log without one.
pub type OpenLog =
    Arc<dyn Fn(&Path, LogOptions) -> Result<(Log, OpenReport), OpenError> + Send + Sync>;

/// What a node gets from outside: the clock, the disk, the network, and the gate that checks clients' credentials.
#[derive(Clone)]
pub struct Environment {
    /// The clock.
    pub clock: SharedClock,
    /// The disk that holds all data.
    pub disk: Arc<dyn Disk>,
    /// The function that opens logs on that disk.
    pub open_log: OpenLog,
    /// The transport of messages to other brokers.
    pub transport: Arc<dyn PeerTransport>,
    /// Checks the credentials of clients. The node supplies it with the accounts, and stores its audit log.
    pub gate: Arc<Gate>,
}

/// The addresses that this broker announces to others.
#[derive(Debug, Clone, Default)]
pub struct Addresses {
    /// The address for the line protocol.
    pub client: String,
    /// The address for HTTP.
    pub http: String,
    /// The addresses for Kafka clients, one for each listener.
    pub kafka: Vec<String>,
}

/// A running broker that can serve clients.
pub struct Node {
    store: Arc<Store>,
    groups: Vec<Group>,
    compressing: Option<JoinHandle<()>>,
    committing: JoinHandle<()>,
    actors: TaskTracker,
    stop_committing: CancellationToken,
    stop_actors: CancellationToken,
    data_dir: Arc<DataDir>,
}

/// The parts of a starting broker that its Raft groups are built from.
struct Foundation<'a> {
    config: &'a StoreConfig,
    data_dir: &'a Arc<DataDir>,
    environment: &'a Environment,
    peers: &'a Arc<Peers>,
    door: &'a Arc<Door>,
    events: &'a Arc<Events>,
    stamp: &'a Arc<Stamp>,
}

/// The parts that all partitions share.
struct Shared {
    commits: Arc<watch::Sender<u64>>,
    actors: TaskTracker,
    stop_actors: CancellationToken,
}

impl Shared {
    fn new() -> Self {
        Self {
            commits: Arc::new(watch::channel(0).0),
            actors: TaskTracker::new(),
            stop_actors: CancellationToken::new(),
        }
    }
}

impl Node {
    /// Starts a node, and returns when it can serve clients. If the other brokers of a new cluster are missing,
    /// the node waits for them and reports that it is waiting.
    ///
    /// # Errors
    /// When the node cannot start. The message says what to do.
    pub async fn start(
        config: StoreConfig,
        addresses: Addresses,
        environment: Environment,
        door: Arc<Door>,
        telemetry: Telemetry,
    ) -> Result<Self, NodeError> {
        let Telemetry { events, stats } = telemetry;
        let Environment { clock, disk, transport, .. } = environment.clone();
        let data_dir = DataDir::open(disk, &config.data_dir, config.broker, cluster::draw())?;
        let data_dir = Arc::new(data_dir);
        let transport = Arc::new(FaultyTransport::new(transport, door.faults().clone()));
        let peers = Arc::new(Peers::new(config.broker, transport));
        let stamp = Arc::new(Stamp::new(clock));
        let foundation = Foundation {
            config: &config,
            data_dir: &data_dir,
            environment: &environment,
            peers: &peers,
            door: &door,
            events: &events,
            stamp: &stamp,
        };
        let shared = Shared::new();
        let (sessions, partitions, own) = foundation.start_groups(&addresses, &shared).await?;
        let groups = partitions.iter().map(Partition::group).chain([sessions.group()]);
        let groups = groups.cloned().collect();
        let store = foundation.store(sessions.clone(), partitions, addresses.client, stats.clone());
        foundation.let_in(&store);
        tokio::spawn(control::keep(store.clone(), data_dir.clone(), own));
        tokio::spawn(control::expire_consumers(store.clone()));
        tokio::spawn(control::keep_states(store.clone()));
        tokio::spawn(control::keep_audit(store.clone()));
        control::keep_queues(&store);
        let compressing = foundation.look_after_logs(&store, stats);
        store.connect_gate().await;
        let stop_committing = CancellationToken::new();
        let committing = tokio::spawn(sessions.run(stop_committing.clone()));
        Ok(Self {
            store,
            groups,
            committing,
            compressing,
            actors: shared.actors,
            stop_committing,
            stop_actors: shared.stop_actors,
            data_dir,
        })
    }

    /// Returns the store, through which the protocol servers read and write the broker's data.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Shuts the node down in order, after the last client was served.
    pub async fn shutdown(self) {
        self.store.stopping.cancel();
        self.stop_committing.cancel();
        if let Err(error) = self.committing.await {
            tracing::error!(%error, "the task that stores acknowledged offsets failed");
        }
        self.stop_actors.cancel();
        self.actors.close();
        if timeout(DRAIN, self.actors.wait()).await.is_err() {
            tracing::warn!("stopping with unanswered records: the log does not accept them");
        }
        if let Some(compressing) = self.compressing
            && timeout(DRAIN, compressing).await.is_err()
        {
            tracing::warn!("stopping while a segment is being compressed: it stays uncompressed");
        }
        for group in self.groups {
            if let Err(error) = group.shutdown().await {
                tracing::warn!(%error, "cannot write a checkpoint: the next start reads more of the log");
            }
        }
    }
}

impl Foundation<'_> {
    /// Finds the cluster or creates it, and starts the Raft group of the metadata and one for each partition. Also
    /// returns what this broker announces about itself.
    async fn start_groups(
        &self,
        addresses: &Addresses,
        shared: &Shared,
    ) -> Result<(Arc<Sessions>, Arc<Partitions>, BrokerInfo), NodeError> {
        let Self { config, data_dir, peers, door, events, .. } = self;
        door.set_peers((*peers).clone());
        let Identity { others, founders, .. } = data_dir.identity();
        others.iter().for_each(|(id, address)| peers.set_address(BrokerId(*id), address));
        let has_others = config.peers.len() > 1 || !peers.others().is_empty();
        data_dir.expect_unless_new(&data_dir.metadata(), has_others)?;
        let logs = self.open_logs(has_others).await?;
        let kept = logs.partitions_kept();
        let Logs { metadata: (metadata, report), partitions: ahead } = logs;
        let known: BTreeSet<_> =
            founders.into_iter().chain(others).map(|(id, _)| BrokerId(id)).collect();
        expect_peers(config, known)?;
        let has_begun = metadata.bounds().last.is_some();
        let begin = cluster::join(door, data_dir, peers, &config.peers, has_begun, events).await?;
        let sessions = self.metadata((metadata, report), &begin).await?;
        expect_peers(config, sessions.group().voters())?;
        let own = BrokerInfo {
            incarnation: data_dir.identity().incarnation,
            peer: own_address(&config.peers, config.broker),
            client: addresses.client.clone(),
            http: addresses.http.clone(),
            kafka: addresses.kafka.clone(),
        };
        let count = self.unless_let_go(self.partitions_count(&sessions, &own, kept)).await?;
        // All partitions start in parallel, so that a partition that waits for a repair does not delay the others.
        let mut ahead = ahead.into_iter();
        let all = (0..count).map(PartitionId).map(|id| {
            let begin = begin_partition(id, &begin, &sessions.group().voters());
            self.partition(id, ahead.next(), begin, shared)
        });
        let all = futures_util::future::try_join_all(all).await?;
        logs::note_complete(data_dir, !peers.others().is_empty())?;
        let partitions = Arc::new(Partitions::new(all, shared.commits.subscribe()));
        Ok((sessions, partitions, own))
    }

    /// Starts a Raft group on `log`. Returns `None` if the start finds damage that the opening of the log has missed,
    /// because opening does not read every segment. The caller must then open the log again, to repair it.
    async fn start(
        &self,
        id: GroupId,
        log: Log,
        machine: Arc<dyn Machine>,
        begin: &Begin,
    ) -> Result<Option<Group>, NodeError> {
        let (peers, begin) = (self.peers.clone(), begin.clone());
        match Group::start(GroupConfig { id, log: log.clone(), machine, peers, begin }).await {
            Ok(group) => {
                self.door.run(group.clone());
                Ok(Some(group))
            }
            Err(error) if log.has_found_damage() && !self.peers.others().is_empty() => {
                tracing::warn!(%error, "the log is damaged: opening it again to repair it");
                log.close();
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Repairs any damage in the metadata's log with entries fetched from other brokers, and returns the log. If there
    /// are no other brokers, damage is an error unless a checkpoint covers the damaged part.
    async fn whole_metadata(&self, log: Log, report: OpenReport) -> Result<Log, NodeError> {
        if !self.peers.others().is_empty() {
            return self.mended(GroupId::Metadata, &self.data_dir.metadata(), log, report).await;
        }
        let checkpoint = log.read_checkpoint().ok().flatten().map(|(index, _)| index.next());
        match report.damaged.iter().find(|d| Some(d.resume_index) > checkpoint) {
            Some(lost) => Err(NodeError::MetadataDamaged(lost.segment.display().to_string())),
            None => Ok(log),
        }
    }

    /// Fetches any missing entries of a log from other brokers, and returns the repaired log. If there are no
    /// other brokers, returns the log unchanged.
    async fn mended(
        &self,
        id: GroupId,
        dir: &Path,
        log: Log,
        report: OpenReport,
    ) -> Result<Log, NodeError> {
        if report.damaged.is_empty() && report.lost_end.is_none() || self.peers.others().is_empty()
        {
            return Ok(log);
        }
        log.close();
        // `door.rest` lets the other brokers read the undamaged, committed entries of this log. They may need these
        // entries to repair their own logs.
        let committed = committed_hint(&log);
        self.door.rest(id, log, committed);
        let disk = &self.environment.disk;
        let committed = RaftIndex(committed);
        let mender = Mender { disk, peers: self.peers, events: self.events, committed };
        let mended = mender.mend(id, dir);
        self.unless_let_go(async { Ok(mended.await?) }).await?;
        Ok(self.open(&id.to_string(), dir).await?.0)
    }

    /// Waits for the future `help`, which needs answers from the other brokers. Returns an error if they report
    /// that this broker was removed from the cluster. `help` would then never complete, because brokers do not
    /// serve a removed broker.
    async fn unless_let_go<T>(
        &self,
        help: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let let_go = async {
            let incarnation = self.data_dir.identity().incarnation;
            loop {
                sleep(LET_GO_EVERY).await;
                if cluster::was_let_go(self.peers, &incarnation).await {
                    self.data_dir.set_removed();
                    let (broker, cluster) = (self.config.broker, self.peers.cluster());
                    return JoinError::Retired { broker, cluster };
                }
            }
        };
        tokio::select! {
            biased;
            helped = help => helped,
            error = let_go => Err(error.into()),
        }
    }

    async fn metadata(
        &self,
        mut opened: (Log, OpenReport),
        begin: &Begin,
    ) -> Result<Arc<Sessions>, NodeError> {
        let (machine, group) = loop {
            let log = self.whole_metadata(opened.0, opened.1).await?;
            let machine = Arc::new(MetadataMachine::new(log.clone()));
            if let Some(group) = self.start(GroupId::Metadata, log, machine.clone(), begin).await? {
                break (machine, group);
            }
            opened = self.open(&GroupId::Metadata.to_string(), &self.data_dir.metadata()).await?;
        };
        let expiry = Expiry(self.config.consumer_expiry);
        let sessions = Arc::new(Sessions::new(group, machine, self.stamp.clone(), expiry));
        self.door.set_sessions(sessions.clone());
        Ok(sessions)
    }

    /// Returns the number of partitions of the cluster. If the metadata does not hold this number yet, waits until the
    /// leader of the metadata has created the cluster.
    async fn partitions_count(
        &self,
        sessions: &Sessions,
        own: &BrokerInfo,
        kept: u32,
    ) -> Result<u32, NodeError> {
        let mut waited = 0;
        let stored = loop {
            if let Some(stored) = sessions.metadata().partitions() {
                break stored;
            }
            if sessions.group().role().leader(self.config.broker) == Some(self.config.broker) {
                self.create(sessions, own, kept).await?;
                continue;
            }
            waited += 1;
            if waited % TELL_EVERY == 0 {
                self.events.warn(
                    "join",
                    "waiting for the cluster's metadata: is a majority of the brokers running?",
                );
            }
            sleep(PAUSE).await;
        };
        match self.config.partitions {
            Some(given) if given != stored => Err(NodeError::OtherPartitions { stored, given }),
            _ => Ok(stored),
        }
    }

    async fn create(
        &self,
        sessions: &Sessions,
        own: &BrokerInfo,
        kept: u32,
    ) -> Result<(), NodeError> {
        let partitions = match (kept, self.config.partitions) {
            (0, wanted) => wanted.unwrap_or(PARTITIONS_DEFAULT),
            (stored, Some(given)) if stored != given => {
                return Err(NodeError::OtherPartitions { stored, given });
            }
            // The disk has the logs of `stored` partitions but no metadata, because the metadata's folder was moved
            // away. Keep that number of partitions.
            (stored, _) => stored,
        };
        let members = sessions.group().voters();
        match cluster::founders(self.peers, own.clone(), &members).await {
            // If another broker has become the leader, it creates the cluster instead, and this broker
            // receives the metadata from it.
            Some(brokers) => match sessions.create(partitions, brokers).await {
                Err(error) if members.len() > 1 => {
                    tracing::warn!(%error, "cannot create the metadata yet: trying again");
                }
                created => created?,
            },
            None => sleep(PAUSE).await,
        }
        Ok(())
    }

    async fn partition(
        &self,
        id: PartitionId,
        mut opened: Option<(Log, OpenReport)>,
        begin: Begin,
        shared: &Shared,
    ) -> Result<Partition, NodeError> {
        let group_id = GroupId::Partition(id);
        let dir = self.data_dir.partition(id);
        self.data_dir.expect_unless_new(&dir, !self.peers.others().is_empty())?;
        let (log, machine, group) = loop {
            let (log, report) = match opened.take() {
                Some(opened) => opened,
                None => self.open(&group_id.to_string(), &dir).await?,
            };
            let log = self.mended(group_id, &dir, log, report).await?;
            self.door.rest(group_id, log.clone(), committed_hint(&log));
            let machine = RecordMachine::new(self.stamp.clone(), shared.commits.clone());
            let machine = Arc::new(machine);
            if let Some(group) = self.start(group_id, log.clone(), machine.clone(), &begin).await? {
                // This broker votes in the group, but must not lead it yet, because records are accepted only when all
                // partitions are running.
                group.may_lead(false);
                break (log, machine, group);
            }
        };
        let peers = self.peers.clone();
        let stop = shared.stop_actors.clone();
        let (partition, actor) =
            Partition::new(PartitionParts { id, log, group, machine, peers, stop });
        shared.actors.spawn(actor.run());
        Ok(partition)
    }
}

/// Decides whether this broker creates or joins a partition's Raft group, when its log of that partition is empty. The
/// broker joins the group if the broker was added to an existing cluster, or if it began as the only broker and the
/// cluster has grown since. Otherwise it creates the group, with the same members as the metadata's group. The first
/// member becomes the leader, so the member list is rotated for each partition to spread the leaders over the brokers.
fn begin_partition(id: PartitionId, metadata: &Begin, voters: &[BrokerId]) -> Begin {
    match metadata {
        Begin::With(members)
            if members.len() > 1
                || members.iter().map(|peer| peer.id).eq(voters.iter().copied()) =>
        {
            let mut members = members.clone();
            let turn = id.0 as usize % members.len().max(1);
            members.rotate_left(turn);
            Begin::With(members)
        }
        _ => Begin::Join,
    }
}
