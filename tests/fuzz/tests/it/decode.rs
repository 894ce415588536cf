//! Checks that the decoders do not panic on any input, and that decoded values round-trip.
//!
//! `cargo test` runs the committed corpus (`tests/it/__fuzz__/…/corpus`) and a second of random
//! bytes on stable; `cargo bolero test decode::commands` fuzzes with coverage.

use aklight_common::record::{RecordBatchBuilder, Records};
use aklight_common::topic::check_topic;
use aklight_protocol::wire::{Command, Line, LineDecoder, Reply};

/// The maximum length of a line in bytes. Some lines of the corpus are longer, so that the tests
/// cover both valid lines and lines that are too long.
const LINE_BYTES_MAX: usize = 64;

/// Splits a stream into lines in two ways, checks that the results are equal, and returns the lines. The first way
/// takes the lines one by one. The second way feeds the stream in two parts and takes all lines of a part at once. The
/// value of the first byte determines where the stream is split.
fn split_lines(stream: &[u8]) -> Vec<Line> {
    let split = stream
        .first()
        .map_or(0, |byte| usize::from(*byte))
        .min(stream.len());
    let (before, after) = stream.split_at(split);
    let mut decoder = LineDecoder::new(LINE_BYTES_MAX);
    let mut in_parts = Vec::new();
    for part in [before, after] {
        decoder.buffer().extend_from_slice(part);
        in_parts.extend(decoder.lines().iter().map(|line| match line {
            Line::Complete(line) => Line::Complete(line.to_vec().into()),
            Line::TooLong => Line::TooLong,
        }));
    }

    let mut decoder = LineDecoder::new(LINE_BYTES_MAX);
    decoder.buffer().extend_from_slice(stream);
    let whole: Vec<Line> = std::iter::from_fn(|| decoder.next_line()).collect();
    assert_eq!(in_parts, whole, "split at {split}");
    whole
}

/// Calls `check` for each line of a stream, skipping lines that are too long. Then calls `check`
/// for the first line, whatever its length, so that decoders are also tested with long lines.
fn for_each_line(stream: &[u8], mut check: impl FnMut(&[u8])) {
    for line in split_lines(stream) {
        if let Line::Complete(line) = line {
            check(&line);
        }
    }
    check(stream.split(|b| *b == b'\n').next().unwrap_or_default());
}

#[test]
fn commands() {
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|stream: &[u8]| {
            for_each_line(stream, |line| {
                let Ok(command) = Command::decode(line) else {
                    return;
                };
                let mut canonical = Vec::new();
                command.encode(&mut canonical);
                assert_eq!(canonical.pop(), Some(b'\n'));
                assert_eq!(Command::decode(&canonical), Ok(command));
            });
        });
}

#[test]
fn replies() {
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|stream: &[u8]| {
            for_each_line(stream, |line| {
                let Ok(reply) = Reply::decode(line) else {
                    return;
                };
                let mut canonical = Vec::new();
                reply.encode(&mut canonical);
                assert_eq!(canonical.pop(), Some(b'\n'));
                assert_eq!(Reply::decode(&canonical), Ok(reply));
            });
        });
}

#[test]
fn bodies() {
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|bytes: &[u8]| {
            let read: Vec<_> = Records::new(bytes, 1_000).collect();
            assert!(
                read.iter().rev().skip(1).all(Result::is_ok),
                "nothing follows an error"
            );

            let Ok(records) = read.into_iter().collect::<Result<Vec<_>, _>>() else {
                return;
            };

            // The decoder accepts records whose timestamps decrease. Such input is skipped here,
            // because the encoder is never given such records.
            if !records.is_sorted_by_key(|record| record.time_us) {
                return;
            }

            // The decoder also accepts topic names that every broker rejects. Such input is skipped,
            // because these names are never written.
            if records
                .iter()
                .any(|record| check_topic(record.topic.as_bytes()).is_err())
            {
                return;
            }

            let mut builder = RecordBatchBuilder::new();
            for record in &records {
                builder.push(record);
            }
            let body = builder.finish();
            let decoded: Result<Vec<_>, _> = body.records().collect();
            assert_eq!(decoded, Ok(records));
        });
}
