//! Receives the messages of other brokers. The envelope of every message (sender, receiver, cluster, kind) is checked
//! here, and nowhere else.
//!
//! A message is processed only if it is addressed to this broker, names this cluster, has a supported version, concerns
//! a Raft group that is open on this broker, and comes from a member of the cluster. All other messages are refused
//! with the reason, which appears in the sender's log. Only the messages with which a broker joins (Hello, Form) are
//! accepted from brokers that are not members.
//!
//! Brokers without a secret do not log in to each other. The cluster's id then takes the place of a password: it has
//! 128 random bits, and every message contains it. The id is sent only to members and to brokers that are expected to
//! join. All other brokers, and people, see only [`super::short_name`].

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::{BrokerId, RaftIndex};
use aklight_log::Log;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use parking_lot::RwLock;

use super::faults::{Fault, Faults};
use super::hello::{Joining, Known};
use super::messages::{EntriesWanted, MoveLeader, from_json, to_json};
use super::pulse::{BrokerStatus, Pulse};
use crate::message::{checked, put_bytes, seal};
use crate::partition::{Partition, Partitions};
use crate::queues;
use crate::replication::{
    Answers, Envelope, Group, GroupId, Kind, PeerError, PeerHandler, Peers, WIRE_VERSION,
    committed_entries,
};
use crate::sessions::{Sessions, Standing};

/// Checks the messages of other brokers, and dispatches them to the components of this broker. This dispatcher is
/// created before the components. Each component is added when it starts.
pub struct Door {
    me: BrokerId,
    faults: Arc<Faults>,
    rooms: RwLock<Rooms>,
}

/// The parts of this broker that process the messages of other brokers. A part is missing until it has started.
#[derive(Default)]
struct Rooms {
    cluster: String,
    joining: Option<Arc<Joining>>,
    groups: BTreeMap<GroupId, Copy>,
    peers: Option<Arc<Peers>>,
    partitions: Option<Arc<Partitions>>,
    sessions: Option<Arc<Sessions>>,
    pulse: Option<Arc<Pulse>>,
}

/// This broker's copy of a replicated log.
#[derive(Clone)]
enum Copy {
    /// The copy does not take part in its Raft group yet. Other brokers may read its entries, but only the
    /// entries that are known to be committed.
    Resting { log: Log, committed: u64 },
    /// This broker's copy of the log takes part in its Raft group.
    Running(Group),
}

impl Door {
    /// Creates a dispatcher for the messages of other brokers. The handlers of these messages are registered later.
    #[must_use]
    pub fn new(me: BrokerId, faults: Arc<Faults>) -> Self {
        Self { me, faults, rooms: RwLock::default() }
    }

    /// Returns the faults that are set on purpose for tests.
    #[must_use]
    pub fn faults(&self) -> &Arc<Faults> {
        &self.faults
    }

    /// Sets the cluster whose messages are accepted from now on.
    pub fn set_cluster(&self, cluster: &str) {
        cluster.clone_into(&mut self.rooms.write().cluster);
    }

    /// Sets the brokers that this broker knows.
    pub fn set_peers(&self, peers: Arc<Peers>) {
        self.rooms.write().peers = Some(peers);
    }

    /// Sets the component that answers the messages of brokers that join or form a cluster.
    pub fn set_joining(&self, joining: Arc<Joining>) {
        self.rooms.write().joining = Some(joining);
    }

    /// Registers this broker's copy of a log. The copy is open, but does not take part in its Raft group yet. Other
    /// brokers may read the entries whose index is below `committed`.
    pub fn rest(&self, id: GroupId, log: Log, committed: u64) {
        self.rooms.write().groups.insert(id, Copy::Resting { log, committed });
    }

    /// Registers this broker's copy of a log as an active part of its Raft group.
    pub fn run(&self, group: Group) {
        self.rooms.write().groups.insert(group.id(), Copy::Running(group));
    }

    /// Sets the partitions that accept records from other brokers.
    pub fn set_partitions(&self, partitions: Arc<Partitions>) {
        self.rooms.write().partitions = Some(partitions);
    }

    /// Sets the `Sessions`, through which the cluster's metadata is read. Called once the metadata is available.
    pub fn set_sessions(&self, sessions: Arc<Sessions>) {
        self.rooms.write().sessions = Some(sessions);
    }

    /// Sets the component that answers when other brokers ask for this broker's status.
    pub fn set_pulse(&self, pulse: Arc<Pulse>) {
        self.rooms.write().pulse = Some(pulse);
    }

    /// Returns the membership status of another broker (such as member, expected or removed), as far as this broker
    /// knows it.
    fn standing(&self, broker: BrokerId, incarnation: &str) -> Standing {
        let sessions = self.rooms.read().sessions.clone();
        sessions.map_or(Standing::Undecided, |sessions| {
            sessions.metadata().standing(broker, incarnation)
        })
    }

