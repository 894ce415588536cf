//! Writes the records of the container collector or the application collector into the pipe to the parent process.
//!
//! Lines are packed into writes of at most `PIPE_BUF` bytes, which are atomic (pipe(7)). A longer line is written
//! alone, and the rest of a partly written one is always sent first. If the pipe is full, the writer waits briefly for
//! the parent to read. After that, the remaining samples are dropped and counted, because newer ones will follow.
//! Events, `info` records and scrapes are retained, and are written first at the next attempt.
//!
//! Invariant: the retained records are written before any sample.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};

use aklight_common::clock::SharedClock;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::record::{Record, write_line};
use crate::sample::Sample;

/// The maximum total time, in milliseconds, that one call of `PipeBuffer::write` waits for space in the pipe. This is
/// only a tenth of the usual interval between measurements. So if the parent process stops reading, samples are
/// dropped, but the next measurement is still on time.
const WAIT_MS_MAX: u64 = 100;

/// The maximum number of events and `info` records that are retained while the parent process does not read the pipe.
/// Most take a few kilobytes.
const RETAINED_MAX: usize = 1024;

/// The lines that wait to be written into the pipe.
#[derive(Debug, Default)]
pub struct PipeBuffer {
    /// The rest of a line whose beginning is in the pipe.
    unfinished: Vec<u8>,
    retained: VecDeque<Vec<u8>>,
    samples: Vec<u8>,
    /// The position at which each line in `samples` ends.
    ends: Vec<usize>,
    dropped: u64,
}

impl PipeBuffer {
    /// Adds a record that must not be lost.
    pub(crate) fn push_retained(&mut self, topic: &str, record: &Sample) {
        let mut line = Vec::new();
        write_line(&mut line, topic, &record.to_json());

        if self.retained.len() >= RETAINED_MAX {
            self.retained.pop_front();
            self.dropped += 1;
        }
        self.retained.push_back(line);
    }

    /// Adds a sample, which is dropped if the pipe is full.
    pub(crate) fn push_sample(&mut self, topic: &str, sample: &Sample) {
        write_line(&mut self.samples, topic, &sample.to_json());
        self.ends.push(self.samples.len());
    }

    /// Adds the samples of a scrape or of StatsD. The caller adds no further ones while [`Self::has_retained`].
    pub(crate) fn push_record(&mut self, record: &Record) {
        let mut line = Vec::new();
        write_line(
            &mut line,
            &record.topic,
            &String::from_utf8_lossy(&record.payload),
        );
        self.retained.push_back(line);
    }

    /// Whether something waits for space in the pipe.
    pub(crate) fn has_retained(&self) -> bool {
        !self.retained.is_empty() || !self.unfinished.is_empty()
    }

    /// Adds a line that reports this process's counters to the parent.
    pub(crate) fn push_stats(&mut self, line: &[u8]) {
        self.samples.extend_from_slice(line);
        self.ends.push(self.samples.len());
    }

    /// How many lines were dropped so far because the pipe was full.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Writes as many lines as the pipe accepts.
    ///
    /// # Errors
    /// When the pipe has no reader.
    pub fn write(&mut self, pipe: BorrowedFd<'_>, clock: &SharedClock) -> Result<(), Errno> {
        let deadline_ms = clock.monotonic_ms() + WAIT_MS_MAX;
        let writer = DeadlineWriter {
            pipe,
            clock,
            deadline_ms,
        };

        let finished = writer.write(&self.unfinished)?;
        self.unfinished.drain(..finished);
        if !self.unfinished.is_empty() {
            self.drop_samples(0);
            return Ok(());
        }

        while let Some(line) = self.retained.front() {
            let count = writer.write(line)?;
            let is_complete = count == line.len();
            if count > 0 {
                self.unfinished.extend_from_slice(&line[count..]);
                self.retained.pop_front();
            }
            if !is_complete {
                self.drop_samples(0);
                return Ok(());
            }
        }

        let mut written = 0;
        let mut start = 0;
        while written < self.ends.len() && self.unfinished.is_empty() {
            let fits = |end: &&usize| **end - start <= libc::PIPE_BUF;
            let packed = self.ends[written..].iter().take_while(fits).count().max(1);
            let end = self.ends[written + packed - 1];
            let count = writer.write(&self.samples[start..end])?;
            if count == 0 {
                break;
            }
            self.unfinished
                .extend_from_slice(&self.samples[start + count..end]);
            written += packed;
            start = end;
        }
        self.drop_samples(written);
        Ok(())
    }

    /// Removes and returns all waiting lines, in the order in which they would be written to the pipe.
    #[cfg(test)]
    pub(crate) fn take_all(&mut self) -> Vec<u8> {
        let mut lines: Vec<u8> = self.retained.drain(..).flatten().collect();
        lines.append(&mut self.samples);
        self.ends.clear();
        lines
    }

    fn drop_samples(&mut self, written: usize) {
        self.dropped += (self.ends.len() - written) as u64;
        self.samples.clear();
        self.ends.clear();
    }
}

struct DeadlineWriter<'a> {
    pipe: BorrowedFd<'a>,
    clock: &'a SharedClock,
    deadline_ms: u64,
}

