//! A label matcher, such as `job=~"web.*"`. A missing label counts as an empty one.

use std::collections::BTreeSet;

use aklight_common::budget::Budget;
use aklight_common::labels::Labels;
use aklight_common::re2::GroupMode;

use crate::bounded_regex::{BoundedRegex, RegexError};

/// The memory of an alternative such as `b` in `a|b`, besides its text, in bytes.
const ALTERNATIVE_BYTES: usize = 64;

/// A label matcher.
#[derive(Debug, Clone)]
pub struct Matcher {
    /// The name of the label.
    pub name: String,
    kind: MatchKind,
    prefix: String,
    is_negated: bool,
    is_written_as_regex: bool,
}

#[derive(Debug, Clone)]
enum MatchKind {
    Equals(String),
    OneOf(BTreeSet<String>),
    Matches(BoundedRegex),
}

impl Matcher {
    /// Creates a matcher. `operator` is `=`, `!=`, `=~` or `!~`.
    pub(crate) fn new(
        name: &str,
        operator: &str,
        value: &str,
        budget: &Budget,
    ) -> Result<Self, RegexError> {
        let is_negated = operator.starts_with('!');
        let is_written_as_regex = operator.ends_with('~');
        let kind = if is_written_as_regex {
            MatchKind::from_regex(value, budget)?
        } else {
            MatchKind::Equals(value.to_owned())
        };
        let prefix = match &kind {
            MatchKind::Matches(_) if !is_negated => literal_prefix(value),
            _ => "",
        };
        Ok(Self {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            kind,
            is_negated,
            is_written_as_regex,
        })
    }

    /// Creates the matcher `name="value"`.
    #[must_use]
    pub fn equals(name: &str, value: &str) -> Self {
        Self {
            name: name.to_owned(),
            kind: MatchKind::Equals(value.to_owned()),
            prefix: String::new(),
            is_negated: false,
            is_written_as_regex: false,
        }
    }

    /// Creates a matcher that accepts each of some values.
    #[must_use]
    pub fn one_of(name: &str, values: BTreeSet<String>) -> Self {
        Self {
            kind: MatchKind::OneOf(values),
            ..Self::equals(name, "")
        }
    }

    /// Creates the matcher `name!=""`.
    #[must_use]
    pub fn is_present(name: &str) -> Self {
        Self {
            is_negated: true,
            ..Self::equals(name, "")
        }
    }

    /// Returns the value that the label must have, if only one is accepted.
    #[must_use]
    pub fn only_value(&self) -> Option<&str> {
        match &self.kind {
            MatchKind::Equals(value) if !self.is_negated => Some(value),
            _ => None,
        }
    }

    /// Returns a text with which all accepted values begin. It may be empty. An index need not test other values.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the matcher's value if it was written with a plain `=`.
    pub(crate) fn written_value(&self) -> Option<&str> {
        if self.is_written_as_regex {
            None
        } else {
            self.only_value()
        }
    }

    /// Whether the label may have this value. The result is meaningless once the query's budget is exhausted.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        let is_match = match &self.kind {
            MatchKind::Equals(expected) => expected == value,
            MatchKind::OneOf(values) => values.contains(value),
            MatchKind::Matches(regex) => regex.is_match(value) == Ok(true),
        };
        is_match != self.is_negated
    }

    /// Whether a series with these labels satisfies the matcher.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.accepts(labels.get(&self.name))
    }
}

impl MatchKind {
    /// Grafana writes a variable as `(a|b)`, even if it has one value or thousands. An equality test lets the querier
    /// read less, and a set is not subject to the size limit of regular expressions.
    fn from_regex(text: &str, budget: &Budget) -> Result<Self, RegexError> {
        budget.charge(ALTERNATIVE_BYTES * text.matches('|').count())?;
        Ok(match literal_alternatives(text) {
            Some(mut values) if values.len() == 1 => {
                Self::Equals(values.pop_first().unwrap_or_default())
            }
            Some(values) => Self::OneOf(values),
            None => Self::Matches(BoundedRegex::anchored(
                text,
                GroupMode::NonCapturing,
                budget,
            )?),
        })
    }
}

/// Returns a text with which every match of a regular expression begins.
fn literal_prefix(text: &str) -> &str {
    if text.contains('|') {
        return "";
    }

    let is_literal = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_/:".contains(byte);
    let length = text.bytes().take_while(is_literal).count();
    // Whatever follows may make the last character optional, as in `ab?`. A dot cannot.
    if text[length..].starts_with('.') {
        &text[..length]
    } else {
        &text[..length.saturating_sub(1)]
    }
}

/// Returns the texts that a regular expression matches, if it only lists them.
fn literal_alternatives(text: &str) -> Option<BTreeSet<String>> {
    let in_group = text
        .strip_prefix('(')
        .and_then(|rest| rest.strip_suffix(')'));
    let mut characters = in_group.unwrap_or(text).chars();

    let mut values = BTreeSet::new();
    let mut value = String::new();
    while let Some(character) = characters.next() {
        match character {
            '|' => {
                values.insert(std::mem::take(&mut value));
            }
            '\\' => value.push(characters.next().filter(char::is_ascii_punctuation)?),
            _ if ".+*?()[]{}^$".contains(character) => return None,
            _ => value.push(character),
        }
    }
    values.insert(value);
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_of_an_expression_excludes_no_match() {
        for (expression, prefix) in [
            ("web-1.*", "web-1"),
            ("web?.+", "we"),
            ("web{0}x", "we"),
            ("web.*|db", ""),
            ("(?i)web.*", ""),
            (".*web", ""),
        ] {
            assert_eq!(literal_prefix(expression), prefix, "{expression}");
        }
    }
}
