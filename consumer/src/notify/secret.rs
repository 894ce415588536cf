//! Secret strings that must never be shown: tokens, and URLs that contain a token.

use std::path::PathBuf;
use std::str::FromStr;
use std::{fmt, io};

/// A text that is never shown.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a text.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the text itself. The caller may only send it, and must never show it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for Secret {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Returns a setting, if the user has given it a value. An empty value counts as absent, because Docker Compose
/// passes variables that are not set as empty strings.
pub(super) fn non_empty(value: &Option<String>) -> Option<String> {
    value.clone().filter(|text| !text.trim().is_empty())
}

/// Returns a secret that was given directly or in a file. The file takes precedence. The error names the file that
/// cannot be read.
pub(super) fn secret(
    inline: Option<&Secret>,
    file: Option<&str>,
) -> Result<Option<Secret>, (PathBuf, io::Error)> {
    let secret = match file {
        Some(path) => {
            let read = crate::load::load_secret(path.as_ref());
            Some(Secret(read.map_err(|error| (PathBuf::from(path), error))?))
        }
        None => inline.cloned(),
    };
    Ok(secret.filter(|secret| !secret.0.trim().is_empty()))
}
