//! Changes that users request of a cluster: add, remove or replace a broker, transfer leadership, or inject a fault.
//!
//! Any broker accepts these requests. It first waits until it has applied all committed metadata. If the change cannot
//! be made safely, the broker refuses it and gives the reason. Otherwise it writes a command to the metadata, and the
//! leaders of the Raft groups carry the command out (see `reconciler.rs`). If the result can be observed, the broker
//! replies only when the change is complete.
//!
//! Invariants: a broker id is never used for two disks; a change never leaves a cluster without a majority of live
//! brokers; requests are idempotent.
//!
//! Authorization is not done here: every request comes through the store handle, which checks permissions.

use std::fmt;
use std::time::Duration;

use aklight_cluster::metadata::{BrokerInfo, MemberStatus, MetadataCommand};
use aklight_cluster::{
    FAULT_DELAY_MS_MAX, FaultResponse, GroupStatus, InjectedFault, TransferLeaderRequest,
    from_json, to_json,
};
use aklight_common::{BrokerId, PartitionId};
use aklight_partition::StoreError;
use aklight_partition::streams::{Assignment, Liveness};
use aklight_raft::{GroupId, RpcKind};
use tokio::time::{sleep, timeout};

use super::consumer_positions::delete_consumer;
use super::placement::placement_brokers;
use super::quorum::{check_quorum_without, is_reachable};
use super::replica_changes::format_ids;
use crate::store::Store;

/// How long a request waits for its change to be carried out. The time is long enough for several elections. It also
/// allows for a change that takes several steps, because the reconciler carries out one step per second.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request to change the cluster waits for this broker to have the newest metadata. The broker needs that
/// metadata to decide whether the change is safe.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for another broker's reply.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the chosen broker to become the leader before the transfer is requested again. The
/// retry is needed because a request can fail: another broker may have become the leader in the meantime, or
/// the chosen broker may not have all entries yet.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The interval between checks whether a change is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum length of `HOST:PORT`. A name in the DNS has at most 253 bytes.
const ADDRESS_BYTES_MAX: usize = 260;

type ChangeResult = Result<String, StoreError>;

/// A change of the cluster that a user requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterChange {
    /// Expect a new broker at the address `peer`. It becomes a member when it is first started.
    AddBroker {
        /// The id of the new broker. It must never have been used before.
        broker: BrokerId,
        /// The broker's address for other brokers, as `HOST:PORT`.
        peer: String,
    },
    /// Permanently remove a broker from the cluster.
    RemoveBroker(BrokerId),
    /// Move all replicas away from a broker, and then remove it.
    DecommissionBroker(BrokerId),
    /// Stop moving the replicas away from a broker.
    CancelDecommission(BrokerId),
    /// Replace a lost broker with a new one.
    ReplaceBroker {
        /// The lost broker.
        dead: BrokerId,
        /// The id of the new broker. It must never have been used before.
        broker: BrokerId,
        /// The address at which other brokers reach the new broker, as `HOST:PORT`.
        peer: String,
    },
    /// Make a broker the leader of a Raft group (a partition or the metadata). It also becomes the preferred leader,
    /// which gets the leadership back whenever it can lead.
    TransferLeader {
        /// The name of the Raft group: `metadata`, or `partition` and its number.
        group: String,
        /// The new leader.
        to: BrokerId,
    },
    /// Inject a fault into a broker, or clear it.
    InjectFault {
        /// The broker.
        broker: BrokerId,
        /// The fault: `dead`, `isolate` or `slow`. The value `alive` ends the current fault.
        fault: String,
        /// The delay of each message in milliseconds, if the fault is `slow`.
        ms: Option<u64>,
    },
    /// Delete the positions of a persistent consumer.
    DeleteConsumer(String),
}

impl fmt::Display for ClusterChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddBroker { broker, peer } => write!(f, "add broker {broker} at {peer:?}"),
            Self::RemoveBroker(broker) => write!(f, "remove broker {broker}"),
            Self::DecommissionBroker(broker) => write!(f, "decommission broker {broker}"),
            Self::CancelDecommission(broker) => {
                write!(f, "cancel the decommissioning of broker {broker}")
            }
            Self::ReplaceBroker { dead, broker, peer } => {
                write!(f, "replace broker {dead} by broker {broker} at {peer:?}")
            }
            Self::TransferLeader { group, to } => write!(f, "let broker {to} lead {group:?}"),
            Self::InjectFault { broker, fault, .. } => {
                write!(f, "set the fault of broker {broker} to {fault:?}")
            }
            Self::DeleteConsumer(id) => write!(f, "forget the consumer {id:?}"),
        }
    }
}

