//! Limits how often a warning or an error is repeated in the log.
//!
//! A line is written once. Its repeats in the next half minute are counted, and the last of them is written with
//! `repeated=N` before the first line after that time. Lines that differ only in numbers, such as a client's port,
//! count as repeats after the first ten. A line of a lower level from the same module may report a recovery, so it ends
//! the counting for that module.

use std::collections::BTreeMap;

const WINDOW_MS: u64 = 30_000;
const VARIANTS_MAX: usize = 10;

/// The maximum number of different lines that are tracked. Further ones are always written.
const ENTRIES_MAX: usize = 1024;

struct RepeatEntry {
    since_ms: u64,
    module: String,
    /// The lines that were written, without their timestamps.
    written: Vec<String>,
    suppressed: u64,
    last: String,
}

/// The recent warnings and errors, by their text without digits.
pub(super) struct RepeatLimiter(BTreeMap<String, RepeatEntry>);

impl RepeatLimiter {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns what to write for a line, which has a timestamp before its text, and a newline. `now_ms` is monotonic.
    pub(super) fn filter(
        &mut self,
        line: &str,
        module: &str,
        is_problem: bool,
        now_ms: u64,
    ) -> String {
        let has_ended = |entry: &RepeatEntry| {
            now_ms >= entry.since_ms + WINDOW_MS || !is_problem && entry.module == module
        };
        let ended: Vec<_> = self.0.extract_if(.., |_, entry| has_ended(entry)).collect();
        let key = line.replace(|c: char| c.is_ascii_digit(), "");
        let mut out = String::new();
        let mut is_counted = false;
        for (ended_key, mut entry) in ended.into_iter().filter(|(_, entry)| entry.suppressed > 0) {
            let continues = is_problem && ended_key == key;
            let (last, count) = if continues {
                (line, entry.suppressed + 1)
            } else {
                (&*entry.last, entry.suppressed)
            };
            out += &with_repeat_count(last, count);
            if continues {
                entry.since_ms = now_ms;
                entry.suppressed = 0;
                is_counted = true;
                self.0.insert(ended_key, entry);
            }
        }

        if is_counted {
            return out;
        }
        if is_problem && (self.0.len() < ENTRIES_MAX || self.0.contains_key(&key)) {
            let entry = self.0.entry(key).or_insert_with(|| RepeatEntry {
                since_ms: now_ms,
                module: module.to_owned(),
                written: Vec::new(),
                suppressed: 0,
                last: String::new(),
            });
            let text = line.split_once('Z').map_or(line, |(_timestamp, text)| text);
            if entry.written.len() == VARIANTS_MAX
                || entry.written.iter().any(|written| written == text)
            {
                entry.suppressed += 1;
                entry.last = line.to_owned();
                return out;
            }
            entry.written.push(text.to_owned());
        }
        out + line
    }
}

/// Adds the field `repeated` to a log line, which is either JSON or text.
fn with_repeat_count(line: &str, count: u64) -> String {
    let line = line.trim_end();
    if line.starts_with('{')
        && let Some(fields) = line.strip_suffix('}')
    {
        format!("{fields},\"repeated\":{count}}}\n")
    } else {
        format!("{line} repeated={count}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_problem_is_written_once_and_then_counted() {
        let mut limiter = RepeatLimiter::new();
        let mut log = |text: &str, s: u64| {
            limiter.filter(
                &format!("{s}Z {text}\n"),
                "m",
                text.starts_with("WARN"),
                s * 1000,
            )
        };
        let written: String = (0..65).map(|s| log("WARN full", s)).collect();
        assert_eq!(
            written,
            "0Z WARN full\n30Z WARN full repeated=30\n60Z WARN full repeated=30\n"
        );
        assert_eq!(
            log("INFO free", 65),
            "64Z WARN full repeated=4\n65Z INFO free\n"
        );
        assert_eq!(log("WARN full", 66), "66Z WARN full\n");

        let ports: String = (0..50)
            .map(|port| log(&format!("WARN port {port}"), 67))
            .collect();
        assert_eq!(ports.lines().count(), VARIANTS_MAX);
    }
}
