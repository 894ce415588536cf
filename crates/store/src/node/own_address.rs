//! Finds this broker's own address in `--peers`, and checks that the flag is given when it is needed.

use aklight_common::BrokerId;

use super::NodeError;
use crate::config::StoreConfig;
use crate::replication::Peer;

/// Returns an error if `--peers` is missing although the cluster has other brokers.
pub(super) fn require_peers(
    config: &StoreConfig,
    members: impl IntoIterator<Item = BrokerId>,
) -> Result<(), NodeError> {
    let others = members.into_iter().filter(|id| *id != config.broker);
    let others: Vec<_> = others.map(|id| id.to_string()).collect();
    if others.is_empty() || !config.peers.is_empty() {
        return Ok(());
    }
    Err(NodeError::NoPeers { broker: config.broker.0, others: others.join(", ") })
}

pub(super) fn own_address(peers: &[Peer], me: BrokerId) -> String {
    let own = peers.iter().find(|peer| peer.id == me);
    own.map(|peer| peer.address.clone()).unwrap_or_default()
}