/// Changes the cluster as a user requests. Returns what was done, as a sentence.
///
/// # Errors
/// When the change is invalid, is not allowed now, or is not complete in time.
pub async fn apply_change(store: &Store, change: ClusterChange) -> ChangeResult {
    match change {
        ClusterChange::AddBroker { broker, peer } => add(store, broker, &peer).await,
        ClusterChange::RemoveBroker(broker) => remove(store, broker).await,
        ClusterChange::DecommissionBroker(broker) => decommission(store, broker).await,
        ClusterChange::CancelDecommission(broker) => cancel_decommission(store, broker).await,
        ClusterChange::ReplaceBroker { dead, broker, peer } => {
            replace(store, dead, broker, &peer).await
        }
        ClusterChange::TransferLeader { group, to } => transfer_leader(store, &group, to).await,
        ClusterChange::InjectFault {
            broker,
            fault: name,
            ms,
        } => inject_fault(store, broker, &name, ms).await,
        ClusterChange::DeleteConsumer(id) => delete_consumer(store, &id).await,
    }
}

/// Registers a new broker. It becomes a member when it is first started.
///
/// # Errors
/// When its id or address cannot be used, or no majority replies.
async fn add(store: &Store, broker: BrokerId, peer: &str) -> ChangeResult {
    let hint = register_broker(store, broker, peer, None).await?;
    Ok(format!("broker {broker} is expected at {peer}. {hint}"))
}

/// Permanently removes a broker from the cluster.
///
/// # Errors
/// When too few brokers would be left, or no majority replies.
async fn remove(store: &Store, broker: BrokerId) -> ChangeResult {
    metadata_barrier(store).await?;
    if store.is_removed(broker) {
        // The broker was removed by an earlier request. Wait until the removal is complete.
        remove_and_wait(store, broker).await?;
        return Ok(removed_message(broker));
    }

    let info = find_broker(store, broker)?;
    if broker == store.broker {
        return Err(StoreError::Refused(format!(
            "broker {broker} cannot remove itself: send this request to another broker of the cluster"
        )));
    }

    if !info.incarnation.is_empty() {
        check_replication_factors(store, broker)?;
        check_quorum_without(store, broker)
            .await
            .map_err(StoreError::Refused)?;
    }
    remove_and_wait(store, broker).await?;
    Ok(removed_message(broker))
}

/// Refuses to give up a broker if the others are too few for the replication factor of a stream.
fn check_replication_factors(store: &Store, without: BrokerId) -> Result<(), StoreError> {
    let state = store.metadata.state();
    let streams = store.partitions.streams();
    let members = state.members().into_iter().map(BrokerId);
    let remaining = members
        .filter(|id| *id != without && !state.is_decommissioning(*id))
        .count();
    if remaining == 0 {
        return Err(StoreError::Refused(format!(
            "broker {without} is the last broker of its cluster: no broker would be left"
        )));
    }

    for stream in streams.iter() {
        let replicas = stream.replication_factor(remaining);
        if replicas > remaining {
            let name = &stream.name;
            return Err(StoreError::Refused(format!(
                "the stream {name} has {replicas} replicas, and only {remaining} brokers would be left: add a broker first, or run `aklight stream set {name} --replicas {remaining}`"
            )));
        }
    }
    Ok(())
}

/// Begins moving all replicas away from a broker. The leader of the metadata removes it when it has none.
///
/// # Errors
/// When the other brokers are too few, or no majority replies.
async fn decommission(store: &Store, broker: BrokerId) -> ChangeResult {
    metadata_barrier(store).await?;
    if store.is_removed(broker) {
        remove_and_wait(store, broker).await?;
        return Ok(removed_message(broker));
    }
    check_joined(store, broker)?;
    check_replication_factors(store, broker)?;
    check_replicas_movable(store, broker)?;

    let command = MetadataCommand::SetDecommissioning {
        broker: broker.0,
        is_decommissioning: true,
    };
    store.metadata.write(&command).await?;
    Ok(format!(
        "the replicas of broker {broker} are being moved to other brokers, and it is then removed"
    ))
}

