//! Patterns over topics, with the wildcards of MQTT 3.1.1, section 4.7.
//!
//! `+` matches one whole level. `#` is allowed only as the last level, and matches the level before it and everything
//! below. A pattern that begins with a wildcard does not match topics whose first level begins with `$` (section
//! 4.7.2).

use std::fmt;
use std::sync::Arc;

use crate::topic::{TopicError, check_levels, has_c1};

/// The reason why a text is not a valid pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// An error that would make a topic invalid too.
    #[error("a pattern is a topic with wildcards: {0}")]
    Levels(TopicError),
    /// A wildcard is only part of a level, as in `a+/b` or `a#`.
    #[error("'+' and '#' stand for whole levels: write metrics/+/cpu or metrics/#")]
    PartialWildcard,
    /// `#` is not the last level, as in `a/#/b`.
    #[error("'#' must be the last level of a pattern")]
    HashNotLast,
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<TopicError> for PatternError {
    fn from(error: TopicError) -> Self {
        Self::Levels(error)
    }
}

/// A validated pattern. Cloning shares the text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(Arc<str>);

impl Pattern {
    /// Validates a pattern.
    ///
    /// # Errors
    /// The reason why the text is not a valid pattern.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        check_pattern(text.as_bytes()).map(|text| Self(Arc::from(text)))
    }

    /// Returns the pattern that matches every topic, except those that begin with `$`.
    #[must_use]
    pub fn all() -> Self {
        Self(Arc::from("#"))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the levels, starting at the root.
    pub fn levels(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    /// Returns the only topic that this pattern matches, if it has no wildcard.
    #[must_use]
    pub fn as_literal(&self) -> Option<&str> {
        (!self.0.contains(['+', '#'])).then_some(&self.0)
    }

    /// Whether this pattern matches every topic that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        if other.0.starts_with('$') && self.0.starts_with(['+', '#']) {
            return false;
        }
        let mut others = other.0.split('/');
        for level in self.0.split('/') {
            match (level, others.next()) {
                ("#", _) => return true,
                ("+", Some(other)) if other != "#" => {}
                (level, Some(other)) if level == other => {}
                _ => return false,
            }
        }
        others.next().is_none()
    }

    /// Returns the pattern that matches exactly the topics that both patterns match, or `None` if there is no such
    /// topic.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let excludes =
            |one: &Self, other: &Self| one.0.starts_with(['+', '#']) && other.0.starts_with('$');
        if excludes(self, other) || excludes(other, self) {
            return None;
        }

        let mut left = self.levels();
        let mut right = other.levels();
        let mut both = Vec::new();
        loop {
            match (left.next(), right.next()) {
                (Some("#"), level) => {
                    both.extend(level);
                    both.extend(right);
                    break;
                }
                (level, Some("#")) => {
                    both.extend(level);
                    both.extend(left);
                    break;
                }
                (None, None) => break,
                (Some("+"), Some(level)) | (Some(level), Some("+")) => both.push(level),
                (Some(level), Some(same)) if level == same => both.push(level),
                _ => return None,
            }
        }
        Some(Self(both.join("/").into()))
    }

    /// Whether a topic's name matches.
    #[must_use]
    pub fn matches(&self, topic: &str) -> bool {
        if topic.starts_with('$') && self.0.starts_with(['+', '#']) {
            return false;
        }

        // This quick check rejects most topics that do not match, because they differ in their last byte. It does not
        // apply if the pattern ends in a wildcard.
        let last = self.0.bytes().next_back();
        if !matches!(last, Some(b'+' | b'#')) && last != topic.bytes().next_back() {
            return false;
        }

        let mut topic = topic.split('/');
        let mut pattern = self.0.split('/');
        loop {
            match (pattern.next(), topic.next()) {
                (Some("#"), _) | (None, None) => return true,
                (Some("+"), Some(_)) => {}
                (Some(expected), Some(level)) if expected == level => {}
                _ => return false,
            }
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({:?})", &*self.0)
    }
}

impl serde::Serialize for Pattern {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> serde::Deserialize<'de> for Pattern {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl std::str::FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        Self::new(text)
    }
}

