//! Parses an inline rule, as in a container's label: `> 90 for 2m clear < 80 repeat 30m`.
//!
//! An inline rule begins with a comparison, or with a word such as `unhealthy`. After that come the keywords `for`,
//! `clear`, `in` and `repeat`, in any order, each with its value. The parser returns the parts of the rule, or the
//! first error.

use std::collections::BTreeSet;

use crate::condition::{Condition, Predicate, ValueCondition, WindowFunction};
use crate::error::suggest;
use crate::values::{overlap_error, parse_duration_ms, parse_predicate};

/// The keywords that take a value, each with an example.
const KEYWORDS: [(&str, &str); 4] = [
    ("for", "for 2m"),
    ("clear", "clear < 80"),
    ("in", "in 10m"),
    ("repeat", "repeat 30m"),
];

const OPERATOR_CHARS: &[char] = &['<', '>', '=', '!'];

/// The parts of an inline rule, such as `> 90 for 2m`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct InlineRule {
    /// The comparison with which the rule's text begins, such as `> 90` in `> 90 for 2m`.
    pub fire: Option<Predicate>,
    /// The rule's first word, if the rule does not begin with a comparison: `unhealthy` in `unhealthy for 1m`.
    pub word: Option<String>,
    pub clear: Option<Predicate>,
    pub for_ms: u64,
    pub window_ms: Option<u64>,
    pub repeat_ms: Option<u64>,
}

impl InlineRule {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace().peekable();
        let mut rule = Self::default();
        match words.peek() {
            Some(word) if word.starts_with(OPERATOR_CHARS) => {
                rule.fire = Some(parse_predicate(&take_comparison(&mut words))?);
            }
            Some(word) if is_keyword(word) => {}
            Some(word) if word.starts_with(char::is_alphabetic) => {
                rule.word = words.next().map(str::to_owned);
            }
            _ => return Err("begin with a comparison, as in \"> 90 for 2m clear < 80\"".to_owned()),
        }

        let mut seen = BTreeSet::new();
        while let Some(word) = words.next() {
            let Some((_, example)) = KEYWORDS.iter().find(|(name, _)| *name == word) else {
                let names = KEYWORDS.map(|(name, _)| name);
                return Err(format!("unknown word '{word}': {}", suggest(word, &names)));
            };
            if !seen.insert(word) {
                return Err(format!("'{word}' appears twice: write it once"));
            }
            if words.peek().is_none() {
                return Err(format!("'{word}' needs a value: write {example}"));
            }

            match word {
                "clear" => rule.clear = Some(parse_predicate(&take_comparison(&mut words))?),
                "for" => rule.for_ms = take_duration(&mut words)?,
                "in" => rule.window_ms = Some(take_duration(&mut words)?),
                _ => rule.repeat_ms = Some(take_duration(&mut words)?),
            }
        }
        Ok(rule)
    }

    /// Converts this rule to a condition on the numeric field `field`.
    pub(super) fn to_value_condition(&self, field: &str) -> Result<ValueCondition, String> {
        let Some(fire) = self.fire.clone() else {
            return Err("begin with a comparison, as in \"> 90 for 2m clear < 80\"".to_owned());
        };
        let clear = self.clear.clone().unwrap_or_else(|| fire.negate());
        if let Some(error) = overlap_error(&fire, &clear) {
            return Err(error);
        }

        Ok(ValueCondition {
            field: field.to_owned(),
            fire,
            clear,
            for_ms: self.for_ms,
            clear_for_ms: 0,
            window: self.window_ms.map(WindowFunction::Increase),
        })
    }

    /// Converts this rule to a condition that fires when samples are missing. `example` is shown in the error message.
    pub(super) fn to_absence_condition(&self, example: &str) -> Result<Condition, String> {
        match self {
            Self {
                for_ms: after_ms @ 1..,
                clear: None,
                window_ms: None,
                ..
            } => Ok(Condition::Absent {
                after_ms: *after_ms,
            }),
            _ => Err(format!("write a duration, as in {example}")),
        }
    }
}

fn is_keyword(word: &str) -> bool {
    KEYWORDS.iter().any(|(name, _)| *name == word)
}

/// Reads a comparison, which may be one word or two: `>90` or `> 90`.
fn take_comparison<'a>(words: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>) -> String {
    let first = words.next().unwrap_or_default();
    let is_operator_only = first.chars().all(|c| OPERATOR_CHARS.contains(&c));
    let second = if is_operator_only {
        words.next().unwrap_or_default()
    } else {
        ""
    };
    format!("{first} {second}").trim_end().to_owned()
}

/// Reads a duration, which may have several words: `1h 30m`.
fn take_duration<'a>(
    words: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>,
) -> Result<u64, String> {
    let mut text = words.next().unwrap_or_default().to_owned();
    while let Some(word) = words.next_if(|word| word.starts_with(|c: char| c.is_ascii_digit())) {
        text = format!("{text} {word}");
    }
    parse_duration_ms(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyword_order_and_whitespace_do_not_matter() {
        let one = InlineRule::parse("> 90 for 1h 30m clear < 80 repeat 30m").expect("valid");
        let two = InlineRule::parse("  >90  repeat 30m clear <80 for 90m").expect("valid");
        assert_eq!(one, two);
        assert_eq!((one.for_ms, one.repeat_ms), (5_400_000, Some(1_800_000)));
    }

    #[test]
    fn a_word_may_replace_the_comparison() {
        let rule = InlineRule::parse("unhealthy for 1m").expect("valid");
        assert_eq!(
            (rule.word.as_deref(), rule.for_ms),
            (Some("unhealthy"), 60_000)
        );
        for bad in ["", "90", "> ninety%", "unhealthy 1m"] {
            assert!(InlineRule::parse(bad).is_err(), "{bad}");
        }
    }
}
