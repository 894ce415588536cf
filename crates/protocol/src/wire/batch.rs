//! The command `BATCH|data`, which holds several PRODUCE commands as one zstd frame (RFC 8878), escaped like a payload.
//!
//! The broker responds with `OK` and then to each of the commands, or with one error if it executes none of them.

use aklight_common::limits::{LINE_BYTES_MAX, SEQUENCE_WINDOW};

use super::escape::{escape_into, unescape};
use super::{ErrorCode, Lines, WireError};

const PREFIX: &[u8] = b"BATCH|";

/// The maximum size of the commands of a batch, in bytes. It leaves room beside a line of the default maximum length.
pub const COMMANDS_BYTES_MAX: usize = 2 * LINE_BYTES_MAX;

/// The maximum number of commands in a batch. A producer may not have more records without a response.
pub const COMMANDS_MAX: usize = SEQUENCE_WINDOW as usize;

/// Higher levels save less than a tenth on samples, and take twice the time.
const ZSTD_LEVEL: i32 = 1;

/// Whether a line is a BATCH command.
#[inline]
#[must_use]
pub fn is_batch(line: &[u8]) -> bool {
    line.starts_with(PREFIX)
}

/// Returns the line of a batch, with its newline, or `None` if it would not be shorter than `commands`. These are whole
/// lines, within [`COMMANDS_BYTES_MAX`] and [`COMMANDS_MAX`].
#[must_use]
pub fn encode(commands: &[u8]) -> Option<Vec<u8>> {
    let frame = zstd::bulk::compress(commands, ZSTD_LEVEL).ok()?;
    let mut line = PREFIX.to_vec();
    escape_into(&frame, &mut line);
    line.push(b'\n');
    (line.len() < commands.len()).then_some(line)
}

/// Returns the commands of a BATCH line, which has no newline. Each may have up to `line_bytes_max` bytes.
///
/// # Errors
/// `too_large` if the batch exceeds a limit, and `bad_command` if it is corrupt or holds anything but whole lines that
/// produce records. Sending it again does not help.
pub fn decode(line: &[u8], line_bytes_max: usize) -> Result<Lines, WireError> {
    let invalid = |reason: &str| {
        ErrorCode::BadCommand.with_message(&format!("no record of this batch is stored: {reason}"))
    };
    let too_large = || {
        ErrorCode::TooLarge.with_message(&format!(
            "no record of this batch is stored: it must have at most {COMMANDS_MAX} commands, and {COMMANDS_BYTES_MAX} bytes without compression"
        ))
    };

    let data = line.strip_prefix(PREFIX).unwrap_or_default();
    let frame = unescape(data).map_err(|_| invalid("its data has an invalid escape"))?;
    // The size that a frame declares also limits the work of decompressing it.
    let Ok(Some(size)) = zstd::zstd_safe::get_frame_content_size(&frame) else {
        return Err(invalid(
            "its data must be a zstd frame that declares its size",
        ));
    };
    if size > COMMANDS_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let commands = zstd::bulk::decompress(&frame, size as usize)
        .map_err(|error| invalid(&format!("it cannot be decompressed: {error}")))?;

    let mut start = 0;
    for (index, end) in memchr::memchr_iter(b'\n', &commands).enumerate() {
        if index == COMMANDS_MAX {
            return Err(too_large());
        }
        if !commands[start..end].starts_with(b"PRODUCE") {
            return Err(invalid("each of its lines must produce a record"));
        }
        start = end + 1;
    }
    if start == 0 || start < commands.len() {
        return Err(invalid("it must end with a whole line"));
    }
    Ok(Lines::new(commands.into(), line_bytes_max))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::Line;

    fn line_of(frame: &[u8]) -> Vec<u8> {
        let mut line = PREFIX.to_vec();
        escape_into(frame, &mut line);
        line
    }

    fn refusal(commands: &[u8]) -> Option<ErrorCode> {
        let frame = zstd::bulk::compress(commands, 1).expect("compressed");
        decode(&line_of(&frame), 100).err().map(|error| error.code)
    }

    #[test]
    fn a_batch_has_the_commands_that_were_encoded() {
        let commands = "PRODUCE|a/b||{\"value\":1}\n".repeat(50);
        let line = encode(commands.as_bytes()).expect("shorter");
        assert!(is_batch(&line) && line.len() < 100);

        let lines = decode(&line[..line.len() - 1], 100).expect("valid");
        let expected = Line::Complete(&b"PRODUCE|a/b||{\"value\":1}"[..]);
        assert_eq!(lines.iter().collect::<Vec<_>>(), vec![expected; 50]);
        assert_eq!(encode(b"PRODUCE|a||1\n"), None);
    }

    #[test]
    fn a_batch_holds_only_whole_lines_that_produce() {
        assert_eq!(refusal(b"PRODUCE|a||1\n"), None);
        for commands in [
            "",
            "\n",
            "PRODUCE|a||1",
            "PRODUCE|a||1\nQUIT\n",
            "BATCH|x\n",
        ] {
            let code = refusal(commands.as_bytes());
            assert_eq!(code, Some(ErrorCode::BadCommand), "{commands:?}");
        }
    }

    #[test]
    fn the_size_and_the_number_of_commands_are_limited() {
        let repeated = |count| "PRODUCE|a||1\n".repeat(count).into_bytes();
        assert_eq!(refusal(&repeated(COMMANDS_MAX)), None);
        assert_eq!(
            refusal(&repeated(COMMANDS_MAX + 1)),
            Some(ErrorCode::TooLarge)
        );

        let long = format!("PRODUCE|a||{}\n", "x".repeat(COMMANDS_BYTES_MAX));
        assert_eq!(refusal(long.as_bytes()), Some(ErrorCode::TooLarge));
    }

    proptest! {
        #[test]
        fn a_truncated_frame_is_refused(missing in 1_usize..30) {
            let frame = zstd::bulk::compress(&b"PRODUCE|a||1\n".repeat(9), 1).expect("compressed");
            let line = line_of(&frame[..frame.len().saturating_sub(missing)]);
            prop_assert!(decode(&line, 100).is_err());
        }
    }
}
