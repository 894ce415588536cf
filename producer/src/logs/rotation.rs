//! Finds the places at which Docker has skipped a file of a log that it follows.
//!
//! When Docker has read a rotated file to its end, it opens the current one. If the log was rotated twice meanwhile,
//! the response lacks a whole file, and nothing reports that. But the lines that precede a request are read from all
//! files. So each pause that is long enough to fill a file is compared with a separate response.

use super::decoder::LogLine;

/// Limits of the speed at which Docker writes a log. The measured speeds were 140 bytes a microsecond with lines of 200
/// bytes, and 550 with lines of 60 kB.
const WRITE_BYTES_PER_US_MAX: u64 = 500;
const BURST_WRITE_BYTES_PER_US_MAX: u64 = 4000;

/// A container that fills a file of this size at once reaches the default rate limit.
const LARGE_FILE_BYTES: u64 = 10_000_000;

/// JSON needs up to six bytes for one of a line. The time, the stream and any labels take less than the overhead.
const FILE_BYTES_PER_BYTE_MAX: u64 = 6;
const LINE_OVERHEAD_BYTES_MAX: u64 = 1024;

/// How much later than the arrival of a line Docker usually opens the next file, on a busy host.
const OPEN_DELAY_NS: u64 = 20_000_000;

/// A container prints a burst if [`BURST_LINES_MIN`] of its last 32 lines have followed their predecessor this closely.
/// Each KiB of a long line counts as a further one.
const BURST_PAUSE_NS_MAX: u64 = 500_000;
const BURST_LINES_MIN: u32 = 24;

/// A pause waits for its check until this many lines have followed it, or one that is this much later.
const UNCHECKED_LINES_MAX: usize = 1024;
const UNCHECKED_NS_MAX: u64 = 60_000_000_000;

const FAILED_CHECKS_MAX: u32 = 3;

/// An excerpt has the lines of all unchecked pauses, and as many that the follower has not read yet.
pub(super) const EXCERPT_LINES_MAX: usize = 2 * UNCHECKED_LINES_MAX;

/// The times of two lines that a response has had one after the other, in Unix nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogPause {
    pub start_ns: u64,
    pub end_ns: u64,
}

/// A pause that is long enough to fill a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LongPause {
    pub pause: LogPause,
    /// Whether it had ended when Docker opened the next file, as far as the arrival of the first line shows that.
    pub is_read_late: bool,
    follows_burst: bool,
    follows_rapid_lines: bool,
    has_large_file: bool,
}

impl LongPause {
    /// Whether the next line may be stored before the pause is checked. Lines that are then found in it get only a
    /// mark, like others in such a flood. This saves most requests with the usual sizes of files.
    pub(super) fn may_be_checked_later(self) -> bool {
        self.has_large_file && !self.is_read_late && !self.follows_rapid_lines
    }

    /// Whether Docker was behind a burst, which is when it skips files. This decides if the engine cannot tell, as at
    /// each rotation of a log that has only one file.
    pub(super) fn is_skip_likely(self, precedes_burst: bool) -> bool {
        self.is_read_late && (self.follows_burst || precedes_burst)
    }
}

/// Finds the long pauses among the new lines of a container.
#[derive(Debug)]
pub(super) struct PauseDetector {
    /// When the previous line was printed, and when it arrived here, in Unix nanoseconds.
    printed_ns: u64,
    received_ns: u64,
    /// A bit for each of the last lines, which is set if the line has followed its predecessor closely.
    close_lines: u32,
    /// The same without further bits for long lines.
    rapid_lines: u32,
    /// An upper limit of the size of the log. Nothing is skipped before the first file is full.
    log_bytes_max: u64,
}

impl PauseDetector {
    /// `is_new` says that the log has no lines yet.
    pub(super) fn new(is_new: bool) -> Self {
        Self {
            printed_ns: 0,
            received_ns: 0,
            close_lines: 0,
            rapid_lines: 0,
            log_bytes_max: if is_new { 0 } else { u64::MAX },
        }
    }

    /// Returns the pause before the next line, if a file of this size can be missing in it.
    pub(super) fn pause_before(&self, line: &LogLine, file_bytes: u64) -> Option<LongPause> {
        let pause_ns = line.time_ns.checked_sub(self.printed_ns)?;
        let follows_burst = self.close_lines.count_ones() >= BURST_LINES_MIN;
        let bytes_per_us = if follows_burst {
            BURST_WRITE_BYTES_PER_US_MAX
        } else {
            WRITE_BYTES_PER_US_MAX
        };
        let is_long = pause_ns / 1000 >= file_bytes / bytes_per_us && pause_ns > 0;
        if self.printed_ns == 0 || !is_long || self.log_bytes_max < file_bytes {
            return None;
        }

        Some(LongPause {
            pause: LogPause {
                start_ns: self.printed_ns,
                end_ns: line.time_ns,
            },
            is_read_late: line.time_ns < self.received_ns + OPEN_DELAY_NS,
            follows_burst,
            follows_rapid_lines: self.has_rapid_lines(),
            has_large_file: file_bytes >= LARGE_FILE_BYTES,
        })
    }

