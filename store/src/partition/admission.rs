//! Recognizes repeated records on the leader of a partition. A record that a client sends with the command
//! PRODUCE_ONCE has a sequence number, and must be stored only once.
//!
//! A sequence number is *stored* once its record is applied. It is *on its way* while its record is accepted
//! but not applied yet. If a record repeats a stored number, the reply contains the offset of the stored
//! record. If a record repeats a number that is on its way, the reply waits for the result of the original
//! record. This holds even if the two records arrive in different batches or on different connections.
//!
//! The leader knows all accepted sequence numbers: each is either stored or on its way on this broker. If another
//! broker has led since this leader was elected, it may have accepted further numbers. But then this leader's proposals
//! are no longer appended.
//!
//! A [`GAPLESS`] producer is not allowed to skip a sequence number. The leader proposes nothing else while records of
//! such a producer are on their way, because Raft may refuse one proposal and store the next.

use std::collections::{BTreeMap, HashMap};

use aklight_common::Offset;
use aklight_common::record::{Body, BodyBuilder, Once};

use super::placed::{Outcome, Placed};
use super::sequences::{GAPLESS, Known, Table};

/// The new sequence numbers in one proposal (records that are about to be stored). For each producer, it
/// maps a sequence number to the index of its record in the proposal.
#[derive(Debug, Default)]
pub(super) struct LetIn(HashMap<Box<str>, BTreeMap<u64, u32>>);

impl LetIn {
    /// Whether the proposal has a record from a `GAPLESS` producer, which is not allowed to skip sequence numbers.
    pub(super) fn has_gapless(&self) -> bool {
        self.0.keys().any(|producer| producer.ends_with(GAPLESS))
    }

    fn highest(&self, producer: &str) -> Option<u64> {
        self.0.get(producer)?.last_key_value().map(|(sequence, _)| *sequence)
    }

    fn place(&self, once: Once<'_>) -> Option<u32> {
        self.0.get(once.producer)?.get(&once.sequence).copied()
    }

    fn add(&mut self, once: Once<'_>, nth: u32) {
        match self.0.get_mut(once.producer) {
            Some(sequences) => {
                sequences.insert(once.sequence, nth);
            }
            None => {
                self.0.insert(once.producer.into(), BTreeMap::from([(once.sequence, nth)]));
            }
        }
    }
}

/// The result for one record of an accepted batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Each {
    /// The record is at position `nth` in the Raft proposal with the id `number`. For a duplicate, the fields point to
    /// the original record, which may be in an earlier proposal.
    In { number: u64, nth: u32 },
    /// The record needs no proposal, because it is already stored or its sequence number is refused.
    Known(Outcome),
}

/// A batch after the partition's leader has accepted it.
#[derive(Debug)]
pub(super) struct Admitted {
    /// The records to propose, if any are new.
    pub(super) body: Option<Body>,
    /// The sequence numbers of the new records in the batch.
    pub(super) let_in: LetIn,
    /// The result for each record. `None` means that no record is a duplicate or too old, so all records are stored in
    /// the order of the batch.
    pub(super) each: Option<Vec<Each>>,
}

impl Admitted {
    /// Accepts a batch in which no record has a sequence number, because none was sent with PRODUCE_ONCE. Repeats
    /// cannot be recognized then, so all records count as new.
    pub(super) fn all(body: Body) -> Self {
        Self { body: Some(body), let_in: LetIn::default(), each: None }
    }

    /// Returns whether the answer to the batch must wait for Raft. It must if a record is new, or repeats a record that
    /// is proposed but not stored yet.
    pub(super) fn waits(&self) -> bool {
        self.each.as_ref().is_none_or(|each| each.iter().any(|e| matches!(e, Each::In { .. })))
    }
}

