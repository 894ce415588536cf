//! Moves leaders, and adds, removes and replaces brokers while the simulated cluster runs, as an operator would. Faults
//! may occur at the same time.
//!
//! A change is requested from one of the brokers, through the code that serves `aklight cluster …`. The simulation does
//! not limit the time that a change takes. If the broker dies before it responds, the simulation reads the result from
//! the state of the cluster: a broker has been removed if the metadata lists its id as retired.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_store::{ClusterChange, ClusterView};
use parking_lot::Mutex;

use crate::host::{CrashKind, SimContext, SimHost, peer};
use crate::network::Link;
use crate::rng::SeededRng;

/// The maximum number of brokers in a simulated cluster, removed ones included. A Raft group has at most five voters,
/// so this allows for four brokers that do not vote.
const BROKERS_MAX: u64 = 9;

/// A change to the cluster that can be requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminOp {
    /// Another broker becomes the leader of a partition or of the metadata.
    TransferLeader,
    Add,
    Remove,
    /// The replicas of a broker move to others, and it is then removed.
    Decommission,
    /// A new broker replaces one that is lost.
    Replace,
}

#[derive(Debug, Clone, Copy)]
enum ChangeOutcome {
    Awaited,
    Succeeded,
    Failed,
}

/// A requested change that has no response yet.
struct PendingChange {
    /// Shared with the task that waits for the response.
    outcome: Arc<Mutex<ChangeOutcome>>,
    /// The broker that the change adds. It is started if the change succeeds.
    new_broker: Option<u64>,
}

/// Acts as an operator: requests changes of the cluster's members and leaders, and starts or removes hosts.
pub struct ClusterAdmin {
    rng: SeededRng,
    last_id: u64,
    pending: Vec<PendingChange>,
    /// The number of changes that succeeded.
    pub succeeded: u64,
    has_decommissioned: bool,
    /// The broker that each new one was requested to replace.
    replaced_by_new: BTreeMap<u64, u64>,
}

impl ClusterAdmin {
    /// Returns the state for a cluster of brokers 1 to `last_id`, without any changes yet.
    pub fn new(seed: u64, last_id: u64) -> Self {
        let rng = SeededRng::for_component(seed, "changes");
        Self {
            rng,
            last_id,
            pending: Vec::new(),
            succeeded: 0,
            has_decommissioned: false,
            replaced_by_new: BTreeMap::new(),
        }
    }

