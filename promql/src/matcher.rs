//! A condition on one label, such as `job=~"web.*"`. A missing label counts as an empty one.

use regex_lite::{Regex, RegexBuilder};

use crate::labels::{Labels, get};

/// The size limit of a compiled regular expression is this number of bytes plus `REGEX_GROWTH` times the length of its
/// text. So a repetition such as `a{100000}` cannot make a short query expensive.
const REGEX_BYTES_MIN: usize = 8 << 10;
const REGEX_GROWTH: usize = 96;

/// The maximum number of groups in a regular expression. The limit saves memory, because matching stores the position
/// of every group for every state of the compiled expression.
const GROUPS_MAX: usize = 16;

/// A condition on one label.
#[derive(Debug, Clone)]
pub struct Matcher {
    /// The name of the label.
    pub name: String,
    test: Test,
    is_negated: bool,
    is_written_as_regex: bool,
}

#[derive(Debug, Clone)]
enum Test {
    Equals(String),
    Matches(Regex),
}

impl Matcher {
    /// Creates a matcher. `sign` is `=`, `!=`, `=~` or `!~`.
    pub(crate) fn new(name: &str, sign: &str, value: &str) -> Result<Self, String> {
        // A regular expression without special characters becomes an equality test, which lets the source read less.
        // Grafana writes `=~` even for a single value.
        let (is_negated, is_written_as_regex) = (sign.starts_with('!'), sign.ends_with('~'));
        let is_plain = !is_written_as_regex || regex_lite::escape(value) == value;
        let test =
            if is_plain { Test::Equals(value.to_owned()) } else { Test::Matches(anchored(value)?) };
        Ok(Self { name: name.to_owned(), test, is_negated, is_written_as_regex })
    }

    /// Returns the value that the label must have, if only one is accepted.
    #[must_use]
    pub fn only_value(&self) -> Option<&str> {
        match &self.test {
            Test::Equals(value) if !self.is_negated => Some(value),
            _ => None,
        }
    }

    /// Returns the value of the condition if it was written with a plain `=`.
    pub(crate) fn written_value(&self) -> Option<&str> {
        self.only_value().filter(|_| !self.is_written_as_regex)
    }

    /// Whether the label may have this value.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        let holds = match &self.test {
            Test::Equals(wanted) => wanted == value,
            Test::Matches(regex) => regex.is_match(value),
        };
        holds != self.is_negated
    }

    /// Whether a series with these labels satisfies the condition.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.accepts(get(labels, &self.name))
    }
}

/// Compiles a regular expression that must match a whole value.
pub(crate) fn anchored(text: &str) -> Result<Regex, String> {
    let bytes_max = REGEX_BYTES_MIN + REGEX_GROWTH * text.len();
    let regex = RegexBuilder::new(&format!("^(?:{text})$")).size_limit(bytes_max).build();
    let regex = regex.map_err(|error| format!("the regular expression is not valid: {error}"))?;
    if regex.captures_len() > GROUPS_MAX + 1 {
        return Err(format!("a regular expression has at most {GROUPS_MAX} groups: write (?:…)"));
    }
    Ok(regex)
}
