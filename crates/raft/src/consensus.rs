//! The component that decides the order of a Raft group's entries: this broker by itself if it has the only replica, or
//! else openraft.

use std::io;
use std::sync::Arc;

use aklight_common::boxed;
use openraft::{Config, Raft, SnapshotPolicy};

use crate::election_timeout::ElectionTimeout;
use crate::log_store::LogStore;
use crate::network::RaftClientFactory;
use crate::peers::Peers;
use crate::single_replica::SingleReplica;
use crate::state_machine::StateMachineAdapter;
use crate::term_validator::TermValidator;
use crate::transport::GroupId;
use crate::types::RaftTypes;

/// The component that decides the order of a Raft group's entries.
#[derive(Clone)]
pub(crate) enum Consensus {
    /// This broker has the only replica of the log, and orders the entries by itself.
    Single(Arc<SingleReplica>),
    Raft(Raft<RaftTypes, StateMachineAdapter>),
}

/// Starts an election with this broker as the candidate.
pub(crate) async fn elect(raft: &Raft<RaftTypes, StateMachineAdapter>) -> io::Result<()> {
    raft.trigger().elect(false).await.map_err(io::Error::other)
}

/// Starts openraft with the entries that the log holds.
#[boxed]
pub(crate) async fn start_raft(
    id: GroupId,
    peers: &Arc<Peers>,
    store: LogStore,
    state: &StateMachineAdapter,
    terms: &Arc<TermValidator>,
    is_electable: bool,
) -> io::Result<Raft<RaftTypes, StateMachineAdapter>> {
    let network = RaftClientFactory {
        peers: peers.clone(),
        group: id,
        terms: terms.clone(),
    };
    let config = Arc::new(Config {
        enable_elect: is_electable,
        ..raft_config(id, peers.election_timeout())?
    });
    Raft::new(peers.me().0, config, network, store, state.clone())
        .await
        .map_err(io::Error::other)
}

/// Returns the configuration of openraft. Each message from the leader renews its lease on a follower for
/// `election_timeout_max`. When the lease expires, the follower waits for a random election timeout and campaigns.
/// A follower grants no vote during the lease, so an election needs an expired lease on a majority.
fn raft_config(id: GroupId, timeout: ElectionTimeout) -> io::Result<Config> {
    let heartbeat_ms = timeout.heartbeat_interval().as_millis() as u64;
    Config {
        cluster_name: id.to_string(),
        heartbeat_interval: heartbeat_ms,
        heartbeat_min_interval: Some(heartbeat_ms * 4 / 5),
        election_timeout_min: timeout.shortest().as_millis() as u64,
        election_timeout_max: timeout.lease().as_millis() as u64,
        enable_pre_vote: Some(true),
        // A restarted leader waits for the election timeout like any follower. Otherwise it would campaign at once and
        // without a pre-vote, and its higher term could depose the leader that has replaced it.
        enable_leader_restore: Some(false),
        max_payload_entries: 64,
        max_append_entries: Some(256),
        // openraft makes no snapshots by itself. Retention decides when to purge entries, and requests a snapshot
        // first.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        ..Config::default()
    }
    .validate()
    .map_err(io::Error::other)
}