/// Decides which records of a batch are new and not duplicates. Only these go into the Raft proposal, whose id is
/// `number`. `on_their_way` holds the earlier proposals that are not stored yet.
pub(super) fn admit(
    body: &Body,
    number: u64,
    stored: &Table,
    on_their_way: &[(u64, &LetIn)],
) -> Admitted {
    let mut let_in = LetIn::default();
    let mut each = Vec::with_capacity(body.records as usize);
    let mut new = 0;
    for record in body.records() {
        // The bytes were encoded by this broker, or checked when they came in.
        let record = record.expect("a body that was checked decodes");
        let known =
            record.once.and_then(|once| decide(once, number, stored, &let_in, on_their_way));
        each.push(known.unwrap_or_else(|| {
            if let Some(once) = record.once {
                let_in.add(once, new);
            }
            new += 1;
            Each::In { number, nth: new - 1 }
        }));
    }
    if new == body.records {
        return Admitted { body: Some(body.clone()), let_in, each: None };
    }
    Admitted { body: pick(body, number, &each), let_in, each: Some(each) }
}

/// Returns the outcome for a record that is a duplicate or whose sequence number is refused. Returns `None` if the
/// record is new.
fn decide(
    once: Once<'_>,
    number: u64,
    stored: &Table,
    let_in: &LetIn,
    on_their_way: &[(u64, &LetIn)],
) -> Option<Each> {
    match stored.look(once.producer, once.sequence) {
        Known::Stored(offset) => return Some(Each::Known(Outcome::Stored(offset))),
        Known::Forgotten(upto) => return Some(Each::Known(Outcome::TooOld(upto))),
        Known::New => {}
    }
    let here = [(number, let_in)];
    on_their_way
        .iter()
        .copied()
        .chain(here)
        .find_map(|(number, let_in)| Some(Each::In { number, nth: let_in.place(once)? }))
        .or_else(|| gap_before(once, stored, let_in).map(|next| Each::Known(Outcome::Early(next))))
}

/// Checks that a `GAPLESS` producer skips no sequence number. If this record skips one, returns the expected number.
fn gap_before(once: Once<'_>, stored: &Table, let_in: &LetIn) -> Option<u64> {
    if !once.producer.ends_with(GAPLESS) {
        return None;
    }
    let highest = let_in.highest(once.producer).max(stored.highest(once.producer))?;
    Some(highest.saturating_add(1)).filter(|next| once.sequence > *next)
}

/// Returns the new records of a batch. A record that occurs several times in the batch is returned only once.
fn pick(body: &Body, number: u64, each: &[Each]) -> Option<Body> {
    let mut builder = BodyBuilder::new();
    for (record, each) in body.records().zip(each) {
        let is_new = *each == Each::In { number, nth: builder.records() };
        if is_new && let Ok(record) = record {
            builder.push(&record);
        }
    }
    (!builder.is_empty()).then(|| builder.finish())
}

/// Returns the offsets of a batch's records, once its Raft proposal is stored. A duplicate gets the offset of the
/// original record. `base` maps the id of a proposal to its first offset. Returns `None` if a record, or the original
/// of a duplicate, is in a proposal that was not stored.
pub(super) fn place(each: &[Each], base: impl Fn(u64) -> Option<Offset>) -> Option<Placed> {
    let outcomes = each.iter().map(|each| match each {
        Each::Known(outcome) => Some(*outcome),
        Each::In { number, nth } => {
            Some(Outcome::Stored(Offset(base(*number)?.0 + u64::from(*nth))))
        }
    });
    outcomes.collect::<Option<_>>().map(Placed::Each)
}

#[cfg(test)]
mod tests {
    use aklight_common::limits::SEQUENCE_WINDOW;
    use aklight_common::record::Record;

    use super::super::sequences::Sequences;
    use super::*;

    fn body(sequences: &[Option<u64>]) -> Body {
        let mut builder = BodyBuilder::new();
        for (n, sequence) in sequences.iter().enumerate() {
            let once = sequence.map(|sequence| Once { producer: "p", sequence });
            let payload = format!("{n}");
            let time_us = 100 + n as u64;
            builder.push(&Record { time_us, once, ..Record::new("t", b"", payload.as_bytes()) });
        }
        builder.finish()
    }

