//! Topics: the names under which records are stored, as levels joined by `/`.
//!
//! Every [`Topic`] has 1 to 32 levels, none of them empty, and at most 255 bytes of UTF-8, without `+`, `#`, `|`, NUL
//! or another control character.

use std::fmt;
use std::sync::Arc;

use crate::byte_scan;
use crate::limits::{TOPIC_BYTES_MAX, TOPIC_LEVELS_MAX};

/// Why a name is not a valid topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    /// Longer than [`TOPIC_BYTES_MAX`].
    #[error("a topic must have at most {TOPIC_BYTES_MAX} bytes, but this one has {0}")]
    TooLong(usize),
    /// More than [`TOPIC_LEVELS_MAX`] levels.
    #[error("a topic must have at most {TOPIC_LEVELS_MAX} levels, but this one has {0}")]
    TooDeep(usize),
    /// An empty name, or an empty level.
    #[error("a topic must not have an empty level: write metrics/docker/web/cpu")]
    EmptyLevel,
    /// Bytes that are not valid UTF-8.
    #[error("a topic must be UTF-8 text")]
    NotUtf8,
    /// A character that is not allowed in topics.
    #[error("a topic must not contain '+', '#', '|', NUL or another control character")]
    Forbidden,
}

/// A validated topic name. Cloning shares the text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(Arc<str>);

impl Topic {
    /// Validates a name.
    ///
    /// # Errors
    /// The reason why the name is not a valid topic.
    pub fn new(name: &str) -> Result<Self, TopicError> {
        check_topic(name.as_bytes()).map(|name| Self(Arc::from(name)))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the levels, starting at the root.
    pub fn levels(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Topic({:?})", &*self.0)
    }
}

impl AsRef<str> for Topic {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// Topics are ordered by their text, and can be looked up by it.
impl std::borrow::Borrow<str> for Topic {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl std::str::FromStr for Topic {
    type Err = TopicError;