/// Stops moving the replicas away from a broker.
///
/// # Errors
/// When the broker is not being decommissioned, or no majority replies.
async fn cancel_decommission(store: &Store, broker: BrokerId) -> ChangeResult {
    metadata_barrier(store).await?;
    check_joined(store, broker)?;
    if !store.metadata.state().is_decommissioning(broker) {
        return Err(StoreError::Refused(format!(
            "broker {broker} is not being decommissioned"
        )));
    }

    let command = MetadataCommand::SetDecommissioning {
        broker: broker.0,
        is_decommissioning: false,
    };
    store.metadata.write(&command).await?;
    find_broker(store, broker)?;
    Ok(format!(
        "broker {broker} stays in the cluster, and gets replicas again"
    ))
}

fn check_joined(store: &Store, broker: BrokerId) -> Result<(), StoreError> {
    if find_broker(store, broker)?.incarnation.is_empty() {
        return Err(StoreError::Refused(format!(
            "broker {broker} has not joined yet: remove it instead"
        )));
    }
    Ok(())
}

/// Checks that each partition with a replica on `broker` has a majority of live brokers, which a move needs.
fn check_replicas_movable(store: &Store, broker: BrokerId) -> Result<(), StoreError> {
    let brokers = placement_brokers(store);
    let streams = store.partitions.streams();
    let is_alive = |id: &u64| {
        brokers
            .get(id)
            .is_some_and(|member| member.liveness == Liveness::Alive)
    };
    let has_no_majority = |assignment: &Assignment| {
        let alive = assignment.replicas.iter().filter(|id| is_alive(id)).count();
        2 * alive <= assignment.replicas.len()
    };
    if let Some(partition) = streams.assignments().find(|partition| {
        partition.assignment.replicas.contains(&broker.0) && has_no_majority(partition.assignment)
    }) {
        return Err(StoreError::Refused(format!(
            "partition {} cannot be moved, because no majority of its brokers {} is alive: start them, or delete the stream {}",
            partition.id,
            format_ids(&partition.assignment.replicas),
            partition.stream.name
        )));
    }
    Ok(())
}

fn removed_message(broker: BrokerId) -> String {
    format!(
        "broker {broker} is removed, and its id is never reused. If it is still running, it stops by itself. Its --data-dir is no longer needed"
    )
}

/// Replaces a lost broker with a new one.
///
/// # Errors
/// Fails in the same cases as [`add`] and [`remove`], and when the broker to be replaced is alive.
async fn replace(store: &Store, dead: BrokerId, broker: BrokerId, peer: &str) -> ChangeResult {
    if dead == broker {
        return Err(StoreError::Invalid(format!(
            "broker {dead} cannot replace itself: give the new broker an id that was never used"
        )));
    }

    metadata_barrier(store).await?;
    let is_already_replaced =
        store.is_removed(dead) && member_status(store, broker) == MemberStatus::Expected;
    if !is_already_replaced {
        find_broker(store, dead)?;
        if is_reachable(store, dead).await {
            return Err(StoreError::Refused(format!(
                "broker {dead} is alive: stop it first, or keep it until the new one has caught up (cluster add {broker}@{peer}, then cluster remove {dead})"
            )));
        }
        check_quorum_without(store, dead)
            .await
            .map_err(StoreError::Refused)?;
    }

    let hint = register_broker(store, broker, peer, Some(dead)).await?;
    remove_and_wait(store, dead).await?;
    Ok(format!(
        "broker {dead} is removed, and broker {broker} is expected at {peer}. {hint}"
    ))
}

/// Makes a broker the leader of a Raft group. The broker also becomes the group's preferred leader: if it loses the
/// leadership, it gets it back as soon as it can lead again.
///
/// # Errors
/// When the broker cannot be the group's leader, or does not become the leader in time.
async fn transfer_leader(store: &Store, group: &str, to: BrokerId) -> ChangeResult {
    let id = parse_group(store, group)?;
    metadata_barrier(store).await?;
    find_broker(store, to)?;
    let status = store.failure_detector.group(id);
    if !status.voters.contains(&to.0) {
        return Err(StoreError::Refused(format!(
            "broker {to} has no vote in {id} and cannot lead it; the brokers with a vote are {}",
            format_ids(&status.voters)
        )));
    }
    if !store.failure_detector.is_alive(to) {
        return Err(StoreError::Refused(format!(
            "broker {to} is unreachable and cannot lead {id} now: start it, or choose another"
        )));
    }

    let prefer = MetadataCommand::SetPreferredLeader {
        group: id.number(),
        broker: to.0,
    };
    store.metadata.write(&prefer).await?;
    store.events.info(
        "control",
        format!("{id}: broker {to} is now the preferred leader"),
    );

    let transferred = async {
        while !wait_for_leadership(store, id, to, Duration::ZERO).await {
            if let Err(error) = request_transfer(store, id, to).await {
                tracing::warn!(group = %id, %to, %error, "the leadership is not transferred yet");
            }
            if wait_for_leadership(store, id, to, TRANSFER_RETRY_INTERVAL).await {
                break;
            }
        }
    };
    timeout(CHANGE_TIMEOUT, transferred).await.map_err(|_| {
        StoreError::Unavailable(format!(
            "broker {to} does not lead {id} yet; the request is stored, and the broker becomes the leader when it has caught up"
        ))
    })?;
    Ok(format!("broker {to} leads {id}"))
}