    fn check(stored: &[(u64, u64)], earlier: &[&[u64]], sequences: &[Option<u64>]) -> Admitted {
        let table = Sequences::default();
        table.store(stored.iter().map(|(sequence, at)| ("p", *sequence, Offset(*at))));
        let mut flights: Vec<(u64, LetIn)> = Vec::new();
        for (number, sequences) in (0..).zip(earlier) {
            let body = body(&sequences.iter().map(|s| Some(*s)).collect::<Vec<_>>());
            let before: Vec<_> = flights.iter().map(|(number, let_in)| (*number, let_in)).collect();
            let admitted = table.read(|table| admit(&body, number, table, &before));
            flights.push((number, admitted.let_in));
        }
        let before: Vec<_> = flights.iter().map(|(number, let_in)| (*number, let_in)).collect();
        let number = flights.len() as u64;
        table.read(|table| admit(&body(sequences), number, table, &before))
    }

    fn payloads(admitted: &Admitted) -> Vec<u8> {
        let body = admitted.body.iter().flat_map(Body::records);
        body.flat_map(|record| record.expect("decodes").payload.to_vec()).collect()
    }

    #[test]
    fn a_gapless_producer_continues_after_its_highest_sequence() {
        let (producer, table) = (format!("p{GAPLESS}"), Sequences::default());
        let admit = |sequences: &[u64]| {
            let mut body = BodyBuilder::new();
            for sequence in sequences {
                let once = Some(Once { producer: &producer, sequence: *sequence });
                body.push(&Record { once, ..Record::new("t", b"", b"") });
            }
            table.read(|table| admit(&body.finish(), 0, table, &[]))
        };
        let early = |next| Each::Known(Outcome::Early(next));
        assert_eq!(admit(&[2, 3]).each, Some(vec![early(1), early(1)]));
        assert!(admit(&[1, 2]).let_in.has_gapless());
        table.store([(producer.as_str(), 1, Offset(0))].into_iter());
        assert_eq!(admit(&[2, 4]).each, Some(vec![Each::In { number: 0, nth: 0 }, early(3)]));
    }

    #[test]
    fn what_is_new_goes_as_it_is() {
        let admitted = check(&[(1, 10)], &[&[2, 3]], &[Some(4), None, Some(5)]);
        assert_eq!(payloads(&admitted), b"012");
        assert_eq!(admitted.each, None);
    }

    #[test]
    fn repeats_are_told_by_what_is_stored_what_is_on_its_way_and_the_batch_itself() {
        let sequences = [Some(1), Some(3), Some(4), Some(4), None, Some(5)];
        let admitted = check(&[(1, 10)], &[&[9], &[2, 3]], &sequences);
        assert_eq!(payloads(&admitted), b"245");
        let each = [
            Each::Known(Outcome::Stored(Offset(10))),
            Each::In { number: 1, nth: 1 },
            Each::In { number: 2, nth: 0 },
            Each::In { number: 2, nth: 0 },
            Each::In { number: 2, nth: 1 },
            Each::In { number: 2, nth: 2 },
        ];
        assert_eq!(admitted.each.as_deref(), Some(&each[..]));
        let base = |number| [None, Some(Offset(20)), Some(Offset(30))][number as usize];
        let stored = [10, 21, 30, 30, 31, 32].map(|at| Outcome::Stored(Offset(at)));
        assert_eq!(place(&each, base), Some(Placed::Each(stored.to_vec())));
        assert_eq!(place(&each, |_| None), None);
    }

    #[test]
    fn repeats_alone_propose_nothing() {
        let admitted = check(&[(1, 10)], &[], &[Some(1), Some(1)]);
        assert!(admitted.body.is_none() && !admitted.waits());
        let admitted = check(&[], &[&[1]], &[Some(1)]);
        assert!(admitted.body.is_none() && admitted.waits());
    }

    #[test]
    fn what_is_too_old_is_refused_and_what_is_only_lower_is_not() {
        let counted: Vec<_> = (1..=SEQUENCE_WINDOW + 9).map(|n| (n, n)).collect();
        let too_old = Some(vec![Each::Known(Outcome::TooOld(9))]);
        assert_eq!(check(&counted, &[], &[Some(9)]).each, too_old);
        assert_eq!(check(&[(10_000, 0)], &[&[u64::MAX]], &[Some(1)]).each, None);
    }
}
