//! Counts the samples that conflict with an earlier one.

use std::collections::BTreeMap;

use aklight_common::labels;
use parking_lot::Mutex;

use crate::TOPIC;

/// The number of samples that were dropped because their series has another value at that time, by topic.
#[derive(Default)]
pub(crate) struct ConflictCounts(pub(crate) Mutex<BTreeMap<String, u64>>);

impl ConflictCounts {
    pub(crate) fn add(&self, encoded_labels: &str, count: usize) {
        if count > 0 {
            let topic = labels::value(encoded_labels, TOPIC);
            *self.0.lock().entry(topic.to_owned()).or_default() += count as u64;
        }
    }
}
