//! Batches and their format on disk. A batch is the unit that is appended, checked, replicated and read.
//!
//! A segment file is a sequence of batches without padding. Each batch has a header of 64 bytes and a body. All numbers
//! are little-endian:
//!
//! ```text
//! at size
//!  0  4  magic        "AKB1"
//!  4  4  crc32c       over the header from byte 8 on, and the body
//!  8  4  body length  bytes, at most BODY_BYTES_MAX
//! 12  1  kind         0 blank, 1 records, 2 membership, 3 command
//! 13  1  version      1
//! 14  2  reserved     0
//! 16  8  index        the Raft index; the next batch has the next one
//! 24  8  term         the Raft term; never decreases
//! 32  8  base offset  of the first record; if there is none, of the next record
//! 40  4  records      number of offsets that the batch takes; 0 except for kind 1
//! 44  4  unsynced     bytes of this segment, directly before this batch, that were not yet known
//!                     to be durable when this batch was written
//! 48  8  first time   microseconds since the Unix epoch
//! 56  8  last time    microseconds since the Unix epoch
//! ```
//!
//! Recovery uses the field `unsynced` to distinguish corruption from an interrupted write. A valid batch proves that
//! all bytes before it had reached the disk, except for the last `unsynced` bytes. So invalid data *before* the
//! unsynced bytes is corruption of entries that may have been acknowledged. Invalid data within the unsynced bytes can
//! come from a write that a power loss interrupted. After the last batch, the file may continue with zeros, because
//! space is preallocated. So a header of zeros means that the log ends.
//!
//! The body of a batch of records is described in `aklight_common::record`, or in `aklight_compression` if it is
//! compressed. Other bodies are not interpreted here, and corrupt batches are not repaired. A sealed segment may be
//! compressed as a whole (see `compressed`); its readers still see the format above.

use std::sync::{Arc, OnceLock};

use aklight_common::record::{RawRecords, RecordBatch, Records};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_compression::{self as compression, StoredKafkaBatch};
use bytes::Bytes;

/// The length of a batch's header in bytes.
pub const HEADER_BYTES: usize = 64;

/// The maximum length of a batch's body in bytes. This is 32 times the default maximum length of a protocol line. A
/// reader must allocate memory for the body before it can verify the checksum, so this limit keeps a corrupt header
/// from causing a huge allocation.
pub const BODY_BYTES_MAX: usize = 32 << 20;

/// The magic number at the start of every batch.
pub(crate) const MAGIC: [u8; 4] = *b"AKB1";

const VERSION: u8 = 1;

/// The position of the first header byte that the checksum covers.
const CRC_DATA_START: usize = 8;

/// The kind of a batch, which determines the content of its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum BatchKind {
    /// No content: the entry with which a leader begins its term.
    Blank = 0,
    /// The body holds records. This is the only kind of batch that uses up offsets.
    Records = 1,
    /// The body holds a Raft membership: the brokers that have a replica of the log.
    Membership = 2,
    /// A command to the state machine.
    Command = 3,
}

impl BatchKind {
    /// Returns the kind that is stored as this byte.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Blank),
            1 => Some(Self::Records),
            2 => Some(Self::Membership),
            3 => Some(Self::Command),
            _ => None,
        }
    }
}

/// The contents of a stored batch's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The index in the Raft log.
    pub index: RaftIndex,
    /// Raft term.
    pub term: Term,
    /// The kind of the body.
    pub kind: BatchKind,
    /// The offset of the batch's first record. If the batch has no records, this is the offset that the next
    /// record in the log will get.
    pub base_offset: Offset,
    /// The number of offsets that the batch uses, one for each record.
    pub records: u32,
    /// The timestamp of the first record, in microseconds since the Unix epoch.
    pub first_time_us: u64,
    /// The timestamp of the last record, in microseconds since the Unix epoch.
    pub last_time_us: u64,
    /// The length of the body in bytes.
    pub body_len: u32,
}

impl BatchHeader {
    /// The offset after the batch's last record.
    #[must_use]
    pub const fn end_offset(&self) -> Offset {
        Offset(self.base_offset.0 + self.records as u64)
    }

    /// Returns the length on disk in bytes, header and body.
    #[must_use]
    pub const fn stored_len(&self) -> u64 {
        HEADER_BYTES as u64 + self.body_len as u64
    }
}

/// An entry of the log.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The batch's header.
    pub header: BatchHeader,
    /// The body as it is stored. Its content depends on the kind, and records may be compressed.
    pub body: Bytes,
    /// Set if the body is compressed. The first reader of the records decompresses them for all clones of the batch.
    decompressed: Option<Arc<OnceLock<Bytes>>>,
}

impl PartialEq for Batch {
    fn eq(&self, other: &Self) -> bool {
        self.header == other.header && self.body == other.body
    }
}

impl Eq for Batch {}

