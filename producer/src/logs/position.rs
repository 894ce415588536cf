//! Decides which lines of a container's log are new.
//!
//! An engine gives its lines no numbers, only times, and these are not in order:
//!
//! - Times go backwards between stdout and stderr, by up to [`SKEW_NS`], and within one stream if the clock is set
//!   back.
//! - Docker repeats lines while it rotates the file.
//! - Podman gives many lines the same time.
//!
//! But every response has the lines in the same order. So a response must begin before the last line that was read,
//! and what follows that line is new.

use std::collections::VecDeque;

use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use aklight_protocol::monitoring::log::{INDEX_HEADER, TIME_HEADER};

use super::decoder::{LogLine, OutputStream};

/// How much older a line can be than an earlier one of the other stream. An engine takes the time of a line before it
/// waits for its turn to write, so this is usually microseconds.
pub(super) const SKEW_NS: u64 = 1_000_000_000;

/// The number of lines that are remembered. Docker 20.10 was seen to repeat up to 57.
const RECENT_LINES_MAX: usize = 1024;

/// Identifies a line among those of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LineId {
    pub stream: OutputStream,
    pub time_ns: u64,
    /// The number of directly preceding lines of the stream that have the same time.
    pub index: u32,
}

impl LineId {
    /// Reads the id from the headers of a stored line.
    pub(super) fn from_headers(
        stream: OutputStream,
        headers: RecordAttributes<'_>,
    ) -> Option<Self> {
        let text = |name| std::str::from_utf8(headers.header(name)?).ok();
        Some(Self {
            stream,
            time_ns: text(TIME_HEADER)?.parse().ok()?,
            index: text(INDEX_HEADER).unwrap_or("0").parse().ok()?,
        })
    }

    pub(super) fn add_headers(self, headers: &mut RecordAttributesBuf) {
        headers.push(TIME_HEADER, self.time_ns.to_string().as_bytes());
        if self.index > 0 {
            headers.push(INDEX_HEADER, self.index.to_string().as_bytes());
        }
    }

    fn is_later_than(self, other: Self) -> bool {
        (self.time_ns, self.index) > (other.time_ns, other.index)
    }
}

/// The result of [`LogPosition::classify`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineStatus {
    /// The line was read before, or is older than the time at which reading begins.
    Known,
    New(LineId),
    /// The line is later than the one that was read last, which the response has not had yet. Either lines are missing,
    /// or the clock was set back between the two.
    AfterGap {
        last: LineId,
        id: LineId,
    },
    /// The response may begin after the line that was read last. It must be replaced by one that begins earlier.
    BeginsTooLate,
}

/// Where a response is, relative to the line that was read last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponsePhase {
    Unknown,
    Before,
    After,
}

#[derive(Debug, Clone, Copy)]
struct PreviousLine {
    id: LineId,
    checksum: u32,
    bytes: usize,
}

/// How far the log of a container has been read.
#[derive(Debug)]
pub(super) struct LogPosition {
    /// Without `last`, reading begins after this time, in Unix nanoseconds.
    start_ns: u64,
    /// The line that was read last.
    last: Option<LineId>,
    /// For each stream, the line with the latest time.
    latest: [Option<LineId>; 2],
    recent: VecDeque<LineId>,
    phase: ResponsePhase,
    /// See [`Self::expect_last_within`].
    lines_before_last: usize,
    /// For each stream, the previous line of the current response.
    previous: [Option<PreviousLine>; 2],
}

impl LogPosition {
    /// `stored` has the last stored line of each stream, in the order in which they were stored. If it is empty,
    /// reading begins after `start_ns`.
    pub(super) fn new(start_ns: u64, stored: &[LineId]) -> Self {
        let mut position = Self {
            start_ns,
            last: None,
            latest: [None, None],
            recent: VecDeque::new(),
            phase: ResponsePhase::Unknown,
            lines_before_last: 0,
            previous: [None, None],
        };
        for id in stored {
            position.advance(*id);
        }
        position
    }

    /// Returns the line that was read last.
    pub(super) fn last(&self) -> Option<LineId> {
        self.last
    }

    /// Returns the time after which reading continues, in Unix nanoseconds.
    pub(super) fn time_ns(&self) -> u64 {
        self.last.map_or(self.start_ns, |last| last.time_ns)
    }

    /// Begins a response. `is_earliest` says that no other request would give earlier lines that are needed.
    pub(super) fn begin_response(&mut self, is_earliest: bool) {
        self.previous = [None, None];
        self.lines_before_last = 0;
        self.phase = if is_earliest {
            ResponsePhase::Before
        } else {
            ResponsePhase::Unknown
        };
    }

