//! Moves leaders, and adds, removes and replaces brokers while the simulated cluster runs, as an operator would. Faults
//! may occur at the same time.
//!
//! A change is requested from one of the brokers, through the code that serves `aklight cluster …`. The simulation does
//! not limit the time that a change takes. If the broker dies before it answers, the simulation reads the result from
//! the state of the cluster: a broker has been removed if the metadata lists its id as retired.

use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_store::{Change as Order, ClusterView};
use parking_lot::Mutex;

use crate::dice::Dice;
use crate::host::{Down, Host, Site, peer};
use crate::network::Link;

/// The maximum number of brokers in a simulated cluster, removed ones included. A Raft group has at most five voters,
/// so this allows for two brokers that do not vote.
const BROKERS_MAX: u64 = 7;

/// A change to the cluster that can be requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Another broker becomes the leader of a partition or of the metadata.
    Move,
    /// A broker is added.
    Add,
    /// A broker is removed.
    Remove,
    /// A new broker replaces one that is lost.
    Replace,
}

type ChangeAnswer = Arc<Mutex<Option<bool>>>;

/// Acts as an operator: requests changes of the cluster's members and leaders, and starts or removes machines.
pub struct Changes {
    dice: Dice,
    last_id: u64,
    /// The requested changes that have no answer yet. If a change adds a broker, the second value is the id of that
    /// broker. The broker is started if the change succeeds.
    pending: Vec<(ChangeAnswer, Option<u64>)>,
    /// The number of changes that were requested.
    pub asked: u64,
    /// The number of changes that succeeded.
    pub done: u64,
}

impl Changes {
    /// Returns the state for a cluster of brokers 1 to `last_id`, without any changes yet.
    #[must_use]
    pub fn new(seed: u64, last_id: u64) -> Self {
        let dice = Dice::named(seed, "changes");
        Self { dice, last_id, pending: Vec::new(), asked: 0, done: 0 }
    }

    /// Whether a requested change to the cluster still waits for its answer.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Asks one of the brokers to make a change to the cluster. `frail` is the broker, if any, whose disk the
    /// simulation damages. If `frail` is set, the other brokers must keep their data. So only `frail` can be replaced,
    /// and a broker is removed only if at least three remain.
    pub fn ask(&mut self, change: Change, frail: Option<u64>, hosts: &mut [Host]) {
        // Changes run one after another, as a careful operator would make them. The exception is moving a leader, which
        // is harmless at any time.
        if change != Change::Move && self.is_pending() {
            return;
        }
        let comes = matches!(change, Change::Add | Change::Replace).then_some(self.last_id + 1);
        if comes.is_some_and(|id| id > BROKERS_MAX) {
            return;
        }
        let all: Vec<_> = hosts.iter().map(|host| host.id).collect();
        let Some(mut of) = self.dice.pick(&all).copied() else { return };
        if let Some(frail) = frail {
            let views = hosts.iter().filter_map(Host::cluster);
            let members = views.map(|view| view.brokers.len()).min();
            if change == Change::Remove && members.is_none_or(|members| members <= 3) {
                return;
            }
            if change == Change::Replace {
                of = frail;
            }
        }
        if change == Change::Replace
            && let Some(host) = hosts.iter_mut().find(|host| host.id == of)
        {
            host.crash(Down::Power);
            host.is_scrapped = true;
        }
        let group = ["metadata", "partition 0", "partition 1"];
        let group = self.dice.pick(&group).copied().unwrap_or("metadata");
        let is_alone = hosts.len() == 1;
        let may_answer = |host: &&Host| (is_alone || host.id != of) && !host.is_stopped;
        let serving: Vec<_> = hosts.iter().filter(may_answer).collect();
        let Some(asked) = self.dice.pick(&serving).copied() else { return };
        let answer = ChangeAnswer::default();
        let slot = answer.clone();
        let spawned = asked.spawn(move |store| async move {
            let of = BrokerId(of);
            let new = BrokerId(comes.unwrap_or_default());
            let address = peer(new.0).address;
            let order = match change {
                Change::Move => Order::TransferLeader { group: group.to_owned(), to: of },
                Change::Add => Order::AddBroker { broker: new, peer: address },
                Change::Remove => Order::RemoveBroker(of),
                Change::Replace => Order::ReplaceBroker { dead: of, broker: new, peer: address },
            };
            *slot.lock() = Some(store.change(order).await.is_ok());
        });
        if spawned {
            self.asked += 1;
            self.last_id = comes.unwrap_or(self.last_id);
            self.pending.push((answer, comes));
        }
    }

    /// Processes the brokers' answers to requests to change the cluster. If a broker was added, its simulated machine
    /// is switched on.
    ///
    /// # Errors
    /// When a machine cannot be switched on.
    pub fn step(&mut self, site: &Site, hosts: &mut Vec<Host>) -> std::io::Result<()> {
        for (answer, comes) in std::mem::take(&mut self.pending) {
            let done = *answer.lock();
            match (done, comes) {
                (None, _) if Arc::strong_count(&answer) > 1 => self.pending.push((answer, comes)),
                (Some(true), comes) => {
                    self.done += 1;
                    if let Some(id) = comes {
                        let peers = hosts.iter().map(|host| host.id).chain([id]).map(peer);
                        let mut host = Host::new(site.clone(), id, peers.collect());
                        for other in hosts.iter() {
                            site.net.set_link(id, other.id, Link::default());
                            site.net.set_link(other.id, id, Link::default());
                        }
                        host.start()?;
                        hosts.push(host);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Cleans up after membership changes. Drops the machine of a removed broker, once the broker has stopped and is no
    /// longer a voter. Restarts any machine that was switched off for a replacement that did not happen. Returns a
    /// description of the work that is still pending, if there is any.
    ///
    /// # Errors
    /// When a machine cannot be switched on.
    pub fn tidy(&self, hosts: &mut Vec<Host>) -> std::io::Result<Option<String>> {
        let retired = |of: &Host, hosts: &[Host]| {
            let is_retired = |host: &Host| host.look(|n| n.store().is_removed(BrokerId(of.id)));
            hosts.iter().any(|host| is_retired(host) == Some(true))
        };
        let removed: Vec<_> =
            hosts.iter().filter(|host| retired(host, hosts)).map(|host| host.id).collect();
        let is_removed = |host: &Host| removed.contains(&host.id);
        let has_ended = |host: &Host| is_removed(host) && !host.is_up();
        // The brokers' views of the cluster are built only when they are needed. Building them in every tick took a
        // fifth of the simulation's running time.
        if hosts.iter().any(has_ended) {
            let views: Vec<_> = hosts.iter().filter_map(Host::cluster).collect();
            hosts.retain(|host| !has_ended(host) || is_needed(host.id, &views));
        }
        if self.is_pending() {
            return Ok(Some("answers to changes that were asked for".to_owned()));
        }
        for host in hosts.iter_mut().filter(|host| host.is_scrapped && !is_removed(host)) {
            host.is_scrapped = false;
            host.start()?;
        }
        let staying = hosts.iter().find(|host| is_removed(host));
        Ok(staying
            .map(|host| format!("broker {}, which was removed, to be needed no more", host.id)))
    }
}

/// Whether the broker `id` may still be a voter in any Raft group (a partition or the metadata). Returns false only if
/// one of the `views` knows the leader of every group, and lists `id` as a voter in no group.
fn is_needed(id: u64, views: &[ClusterView]) -> bool {
    let goes_on = |view: &ClusterView| {
        view.groups.iter().all(|group| !group.replicas.is_empty() && !group.voters.contains(&id))
    };
    !views.iter().any(goes_on)
}