impl DeadlineWriter<'_> {
    /// Returns the number of bytes for which there was space before the deadline.
    fn write(&self, bytes: &[u8]) -> Result<usize, Errno> {
        let mut written = 0;
        while written < bytes.len() {
            match nix::unistd::write(self.pipe, &bytes[written..]) {
                Ok(count) => written += count,
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => {
                    let remaining_ms = self.deadline_ms.saturating_sub(self.clock.monotonic_ms());
                    if remaining_ms == 0 {
                        break;
                    }
                    let mut fds = [PollFd::new(self.pipe.as_fd(), PollFlags::POLLOUT)];
                    let wait = PollTimeout::try_from(remaining_ms).unwrap_or(PollTimeout::ZERO);
                    match poll(&mut fds, wait) {
                        Ok(_) | Err(Errno::EINTR) => {}
                        Err(error) => return Err(error),
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;

    use aklight_common::clock::SystemClock;
    use nix::fcntl::OFlag;
    use nix::unistd::pipe2;

    use super::*;
    use crate::record::{PipeMessage, parse_line};

    fn new_pipe() -> (OwnedFd, OwnedFd) {
        pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).expect("a pipe")
    }

    /// Returns the topics of all records that can be read now.
    fn topics(read_end: &OwnedFd) -> Vec<String> {
        let mut bytes = Vec::new();
        let mut file = std::fs::File::from(read_end.try_clone().expect("a clone"));
        let end = file.read_to_end(&mut bytes).expect_err("nothing more now");
        assert_eq!(end.kind(), std::io::ErrorKind::WouldBlock);

        let lines = bytes
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty());
        lines
            .map(|line| match parse_line(line) {
                Some(PipeMessage::Record(record)) => record.topic,
                other => panic!("{other:?}"),
            })
            .collect()
    }

    fn fill(lines: &mut PipeBuffer, count: usize) {
        let sample = Sample::new(1, 2_u64, "percent").with("filler", "x".repeat(150).as_str());
        (0..count).for_each(|n| lines.push_sample(&format!("metrics/{n}"), &sample));
    }

    #[test]
    fn retained_records_go_first_and_nothing_is_truncated() {
        let (read_end, write_end) = new_pipe();
        let mut lines = PipeBuffer::default();
        fill(&mut lines, 100);
        lines.push_retained("events/x", &Sample::new(1, 1_u64, "event"));
        lines
            .write(write_end.as_fd(), &SystemClock::shared())
            .expect("written");

        let topics = topics(&read_end);
        assert_eq!(topics.len(), 101);
        assert_eq!(
            (topics[0].as_str(), topics[100].as_str()),
            ("events/x", "metrics/99")
        );
        assert_eq!(lines.dropped(), 0);
    }

    #[test]
    fn if_the_parent_stalls_samples_are_dropped_and_counted_but_events_are_kept() {
        let (read_end, write_end) = new_pipe();
        let clock = SystemClock::shared();
        let mut lines = PipeBuffer::default();
        fill(&mut lines, 1000);
        lines.write(write_end.as_fd(), &clock).expect("written");

        let dropped = lines.dropped();
        assert!(dropped > 0);
        // The event is deliberately too long for the space that is left in the pipe. Unlike a sample, it must not be
        // dropped, but written later.
        let event = Sample::new(1, 1_u64, "event").with("filler", "x".repeat(3000).as_str());
        lines.push_retained("events/x", &event);
        fill(&mut lines, 3);

        let start_ms = clock.monotonic_ms();
        lines.write(write_end.as_fd(), &clock).expect("waited");
        assert!(
            clock.monotonic_ms() < start_ms + 10 * WAIT_MS_MAX,
            "the wait is limited"
        );
        assert_eq!(lines.dropped(), dropped + 3);
        assert_eq!(topics(&read_end).len() as u64 + dropped, 1000);

        fill(&mut lines, 1);
        lines.write(write_end.as_fd(), &clock).expect("written");
        assert_eq!(topics(&read_end), ["events/x", "metrics/0"]);
    }

    #[test]
    fn a_line_that_is_longer_than_the_pipe_is_finished_before_the_next() {
        let (read_end, write_end) = new_pipe();
        let mut lines = PipeBuffer::default();
        let mut received = Vec::new();
        lines.push_record(&Record {
            topic: "long".to_owned(),
            payload: vec![b'x'; 100_000],
        });
        lines.push_retained("events/x", &Sample::new(1, 1_u64, "event"));

        let mut file = std::fs::File::from(read_end);
        for _ in 0..2 {
            lines
                .write(write_end.as_fd(), &SystemClock::shared())
                .expect("written");
            file.read_to_end(&mut received)
                .expect_err("nothing more now");
            lines.push_retained("events/y", &Sample::new(1, 1_u64, "event"));
        }

        let lengths: Vec<_> = received
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::len)
            .collect();
        assert_eq!((lengths, lines.dropped()), (vec![100_005, 42, 42, 0], 0));
    }

    #[test]
    fn a_slow_parent_loses_nothing() {
        let (read_end, write_end) = new_pipe();
        let mut lines = PipeBuffer::default();
        fill(&mut lines, 1000);
        let reader = std::thread::spawn(move || {
            let mut received = 0;
            while received < 1000 {
                let mut fds = [PollFd::new(read_end.as_fd(), PollFlags::POLLIN)];
                poll(&mut fds, PollTimeout::NONE).expect("ready");
                let mut chunk = [0; 4096];
                let read = nix::unistd::read(&read_end, &mut chunk).expect("read");
                received += chunk[..read].iter().filter(|byte| **byte == b'\n').count();
            }
        });

        lines
            .write(write_end.as_fd(), &SystemClock::shared())
            .expect("written");
        reader.join().expect("all were read");
        assert_eq!(lines.dropped(), 0);
    }

    #[test]
    fn a_closed_pipe_is_an_error() {
        let (read_end, write_end) = new_pipe();
        drop(read_end);
        let mut lines = PipeBuffer::default();
        fill(&mut lines, 1);
        assert_eq!(
            lines.write(write_end.as_fd(), &SystemClock::shared()),
            Err(Errno::EPIPE)
        );
    }
}
