//! Saved contexts: the brokers and the login of a cluster under a name, so that commands need no flags.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the user's configuration file"
)]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use aklight_app::settings::dir_from_env;
use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::login::CommandLoginArgs;

/// The connection flags that a context stands for.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SavedContext {
    /// `--brokers`.
    pub brokers: Vec<String>,
    /// `--http`.
    pub http: Option<Vec<String>>,
    /// The flags of the login.
    #[serde(flatten)]
    pub login: CommandLoginArgs,
}

/// The content of the file at [`ContextFile::path`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ContextFile {
    /// The context of commands that name neither a context nor a broker.
    pub current: Option<String>,
    /// The contexts by their names.
    pub contexts: BTreeMap<String, SavedContext>,
}

impl ContextFile {
    /// Returns `aklight/contexts.toml` in `$XDG_CONFIG_HOME` or `~/.config`, or `None` if neither is known.
    pub fn path() -> Option<PathBuf> {
        let dir =
            dir_from_env("XDG_CONFIG_HOME").or_else(|| Some(dir_from_env("HOME")?.join(".config")));
        Some(dir?.join("aklight/contexts.toml"))
    }

    /// Reads the file. A missing one has no contexts.
    pub fn read() -> anyhow::Result<Self> {
        // A service may have a home directory that it cannot enter.
        let Some(path) = Self::path().filter(|path| path.exists()) else {
            return Ok(Self::default());
        };
        // The parser's own description quotes the line, which may hold a key.
        let parse =
            |text: String| toml::from_str(&text).map_err(|error| io::Error::other(error.message()));
        let file = fs::read_to_string(&path).and_then(parse);
        file.with_context(|| format!("{} cannot be read: correct or delete it", path.display()))
    }

    /// Returns a context. The error lists the names that exist.
    pub fn get(&self, name: &str) -> anyhow::Result<&SavedContext> {
        self.contexts.get(name).with_context(|| {
            let names: Vec<_> = self.contexts.keys().map(String::as_str).collect();
            match names[..] {
                [] => format!("there is no context '{name}': `aklight context add` saves one"),
                _ => {
                    format!(
                        "there is no context '{name}'; the contexts are: {}",
                        names.join(", ")
                    )
                }
            }
        })
    }
}
