//! Checks the topic names and filters in packets. [`aklight_common::mqtt_topic`] translates them.

use std::borrow::Cow;

use aklight_common::Pattern;
use aklight_common::mqtt_topic::{self, SHARE_PREFIX, escape};
pub(super) use aklight_common::mqtt_topic::{FilterKind, LAST_PREFIX, to_mqtt_name};
use aklight_common::topic::check_topic;

use super::reason::{Reason, TOPIC_FILTER_INVALID, TOPIC_NAME_INVALID};

/// Returns the AKLight topic for the name in a PUBLISH packet.
pub(super) fn to_topic(name: &str) -> Result<Cow<'_, str>, Reason> {
    let invalid = |text: String| Reason::new(TOPIC_NAME_INVALID, text);
    if name.is_empty() || name.starts_with(LAST_PREFIX) || name.starts_with(SHARE_PREFIX) {
        return Err(invalid(format!(
            "a topic must not be empty, or begin with {LAST_PREFIX} or {SHARE_PREFIX}"
        )));
    }
    let topic = escape(name);
    check_topic(topic.as_bytes()).map_err(|error| invalid(error.to_string()))?;
    Ok(topic)
}

/// Returns the kind and the pattern of a topic filter.
pub(super) fn parse_filter(filter: &str) -> Result<(FilterKind, Pattern), Reason> {
    mqtt_topic::parse_filter(filter).map_err(|text| Reason::new(TOPIC_FILTER_INVALID, text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_what_our_topics_cannot_hold_is_escaped() {
        for (mqtt, stored) in [
            ("/a//b|c", "%/a/%/b%7Cc"),
            ("disk/%2Fdata/100%", "disk/%2Fdata/100%"),
            ("%", "%25"),
        ] {
            assert_eq!(to_topic(mqtt).as_deref(), Ok(stored));
        }
    }

    proptest! {
        #[test]
        fn names_and_topics_round_trip(name in "(%|25|7C|[|/aé]){1,8}") {
            let topic = to_topic(&name).expect("valid");
            prop_assert_eq!(to_mqtt_name(&topic), name.as_str());
            if check_topic(name.as_bytes()).is_ok() {
                let mqtt_name = to_mqtt_name(&name);
                prop_assert_eq!(escape(&mqtt_name), name.as_str());
            }
        }
    }
}
