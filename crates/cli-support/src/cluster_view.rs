//! Formats the state of a cluster (`GET /cluster`) as tables, and lists the changes between two states.
//! This module does no I/O.

use aklight_protocol::api::{BrokerView, ClusterView, RaftGroupView};

use crate::output::printable;

/// A replica is reported as caught up when its lag behind the leader falls below this number of log entries. Smaller
/// lags are ignored, because they are normal under load.
const LAG_THRESHOLD: u64 = 1_000;

/// Returns the header and the rows of the table of members.
pub fn brokers_table(view: &ClusterView) -> (Vec<String>, Vec<Vec<String>>) {
    let header = ["BROKER", "ADDRESS", "STATE", "ROLE", "FAULT"].map(str::to_owned).to_vec();
    let row = |broker: &BrokerView| {
        vec![
            broker.id.to_string(),
            printable(broker.address.as_bytes()),
            broker.state.as_str().to_owned(),
            if broker.voter { "voter" } else { "learner" }.to_owned(),
            broker.fault.as_deref().map_or_else(|| "-".to_owned(), |f| printable(f.as_bytes())),
        ]
    };
    (header, view.brokers.iter().map(row).collect())
}

/// Returns the header and the rows of a table with one row for each Raft group, and one column for the replica lag of
/// each broker.
pub fn groups_table(view: &ClusterView) -> (Vec<String>, Vec<Vec<String>>) {
    let mut header = ["GROUP", "LEADER", "TERM", "COMMITTED"].map(str::to_owned).to_vec();
    header.extend(view.brokers.iter().map(|broker| format!("LAG OF {}", broker.id)));
    let row = |group: &RaftGroupView| {
        let leader = group.leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
        let mut cells = vec![printable(group.group.as_bytes()), leader];
        cells.extend([group.term.to_string(), group.committed.unwrap_or_default().to_string()]);
        cells.extend(view.brokers.iter().map(|broker| lag_cell(group, broker.id)));
        cells
    };
    (header, view.groups.iter().map(row).collect())
}

/// Returns the changes since the state `before`, one sentence for each.
pub fn changes_since(view: &ClusterView, before: &ClusterView) -> Vec<String> {
    let mut changes = Vec::new();
    for broker in &view.brokers {
        match before.brokers.iter().find(|previous| previous.id == broker.id) {
            Some(previous) => changes.extend(broker_changes(broker, previous)),
            None => changes.push(format!("broker {} has joined", broker.id)),
        }
    }
    for previous in &before.brokers {
        if view.brokers.iter().all(|broker| broker.id != previous.id) {
            changes.push(format!("broker {} has left", previous.id));
        }
    }
    for group in &view.groups {
        if let Some(previous) = before.groups.iter().find(|previous| previous.group == group.group)
        {
            changes.extend(group_changes(group, previous));
        }
    }
    changes.iter().map(|change| printable(change.as_bytes())).collect()
}

fn broker_changes(broker: &BrokerView, before: &BrokerView) -> Vec<String> {
    let id = broker.id;
    let mut changes = Vec::new();
    if broker.state != before.state {
        changes.push(format!("broker {id} is {}", broker.state.as_str()));
    }
    if broker.voter && !before.voter {
        changes.push(format!("broker {id} is now a voter"));
    }
    match (&broker.fault, &before.fault) {
        (fault, previous) if fault == previous => {}
        (Some(fault), _) => changes.push(format!("broker {id} has the fault: {fault}")),
        (None, _) => changes.push(format!("broker {id} has no fault any more")),
    }
    changes
}

fn lag_cell(group: &RaftGroupView, broker: u64) -> String {
    let learner_suffix = if group.learners.contains(&broker) { " (learner)" } else { "" };
    if group.leader == Some(broker) {
        return "leader".to_owned();
    }
    match group.replicas.iter().find(|replica| replica.broker == broker) {
        Some(replica) => format!("{}{learner_suffix}", replica.lag),
        None if group.voters.contains(&broker) || !learner_suffix.is_empty() => {
            format!("?{learner_suffix}")
        }
        None => "-".to_owned(),
    }
}

