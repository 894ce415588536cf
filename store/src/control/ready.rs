//! Checks whether a broker can serve clients, for its health check.

use aklight_common::BrokerId;

use crate::store::Store;

/// Returns the reasons why this broker cannot serve clients as it should, one sentence each; empty if it can.
#[must_use]
pub fn obstacles(store: &Store) -> Vec<String> {
    if store.is_removed(store.broker) {
        let text = "this broker was removed from the cluster, and stops when no group needs it";
        return vec![text.to_owned()];
    }
    let partitions = store.partitions.iter().filter_map(|partition| {
        let status = partition.status();
        // If a leader died and no majority can elect another, `status.leader` still names the dead broker.
        let is_led = status.leader.is_some_and(|leader| store.pulse.is_alive(leader));
        let why = status.failed.or_else(|| (!is_led).then(|| "no broker leads it".to_owned()))?;
        Some(format!("partition {}: {why}", partition.id))
    });
    let mut obstacles: Vec<_> = partitions.collect();
    // A leader keeps its role even if its followers have died. So having a leader is not enough: a majority of the
    // voters must be alive.
    let is_deserted = store.pulse.own().groups.iter().any(|group| {
        let alive = group.voters.iter().filter(|id| store.pulse.is_alive(BrokerId(**id)));
        !group.voters.is_empty() && 2 * alive.count() <= group.voters.len()
    });
    if is_deserted {
        let text = "no majority of the brokers is alive: records cannot be stored";
        obstacles.push(text.to_owned());
    }
    obstacles
}
