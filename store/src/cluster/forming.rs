//! Forms a new cluster, or makes a broker part of an existing one.
//!
//! A new cluster is formed only when all brokers in `--peers` are up, have empty disks, and were given the same
//! `--peers`. So a broker that has lost its disk cannot form a new cluster while another broker still has its data. The
//! broker with the lowest id creates the cluster's id, sends it to the others, and starts the cluster. If a broker with
//! an empty disk finds an existing cluster, it may join only after a user has added it (`aklight cluster add`). A
//! broker that was a member but now has an empty disk is refused, because others may rely on the votes and records that
//! it has lost.
//!
//! A broker with an empty disk sends Hello to the other brokers of `--peers` until it can continue:
//!
//! | the answers | this broker |
//! |---|---|
//! | a cluster exists, and expects this broker or has just accepted it | joins the cluster |
//! | a cluster exists, and this broker was removed from it or was a member with another disk | does not start |
//! | a cluster exists, but does not know this broker | asks again, until it is added |
//! | all have the same `--peers`, and no cluster exists | forms one: the lowest number sends Form to the others |
//! | anything else | asks again |
//!
//! Each step is on disk before the next one begins. After a crash at any point, the broker therefore continues with the
//! step that was not finished.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::door::Door;
use super::hello::{ANSWER_WAIT, Form, Hello, HelloAnswer, Joining, Wish, ask};
use super::messages::{short_name, to_json};
use crate::data_dir::{DataDir, DataDirError};
use crate::events::Events;
use crate::replication::{Begin, GroupId, Kind, Peer, PeerError, Peers};
use crate::sessions::{FORMAT_LEVEL, Standing};

/// The pause between two rounds of requests to the other brokers.
const PAUSE: Duration = Duration::from_millis(300);

/// How often a waiting broker logs what it is waiting for.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Why a broker cannot become part of the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster already has a member with this broker's id, but that member used another data directory.
    #[error(
        "broker {broker} is a member of cluster {cluster} with another --data-dir than this one, which is empty. The other brokers rely on the votes and records in that --data-dir. Restore it, or replace the broker with this one under a new number: aklight cluster replace {broker} NEW@HOST:7090, and start it with --node-id NEW"
    )]
    Forgotten {
        /// The id of this broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
    },
    /// The broker was removed from the cluster.
    #[error(
        "broker {broker} was removed from cluster {cluster}, and the number of a removed broker is not used again: add this broker under a new number (aklight cluster add NEW@HOST:7090), and start it with --node-id NEW and an empty --data-dir"
    )]
    Retired {
        /// The id of this broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
    },
    /// The data directory is a copy, and the broker that it was copied from is running.
    #[error(
        "broker {broker} of cluster {cluster} is already running at {address}, and this --data-dir is a copy of its folder: two brokers with the same number would lose records. To move the broker, stop the other one first. To add a broker, start it with an empty --data-dir and a new number: aklight cluster add NEW@HOST:7090"
    )]
    Copied {
        /// The broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
        /// The address of the other broker, which is already running with this id.
        address: String,
    },
    /// The data directory cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// The answers of the other brokers, and the brokers that did not answer.
#[derive(Default)]
struct Asked {
    answers: Vec<(BrokerId, HelloAnswer)>,
    silent: Vec<(BrokerId, PeerError)>,
}

/// The state of a broker that is joining.
struct Joiner<'a> {
    door: &'a Arc<Door>,
    dir: &'a DataDir,
    peers: &'a Peers,
    events: &'a Events,
    /// The id and address of each broker that `--peers` names. Empty in a cluster of one.
    founders: Vec<(u64, String)>,
    /// A random id that distinguishes this process from all other broker processes.
    process: String,
    wishes: mpsc::Receiver<Wish>,
    told_at: Option<Instant>,
}