    /// Whether a requested change to the cluster still waits for its response.
    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Requests a change to the cluster from one of the brokers. `corruptible` is the broker, if any, whose disk the
    /// simulation corrupts. If `corruptible` is set, the other brokers must keep their data. So only `corruptible` can
    /// be replaced, and a broker is removed only if at least three remain.
    pub fn request(&mut self, change: AdminOp, corruptible: Option<u64>, hosts: &mut [SimHost]) {
        // Changes run one after another, as a careful operator would make them. The exception is moving a leader, which
        // is harmless at any time.
        if change != AdminOp::TransferLeader && self.is_pending() {
            return;
        }
        let new_broker =
            matches!(change, AdminOp::Add | AdminOp::Replace).then_some(self.last_id + 1);
        if new_broker.is_some_and(|id| id > BROKERS_MAX) {
            return;
        }
        let ids: Vec<_> = hosts.iter().map(|host| host.id).collect();
        let Some(mut target) = self.rng.pick(&ids).copied() else {
            return;
        };

        // The last broker that remains must serve Kafka clients.
        if matches!(change, AdminOp::Remove | AdminOp::Decommission)
            && let Some(host) = hosts.iter().find(|host| !host.serves_kafka())
        {
            target = host.id;
        }

        if let Some(corruptible) = corruptible {
            let views = hosts.iter().filter_map(SimHost::cluster);
            let members = views
                .map(|view| {
                    view.brokers
                        .iter()
                        .filter(|broker| !broker.decommissioning)
                        .count()
                })
                .min();
            if matches!(change, AdminOp::Remove | AdminOp::Decommission)
                && members.is_none_or(|members| members <= 3)
            {
                return;
            }
            if change == AdminOp::Replace {
                target = corruptible;
            }
        }

        if change == AdminOp::Replace
            && let Some(host) = hosts.iter_mut().find(|host| host.id == target)
        {
            host.crash(CrashKind::PowerLoss);
            host.is_decommissioned = true;
        }

        let is_single = hosts.len() == 1;
        let may_serve = |host: &&SimHost| (is_single || host.id != target) && !host.is_paused;
        let serving: Vec<_> = hosts.iter().filter(may_serve).collect();
        let Some(target_host) = self.rng.pick(&serving).copied() else {
            return;
        };
        let groups = target_host
            .cluster()
            .map(|view| view.groups)
            .unwrap_or_default();
        let Some(group) = self.rng.pick(&groups).map(|view| view.group.clone()) else {
            return;
        };

        let outcome = Arc::new(Mutex::new(ChangeOutcome::Awaited));
        let slot = outcome.clone();
        let spawned = target_host.spawn(move |store| async move {
            let target = BrokerId(target);
            let new = BrokerId(new_broker.unwrap_or_default());
            let address = peer(new.0).address;
            let command = match change {
                AdminOp::TransferLeader => ClusterChange::TransferLeader { group, to: target },
                AdminOp::Add => ClusterChange::AddBroker {
                    broker: new,
                    peer: address,
                },
                AdminOp::Remove => ClusterChange::RemoveBroker(target),
                AdminOp::Decommission => ClusterChange::DecommissionBroker(target),
                AdminOp::Replace => ClusterChange::ReplaceBroker {
                    dead: target,
                    broker: new,
                    peer: address,
                },
            };
            let has_succeeded = store.cluster().change(command).await.is_ok();
            *slot.lock() = if has_succeeded {
                ChangeOutcome::Succeeded
            } else {
                ChangeOutcome::Failed
            };
        });

        if spawned {
            if change == AdminOp::Decommission {
                self.has_decommissioned = true;
            }
            self.last_id = new_broker.unwrap_or(self.last_id);
            if change == AdminOp::Replace {
                self.replaced_by_new.insert(self.last_id, target);
            }
            self.pending.push(PendingChange {
                outcome,
                new_broker,
            });
        }
    }

    /// Processes the brokers' responses to requests to change the cluster. If a broker was added, its host is started.
    ///
    /// # Errors
    /// When a host cannot be started.
    pub fn step(&mut self, sim: &SimContext, hosts: &mut Vec<SimHost>) -> std::io::Result<()> {
        for change in std::mem::take(&mut self.pending) {
            let outcome = *change.outcome.lock();
            match outcome {
                ChangeOutcome::Awaited if Arc::strong_count(&change.outcome) > 1 => {
                    self.pending.push(change)
                }
                ChangeOutcome::Succeeded => {
                    self.succeeded += 1;
                    if let Some(id) = change.new_broker {
                        start_new_host(id, sim, hosts)?;
                    }
                }
                ChangeOutcome::Awaited | ChangeOutcome::Failed => {}
            }
        }
        Ok(())
    }

