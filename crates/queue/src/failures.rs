//! Records the failed delivery attempts of a queue's messages. A dead letter carries this history to its new queue.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The number of attempts that are kept for a message. It equals the default limit of attempts.
const LINES_MAX: usize = 5;

/// The maximum size of all histories of a queue, in bytes. Beyond it, the histories of the oldest messages are dropped.
const BYTES_MAX: usize = 4 << 20;

/// The history of each message that has failed. A history has one line of text per attempt, with the attempt's number,
/// the time in Unix milliseconds, and the reason for the failure.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FailureLog {
    lines: BTreeMap<u64, String>,
    pub bytes: usize,
}

impl FailureLog {
    pub fn add(&mut self, ids: Range<u64>, attempt: u32, time_ms: u64, reason: &str) {
        let reason = reason.replace(char::is_control, " ");
        for id in ids {
            let lines = self.lines.entry(id).or_default();
            self.bytes -= lines.len();
            if lines.lines().count() == LINES_MAX {
                let first_line_len = lines.find('\n').map_or(0, |end| end + 1);
                lines.drain(..first_line_len);
            }

            // Writing to a `String` does not fail.
            let _ = writeln!(lines, "{attempt} {time_ms} {reason}");
            self.bytes += lines.len();

            while self.bytes > BYTES_MAX
                && let Some((_, oldest)) = self.lines.pop_first()
            {
                self.bytes -= oldest.len();
            }
        }
    }

    pub fn remove(&mut self, ids: Range<u64>) {
        let removed = self.lines.extract_if(ids, |_, _| true);
        self.bytes -= removed.map(|(_, lines)| lines.len()).sum::<usize>();
    }

    /// Returns the history of a message, and the reason for its last failure.
    pub fn get(&self, id: u64) -> Option<(&str, &str)> {
        let lines = self.lines.get(&id)?.strip_suffix('\n')?;
        let last_line = lines.rsplit('\n').next()?;
        let reason = last_line.splitn(3, ' ').nth(2)?;
        Some((lines, reason))
    }
}
