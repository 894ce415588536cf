//! Collects the lag of native consumers, Kafka groups and MQTT sessions. A value that is not known has no sample.

use aklight_protocol::api::ConsumerView;

use super::snapshot::{Family, Labels, ScrapeSnapshot};

const LAG: Family = Family::new(
    "aklight_consumer_lag",
    "The consumer's own messages that it has not acknowledged.",
);
const PATTERN_LAG: Family = Family::new(
    "aklight_consumer_pattern_lag",
    "The lag of a consumer in one topic or pattern.",
);
const CONNECTED: Family = Family::new(
    "aklight_consumer_connected",
    "1 if the consumer is connected, or the group has members.",
);

/// A consumer with more subscriptions has only its total lag. Clients choose their subscriptions, and could otherwise
/// create millions of series.
const PATTERNS_MAX: usize = 100;

pub(super) fn collect(consumers: &[ConsumerView], snapshot: &mut ScrapeSnapshot) {
    for consumer in consumers {
        // The account of the other kinds can change, which would begin a new series.
        let account = if consumer.kind.is_per_account() {
            consumer.account.as_str()
        } else {
            ""
        };
        let names = [
            ("kind", consumer.kind.as_str()),
            ("consumer", consumer.id.as_str()),
            ("account", account),
        ];
        let labels = Labels::new(names);
        snapshot.add(LAG, &labels, consumer.lag.map(|lag| lag as f64));
        snapshot.add(CONNECTED, &labels, consumer.connected.map(f64::from));

        if consumer.subscriptions.len() <= PATTERNS_MAX {
            for subscription in &consumer.subscriptions {
                let labels = names
                    .into_iter()
                    .chain([("pattern", subscription.pattern.as_str())]);
                snapshot.add(
                    PATTERN_LAG,
                    &Labels::new(labels),
                    Some(subscription.lag as f64),
                );
            }
        }
    }
}
