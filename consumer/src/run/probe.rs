//! Finds a partition that refuses records while others accept them, as when only one has preallocated space left.
//!
//! The lease shows only that its own partition works. A partition whose end offset does not advance may be idle or
//! broken, so an empty record is written to it. Where samples arrive in every partition, nothing is written. Only the
//! partitions of the stream `default` are checked, because the consumer may write no topic of a user's stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aklight_client::{Client, ClientError, PartitionInfo};
use aklight_common::clock::SharedClock;
use aklight_common::partitioner::Partitioner;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::wire::ErrorCode;

use crate::ConsumerArgs;

/// A partition is probed when it has been idle for this fraction of the watchdog's timeout. With the default timeout,
/// the notification is then sent within three minutes.
const TIMEOUT_DIVISOR: u32 = 6;

pub(super) struct PartitionProbe {
    /// `None` if the consumer stores nothing, or its key may not read and write the topic.
    topic: Option<Pattern>,
    idle_max: Duration,
    clock: SharedClock,
    ends: BTreeMap<PartitionId, ObservedEnd>,
    /// The partitions of the topic. They are requested again when the cluster's partitions differ from `all_ids`.
    topic_ids: BTreeSet<PartitionId>,
    all_ids: Vec<PartitionId>,
}

/// The end offset of a partition.
struct ObservedEnd {
    offset: Offset,
    /// When it was first seen, by the monotonic clock.
    since_ms: u64,
}

impl PartitionProbe {
    pub(super) fn new(args: &ConsumerArgs, clock: SharedClock) -> Self {
        let topic = if args.persistent {
            MonitoringTopic::ConsumerProbe { consumer: &args.id }
                .pattern()
                .ok()
        } else {
            None
        };
        let idle_max = args.watchdog_timeout / TIMEOUT_DIVISOR;
        Self {
            topic,
            idle_max,
            clock,
            ends: BTreeMap::new(),
            topic_ids: BTreeSet::new(),
            all_ids: Vec::new(),
        }
    }

    /// Returns why a partition stores no messages, or `None` if all do.
    pub(super) async fn probe_partitions(
        &mut self,
        client: &mut Client,
        partitions: &[PartitionInfo],
    ) -> Option<String> {
        let topic = self.topic.clone()?;
        let all: Vec<_> = partitions.iter().map(|partition| partition.id).collect();
        if all != self.all_ids {
            match client.partition_ids_for(&topic).await {
                Ok(ids) => {
                    self.all_ids = all;
                    self.topic_ids = ids;
                }
                Err(error) => return self.on_error(&error, "the partitions cannot be listed"),
            }
        }

        let ids = &self.topic_ids;
        let partitioner = Partitioner::new(u32::try_from(ids.len()).ok()?.max(1));
        for &PartitionInfo { id, end, .. } in partitions {
            if !ids.contains(&id) {
                continue;
            }
            let now_ms = self.clock.monotonic_ms();
            let observed = self.ends.entry(id).or_insert(ObservedEnd {
                offset: end,
                since_ms: now_ms,
            });
            if observed.offset != end {
                observed.offset = end;
                observed.since_ms = now_ms;
            }
            if Duration::from_millis(now_ms - observed.since_ms) < self.idle_max {
                continue;
            }

            let mut keys = (0..=u16::MAX).map(|number| number.to_string());
            let key = keys.find(|key| partitioner.route(key.as_bytes()) == id)?;
            if let Err(error) = client.produce(topic.as_str(), key.as_bytes(), b"").await {
                return self.on_error(&error, &format!("partition {id} stores no messages"));
            }
        }
        None
    }

    /// Describes a failed request. A missing permission is no failure, but ends the checks.
    fn on_error(&mut self, error: &ClientError, description: &str) -> Option<String> {
        if error.code() != Some(ErrorCode::Forbidden) {
            return Some(format!("{description}: {error}"));
        }
        tracing::warn!(%error, "the watchdog cannot check that idle partitions accept records");
        self.topic = None;
        None
    }
}
