//! Chooses the brokers for the replicas and the leaders of partitions. It does no I/O.
//!
//! A replica goes to another rack than the partition's others if possible. Then it goes to the broker with the fewest
//! replicas of its stream, the fewest replicas in all, and the fewest bytes, in this order. A replica is moved for
//! balance only if that improves one of the first three criteria and worsens no earlier one, so rebalancing ends.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::PartitionId;

use super::{AssignedPartition, Assignment, Stream, StreamTable};

/// The replication factor of a stream that has none, if there are that many brokers.
pub const REPLICAS_DEFAULT: usize = 3;

/// A broker receives at most 2 large partitions or 16 small ones at a time. Moving a small one mostly waits for
/// elections.
const INCOMING_COST_MAX: u32 = 16;
const LARGE_PARTITION_COST: u32 = 8;
const LARGE_PARTITION_BYTES: u64 = 8 << 20;

/// Whether a broker responds, ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// It responds.
    #[default]
    Alive,
    /// It does not respond, but may only be restarting.
    Dead,
    /// It has not responded for `--replica-rebuild-delay`.
    Lost,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default)]
pub struct PlacementBroker {
    /// Brokers without a rack count as being in different ones.
    pub rack: String,
    /// Whether the broker responds.
    pub liveness: Liveness,
    /// Whether all replicas are to be moved away from the broker.
    pub is_decommissioning: bool,
    /// The disk space that its replicas take.
    pub bytes: u64,
}

impl PlacementBroker {
    fn is_eligible(&self) -> bool {
        self.liveness == Liveness::Alive && !self.is_decommissioning
    }

    fn is_leaving(&self) -> bool {
        self.liveness == Liveness::Lost || self.is_decommissioning
    }
}

/// The brokers that can hold replicas, by id.
pub type PlacementBrokers = BTreeMap<u64, PlacementBroker>;

/// Returns how many of `others` are in the rack of `broker`, apart from itself.
pub fn rack_peers(brokers: &PlacementBrokers, broker: u64, others: &[u64]) -> usize {
    let rack = |id: &u64| {
        brokers
            .get(id)
            .map(|state| &state.rack)
            .filter(|rack| !rack.is_empty())
    };
    others
        .iter()
        .filter(|id| **id != broker && rack(id).is_some() && rack(id) == rack(&broker))
        .count()
}

impl Stream {
    /// Returns the number of replicas that each partition should have in a cluster of `brokers` brokers.
    pub fn replication_factor(&self, brokers: usize) -> usize {
        if self.is_on_all_brokers() {
            return brokers.max(1);
        }
        let factor = match self.settings.replicas {
            Some(replicas) => replicas as usize,
            None => REPLICAS_DEFAULT.min(brokers),
        };
        factor.max(1)
    }
}

/// How many replicas, or leaders, one broker has. The count of the stream is compared first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BrokerLoad {
    in_stream: i64,
    total: i64,
}

/// How many replicas, or leaders, each broker has: by stream, and in all.
#[derive(Default)]
struct BrokerCounts {
    /// The counts of each stream, by broker.
    by_stream: BTreeMap<u64, BTreeMap<u64, i64>>,
    total: BTreeMap<u64, i64>,
}

impl BrokerCounts {
    fn get(&self, stream: u64, broker: u64) -> BrokerLoad {
        let in_stream = self
            .by_stream
            .get(&stream)
            .and_then(|counts| counts.get(&broker));
        BrokerLoad {
            in_stream: in_stream.copied().unwrap_or_default(),
            total: self.total.get(&broker).copied().unwrap_or_default(),
        }
    }

    fn add(&mut self, stream: u64, broker: u64, count: i64) {
        let in_stream = self.by_stream.entry(stream).or_default();
        *in_stream.entry(broker).or_default() += count;
        *self.total.entry(broker).or_default() += count;
    }

    /// Whether moving one from a broker to another makes the counts more even.
    fn improves(&self, stream: u64, from: u64, to: u64) -> bool {
        let load = self.get(stream, from);
        let remaining = BrokerLoad {
            in_stream: load.in_stream - 1,
            total: load.total - 1,
        };
        remaining > self.get(stream, to)
    }
}