impl Batch {
    /// Creates a batch to be appended. Its offset is 0; the log assigns the real one.
    ///
    /// The index must follow the log's last index, and the term must not be below the log's last term. The body must
    /// have at most [`BODY_BYTES_MAX`] bytes, and may have records only if the kind is [`BatchKind::Records`].
    #[must_use]
    pub fn new(index: RaftIndex, term: Term, kind: BatchKind, body: RecordBatch) -> Self {
        let header = BatchHeader {
            index,
            term,
            kind,
            base_offset: Offset(0),
            records: body.records,
            first_time_us: body.first_time_us,
            last_time_us: body.last_time_us,
            // If the length does not fit into 32 bits, the maximum is stored instead. The log refuses to append such
            // a body anyway.
            body_len: u32::try_from(body.stored_bytes().len()).unwrap_or(u32::MAX),
        };
        match body.compressed {
            Some(compressed) => Self {
                header,
                body: compressed,
                decompressed: Some(Arc::new(body.bytes.into())),
            },
            None => Self::from_stored(header, body.bytes),
        }
    }

    /// Creates a batch from its body as it is stored, which may be compressed.
    #[must_use]
    pub fn from_stored(header: BatchHeader, body: Bytes) -> Self {
        let is_compressed = header.kind == BatchKind::Records && compression::is_compressed(&body);
        Self {
            header,
            body,
            decompressed: is_compressed.then(Arc::default),
        }
    }

    /// Whether the body holds compressed records.
    #[must_use]
    pub const fn is_compressed(&self) -> bool {
        self.decompressed.is_some()
    }

    /// Returns the body without compression. A body that cannot be decompressed is returned as it is, so that reading
    /// its first record fails.
    #[inline]
    #[must_use]
    pub fn uncompressed(&self) -> &Bytes {
        let Some(decompressed) = &self.decompressed else {
            return &self.body;
        };
        decompressed.get_or_init(|| {
            compression::decompress(&self.body, BODY_BYTES_MAX)
                .unwrap_or_else(|_| self.body.clone())
        })
    }

    /// Returns about the length of [`Self::uncompressed`] in bytes, without decompressing. The work of a reader depends
    /// on this length.
    #[inline]
    #[must_use]
    pub fn uncompressed_len(&self) -> usize {
        if self.is_compressed() {
            compression::uncompressed_len(&self.body).min(BODY_BYTES_MAX)
        } else {
            self.body.len()
        }
    }

    /// Returns how many bytes of memory the body takes once its records were read.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        if self.is_compressed() {
            self.body.len() + self.uncompressed_len()
        } else {
            self.body.len()
        }
    }

    /// Divides a compressed batch into one for each of its sections. They keep its index and its term.
    #[must_use]
    pub fn into_sections(self) -> Vec<Self> {
        if !self.is_compressed() {
            return vec![self];
        }

        let mut sections = Vec::new();
        let mut base_offset = self.header.base_offset;
        let mut first_time_us = self.header.first_time_us;
        for section in compression::sections(&self.body) {
            let header = BatchHeader {
                base_offset,
                records: section.records,
                first_time_us,
                last_time_us: first_time_us.saturating_add(section.duration_us),
                body_len: section.bytes.len() as u32,
                ..self.header
            };
            base_offset = header.end_offset();
            first_time_us = header.last_time_us.saturating_add(1);
            sections.push(Self::from_stored(
                header,
                self.body.slice_ref(section.bytes),
            ));
        }

        // The reader of an invalid body must get its error.
        if sections.len() == 1 || base_offset != self.header.end_offset() {
            return vec![self];
        }
        sections
    }

    /// Returns the batch of a Kafka producer, if the body consists of one.
    #[must_use]
    pub fn kafka_batch(&self) -> Option<StoredKafkaBatch<'_>> {
        if !self.is_compressed() {
            return None;
        }
        let section = compression::sections(&self.body).next()?;
        if section.bytes.len() != self.body.len() {
            return None;
        }
        section.kafka_batch()
    }

    /// Returns the records in order. There are none unless the kind is [`BatchKind::Records`].
    #[must_use]
    pub fn records(&self) -> Records<'_> {
        Records::new(self.record_bytes(), self.header.first_time_us)
    }

    /// Returns the raw records, for callers that do not need each record's topic as a string.
    #[must_use]
    pub fn stored_records<T: Copy>(&self) -> RawRecords<'_, T> {
        RawRecords::new(self.record_bytes(), self.header.first_time_us)
    }

    /// Returns the body, together with the header fields that describe the body.
    #[must_use]
    pub fn body(&self) -> RecordBatch {
        let BatchHeader {
            records,
            first_time_us,
            last_time_us,
            ..
        } = self.header;
        RecordBatch {
            records,
            first_time_us,
            last_time_us,
            bytes: self.uncompressed().clone(),
            compressed: self.is_compressed().then(|| self.body.clone()),
        }
    }

    fn record_bytes(&self) -> &[u8] {
        if self.header.kind == BatchKind::Records {
            self.uncompressed()
        } else {
            &[]
        }
    }
}

