//! Mistakes in a rules file, each with its position and what to write instead.

use std::fmt;
use std::path::{Path, PathBuf};

use aklight_common::settings::nearest;

/// A mistake in a rules file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    /// The line number, from 1.
    pub line: usize,
    /// The column number in characters, from 1.
    pub column: usize,
    /// What is wrong and what to write instead.
    pub text: String,
}

/// All mistakes of a file, in the order of its lines. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistakes {
    /// The path of the file, as the user wrote it.
    pub file: PathBuf,
    /// The mistakes.
    pub list: Vec<Mistake>,
}

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, Mistake { line, column, text }) in self.list.iter().enumerate() {
            let newline = if n > 0 { "\n" } else { "" };
            write!(f, "{newline}{}:{line}:{column}: {text}", self.file.display())?;
        }
        Ok(())
    }
}

impl std::error::Error for Mistakes {}

/// Collects mistakes while a file is read.
#[derive(Debug)]
pub(super) struct Gathered<'a> {
    input: &'a str,
    found: Vec<(usize, String)>,
}

impl<'a> Gathered<'a> {
    pub(super) fn new(input: &'a str) -> Self {
        Self { input, found: Vec::new() }
    }

    /// Adds a mistake at a byte position of the input.
    pub(super) fn add(&mut self, at: usize, text: impl Into<String>) {
        self.found.push((at, text.into()));
    }

    /// Returns the line number of a byte position of the input, from 1.
    pub(super) fn line(&self, at: usize) -> usize {
        self.before(at).matches('\n').count() + 1
    }

    /// Returns `value` if the rules file has no mistakes. Otherwise returns the mistakes as an error.
    pub(super) fn finish<T>(mut self, file: &Path, value: T) -> Result<T, Mistakes> {
        if self.found.is_empty() {
            return Ok(value);
        }
        self.found.sort_by_key(|(at, _)| *at);
        let place = |at: usize| {
            let before = self.before(at);
            let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
            (self.line(at), column)
        };
        let list = self
            .found
            .iter()
            .map(|(at, text)| {
                let (line, column) = place(*at);
                Mistake { line, column, text: text.clone() }
            })
            .collect();
        Err(Mistakes { file: file.to_owned(), list })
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
pub(super) fn instead(given: &str, known: &[&str]) -> String {
    let letters = |text: &str| {
        let mut letters: Vec<_> = text.to_lowercase().chars().collect();
        letters.sort_unstable();
        letters
    };
    // A known name with the same letters in another order is preferred. Swapping two letters is a single typing
    // mistake, but `nearest` counts it as two edits.
    let swapped = known.iter().copied().find(|name| letters(name) == letters(given));
    match swapped.or_else(|| nearest(&given.to_lowercase(), known)) {
        Some(name) => format!("did you mean '{name}'?"),
        None => format!("write one of {}", known.join(", ")),
    }
}
