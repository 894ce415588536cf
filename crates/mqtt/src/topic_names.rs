//! Translates between MQTT's topics and AKLight's topics, and parses topic filters.
//!
//! AKLight topics have no empty level and no `|`. An empty level is stored as `%`, and `|` as `%7C`. A text that
//! already looks like one of these gets `25` after its percent sign. All other text stays as it is.

use std::borrow::Cow;

use aklight_common::Pattern;
use aklight_common::topic::check_topic;

use super::reason::{Reason, TOPIC_FILTER_INVALID, TOPIC_NAME_INVALID};

/// The prefix of a filter that also delivers the newest record of each topic.
pub(super) const LAST_PREFIX: &str = "$last/";

/// The prefix of a shared subscription. The name of the group follows.
const SHARE_PREFIX: &str = "$share/";

/// The kind of a subscription, which the prefix of its filter selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterKind {
    Plain,
    Last,
    Shared,
}

/// Whether a percent sign that is followed by `after` would be read as an escape. `is_level_start` is set if the sign is the
/// first character of a topic level.
fn is_escape(after: &str, is_level_start: bool) -> bool {
    let rest = after.trim_start_matches("25");
    rest.starts_with("7C") || is_level_start && rest.is_empty()
}

fn escape(name: &str) -> Cow<'_, str> {
    if !name.contains(['%', '|']) && !name.split('/').any(str::is_empty) {
        return Cow::Borrowed(name);
    }
    let level = |level: &str| {
        let mut text = String::from(if level.is_empty() { "%" } else { "" });
        for (index, character) in level.char_indices() {
            match character {
                '|' => text.push_str("%7C"),
                '%' if is_escape(&level[index + 1..], index == 0) => text.push_str("%25"),
                character => text.push(character),
            }
        }
        text
    };
    Cow::Owned(name.split('/').map(level).collect::<Vec<_>>().join("/"))
}

/// Returns the MQTT name of an AKLight topic.
pub(super) fn to_mqtt_name(topic: &str) -> Cow<'_, str> {
    if !topic.contains('%') {
        return Cow::Borrowed(topic);
    }
    let level = |level: &str| {
        let mut parts = level.split('%');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for after in parts {
            match (after.strip_prefix("7C"), after.strip_prefix("25")) {
                (Some(rest), _) => text.extend(["|", rest]),
                (_, Some(rest)) if is_escape(rest, after.len() + 1 == level.len()) => {
                    text.extend(["%", rest])
                }
                _ if level == "%" => {}
                _ => text.extend(["%", after]),
            }
        }
        text
    };
    Cow::Owned(topic.split('/').map(level).collect::<Vec<_>>().join("/"))
}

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
    let invalid = |text: &str| Reason::new(TOPIC_FILTER_INVALID, text);
    let (kind, pattern) =
        match (filter.strip_prefix(LAST_PREFIX), filter.strip_prefix(SHARE_PREFIX)) {
            (Some(pattern), _) => (FilterKind::Last, pattern),
            (_, Some(rest)) => {
                let is_name =
                    |group: &str| (1..=255).contains(&group.len()) && !group.contains(['+', '#']);
                let parts = rest.split_once('/').filter(|(group, _)| is_name(group));
                (FilterKind::Shared, parts.ok_or_else(|| invalid("write $share/GROUP/FILTER"))?.1)
            }
            _ => (FilterKind::Plain, filter),
        };
    if pattern.is_empty() {
        return Err(invalid("a topic filter must not be empty"));
    }
    Ok((kind, Pattern::new(&escape(pattern)).map_err(|error| invalid(&error.to_string()))?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_what_our_topics_cannot_hold_is_escaped() {
        for (mqtt, stored) in
            [("/a//b|c", "%/a/%/b%7Cc"), ("disk/%2Fdata/100%", "disk/%2Fdata/100%"), ("%", "%25")]
        {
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