/// Plans assignments. Each decision takes the earlier ones into account.
pub struct PlacementPlanner<'a> {
    streams: &'a StreamTable,
    brokers: &'a PlacementBrokers,
    replicas: BrokerCounts,
    leaders: BrokerCounts,
    /// The cost of the replicas that each broker is receiving.
    incoming: BTreeMap<u64, u32>,
}

impl<'a> PlacementPlanner<'a> {
    /// Creates a planner that counts the replicas and leaders which each broker has now.
    pub fn new(streams: &'a StreamTable, brokers: &'a PlacementBrokers) -> Self {
        let mut planner = Self {
            streams,
            brokers,
            replicas: BrokerCounts::default(),
            leaders: BrokerCounts::default(),
            incoming: BTreeMap::new(),
        };
        for AssignedPartition {
            stream, assignment, ..
        } in streams.assignments()
        {
            planner.count(stream.id, &assignment.target, 1);
        }
        planner
    }

    fn count(&mut self, stream: u64, target: &[u64], count: i64) {
        for broker in target {
            self.replicas.add(stream, *broker, count);
        }
        if let Some(leader) = target.first() {
            self.leaders.add(stream, *leader, count);
        }
    }

    fn replication_factor(&self, stream: &Stream) -> usize {
        let staying = self
            .brokers
            .values()
            .filter(|broker| !broker.is_decommissioning)
            .count();
        stream.replication_factor(staying)
    }

    /// Returns the rank of a broker as a further replica beside `others`. Lower is better.
    fn rank(&self, stream: u64, broker: u64, others: &[u64]) -> impl Ord + use<> {
        let state = &self.brokers[&broker];
        let rack = rack_peers(self.brokers, broker, others);
        let counts = self.replicas.get(stream, broker);
        (
            state.is_leaving(),
            state.liveness,
            rack,
            counts,
            state.bytes,
        )
    }

    /// Returns the best broker for a further replica. `others` are the replicas that stay, and `taken` all current
    /// ones.
    fn best(&self, stream: u64, others: &[u64], taken: &[u64]) -> Option<u64> {
        self.brokers
            .iter()
            .filter(|(id, broker)| broker.is_eligible() && !taken.contains(id))
            .map(|(id, _)| *id)
            .min_by_key(|id| self.rank(stream, *id, others))
    }

    /// Moves the best leader to the front.
    fn choose_leader(&self, stream: u64, target: &mut [u64]) {
        let rank = |id: u64| {
            (
                !self.brokers[&id].is_eligible(),
                self.leaders.get(stream, id),
            )
        };
        if let Some(best) = (0..target.len()).min_by_key(|index| rank(target[*index])) {
            target.swap(0, best);
        }
    }

    /// Returns the replicas of a new partition. Brokers that do not respond are used only if there are too few others.
    pub fn place(&mut self, stream: &Stream) -> Vec<u64> {
        let mut target = Vec::new();
        for _ in 0..self.replication_factor(stream) {
            let free = self
                .brokers
                .keys()
                .copied()
                .filter(|id| !target.contains(id));
            target.extend(free.min_by_key(|id| self.rank(stream.id, *id, &target)));
        }
        self.assign(stream, target)
    }

    /// Counts a partition with these replicas, and returns them with the preferred leader first.
    fn assign(&mut self, stream: &Stream, mut replicas: Vec<u64>) -> Vec<u64> {
        self.choose_leader(stream.id, &mut replicas);
        self.count(stream.id, &replicas, 1);
        replicas
    }

