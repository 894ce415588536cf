//! Reads rules files from the disk, because `aklight-rules` does no I/O.
#![expect(clippy::disallowed_methods, reason = "reads the rules files")]

use std::io;
use std::path::{Path, PathBuf};

use aklight_rules::{Rule, RuleErrors, RuleSet, file, prometheus_file};

/// The maximum length of a rules file in bytes. A thousand rules with long comments fit into it.
const BYTES_MAX: u64 = 1 << 20;

/// Why the rules could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error("cannot read the rules file {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is too long for a rules file.
    #[error("{} has more than {BYTES_MAX} bytes: is it a rules file?", path.display())]
    TooLong {
        /// The file.
        path: PathBuf,
    },
    /// A file of a directory conflicts with an earlier one.
    #[error("{}: {reason}", path.display())]
    Conflict {
        /// The file.
        path: PathBuf,
        /// What both files define.
        reason: String,
    },
    /// The rules file has errors.
    #[error("{0}")]
    Invalid(RuleErrors),
}

/// Reads and checks a rules file, or all files of a directory whose names end in `.toml`, `.yml`, `.yaml` or `.rules`.
/// Returns their rules together with the built-in ones.
///
/// # Errors
/// [`LoadError`].
pub fn load_rules(path: &Path) -> Result<RuleSet, LoadError> {
    if !path.is_dir() {
        return load_file(path).map(RuleSet::with_defaults);
    }
    let list = || {
        std::fs::read_dir(path)?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()
    };
    let mut files = list().map_err(|source| LoadError::Read {
        path: path.to_owned(),
        source,
    })?;

    // Editors and Kubernetes keep hidden files beside the real ones.
    let is_hidden = |file: &Path| {
        file.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
    };
    files.retain(|file| {
        !is_hidden(file)
            && ["toml", "yml", "yaml", "rules"]
                .iter()
                .any(|extension| has_extension(file, extension))
    });
    files.sort();

    let mut rules = RuleSet::default();
    for path in files {
        rules
            .merge(load_file(&path)?)
            .map_err(|reason| LoadError::Conflict { path, reason })?;
    }
    Ok(rules.with_defaults())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension()
        .is_some_and(|actual| actual.eq_ignore_ascii_case(extension))
}

fn load_file(path: &Path) -> Result<RuleSet, LoadError> {
    let read_error = |source| LoadError::Read {
        path: path.to_owned(),
        source,
    };
    if std::fs::metadata(path).map_err(read_error)?.len() > BYTES_MAX {
        return Err(LoadError::TooLong {
            path: path.to_owned(),
        });
    }

    let text = std::fs::read_to_string(path).map_err(read_error)?;
    let is_yaml = has_extension(path, "yml")
        || has_extension(path, "yaml")
        || text.lines().any(|line| line.starts_with("groups:"));
    let parse = if is_yaml {
        prometheus_file::parse
    } else {
        file::parse
    };
    parse(path, &text).map_err(LoadError::Invalid)
}

/// Checks a rules file. Returns the number of rules, including the built-in ones, or the errors, one per line.
///
/// # Errors
/// When the file cannot be read.
pub fn check_rules(file: &Path) -> anyhow::Result<Result<usize, String>> {
    match load_rules(file) {
        Ok(rules) => {
            // A consumer accepts such rules, so that an upgrade does not stop all other alerts.
            let errors: Vec<_> = rules.list.iter().filter_map(Rule::pattern_error).collect();
            let recording_rules = rules
                .groups
                .iter()
                .flat_map(|group| &group.rules)
                .filter(|rule| rule.definition.alert_id.is_none())
                .count();
            let count = rules.list.len() + recording_rules;
            Ok(if errors.is_empty() {
                Ok(count)
            } else {
                Err(errors.join("\n"))
            })
        }
        Err(LoadError::Invalid(errors)) => Ok(Err(errors.to_string())),
        Err(error) => Err(error.into()),
    }
}
