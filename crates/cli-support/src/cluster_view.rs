//! Formats the state of a cluster (`GET /cluster`) as tables, and lists the changes between two states.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use aklight_protocol::api::{BrokerState, BrokerView, ClusterView, RaftGroupView};
use bytesize::ByteSize;

use crate::output::printable;

/// A replica is reported as caught up when its lag behind the leader falls below this number of log entries. Smaller
/// lags are ignored, because they are normal under load.
const LAG_THRESHOLD: u64 = 1_000;

/// The maximum number of Raft groups that get a line of their own, so that the state of a cluster fits on a screen.
const LISTED_GROUPS_MAX: usize = 16;

/// Returns the header and the rows of the table of members.
pub fn brokers_table(view: &ClusterView) -> (Vec<String>, Vec<Vec<String>>) {
    let header = [
        "BROKER", "ADDRESS", "STATE", "ROLE", "RACK", "REPLICAS", "ON DISK", "FAULT",
    ]
    .map(str::to_owned)
    .to_vec();
    let rows = view.brokers.iter().map(|broker| broker_row(view, broker));
    (header, rows.collect())
}

fn broker_row(view: &ClusterView, broker: &BrokerView) -> Vec<String> {
    let role = if broker.decommissioning {
        "decommissioning"
    } else if broker.voter {
        "voter"
    } else {
        "learner"
    };
    let rack = if broker.rack.is_empty() {
        "-".to_owned()
    } else {
        printable(broker.rack.as_bytes())
    };
    let replicas = view
        .groups
        .iter()
        .skip(1)
        .filter(|group| group.voters.contains(&broker.id))
        .count();
    let on_disk = broker
        .disk_bytes
        .map_or_else(|| "-".to_owned(), |bytes| ByteSize(bytes).to_string());
    let fault = broker.fault.as_deref().unwrap_or("-");
    vec![
        broker.id.to_string(),
        printable(broker.address.as_bytes()),
        broker.state.as_str().to_owned(),
        role.to_owned(),
        rack,
        replicas.to_string(),
        on_disk,
        printable(fault),
    ]
}

/// Returns the header and the rows of a table with one row for each Raft group, and one column for the replica lag of
/// each broker. If there are many groups, those without a leader or with a lagging replica get a row first. The others
/// are summarized in one row for each leader, which shows their highest lag.
pub fn groups_table(view: &ClusterView) -> (Vec<String>, Vec<Vec<String>>) {
    let mut header = ["GROUP", "STREAM", "LEADER", "TERM", "COMMITTED"]
        .map(str::to_owned)
        .to_vec();
    header.extend(
        view.brokers
            .iter()
            .map(|broker| format!("LAG OF {}", broker.id)),
    );

    let mut indexes: Vec<usize> = (0..view.groups.len()).collect();
    // The first group is that of the metadata.
    indexes.sort_by_key(|index| *index > 0 && is_healthy(&view.groups[*index]));
    let (listed, summarized) = indexes.split_at_mut(view.groups.len().min(LISTED_GROUPS_MAX));
    listed.sort_unstable();

    let mut rows: Vec<_> = listed
        .iter()
        .map(|index| groups_row(view, &[&view.groups[*index]]))
        .collect();
    let mut by_leader = BTreeMap::<_, Vec<_>>::new();
    for group in summarized.iter().map(|index| &view.groups[*index]) {
        by_leader.entry(group.leader).or_default().push(group);
    }
    rows.extend(by_leader.values().map(|groups| groups_row(view, groups)));
    (header, rows)
}

fn is_healthy(group: &RaftGroupView) -> bool {
    group.leader.is_some()
        && !group.under_replicated
        && group
            .replicas
            .iter()
            .all(|replica| replica.lag < LAG_THRESHOLD)
}

/// Returns a line about the partitions that lack a replica, and one for each partition that is being moved.
pub fn placement_summary(view: &ClusterView) -> Vec<String> {
    let mut moving = view.reassigning();
    let mut lines = Vec::from_iter(view.describe_under_replicated());
    lines.extend(
        moving
            .by_ref()
            .take(LISTED_GROUPS_MAX)
            .map(describe_reassignment),
    );
    if let count @ 1.. = moving.count() {
        lines.push(format!("{count} more partitions are being moved"));
    }

    lines
        .iter()
        .map(|line| printable(line.as_bytes()))
        .collect()
}