    /// Returns the new targets of the partitions that are to be reassigned now. `sizes` has the size in bytes of each
    /// partition that has a leader. The others cannot change their members.
    pub fn plan(mut self, sizes: &BTreeMap<PartitionId, u64>) -> BTreeMap<PartitionId, Vec<u64>> {
        let cost = |id| {
            sizes.get(&id).map(|bytes| {
                if *bytes < LARGE_PARTITION_BYTES {
                    1
                } else {
                    LARGE_PARTITION_COST
                }
            })
        };
        let streams = self.streams;
        for AssignedPartition { id, assignment, .. } in streams.assignments() {
            for broker in assignment.adding() {
                *self.incoming.entry(broker).or_default() += cost(id).unwrap_or_default();
            }
        }

        let mut planned = BTreeMap::new();
        // Missing replicas come first, because the brokers can receive only some at a time.
        for choose in [Self::repair, Self::balance_replicas, Self::balance_leader] {
            for AssignedPartition {
                id,
                stream,
                assignment,
            } in streams.assignments()
            {
                if planned.contains_key(&id) {
                    continue;
                }
                let Some(cost) = cost(id) else {
                    continue;
                };
                let Some(mut target) = choose(&self, stream, assignment) else {
                    continue;
                };
                let added: BTreeSet<_> = target
                    .iter()
                    .filter(|broker| !assignment.target.contains(broker))
                    .copied()
                    .collect();
                let is_overloaded = |broker: &u64| {
                    self.incoming.get(broker).unwrap_or(&0) + cost > INCOMING_COST_MAX
                };
                if added.iter().any(is_overloaded) {
                    continue;
                }

                for broker in added {
                    *self.incoming.entry(broker).or_default() += cost;
                }
                self.count(stream.id, &assignment.target, -1);
                let keeps_leader = assignment
                    .target
                    .first()
                    .is_some_and(|leader| target.contains(leader));
                if !keeps_leader {
                    self.choose_leader(stream.id, &mut target);
                }
                self.count(stream.id, &target, 1);
                planned.insert(id, target);
            }
        }
        planned
    }

    /// Returns a target with the stream's replication factor and without brokers that leave, if the current one
    /// differs.
    fn repair(&self, stream: &Stream, assignment: &Assignment) -> Option<Vec<u64>> {
        let factor = self.replication_factor(stream);
        let mut target = assignment.target.clone();
        target.retain(|id| self.brokers.contains_key(id));
        let staying = |target: &[u64]| -> Vec<u64> {
            target
                .iter()
                .copied()
                .filter(|id| !self.brokers[id].is_leaving())
                .collect()
        };
        while staying(&target).len() < factor
            && let Some(best) = self.best(stream.id, &staying(&target), &target)
        {
            target.push(best);
        }

        while target.len() > factor {
            let worst = target
                .iter()
                .copied()
                .max_by_key(|id| self.rank(stream.id, *id, &target));
            target.retain(|id| Some(*id) != worst);
        }
        (target != assignment.target && !target.is_empty()).then_some(target)
    }

    fn is_healthy(&self, assignment: &Assignment) -> bool {
        !assignment.is_reassigning()
            && assignment.target.iter().all(|id| {
                self.brokers
                    .get(id)
                    .is_some_and(PlacementBroker::is_eligible)
            })
    }

    fn balance_replicas(&self, stream: &Stream, assignment: &Assignment) -> Option<Vec<u64>> {
        if !self.is_healthy(assignment) {
            return None;
        }

        let mut sources = assignment.target.clone();
        sources.sort_by_key(|id| std::cmp::Reverse(self.rank(stream.id, *id, &assignment.target)));
        sources.into_iter().find_map(|from| {
            let mut target = assignment.target.clone();
            target.retain(|id| *id != from);
            let to = self.best(stream.id, &target, &assignment.target)?;
            let old_peers = rack_peers(self.brokers, from, &target);
            let new_peers = rack_peers(self.brokers, to, &target);
            let is_better = new_peers < old_peers
                || (new_peers == old_peers && self.replicas.improves(stream.id, from, to));
            target.push(to);
            is_better.then_some(target)
        })
    }