    /// Whether the line that ends the log is another than the one that was read last.
    pub(super) fn is_before(&self, end: &LogLine) -> bool {
        match self.last {
            Some(last) => last.stream != end.stream || last.time_ns != end.time_ns,
            None => end.time_ns > self.start_ns,
        }
    }

    /// Classifies the next line of the response. `now_ns` is the time of this host.
    pub(super) fn classify(&mut self, line: &LogLine, is_podman: bool, now_ns: u64) -> LineStatus {
        let id = self.identify(line, is_podman);
        if self.phase == ResponsePhase::Unknown {
            self.phase = match self.begins_in_time(id) {
                Some(true) => ResponsePhase::Before,
                // The lines of Podman that have this time may begin before the response.
                Some(false) if !is_podman && self.last == Some(id) => ResponsePhase::Before,
                Some(false) => return LineStatus::BeginsTooLate,
                None => return LineStatus::Known,
            };
        }

        let is_latest = self.latest[id.stream as usize].is_none_or(|known| id.is_later_than(known));
        if self.phase == ResponsePhase::After {
            let is_known = !is_latest && self.is_repeated(id, now_ns);
            return if is_known {
                LineStatus::Known
            } else {
                LineStatus::New(id)
            };
        }

        if self.last == Some(id) {
            self.phase = ResponsePhase::After;
            return LineStatus::Known;
        }
        if self.lines_before_last > 0 {
            self.lines_before_last -= 1;
            return LineStatus::Known;
        }
        match self.last {
            _ if !is_latest || id.time_ns <= self.time_ns() => LineStatus::Known,
            Some(last) => LineStatus::AfterGap { last, id },
            None => LineStatus::New(id),
        }
    }

    /// Notes that the line that was read last comes within this many lines, whatever their times are.
    pub(super) fn expect_last_within(&mut self, lines: usize) {
        self.lines_before_last = lines;
    }

    fn identify(&mut self, line: &LogLine, is_podman: bool) -> LineId {
        let checksum = crc32c::crc32c(&line.text);
        let previous = &mut self.previous[line.stream as usize];
        let index = match *previous {
            Some(previous) if previous.id.time_ns == line.time_ns => {
                // Docker reads the clock for each line, so it has repeated a line with the same time and text.
                // Of a long line, it repeats the parts that are in the new file.
                let is_same = previous.checksum == checksum || line.can_be_end_of(previous.bytes);
                let is_repeated = !is_podman && is_same;
                previous.id.index.saturating_add((!is_repeated).into())
            }
            _ => 0,
        };

        let id = LineId {
            stream: line.stream,
            time_ns: line.time_ns,
            index,
        };
        *previous = Some(PreviousLine {
            id,
            checksum,
            bytes: line.bytes(),
        });
        id
    }

    /// Whether a response that has come to this line will also have the line that was read last. Returns `None` if the
    /// line does not show that.
    fn begins_in_time(&self, id: LineId) -> Option<bool> {
        let is_earlier = id.time_ns < self.time_ns();
        let is_other_stream = self.last.is_some_and(|last| last.stream != id.stream);
        let is_close = id.time_ns.abs_diff(self.time_ns()) <= SKEW_NS;
        if is_earlier && is_other_stream && is_close {
            return None;
        }
        Some(is_earlier)
    }

    /// Whether a line whose time has gone backwards is a repetition. Otherwise the clock was set back.
    fn is_repeated(&self, id: LineId, now_ns: u64) -> bool {
        let is_before_recent = self.recent.len() == RECENT_LINES_MAX
            && self.recent.iter().all(|known| id.time_ns < known.time_ns);
        let is_clock_behind =
            self.latest[id.stream as usize].is_some_and(|latest| now_ns < latest.time_ns);
        self.recent.contains(&id) || (is_before_recent && !is_clock_behind)
    }

