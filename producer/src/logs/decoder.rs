//! Decodes the response of an engine to a request for a container's log with timestamps.
//!
//! The response is a sequence of messages. Each has a time in the form of RFC 3339, a space and a text. Without a
//! terminal, each message is in a frame that names its stream. With a terminal there are no frames, and only one
//! stream.
//! Source: <https://docs.docker.com/reference/api/engine/version/v1.52/#tag/Container/operation/ContainerLogs>.
//!
//! Engines divide a long line into parts without a line break, which the decoder joins.
//!
//! Invariant: the decoder holds at most one message, and the beginning of one line of each stream.

use aklight_protocol::monitoring::log::LINE_BYTES_MAX;
use jiff::Timestamp;
use memchr::{memchr, memmem};

/// The size of each part of a long line except for the last, in Docker. All parts have the same time.
const DOCKER_PART_BYTES: usize = 16 << 10;

/// The maximum size of a message. A part is larger than [`DOCKER_PART_BYTES`] only if the engine has replaced bytes
/// that are not UTF-8.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The length of the time and the space with which Docker begins a message.
const TIME_BYTES: usize = "2006-01-02T15:04:05.000000000Z ".len();

const FRAME_HEADER_BYTES: usize = 8;

/// The stream of the frame in which Docker reports that it cannot read the log.
const ERROR_FRAME: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputStream {
    Stdout,
    Stderr,
}

impl OutputStream {
    pub(super) const ALL: [Self; 2] = [Self::Stdout, Self::Stderr];

    /// Returns the last level of the stream's topic.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// A line that a container has printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogLine {
    pub stream: OutputStream,
    /// When the engine has received it, in Unix nanoseconds.
    pub time_ns: u64,
    /// The text without the line break, of at most [`LINE_BYTES_MAX`] bytes.
    pub text: Vec<u8>,
    /// The number of further bytes.
    pub truncated_bytes: usize,
    /// Whether another line has followed in place of its last part, or a part has come twice.
    pub has_irregular_parts: bool,
}

impl LogLine {
    /// Returns its length, with the bytes that are not kept.
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.truncated_bytes
    }

    /// Whether it has the length of some last parts of a longer line.
    pub(super) fn can_be_end_of(&self, line_bytes: usize) -> bool {
        line_bytes > self.bytes() && (line_bytes - self.bytes()).is_multiple_of(DOCKER_PART_BYTES)
    }

    /// Whether Docker may have skipped or repeated parts of it, when it has rotated a file of this size.
    pub(super) fn may_be_damaged(&self, file_bytes: u64) -> bool {
        let can_span_file = self.bytes() > DOCKER_PART_BYTES && file_bytes < LINE_BYTES_MAX as u64;
        self.has_irregular_parts || can_span_file
    }
}

/// The engine has sent an error message, or something else than lines. The rest of the response is useless.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the engine cannot read it: {0:.200}")]
pub(super) struct UnreadableLog(String);

impl UnreadableLog {
    fn quoting(message: &[u8]) -> Self {
        Self(aklight_common::text::quote_line(message))
    }
}

/// Decodes one response.
#[derive(Debug)]
pub(super) struct LogDecoder {
    is_podman: bool,
    /// The first byte of the response decides this: a time begins with a digit.
    has_frames: Option<bool>,
    buffer: Vec<u8>,
    /// For each stream, the line that more parts will continue.
    unfinished: [Option<LogLine>; 2],
}

impl LogDecoder {
    pub(super) fn new(is_podman: bool) -> Self {
        Self {
            is_podman,
            has_frames: None,
            buffer: Vec::new(),
            unfinished: [None, None],
        }
    }

    /// Decodes the next bytes of the response, and adds the lines that they complete to `lines`.
    pub(super) fn push(
        &mut self,
        bytes: &[u8],
        lines: &mut Vec<LogLine>,
    ) -> Result<(), UnreadableLog> {
        // Docker sends each message as a chunk of HTTP. Nothing else ends one that has neither a frame nor a line
        // break.
        let begins_message = || split_time(&bytes[..bytes.len().min(TIME_BYTES)]).is_some();
        if self.has_frames == Some(false) && self.buffer.len() > TIME_BYTES && begins_message() {
            let message = std::mem::take(&mut self.buffer);
            self.decode_message(OutputStream::Stdout, &message, lines)?;
        }

        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.extend_from_slice(bytes);

        let mut rest = buffer.as_slice();
        while let Some(first) = rest.first() {
            let has_frames = *self.has_frames.get_or_insert(*first <= ERROR_FRAME);
            let consumed = if has_frames {
                self.decode_frame(rest, lines)?
            } else {
                self.decode_unframed(rest, lines)?
            };
            if consumed == 0 {
                break;
            }
            rest = &rest[consumed..];
        }

        if rest.len() > MESSAGE_BYTES_MAX {
            return Err(UnreadableLog("a message is too long".to_owned()));
        }
        if !rest.is_empty() {
            buffer.drain(..buffer.len() - rest.len());
            self.buffer = buffer;
        }
        Ok(())
    }