/// Makes this broker part of its cluster. Returns at once if the broker was part of the cluster before.
/// Otherwise the function waits for the other brokers. `named` is the list from `--peers`. `has_begun` is
/// whether the metadata's log has any entries.
///
/// # Errors
/// When the cluster refuses the broker, or the data directory cannot be written.
pub async fn join(
    door: &Arc<Door>,
    dir: &DataDir,
    peers: &Peers,
    named: &[Peer],
    has_begun: bool,
    events: &Events,
) -> Result<Begin, JoinError> {
    let founders: Vec<_> = named.iter().map(|peer| (peer.id.0, peer.address.clone())).collect();
    for peer in named {
        peers.set_address(peer.id, &peer.address);
    }
    // `claim` writes the data folder's random id (`incarnation`) to disk. The id must be on disk before another broker
    // learns it. If this broker creates a cluster alone, there is no other broker, so the write can wait until the
    // cluster's id is stored.
    if founders.len() > 1 || !dir.identity().cluster.is_empty() {
        dir.claim()?;
    }
    let (tell, wishes) = mpsc::channel(1);
    let incarnation = dir.identity().incarnation;
    peers.set_cluster(&dir.identity().cluster);
    door.set_cluster(&dir.identity().cluster);
    let process = draw();
    let joining = Joining::new(incarnation, process.clone(), founders.clone(), tell);
    door.set_joining(Arc::new(joining));
    let mut joiner = Joiner { door, dir, peers, events, founders, process, wishes, told_at: None };
    let begin = joiner.join(has_begun).await?;
    let own = joiner.dir.identity().cluster;
    peers.set_cluster(&own);
    door.set_cluster(&own);
    // The broker that forms the cluster may restart and ask this broker to join again. So keep answering such requests
    // (`wishes`).
    let Joiner { mut wishes, .. } = joiner;
    tokio::spawn(async move {
        while let Some((form, answer)) = wishes.recv().await {
            let _ = answer.send(same_cluster(&own, &form.cluster));
        }
    });
    Ok(begin)
}

/// Returns the instruction to start a new Raft group with the given members. Each member is a broker's id and address.
fn with(members: &[(u64, String)]) -> Begin {
    let peer = |(id, address): &(u64, String)| Peer { id: BrokerId(*id), address: address.clone() };
    Begin::With(members.iter().map(peer).collect())
}

fn same_cluster(own: &str, asked: &str) -> Result<(), String> {
    if own == asked { Ok(()) } else { Err("this broker belongs to another cluster".to_owned()) }
}

