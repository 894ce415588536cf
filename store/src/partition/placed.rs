//! The result of storing a batch: where its records are, or why they are not stored.

use aklight_common::Offset;

use crate::error::StoreError;

/// Why records were not stored, or why it is not known whether they were.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// The disk is nearly full; nothing was stored.
    #[error("{0}")]
    NoRoom(String),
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
            ProduceError::NoRoom(_) => Self::Busy(error.to_string()),
            ProduceError::Unknown(why) => Self::Unknown(why),
            ProduceError::NotStored(_) | ProduceError::NotLeader => {
                Self::Unavailable(error.to_string())
            }
        }
    }
}

/// Where the records of a batch are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Placed {
    /// The records are stored at consecutive offsets. The value is the offset of the first record.
    From(Offset),
    /// The outcome of each record, in the order of the batch.
    Each(Vec<Outcome>),
}

/// The result for one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The record is stored at this offset. If it is a repeat, this is the offset of the original.
    Stored(Offset),
    /// The record may be a repeat. This cannot be checked, because the partition has forgotten the producer's older
    /// sequence numbers. The value is the highest forgotten sequence number.
    TooOld(u64),
    /// The record is not stored, because it skips a sequence number and its producer is `GAPLESS`. The value is the
    /// number that must come next.
    Early(u64),
}

impl Placed {
    /// Returns the result for the `nth` record.
    #[must_use]
    pub fn of(&self, nth: u32) -> Option<Outcome> {
        match self {
            Self::From(base) => Some(Outcome::Stored(Offset(base.0 + u64::from(nth)))),
            Self::Each(outcomes) => outcomes.get(nth as usize).copied(),
        }
    }

    /// Returns the result for a part of the batch, or `None` if the results do not cover the whole part.
    #[must_use]
    pub(super) fn part(&self, first: u32, records: u32) -> Option<Self> {
        match self {
            Self::From(base) => Some(Self::From(Offset(base.0 + u64::from(first)))),
            Self::Each(outcomes) => {
                let end = (first as usize).checked_add(records as usize)?;
                Some(Self::compact(outcomes.get(first as usize..end)?.to_vec()))
            }
        }
    }

    /// Returns the variant `From` (only the first offset) if all records are stored at consecutive offsets. Otherwise
    /// returns `Each`, which lists every outcome.
    fn compact(outcomes: Vec<Outcome>) -> Self {
        let Some(Outcome::Stored(base)) = outcomes.first().copied() else {
            return Self::Each(outcomes);
        };
        let rising = (base.0..).map(|offset| Outcome::Stored(Offset(offset)));
        if outcomes.iter().copied().eq(rising.take(outcomes.len())) {
            return Self::From(base);
        }
        Self::Each(outcomes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_told_as_a_batch_of_its_own() {
        let stored = |offset| Outcome::Stored(Offset(offset));
        let placed = Placed::Each(vec![stored(3), Outcome::TooOld(9), stored(7), stored(8)]);
        assert_eq!(placed.part(2, 2), Some(Placed::From(Offset(7))));
        assert_eq!(placed.part(0, 2), Some(Placed::Each(vec![stored(3), Outcome::TooOld(9)])));
        assert_eq!(placed.part(3, 2), None);
        assert_eq!(Placed::From(Offset(5)).part(2, 2), Some(Placed::From(Offset(7))));
    }
}