fn describe_reassignment(group: &RaftGroupView) -> String {
    let name = &group.group;
    let percent = group.reassignment_percent.unwrap_or_default();
    let brokers: Vec<_> = group.target_replicas.iter().map(u64::to_string).collect();
    format!(
        "{name} is being moved to the brokers {}: {percent} %",
        brokers.join(", ")
    )
}

/// Returns the row of one or more groups that have the same leader.
fn groups_row(view: &ClusterView, groups: &[&RaftGroupView]) -> Vec<String> {
    let first = groups[0];
    let streams: BTreeSet<_> = groups.iter().map(|group| group.stream.as_deref()).collect();
    let stream = match streams.len() {
        1 => printable(first.stream.as_deref().unwrap_or("-").as_bytes()),
        count => format!("{count} streams"),
    };
    let leader = first
        .leader
        .map_or_else(|| "none".to_owned(), |id| id.to_string());

    let mut cells = match groups.len() {
        1 => {
            let committed = first.committed.unwrap_or_default().to_string();
            vec![
                printable(first.group.as_bytes()),
                stream,
                leader,
                first.term.to_string(),
                committed,
            ]
        }
        count => vec![
            format!("{count} more partitions"),
            stream,
            leader,
            "-".into(),
            "-".into(),
        ],
    };
    for broker in &view.brokers {
        let lag = |group: &&RaftGroupView| {
            group
                .replicas
                .iter()
                .find(|replica| replica.broker == broker.id)
                .map(|replica| replica.lag)
        };
        let slowest = groups.iter().copied().max_by_key(lag).unwrap_or(first);
        let cell = lag_cell(slowest, broker.id);

        // The last known lag of a dead broker says nothing about its replica.
        cells.push(if broker.state == BrokerState::Dead && cell != "-" {
            "dead".to_owned()
        } else {
            cell
        });
    }
    cells
}

/// Returns the changes since the state `before`, one sentence for each.
pub fn changes_since(view: &ClusterView, before: &ClusterView) -> Vec<String> {
    let mut changes = Vec::new();
    for broker in &view.brokers {
        let previous = before
            .brokers
            .iter()
            .find(|previous| previous.id == broker.id);
        match previous {
            Some(previous) => changes.extend(broker_changes(broker, previous)),
            None => changes.push(format!("broker {} has joined", broker.id)),
        }
    }

    for previous in &before.brokers {
        if view.brokers.iter().all(|broker| broker.id != previous.id) {
            changes.push(format!("broker {} has left", previous.id));
        }
    }

    let previous: BTreeMap<_, _> = before
        .groups
        .iter()
        .map(|group| (&group.group, group))
        .collect();
    let mut of_groups = view
        .groups
        .iter()
        .filter_map(|group| Some(group_changes(group, previous.get(&group.group)?)))
        .flatten();
    changes.extend(of_groups.by_ref().take(LISTED_GROUPS_MAX));
    match of_groups.count() {
        0 => {}
        count => changes.push(format!("and {count} more changes of partitions")),
    }

    changes
        .iter()
        .map(|change| printable(change.as_bytes()))
        .collect()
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
    let learner_suffix = if group.learners.contains(&broker) {
        " (learner)"
    } else {
        ""
    };
    if group.leader == Some(broker) {
        return "leader".to_owned();
    }

    let replica = group
        .replicas
        .iter()
        .find(|replica| replica.broker == broker);
    match replica {
        Some(replica) => format!("{}{learner_suffix}", replica.lag),
        None if group.voters.contains(&broker) || !learner_suffix.is_empty() => {
            format!("?{learner_suffix}")
        }
        None => "-".to_owned(),
    }
}