    fn from_str(name: &str) -> Result<Self, TopicError> {
        Self::new(name)
    }
}

/// Checks that untrusted bytes are a valid topic, and returns them as text without copying them.
///
/// # Errors
/// The reason why the bytes are not a valid topic.
pub fn check_topic(name: &[u8]) -> Result<&str, TopicError> {
    if is_plain_ascii(name) {
        return std::str::from_utf8(name).map_err(|_| TopicError::NotUtf8);
    }
    check_slow(name)
}

/// The slow path, for a name that the ASCII fast path did not accept.
#[cold]
fn check_slow(name: &[u8]) -> Result<&str, TopicError> {
    let text = check_levels(name)?;
    // Every forbidden character is a single byte in UTF-8, except for the C1 controls (U+0080 to U+009F). These are two
    // bytes, of which the first is 0xC2.
    if name.iter().any(|byte| is_forbidden(*byte)) || has_c1(name) {
        return Err(TopicError::Forbidden);
    }
    Ok(text)
}

const fn is_forbidden(byte: u8) -> bool {
    byte < 0x20 || matches!(byte, 0x7f | b'+' | b'#' | b'|')
}

/// Whether the name is a valid topic in plain ASCII. This is a fast path: it checks many bytes at a
/// time, and nearly every topic passes it. A name that fails this test may still be a valid topic.
fn is_plain_ascii(name: &[u8]) -> bool {
    let (Some(first), Some(last)) = (name.first(), name.last()) else {
        return false;
    };
    let is_short = name.len() < 2 * TOPIC_LEVELS_MAX
        || name.len() <= TOPIC_BYTES_MAX && count_levels(name) <= TOPIC_LEVELS_MAX;
    is_short
        && *first != b'/'
        && *last != b'/'
        && byte_scan::has_none(name, needs_slow_check)
        && byte_scan::has_no_pair(name, |before, byte| (before == b'/') & (byte == b'/'))
}

/// Whether a topic with this byte needs the full check. This is true for forbidden bytes, and for some that are allowed
/// but rare: `}`, `~` and all bytes that are not ASCII.
const fn needs_slow_check(byte: u8) -> bool {
    // `+` and `#` differ only in this bit. With the bit set, one comparison tests for both.
    const DIFFERENCE: u8 = b'+' ^ b'#';
    (byte < 0x20) | (byte >= b'|') | (byte | DIFFERENCE == b'+' | DIFFERENCE)
}

fn count_levels(name: &[u8]) -> usize {
    1 + name.iter().filter(|byte| **byte == b'/').count()
}

/// Checks the rules that topics and patterns share: length, UTF-8, number of levels, no empty level.
pub(crate) fn check_levels(name: &[u8]) -> Result<&str, TopicError> {
    if name.len() > TOPIC_BYTES_MAX {
        return Err(TopicError::TooLong(name.len()));
    }
    let text = std::str::from_utf8(name).map_err(|_| TopicError::NotUtf8)?;
    let mut levels = 0;
    let mut level_bytes = 0;
    for byte in name.iter().chain(std::iter::once(&b'/')) {
        if *byte == b'/' {
            if level_bytes == 0 {
                return Err(TopicError::EmptyLevel);
            }
            levels += 1;
            level_bytes = 0;
        } else {
            level_bytes += 1;
        }
    }

    if levels > TOPIC_LEVELS_MAX {
        return Err(TopicError::TooDeep(levels));
    }
    Ok(text)
}

pub(crate) fn has_c1(name: &[u8]) -> bool {
    name.windows(2)
        .any(|pair| pair[0] == 0xc2 && (0x80..=0x9f).contains(&pair[1]))
}

/// Decodes the percent escapes in one level of a topic, as in `%2Fdata`. An escape is `%` and two
/// hexadecimal digits, and stands for a byte that a topic cannot contain.
#[must_use]
pub fn unescape(level: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(level.len());
    let mut rest = level.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        let digits = tail
            .get(..2)
            .filter(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match (first, byte) {
            (b'%', Some(byte)) => {
                bytes.push(byte);
                rest = &tail[2..];
            }
            _ => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &[u8], expect: Result<(), TopicError>) {
        assert_eq!(
            check_topic(name).map(|_| ()),
            expect,
            "{}",
            name.escape_ascii()
        );
    }

    #[test]
    fn a_topic_is_one_to_32_levels_of_plain_text() {
        check(b"metrics/docker/web/cpu", Ok(()));
        check(b"a", Ok(()));
        check("métricas/中".as_bytes(), Ok(()));
        check(b"$SYS/x", Ok(()));
        check(b"with space/ok", Ok(()));
        check("a/".repeat(31).as_bytes(), Err(TopicError::EmptyLevel));
        check(["a"; 32].join("/").as_bytes(), Ok(()));
        check(["a"; 33].join("/").as_bytes(), Err(TopicError::TooDeep(33)));
        check(&[b'x'; 255], Ok(()));
        check(&[b'x'; 256], Err(TopicError::TooLong(256)));
    }

    #[test]
    fn the_fast_path_agrees_with_the_slow_path() {
        let slow = |name: &[u8]| {
            check_levels(name).is_ok() && !name.iter().any(|b| is_forbidden(*b)) && !has_c1(name)
        };
        let mut plain = 0;
        for first in 0..=u8::MAX {
            for second in 0..=u8::MAX {
                for index in [0, 1, 5, 6, 7, 8, 14, 15] {
                    let mut name = [b'a'; 16];
                    name[index] = first;
                    *name.get_mut(index + 1).unwrap_or(&mut 0) = second;
                    for name in [&name[..], &name[..(index + 2).min(16)]] {
                        plain += usize::from(is_plain_ascii(name));
                        assert!(
                            !is_plain_ascii(name) || slow(name),
                            "{}",
                            name.escape_ascii()
                        );

                        let needs_slow_check = name.iter().any(|byte| matches!(byte, b'}' | b'~'));
                        assert!(
                            !slow(name)
                                || !name.is_ascii()
                                || needs_slow_check
                                || is_plain_ascii(name)
                        );
                    }
                }
            }
        }
        assert!(plain > 20_000, "{plain}");
    }

    #[test]
    fn forbidden_characters_are_rejected() {
        check(b"", Err(TopicError::EmptyLevel));
        check(b"/a", Err(TopicError::EmptyLevel));
        check(b"a//b", Err(TopicError::EmptyLevel));
        check(b"a/+", Err(TopicError::Forbidden));
        check(b"a/#", Err(TopicError::Forbidden));
        check(b"a|b", Err(TopicError::Forbidden));
        check(b"a\0b", Err(TopicError::Forbidden));
        check(b"a\x1bb", Err(TopicError::Forbidden));
        check(b"a\x7fb", Err(TopicError::Forbidden));
        check("a\u{85}b".as_bytes(), Err(TopicError::Forbidden));
        check(b"a\xffb", Err(TopicError::NotUtf8));
    }
}
