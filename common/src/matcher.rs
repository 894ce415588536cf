//! Patterns compiled for matching many topic names, given as bytes.
//!
//! Most patterns match everything, one name, or everything below a name, or contain a single `+`. For these it is
//! enough to compare the prefix and the suffix of a name, without splitting it into levels. All other patterns use the
//! general matching code of `Pattern`.

use crate::Pattern;

/// A compiled pattern. It gives the same results as [`Pattern::matches`].
#[derive(Debug, Clone)]
pub struct TopicMatcher(MatcherKind);

#[derive(Debug, Clone)]
enum MatcherKind {
    /// The pattern `#`, which matches all topics except those that begin with `$`.
    All,
    /// A pattern without wildcards, such as `a/b`.
    Literal(Box<[u8]>),
    /// A pattern such as `a/b/#`. Holds the part before the `#`, including the last slash.
    Prefix(Box<[u8]>),
    /// A pattern such as `a/+/b`. Holds the parts before and after the `+`.
    SingleWildcard {
        prefix: Box<[u8]>,
        suffix: Box<[u8]>,
    },
    General(Pattern),
}

impl TopicMatcher {
    /// Compiles a pattern for fast matching.
    #[must_use]
    pub fn new(pattern: &Pattern) -> Self {
        let text = pattern.as_str();
        let bytes = |text: &str| Box::from(text.as_bytes());
        Self(match (text.split_once('+'), text.strip_suffix('#')) {
            (None, None) => MatcherKind::Literal(bytes(text)),
            (None, Some("")) => MatcherKind::All,
            (None, Some(prefix)) => MatcherKind::Prefix(bytes(prefix)),
            (Some((prefix, suffix)), None) if !prefix.is_empty() && !suffix.contains('+') => {
                MatcherKind::SingleWildcard {
                    prefix: bytes(prefix),
                    suffix: bytes(suffix),
                }
            }
            _ => MatcherKind::General(pattern.clone()),
        })
    }

    /// Whether the topic with this name matches.
    #[inline]
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        match &self.0 {
            // `#` does not match topics that start with `$`: they are the broker's own.
            MatcherKind::All => !name.starts_with(b"$"),
            // Topic names often share a prefix, so their last bytes are compared first.
            MatcherKind::Literal(literal) => {
                name.last_chunk::<8>() == literal.last_chunk() && name == &**literal
            }
            MatcherKind::Prefix(parent) => {
                name.starts_with(parent) || Some(name) == parent.strip_suffix(b"/")
            }
            MatcherKind::SingleWildcard { prefix, suffix } => {
                name.len() > prefix.len() + suffix.len()
                    && name.ends_with(suffix)
                    && name.starts_with(prefix)
                    && !name[prefix.len()..name.len() - suffix.len()].contains(&b'/')
            }
            MatcherKind::General(pattern) => {
                std::str::from_utf8(name).is_ok_and(|name| pattern.matches(name))
            }
        }
    }
}
