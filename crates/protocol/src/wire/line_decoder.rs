//! Splits a stream of bytes into lines, and limits the memory that an overlong line takes.
//!
//! Bytes may arrive in chunks of any size. A line longer than the limit is reported once, as [`Line::TooLong`], when
//! its newline arrives. Its bytes are dropped as they arrive. Invariant: a `LineDecoder` never keeps more than
//! `line_bytes_max` + 2 bytes of an unfinished line, not counting the bytes that the caller appended last.
//!
//! The caller can take one line at a time, or all complete lines at once. The buffer is reference-counted. A line that
//! is taken alone holds its own reference to the buffer, but lines that are taken together share one reference. This
//! matters for a broker, which receives hundreds of lines with one read: updating the reference count for each line
//! would cost as much as decoding the line.

use bytes::{Bytes, BytesMut};
use memchr::{memchr, memrchr};

/// The content between two newlines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Line<B = Bytes> {
    /// A line, without its newline and without a carriage return before it.
    Complete(B),
    /// A line longer than the limit.
    TooLong,
}

/// Consecutive lines, all of them complete.
#[derive(Debug, Clone, Default)]
pub struct Lines {
    bytes: Bytes,
    line_bytes_max: usize,
    // Whether the bytes before the first newline are the end of a line that was too long.
    starts_in_overlong_line: bool,
}

impl Lines {
    pub(super) const fn new(bytes: Bytes, line_bytes_max: usize) -> Self {
        Self {
            bytes,
            line_bytes_max,
            starts_in_overlong_line: false,
        }
    }

    /// Returns the buffer that holds the lines.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns each line, except for empty ones.
    pub fn iter(&self) -> impl Iterator<Item = Line<&[u8]>> {
        let mut rest = &self.bytes[..];
        let mut starts_in_overlong_line = self.starts_in_overlong_line;
        std::iter::from_fn(move || {
            loop {
                let end = memchr(b'\n', rest)?;
                let line = &rest[..end];
                rest = &rest[end + 1..];
                if std::mem::take(&mut starts_in_overlong_line) {
                    return Some(Line::TooLong);
                }
                let line = line.strip_suffix(b"\r").unwrap_or(line);
                if line.len() > self.line_bytes_max {
                    return Some(Line::TooLong);
                }
                if !line.is_empty() {
                    return Some(Line::Complete(line));
                }
            }
        })
    }
}

/// Splits the bytes that are appended to its buffer into lines.
#[derive(Debug)]
pub struct LineDecoder {
    line_bytes_max: usize,
    pending: BytesMut,
    // The number of bytes of `pending` that were already searched for a newline.
    searched: usize,
    is_skipping: bool,
}

impl LineDecoder {
    /// Creates a decoder for lines of at most `line_bytes_max` bytes.
    #[must_use]
    pub fn new(line_bytes_max: usize) -> Self {
        Self {
            line_bytes_max,
            pending: BytesMut::new(),
            searched: 0,
            is_skipping: false,
        }
    }

    /// Returns the buffer to which a reader appends the next bytes of the stream.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.pending
    }

    /// Returns the next complete line, or `None` if the buffer holds no complete line.
    pub fn next_line(&mut self) -> Option<Line> {
        loop {
            let end = memchr(b'\n', &self.pending[self.searched..])
                .map(|index| self.searched + index + 1);
            let lines = self.take(end)?;
            match lines.iter().next() {
                None => {}
                Some(Line::TooLong) => return Some(Line::TooLong),
                Some(Line::Complete(line)) => {
                    return Some(Line::Complete(lines.bytes.slice_ref(line)));
                }
            }
        }
    }

    /// Returns all complete lines.
    pub fn lines(&mut self) -> Lines {
        let end =
            memrchr(b'\n', &self.pending[self.searched..]).map(|index| self.searched + index + 1);
        let lines = self.take(end).unwrap_or_default();
        // The bytes after the last newline are an unfinished line. `take(None)` drops them if that line is already too
        // long.
        self.take(None);
        lines
    }

    /// Removes the bytes before `end` from the buffer and returns them. `end` is the position after a newline. If `end`
    /// is `None`, returns `None` and drops the bytes of an unfinished line that is too long.
    fn take(&mut self, end: Option<usize>) -> Option<Lines> {
        let Some(end) = end else {
            self.searched = self.pending.len();
            // One byte more than the limit is allowed, because it may be a `\r` that is removed later.
            if self.is_skipping || self.pending.len() > self.line_bytes_max + 1 {
                self.is_skipping = true;
                self.pending.clear();
                self.searched = 0;
            }
            return None;
        };

        self.searched = 0;
        let starts_in_overlong_line = std::mem::take(&mut self.is_skipping);
        let bytes = self.pending.split_to(end).freeze();
        Some(Lines {
            bytes,
            line_bytes_max: self.line_bytes_max,
            starts_in_overlong_line,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(line: &[u8]) -> String {
        String::from_utf8(line.to_vec()).expect("text")
    }

    fn assert_lines(input: &[u8], max: usize, expected: &[Option<&str>]) {
        for step in 1..=input.len() {
            let mut line_decoder = LineDecoder::new(max);
            let mut batch_decoder = LineDecoder::new(max);
            let mut by_line = Vec::new();
            let mut by_batch = Vec::new();
            for part in input.chunks(step) {
                line_decoder.buffer().extend_from_slice(part);
                while let Some(line) = line_decoder.next_line() {
                    by_line.push(match line {
                        Line::Complete(bytes) => Some(text(&bytes)),
                        Line::TooLong => None,
                    });
                }

                batch_decoder.buffer().extend_from_slice(part);
                by_batch.extend(batch_decoder.lines().iter().map(|line| match line {
                    Line::Complete(bytes) => Some(text(bytes)),
                    Line::TooLong => None,
                }));
                for decoder in [&line_decoder, &batch_decoder] {
                    assert!(
                        decoder.pending.len() <= max + 2,
                        "kept {}",
                        decoder.pending.len()
                    );
                }
            }

            let expected: Vec<_> = expected.iter().map(|l| l.map(str::to_owned)).collect();
            assert_eq!(by_line, expected, "pushed {step} bytes at a time");
            assert_eq!(by_batch, expected, "pushed {step} bytes at a time");
        }
    }

    #[test]
    fn lines_are_decoded_at_any_chunk_size() {
        assert_lines(
            b"PING|1\r\n\n\r\nQUIT\nrest",
            100,
            &[Some("PING|1"), Some("QUIT")],
        );
    }

    #[test]
    fn an_overlong_line_is_reported_once_and_the_next_is_intact() {
        assert_lines(
            b"12345\n123456\n1234567890\nok\n",
            5,
            &[Some("12345"), None, None, Some("ok")],
        );
        assert_lines(b"12345\r\n123456\r\n", 5, &[Some("12345"), None]);
    }
}
