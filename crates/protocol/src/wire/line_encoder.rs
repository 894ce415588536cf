//! Writes the MESSAGE and ACK lines for the records of one partition. This code must be fast, because
//! writing these lines is most of the work of delivering and acknowledging records.
//!
//! The lines are the same as those that [`Reply`](super::Reply) writes, but writing them takes less work. The
//! partition's number is converted to text only once. If an offset is only a little higher than the previous one, the
//! digits of the previous offset are increased in place.

use aklight_common::record::RecordAttributes;
use aklight_common::{Offset, PartitionId};

use super::escape::escape_into;
use super::field::{DIGITS_MAX, format_digits};
use super::reply::put_content;

const MESSAGE: &[u8] = b"MESSAGE|";
const ACK: &[u8] = b"ACK|";

/// The length of the text `|offset` for the largest possible offset. In the buffer of `PositionText`,
/// the digits of the offset always end at this index.
const OFFSET_END: usize = 1 + DIGITS_MAX;

/// The maximum length of `|offset|partition` and the byte after it.
const POSITION_BYTES: usize = OFFSET_END + 1 + 10 + 1;

/// Writes the MESSAGE lines of one partition's records.
#[derive(Debug, Clone)]
pub struct MessageLineEncoder {
    position: PositionText,
    include_headers: bool,
}

impl MessageLineEncoder {
    /// Creates an encoder for the records of a partition. `include_headers` is true if the client requested headers.
    #[must_use]
    pub fn new(partition: PartitionId, include_headers: bool) -> Self {
        Self {
            position: PositionText::new(partition, b'|'),
            include_headers,
        }
    }

    /// Appends a record as a line, newline included.
    // This function runs for every record that is read. The compiler did not inline it or `PositionText::format` by
    // itself.
    #[inline(always)]
    pub fn put(
        &mut self,
        out: &mut Vec<u8>,
        topic: &[u8],
        offset: Offset,
        key: &[u8],
        payload: &[u8],
        attributes: RecordAttributes<'_>,
    ) {
        let position = self.position.format(offset);
        // The reserved space is enough for a line without escapes. Each escape may take one more byte.
        out.reserve(MESSAGE.len() + topic.len() + POSITION_BYTES + key.len() + payload.len() + 2);
        out.extend_from_slice(MESSAGE);
        out.extend_from_slice(topic);
        out.extend_from_slice(position);
        if self.include_headers && !attributes.is_none() {
            return finish_with_attributes(out, key, payload, attributes);
        }

        if !key.is_empty() {
            escape_into(key, out);
        }
        out.push(b'|');
        escape_into(payload, out);
        out.push(b'\n');
    }
}

/// Ends the line of a record that has headers, or a null key or payload. Most records have none of these.
#[cold]
fn finish_with_attributes(
    out: &mut Vec<u8>,
    key: &[u8],
    payload: &[u8],
    attributes: RecordAttributes<'_>,
) {
    // The line so far ends with the pipe before the key. That pipe is removed, because `put_content` writes it too.
    out.pop();
    put_content(out, key, payload, attributes);
    out.push(b'\n');
}

/// Writes the ACK lines of one partition's records.
#[derive(Debug, Clone)]
pub struct AckLineEncoder(PositionText);

impl AckLineEncoder {
    /// Creates an encoder for the records of a partition.
    #[must_use]
    pub fn new(partition: PartitionId) -> Self {
        Self(PositionText::new(partition, b'\n'))
    }

    /// Appends the line for a record, newline included.
    #[inline]
    pub fn put(&mut self, out: &mut Vec<u8>, topic: &[u8], offset: Offset) {
        let position = self.0.format(offset);
        out.reserve(ACK.len() + topic.len() + POSITION_BYTES);
        out.extend_from_slice(ACK);
        out.extend_from_slice(topic);
        out.extend_from_slice(position);
    }
}

