//! Deduplicates records on the leader of a partition. A record that a client sends with the command PRODUCE_ONCE has a
//! sequence number, and must be stored only once.
//!
//! A sequence number is *stored* once its record is applied. It is *in flight* while its record is accepted but not
//! applied yet. If a record repeats a stored number, the reply contains the offset of the stored record. If a record
//! repeats a number that is in flight, the reply waits for the result of the original record. This holds even if the
//! two records arrive in different batches or on different connections.
//!
//! The leader knows all accepted sequence numbers: each is either stored or in flight on this broker. If another broker
//! has led since this leader was elected, it may have accepted further numbers. But then this leader's proposals are no
//! longer appended.
//!
//! A [`GAPLESS_SUFFIX`] producer is not allowed to skip a sequence number. The leader proposes nothing else while
//! records of such a producer are in flight, because Raft may refuse one proposal and store the next.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use aklight_common::Offset;
use aklight_common::record::{ProducerSequence, RecordBatch, RecordBatchBuilder};

use super::append_result::{AppendOutcome, AppendResult};
use super::pending_batch::checked_records;
use super::sequences::{GAPLESS_SUFFIX, SequenceStatus, SequenceTable};

/// The new sequence numbers in one proposal, as runs of consecutive numbers. For each producer, it maps the first
/// number of a run to the indexes of its records in the proposal.
#[derive(Debug, Default)]
pub(super) struct AcceptedSequences(HashMap<Box<str>, BTreeMap<u64, Range<u32>>>);

impl AcceptedSequences {
    /// Whether the proposal has a record from a gapless producer.
    pub(super) fn has_gapless(&self) -> bool {
        self.0
            .keys()
            .any(|producer| producer.ends_with(GAPLESS_SUFFIX))
    }

    fn highest(&self, producer: &str) -> Option<u64> {
        let (first, indexes) = self.0.get(producer)?.last_key_value()?;
        Some(first + (indexes.len() as u64 - 1))
    }

    fn index_of(&self, sequence: ProducerSequence<'_>) -> Option<u32> {
        let ProducerSequence { producer, sequence } = sequence;
        let (first, indexes) = self.0.get(producer)?.range(..=sequence).next_back()?;
        indexes.clone().nth(usize::try_from(sequence - first).ok()?)
    }

    fn add(&mut self, first: ProducerSequence<'_>, indexes: Range<u32>) {
        let ProducerSequence { producer, sequence } = first;
        if let Some(sequences) = self.0.get_mut(producer) {
            sequences.insert(sequence, indexes);
        } else {
            self.0
                .insert(producer.into(), BTreeMap::from([(sequence, indexes)]));
        }
    }
}

/// The result for one record of an accepted batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordOutcome {
    /// The record is at position `index` in the Raft proposal `proposal_id`. For a duplicate, the fields point to the
    /// original record, which may be in an earlier proposal.
    Proposed { proposal_id: u64, index: u32 },
    /// The record needs no proposal, because it is already stored or its sequence number is refused.
    Resolved(AppendOutcome),
}

/// A batch after the partition's leader has accepted it.
#[derive(Debug)]
pub(super) struct DedupResult {
    /// The records to propose, if any are new.
    pub(super) body: Option<RecordBatch>,
    /// The sequence numbers of the new records in the batch.
    pub(super) accepted: AcceptedSequences,
    /// The result for each record. `None` means that no record is a duplicate or too old, so all records are stored in
    /// the order of the batch.
    pub(super) outcomes: Option<Vec<RecordOutcome>>,
}

impl DedupResult {
    /// Accepts a batch in which no record has a sequence number, because none was sent with PRODUCE_ONCE. Duplicates
    /// cannot be detected then, so all records count as new.
    pub(super) fn all_new(body: RecordBatch) -> Self {
        Self {
            body: Some(body),
            accepted: AcceptedSequences::default(),
            outcomes: None,
        }
    }

    /// Returns whether the response to the batch must wait for Raft. It must if a record is new, or repeats a record
    /// that is proposed but not stored yet.
    pub(super) fn needs_commit(&self) -> bool {
        self.outcomes.as_ref().is_none_or(|outcomes| {
            outcomes
                .iter()
                .any(|outcome| matches!(outcome, RecordOutcome::Proposed { .. }))
        })
    }
}

