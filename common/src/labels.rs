//! The labels of a time series, and their text form `name{label="value"}`.
//!
//! A label set is one string, so that it is cheap to hash, compare and share. In this *encoded* form each name and each
//! value follows its length in bytes, which is written as one character. Blocks of the series store hold that form, so
//! it must not change.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The label that holds the name of a metric.
pub const NAME: &str = "__name__";

/// The maximum length of a deserialized name or value. The encoded form writes a length as one character.
const DESERIALIZED_BYTES_MAX: usize = 1 << 20;

/// Precedes the labels in an error about duplicate series. The consumer redacts what follows before it publishes the
/// error, which it receives only as text.
pub const DUPLICATE_SERIES_PHRASE: &str = " have the labels ";

/// Precedes the labels in an error about an ambiguous vector match. It is used like [`DUPLICATE_SERIES_PHRASE`].
pub const AMBIGUOUS_MATCH_PHRASE: &str = " of an operator match ";

/// Unicode has no characters in this range, so longer lengths are shifted past it.
const SURROGATES: std::ops::Range<u32> = 0xD800..0xE000;

/// A set of labels, ordered by name. No value is empty: such a label is omitted. Clones share the text.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Labels(Arc<str>);

/// Appends a label to an encoded label set. The caller adds the labels in the order of their names.
///
/// # Panics
/// If the name or the value has over a million bytes.
#[inline]
pub fn encode(out: &mut String, name: &str, value: &str) {
    if value.is_empty() {
        return;
    }
    for text in [name, value] {
        match u8::try_from(text.len()) {
            Ok(length @ ..0x80) => out.push(length.into()),
            _ => encode_long_length(out, text.len()),
        }
        out.push_str(text);
    }
}

#[cold]
fn encode_long_length(out: &mut String, length: usize) {
    let length = u32::try_from(length).unwrap_or(u32::MAX / 2);
    let shift = if length < SURROGATES.start {
        0
    } else {
        SURROGATES.end - SURROGATES.start
    };
    out.push(char::from_u32(length + shift).expect("labels are limited where they enter"));
}

/// Returns the names and values of an encoded label set. Stops where the text is not valid.
#[inline]
pub fn decode(mut encoded: &str) -> impl Iterator<Item = (&str, &str)> + Clone {
    #[inline]
    fn split(encoded: &str) -> Option<(&str, &str)> {
        let mut chars = encoded.chars();
        let length = u32::from(chars.next()?);
        let shift = if length < SURROGATES.start {
            0
        } else {
            SURROGATES.end - SURROGATES.start
        };
        chars.as_str().split_at_checked((length - shift) as usize)
    }
    std::iter::from_fn(move || {
        let (name, rest) = split(encoded)?;
        let (value, rest) = split(rest)?;
        encoded = rest;
        Some((name, value))
    })
}

/// Returns the value of a label in an encoded label set, which is empty if there is no such label.
#[inline]
#[must_use]
pub fn value<'a>(encoded: &'a str, name: &str) -> &'a str {
    decode(encoded)
        .find(|(label, _)| *label == name)
        .map_or("", |(_, value)| value)
}

impl Labels {
    /// Creates a label set. The labels may be in any order. Of two labels with the same name, the later one is used.
    pub fn new<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut labels: Vec<_> = labels.into_iter().collect();
        labels.reverse();
        labels.sort_by_key(|(name, _)| *name);
        labels.dedup_by_key(|(name, _)| *name);
        Self::from_sorted(labels.into_iter())
    }

    fn from_sorted<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut encoded = String::with_capacity(128);
        for (name, value) in labels {
            encode(&mut encoded, name, value);
        }
        Self(encoded.into())
    }

    /// Creates a label set from its encoded form.
    #[must_use]
    pub fn from_encoded(encoded: &str) -> Self {
        Self(encoded.into())
    }

    /// Returns the encoded form.
    #[must_use]
    pub fn encoded(&self) -> &str {
        &self.0
    }

    /// Returns the names and values, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        decode(&self.0)
    }

    /// Returns the value of a label, which is empty if there is no such label.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        value(&self.0, name)
    }

    /// Returns a copy in which a label has this value. An empty value removes the label.
    #[must_use]
    pub fn with(&self, name: &str, value: &str) -> Self {
        if self.get(name) == value {
            return self.clone();
        }
        let before = self.iter().take_while(|(label, _)| *label < name);
        let after = self.iter().skip_while(|(label, _)| *label <= name);
        Self::from_sorted(before.chain([(name, value)]).chain(after))
    }

    /// Returns the labels whose names satisfy `predicate`.
    #[must_use]
    pub fn filter(&self, predicate: impl Fn(&str) -> bool) -> Self {
        Self::from_sorted(self.iter().filter(|(name, _)| predicate(name)))
    }
}

/// A hash map with label sets as keys can be searched for an encoded label set.
impl std::borrow::Borrow<str> for Labels {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other.iter())
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        put_text(
            &mut text,
            self.get(NAME),
            self.iter().filter(|(name, _)| *name != NAME),
        );
        f.write_str(&text)
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let labels = BTreeMap::<String, String>::deserialize(deserializer)?;
        if labels
            .iter()
            .any(|(name, value)| name.len().max(value.len()) > DESERIALIZED_BYTES_MAX)
        {
            return Err(serde::de::Error::custom("a label has over 1 MiB"));
        }
        Ok(Self::from_sorted(
            labels.iter().map(|(name, value)| (&**name, &**value)),
        ))
    }
}