    /// Whether the decoder waits for the rest of a line.
    pub(super) fn has_unfinished_line(&self) -> bool {
        !self.buffer.is_empty() || self.unfinished.iter().any(Option::is_some)
    }

    /// Adds the last lines of a complete response, if they have no line break.
    pub(super) fn finish(&mut self, lines: &mut Vec<LogLine>) -> Result<(), UnreadableLog> {
        let rest = std::mem::take(&mut self.buffer);
        if self.has_frames == Some(false) && !rest.is_empty() {
            self.decode_message(OutputStream::Stdout, &rest, lines)?;
        }
        lines.extend(self.unfinished.iter_mut().filter_map(Option::take));
        Ok(())
    }

    /// Returns the number of decoded bytes, which is 0 if the frame is incomplete.
    fn decode_frame(
        &mut self,
        bytes: &[u8],
        lines: &mut Vec<LogLine>,
    ) -> Result<usize, UnreadableLog> {
        let Some((header, rest)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(0);
        };
        let [kind, _, _, _, length @ ..] = *header;
        let Some(message) = rest.get(..u32::from_be_bytes(length) as usize) else {
            return Ok(0);
        };

        let stream = match kind {
            0 | 1 => OutputStream::Stdout,
            2 => OutputStream::Stderr,
            _ => return Err(UnreadableLog::quoting(message)),
        };
        self.decode_message(stream, message, lines)?;
        Ok(FRAME_HEADER_BYTES + message.len())
    }

    /// Like [`Self::decode_frame`], for the output of a terminal. A message ends with a line break, or where the next
    /// part of a long line repeats its time.
    fn decode_unframed(
        &mut self,
        bytes: &[u8],
        lines: &mut Vec<LogLine>,
    ) -> Result<usize, UnreadableLog> {
        let Some(space) = memchr(b' ', bytes) else {
            return Ok(0);
        };
        let time = &bytes[..=space];
        let line_end = memchr(b'\n', bytes).map(|index| index + 1);

        let part_end_min = time.len() + DOCKER_PART_BYTES;
        let part_end = bytes
            .get(part_end_min..line_end.unwrap_or(bytes.len()))
            .and_then(|rest| memmem::find(rest, time))
            .map(|index| part_end_min + index);

        let Some(end) = part_end.or(line_end) else {
            return Ok(0);
        };
        self.decode_message(OutputStream::Stdout, &bytes[..end], lines)?;
        Ok(end)
    }

    fn decode_message(
        &mut self,
        stream: OutputStream,
        message: &[u8],
        lines: &mut Vec<LogLine>,
    ) -> Result<(), UnreadableLog> {
        let (time_ns, text) = split_time(message).ok_or_else(|| UnreadableLog::quoting(message))?;
        let without_break = text.strip_suffix(b"\n");
        // With Docker's driver `local`, the last part has no line break either.
        let is_continued =
            without_break.is_none() && (self.is_podman || text.len() >= DOCKER_PART_BYTES);
        let mut text = without_break.unwrap_or(text);
        // A terminal adds a carriage return, which the program did not print.
        if self.has_frames == Some(false) && !is_continued {
            text = text.strip_suffix(b"\r").unwrap_or(text);
        }

        let unfinished = &mut self.unfinished[stream as usize];
        if !self.is_podman
            && let Some(mut line) = unfinished.take_if(|line| line.time_ns != time_ns)
        {
            line.has_irregular_parts = true;
            lines.push(line);
        }
        let mut line = unfinished.take().unwrap_or(LogLine {
            stream,
            time_ns,
            text: Vec::new(),
            truncated_bytes: 0,
            has_irregular_parts: false,
        });
        line.has_irregular_parts |= line.text.chunks(DOCKER_PART_BYTES).any(|part| part == text);
        let kept_bytes = text.len().min(LINE_BYTES_MAX - line.text.len());
        line.text.extend_from_slice(&text[..kept_bytes]);
        line.truncated_bytes += text.len() - kept_bytes;

        if is_continued {
            *unfinished = Some(line);
            return Ok(());
        }
        lines.push(line);
        Ok(())
    }
}