    /// Moves the position to a line that is not known.
    pub(super) fn advance(&mut self, id: LineId) {
        self.phase = ResponsePhase::After;
        self.last = Some(id);
        let latest = &mut self.latest[id.stream as usize];
        if latest.is_none_or(|known| id.is_later_than(known)) {
            *latest = Some(id);
        }

        if self.recent.len() == RECENT_LINES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(id);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::OutputStream::{Stderr, Stdout};
    use super::*;

    const NOW_NS: u64 = 1_000_000;

    fn line(stream: OutputStream, time_ns: u64) -> LogLine {
        LogLine {
            stream,
            time_ns,
            text: b"text".to_vec(),
            truncated_bytes: 0,
            has_irregular_parts: false,
        }
    }

    fn id(stream: OutputStream, time_ns: u64) -> LineId {
        LineId {
            stream,
            time_ns,
            index: 0,
        }
    }

    fn read_line(
        position: &mut LogPosition,
        line: &LogLine,
        is_podman: bool,
        now_ns: u64,
    ) -> LineStatus {
        let status = position.classify(line, is_podman, now_ns);
        if let LineStatus::New(id) | LineStatus::AfterGap { id, .. } = status {
            position.advance(id);
        }
        status
    }

    /// Returns the times of the new lines of a response with lines of stdout.
    fn read(
        position: &mut LogPosition,
        now_ns: u64,
        times: impl IntoIterator<Item = u64>,
    ) -> Vec<u64> {
        position.begin_response(true);
        let is_new = |time_ns: &u64| {
            read_line(position, &line(Stdout, *time_ns), false, now_ns) != LineStatus::Known
        };
        times.into_iter().filter(is_new).collect()
    }

    #[test]
    fn the_end_of_a_long_line_that_docker_repeats_is_known() {
        let mut position = LogPosition::new(1, &[]);
        position.begin_response(true);
        let mut is_known = |bytes| {
            let line = LogLine {
                text: vec![b'x'; bytes],
                ..line(Stdout, 2)
            };
            read_line(&mut position, &line, false, NOW_NS) == LineStatus::Known
        };
        assert!(!is_known(40_000));
        assert!(is_known(40_000 - 16_384));
        assert!(!is_known(100));
    }

    #[test]
    fn lines_that_docker_repeats_are_known() {
        let mut position = LogPosition::new(1, &[]);
        assert_eq!(
            read(&mut position, NOW_NS, [1, 2, 3, 4, 4, 3, 4, 5]),
            [2, 3, 4, 5]
        );

        let many = 5..5 + 3 * RECENT_LINES_MAX as u64;
        let new = read(&mut position, NOW_NS, many.clone().chain(many.clone()));
        assert!(new.into_iter().eq(many.skip(1)));
    }

    #[test]
    fn a_clock_that_is_set_back_drops_nothing() {
        let mut position = LogPosition::new(0, &[]);
        let log = [100, 200, 50, 60];
        assert_eq!(read(&mut position, NOW_NS, log), log);
        assert_eq!(read(&mut position, NOW_NS, [100, 200, 50, 60, 70]), [70]);

        let before = 1000..1000 + RECENT_LINES_MAX as u64;
        let new = read(&mut position, 81, before.chain([80]));
        assert_eq!(new.last(), Some(&80));
    }

    #[test]
    fn a_response_without_the_last_line_is_replaced_or_marked() {
        let last = id(Stdout, 10);
        let mut position = LogPosition::new(0, &[last]);

        position.begin_response(false);
        let mut classify = |line| position.classify(&line, false, NOW_NS);
        assert_eq!(classify(line(Stderr, 9)), LineStatus::Known);
        assert_eq!(classify(line(Stdout, 20)), LineStatus::BeginsTooLate);

        position.begin_response(true);
        let id = id(Stdout, 20);
        assert_eq!(
            position.classify(&line(Stdout, 20), false, NOW_NS),
            LineStatus::AfterGap { last, id }
        );
    }

    #[test]
    fn a_response_of_docker_may_begin_with_the_last_line() {
        for (is_podman, status) in [
            (false, LineStatus::Known),
            (true, LineStatus::BeginsTooLate),
        ] {
            let mut position = LogPosition::new(0, &[id(Stdout, 10)]);
            position.begin_response(false);
            assert_eq!(
                position.classify(&line(Stdout, 10), is_podman, NOW_NS),
                status
            );
        }
    }

    proptest! {
        /// The streams have independent times. Podman's times also repeat.
        #[test]
        fn a_collector_that_is_restarted_continues_with_the_next_line(
            steps in prop::collection::vec((any::<bool>(), 0_u64..3), 1..40),
            stored_lines in 1_usize..40,
            is_podman: bool,
        ) {
            let mut times = [1, 1];
            let log: Vec<_> = steps.iter().map(|(is_stderr, step)| {
                let stream = OutputStream::ALL[usize::from(*is_stderr)];
                times[stream as usize] += step + u64::from(!is_podman);
                line(stream, times[stream as usize])
            }).collect();
            let read_all = |mut position: LogPosition| {
                position.begin_response(true);
                let statuses = log.iter().map(|line| read_line(&mut position, line, is_podman, NOW_NS));
                statuses.filter(|status| *status != LineStatus::Known).collect::<Vec<_>>()
            };

            let all = read_all(LogPosition::new(0, &[]));
            prop_assert_eq!(all.len(), log.len());

            let (before, after) = all.split_at(stored_lines.min(all.len()));
            let mut stored: Vec<LineId> = Vec::new();
            for status in before {
                let LineStatus::New(id) = *status else { panic!("{status:?}") };
                stored.retain(|other| other.stream != id.stream);
                stored.push(id);
            }
            prop_assert_eq!(read_all(LogPosition::new(0, &stored)), after);
        }
    }
}
