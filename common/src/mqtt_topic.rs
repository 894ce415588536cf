//! Translates between MQTT's topics and AKLight's topics, and parses topic filters.
//!
//! AKLight topics have no empty level and no `|`. An empty level is stored as `%`, and `|` as `%7C`. A text that
//! already looks like one of these gets `25` after its percent sign. All other text stays as it is.

use std::borrow::Cow;

use crate::Pattern;

/// The prefix of a filter that also delivers the newest record of each topic.
pub const LAST_PREFIX: &str = "$last/";

/// The prefix of a shared subscription. The name of the group follows.
pub const SHARE_PREFIX: &str = "$share/";

/// The kind of a subscription, which the prefix of its filter selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterKind {
    /// No prefix.
    Plain,
    /// [`LAST_PREFIX`].
    Last,
    /// [`SHARE_PREFIX`].
    Shared,
}

/// Whether a percent sign that is followed by `after` would be read as an escape. `is_level_start` is set if the sign
/// is the first character of a topic level.
fn is_escape(after: &str, is_level_start: bool) -> bool {
    let rest = after.trim_start_matches("25");
    rest.starts_with("7C") || is_level_start && rest.is_empty()
}

/// Returns the AKLight topic or pattern for an MQTT name or filter. The result may not be valid.
#[must_use]
pub fn escape(name: &str) -> Cow<'_, str> {
    if !name.contains(['%', '|']) && !name.split('/').any(str::is_empty) {
        return Cow::Borrowed(name);
    }

    Cow::Owned(
        name.split('/')
            .map(escape_level)
            .collect::<Vec<_>>()
            .join("/"),
    )
}

fn escape_level(level: &str) -> String {
    let mut text = String::from(if level.is_empty() { "%" } else { "" });
    for (index, character) in level.char_indices() {
        match character {
            '|' => text.push_str("%7C"),
            '%' if is_escape(&level[index + 1..], index == 0) => text.push_str("%25"),
            character => text.push(character),
        }
    }
    text
}

/// Returns the MQTT name of an AKLight topic.
#[must_use]
pub fn to_mqtt_name(topic: &str) -> Cow<'_, str> {
    if !topic.contains('%') {
        return Cow::Borrowed(topic);
    }

    Cow::Owned(
        topic
            .split('/')
            .map(unescape_level)
            .collect::<Vec<_>>()
            .join("/"),
    )
}

fn unescape_level(level: &str) -> String {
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
}

/// Returns the kind and the pattern of a topic filter.
///
/// # Errors
/// The reason why the filter is not valid.
pub fn parse_filter(filter: &str) -> Result<(FilterKind, Pattern), String> {
    let (kind, pattern) = if let Some(pattern) = filter.strip_prefix(LAST_PREFIX) {
        (FilterKind::Last, pattern)
    } else if let Some(rest) = filter.strip_prefix(SHARE_PREFIX) {
        let is_name = |group: &str| (1..=255).contains(&group.len()) && !group.contains(['+', '#']);
        let (_, pattern) = rest
            .split_once('/')
            .filter(|(group, _)| is_name(group))
            .ok_or("write $share/GROUP/FILTER")?;
        (FilterKind::Shared, pattern)
    } else {
        (FilterKind::Plain, filter)
    };

    if pattern.is_empty() {
        return Err("a topic filter must not be empty".to_owned());
    }
    let pattern = Pattern::new(&escape(pattern)).map_err(|error| error.to_string())?;
    Ok((kind, pattern))
}
