//! The quotas of accounts on the resources that they share. [`aklight_common::quota::QuotaUsage`] has the rule.
//!
//! The owner of a resource reports its usage to [`crate::Principal::check_quota`]. A refusal is audited, and is kept
//! for the metric `aklight_quota_exceeded`, on which a built-in rule fires. `root`, and clients without authentication,
//! have no quota.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// How long an account counts as over its quota after a refusal, in milliseconds.
const REFUSAL_TTL_MS: u64 = 300_000;

/// A resource that accounts share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedResource {
    /// The topics of a partition.
    Topics,
    /// The active series of a broker.
    Series,
    /// The partitions of the cluster.
    Partitions,
    /// What retention keeps of a partition of the stream `default`.
    StoredBytes,
    /// The queues of a partition.
    Queues,
    /// The size of a partition's unfinished messages.
    QueueBytes,
    /// The memory for a partition's unfinished messages and deduplication ids.
    QueueEntries,
    /// The size of all retained messages.
    RetainedBytes,
    /// The size of the saved MQTT sessions and Kafka groups.
    Sessions,
    /// The memory for the members of Kafka groups.
    GroupMembers,
    /// The size of the transactional ids and their open transactions.
    Transactions,
    /// The connections to one port of a broker.
    Connections,
    /// The memory for the subscriptions of the clients that are connected to a broker.
    Subscriptions,
}

/// The texts with which messages refer to a [`SharedResource`].
pub(crate) struct ResourceDescription {
    /// The value of the label `resource`.
    pub name: &'static str,
    /// What the limit counts.
    pub unit: &'static str,
    /// What a client can do when it has used its quota.
    pub remedy: &'static str,
}

impl SharedResource {
    pub(crate) const fn describe(self) -> ResourceDescription {
        const FINISH: &str = "let workers finish messages, or purge the queue";
        match self {
            Self::Topics => ResourceDescription {
                name: "topics",
                unit: "topics in a partition",
                remedy: "use existing topics, or ask an administrator to delete old records",
            },
            Self::Series => ResourceDescription {
                name: "series",
                unit: "active series (--max-series)",
                remedy: "send fewer label values",
            },
            Self::Partitions => ResourceDescription {
                name: "partitions",
                unit: "partitions",
                remedy: "delete a stream, or ask an administrator to create this one",
            },
            Self::StoredBytes => ResourceDescription {
                name: "stored_bytes",
                unit: "bytes that a partition of the stream default keeps",
                remedy: "write more slowly, or create a stream for these topics",
            },
            Self::Queues => ResourceDescription {
                name: "queues",
                unit: "queues in a partition",
                remedy: "delete a queue",
            },
            Self::QueueBytes => ResourceDescription {
                name: "queue_bytes",
                unit: "bytes of unfinished messages in a partition",
                remedy: FINISH,
            },
            Self::QueueEntries => ResourceDescription {
                name: "queue_entries",
                unit: "bytes for tracking messages and deduplication ids in a partition",
                remedy: FINISH,
            },
            Self::RetainedBytes => ResourceDescription {
                name: "retained_bytes",
                unit: "bytes of retained messages",
                remedy: "clear some with an empty retained message",
            },
            Self::Sessions => ResourceDescription {
                name: "sessions",
                unit: "bytes of sessions and groups",
                remedy: "delete some with `aklight consumers remove`, or wait until they expire",
            },
            Self::GroupMembers => ResourceDescription {
                name: "group_members",
                unit: "bytes of members of Kafka groups",
                remedy: "stop some consumers",
            },
            Self::Transactions => ResourceDescription {
                name: "transactions",
                unit: "bytes of transactional ids and open transactions",
                remedy: "use the same ids again, or wait until some have been idle for an hour",
            },
            Self::Connections => ResourceDescription {
                name: "connections",
                unit: "connections to this port (--max-connections)",
                remedy: "close one, or use another broker",
            },
            Self::Subscriptions => ResourceDescription {
                name: "subscriptions",
                unit: "bytes of subscriptions",
                remedy: "use wildcards, or another broker",
            },
        }
    }

    /// Returns the value of the label `resource`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.describe().name
    }
}

/// The monotonic time of the last audited refusal of each account and resource.
#[derive(Default)]
pub(crate) struct QuotaRefusals(pub(crate) Mutex<BTreeMap<(String, SharedResource), u64>>);

impl QuotaRefusals {
    /// Returns the accounts and resources with a recent refusal.
    pub(crate) fn recent(&self, now_ms: u64) -> Vec<(String, SharedResource)> {
        let mut refusals = self.0.lock();
        refusals.retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < REFUSAL_TTL_MS);
        refusals.keys().cloned().collect()
    }
}