    /// Whether the last lines are a burst by their times alone. By their size, some logs always are.
    pub(super) fn has_rapid_lines(&self) -> bool {
        self.rapid_lines.count_ones() >= BURST_LINES_MIN
    }

    /// Whether a file of this size can be full before the end of the next line.
    pub(super) fn may_rotate_within(&self, line: &LogLine, file_bytes: u64) -> bool {
        self.log_bytes_max.saturating_add(file_bytes_max(line)) >= file_bytes
    }

    /// Notes the next line, and when it has arrived.
    pub(super) fn push(&mut self, line: &LogLine, received_ns: u64) {
        let text_bytes = line.bytes() as u64;
        let is_close = line.time_ns.saturating_sub(self.printed_ns) <= BURST_PAUSE_NS_MAX;
        let mut close_lines = (self.close_lines << 1) | u32::from(is_close);
        for _ in 0..(text_bytes / 1024).min(u32::BITS.into()) {
            close_lines = (close_lines << 1) | 1;
        }

        *self = Self {
            printed_ns: line.time_ns,
            received_ns,
            close_lines,
            rapid_lines: (self.rapid_lines << 1) | u32::from(is_close),
            log_bytes_max: self.log_bytes_max.saturating_add(file_bytes_max(line)),
        };
    }

    /// Notes that lines may be missing before the next one.
    pub(super) fn note_gap(&mut self) {
        self.log_bytes_max = u64::MAX;
    }
}

fn file_bytes_max(line: &LogLine) -> u64 {
    LINE_OVERHEAD_BYTES_MAX + FILE_BYTES_PER_BYTE_MAX * line.bytes() as u64
}

/// The long pauses that were not compared with the engine's files yet.
#[derive(Debug, Default)]
pub(super) struct UncheckedPauses {
    pub pauses: Vec<LogPause>,
    /// The number of lines since the first of them began.
    pub lines: usize,
    failed_checks: u32,
}

impl UncheckedPauses {
    /// Notes the next line. Returns whether the pauses must be checked now.
    pub(super) fn count_line(&mut self, time_ns: u64) -> bool {
        let Some(first) = self.pauses.first() else {
            return false;
        };
        self.lines += 1;
        self.lines >= UNCHECKED_LINES_MAX || time_ns.abs_diff(first.end_ns) >= UNCHECKED_NS_MAX
    }

    /// Notes that a check has failed, as it does while the engine restarts. Returns whether the pauses are given up.
    pub(super) fn note_failure(&mut self) -> bool {
        self.failed_checks += 1;
        let is_given_up = self.failed_checks == FAILED_CHECKS_MAX;
        if is_given_up {
            *self = Self::default();
        }
        is_given_up
    }
}

/// What the engine's files say about a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseStatus {
    /// The container has printed nothing in it.
    Empty,
    /// The files have lines in it.
    Skipped,
    /// The files that had its lines are deleted.
    Deleted,
}

/// The times of consecutive lines in the engine's files, in Unix nanoseconds.
#[derive(Debug, Default)]
pub(super) struct LogExcerpt {
    /// The time from which lines were requested. Earlier ones follow if the clock is set back.
    start_ns: u64,
    times_ns: Vec<u64>,
}

impl LogExcerpt {
    pub(super) fn new(start_ns: u64, times_ns: Vec<u64>) -> Self {
        Self { start_ns, times_ns }
    }

    pub(super) fn begins_with_burst(&self) -> bool {
        let pairs = self.times_ns.array_windows().take(u32::BITS as usize);
        let close_lines = pairs
            .filter(|[time_ns, next_ns]| next_ns.saturating_sub(*time_ns) <= BURST_PAUSE_NS_MAX);
        close_lines.count() >= BURST_LINES_MIN as usize
    }