/// Injects a fault into a broker, or clears it: `dead`, `alive`, `isolate`, `slow`.
///
/// # Errors
/// When that broker does not allow faults, or cannot be reached.
async fn inject_fault(
    store: &Store,
    broker: BrokerId,
    fault: &str,
    ms: Option<u64>,
) -> ChangeResult {
    let fault = parse_fault(fault, ms)?;
    if broker == store.broker {
        if !store.faults.is_enabled() {
            return Err(faults_disabled_error(broker));
        }
        store.faults.set(fault);
    } else {
        find_broker(store, broker)?;
        let body = to_json(&fault).map_err(|error| StoreError::Invalid(error.to_string()))?;
        let call = store
            .peers
            .call(broker, GroupId::Metadata, RpcKind::Fault, body, RPC_TIMEOUT);
        let response = call
            .await
            .and_then(|body| from_json::<FaultResponse>(&body));
        match response {
            Ok(FaultResponse::Applied) => {}
            Ok(FaultResponse::Disabled) => return Err(faults_disabled_error(broker)),
            Err(error) => {
                return Err(StoreError::Unavailable(format!(
                    "broker {broker} {error}: send the request to that broker's own HTTP port"
                )));
            }
        }
    }

    let text = match fault {
        Some(fault) => format!("fault injected on broker {broker}: {fault}"),
        None => format!("fault cleared on broker {broker}"),
    };
    store.events.warn("fault", text.clone());
    Ok(text)
}

/// Waits until this broker has applied all committed metadata.
async fn metadata_barrier(store: &Store) -> Result<(), StoreError> {
    let result = store.metadata.group().barrier(BARRIER_TIMEOUT).await;
    result.map_err(|error| {
        StoreError::Unavailable(format!(
            "the cluster's metadata cannot be read now ({error}): check that a majority of the brokers is running"
        ))
    })
}

fn member_status(store: &Store, broker: BrokerId) -> MemberStatus {
    store.metadata.state().member_status(broker, "")
}

/// Returns what the metadata holds about a broker, or an error if the broker is not in the cluster.
fn find_broker(store: &Store, broker: BrokerId) -> Result<BrokerInfo, StoreError> {
    let mut brokers = store.metadata.state().brokers();
    let ids: Vec<_> = brokers.keys().map(|id| id.0).collect();
    brokers.remove(&broker).ok_or_else(|| {
        let what = match member_status(store, broker) {
            MemberStatus::Removed => "was removed from this cluster",
            _ => "does not belong to this cluster",
        };
        StoreError::Refused(format!(
            "broker {broker} {what}; its brokers: {}",
            format_ids(&ids)
        ))
    })
}

