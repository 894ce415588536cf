//! Patterns that are prepared for matching many topic names, given as bytes.
//!
//! Most patterns match everything, one name, or everything below a name, or contain a single `+`. For
//! these it is enough to compare the beginning and the end of a name, without splitting it into levels.
//! All other patterns use the general matching code of `Pattern`.

use crate::Pattern;

/// A prepared pattern. It gives the same results as [`Pattern::matches`].
#[derive(Debug, Clone)]
pub struct Matcher(Form);

#[derive(Debug, Clone)]
enum Form {
    /// The pattern `#`, which matches all topics except those that begin with `$`.
    All,
    /// A pattern without wildcards, such as `a/b`.
    Name(Box<[u8]>),
    /// A pattern such as `a/b/#`. Holds the part before the `#`, including the last slash.
    Below(Box<[u8]>),
    /// A pattern such as `a/+/b`. Holds the parts before and after the `+`.
    Open {
        before: Box<[u8]>,
        behind: Box<[u8]>,
    },
    Other(Pattern),
}

impl Matcher {
    /// Prepares a pattern for fast matching.
    #[must_use]
    pub fn new(pattern: &Pattern) -> Self {
        Self(Form::of(pattern))
    }

    /// Whether the topic with this name matches.
    #[inline]
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        match &self.0 {
            // `#` does not match topics that start with `$`: they are the broker's own.
            Form::All => !name.starts_with(b"$"),
            // Topic names often share a prefix, so their last bytes are compared first.
            Form::Name(wanted) => {
                name.last_chunk::<8>() == wanted.last_chunk() && name == &**wanted
            }
            Form::Below(parent) => {
                name.starts_with(parent) || Some(name) == parent.strip_suffix(b"/")
            }
            Form::Open { before, behind } => {
                name.len() > before.len() + behind.len()
                    && name.ends_with(behind)
                    && name.starts_with(before)
                    && !name[before.len()..name.len() - behind.len()].contains(&b'/')
            }
            Form::Other(pattern) => {
                std::str::from_utf8(name).is_ok_and(|name| pattern.matches(name))
            }
        }
    }
}

impl Form {
    fn of(pattern: &Pattern) -> Self {
        let text = pattern.as_str();
        let bytes = |text: &str| Box::from(text.as_bytes());
        let (plus, hash) = (text.matches('+').count(), text.ends_with('#'));
        match (plus, hash) {
            (0, false) => Self::Name(bytes(text)),
            (0, true) if text == "#" => Self::All,
            (0, true) => Self::Below(bytes(&text[..text.len() - 1])),
            (1, false) if !text.starts_with('+') => match text.split_once('+') {
                Some((before, behind)) => {
                    Self::Open { before: bytes(before), behind: bytes(behind) }
                }
                None => Self::Other(pattern.clone()),
            },
            _ => Self::Other(pattern.clone()),
        }
    }
}