    fn balance_leader(&self, stream: &Stream, assignment: &Assignment) -> Option<Vec<u64>> {
        if !self.is_healthy(assignment) {
            return None;
        }

        let mut target = assignment.target.clone();
        self.choose_leader(stream.id, &mut target);
        self.leaders
            .improves(stream.id, assignment.target[0], target[0])
            .then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::{StreamChange, StreamDefinition};

    fn brokers(count: u64, racks: u64) -> PlacementBrokers {
        let broker = |id| {
            (
                id,
                PlacementBroker {
                    rack: format!("r{}", id % racks),
                    ..Default::default()
                },
            )
        };
        (1..=count).map(broker).collect()
    }

    fn table(brokers: &PlacementBrokers, partitions: u32) -> StreamTable {
        let table = StreamTable::new(1);
        let topics = vec![aklight_common::Pattern::new("logs").expect("valid")];
        let stream = Stream {
            id: 7,
            name: "logs".to_owned(),
            topics,
            ranges: Vec::new(),
            ..(**table.default_stream()).clone()
        };
        let mut planner = PlacementPlanner::new(&table, brokers);
        let replicas = (0..partitions).map(|_| planner.place(&stream)).collect();
        let definition = StreamDefinition {
            stream,
            partitions,
            members: Vec::new(),
            replicas,
        };
        table
            .apply(&StreamChange::Create(Box::new(definition)))
            .expect("applies")
    }

    /// Carries out plans until there is none. Returns the number of replicas that were copied.
    fn rebalance(table: &mut StreamTable, brokers: &PlacementBrokers) -> usize {
        let sizes = table
            .assignments()
            .map(|partition| (partition.id, LARGE_PARTITION_BYTES))
            .collect();
        let mut copied = 0;
        for _ in 0..1000 {
            let planned = PlacementPlanner::new(table, brokers).plan(&sizes);
            if planned.is_empty() {
                return copied;
            }

            let mut stored = table.stored.clone();
            let mut incoming = BTreeMap::<u64, usize>::new();
            for (id, target) in planned {
                let old = &table.assignment(id).expect("assigned").replicas;
                for broker in target.iter().filter(|broker| !old.contains(broker)) {
                    *incoming.entry(*broker).or_default() += 1;
                }
                stored
                    .assignments
                    .insert(id.0, Assignment::new(target, 1, 1).into());
            }

            assert!(incoming.values().all(|count| *count <= 2), "{incoming:?}");
            copied += incoming.values().sum::<usize>();
            *table = stored.into();
        }
        panic!("the rebalancing does not end");
    }

    /// Returns how many of the first `positions` replicas of all partitions each broker has.
    fn counts(table: &StreamTable, brokers: &PlacementBrokers, positions: usize) -> Vec<usize> {
        let count = |id| {
            table
                .assignments()
                .filter(|partition| partition.assignment.replicas[..positions].contains(id))
                .count()
        };
        brokers.keys().map(count).collect()
    }

    #[test]
    fn new_brokers_get_an_equal_share_and_nothing_else_is_copied() {
        let mut table = table(&brokers(3, 3), 12);
        let grown = brokers(6, 3);
        assert_eq!(counts(&table, &brokers(3, 3), 1), [4; 3]);
        assert_eq!(rebalance(&mut table, &grown), 18);
        assert_eq!(counts(&table, &grown, 3), [6; 6]);
        assert!(
            counts(&table, &grown, 1)
                .iter()
                .all(|leaders| (1..=3).contains(leaders))
        );
    }

    #[test]
    fn racks_take_precedence_over_equal_counts() {
        let brokers = brokers(4, 3);
        let mut table = table(&brokers, 12);
        assert_eq!(
            (rebalance(&mut table, &brokers), counts(&table, &brokers, 3)),
            (0, vec![6, 12, 12, 6])
        );
    }

    #[test]
    fn replicas_leave_a_lost_broker_but_not_one_that_may_be_restarting() {
        let mut brokers = brokers(4, 4);
        let mut table = table(&brokers, 8);
        brokers.entry(2).or_default().liveness = Liveness::Dead;
        assert_eq!(rebalance(&mut table, &brokers), 0);

        brokers.entry(2).or_default().liveness = Liveness::Lost;
        assert_eq!(
            (rebalance(&mut table, &brokers), counts(&table, &brokers, 3)),
            (6, vec![8, 0, 8, 8])
        );

        // There is no broker for the third replica, which may still come back.
        brokers.entry(3).or_default().liveness = Liveness::Lost;
        assert_eq!(
            (rebalance(&mut table, &brokers), counts(&table, &brokers, 3)),
            (0, vec![8, 0, 8, 8])
        );
    }
}
