//! The messages that brokers exchange before they are in one cluster. Hello asks who a broker is, and Form
//! asks it to form a cluster.
//!
//! Anybody who reaches the port may ask. So the answer contains the cluster's id and its members only in three
//! cases: the sender is a member, the sender is expected to join, or the request already contains the id. A
//! member is recognized by its incarnation (the random id of its data folder), which strangers do not know.
//! All other senders learn only that there is a cluster, and whether they may join it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::messages::{from_json, short_name, to_json};
use super::pulse::Pulse;
use crate::replication::{Envelope, GroupId, Kind, Peer, PeerError, Peers};
use crate::sessions::{BrokerInfo, FORMAT_LEVEL, MetaCommand, Sessions, Standing};

/// How long a broker waits for one answer while it joins.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) incarnation: String,
    pub(super) founders: Vec<(u64, String)>,
    /// Whether the broker that sends this message wants to join the cluster now.
    pub(super) join: bool,
    /// The highest format level of stored data that the sender can read; 0 if its release does not send this field.
    #[serde(default)]
    pub(super) level: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HelloAnswer {
    /// The cluster's id, or empty until a cluster is formed. The full id is given only to a broker that already knows
    /// it, is a member, or is expected to join. Any other broker gets the cluster's short name.
    pub(super) cluster: String,
    incarnation: String,
    /// A random id that the broker creates at each start. It is empty if the broker's release is older than
    /// 0.1.0. It is also empty in answers to brokers outside the cluster (see [`Self::hide`]).
    #[serde(default)]
    pub(super) process: String,
    pub(super) founders: Vec<(u64, String)>,
    pub(super) standing: Standing,
    /// Whether the broker that asks still votes in a Raft group, as far as the answering broker knows.
    #[serde(default = "yes")]
    counted_on: bool,
    pub(super) brokers: Vec<(u64, String)>,
}