/// Decides which records of a batch are new and not duplicates. Only these go into the Raft proposal, whose id is
/// `proposal_id`. `in_flight` holds the earlier proposals that are not stored yet.
pub(super) fn deduplicate(
    body: &RecordBatch,
    proposal_id: u64,
    stored: &SequenceTable,
    in_flight: &[(u64, &AcceptedSequences)],
) -> DedupResult {
    let mut accepted = AcceptedSequences::default();
    let mut outcomes = Vec::with_capacity(body.records as usize);
    let mut new = 0;
    let mut sequences = checked_records(body)
        .map(|record| record.sequence)
        .peekable();
    while let Some(sequence) = sequences.next() {
        let check = |sequence| check_sequence(sequence, proposal_id, stored, &accepted, in_flight);
        if let Some(outcome) = sequence.and_then(check) {
            outcomes.push(outcome);
            continue;
        }

        let mut indexes = new..new + 1;
        if let Some(first) = sequence {
            let nth = |n: usize| {
                Some(ProducerSequence {
                    sequence: first.sequence.checked_add(n as u64)?,
                    ..first
                })
            };

            // Above the producer's highest number, the numbers that follow are new too and need no lookup.
            if sequences.peek() == Some(&nth(1)) && is_highest(first, stored, &accepted, in_flight)
            {
                while sequences
                    .next_if(|next| next.is_some() && *next == nth(indexes.len()))
                    .is_some()
                {
                    indexes.end += 1;
                }
            }
            accepted.add(first, indexes.clone());
        }
        new = indexes.end;
        outcomes.extend(indexes.map(|index| RecordOutcome::Proposed { proposal_id, index }));
    }

    if new == body.records {
        return DedupResult {
            body: Some(body.clone()),
            accepted,
            outcomes: None,
        };
    }

    let body = new_records(body, proposal_id, &outcomes);
    DedupResult {
        body,
        accepted,
        outcomes: Some(outcomes),
    }
}

/// Returns the outcome for a record that is a duplicate or whose sequence number is refused. Returns `None` if the
/// record is new.
fn check_sequence(
    sequence: ProducerSequence<'_>,
    proposal_id: u64,
    stored: &SequenceTable,
    accepted: &AcceptedSequences,
    in_flight: &[(u64, &AcceptedSequences)],
) -> Option<RecordOutcome> {
    match stored.lookup(sequence.producer, sequence.sequence) {
        SequenceStatus::Stored(offset) => {
            return Some(RecordOutcome::Resolved(AppendOutcome::Stored(offset)));
        }
        SequenceStatus::Evicted(upto) => {
            return Some(RecordOutcome::Resolved(AppendOutcome::TooOld(upto)));
        }
        SequenceStatus::New => {}
    }

    for (proposal_id, accepted) in in_flight.iter().copied().chain([(proposal_id, accepted)]) {
        if let Some(index) = accepted.index_of(sequence) {
            return Some(RecordOutcome::Proposed { proposal_id, index });
        }
    }

    let next = expected_sequence_if_gap(sequence, stored, accepted)?;
    Some(RecordOutcome::Resolved(AppendOutcome::OutOfOrder(next)))
}

/// Whether a sequence number is above all that the leader knows of its producer.
fn is_highest(
    ProducerSequence { producer, sequence }: ProducerSequence<'_>,
    stored: &SequenceTable,
    accepted: &AcceptedSequences,
    in_flight: &[(u64, &AcceptedSequences)],
) -> bool {
    let proposals = in_flight
        .iter()
        .map(|(_, accepted)| *accepted)
        .chain([accepted]);
    let mut highest_sequences = proposals
        .map(|proposal| proposal.highest(producer))
        .chain([stored.highest(producer)]);
    highest_sequences.all(|highest| highest < Some(sequence))
}

/// Checks that a `GAPLESS_SUFFIX` producer skips no sequence number. If this record skips one, returns the expected
/// number.
fn expected_sequence_if_gap(
    sequence: ProducerSequence<'_>,
    stored: &SequenceTable,
    accepted: &AcceptedSequences,
) -> Option<u64> {
    if !sequence.producer.ends_with(GAPLESS_SUFFIX) {
        return None;
    }
    let highest = accepted
        .highest(sequence.producer)
        .max(stored.highest(sequence.producer))?;
    let next = highest.saturating_add(1);
    (sequence.sequence > next).then_some(next)
}