/// Returns the time of a message in Unix nanoseconds, and its text.
fn split_time(message: &[u8]) -> Option<(u64, &[u8])> {
    let space = memchr(b' ', message)?;
    let time: Timestamp = std::str::from_utf8(&message[..space]).ok()?.parse().ok()?;
    let time_ns = u64::try_from(time.as_nanosecond()).ok()?;
    Some((time_ns, &message[space + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(time_ns: u64, text: &str) -> Vec<u8> {
        format!("1970-01-01T00:00:00.{time_ns:09}Z {text}").into_bytes()
    }

    fn frame(kind: u8, message: &[u8]) -> Vec<u8> {
        let length = (message.len() as u32).to_be_bytes();
        [&[kind, 0, 0, 0], &length, message].concat()
    }

    /// Decodes a response in pieces of several sizes, which must all give the same lines.
    fn decode(is_podman: bool, response: &[u8]) -> Result<Vec<LogLine>, UnreadableLog> {
        let decode_in_pieces = |piece_bytes| {
            let mut decoder = LogDecoder::new(is_podman);
            let mut lines = Vec::new();
            for piece in response.chunks(piece_bytes) {
                decoder.push(piece, &mut lines)?;
            }
            decoder.finish(&mut lines)?;
            Ok(lines)
        };
        let lines = decode_in_pieces(response.len());
        assert_eq!(lines, decode_in_pieces(1 + response.len() / 1000));
        lines
    }

    fn texts(lines: Result<Vec<LogLine>, UnreadableLog>) -> Vec<String> {
        let lines = lines.expect("lines").into_iter();
        lines
            .map(|line| String::from_utf8(line.text).expect("UTF-8"))
            .collect()
    }

    #[test]
    fn frames_give_the_stream_and_the_unchanged_text() {
        let response = [
            frame(1, &message(1, " one\r\n")),
            frame(2, &message(2, "\n")),
            frame(1, &message(3, "no break")),
        ];
        let lines = decode(false, &response.concat());

        let second = &lines.as_ref().expect("lines")[1];
        assert_eq!((second.stream, second.time_ns), (OutputStream::Stderr, 2));
        assert_eq!(texts(lines), [" one\r", "", "no break"]);
    }

    #[test]
    fn the_parts_of_a_long_line_are_joined() {
        let part = "x".repeat(DOCKER_PART_BYTES);
        for last_part in ["end\n", "end"] {
            let response = [
                frame(1, &message(1, &part)),
                frame(2, &message(2, "between\n")),
                frame(1, &message(1, last_part)),
                frame(1, &message(3, &part)),
                frame(1, &message(4, "next\n")),
            ];
            assert_eq!(
                texts(decode(false, &response.concat())),
                ["between", &format!("{part}end"), &part, "next"]
            );
        }

        let podman = [frame(1, &message(1, "a")), frame(1, &message(2, "b\n"))];
        assert_eq!(texts(decode(true, &podman.concat())), ["ab"]);
    }

    #[test]
    fn the_output_of_a_terminal_has_no_frames() {
        let part = "x".repeat(DOCKER_PART_BYTES);
        let response = [
            message(1, "one\r\n"),
            message(2, &part),
            message(2, "end\r\n"),
            message(3, "prompt> "),
        ];
        assert_eq!(
            texts(decode(false, &response.concat())),
            ["one", &format!("{part}end"), "prompt> "]
        );
    }

    #[test]
    fn a_repeated_part_and_a_missing_end_are_noticed() {
        let part = |letter: &str| frame(1, &message(1, &letter.repeat(DOCKER_PART_BYTES)));
        let is_irregular = |second_part, end_ns| {
            let response = [
                part("a"),
                part(second_part),
                frame(1, &message(end_ns, "end\n")),
            ];
            decode(false, &response.concat()).expect("lines")[0].has_irregular_parts
        };
        assert!(!is_irregular("b", 1));
        assert!(is_irregular("a", 1));
        assert!(is_irregular("b", 2));
    }

    #[test]
    fn a_line_above_the_limit_is_truncated() {
        let part = frame(1, &message(1, &"x".repeat(DOCKER_PART_BYTES)));
        let lines = decode(false, &part.repeat(20)).expect("lines");
        assert_eq!(
            (lines.len(), lines[0].text.len(), lines[0].truncated_bytes),
            (1, LINE_BYTES_MAX, 4 * DOCKER_PART_BYTES)
        );
    }

    #[test]
    fn an_error_of_the_engine_is_not_a_line() {
        let text = b"Error grabbing logs: invalid character\n";
        for response in [frame(ERROR_FRAME, text), text.to_vec()] {
            let error = decode(false, &response).expect_err("an error");
            assert!(error.to_string().contains("Error grabbing logs"));
        }

        let endless = [&[1, 0, 0, 0, 255, 0, 0, 0], &[0; 2 << 20][..]].concat();
        assert!(decode(false, &endless).is_err());
    }
}