fn group_changes(group: &RaftGroupView, before: &RaftGroupView) -> Vec<String> {
    let mut changes = Vec::new();
    let name = &group.group;
    let term = group.term;
    match (group.leader, before.leader) {
        (Some(leader), previous) if previous != Some(leader) => {
            let after = previous
                .map(|id| format!(", after broker {id}"))
                .unwrap_or_default();
            changes.push(format!(
                "{name}: broker {leader} was elected in term {term}{after}"
            ));
        }
        (Some(leader), _) if term != before.term => {
            changes.push(format!(
                "{name}: broker {leader} was elected again, in term {term}"
            ));
        }
        (None, Some(previous)) => {
            changes.push(format!("{name}: no leader, after broker {previous}"));
        }
        _ => {}
    }

    for replica in &group.replicas {
        let previous = before
            .replicas
            .iter()
            .find(|previous| previous.broker == replica.broker);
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
            "cluster": "c", "reported_by": 1, "version": "9", "later": true,
            "brokers": [
                { "id": 1, "address": "a:7000", "state": "alive", "voter": true, "fault": null },
                { "id": 2, "address": "b:7000", "state": second_state, "voter": true, "fault": "slow 100" },
                { "id": 3, "address": "c:7000", "state": "alive", "voter": false },
            ],
            "groups": [{
                "group": "partition 0", "stream": "default", "leader": leader, "term": term, "voters": [1, 2],
                "learners": [3], "committed": 40,
                "replicas": [{ "broker": 1, "last": 40, "lag": 0 },
                             { "broker": 3, "last": 0, "lag": lag }],
            }],
        });
        serde_json::from_value(view).expect("a view")
    }

    #[test]
    fn tables_show_leaders_lag_and_unknown_values() {
        assert_eq!(
            groups_table(&three_brokers(Some(1), 7, 12, "dead")).1[0][6],
            "dead"
        );

        let (header, rows) = groups_table(&three_brokers(Some(1), 7, 12, "alive"));
        assert_eq!(header[5..], ["LAG OF 1", "LAG OF 2", "LAG OF 3"]);
        assert_eq!(
            rows,
            [[
                "partition 0",
                "default",
                "1",
                "7",
                "40",
                "leader",
                "?",
                "12 (learner)"
            ]]
        );

        let (_, rows) = brokers_table(&three_brokers(None, 7, 12, "dead"));
        assert_eq!(
            rows[1],
            ["2", "b:7000", "dead", "voter", "-", "0", "-", "slow 100"]
        );
        assert_eq!(
            rows[2],
            ["3", "c:7000", "alive", "learner", "-", "0", "-", "-"]
        );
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
            [
                "partition 0: broker 3 was elected in term 9",
                "partition 0: broker 3 has caught up"
            ]
        );
        assert_eq!(
            changes_since(&three_brokers(Some(1), 9, 5_000, "alive"), &before),
            ["partition 0: broker 1 was elected again, in term 9"]
        );
    }

    #[test]
    fn many_partitions_are_summarized_without_hiding_a_problem() {
        let with_leader = |leader| {
            let mut view = three_brokers(leader, 7, 0, "alive");
            let group = |id: u32| RaftGroupView {
                group: format!("partition {id}"),
                stream: Some(format!("s{}", id / 10)),
                ..view.groups[0].clone()
            };
            let groups = (0..1_000).map(group).collect();
            view.groups = groups;
            view
        };
        let mut view = with_leader(Some(1));
        view.groups[500].leader = None;
        view.groups[600].replicas[1].lag = LAG_THRESHOLD;
        view.groups[700].replicas[1].lag = 9;

        let rows: Vec<_> = groups_table(&view)
            .1
            .iter()
            .map(|row| row.join("|"))
            .collect();
        assert_eq!(
            rows[LISTED_GROUPS_MAX - 2..],
            [
                "partition 500|s50|none|7|40|0|?|0 (learner)",
                "partition 600|s60|1|7|40|leader|?|1000 (learner)",
                "984 more partitions|99 streams|1|-|-|leader|?|9 (learner)",
            ]
        );

        let changes = changes_since(&with_leader(None), &with_leader(Some(1)));
        assert_eq!(
            changes[LISTED_GROUPS_MAX..],
            ["and 984 more changes of partitions"]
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