impl Joiner<'_> {
    async fn join(&mut self, has_begun: bool) -> Result<Begin, JoinError> {
        let identity = self.dir.identity();
        let me = self.peers.me().0;
        if !identity.cluster.is_empty() {
            self.is_wanted_still(&identity.cluster).await?;
            return Ok(match identity.founders.first() {
                // This broker was stopped while it was forming the cluster. It continues with the stored cluster id,
                // because it may already have sent that id to the other brokers.
                Some((first, _)) if *first == me && !has_begun => {
                    self.found(identity.founders).await
                }
                Some(_) => with(&identity.founders),
                // This is a cluster of one broker. Either the broker was stopped before it had created all of its logs,
                // or its metadata log was moved away.
                None if self.peers.others().is_empty() && !(has_begun && identity.is_complete) => {
                    self.alone()
                }
                None => Begin::Join,
            });
        }
        if has_begun || self.founders.len() <= 1 {
            // This broker forms a cluster by itself. Either it is the only founding member, or it has earlier data
            // (`has_begun`) but no cluster id. Such data is from the first version of AKLight, which supported only
            // single brokers.
            self.dir.set_cluster(&draw(), Vec::new())?;
            return Ok(self.alone());
        }
        loop {
            let Asked { answers, silent } = self.ask_all().await;
            if let Some((from, answer)) = answers.iter().find(|(_, a)| !a.cluster.is_empty()) {
                if let Some(joined) = self.meet(*from, answer.clone()).await? {
                    return Ok(joined);
                }
            } else if answers.len() + 1 == self.founders.len()
                && let Some(joined) = self.form(&answers).await?
            {
                return Ok(joined);
            } else if answers.len() + 1 < self.founders.len() {
                self.tell_missing(&silent);
            }
            if let Some(joined) = self.wait_for_wish().await? {
                return Ok(joined);
            }
        }
    }

    /// Asks the other brokers whether this broker was removed from the cluster while it was down. If it was, the
    /// removal is stored on disk for the next start, and an error is returned. If no broker answers, this broker
    /// continues to start. That is safe, because the other brokers refuse the messages of a removed broker.
    async fn is_wanted_still(&self, cluster: &str) -> Result<(), JoinError> {
        let Asked { answers, .. } = self.ask_all().await;
        // `tell` copies the members' addresses from each answer into `self.peers`. They are needed because the current
        // leader may have joined the cluster while this broker was down.
        for (_, answer) in answers.iter().filter(|(_, answer)| answer.cluster == cluster) {
            answer.tell(self.peers);
        }
        if answers.iter().any(|(_, answer)| answer.lets_go(cluster)) {
            self.dir.set_removed();
            let (broker, cluster) = (self.peers.me(), cluster.to_owned());
            return Err(JoinError::Retired { broker, cluster });
        }
        self.is_no_copy(cluster).await
    }

    /// Checks that no other process answers at this broker's known address. If another process answers, the data
    /// directory was copied, and two brokers would vote under the same broker id.
    async fn is_no_copy(&self, cluster: &str) -> Result<(), JoinError> {
        let broker = self.peers.me();
        let Some(known) = self.peers.all().into_iter().find(|peer| peer.id == broker) else {
            return Ok(());
        };
        match self.ask(broker, false).await {
            Ok(answer) if answer.has_member(cluster) && answer.process != self.process => {
                let (cluster, address) = (short_name(cluster), known.address);
                Err(JoinError::Copied { broker, cluster, address })
            }
            _ => Ok(()),
        }
    }

    fn alone(&self) -> Begin {
        let address = self.founders.first().map_or_else(String::new, |(_, peer)| peer.clone());
        with(&[(self.peers.me().0, address)])
    }

    /// Joins an existing cluster, if the cluster accepts this broker.
    async fn meet(
        &mut self,
        from: BrokerId,
        answer: HelloAnswer,
    ) -> Result<Option<Begin>, JoinError> {
        let (broker, cluster) = (self.peers.me(), answer.cluster.clone());
        match answer.standing {
            Standing::OtherDisk => Err(JoinError::Forgotten { broker, cluster }),
            Standing::Retired => Err(JoinError::Retired { broker, cluster }),
            Standing::Expected => {
                let asked = self.ask(from, true).await;
                let taken = asked.ok().filter(|answer| answer.standing == Standing::Member);
                let Some(answer) = taken else { return Ok(None) };
                self.dir.set_cluster(&cluster, Vec::new())?;
                // Copy the members' addresses into `self.peers`. They are taken from the reply to the join request,
                // because the earlier reply lacks any brokers that have joined since.
                answer.tell(self.peers);
                let name = short_name(&cluster);
                self.events.info("join", format!("joined cluster {name} as broker {broker}"));
                Ok(Some(Begin::Join))
            }
            // The cluster accepted this broker's join request a moment ago, but the reply to that request was lost.
            Standing::Member => {
                self.dir.set_cluster(&cluster, Vec::new())?;
                answer.tell(self.peers);
                Ok(Some(Begin::Join))
            }
            Standing::Unknown => {
                self.tell(&format!(
                    "cluster {cluster} does not know broker {broker}: add it with aklight cluster add {broker}@HOST:PORT"
                ));
                Ok(None)
            }
            Standing::Undecided => {
                self.tell(&format!(
                    "cluster {cluster} is being created, or its members are not known at the moment"
                ));
                Ok(None)
            }
        }
    }

    /// Forms a new cluster if this broker is the first in the list of `--peers`. Called when all brokers have answered
    /// and none of them belongs to a cluster.
    async fn form(
        &mut self,
        answers: &[(BrokerId, HelloAnswer)],
    ) -> Result<Option<Begin>, JoinError> {
        if let Some((other, _)) = answers.iter().find(|(_, a)| a.founders != self.founders) {
            self.tell(&format!("broker {other} was started with other --peers than this broker"));
            return Ok(None);
        }
        if self.founders.first().is_none_or(|(first, _)| *first != self.peers.me().0) {
            return Ok(None);
        }
        let cluster = draw();
        self.dir.set_cluster(&cluster, self.founders.clone())?;
        self.door.set_cluster(&cluster);
        Ok(Some(self.found(self.founders.clone()).await))
    }

    /// Sends the id of the new cluster to the other brokers, until all of them have it.
    async fn found(&mut self, founders: Vec<(u64, String)>) -> Begin {
        let cluster = self.dir.identity().cluster;
        self.peers.set_cluster(&cluster);
        let me = self.peers.me();
        let form = Form { cluster: cluster.clone(), founders };
        let ids = form.founders.iter().map(|(id, _)| BrokerId(*id));
        for id in ids.filter(|id| *id != me) {
            let body = to_json(&form).unwrap_or_default();
            while let Err(error) =
                self.peers.call(id, GroupId::Metadata, Kind::Form, body.clone(), ANSWER_WAIT).await
            {
                // If another broker already lists this broker as a member, the cluster has been formed. Every broker
                // then has the cluster's id, so stop sending it.
                let asked = self.ask_all().await;
                if asked.answers.iter().any(|(_, answer)| answer.has_member(&cluster)) {
                    return with(&form.founders);
                }
                self.tell(&format!("broker {id} does not join the new cluster yet: {error}"));
                sleep(PAUSE).await;
            }
        }
        let (name, brokers) = (short_name(&cluster), form.founders.len());
        self.events.info("form", format!("created cluster {name} with {brokers} brokers"));
        with(&form.founders)
    }

    async fn ask(&self, to: BrokerId, join: bool) -> Result<HelloAnswer, PeerError> {
        let incarnation = self.dir.identity().incarnation;
        let hello =
            Hello { incarnation, founders: self.founders.clone(), join, level: FORMAT_LEVEL };
        ask(self.peers, to, &hello).await
    }

    async fn ask_all(&self) -> Asked {
        let others = self.peers.others();
        let answers = others.iter().map(|peer| self.ask(peer.id, false));
        let mut asked = Asked::default();
        for (peer, answer) in others.iter().zip(futures_util::future::join_all(answers).await) {
            match answer {
                Ok(answer) => asked.answers.push((peer.id, answer)),
                Err(error) => {
                    tracing::debug!(peer = %peer.id, %error, "no answer");
                    asked.silent.push((peer.id, error));
                }
            }
        }
        asked
    }

    /// Waits for a short time, or until another broker sends the id of a new cluster.
    async fn wait_for_wish(&mut self) -> Result<Option<Begin>, JoinError> {
        let wish = tokio::select! {
            biased;
            wish = self.wishes.recv() => wish,
            () = sleep(PAUSE) => None,
        };
        let Some((form, answer)) = wish else { return Ok(None) };
        if form.founders != self.founders {
            let _ = answer.send(Err("this broker was started with other --peers".to_owned()));
            return Ok(None);
        }
        self.dir.set_cluster(&form.cluster, form.founders)?;
        self.door.set_cluster(&form.cluster);
        // The cluster's id is on disk, so this broker belongs to that cluster from now on.
        let _ = answer.send(Ok(()));
        Ok(Some(with(&self.founders)))
    }

    fn tell_missing(&mut self, silent: &[(BrokerId, PeerError)]) {
        let address = |id: &BrokerId| self.founders.iter().find(|(founder, _)| *founder == id.0);
        let missing: Vec<_> = silent
            .iter()
            .filter_map(|(id, why)| {
                address(id).map(|(_, address)| format!("broker {id} at {address} ({why})"))
            })
            .collect();
        self.tell(&format!("waiting for {} to form a new cluster", missing.join(", ")));
    }

    fn tell(&mut self, text: &str) {
        let now = Instant::now();
        if self.told_at.is_none_or(|at| now.duration_since(at) >= TELL_EVERY) {
            self.told_at = Some(now);
            self.events.warn("join", text);
        }
    }
}

/// Returns a new random id of 128 bits. In practice, two such ids are never equal.
#[must_use]
pub fn draw() -> String {
    format!("{:032x}", rand::random::<u128>())
}