/// Checks that untrusted bytes are a valid pattern, and returns them as text without copying them.
///
/// # Errors
/// The reason why the bytes are not a valid pattern.
pub fn check_pattern(text: &[u8]) -> Result<&str, PatternError> {
    let checked = check_levels(text)?;
    if text
        .iter()
        .any(|byte| *byte < 0x20 || matches!(*byte, 0x7f | b'|'))
        || has_c1(text)
    {
        return Err(TopicError::Forbidden.into());
    }

    let mut after_hash = false;
    for level in checked.split('/') {
        if after_hash {
            return Err(PatternError::HashNotLast);
        }
        if level.len() > 1 && level.contains(['+', '#']) {
            return Err(PatternError::PartialWildcard);
        }
        after_hash = level == "#";
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn check(pattern: &str, topic: &str, expect: bool) {
        let parsed = Pattern::new(pattern).expect(pattern);
        assert_eq!(parsed.matches(topic), expect, "{pattern} over {topic}");
    }

    #[test]
    fn a_pattern_covers_another_if_it_matches_a_superset_of_its_topics() {
        for (one, other, expect) in [
            ("metrics/docker/#", "metrics/docker/+/cpu", true),
            ("metrics/docker/#", "metrics/docker", true),
            ("metrics/+/cpu", "metrics/web/cpu", true),
            ("metrics/+/cpu", "metrics/+/cpu", true),
            ("#", "a/#", true),
            ("metrics/+", "metrics/#", false),
            ("metrics/docker/+/cpu", "metrics/docker/#", false),
            ("metrics/docker/#", "metrics/shop/orders", false),
            ("a/b", "a/b/c", false),
            ("a/b/c", "a/b", false),
            ("+/#", "$SYS/x", false),
        ] {
            let pattern = |text: &str| Pattern::new(text).expect(text);
            assert_eq!(
                pattern(one).covers(&pattern(other)),
                expect,
                "{one} covers {other}"
            );
        }
    }

    #[test]
    fn an_intersection_matches_the_topics_that_both_patterns_match() {
        let texts = |levels: &[&str]| {
            let mut paths = vec![Vec::new()];
            for index in 0..1 + levels.len() + levels.len().pow(2) {
                let longer = levels
                    .iter()
                    .map(|level| [&paths[index][..], &[*level]].concat());
                paths.extend(longer.collect::<Vec<_>>());
            }

            paths
                .iter()
                .skip(1)
                .map(|levels| levels.join("/"))
                .collect::<Vec<_>>()
        };
        let patterns = texts(&["a", "$s", "+", "#"]);
        let patterns: Vec<_> = patterns
            .iter()
            .flat_map(|text| Pattern::new(text))
            .collect();
        let topics = texts(&["a", "b", "$s"]);

        for (one, other) in patterns
            .iter()
            .flat_map(|a| patterns.iter().map(move |b| (a, b)))
        {
            let both = one.intersection(other);
            for topic in &topics {
                let expect = one.matches(topic) && other.matches(topic);
                let found = both.as_ref().is_some_and(|both| both.matches(topic));
                assert_eq!(found, expect, "{one} and {other} over {topic}");
                assert!(
                    !one.covers(other) || expect == other.matches(topic),
                    "{one}, {other}"
                );
            }
        }
    }

    #[test]
    fn plus_matches_one_level() {
        check("a/+/c", "a/b/c", true);
        check("a/+/c", "a/b/d/c", false);
        check("a/+", "a", false);
        check("+", "a", true);
        check("+/+", "a", false);
    }

    #[test]
    fn hash_matches_its_parent_and_all_descendants() {
        check("metrics/#", "metrics", true);
        check("metrics/#", "metrics/a/b", true);
        check("metrics/#", "metricsx", false);
        check("#", "a/b", true);
        check("a/+/#", "a/b", true);
        check("a/+/#", "a", false);
    }

    #[test]
    fn dollar_topics_need_a_literal_first_level() {
        check("#", "$SYS/x", false);
        check("+/x", "$SYS/x", false);
        check("$SYS/#", "$SYS/x", true);
        check("a/#", "a/$b", true);
    }

    #[test]
    fn wildcards_are_whole_levels_and_hash_is_last() {
        assert_eq!(Pattern::new("a/b+"), Err(PatternError::PartialWildcard));
        assert_eq!(Pattern::new("a#"), Err(PatternError::PartialWildcard));
        assert_eq!(Pattern::new("##"), Err(PatternError::PartialWildcard));
        assert_eq!(Pattern::new("a/#/b"), Err(PatternError::HashNotLast));
        assert_eq!(Pattern::new("#/#"), Err(PatternError::HashNotLast));
        assert_matches!(Pattern::new("a//b"), Err(PatternError::Levels(_)));
        assert_matches!(Pattern::new(""), Err(PatternError::Levels(_)));
    }
}
