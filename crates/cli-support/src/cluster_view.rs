//! Formats the state of a cluster (`GET /cluster`) as tables, and lists the changes between two states.
//!
//! Unknown fields are ignored, and missing fields are treated as empty. The command therefore also works
//! with a broker of the previous or the next version. This module does no input or output.

use serde::Deserialize;

use crate::output::printable;

/// A replica is reported as caught up when its lag behind the leader falls below this number of log entries. Smaller
/// lags are ignored, because they are normal under load.
const LAG_THRESHOLD: u64 = 1_000;

/// The state of a cluster, as a broker reports it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ClusterView {
    /// The name of the cluster.
    pub cluster: String,
    /// The id of the broker that reported this state.
    #[serde(rename = "answered_by")]
    pub reported_by: u64,
    /// The members of the cluster.
    pub brokers: Vec<BrokerView>,
    /// The metadata and the partitions, which the members replicate.
    pub groups: Vec<RaftGroupView>,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BrokerView {
    id: u64,
    address: String,
    state: String,
    voter: bool,
    fault: Option<String>,
}

/// A replicated log: the metadata, or a partition.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct RaftGroupView {
    group: String,
    leader: Option<u64>,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    committed: u64,
    replicas: Vec<ReplicaView>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ReplicaView {
    broker: u64,
    #[serde(rename = "behind")]
    lag: u64,
}

impl ClusterView {
    /// Returns the id of each broker, and its address for clients.
    pub fn members(&self) -> impl Iterator<Item = (u64, &str)> {
        self.brokers.iter().map(|broker| (broker.id, broker.address.as_str()))
    }

    /// Returns the heading and the rows of the table of members.
    pub fn brokers_table(&self) -> (Vec<String>, Vec<Vec<String>>) {
        let header = ["BROKER", "ADDRESS", "STATE", "ROLE", "FAULT"].map(str::to_owned).to_vec();
        let row = |broker: &BrokerView| {
            vec![
                broker.id.to_string(),
                printable(broker.address.as_bytes()),
                printable(broker.state.as_bytes()),
                if broker.voter { "voter" } else { "learner" }.to_owned(),
                broker.fault.as_deref().map_or_else(|| "-".to_owned(), |f| printable(f.as_bytes())),
            ]
        };
        (header, self.brokers.iter().map(row).collect())
    }

    /// Returns the heading and the rows of a table with one row for each replicated log (a partition or the
    /// metadata). Each broker has a column, which shows how many entries the broker is behind the leader.
    pub fn groups_table(&self) -> (Vec<String>, Vec<Vec<String>>) {
        let mut header = ["GROUP", "LEADER", "TERM", "COMMITTED"].map(str::to_owned).to_vec();
        header.extend(self.brokers.iter().map(|broker| format!("LAG OF {}", broker.id)));
        let row = |group: &RaftGroupView| {
            let leader = group.leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
            let mut cells = vec![printable(group.group.as_bytes()), leader];
            cells.extend([group.term.to_string(), group.committed.to_string()]);
            cells.extend(self.brokers.iter().map(|broker| group.lag_of(broker.id)));
            cells
        };
        (header, self.groups.iter().map(row).collect())
    }

    /// Returns the changes since the state `before`, one sentence for each.
    pub fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        for broker in &self.brokers {
            match before.brokers.iter().find(|previous| previous.id == broker.id) {
                Some(previous) => changes.extend(broker.changes_since(previous)),
                None => changes.push(format!("broker {} has joined", broker.id)),
            }
        }
        for previous in &before.brokers {
            if self.brokers.iter().all(|broker| broker.id != previous.id) {
                changes.push(format!("broker {} has left", previous.id));
            }
        }
        for group in &self.groups {
            if let Some(previous) =
                before.groups.iter().find(|previous| previous.group == group.group)
            {
                changes.extend(group.changes_since(previous));
            }
        }
        changes.iter().map(|change| printable(change.as_bytes())).collect()
    }
}

impl BrokerView {
    fn changes_since(&self, before: &Self) -> Vec<String> {
        let id = self.id;
        let mut changes = Vec::new();
        if self.state != before.state {
            changes.push(format!("broker {id} is {}", self.state));
        }
        if self.voter && !before.voter {
            changes.push(format!("broker {id} is now a voter"));
        }
        match (&self.fault, &before.fault) {
            (fault, previous) if fault == previous => {}
            (Some(fault), _) => changes.push(format!("broker {id} has the fault: {fault}")),
            (None, _) => changes.push(format!("broker {id} has no fault any more")),
        }
        changes
    }
}