/// Returns the new records of a batch. A record that occurs several times in the batch is returned only once.
fn new_records(
    body: &RecordBatch,
    proposal_id: u64,
    outcomes: &[RecordOutcome],
) -> Option<RecordBatch> {
    let mut builder = RecordBatchBuilder::new();
    for (record, outcome) in body.records().zip(outcomes) {
        let next_new = RecordOutcome::Proposed {
            proposal_id,
            index: builder.records(),
        };
        if *outcome == next_new
            && let Ok(record) = record
        {
            builder.push(&record);
        }
    }
    (!builder.is_empty()).then(|| aklight_compression::compress_like(builder.finish(), body))
}

/// Returns the offsets of a batch's records, once its Raft proposal is stored. A duplicate gets the offset of the
/// original record. `base` maps the id of a proposal to its first offset. Returns `None` if a record, or the original
/// of a duplicate, is in a proposal that was not stored.
pub(super) fn resolve_offsets(
    outcomes: &[RecordOutcome],
    base: impl Fn(u64) -> Option<Offset>,
) -> Option<AppendResult> {
    let resolve = |outcome: &RecordOutcome| match *outcome {
        RecordOutcome::Resolved(outcome) => Some(outcome),
        RecordOutcome::Proposed { proposal_id, index } => {
            let offset = Offset(base(proposal_id)?.0 + u64::from(index));
            Some(AppendOutcome::Stored(offset))
        }
    };
    let resolved = outcomes.iter().map(resolve).collect::<Option<_>>()?;
    Some(AppendResult::PerRecord(resolved))
}

#[cfg(test)]
mod tests {
    use aklight_common::limits::SEQUENCE_WINDOW;
    use aklight_common::record::Record;

    use super::super::sequences::ProducerSequences;
    use super::*;
    use crate::partition::sequences::SequencedRecord;

    fn body(sequences: &[Option<u64>]) -> RecordBatch {
        let mut builder = RecordBatchBuilder::new();
        for (n, sequence) in sequences.iter().enumerate() {
            let sequence = sequence.map(|sequence| ProducerSequence {
                producer: "p",
                sequence,
            });
            let payload = format!("{n}");
            let time_us = 100 + n as u64;
            builder.push(&Record {
                time_us,
                sequence,
                ..Record::new("t", b"", payload.as_bytes())
            });
        }
        builder.finish()
    }

    fn check(stored: &[(u64, u64)], earlier: &[&[u64]], sequences: &[Option<u64>]) -> DedupResult {
        let table = ProducerSequences::default();
        table.store(stored.iter().map(|(sequence, offset)| SequencedRecord {
            producer: "p",
            sequence: *sequence,
            offset: Offset(*offset),
        }));

        let mut proposals: Vec<(u64, AcceptedSequences)> = Vec::new();
        for (number, sequences) in (0..).zip(earlier) {
            let body = body(&sequences.iter().map(|s| Some(*s)).collect::<Vec<_>>());
            let before: Vec<_> = proposals
                .iter()
                .map(|(number, accepted)| (*number, accepted))
                .collect();
            let result = table.read(|table| deduplicate(&body, number, table, &before));
            proposals.push((number, result.accepted));
        }

        let before: Vec<_> = proposals
            .iter()
            .map(|(number, accepted)| (*number, accepted))
            .collect();
        let number = proposals.len() as u64;
        table.read(|table| deduplicate(&body(sequences), number, table, &before))
    }

    fn payloads(result: &DedupResult) -> Vec<u8> {
        let body = result.body.iter().flat_map(RecordBatch::records);
        body.flat_map(|record| record.expect("decodes").payload.to_vec())
            .collect()
    }

