//! The result of storing a batch: where its records are, or why they are not stored.

use aklight_common::Offset;

use crate::error::StoreError;

/// Why records were not stored, or why it is not known whether they were.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// The disk is nearly full; nothing was stored.
    #[error("{0}")]
    DiskFull(String),
    /// No broker accepted the records in time; nothing was stored.
    #[error("{0}: nothing was stored, try again")]
    NotStored(String),
    /// The records were sent or proposed, but it is not known whether they are stored.
    #[error("{0}: whether it was stored is not known")]
    Unknown(String),
    /// Another broker forwarded the records, but this broker does not lead the partition. Records are never forwarded
    /// a second time, so nothing was stored. Clients never get this error.
    #[error("this broker does not lead the partition: nothing was stored")]
    NotLeader,
}

impl From<ProduceError> for StoreError {
    fn from(error: ProduceError) -> Self {
        match error {
            ProduceError::DiskFull(_) => Self::Busy(error.to_string()),
            ProduceError::Unknown(reason) => Self::Unknown(reason),
            ProduceError::NotStored(_) | ProduceError::NotLeader => {
                Self::Unavailable(error.to_string())
            }
        }
    }
}

/// Where the records of a batch are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendResult {
    /// The records are stored at consecutive offsets. The value is the offset of the first record.
    Contiguous(Offset),
    /// The outcome of each record, in the order of the batch.
    PerRecord(Vec<AppendOutcome>),
}

/// The result for one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The record is stored at this offset. If it is a duplicate, this is the offset of the original.
    Stored(Offset),
    /// The record may be a duplicate. This cannot be checked, because the partition has evicted the producer's older
    /// sequence numbers. The value is the highest evicted sequence number.
    TooOld(u64),
    /// The record is not stored, because it skips a sequence number and its producer is gapless. The value is the
    /// number that must come next.
    OutOfOrder(u64),
}

impl AppendResult {
    /// Returns the result for the record at `index`.
    #[must_use]
    #[inline]
    pub fn get(&self, index: u32) -> Option<AppendOutcome> {
        match self {
            Self::Contiguous(base) => {
                Some(AppendOutcome::Stored(Offset(base.0 + u64::from(index))))
            }
            Self::PerRecord(outcomes) => outcomes.get(index as usize).copied(),
        }
    }

    /// Returns the result for a part of the batch, or `None` if the results do not cover the whole part.
    #[must_use]
    pub(super) fn slice(&self, first: u32, records: u32) -> Option<Self> {
        match self {
            Self::Contiguous(base) => Some(Self::Contiguous(Offset(base.0 + u64::from(first)))),
            Self::PerRecord(outcomes) => {
                let end = (first as usize).checked_add(records as usize)?;
                Some(Self::compact(outcomes.get(first as usize..end)?.to_vec()))
            }
        }
    }

    /// Returns the variant `Contiguous` (only the first offset) if all records are stored at consecutive offsets.
    /// Otherwise returns `PerRecord`, which lists every outcome.
    fn compact(outcomes: Vec<AppendOutcome>) -> Self {
        let Some(AppendOutcome::Stored(base)) = outcomes.first().copied() else {
            return Self::PerRecord(outcomes);
        };
        let consecutive = (base.0..).map(|offset| AppendOutcome::Stored(Offset(offset)));
        if outcomes
            .iter()
            .copied()
            .eq(consecutive.take(outcomes.len()))
        {
            return Self::Contiguous(base);
        }
        Self::PerRecord(outcomes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_is_the_result_of_its_own_records() {
        let stored = |offset| AppendOutcome::Stored(Offset(offset));
        let contiguous = |offset| AppendResult::Contiguous(Offset(offset));
        let too_old = AppendOutcome::TooOld(9);
        let result = AppendResult::PerRecord(vec![stored(3), too_old, stored(7), stored(8)]);
        assert_eq!(result.slice(2, 2), Some(contiguous(7)));
        assert_eq!(
            result.slice(0, 2),
            Some(AppendResult::PerRecord(vec![stored(3), too_old]))
        );
        assert_eq!(result.slice(3, 2), None);
        assert_eq!(contiguous(5).slice(2, 2), Some(contiguous(7)));
    }
}