    /// Returns this broker's information about the cluster, for a broker that wants to join.
    fn known(&self) -> Known {
        let rooms = self.rooms.read();
        Known {
            cluster: rooms.cluster.clone(),
            sessions: rooms.sessions.clone(),
            pulse: rooms.pulse.clone(),
        }
    }

    /// Checks the envelope of a message. Returns the Raft group and the kind of the message, or the reason why it is
    /// refused.
    fn open(&self, message: &Envelope) -> Result<(GroupId, Kind), PeerError> {
        let refuse = |text: String| Err(PeerError::Refused(text));
        if message.to != self.me.0 {
            return refuse(format!(
                "this is broker {}, but the message is for broker {}: check that each address in --peers leads to the right broker",
                self.me, message.to
            ));
        }
        if message.version.abs_diff(WIRE_VERSION) > 1 {
            return refuse(format!(
                "broker {} uses version {} of the protocol between brokers, and this broker version {WIRE_VERSION}: upgrade one release at a time",
                message.from, message.version
            ));
        }
        let Some(kind) = Kind::from_number(message.kind) else {
            return refuse(format!("this release does not know messages of kind {}", message.kind));
        };
        let rooms = self.rooms.read();
        let id = GroupId::from_number(message.group);
        let may_be_strange = matches!(kind, Kind::Hello | Kind::Form);
        if message.cluster != rooms.cluster && !may_be_strange {
            return refuse(if rooms.cluster.is_empty() {
                format!("broker {} does not belong to a cluster yet", self.me)
            } else {
                format!("broker {} belongs to another cluster", self.me)
            });
        }
        drop(rooms);
        self.hears(BrokerId(message.from), id, kind)?;
        if self.faults.cut_off() && kind != Kind::Fault {
            return Err(PeerError::Unreachable("broken on purpose (aklight fault)".to_owned()));
        }
        Ok((id, kind))
    }

    /// Checks whether a broker's messages for a Raft group are accepted. A broker that was removed from the cluster may
    /// still be a voter of the group. Its messages are then accepted, because an election may need its vote. Once it is
    /// no longer a voter, it may still send Hello and status requests.
    fn hears(&self, from: BrokerId, id: GroupId, kind: Kind) -> Result<(), PeerError> {
        let votes = || self.group(id).is_ok_and(|group| group.voters().contains(&from));
        let is_heard = match self.standing(from, "") {
            _ if matches!(kind, Kind::Hello | Kind::Form) => true,
            _ if from == self.me => false,
            Standing::Retired => kind == Kind::Status || votes(),
            Standing::Member | Standing::OtherDisk | Standing::Expected => true,
            Standing::Unknown | Standing::Undecided => self.knows(from, id),
        };
        if is_heard {
            return Ok(());
        }
        Err(PeerError::Refused(format!(
            "broker {from} is not a member of the cluster, or was removed. If it is a member, start broker {} again with --peers that include it",
            self.me
        )))
    }

    /// Whether `broker`, which this broker's copy of the metadata does not list, belongs to the cluster anyway. It
    /// belongs if it is listed in `--peers`, or is a member of the Raft group `id`. This broker's knowledge may be out
    /// of date, so `broker` also belongs if another broker reports it as a member of any Raft group.
    fn knows(&self, broker: BrokerId, id: GroupId) -> bool {
        let (peers, pulse) = {
            let rooms = self.rooms.read();
            (rooms.peers.clone(), rooms.pulse.clone())
        };
        peers.is_some_and(|peers| peers.knows(broker))
            || self.group(id).is_ok_and(|group| group.view().members.has(broker))
            || pulse.is_some_and(|pulse| pulse.hears_of(broker))
    }

    fn copy(&self, id: GroupId) -> Result<Copy, PeerError> {
        let copy = self.rooms.read().groups.get(&id).cloned();
        copy.ok_or_else(|| PeerError::Refused(format!("this broker has not opened {id} yet")))
    }

    fn group(&self, id: GroupId) -> Result<Group, PeerError> {
        match self.copy(id)? {
            Copy::Running(group) => Ok(group),
            Copy::Resting { .. } => {
                Err(PeerError::Refused(format!("this broker's copy of {id} is being repaired")))
            }
        }
    }

    fn entries(&self, id: GroupId, body: &[u8]) -> Result<Bytes, PeerError> {
        let EntriesWanted { from, to } = from_json(body)?;
        match self.copy(id)? {
            Copy::Running(group) => group.committed_entries(from, to),
            Copy::Resting { log, committed } => committed_entries(&log, committed, from, to),
        }
    }

    fn break_or_mend(&self, body: &[u8]) -> Result<Bytes, PeerError> {
        let fault: Option<Fault> = from_json(body)?;
        if !self.faults.allowed() {
            return Err(PeerError::Refused(not_allowed(self.me)));
        }
        match fault {
            Some(fault) => tracing::warn!(%fault, "this broker is broken on purpose"),
            None => tracing::warn!("this broker is no longer broken on purpose"),
        }
        self.faults.set(fault);
        Ok(Bytes::new())
    }