/// Registers a broker that will join the cluster. Returns instructions for starting that broker. The call is
/// idempotent.
async fn register_broker(
    store: &Store,
    broker: BrokerId,
    peer: &str,
    replaced: Option<BrokerId>,
) -> ChangeResult {
    validate_new_broker(broker, peer)?;
    metadata_barrier(store).await?;
    let brokers = store.metadata.state().brokers();
    if brokers
        .get(&store.broker)
        .is_none_or(|own| own.peer.is_empty())
    {
        return Err(StoreError::Refused(format!(
            "broker {} was started without --peers, so no other broker can reach it: restart it with --peers {}@HOST:PORT, its own address for other brokers. `aklight serve` cannot have peers: run `aklight broker` with its data",
            store.broker, store.broker
        )));
    }

    check_single_replicas(store)?;
    let refuse = |text: &str| Err(StoreError::Refused(text.to_owned()));
    match member_status(store, broker) {
        MemberStatus::Removed => {
            return refuse(&format!(
                "broker {broker} was removed from this cluster, and its id is never reused: choose an id that was never used"
            ));
        }
        MemberStatus::Unknown => {}
        MemberStatus::Expected if brokers.get(&broker).is_some_and(|info| info.peer == peer) => {}
        MemberStatus::Expected => {
            return refuse(&format!(
                "broker {broker} was already added with another address: remove it (aklight cluster remove {broker}), and choose a new id"
            ));
        }
        MemberStatus::Member | MemberStatus::IncarnationMismatch => {
            return refuse(&format!(
                "broker {broker} already belongs to this cluster: choose an id that was never used"
            ));
        }
        MemberStatus::Undecided => {
            return refuse("the cluster is not created yet: try again later");
        }
    }

    if let Some((other, _)) = brokers
        .iter()
        .find(|(id, info)| **id != broker && info.peer == peer)
    {
        // A new broker may take over the address of a dead broker, but not that of a live broker.
        if store.failure_detector.is_alive(*other) {
            return refuse(&format!(
                "{peer} is the address of broker {other}, which is alive: use another address"
            ));
        }
    }

    let command = MetadataCommand::ExpectBroker {
        broker: broker.0,
        peer: peer.to_owned(),
    };
    store.metadata.write(&command).await?;
    if member_status(store, broker) != MemberStatus::Expected {
        return refuse(&format!(
            "another request has changed broker {broker} at the same time: see cluster status"
        ));
    }

    store
        .events
        .info("control", format!("broker {broker} is expected at {peer}"));
    let mut peer_list: Vec<_> = brokers
        .iter()
        .filter(|(id, info)| **id != broker && Some(**id) != replaced && info.peer != peer)
        .map(|(id, info)| format!("{id}@{}", info.peer))
        .collect();
    peer_list.push(format!("{broker}@{peer}"));
    Ok(format!(
        "Start it now, with an empty --data-dir, its own --listen address, and the other settings of the cluster, such as the secret: aklight broker --node-id {broker} --peers {}",
        peer_list.join(",")
    ))
}

/// Refuses to add a broker while the only replica of a log is corrupt. A broker skips corrupt entries only while it is
/// the only broker. In a larger cluster, it waits for another broker to supply an intact replica of them. The new
/// broker would have no such replica, so the wait would never end.
fn check_single_replicas(store: &Store) -> Result<(), StoreError> {
    for group in store.groups().iter().filter(|group| !group.is_replicated()) {
        let id = group.id();
        if let Some(corruption) = group.log().last_corruption() {
            let advice = match id {
                GroupId::Partition(_) => "wait until retention has deleted the corrupt part",
                GroupId::Metadata => {
                    "stop the broker and move the directory metadata.log away (consumers then start again at the end of the log)"
                }
            };
            return Err(StoreError::Refused(format!(
                "{id} cannot be replicated to a new broker, because {} is corrupt and there is no other replica: restore a backup, or {advice}",
                corruption.segment.display()
            )));
        }
    }
    Ok(())
}

fn validate_new_broker(broker: BrokerId, peer: &str) -> Result<(), StoreError> {
    if broker.0 == 0 {
        return Err(StoreError::Invalid(
            "brokers are numbered from 1".to_owned(),
        ));
    }

    let is_address = peer.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && host
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._[]:".contains(&byte))
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if is_address && peer.len() <= ADDRESS_BYTES_MAX {
        return Ok(());
    }

    Err(StoreError::Invalid(format!(
        "'{}' is not an address: write HOST:PORT, as in broker{broker}:7090",
        peer.escape_debug()
    )))
}