/// Looks the byte up, because branches on its class are mispredicted at every underscore and digit.
const fn is_name_byte(byte: u8) -> bool {
    const TABLE: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0_u8;
        while byte.is_ascii() {
            table[byte as usize] = byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':';
            byte += 1;
        }
        table
    };
    TABLE[byte as usize]
}

/// Whether the name of a metric or a label may be written without quotes.
fn is_plain_name(name: &str) -> bool {
    name.bytes()
        .next()
        .is_some_and(|first| !first.is_ascii_digit())
        && name.bytes().all(is_name_byte)
}

/// Appends a series as in the text exposition format of Prometheus: `up`, `up{job="web"}` or `{"a.b","c.d"="e"}`.
pub fn put_text<'a>(
    out: &mut String,
    name: &str,
    labels: impl Iterator<Item = (&'a str, &'a str)>,
) {
    let mut separator = '{';
    if is_plain_name(name) {
        out.push_str(name);
    } else if !name.is_empty() {
        out.push(std::mem::replace(&mut separator, ','));
        put_quoted(out, name);
    }

    for (label, value) in labels {
        out.push(std::mem::replace(&mut separator, ','));
        if is_plain_name(label) {
            out.push_str(label)
        } else {
            put_quoted(out, label)
        }
        out.push('=');
        put_quoted(out, value);
    }

    if separator == ',' {
        out.push('}');
    } else if name.is_empty() {
        out.push_str("{}");
    }
}

fn put_quoted(out: &mut String, mut text: &str) {
    out.push('"');
    while let Some(index) = text
        .bytes()
        .position(|byte| matches!(byte, b'"' | b'\\' | b'\n'))
    {
        out.push_str(&text[..index]);
        out.push('\\');
        out.push_str(if text[index..].starts_with('\n') {
            "n"
        } else {
            &text[index..=index]
        });
        text = &text[index + 1..];
    }
    out.push_str(text);
    out.push('"');
}

/// A label that was parsed from text.
pub type ParsedLabel<'a> = (Cow<'a, str>, Cow<'a, str>);

/// Parses the series at the beginning of `text`, as [`put_text`] writes it. Adds its labels to `labels` in the order of
/// the text, the name as [`NAME`]. Returns the rest of the text, or `None` if there is no valid series.
pub fn parse_text<'a>(text: &'a str, labels: &mut Vec<ParsedLabel<'a>>) -> Option<&'a str> {
    let (name, rest) = split_name(text);
    if !name.is_empty() {
        labels.push((NAME.into(), name.into()));
    }
    let Some(mut rest) = rest.trim_ascii_start().strip_prefix('{') else {
        return (!name.is_empty()).then_some(rest);
    };

    loop {
        rest = rest.trim_ascii_start();
        if let Some(rest) = rest.strip_prefix('}') {
            return Some(rest);
        }

        let (name, after) = match split_name(rest) {
            ("", _) => split_quoted(rest)?,
            (name, after) => (name.into(), after),
        };
        rest = match after.trim_ascii_start().strip_prefix('=') {
            Some(after) => {
                let (value, after) = split_quoted(after.trim_ascii_start())?;
                labels.push((name, value));
                after
            }
            None if rest.starts_with('"') => {
                labels.push((NAME.into(), name));
                after
            }
            None => return None,
        };
        rest = rest.trim_ascii_start();
        rest = rest.strip_prefix(',').unwrap_or(rest);
    }
}

fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .bytes()
        .position(|byte| !is_name_byte(byte))
        .unwrap_or(text.len());
    text.split_at(end)
}

/// Returns the string in quotes at the beginning of `text`, and the text after it.
fn split_quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let text = text.strip_prefix('"')?;
    let end = text
        .bytes()
        .position(|byte| byte == b'"' || byte == b'\\')?;
    if text[end..].starts_with('"') {
        return Some((text[..end].into(), &text[end + 1..]));
    }

    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value.into(), chars.as_str())),
            '\\' => match chars.next()? {
                'n' => value.push('\n'),
                c @ ('\\' | '"') => value.push(c),
                other => value.extend(['\\', other]),
            },
            c => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_label_set_is_sorted_and_has_no_empty_value() {
        let labels = Labels::new([
            ("b", "1"),
            (NAME, "up"),
            ("c", ""),
            ("b", "2"),
            ("a.b", "\""),
        ]);
        assert_eq!(labels.to_string(), r#"up{"a.b"="\"",b="2"}"#);
        assert_eq!(
            labels.with("b", "").with(NAME, "a b").to_string(),
            r#"{"a b","a.b"="\""}"#
        );
        assert_eq!(Labels::default().to_string(), "{}");
        let long = "x".repeat(0xD800);
        assert_eq!(labels.with("a", &long).get("a"), long);
    }

    proptest! {
        #[test]
        fn any_label_set_round_trips_through_text(map in btree_map("(?s)__name__|.{1,5}", "(?s).{1,200}", 0..5)) {
            let labels = Labels::new(map.iter().map(|(name, value)| (&**name, &**value)));
            prop_assert!(labels.iter().eq(map.iter().map(|(name, value)| (&**name, &**value))));
            let (text, mut parsed) = (format!("{labels} 1"), Vec::new());
            prop_assert_eq!(parse_text(&text, &mut parsed), Some(" 1"));
            prop_assert_eq!(Labels::new(parsed.iter().map(|(name, value)| (&**name, &**value))), labels);
        }
    }
}