    async fn answer(self: Arc<Self>, message: Envelope) -> Result<Bytes, PeerError> {
        let (id, kind) = self.open(&message)?;
        match kind {
            Kind::Hello | Kind::Form => {
                let joining = self.rooms.read().joining.clone();
                let joining = joining
                    .ok_or_else(|| PeerError::Refused("this broker is starting".to_owned()))?;
                joining.answer(self.known(), kind, &message).await
            }
            Kind::Fault => self.break_or_mend(&message.body),
            Kind::Entries => self.entries(id, &message.body),
            Kind::Purged => {
                let EntriesWanted { from, .. } = from_json(&message.body)?;
                let snapshot = self.group(id)?.snapshot_for(RaftIndex(from)).await?;
                let mut answer = checked(8 + snapshot.len());
                put_bytes(&mut answer, &snapshot);
                Ok(seal(answer))
            }
            Kind::Status => {
                let pulse = self.rooms.read().pulse.clone();
                let pulse = pulse
                    .ok_or_else(|| PeerError::Refused("this broker is starting".to_owned()))?;
                let removed = self.standing(BrokerId(message.from), "") == Standing::Retired;
                // The body of a status request may be the id of a consumer. The answer says whether that consumer is
                // connected to this broker.
                let consumer = std::str::from_utf8(&message.body).unwrap_or_default();
                let sessions = self.rooms.read().sessions.clone();
                let has_consumer = sessions.is_some_and(|known| known.is_connected(consumer));
                to_json(&BrokerStatus { removed, has_consumer, ..pulse.own() })
            }
            Kind::MoveLeader => {
                let MoveLeader { to } = from_json(&message.body)?;
                let moved = self.group(id)?.transfer_to(BrokerId(to)).await;
                moved.map(|()| Bytes::new()).map_err(|e| PeerError::Refused(e.to_string()))
            }
            Kind::Queue | Kind::Receive => {
                let partitions = self.rooms.read().partitions.clone();
                queues::serve_peer(find(partitions.as_deref(), id)?, &message.body).await
            }
            _ => self.group(id)?.handle(kind, message.body).await,
        }
    }

    fn answer_stream(
        self: &Arc<Self>,
        first: &Envelope,
        messages: BoxStream<'static, Envelope>,
    ) -> Result<Answers, PeerError> {
        let (id, kind) = self.open(first)?;
        let (from, same) = (BrokerId(first.from), Envelope { body: Bytes::new(), ..first.clone() });
        let door = self.clone();
        // The stream ends if a message differs from the first one in any field but the body. It also ends once the
        // sender has been removed from the cluster and its vote is no longer needed.
        let bodies = messages
            .scan((), move |(), message| {
                let is_same = Envelope { body: Bytes::new(), ..message.clone() } == same;
                let is_welcome =
                    is_same && !door.faults.cut_off() && door.hears(from, id, kind).is_ok();
                std::future::ready(is_welcome.then_some(message.body))
            })
            .boxed();
        match (kind, id) {
            (Kind::Produce, GroupId::Partition(_)) => {
                let partitions = self.rooms.read().partitions.clone();
                let partition = find(partitions.as_deref(), id)?;
                Ok(partition.serve_forwarded(BrokerId(first.from), bodies))
            }
            _ => Ok(self.group(id)?.handle_stream(kind, bodies)),
        }
    }
}

/// Returns the partition that a message is about. The request is refused while this broker starts.
fn find(partitions: Option<&Partitions>, id: GroupId) -> Result<&Partition, PeerError> {
    let found = match id {
        GroupId::Partition(partition) => partitions.and_then(|all| all.get(partition)),
        GroupId::Metadata => None,
    };
    found.ok_or_else(|| {
        PeerError::Refused(format!("this broker does not accept records for {id} yet"))
    })
}

/// A wrapper that implements `PeerHandler` for a shared [`Door`], the dispatcher of other brokers' messages.
pub struct Opened(pub Arc<Door>);

impl PeerHandler for Opened {
    fn call(&self, message: Envelope) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        self.0.clone().answer(message).boxed()
    }

    fn stream(&self, messages: BoxStream<'static, Envelope>) -> Answers {
        let door = self.0.clone();
        let answers = async move {
            let mut messages = messages.peekable();
            let first = std::pin::Pin::new(&mut messages).peek().await.cloned();
            let answers = match first {
                None => return stream::empty().boxed(),
                Some(first) => door.answer_stream(&first, messages.boxed()),
            };
            answers.unwrap_or_else(|error| stream::iter([Err(error)]).boxed())
        };
        answers.flatten_stream().boxed()
    }
}

/// Returns the error message for an attempt to inject a fault into a broker that does not allow faults.
#[must_use]
pub fn not_allowed(broker: BrokerId) -> String {
    format!("broker {broker} is not to be broken on purpose: start it with --allow-faults")
}