impl RaftGroupView {
    fn lag_of(&self, broker: u64) -> String {
        let learner_suffix = if self.learners.contains(&broker) { " (learner)" } else { "" };
        if self.leader == Some(broker) {
            return "leader".to_owned();
        }
        match self.replicas.iter().find(|replica| replica.broker == broker) {
            Some(replica) => format!("{}{learner_suffix}", replica.lag),
            None if self.voters.contains(&broker) || !learner_suffix.is_empty() => {
                format!("?{learner_suffix}")
            }
            None => "-".to_owned(),
        }
    }

    fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        let name = &self.group;
        match (self.leader, before.leader) {
            (Some(leader), previous) if previous != Some(leader) => changes.push(format!(
                "{name}: broker {leader} was elected in term {}{}",
                self.term,
                previous.map(|previous| format!(", after broker {previous}")).unwrap_or_default()
            )),
            (Some(leader), _) if self.term != before.term => {
                changes.push(format!(
                    "{name}: broker {leader} was elected again, in term {}",
                    self.term
                ));
            }
            (None, Some(previous)) => {
                changes.push(format!("{name}: no leader, after broker {previous}"));
            }
            _ => {}
        }
        for replica in &self.replicas {
            let previous =
                before.replicas.iter().find(|previous| previous.broker == replica.broker);
            if replica.lag < LAG_THRESHOLD
                && previous.is_some_and(|previous| previous.lag >= LAG_THRESHOLD)
            {
                changes.push(format!("{name}: broker {} has caught up", replica.broker));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn view(value: Value) -> ClusterView {
        serde_json::from_value(value).expect("a view")
    }

    fn three(leader: Option<u64>, term: u64, lag: u64, second: &str) -> ClusterView {
        view(json!({
            "cluster": "c", "answered_by": 1, "version": "9", "later": true,
            "brokers": [
                { "id": 1, "address": "a:7000", "state": "alive", "voter": true, "fault": null },
                { "id": 2, "address": "b:7000", "state": second, "voter": true, "fault": "slow 100" },
                { "id": 3, "address": "c:7000", "state": "alive", "voter": false },
            ],
            "groups": [{
                "group": "partition 0", "leader": leader, "term": term, "voters": [1, 2],
                "learners": [3], "committed": 40,
                "replicas": [{ "broker": 1, "last": 40, "behind": 0 },
                             { "broker": 3, "last": 0, "behind": lag }],
            }],
        }))
    }

    #[test]
    fn tables_show_leaders_lag_and_unknown_values() {
        let (header, rows) = three(Some(1), 7, 12, "dead").groups_table();
        assert_eq!(header[4..], ["LAG OF 1", "LAG OF 2", "LAG OF 3"]);
        assert_eq!(rows, [["partition 0", "1", "7", "40", "leader", "?", "12 (learner)"]]);
        let (_, rows) = three(None, 7, 12, "dead").brokers_table();
        assert_eq!(rows[1], ["2", "b:7000", "dead", "voter", "slow 100"]);
        assert_eq!(rows[2], ["3", "c:7000", "alive", "learner", "-"]);
    }

    #[test]
    fn elections_and_catch_ups_are_reported() {
        let before = three(Some(1), 7, 5_000, "alive");
        assert!(before.changes_since(&before).is_empty());
        let without = three(None, 8, 5_000, "dead");
        assert_eq!(
            without.changes_since(&before),
            ["broker 2 is dead", "partition 0: no leader, after broker 1"]
        );
        assert_eq!(
            three(Some(3), 9, 4, "dead").changes_since(&without),
            ["partition 0: broker 3 was elected in term 9", "partition 0: broker 3 has caught up"]
        );
        assert_eq!(
            three(Some(1), 9, 5_000, "alive").changes_since(&before),
            ["partition 0: broker 1 was elected again, in term 9"]
        );
    }

    #[test]
    fn membership_changes_are_reported() {
        let all = three(Some(1), 7, 0, "alive");
        let mut two = all.clone();
        two.brokers.pop();
        assert_eq!(all.changes_since(&two), ["broker 3 has joined"]);
        assert_eq!(two.changes_since(&all), ["broker 3 has left"]);
    }
}
