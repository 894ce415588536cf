//! Recognizes the samples that were measured before their container or host was removed, but arrive after the record
//! that announces the removal.
//!
//! Both records have the same key, so they keep their order unless their topics belong to different streams. Such a
//! sample could otherwise fire an alert that nothing ends.

use std::collections::HashMap;

use aklight_client::Message;
use aklight_common::PartitionId;
use aklight_protocol::monitoring::topics::{INFO_PREFIX, SAMPLES_PREFIX};
use aklight_rules::container::source_prefix;
use aklight_rules::evaluator::CONTAINERS_MAX;
use aklight_rules::sample::Sample;

/// The removals, by `{producer}/{container}` or `{producer}`.
#[derive(Debug, Default)]
pub(super) struct RecentRemovals(HashMap<String, Removal>);

/// The partition and the time of the record that announced a removal.
#[derive(Debug)]
struct Removal {
    partition: PartitionId,
    at_ms: u64,
}

impl RecentRemovals {
    /// Processes a record under `info/docker/`.
    pub(super) fn on_info(&mut self, message: &Message, info: &Sample) {
        let Some(name) = message.topic.as_str().strip_prefix(INFO_PREFIX) else {
            return;
        };
        let at_ms = match info.at_ms {
            Some(at_ms) if info.value == 0.0 => at_ms,
            _ => {
                self.0.remove(name);
                return;
            }
        };

        if self.0.len() >= CONTAINERS_MAX {
            // Samples follow a removal within moments, so nearly all entries are obsolete.
            self.0.clear();
        }
        let removal = Removal {
            partition: message.partition,
            at_ms,
        };
        self.0.insert(name.to_owned(), removal);
    }

    /// Whether a sample was measured before a removal in another partition.
    pub(super) fn precedes_removal(&self, message: &Message, sample: &Sample) -> bool {
        let name = source_prefix(&message.topic).strip_prefix(SAMPLES_PREFIX);
        name.and_then(|name| self.0.get(name))
            .is_some_and(|removal| {
                removal.partition != message.partition
                    && sample.at_ms.is_some_and(|ms| ms <= removal.at_ms)
            })
    }
}
