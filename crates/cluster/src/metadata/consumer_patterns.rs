//! The patterns that persistent consumers subscribe to. They are used only to count a consumer's lag.
//!
//! A consumer has the patterns of its connection that subscribed or unsubscribed last. It keeps them when it
//! disconnects or ends its last subscription. They are written in the background, and only if they have changed.

use std::collections::BTreeMap;

use aklight_common::Pattern;
use serde::{Deserialize, Serialize};

/// The maximum number of patterns that are stored for a consumer.
pub const CONSUMER_PATTERNS_MAX: usize = 128;

/// The maximum size of the patterns of one consumer, and of all consumers, in bytes. The whole metadata must fit into
/// one message between brokers.
const CONSUMER_BYTES_MAX: usize = 4 << 10;
const TOTAL_BYTES_MAX: usize = 2 << 20;

/// What a persistent consumer subscribes to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerPatterns {
    /// The account of the connection; empty on a broker that requires no login.
    pub account: String,
    /// The sorted patterns. The list is empty if they exceed a limit.
    pub patterns: Vec<Pattern>,
}

impl ConsumerPatterns {
    /// Sorts the patterns of a consumer. If they are too large to be stored, none is kept.
    pub fn new(account: &str, mut patterns: Vec<Pattern>) -> Self {
        patterns.sort_unstable();
        let mut new = Self {
            account: account.to_owned(),
            patterns,
        };
        if new.bytes() > CONSUMER_BYTES_MAX {
            new.patterns = Vec::new();
        }
        new
    }

    fn bytes(&self) -> usize {
        // JSON adds two quotes and a comma.
        self.patterns
            .iter()
            .map(|pattern| pattern.as_str().len() + 3)
            .sum()
    }
}

/// Applies `changes` to the patterns of all consumers.
pub(super) fn apply(
    all: &mut BTreeMap<String, ConsumerPatterns>,
    changes: BTreeMap<String, ConsumerPatterns>,
) {
    all.retain(|id, _| !changes.contains_key(id));
    let mut bytes: usize = all.values().map(ConsumerPatterns::bytes).sum();
    for (id, mut new) in changes {
        if bytes + new.bytes() > TOTAL_BYTES_MAX {
            new.patterns = Vec::new();
        }
        bytes += new.bytes();
        all.insert(id, new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(count: usize) -> ConsumerPatterns {
        let pattern = |number| Pattern::new(&format!("{number:097}")).expect("a pattern");
        ConsumerPatterns::new("", (0..count).map(pattern).collect())
    }

    #[test]
    fn patterns_beyond_a_limit_become_unknown_and_are_never_shortened() {
        assert_eq!(
            [40, 41].map(|count| patterns(count).patterns.len()),
            [40, 0]
        );

        let mut all = BTreeMap::new();
        apply(
            &mut all,
            (0..600)
                .map(|number| (format!("{number:03}"), patterns(40)))
                .collect(),
        );
        assert_eq!(["523", "524"].map(|id| all[id].patterns.len()), [40, 0]);

        apply(
            &mut all,
            [
                ("000".to_owned(), patterns(1)),
                ("524".to_owned(), patterns(40)),
            ]
            .into(),
        );
        assert_eq!(["000", "524"].map(|id| all[id].patterns.len()), [1, 40]);
    }
}