/// The offset and the partition of a record as text. The digits of the offset can be increased in place,
/// without formatting the number again.
#[derive(Debug, Clone)]
struct PositionText {
    /// `text[start..end]` is `|offset|partition`, followed by one separator byte. The digits of the record's offset
    /// always end at the index [`OFFSET_END`], so a longer number grows to the left.
    text: [u8; POSITION_BYTES],
    start: usize,
    end: usize,
    /// The offset that `text` holds now.
    offset: Option<Offset>,
}

impl PositionText {
    fn new(partition: PartitionId, separator: u8) -> Self {
        let mut text = [b'|'; POSITION_BYTES];
        let (digits, first) = format_digits(u64::from(partition.0));
        let digits = &digits[first..];
        let end = OFFSET_END + 1 + digits.len();
        text[OFFSET_END + 1..end].copy_from_slice(digits);
        text[end] = separator;
        Self {
            text,
            start: OFFSET_END - 1,
            end: end + 1,
            offset: None,
        }
    }

    #[inline(always)]
    fn format(&mut self, offset: Offset) -> &[u8] {
        let distance = self
            .offset
            .and_then(|before| offset.0.checked_sub(before.0));
        match distance {
            Some(step @ 0..10) => self.increment(step as u8),
            _ => self.reformat(offset),
        }
        self.offset = Some(offset);
        &self.text[self.start..self.end]
    }

    /// Adds `step`, which is less than ten, to the record offset, by changing its decimal digits in place.
    fn increment(&mut self, step: u8) {
        let mut index = OFFSET_END - 1;
        self.text[index] += step;
        while self.text[index] > b'9' {
            self.text[index] -= 10;
            index -= 1;
            if index == self.start {
                // The number gets one more digit, as from 99 to 100.
                self.start -= 1;
                self.text[self.start] = b'|';
                self.text[index] = b'0';
            }
            self.text[index] += 1;
        }
    }

    fn reformat(&mut self, offset: Offset) {
        let (digits, first) = format_digits(offset.0);
        self.text[1..OFFSET_END].copy_from_slice(&digits);
        self.start = first;
        self.text[first] = b'|';
    }
}

#[cfg(test)]
mod tests {
    use super::super::Reply;
    use super::*;

    #[test]
    fn a_line_equals_the_encoded_reply() {
        const BOUNDARY_OFFSETS: [u64; 9] = [
            0,
            9,
            10,
            99,
            999_999,
            1_000_000,
            u64::MAX / 10,
            u64::MAX - 2,
            u64::MAX - 1,
        ];
        for partition in [0, 7, 10, u32::MAX].map(PartitionId) {
            let mut lines = MessageLineEncoder::new(partition, false);
            let mut acks = AckLineEncoder::new(partition);
            for first in BOUNDARY_OFFSETS {
                let steps = [0, 1, 1, 9, 9, 2, 10, 0, 100].into_iter();
                let offsets = steps.scan(first, |index, step| {
                    *index = u64::saturating_add(*index, step);
                    Some(Offset(*index))
                });
                for offset in offsets.chain([Offset(first.saturating_sub(3))]) {
                    let topic = "a/b";
                    let key = &b"k|"[..];
                    let payload = &b"pay\nload"[..];
                    let mut line = Vec::new();
                    lines.put(
                        &mut line,
                        topic.as_bytes(),
                        offset,
                        key,
                        payload,
                        RecordAttributes::NONE,
                    );

                    let key = key.into();
                    let payload = payload.into();
                    let mut expected = Vec::new();
                    Reply::Message {
                        topic,
                        offset,
                        partition,
                        key,
                        payload,
                        attributes: Default::default(),
                    }
                    .encode(&mut expected);
                    assert_eq!(line, expected, "{}", line.escape_ascii());

                    let mut line = Vec::new();
                    let mut expected = Vec::new();
                    acks.put(&mut line, topic.as_bytes(), offset);
                    Reply::Ack {
                        topic,
                        offset,
                        partition,
                    }
                    .encode(&mut expected);
                    assert_eq!(line, expected, "{}", line.escape_ascii());
                }
            }
        }
    }
}
