//! Selects the features of the broker that a run uses.

use crate::injected_bugs::InjectedBug;
use crate::rng::SeededRng;
use crate::simulation::{RunMode, Scenario};

/// The workloads and the faults of a run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Features {
    /// The producers, consumers and readers whose oracle must know every record of the cluster.
    pub plain_clients: bool,
    pub kafka_mqtt: bool,
    pub queues: bool,
    /// Streams are created, changed, compacted and deleted.
    pub streams: bool,
    pub series: bool,
    pub transactions: bool,
    /// A producer pipelines the records of one key.
    pub pipeline: bool,
    /// The stream of that producer begins with a short retention, which is lifted during the run.
    pub changed_retention: bool,
    /// Brokers are added and decommissioned, and the replicas of dead ones are rebuilt.
    pub moves: bool,
    pub tiering: bool,
    /// A backup is made during the faults, and restored beside the original.
    pub backup: bool,
    /// Whether files are corrupted; `None` if the nemesis decides.
    pub corruption: Option<bool>,
    /// Whether clocks jump; `None` if the nemesis decides.
    pub clock_jumps: Option<bool>,
}

impl Features {
    /// Returns the features of a mode. An injected bug that needs a workload overrides the mode.
    pub fn select(seed: u64, mode: RunMode, bug: Option<InjectedBug>) -> Self {
        if let Some(features) = mode.scenario.and_then(Scenario::features) {
            return features;
        }

        let has_placement = mode.placement || bug.is_some_and(InjectedBug::needs_placement);
        let base = Self {
            kafka_mqtt: mode.kafka_mqtt,
            moves: has_placement,
            tiering: has_placement,
            ..Self::default()
        };
        let mut features = match bug {
            Some(bug) if bug.needs_queues() => Self {
                queues: true,
                ..base
            },
            Some(bug) if bug.needs_streams() => Self {
                streams: true,
                ..base
            },
            Some(InjectedBug::PurgeBeforeFlush) => Self {
                series: true,
                ..base
            },
            Some(bug) if bug.needs_transactions() => Self {
                transactions: true,
                ..base
            },
            _ if mode.all_features => Self::random(seed),
            _ => Self {
                queues: mode.queues,
                streams: mode.streams,
                series: mode.series,
                transactions: mode.transactions,
                ..base
            },
        };
        features.plain_clients = !features.has_own_streams();
        features
    }

    fn random(seed: u64) -> Self {
        let mut rng = SeededRng::for_component(seed, "features");
        Self {
            plain_clients: false,
            kafka_mqtt: false,
            queues: rng.one_in(2),
            streams: rng.one_in(2),
            series: rng.one_in(2),
            transactions: rng.one_in(2),
            pipeline: true,
            changed_retention: rng.one_in(2),
            moves: rng.one_in(2),
            tiering: rng.one_in(2),
            backup: rng.one_in(2),
            corruption: Some(rng.one_in(2)),
            clock_jumps: Some(rng.one_in(2)),
        }
    }

    /// Returns the number of workloads. The plain clients count only if they run alone.
    pub fn workloads(self) -> u64 {
        let workloads = [
            self.queues,
            self.streams,
            self.series,
            self.transactions,
            self.pipeline,
        ];
        workloads.into_iter().map(u64::from).sum::<u64>().max(1)
    }

    /// Whether a workload writes to other streams than `default`.
    pub const fn has_own_streams(self) -> bool {
        self.streams || self.series || self.transactions || self.pipeline
    }

    /// Whether the default retention is a second. The workload of streams needs its records in `default`.
    pub const fn has_short_retention(self) -> bool {
        (self.queues || self.series) && !self.streams
    }
}
