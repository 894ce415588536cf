//! Secret strings that must never be shown: tokens, and URLs that contain a token.

use std::str::FromStr;
use std::{fmt, io};

/// A string whose `Debug` output is redacted.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RedactedString(String);

impl RedactedString {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the text itself. The caller may only send it, and must never show it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for RedactedString {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for RedactedString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RedactedString(…)")
    }
}

/// Returns a setting, if the user has given it a value. An empty value counts as absent, because Docker Compose
/// passes variables that are not set as empty strings.
pub(super) fn non_empty(value: &Option<String>) -> Option<String> {
    value.clone().filter(|text| !text.trim().is_empty())
}

/// Returns the values of settings that work only together, or `None` if none of them is set. If only some are set, the
/// error lists the names of the others.
pub(super) fn all_or_none<const N: usize>(
    settings: [(&str, Option<String>); N],
) -> Result<Option<[String; N]>, String> {
    let missing: Vec<_> = settings
        .iter()
        .filter(|(_, value)| value.is_none())
        .map(|(name, _)| *name)
        .collect();
    match missing.len() {
        0 => Ok(Some(settings.map(|(_, value)| value.unwrap_or_default()))),
        count if count == N => Ok(None),
        _ => Err(missing.join(" and ")),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read {what} from {path}")]
pub struct SecretFileError {
    what: &'static str,
    path: String,
    source: io::Error,
}

/// Returns a secret that was given directly or in a file. The file takes precedence. The error names it `what`.
pub(super) fn read_secret(
    what: &'static str,
    inline: &Option<RedactedString>,
    file: &Option<String>,
) -> Result<Option<RedactedString>, SecretFileError> {
    let secret = match non_empty(file) {
        Some(path) => {
            let text = crate::user_files::load_secret(path.as_ref())
                .map_err(|source| SecretFileError { what, path, source })?;
            Some(RedactedString(text))
        }
        None => inline.clone(),
    };
    Ok(secret.filter(|secret| !secret.0.trim().is_empty()))
}
