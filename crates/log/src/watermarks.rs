//! Two small values that the log keeps outside its segments. The purge mark names the last purged entry. The commit
//! hint, in the file `committed`, records how far the log was acknowledged and committed.
//!
//! Each value has its own file with two slots (see `double_write`). One byte indicates whether there is a value, and
//! little-endian numbers follow.
//!
//! The hint is written often, but rarely synced. It holds two things: the commit position, in a format that the log's
//! caller chooses, and the last entry that the log had acknowledged. An entry is written to the hint only after the
//! entry is as durable as the log's options require. So if the hint names a later entry than the segments hold,
//! acknowledged entries were lost. But the hint does not reveal every loss, because it may be out of date. When
//! recovery finds a loss, it syncs the hint before anything else, because the hint may be the only proof of the loss.

use aklight_common::{Offset, RaftIndex, Term};

use crate::format::{BatchHeader, BatchStart};

const POSITION_BYTES: usize = 25;

/// A position in the log: an entry, and the offset directly after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The entry's term.
    pub term: Term,
    /// The entry's index.
    pub index: RaftIndex,
    /// The offset after the entry's last record.
    pub end_offset: Offset,
}

impl LogPosition {
    pub(crate) const fn of(header: &BatchHeader) -> Self {
        Self {
            term: header.term,
            index: header.index,
            end_offset: header.end_offset(),
        }
    }

    /// Returns where the next entry begins.
    pub(crate) fn next(self) -> BatchStart {
        BatchStart {
            index: self.index.next(),
            offset: self.end_offset,
        }
    }
}

/// Encodes an optional position in the log.
pub(crate) fn encode_position(position: Option<LogPosition>) -> [u8; POSITION_BYTES] {
    let mut bytes = [0; POSITION_BYTES];
    if let Some(position) = position {
        bytes[0] = 1;
        bytes[1..9].copy_from_slice(&position.term.0.to_le_bytes());
        bytes[9..17].copy_from_slice(&position.index.0.to_le_bytes());
        bytes[17..25].copy_from_slice(&position.end_offset.0.to_le_bytes());
    }
    bytes
}

/// Decodes a position; `None` if the bytes do not hold one.
pub(crate) fn decode_position(bytes: &[u8]) -> Option<LogPosition> {
    let bytes: &[u8; POSITION_BYTES] = bytes.first_chunk()?;
    let u64_at = |start: usize| {
        let mut number = [0; 8];
        number.copy_from_slice(&bytes[start..start + 8]);
        u64::from_le_bytes(number)
    };
    (bytes[0] == 1).then(|| LogPosition {
        term: Term(u64_at(1)),
        index: RaftIndex(u64_at(9)),
        end_offset: Offset(u64_at(17)),
    })
}

/// The content of the file `committed`: how far the log was acknowledged and committed. It may be stale.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CommitHint {
    /// The last entry that was acknowledged.
    pub acknowledged: Option<LogPosition>,
    /// The committed position that was last passed to `Log::save_committed`, if any. The log does not interpret these
    /// bytes.
    pub committed: Option<Vec<u8>>,
}

impl CommitHint {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = encode_position(self.acknowledged).to_vec();
        if let Some(committed) = &self.committed {
            bytes.push(1);
            bytes.extend_from_slice(committed);
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let committed = match bytes.get(POSITION_BYTES..) {
            Some([1, committed @ ..]) => Some(committed.to_vec()),
            _ => None,
        };
        Self {
            acknowledged: decode_position(bytes),
            committed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_round_trips() {
        let position = LogPosition {
            term: Term(3),
            index: RaftIndex(1 << 40),
            end_offset: Offset(77),
        };
        for acknowledged in [None, Some(position)] {
            for committed in [None, Some(Vec::new()), Some(b"bytes".to_vec())] {
                let hint = CommitHint {
                    acknowledged,
                    committed,
                };
                assert_eq!(CommitHint::decode(&hint.encode()), hint);
            }
        }
        assert_eq!(CommitHint::decode(&[]), CommitHint::default());
    }
}
