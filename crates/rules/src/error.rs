//! Errors in a rules file, each with its position and what to write instead.

use std::path::Path;

use aklight_app::settings::nearest;

/// A file of another format has an error at nearly every character.
const LISTED_ERRORS_MAX: usize = 100;

/// The errors of a rules file, one `file:line:column: text` per line, in the order of the file. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct RuleErrors {
    text: String,
    /// The line number of the first error, from 1.
    pub(crate) first_line: usize,
    /// The text of the first error, without its position.
    pub(crate) first_reason: String,
}

/// Collects errors while a file is read.
#[derive(Debug)]
pub(super) struct ErrorCollector<'a> {
    input: &'a str,
    /// The position of each newline.
    line_ends: Vec<usize>,
    errors: Vec<LocatedError>,
}

#[derive(Debug)]
struct LocatedError {
    /// The byte position in the input.
    position: usize,
    text: String,
}

impl<'a> ErrorCollector<'a> {
    pub(super) fn new(input: &'a str) -> Self {
        let line_ends = input
            .match_indices('\n')
            .map(|(position, _)| position)
            .collect();
        Self {
            input,
            line_ends,
            errors: Vec::new(),
        }
    }

    /// Adds an error at a byte position of the input.
    pub(super) fn add(&mut self, position: usize, text: impl Into<String>) {
        self.errors.push(LocatedError {
            position,
            text: text.into(),
        });
    }

    /// Returns the line number of a byte position of the input, from 1.
    pub(super) fn line(&self, position: usize) -> usize {
        self.line_ends.partition_point(|end| *end < position) + 1
    }

    /// Returns `value` if the rules file has no errors. Otherwise returns the errors as an error.
    pub(super) fn finish<T>(mut self, file: &Path, value: T) -> Result<T, RuleErrors> {
        if self.errors.is_empty() {
            return Ok(value);
        }

        self.errors.sort_by_key(|error| error.position);
        let mut lines: Vec<_> = self
            .errors
            .iter()
            .take(LISTED_ERRORS_MAX)
            .map(|error| self.describe(file, error))
            .collect();
        if self.errors.len() > lines.len() {
            lines.push(format!(
                "and {} more errors",
                self.errors.len() - lines.len()
            ));
        }

        let first = &self.errors[0];
        Err(RuleErrors {
            text: lines.join("\n"),
            first_line: self.line(first.position),
            first_reason: first.text.clone(),
        })
    }

    /// Formats an error as `file:line:column: text`.
    fn describe(&self, file: &Path, error: &LocatedError) -> String {
        let line = self.line(error.position);
        let column = self
            .before(error.position)
            .chars()
            .rev()
            .take_while(|c| *c != '\n')
            .count()
            + 1;
        format!("{}:{line}:{column}: {}", file.display(), error.text)
    }

    fn before(&self, position: usize) -> &'a str {
        &self.input[..self.input.floor_char_boundary(position)]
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
    let swapped = valid
        .iter()
        .copied()
        .find(|name| sorted_chars(name) == sorted_chars(input));
    match swapped.or_else(|| nearest(&input.to_lowercase(), valid)) {
        Some(name) => format!("did you mean '{name}'?"),
        None => format!("write one of {}", valid.join(", ")),
    }
}