    #[test]
    fn a_gapless_producer_continues_after_its_highest_sequence() {
        let producer = format!("p{GAPLESS_SUFFIX}");
        let table = ProducerSequences::default();
        let deduplicate = |sequences: &[u64]| {
            let mut body = RecordBatchBuilder::new();
            for sequence in sequences {
                let sequence = Some(ProducerSequence {
                    producer: &producer,
                    sequence: *sequence,
                });
                body.push(&Record {
                    sequence,
                    ..Record::new("t", b"", b"")
                });
            }
            table.read(|table| deduplicate(&body.finish(), 0, table, &[]))
        };

        let out_of_order = |next| RecordOutcome::Resolved(AppendOutcome::OutOfOrder(next));
        assert_eq!(
            deduplicate(&[2, 3]).outcomes,
            Some(vec![out_of_order(1), out_of_order(1)])
        );
        assert!(deduplicate(&[1, 2]).accepted.has_gapless());

        table.store(std::iter::once(SequencedRecord {
            producer: producer.as_str(),
            sequence: 1,
            offset: Offset(0),
        }));
        assert_eq!(
            deduplicate(&[2, 4]).outcomes,
            Some(vec![
                RecordOutcome::Proposed {
                    proposal_id: 0,
                    index: 0
                },
                out_of_order(3)
            ])
        );
    }

    #[test]
    fn a_batch_of_new_records_is_proposed_unchanged() {
        let result = check(&[(1, 10)], &[&[2, 3]], &[Some(4), None, Some(5)]);
        assert_eq!(payloads(&result), b"012");
        assert_eq!(result.outcomes, None);
    }

    #[test]
    fn duplicates_are_detected_among_stored_in_flight_and_same_batch_records() {
        let sequences = [Some(1), Some(3), Some(4), Some(4), None, Some(5)];
        let result = check(&[(1, 10)], &[&[9], &[2, 3]], &sequences);
        assert_eq!(payloads(&result), b"245");
        let outcomes = [
            RecordOutcome::Resolved(AppendOutcome::Stored(Offset(10))),
            RecordOutcome::Proposed {
                proposal_id: 1,
                index: 1,
            },
            RecordOutcome::Proposed {
                proposal_id: 2,
                index: 0,
            },
            RecordOutcome::Proposed {
                proposal_id: 2,
                index: 0,
            },
            RecordOutcome::Proposed {
                proposal_id: 2,
                index: 1,
            },
            RecordOutcome::Proposed {
                proposal_id: 2,
                index: 2,
            },
        ];

        assert_eq!(result.outcomes.as_deref(), Some(&outcomes[..]));
        let base = |number| [None, Some(Offset(20)), Some(Offset(30))][number as usize];
        let stored = [10, 21, 30, 30, 31, 32].map(|offset| AppendOutcome::Stored(Offset(offset)));
        assert_eq!(
            resolve_offsets(&outcomes, base),
            Some(AppendResult::PerRecord(stored.to_vec()))
        );
        assert_eq!(resolve_offsets(&outcomes, |_| None), None);
    }

    #[test]
    fn a_duplicate_is_detected_directly_after_a_new_number() {
        let run = [Some(1), Some(2), Some(3)];
        assert_eq!(payloads(&check(&[(2, 10)], &[], &run)), b"02");
        assert_eq!(payloads(&check(&[], &[&[2]], &run)), b"02");
        assert_eq!(
            payloads(&check(&[], &[], &[Some(2), Some(1), Some(2), Some(3)])),
            b"013"
        );
        let highest = [Some(u64::MAX - 1), Some(u64::MAX), None, Some(u64::MAX)];
        assert_eq!(payloads(&check(&[], &[], &highest)), b"012");
    }

    #[test]
    fn a_batch_of_duplicates_proposes_nothing() {
        let result = check(&[(1, 10)], &[], &[Some(1), Some(1)]);
        assert!(result.body.is_none() && !result.needs_commit());
        let result = check(&[], &[&[1]], &[Some(1)]);
        assert!(result.body.is_none() && result.needs_commit());
    }

    #[test]
    fn an_evicted_sequence_is_rejected_but_a_merely_lower_one_is_not() {
        let stored: Vec<_> = (1..=SEQUENCE_WINDOW + 9).map(|n| (n, n)).collect();
        let too_old = Some(vec![RecordOutcome::Resolved(AppendOutcome::TooOld(9))]);
        assert_eq!(check(&stored, &[], &[Some(9)]).outcomes, too_old);
        assert_eq!(
            check(&[(10_000, 0)], &[&[u64::MAX]], &[Some(1)]).outcomes,
            None
        );
    }
}