    /// Returns `None` if the pause is outside the excerpt.
    pub(super) fn status(&self, pause: LogPause) -> Option<PauseStatus> {
        let mut pairs = self.times_ns.array_windows();
        if pairs
            .clone()
            .any(|pair| *pair == [pause.start_ns, pause.end_ns])
        {
            return Some(PauseStatus::Empty);
        }
        if pairs.any(|[time_ns, next_ns]| *time_ns == pause.start_ns && next_ns != time_ns) {
            return Some(PauseStatus::Skipped);
        }

        match *self.times_ns.first()? {
            _ if pause.start_ns < self.start_ns => None,
            first_ns if first_ns >= pause.end_ns => Some(PauseStatus::Deleted),
            first_ns if first_ns > pause.start_ns => Some(PauseStatus::Skipped),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::decoder::OutputStream;
    use super::*;

    const MS: u64 = 1_000_000;

    fn line(time_ns: u64) -> LogLine {
        LogLine {
            stream: OutputStream::Stdout,
            time_ns,
            text: b"text".to_vec(),
            truncated_bytes: 0,
            has_irregular_parts: false,
        }
    }

    /// Returns a pause of 50 ms after 100 lines, which have arrived `delay_ns` after they were printed.
    fn pause_after(
        is_new: bool,
        file_bytes: u64,
        interval_ns: u64,
        delay_ns: u64,
    ) -> Option<LongPause> {
        let mut detector = PauseDetector::new(is_new);
        for printed_ns in (1..=100).map(|number| number * interval_ns) {
            detector.push(&line(printed_ns), printed_ns + delay_ns);
        }
        detector.pause_before(&line(100 * interval_ns + 50 * MS), file_bytes)
    }

    #[test]
    fn a_pause_is_long_if_a_file_that_is_not_the_first_can_be_filled_in_it() {
        assert!(pause_after(false, 10_000_000, MS, 0).is_some());
        assert!(pause_after(false, 30_000_000, MS, 0).is_none());
        assert!(pause_after(false, 30_000_000, MS / 100, 0).is_some());
        assert!(pause_after(true, 10_000_000, MS, 0).is_none());
        assert!(pause_after(true, 100_000, MS, 0).is_some());
    }

    #[test]
    fn a_skip_is_likely_if_docker_was_behind_a_burst() {
        let is_likely = |interval_ns, delay_ns, later_interval_ns: u64| {
            let later_times_ns = (0..100).map(|number| number * later_interval_ns);
            let excerpt = LogExcerpt::new(0, later_times_ns.collect());
            pause_after(false, 0, interval_ns, delay_ns)
                .is_some_and(|pause| pause.is_skip_likely(excerpt.begins_with_burst()))
        };
        assert!(is_likely(MS / 100, 100 * MS, 10 * MS));
        assert!(is_likely(10 * MS, 100 * MS, MS / 100));
        assert!(!is_likely(MS / 100, MS, MS / 100));
        assert!(!is_likely(10 * MS, 100 * MS, 10 * MS));
    }

    #[test]
    fn a_few_long_lines_are_a_burst() {
        let mut detector = PauseDetector::new(false);
        for printed_ns in [MS, 3 * MS, 5 * MS] {
            let long_line = LogLine {
                text: vec![b'x'; 20_000],
                ..line(printed_ns)
            };
            detector.push(&long_line, printed_ns);
        }
        let pause = detector.pause_before(&line(50 * MS), 0);
        assert!(pause.is_some_and(|pause| pause.follows_burst && !pause.follows_rapid_lines));
    }

    #[test]
    fn only_a_pause_in_a_large_file_that_was_read_in_time_is_checked_later() {
        let is_later = |file_bytes, interval_ns, delay_ns| {
            pause_after(false, file_bytes, interval_ns, delay_ns)
                .is_some_and(LongPause::may_be_checked_later)
        };
        assert!(is_later(10_000_000, 10 * MS, MS));
        assert!(!is_later(1_000_000, 10 * MS, MS));
        assert!(!is_later(10_000_000, MS / 100, MS));
        assert!(!is_later(10_000_000, 10 * MS, 100 * MS));
    }

    #[test]
    fn an_excerpt_shows_what_a_pause_hides() {
        let excerpt = LogExcerpt::new(5, vec![10, 20, 20, 30, 40, 40]);
        let status = |start_ns, end_ns| excerpt.status(LogPause { start_ns, end_ns });

        assert_eq!(status(10, 20), Some(PauseStatus::Empty));
        assert_eq!(status(20, 30), Some(PauseStatus::Empty));
        assert_eq!(status(10, 30), Some(PauseStatus::Skipped));
        assert_eq!(status(30, 90), Some(PauseStatus::Skipped));
        assert_eq!(status(5, 20), Some(PauseStatus::Skipped));
        assert_eq!(status(5, 10), Some(PauseStatus::Deleted));
        assert_eq!(status(40, 50), None);
        assert_eq!(status(1, 2), None);
    }
}
