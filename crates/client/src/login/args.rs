//! The login flags of programs that use clap.

use std::path::{Path, PathBuf};

use super::{CaSource, KeyOrToken, KeySource, Login};

/// With this value of `--ca`, the client trusts the certificate authorities of the operating system.
const SYSTEM: &str = "system";

/// The flags with which a client logs in. An empty value counts as absent, because Docker Compose passes variables
/// that are not set as empty strings.
#[derive(Debug, Clone, Default, clap::Args, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct LoginArgs {
    /// The key for brokers that require one; `aklight keys` makes keys
    #[arg(id = "login_key", long = "key", env = "AKLIGHT_KEY", hide_env_values = true, value_name = "ID.SECRET",
          value_parser = parse_key, help_heading = "Login")]
    key: Option<KeyOrToken>,
    /// A file that holds the key; it is read again for each connection, and takes precedence over --key
    #[arg(long, env = "AKLIGHT_KEY_FILE", value_name = "FILE", value_parser = parse_path, help_heading = "Login")]
    key_file: Option<PathBuf>,
    /// Use TLS, and trust the certificate authorities in this PEM file, or those of the operating system
    #[arg(long, env = "AKLIGHT_CA", value_name = "FILE|system", value_parser = parse_path, help_heading = "Login")]
    ca: Option<PathBuf>,
    /// Send the key without TLS even to another host; everybody on the network can then read it
    #[arg(long, env = "AKLIGHT_ALLOW_PLAINTEXT_AUTH",
          value_parser = clap::builder::FalseyValueParser::new(), action = clap::ArgAction::SetTrue, help_heading = "Login")]
    allow_plaintext_auth: bool,
}

/// Parses `--key`. It accepts any text, because clap would print a rejected key in its error message. The key is
/// checked when it is used.
#[expect(clippy::unnecessary_wraps, reason = "clap's parsers give a Result")]
fn parse_key(text: &str) -> Result<KeyOrToken, !> {
    Ok(KeyOrToken(text.trim().to_owned()))
}

#[expect(clippy::unnecessary_wraps, reason = "clap's parsers give a Result")]
fn parse_path(text: &str) -> Result<PathBuf, !> {
    Ok(PathBuf::from(text))
}

impl LoginArgs {
    /// Whether the flags give a key.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.login().key.is_some()
    }

    /// Returns these flags, with the key and the certificate authorities of `other` where these give none.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        let allow_plaintext_auth = self.allow_plaintext_auth || other.allow_plaintext_auth;
        let ca = if self.login().ca_source.is_some() {
            self.ca.clone()
        } else {
            other.ca.clone()
        };
        Self {
            ca,
            allow_plaintext_auth,
            ..if self.has_key() { self } else { other }
        }
    }

    /// Returns the paths of the files that the flags name.
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let ca = self.ca.iter_mut().filter(|path| *path != Path::new(SYSTEM));
        self.key_file
            .iter_mut()
            .chain(ca)
            .filter(|path| !path.as_os_str().is_empty())
    }

    /// Returns the login that the flags describe. No file is read yet.
    #[must_use]
    pub fn login(&self) -> Login {
        let non_empty =
            |flag: &Option<PathBuf>| flag.clone().filter(|path| !path.as_os_str().is_empty());
        let inline_key = self
            .key
            .clone()
            .filter(|key| !key.0.is_empty())
            .map(KeySource::Given);
        let ca_source = non_empty(&self.ca).map(|path| {
            if path == Path::new(SYSTEM) {
                CaSource::System
            } else {
                CaSource::File(path)
            }
        });
        let key = non_empty(&self.key_file)
            .map(KeySource::File)
            .or(inline_key);
        Login {
            key,
            ca_source,
            allows_plaintext_auth: self.allow_plaintext_auth,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_setting_is_absent() {
        let key_file = Some(PathBuf::new());
        let ca = Some(PathBuf::new());
        let args = LoginArgs {
            key: Some(KeyOrToken(String::new())),
            key_file,
            ca,
            allow_plaintext_auth: false,
        };
        assert!(args.login().is_empty());
    }
}
