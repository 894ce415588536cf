//! Errors in a rules file, each with its position and what to write instead.

use std::fmt;
use std::path::{Path, PathBuf};

use aklight_app::settings::nearest;

/// An error in a rules file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleError {
    /// The line number, from 1.
    pub line: usize,
    /// The column number in characters, from 1.
    pub column: usize,
    /// What is wrong and what to write instead.
    pub text: String,
}

/// All errors of a file, in the order of its lines. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleErrors {
    /// The path of the file, as the user wrote it.
    pub file: PathBuf,
    /// The errors.
    pub list: Vec<RuleError>,
}

impl fmt::Display for RuleErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, RuleError { line, column, text }) in self.list.iter().enumerate() {
            let newline = if n > 0 { "\n" } else { "" };
            write!(f, "{newline}{}:{line}:{column}: {text}", self.file.display())?;
        }
        Ok(())
    }
}

impl std::error::Error for RuleErrors {}

/// Collects errors while a file is read.
#[derive(Debug)]
pub(super) struct ErrorCollector<'a> {
    input: &'a str,
    errors: Vec<(usize, String)>,
}

impl<'a> ErrorCollector<'a> {
    pub(super) fn new(input: &'a str) -> Self {
        Self { input, errors: Vec::new() }
    }

    /// Adds an error at a byte position of the input.
    pub(super) fn add(&mut self, at: usize, text: impl Into<String>) {
        self.errors.push((at, text.into()));
    }

    /// Returns the line number of a byte position of the input, from 1.
    pub(super) fn line(&self, at: usize) -> usize {
        self.before(at).matches('\n').count() + 1
    }

    /// Returns `value` if the rules file has no errors. Otherwise returns the errors as an error.
    pub(super) fn finish<T>(mut self, file: &Path, value: T) -> Result<T, RuleErrors> {
        if self.errors.is_empty() {
            return Ok(value);
        }
        self.errors.sort_by_key(|(at, _)| *at);
        let position = |at: usize| {
            let before = self.before(at);
            let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
            (self.line(at), column)
        };
        let list = self
            .errors
            .iter()
            .map(|(at, text)| {
                let (line, column) = position(*at);
                RuleError { line, column, text: text.clone() }
            })
            .collect();
        Err(RuleErrors { file: file.to_owned(), list })
    }

    fn before(&self, at: usize) -> &'a str {
        let mut at = at.min(self.input.len());
        while !self.input.is_char_boundary(at) {
            at -= 1;
        }
        &self.input[..at]
    }
}

/// Suggests what to write instead of an unknown name: the most similar known name, or all known names.
pub(super) fn suggest(input: &str, valid: &[&str]) -> String {
    let sorted_chars = |text: &str| {
        let mut sorted_chars: Vec<_> = text.to_lowercase().chars().collect();
        sorted_chars.sort_unstable();
        sorted_chars
    };
    // A valid name with the same characters in another order is preferred. A transposition is a single typo, but
    // `nearest` counts it as two edits.
    let swapped = valid.iter().copied().find(|name| sorted_chars(name) == sorted_chars(input));
    match swapped.or_else(|| nearest(&input.to_lowercase(), valid)) {
        Some(name) => format!("did you mean '{name}'?"),
        None => format!("write one of {}", valid.join(", ")),
    }
}