/// The default of the field `counted_on`, which says whether the asking broker is still a voter. Older releases do not
/// send this field. The default is true, so that a removed broker does not shut down while its vote may still be
/// needed.
const fn yes() -> bool {
    true
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Form {
    pub(super) cluster: String,
    pub(super) founders: Vec<(u64, String)>,
}

/// A request to form a cluster, and the channel for the answer.
pub(super) type Wish = (Form, oneshot::Sender<Result<(), String>>);

/// This broker's information about the cluster.
pub(super) struct Known {
    /// The cluster to which this broker belongs; empty if it belongs to none.
    pub(super) cluster: String,
    /// Gives access to the cluster's metadata, which lists the members. `None` until the metadata is available.
    pub(super) sessions: Option<Arc<Sessions>>,
    /// The last status that each broker reported.
    pub(super) pulse: Option<Arc<Pulse>>,
}

/// Answers the requests of brokers that are joining.
pub struct Joining {
    incarnation: String,
    process: String,
    founders: Vec<(u64, String)>,
    wishes: mpsc::Sender<Wish>,
}

impl Joining {
    /// Creates the handler for requests from brokers that join or form a cluster. When another broker asks this broker
    /// to form a cluster, the handler passes the request to the channel `wishes`.
    pub(super) fn new(
        incarnation: String,
        process: String,
        founders: Vec<(u64, String)>,
        wishes: mpsc::Sender<Wish>,
    ) -> Self {
        Self { incarnation, process, founders, wishes }
    }

    /// Answers a Hello message, which asks who this broker is, or a Form message, which asks it to form a cluster.
    pub(super) async fn answer(
        &self,
        known: Known,
        kind: Kind,
        message: &Envelope,
    ) -> Result<Bytes, PeerError> {
        let (from, body) = (BrokerId(message.from), &message.body);
        if kind == Kind::Form {
            if self.founders.first().is_none_or(|(first, _)| *first != from.0) {
                return Err(PeerError::Refused(format!(
                    "only the first broker in --peers creates the cluster, not broker {from}"
                )));
            }
            let (answer, told) = oneshot::channel();
            let closed = || PeerError::Refused("this broker already has a cluster".to_owned());
            self.wishes.send((from_json(body)?, answer)).await.map_err(|_| closed())?;
            told.await.map_err(|_| closed())?.map_err(PeerError::Refused)?;
            return Ok(Bytes::new());
        }
        let hello: Hello = from_json(body)?;
        let Known { cluster, sessions, pulse } = known;
        let standing_now = || {
            let metadata = sessions.as_ref().map(|sessions| sessions.metadata());
            metadata.map_or(Standing::Undecided, |known| known.standing(from, &hello.incarnation))
        };
        if hello.join
            && hello.level < FORMAT_LEVEL
            && standing_now() == Standing::Expected
            && let Some(sessions) = &sessions
        {
            // Wait for the newest metadata, because another broker may have just raised the version of the cluster's
            // data format (the format level).
            let current = sessions.group().barrier(ANSWER_WAIT).await;
            current.map_err(|error| PeerError::Refused(error.to_string()))?;
        }
        let level = sessions.as_ref().map_or(0, |sessions| sessions.metadata().level());
        if hello.join && hello.level < level {
            return Err(PeerError::Refused(format!(
                "the cluster uses a format that the release of broker {from} does not support: start that broker with the release of the other brokers"
            )));
        }
        let mut standing = standing_now();
        if let (Standing::Expected, true, Some(sessions)) = (standing, hello.join, &sessions) {
            let known = sessions.metadata().brokers().remove(&from).unwrap_or_default();
            let info = BrokerInfo { incarnation: hello.incarnation.clone(), ..known };
            let announce = MetaCommand::Announce { broker: from.0, info };
            let told = sessions.write(&announce).await;
            told.map_err(|error| PeerError::Refused(error.to_string()))?;
            standing = standing_now();
        }
        let brokers = sessions.as_ref().map(|sessions| sessions.metadata().brokers());
        let mut answer = HelloAnswer {
            cluster,
            incarnation: self.incarnation.clone(),
            process: self.process.clone(),
            founders: self.founders.clone(),
            standing,
            // A removed (`Retired`) broker is still needed (`counted_on`) while it is a voter in some Raft group. If a
            // group's leader has not yet reported who the voters are, the broker is assumed to be one of them.
            counted_on: standing != Standing::Retired
                || pulse.is_none_or(|pulse| pulse.counts_on(from)),
            brokers: brokers.into_iter().flatten().map(|(id, info)| (id.0, info.peer)).collect(),
        };
        let is_named = !answer.cluster.is_empty() && message.cluster == answer.cluster;
        if !is_named && !matches!(standing, Standing::Member | Standing::Expected) {
            answer.hide();
        }
        to_json(&answer)
    }
}

impl HelloAnswer {
    /// Removes the information that would let an outsider impersonate a member. The list of founding brokers is kept
    /// while no cluster exists yet, because brokers that are about to form a cluster must compare their lists.
    fn hide(&mut self) {
        self.incarnation.clear();
        self.process.clear();
        self.brokers.clear();
        if !self.cluster.is_empty() {
            self.cluster = short_name(&self.cluster);
            self.founders.clear();
        }
    }

    /// Stores the addresses of the cluster's members in `peers`.
    pub(super) fn tell(&self, peers: &Peers) {
        for (id, address) in self.brokers.iter().filter(|(_, address)| !address.is_empty()) {
            peers.set_address(BrokerId(*id), address);
        }
    }

    /// Whether this answer says that the broker that asked is a member of `cluster`.
    pub(super) fn has_member(&self, cluster: &str) -> bool {
        self.cluster == cluster && self.standing == Standing::Member
    }

    /// Whether this answer says that the asking broker was removed from `cluster`, and that no Raft group needs its
    /// vote any more.
    pub(super) fn lets_go(&self, cluster: &str) -> bool {
        self.cluster == cluster && self.standing == Standing::Retired && !self.counted_on
    }
}

/// Asks the other brokers whether this broker was removed from the cluster and its vote is no longer needed.
///
/// The answers also update the addresses of the members. Without this update, a broker that waits for the metadata
/// might never get it: the leader that sends it may be a new member, and messages from unknown brokers are refused.
pub async fn was_let_go(peers: &Peers, incarnation: &str) -> bool {
    let incarnation = incarnation.to_owned();
    let hello = Hello { incarnation, founders: Vec::new(), join: false, level: FORMAT_LEVEL };
    let others = peers.others();
    let asked = others.iter().map(|peer| ask(peers, peer.id, &hello));
    let answers = futures_util::future::join_all(asked).await;
    let cluster = peers.cluster();
    let answers: Vec<_> =
        answers.into_iter().flatten().filter(|answer| answer.cluster == cluster).collect();
    answers.iter().for_each(|answer| answer.tell(peers));
    answers.iter().any(|answer| answer.lets_go(&cluster))
}

/// Asks each founding member of a new cluster for the random id of its data folder (its incarnation). Returns `None` if
/// a member does not answer, or has lost its disk since it helped to form the cluster.
pub async fn founders(
    peers: &Peers,
    own: BrokerInfo,
    members: &[BrokerId],
) -> Option<BTreeMap<u64, BrokerInfo>> {
    let mut infos = BTreeMap::from([(peers.me().0, own)]);
    let hello = Hello {
        incarnation: String::new(),
        founders: Vec::new(),
        join: false,
        level: FORMAT_LEVEL,
    };
    for peer in peers.others().into_iter().filter(|peer| members.contains(&peer.id)) {
        let answer = ask(peers, peer.id, &hello).await.ok()?;
        if answer.cluster != peers.cluster() {
            // `peer` helped to form this cluster but no longer has the cluster's id. So its disk was emptied, and its
            // Raft votes are lost.
            return None;
        }
        let Peer { id, address } = peer;
        let incarnation = answer.incarnation;
        infos.insert(id.0, BrokerInfo { incarnation, peer: address, ..BrokerInfo::default() });
    }
    Some(infos)
}

/// Sends a Hello message to a broker, and returns the answer: who the broker is, and what it knows of the cluster.
pub(super) async fn ask(
    peers: &Peers,
    to: BrokerId,
    hello: &Hello,
) -> Result<HelloAnswer, PeerError> {
    let body = to_json(hello)?;
    let wait = if hello.join { 4 * ANSWER_WAIT } else { ANSWER_WAIT };
    let answer = peers.call(to, GroupId::Metadata, Kind::Hello, body, wait).await?;
    from_json(&answer)
}
