//! Map-reduce with programs in any language.
//!
//! The plan is `files → map → partition by key → sort → reduce`, which does what `cat x | map | sort | reduce` does.
//! The engine moves and sorts the lines. [`operator`] feeds them to a program, [`process`] runs it, and [`bisect`]
//! finds the lines for which it fails. Each such line is reported as a dead letter. Dead letters are part of the plan's
//! output, so they count only if the run is committed.

mod bisect;
mod operator;
mod process;

use aklight_protocol::jobs::JobDeadLetter;
pub use operator::{ProgramCodec, ProgramExec, ProgramStep};
pub use process::ProgramDir;
use serde::{Deserialize, Serialize};

/// A run fails if its programs fail for more than this many records (dead letters). The user has then probably chosen
/// the wrong program or input.
pub const DEAD_LETTERS_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramRole {
    /// The program reads the job's input.
    Map,
    /// The program reads the sorted output of `map`.
    Reduce,
}

/// An event that a task reports in addition to its output lines.
#[derive(Debug, Serialize, Deserialize)]
pub enum TaskEvent {
    Dead(JobDeadLetter),
    Retried,
}

/// Returns the part of a line before its first tab.
fn key_of(line: &[u8]) -> &[u8] {
    memchr::memchr(b'\t', line).map_or(line, |tab| &line[..tab])
}
