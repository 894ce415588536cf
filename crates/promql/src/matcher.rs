//! A label matcher, such as `job=~"web.*"`. A missing label counts as an empty one.

use aklight_common::labels::Labels;
use regex_lite::{Regex, RegexBuilder};

/// The size limit of a compiled regular expression is this number of bytes plus `REGEX_GROWTH` times the length of its
/// text. So a repetition such as `a{100000}` cannot make a short query expensive.
const REGEX_BYTES_MIN: usize = 8 << 10;
const REGEX_GROWTH: usize = 96;

/// The maximum number of capture groups in a regular expression. The limit saves memory, because matching stores the
/// position of every group for every state of the compiled expression.
const GROUPS_MAX: usize = 16;

/// A label matcher.
#[derive(Debug, Clone)]
pub struct Matcher {
    /// The name of the label.
    pub name: String,
    kind: MatchKind,
    is_negated: bool,
    is_written_as_regex: bool,
}

#[derive(Debug, Clone)]
enum MatchKind {
    Equals(String),
    Matches(Regex),
}

impl Matcher {
    /// Creates a matcher. `operator` is `=`, `!=`, `=~` or `!~`.
    pub(crate) fn new(name: &str, operator: &str, value: &str) -> Result<Self, String> {
        // A regular expression without special characters becomes an equality test, which lets the querier read less.
        // Grafana writes `=~` even for a single value.
        let (is_negated, is_written_as_regex) =
            (operator.starts_with('!'), operator.ends_with('~'));
        let is_literal = !is_written_as_regex || regex_lite::escape(value) == value;
        let kind = if is_literal {
            MatchKind::Equals(value.to_owned())
        } else {
            MatchKind::Matches(compile_anchored(value)?)
        };
        Ok(Self { name: name.to_owned(), kind, is_negated, is_written_as_regex })
    }

    /// Returns the value that the label must have, if only one is accepted.
    #[must_use]
    pub fn only_value(&self) -> Option<&str> {
        match &self.kind {
            MatchKind::Equals(value) if !self.is_negated => Some(value),
            _ => None,
        }
    }

    /// Returns the matcher's value if it was written with a plain `=`.
    pub(crate) fn written_value(&self) -> Option<&str> {
        self.only_value().filter(|_| !self.is_written_as_regex)
    }

    /// Whether the label may have this value.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        let is_match = match &self.kind {
            MatchKind::Equals(expected) => expected == value,
            MatchKind::Matches(regex) => regex.is_match(value),
        };
        is_match != self.is_negated
    }

    /// Whether a series with these labels satisfies the matcher.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.accepts(labels.get(&self.name))
    }
}

/// Compiles a regular expression that must match a whole value.
pub(crate) fn compile_anchored(text: &str) -> Result<Regex, String> {
    let bytes_max = REGEX_BYTES_MIN + REGEX_GROWTH * text.len();
    let regex = RegexBuilder::new(&format!("^(?s:{text})$")).size_limit(bytes_max).build();
    let regex = regex.map_err(|error| format!("the regular expression is not valid: {error}"))?;
    if regex.captures_len() > GROUPS_MAX + 1 {
        return Err(format!(
            "a regular expression must have at most {GROUPS_MAX} groups: write (?:…)"
        ));
    }
    Ok(regex)
}