/// Removes a broker and waits until no Raft group depends on it. The leader of each group removes the broker from the
/// group's voters. If the removed broker leads a group itself, it transfers the leadership. A repeated request only
/// waits.
async fn remove_and_wait(store: &Store, broker: BrokerId) -> Result<(), StoreError> {
    if !store.is_removed(broker) {
        store
            .metadata
            .write(&MetadataCommand::RemoveBroker { broker: broker.0 })
            .await?;
        store.events.warn(
            "control",
            format!("broker {broker} is removed from the cluster"),
        );
    }

    let is_member = |status: &GroupStatus| {
        status.leader == Some(broker.0)
            || status.voters.contains(&broker.0)
            || status.learners.contains(&broker.0)
    };
    let removed = async {
        while store.failure_detector.groups().iter().any(is_member) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(CHANGE_TIMEOUT, removed).await.map_err(|_| {
        StoreError::Unavailable(format!(
            "broker {broker} is removed, but some groups still depend on it: if it is running, keep it running until it stops by itself, or until cluster status shows it in no group; repeat this request to wait again"
        ))
    })
}

/// Requests that the leader of a Raft group transfer its leadership to another broker.
async fn request_transfer(store: &Store, id: GroupId, to: BrokerId) -> Result<(), String> {
    let led_group = store
        .groups()
        .into_iter()
        .find(|group| group.id() == id && group.is_leader());
    let leader = store.failure_detector.group(id).leader;
    match (led_group, leader) {
        (Some(group), _) => group
            .transfer_to(to)
            .await
            .map_err(|error| error.to_string()),
        (None, Some(leader)) => {
            let body =
                to_json(&TransferLeaderRequest { to: to.0 }).map_err(|error| error.to_string())?;
            let result = store
                .peers
                .call(
                    BrokerId(leader),
                    id,
                    RpcKind::RequestLeaderTransfer,
                    body,
                    RPC_TIMEOUT,
                )
                .await;
            result.map(drop).map_err(|error| error.to_string())
        }
        (None, None) => Err("the group has no leader".to_owned()),
    }
}

/// Waits until a broker reports that it leads a Raft group. Returns whether it did so in time.
async fn wait_for_leadership(store: &Store, id: GroupId, to: BrokerId, wait: Duration) -> bool {
    let leads = async {
        loop {
            let status = store.failure_detector.group(id);
            if status.is_leader && status.leader == Some(to.0) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(wait, leads).await.is_ok()
}

fn faults_disabled_error(broker: BrokerId) -> StoreError {
    StoreError::Forbidden(format!(
        "fault injection is disabled on broker {broker}: start it with --allow-faults"
    ))
}

fn parse_group(store: &Store, name: &str) -> Result<GroupId, StoreError> {
    let id = match name.strip_prefix("partition ") {
        None => (name == "metadata").then_some(GroupId::Metadata),
        Some(number) => number
            .parse()
            .ok()
            .map(|number| GroupId::Partition(PartitionId(number))),
    };
    match id {
        Some(GroupId::Metadata) => Ok(GroupId::Metadata),
        Some(GroupId::Partition(partition)) if store.partitions.get(partition).is_some() => {
            Ok(GroupId::Partition(partition))
        }
        _ => Err(StoreError::Invalid(format!(
            "there is no group '{}': write metadata, or partition and a number that `aklight cluster` shows",
            name.escape_debug(),
        ))),
    }
}

fn parse_fault(name: &str, ms: Option<u64>) -> Result<Option<InjectedFault>, StoreError> {
    match (name, ms) {
        ("alive", None) => Ok(None),
        ("dead", None) => Ok(Some(InjectedFault::Dead)),
        ("isolate", None) => Ok(Some(InjectedFault::Isolate)),
        ("slow", Some(ms)) if (1..=FAULT_DELAY_MS_MAX).contains(&ms) => {
            Ok(Some(InjectedFault::Slow(ms)))
        }
        ("slow", _) => Err(StoreError::Invalid(format!(
            "slow needs a number of milliseconds from 1 to {FAULT_DELAY_MS_MAX}"
        ))),
        ("alive" | "dead" | "isolate", Some(_)) => Err(StoreError::Invalid(format!(
            "{name} takes no milliseconds: only slow does"
        ))),
        _ => Err(StoreError::Invalid(format!(
            "'{}' is not a fault: write dead, alive, isolate, or slow and a number of milliseconds",
            name.escape_debug()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_faults_are_parsed() {
        let new = |id, peer: &str| validate_new_broker(BrokerId(id), peer).is_ok();
        assert!(new(4, "broker4:7090") && new(4, "10.0.0.4:7090") && new(4, "[::1]:7090"));
        for invalid in [
            "",
            "broker4",
            ":7090",
            "broker4:0",
            "broker4:70900",
            "a b:1",
            "a,2@b:1",
        ] {
            assert!(!new(4, invalid), "{invalid}");
        }

        assert!(!new(0, "broker4:7090"));
        assert_eq!(parse_fault("alive", None), Ok(None));
        assert_eq!(
            parse_fault("slow", Some(100)),
            Ok(Some(InjectedFault::Slow(100)))
        );

        let slow = [None, Some(0), Some(60_001)].map(|ms| ("slow", ms));
        for (name, ms) in slow.into_iter().chain([("dead", Some(1)), ("x", None)]) {
            assert!(parse_fault(name, ms).is_err(), "{name} {ms:?}");
        }
    }
}
