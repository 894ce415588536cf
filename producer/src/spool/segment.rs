//! The format of a spool segment: a sequence of records, each with a checksum.
//!
//! ```text
//! file   = "AKSPOOL1" record*
//! record = length(4) crc(4) sequence(8) topic-length(2) topic key-length(2) key payload
//! ```
//!
//! Numbers are big-endian. `length` is the number of bytes after `crc`, and `crc` (CRC-32C) covers the same bytes. A
//! record is appended to the file with one call. If a crash leaves an incomplete record at the end, its checksum is
//! wrong. Reading stops there and reports how many bytes were skipped.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use crate::record::OutgoingRecord;

const MAGIC: &[u8] = b"AKSPOOL1";
const FRAME_HEADER_BYTES: usize = 8;

/// The bytes of a record's sequence number and of the lengths of its topic and its key.
const BODY_HEADERS_BYTES: usize = 12;

/// A segment file to which records are added.
#[derive(Debug)]
pub(super) struct SegmentWriter {
    file: File,
    bytes: u64,
}

impl SegmentWriter {
    /// Creates the file. Fails if it exists already.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let mut file = OpenOptions::new()
            .append(true)
            .create_new(true)
            .open(path)?;
        if let Err(error) = file.write_all(MAGIC) {
            // Remove the file. Otherwise each sample would leave an empty file behind while the disk is full.
            let _ = std::fs::remove_file(path);
            return Err(error);
        }

        Ok(Self {
            file,
            bytes: MAGIC.len() as u64,
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a record. After an error, the file is unchanged or ends with an incomplete record, which [`read`] skips.
    /// The caller must then append no more records to this file.
    pub(super) fn append(&mut self, frame: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(frame) {
            let _ = self.file.set_len(self.bytes);
            return Err(error);
        }
        self.bytes += frame.len() as u64;
        Ok(())
    }
}

/// Returns the bytes of a record in the format of a segment file.
pub(super) fn encode_frame(record: &OutgoingRecord) -> Vec<u8> {
    let mut body = Vec::with_capacity(
        BODY_HEADERS_BYTES + record.topic.len() + record.key.len() + record.payload.len(),
    );
    body.extend_from_slice(&record.sequence.to_be_bytes());
    for text in [&record.topic, &record.key] {
        // Topics and keys have at most 255 bytes, so the length fits into a `u16`. If it did not, `text` would be
        // truncated, and the record would still be readable.
        let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
        body.extend_from_slice(&length.to_be_bytes());
        body.extend_from_slice(&text.as_bytes()[..usize::from(length)]);
    }
    body.extend_from_slice(&record.payload);

    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + body.len());
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(&crc32c::crc32c(&body).to_be_bytes());
    frame.extend_from_slice(&body);
    frame
}

/// The records of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SegmentContent {
    pub(super) records: Vec<OutgoingRecord>,
    /// The number of bytes at the end of the file that do not form a valid record.
    pub(super) corrupt_bytes: usize,
}

/// Reads a segment file. `producer_id` is the id of the producer process that numbered the records. It must be
/// passed in because the file's content does not include it.
pub(super) fn read(path: &Path, producer_id: &Arc<str>) -> io::Result<SegmentContent> {
    let bytes = std::fs::read(path)?;
    let mut records = Vec::new();
    let Some(mut rest) = bytes.strip_prefix(MAGIC) else {
        return Ok(SegmentContent {
            records,
            corrupt_bytes: bytes.len(),
        });
    };

    while let Some((record, remainder)) = decode_record(rest, producer_id) {
        records.push(record);
        rest = remainder;
    }
    Ok(SegmentContent {
        records,
        corrupt_bytes: rest.len(),
    })
}

fn decode_record<'b>(
    bytes: &'b [u8],
    producer_id: &Arc<str>,
) -> Option<(OutgoingRecord, &'b [u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let (body, remainder) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    if crc32c::crc32c(body) != u32::from_be_bytes(*crc) {
        return None;
    }

    let (sequence, rest) = body.split_first_chunk::<8>()?;
    let (topic, rest) = decode_text(rest)?;
    let (key, payload) = decode_text(rest)?;
    let record = OutgoingRecord {
        producer_id: producer_id.clone(),
        sequence: u64::from_be_bytes(*sequence),
        topic,
        key,
        payload: payload.to_vec(),
    };
    Some((record, remainder))
}

fn decode_text(bytes: &[u8]) -> Option<(String, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    let (text, remainder) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    Some((String::from_utf8(text.to_vec()).ok()?, remainder))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(sequence: u64, payload: &[u8]) -> OutgoingRecord {
        OutgoingRecord {
            payload: payload.to_vec(),
            ..OutgoingRecord::example(sequence)
        }
    }

    fn written(records: &[OutgoingRecord]) -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("1.spool");
        let mut writer = SegmentWriter::create(&path).expect("created");
        for record in records {
            writer.append(&encode_frame(record)).expect("written");
        }
        assert_eq!(
            writer.bytes(),
            std::fs::metadata(&path).expect("metadata").len()
        );
        (dir, path)
    }

    #[test]
    fn an_existing_file_is_never_overwritten() {
        let (_dir, path) = written(&[]);
        let error = SegmentWriter::create(&path).expect_err("exists");
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_foreign_file_has_no_records_and_is_all_corrupt() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        std::fs::write(&path, b"something else").expect("written");
        let content = read(&path, &"p.1".into()).expect("read");
        assert_eq!(
            content,
            SegmentContent {
                records: Vec::new(),
                corrupt_bytes: 14
            }
        );
    }

    proptest! {
        #[test]
        fn records_round_trip(
            payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..20)
        ) {
            let records: Vec<_> =
                (1..).zip(&payloads).map(|(n, payload)| record(n, payload)).collect();
            let (_dir, path) = written(&records);
            prop_assert_eq!(read(&path, &"p.1".into()).expect("read"), SegmentContent { records, corrupt_bytes: 0 });
        }

        #[test]
        fn records_before_a_torn_tail_or_a_flipped_bit_are_kept(
            seed in 0_usize..1000, flip in any::<bool>()
        ) {
            let records: Vec<_> = (1..=5).map(|n| record(n, b"{\"ts\":1}")).collect();
            let (_dir, path) = written(&records);
            let mut bytes = std::fs::read(&path).expect("read");
            let frame_bytes = encode_frame(&records[0]).len();
            let position = seed % bytes.len();
            if flip { bytes[position] ^= 1 } else { bytes.truncate(position) }
            std::fs::write(&path, &bytes).expect("written");
            let content = read(&path, &"p.1".into()).expect("read");
            let complete = position.saturating_sub(MAGIC.len()) / frame_bytes;
            let expect = if position < MAGIC.len() { 0 } else { complete };
            prop_assert_eq!(&content.records[..], &records[..expect]);
        }
    }
}