fn group_changes(group: &RaftGroupView, before: &RaftGroupView) -> Vec<String> {
    let mut changes = Vec::new();
    let (name, term) = (&group.group, group.term);
    match (group.leader, before.leader) {
        (Some(leader), previous) if previous != Some(leader) => {
            let after = previous.map(|id| format!(", after broker {id}")).unwrap_or_default();
            changes.push(format!("{name}: broker {leader} was elected in term {term}{after}"));
        }
        (Some(leader), _) if term != before.term => {
            changes.push(format!("{name}: broker {leader} was elected again, in term {term}"));
        }
        (None, Some(previous)) => {
            changes.push(format!("{name}: no leader, after broker {previous}"));
        }
        _ => {}
    }
    for replica in &group.replicas {
        let previous = before.replicas.iter().find(|previous| previous.broker == replica.broker);
        if replica.lag < LAG_THRESHOLD
            && previous.is_some_and(|previous| previous.lag >= LAG_THRESHOLD)
        {
            changes.push(format!("{name}: broker {} has caught up", replica.broker));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn three_brokers(leader: Option<u64>, term: u64, lag: u64, second_state: &str) -> ClusterView {
        let view = json!({
            "cluster": "c", "answered_by": 1, "version": "9", "later": true,
            "brokers": [
                { "id": 1, "address": "a:7000", "state": "alive", "voter": true, "fault": null },
                { "id": 2, "address": "b:7000", "state": second_state, "voter": true, "fault": "slow 100" },
                { "id": 3, "address": "c:7000", "state": "alive", "voter": false },
            ],
            "groups": [{
                "group": "partition 0", "leader": leader, "term": term, "voters": [1, 2],
                "learners": [3], "committed": 40,
                "replicas": [{ "broker": 1, "last": 40, "behind": 0 },
                             { "broker": 3, "last": 0, "behind": lag }],
            }],
        });
        serde_json::from_value(view).expect("a view")
    }

    #[test]
    fn tables_show_leaders_lag_and_unknown_values() {
        let (header, rows) = groups_table(&three_brokers(Some(1), 7, 12, "dead"));
        assert_eq!(header[4..], ["LAG OF 1", "LAG OF 2", "LAG OF 3"]);
        assert_eq!(rows, [["partition 0", "1", "7", "40", "leader", "?", "12 (learner)"]]);
        let (_, rows) = brokers_table(&three_brokers(None, 7, 12, "dead"));
        assert_eq!(rows[1], ["2", "b:7000", "dead", "voter", "slow 100"]);
        assert_eq!(rows[2], ["3", "c:7000", "alive", "learner", "-"]);
    }

    #[test]
    fn elections_and_catch_ups_are_reported() {
        let before = three_brokers(Some(1), 7, 5_000, "alive");
        assert!(changes_since(&before, &before).is_empty());
        let leaderless = three_brokers(None, 8, 5_000, "dead");
        assert_eq!(
            changes_since(&leaderless, &before),
            ["broker 2 is dead", "partition 0: no leader, after broker 1"]
        );
        assert_eq!(
            changes_since(&three_brokers(Some(3), 9, 4, "dead"), &leaderless),
            ["partition 0: broker 3 was elected in term 9", "partition 0: broker 3 has caught up"]
        );
        assert_eq!(
            changes_since(&three_brokers(Some(1), 9, 5_000, "alive"), &before),
            ["partition 0: broker 1 was elected again, in term 9"]
        );
    }

    #[test]
    fn membership_changes_are_reported() {
        let all = three_brokers(Some(1), 7, 0, "alive");
        let mut two = all.clone();
        two.brokers.pop();
        assert_eq!(changes_since(&all, &two), ["broker 3 has joined"]);
        assert_eq!(changes_since(&two, &all), ["broker 3 has left"]);
    }
}