/// Encodes the header of a batch, including the checksum over the header and `body`.
pub(crate) fn encode_header(
    header: &BatchHeader,
    unsynced: u32,
    body: &[u8],
) -> [u8; HEADER_BYTES] {
    debug_assert_eq!(
        header.body_len as usize,
        body.len(),
        "the header describes this body"
    );

    let mut bytes = [0_u8; HEADER_BYTES];
    bytes[0..4].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&header.body_len.to_le_bytes());
    bytes[12] = header.kind as u8;
    bytes[13] = VERSION;
    bytes[16..24].copy_from_slice(&header.index.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&header.term.0.to_le_bytes());
    bytes[32..40].copy_from_slice(&header.base_offset.0.to_le_bytes());
    bytes[40..44].copy_from_slice(&header.records.to_le_bytes());
    bytes[44..48].copy_from_slice(&unsynced.to_le_bytes());
    bytes[48..56].copy_from_slice(&header.first_time_us.to_le_bytes());
    bytes[56..64].copy_from_slice(&header.last_time_us.to_le_bytes());

    let crc = checksum(&bytes, body);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// A well-formed header whose checksum has not been compared yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RawHeader {
    pub header: BatchHeader,
    pub unsynced: u32,
    crc: u32,
}

impl RawHeader {
    /// Reads a header. Returns `None` if the bytes are not a well-formed header.
    pub(crate) fn read(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let header = BatchHeader {
            body_len: u32_at(bytes, 8),
            kind: BatchKind::from_byte(bytes[12])?,
            index: RaftIndex(u64_at(bytes, 16)),
            term: Term(u64_at(bytes, 24)),
            base_offset: Offset(u64_at(bytes, 32)),
            records: u32_at(bytes, 40),
            first_time_us: u64_at(bytes, 48),
            last_time_us: u64_at(bytes, 56),
        };

        let plausible = bytes[0..4] == MAGIC
            && bytes[13] == VERSION
            && header.body_len as usize <= BODY_BYTES_MAX
            && (header.kind == BatchKind::Records || header.records == 0)
            && header
                .base_offset
                .0
                .checked_add(u64::from(header.records))
                .is_some()
            && header.index.0 != u64::MAX;
        plausible.then_some(Self {
            header,
            unsynced: u32_at(bytes, 44),
            crc: u32_at(bytes, 4),
        })
    }

    /// Whether the checksum matches the header and the body.
    pub(crate) fn checksum_matches(&self, bytes: &[u8; HEADER_BYTES], body: &[u8]) -> bool {
        body.len() == self.header.body_len as usize && checksum(bytes, body) == self.crc
    }
}

fn checksum(header: &[u8; HEADER_BYTES], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[CRC_DATA_START..]), body)
}

fn u32_at(bytes: &[u8; HEADER_BYTES], position: usize) -> u32 {
    u32::from_le_bytes([
        bytes[position],
        bytes[position + 1],
        bytes[position + 2],
        bytes[position + 3],
    ])
}

fn u64_at(bytes: &[u8; HEADER_BYTES], position: usize) -> u64 {
    u64::from(u32_at(bytes, position)) | u64::from(u32_at(bytes, position + 4)) << 32
}

/// The Raft index and the first offset that the next batch must have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BatchStart {
    pub index: RaftIndex,
    pub offset: Offset,
}

impl BatchStart {
    pub(crate) const fn of(header: &BatchHeader) -> Self {
        Self {
            index: header.index,
            offset: header.base_offset,
        }
    }

    pub(crate) fn after(header: &BatchHeader) -> Self {
        Self {
            index: header.index.next(),
            offset: header.end_offset(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> BatchHeader {
        BatchHeader {
            index: RaftIndex(7),
            term: Term(3),
            kind: BatchKind::Records,
            base_offset: Offset(40),
            records: 2,
            first_time_us: 1_000,
            last_time_us: 2_000,
            body_len: 4,
        }
    }

    #[test]
    fn the_version_1_encoding_is_stable() {
        let bytes = encode_header(&header(), 9, b"body");
        let expected = "414b4231 dc12b75d 04000000 01 01 0000 0700000000000000 0300000000000000 \
                      2800000000000000 02000000 09000000 e803000000000000 d007000000000000";
        let expected: String = expected.split_whitespace().collect();
        let got: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(got, expected);
    }

    #[test]
    fn any_flipped_bit_of_header_or_body_is_detected() {
        let intact = encode_header(&header(), 0, b"body");
        for bit in 0..(HEADER_BYTES + 4) * 8 {
            let mut bytes = intact;
            let mut body = *b"body";
            match bit / 8 {
                position if position < HEADER_BYTES => bytes[position] ^= 1 << (bit % 8),
                position => body[position - HEADER_BYTES] ^= 1 << (bit % 8),
            }
            let accepted =
                RawHeader::read(&bytes).is_some_and(|raw| raw.checksum_matches(&bytes, &body));
            assert!(!accepted, "bit {bit}");
        }

        let raw = RawHeader::read(&intact).expect("reads");
        assert!(raw.checksum_matches(&intact, b"body"));
        assert_eq!(raw.header, header());
    }

    #[test]
    fn zeros_are_not_a_header() {
        assert_eq!(RawHeader::read(&[0; HEADER_BYTES]), None);
    }
}