    /// Cleans up after membership changes. Drops the host of a removed broker, once the broker is no longer a voter,
    /// and has stopped or cannot learn of its removal. Restarts any host that was stopped for a replacement that did
    /// not happen, and any member that knows no other member. Returns a description of the work that is still pending,
    /// if there is any.
    ///
    /// # Errors
    /// When a host cannot be started.
    pub fn clean_up(&self, hosts: &mut Vec<SimHost>) -> std::io::Result<Option<String>> {
        let retired = |target: &SimHost, hosts: &[SimHost]| {
            let is_retired =
                |host: &SimHost| host.with_node(|n| n.store().is_removed(BrokerId(target.id)));
            hosts.iter().any(|host| is_retired(host) == Some(true))
        };
        let removed: Vec<_> = hosts
            .iter()
            .filter(|host| retired(host, hosts))
            .map(|host| host.id)
            .collect();
        let is_removed = |host: &SimHost| removed.contains(&host.id);

        let members: Vec<_> = hosts
            .iter()
            .filter(|host| !is_removed(host))
            .map(|host| host.id)
            .collect();

        // A broker learns of its removal from a member. If all members that it knows have left since, nobody can tell
        // it, and the operator has to stop it.
        let ended: Vec<_> = hosts
            .iter()
            .filter(|host| is_removed(host) && (!host.is_up() || knows_none_of(host, &members)))
            .map(|host| host.id)
            .collect();

        // The brokers' views of the cluster are built only when they are needed. Building them in every tick took a
        // fifth of the simulation's running time.
        if !ended.is_empty() {
            let views: Vec<_> = hosts.iter().filter_map(SimHost::cluster).collect();
            hosts.retain(|host| !ended.contains(&host.id) || is_needed(host.id, &views));
        }

        // A member in that state refuses the messages of all others. Its error tells the operator to do this.
        for host in hosts.iter_mut().filter(|host| !is_removed(host)) {
            if members.len() > 1 && knows_none_of(host, &members) {
                host.crash(CrashKind::Kill);
                host.peers = members.iter().copied().map(peer).collect();
                host.start()?;
            }
        }

        if self.is_pending() {
            return Ok(Some("responses to requested changes".to_owned()));
        }

        // A decommissioning may have removed the broker instead. Groups may then depend on it until it stops by itself.
        let replaced: Vec<_> = hosts
            .iter()
            .filter(|host| host.is_decommissioned && is_removed(host))
            .map(|host| host.id)
            .filter(|id| self.has_successor(*id, hosts))
            .collect();
        for host in hosts
            .iter_mut()
            .filter(|host| host.is_decommissioned && !replaced.contains(&host.id))
        {
            host.is_decommissioned = false;
            host.start()?;
        }

        // Every broker is asked, because one that has just started may have old metadata.
        if self.has_decommissioned
            && let Some(broker) = hosts
                .iter()
                .filter_map(SimHost::cluster)
                .flat_map(|view| view.brokers)
                .find(|broker| broker.decommissioning)
        {
            return Ok(Some(format!("broker {} to be decommissioned", broker.id)));
        }

        let remaining = hosts.iter().find(|host| is_removed(host));
        Ok(remaining.map(|host| {
            format!(
                "broker {}, which was removed, to stop being a voter",
                host.id
            )
        }))
    }

    /// Whether the cluster has accepted a new broker in place of `id`.
    fn has_successor(&self, id: u64, hosts: &[SimHost]) -> bool {
        let is_known = |new: u64, host: &SimHost| {
            let is_listed = |view: ClusterView| view.brokers.iter().any(|broker| broker.id == new);
            host.cluster().is_some_and(is_listed)
                || host.with_node(|node| node.store().is_removed(BrokerId(new))) == Some(true)
        };
        self.replaced_by_new
            .iter()
            .filter(|(_, replaced)| **replaced == id)
            .any(|(new, _)| hosts.iter().any(|host| is_known(*new, host)))
    }
}

/// Starts the host of a broker that was added to the cluster.
pub fn start_new_host(id: u64, sim: &SimContext, hosts: &mut Vec<SimHost>) -> std::io::Result<()> {
    let peers = hosts.iter().map(|host| host.id).chain([id]).map(peer);
    let mut host = SimHost::new(sim.clone(), id, peers.collect());
    for other in hosts.iter() {
        sim.net.set_link(id, other.id, Link::default());
        sim.net.set_link(other.id, id, Link::default());
    }
    host.start()?;
    hosts.push(host);
    Ok(())
}

/// Whether a broker that serves clients has none of the other `members` in its `--peers` or in its metadata.
fn knows_none_of(host: &SimHost, members: &[u64]) -> bool {
    let is_other_member = |id| id != host.id && members.contains(&id);
    if host.peers.iter().any(|peer| is_other_member(peer.id.0)) {
        return false;
    }

    host.cluster()
        .is_some_and(|view| !view.brokers.iter().any(|broker| is_other_member(broker.id)))
}

/// Whether the broker `id` may still be a voter in any Raft group. Returns false only if one of the `views` knows the
/// leader of every group, and lists `id` as a voter in no group.
fn is_needed(id: u64, views: &[ClusterView]) -> bool {
    let runs_without_it = |view: &ClusterView| {
        view.groups
            .iter()
            .all(|group| !group.replicas.is_empty() && !group.voters.contains(&id))
    };
    !views.iter().any(runs_without_it)
}
