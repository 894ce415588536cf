//! Tracks which sequence numbers of each producer's records are stored in a partition, and at which offsets. This makes
//! PRODUCE_ONCE idempotent.
//!
//! The sequence numbers (sequences) are taken only from committed records, in the order of the log, so that every
//! replica of the partition remembers the same ones. The leader of the partition uses them to detect duplicates (see
//! `dedup.rs`).
//!
//! Consecutive sequences at consecutive offsets form one *run*, which takes 24 bytes whatever its length. Most
//! producers send several records at once, so a run usually holds several. Limits:
//!
//! - Of each producer, the [`SEQUENCE_WINDOW`] highest sequences are remembered.
//! - All producers together have at most `RUNS_MAX` runs. The producer with most of them evicts half of its own first.
//! - A partition has at most `PRODUCERS_MAX` producers. Of the accounts with most, the producer whose newest record is
//!   oldest in the log is evicted first.
//!
//! The lowest sequences are evicted first. A record whose sequence is not above the highest evicted one may be a
//! duplicate, so it is refused. A new sequence above the evicted ones is accepted, even if the producer has already
//! used far higher sequences. So a client that sends a huge number once can still store records with normal numbers
//! afterwards.
//!
//! Invariants: runs are in the order of their sequences, do not overlap, are as long as possible, and lie above
//! `evicted_upto`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use aklight_common::Offset;
use aklight_common::limits::SEQUENCE_WINDOW;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of producers that a partition remembers. The limit keeps a client that invents ids
/// from filling the memory. It is high enough, because a real cluster has at most thousands of producers.
const PRODUCERS_MAX: usize = 16_384;

/// The maximum number of runs that a partition remembers. This many runs take 24 MiB. Even with [`PRODUCERS_MAX`]
/// producers, there is space for 64 runs per producer. That covers about a minute if a producer starts a new run every
/// second.
const RUNS_MAX: usize = 1 << 20;

/// If a producer's id ends with this suffix, the producer is not allowed to skip a sequence number. A record that would
/// leave a gap is refused, so that it cannot overtake an earlier record that the producer has to send again.
pub const GAPLESS_SUFFIX: &str = ".$gapless";

/// The unused memory of a producer's list of sequence numbers is freed only if the list's capacity exceeds this value.
const CAPACITY_MIN: usize = 64;

/// Whether the record with a given sequence number is already stored, as far as the partition remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SequenceStatus {
    /// The record is stored at this offset.
    Stored(Offset),
    /// The record has not been stored yet.
    New,
    /// The sequence number is too old to determine whether the record is stored. The value is the highest evicted
    /// sequence number.
    Evicted(u64),
}

/// The sequence numbers of the records that are stored in a partition, by producer.
#[derive(Debug, Default)]
pub(crate) struct ProducerSequences {
    table: Mutex<SequenceTable>,
}

/// The producers of a partition's records, with their sequence numbers. The table is locked once for a whole batch.
#[derive(Debug, Default)]
pub(crate) struct SequenceTable {
    producers: HashMap<Arc<str>, ProducerState>,
    /// The producers, ordered by the offset of their newest record.
    by_newest: BTreeMap<Offset, Arc<str>>,
    /// The number of producers for each [`account_prefix`].
    by_account: HashMap<Box<str>, usize>,
    runs: usize,
}

/// Returns the account's name with which the id of a Kafka or MQTT client begins. It is empty for most other ids.
fn account_prefix(id: &str) -> &str {
    &id[..id.find(':').map_or(0, |end| end + 1)]
}

#[derive(Debug, Default)]
struct ProducerState {
    newest: Offset,
    /// The highest sequence number that was dropped from this table to limit its size, or 0 if none was dropped.
    evicted_upto: u64,
    /// How many of this producer's sequence numbers are remembered in `runs`.
    stored: u64,
    runs: VecDeque<SequenceRun>,
}

/// A committed record that has a sequence number.
#[derive(Debug, Clone, Copy)]
pub struct SequencedRecord<'a> {
    /// The id of the producer.
    pub producer: &'a str,
    /// The sequence number that the producer gave the record.
    pub sequence: u64,
    /// The offset of the record.
    pub offset: Offset,
}

/// Consecutive sequence numbers whose records are at consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u64, u64)", into = "(u64, u64, u64)")]
struct SequenceRun {
    first: u64,
    offset: Offset,
    len: u64,
}

/// A producer and its sequence numbers, in the format of checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerCheckpoint {
    id: String,
    newest: u64,
    evicted_upto: u64,
    runs: Vec<SequenceRun>,
}

impl ProducerSequences {
    /// Calls `read` with the table of sequence numbers, which is locked meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&SequenceTable) -> T) -> T {
        read(&self.table.lock())
    }

    /// Adds committed records, in the order of the log.
    pub fn store<'a>(&self, records: impl Iterator<Item = SequencedRecord<'a>>) {
        let mut table = self.table.lock();
        let mut records = records.peekable();
        while let Some(first) = records.next() {
            let mut run = SequenceRun {
                first: first.sequence,
                offset: first.offset,
                len: 1,
            };
            while let Some(&next) = records.peek()
                && next.producer == first.producer
                && run.is_followed_by(next.sequence, next.offset)
            {
                records.next();
                run.len += 1;
            }
            table.store(first.producer, run);
        }
    }

    /// Returns the data to save in a checkpoint: each producer's sequence numbers for the records before the offset
    /// `below`.
    pub fn save(&self, below: Offset) -> Vec<ProducerCheckpoint> {
        let table = self.table.lock();
        // The producers are sorted by the log position of their newest record, so that all replicas write the same
        // checkpoint.
        table
            .by_newest
            .values()
            .filter_map(|id| Some((id, table.producers.get(id)?)))
            .map(|(id, producer)| ProducerCheckpoint {
                id: id.to_string(),
                newest: producer.newest.0,
                evicted_upto: producer.evicted_upto,
                runs: producer
                    .runs
                    .iter()
                    .filter_map(|run| run.below(below))
                    .collect(),
            })
            .filter(|producer| producer.evicted_upto > 0 || !producer.runs.is_empty())
            .collect()
    }

    /// Replaces all sequence numbers by those of a checkpoint.
    pub fn restore(&self, saved: Vec<ProducerCheckpoint>) {
        let mut table = SequenceTable::default();
        for checkpoint in saved {
            let id = Arc::<str>::from(checkpoint.id);
            let producer = ProducerState {
                newest: Offset(checkpoint.newest),
                evicted_upto: checkpoint.evicted_upto,
                stored: checkpoint.runs.iter().map(|run| run.len).sum(),
                runs: checkpoint.runs.into(),
            };

            table.runs += producer.runs.len();
            *table
                .by_account
                .entry(account_prefix(&id).into())
                .or_default() += 1;
            table.by_newest.insert(producer.newest, id.clone());
            table.producers.insert(id, producer);
        }
        *self.table.lock() = table;
    }
}

impl SequenceTable {
    /// Returns whether a producer's record with this sequence number is stored, as far as that is known.
    pub fn lookup(&self, producer: &str, sequence: u64) -> SequenceStatus {
        self.producers
            .get(producer)
            .map_or(SequenceStatus::New, |producer| producer.lookup(sequence))
    }

    /// Returns the highest stored sequence number of a producer, or 0 if it has stored no record. Returns `None` if the
    /// producer is unknown and may have been evicted.
    pub fn highest(&self, producer: &str) -> Option<u64> {
        match self.producers.get(producer) {
            Some(producer) => Some(producer.highest()),
            None => (self.producers.len() < PRODUCERS_MAX).then_some(0),
        }
    }

    fn store(&mut self, id: &str, run: SequenceRun) {
        let Some(producer) = self.producers.get_mut(id) else {
            self.insert_producer(id.into(), run);
            return;
        };

        // Below the highest number, a run can overlap those that are stored.
        if run.len > 1 && run.first <= producer.highest() {
            for rest in (0..run.len).filter_map(|index| run.without(index)) {
                self.store(id, SequenceRun { len: 1, ..rest });
            }
            return;
        }

        // No leader accepts a record whose sequence number is already stored or is too old to check. If the log holds
        // such a record anyway, every replica of the partition ignores its sequence number.
        if producer.lookup(run.first) != SequenceStatus::New {
            return;
        }

        if let Some(id) = self.by_newest.remove(&producer.newest) {
            self.by_newest.insert(run.last_offset(), id);
        }
        self.runs -= producer.runs.len();
        producer.store(run);
        self.runs += producer.runs.len();
        self.enforce_run_limit();
    }

    fn insert_producer(&mut self, id: Arc<str>, run: SequenceRun) {
        let mut producer = ProducerState::default();
        producer.store(run);
        self.runs += 1;
        *self
            .by_account
            .entry(account_prefix(&id).into())
            .or_default() += 1;
        self.producers.insert(id.clone(), producer);
        self.by_newest.insert(run.last_offset(), id);

        if self.producers.len() > PRODUCERS_MAX {
            self.evict_producer();
        }
        self.enforce_run_limit();
    }

    /// Forgets the oldest producer of the accounts that have most, so that one account cannot displace the others.
    fn evict_producer(&mut self) {
        let most = self.by_account.values().copied().max().unwrap_or_default();
        let has_many =
            |_: &Offset, id: &mut Arc<str>| self.by_account[account_prefix(id)] > most / 2;
        let Some((_, id)) = self.by_newest.extract_if(.., has_many).next() else {
            return;
        };

        if let Some(producer) = self.producers.remove(&id) {
            self.runs -= producer.runs.len();
        }
        if let Some((account, count)) = self.by_account.remove_entry(account_prefix(&id))
            && count > 1
        {
            self.by_account.insert(account, count - 1);
        }
    }

    /// If there are too many runs, drops half of the runs of the producer that has the most. So a producer with many
    /// runs does not displace the runs of producers with few.
    fn enforce_run_limit(&mut self) {
        if self.runs <= RUNS_MAX {
            return;
        }

        // If several producers tie for the most runs, the offset of each producer's newest record breaks the tie. These
        // offsets always differ, so every replica of the partition chooses the same producer.
        let by_run_count =
            |producer: &&mut ProducerState| (producer.runs.len(), Reverse(producer.newest));
        if let Some(producer) = self.producers.values_mut().max_by_key(by_run_count) {
            let before = producer.runs.len();
            producer.evict(before / 2);
            self.runs -= before - producer.runs.len();
        }
    }
}

impl ProducerState {
    fn highest(&self) -> u64 {
        self.runs
            .back()
            .map_or(self.evicted_upto, SequenceRun::last)
    }

    fn lookup(&self, sequence: u64) -> SequenceStatus {
        if sequence <= self.evicted_upto {
            return SequenceStatus::Evicted(self.evicted_upto);
        }
        let position = self.runs_up_to(sequence);
        let run = position
            .checked_sub(1)
            .and_then(|index| self.runs.get(index));
        run.and_then(|run| run.offset_of(sequence))
            .map_or(SequenceStatus::New, SequenceStatus::Stored)
    }

    /// Returns how many of this producer's runs begin at or before `sequence`.
    fn runs_up_to(&self, sequence: u64) -> usize {
        match self.runs.back() {
            // This is the usual case: the sequence numbers of the producer increase.
            Some(last) if last.first <= sequence => self.runs.len(),
            _ => self.runs.partition_point(|run| run.first <= sequence),
        }
    }

    /// Adds the sequence numbers of new records. Their offsets must be higher than all offsets that were added before.
    fn store(&mut self, run: SequenceRun) {
        self.newest = run.last_offset();
        self.stored += run.len;

        let position = self.runs_up_to(run.first);
        let previous = position
            .checked_sub(1)
            .and_then(|index| self.runs.get_mut(index));
        match previous {
            Some(before) if before.is_followed_by(run.first, run.offset) => before.len += run.len,
            _ => self.runs.insert(position, run),
        }
        self.evict(usize::MAX);
    }

    /// Evicts the lowest sequence numbers until at most [`SEQUENCE_WINDOW`] numbers are left, in at most `runs_max`
    /// runs.
    fn evict(&mut self, runs_max: usize) {
        let excess = self.runs.len().saturating_sub(runs_max);
        for run in self.runs.drain(..excess) {
            self.evicted_upto = run.last();
            self.stored -= run.len;
        }

        while self.stored > SEQUENCE_WINDOW
            && let Some(lowest) = self.runs.front_mut()
        {
            let len = (self.stored - SEQUENCE_WINDOW).min(lowest.len);
            self.evicted_upto = lowest.first + (len - 1);
            self.stored -= len;
            match lowest.without(len) {
                Some(rest) => *lowest = rest,
                None => {
                    self.runs.pop_front();
                }
            }
        }

        if self.runs.capacity() > CAPACITY_MIN.max(4 * self.runs.len()) {
            self.runs.shrink_to(2 * self.runs.len());
        }
    }
}

impl SequenceRun {
    const fn last(&self) -> u64 {
        self.first + (self.len - 1)
    }

    const fn last_offset(&self) -> Offset {
        Offset(self.offset.0 + (self.len - 1))
    }

    /// Returns the offset of the record with this sequence number, or `None` if `sequence` is beyond the end
    /// of the run. `sequence` must not be lower than the run's first number.
    fn offset_of(&self, sequence: u64) -> Option<Offset> {
        let index = sequence - self.first;
        (index < self.len).then(|| Offset(self.offset.0 + index))
    }

    /// Whether a record with this `sequence` and `offset` comes directly after this run of consecutive records.
    fn is_followed_by(&self, sequence: u64, offset: Offset) -> bool {
        self.last().checked_add(1) == Some(sequence) && self.offset.0 + self.len == offset.0
    }

    /// Returns this run of consecutive sequence numbers without the first `len` of them, or `None` if none is left.
    fn without(&self, len: u64) -> Option<Self> {
        let left = self.len - len;
        (left > 0).then(|| Self {
            first: self.first + len,
            offset: Offset(self.offset.0 + len),
            len: left,
        })
    }

    /// Returns the part of this run of sequence numbers whose records are stored before `offset`.
    fn below(&self, offset: Offset) -> Option<Self> {
        let len = self.len.min(offset.0.saturating_sub(self.offset.0));
        (len > 0).then_some(Self { len, ..*self })
    }
}

impl From<(u64, u64, u64)> for SequenceRun {
    fn from((first, offset, len): (u64, u64, u64)) -> Self {
        Self {
            first,
            offset: Offset(offset),
            len,
        }
    }
}

impl From<SequenceRun> for (u64, u64, u64) {
    fn from(run: SequenceRun) -> Self {
        (run.first, run.offset.0, run.len)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    const END: Offset = Offset(u64::MAX);

    fn sequenced(producer: &str, sequence: u64, offset: Offset) -> SequencedRecord<'_> {
        SequencedRecord {
            producer,
            sequence,
            offset,
        }
    }

    fn stored(records: &[(&str, u64, u64)]) -> ProducerSequences {
        let sequences = ProducerSequences::default();
        sequences.store(
            records
                .iter()
                .map(|(id, sequence, offset)| sequenced(id, *sequence, Offset(*offset))),
        );
        sequences
    }

    fn lookup(sequences: &ProducerSequences, id: &str, sequence: u64) -> SequenceStatus {
        sequences.read(|table| table.lookup(id, sequence))
    }

    fn runs(sequences: &ProducerSequences) -> usize {
        sequences.read(|table| {
            let counted: usize = table
                .producers
                .values()
                .map(|producer| producer.runs.len())
                .sum();
            assert_eq!(table.runs, counted);
            counted
        })
    }

    #[test]
    fn the_highest_sequences_are_retained_and_evicted_ones_are_rejected() {
        let sequences = ProducerSequences::default();
        let last = SEQUENCE_WINDOW + 100;
        sequences.store((1..=last).map(|n| sequenced("p", n, Offset(n))));
        assert_eq!(runs(&sequences), 1, "consecutive sequences form one run");
        assert_eq!(
            lookup(&sequences, "p", last),
            SequenceStatus::Stored(Offset(last))
        );
        assert_eq!(
            lookup(&sequences, "p", 101),
            SequenceStatus::Stored(Offset(101))
        );
        assert_eq!(lookup(&sequences, "p", 100), SequenceStatus::Evicted(100));
        assert_eq!(lookup(&sequences, "p", last + 1), SequenceStatus::New);
        assert_eq!(lookup(&sequences, "q", 5), SequenceStatus::New);
    }

    #[test]
    fn a_huge_sequence_does_not_block_lower_ones() {
        let sequences = stored(&[("p", 7, 0), ("p", u64::MAX, 1)]);
        sequences.store((8..20_000).map(|n| sequenced("p", n, Offset(n))));
        assert_eq!(
            lookup(&sequences, "p", u64::MAX),
            SequenceStatus::Stored(Offset(1))
        );
        assert_eq!(
            lookup(&sequences, "p", 19_999),
            SequenceStatus::Stored(Offset(19_999))
        );
        assert_eq!(lookup(&sequences, "p", 20_000), SequenceStatus::New);
        assert_eq!(
            lookup(&sequences, "p", 7),
            SequenceStatus::Evicted(20_000 - SEQUENCE_WINDOW)
        );
    }

    #[test]
    fn memory_stays_bounded_for_non_consecutive_sequences() {
        let sequences = ProducerSequences::default();
        sequences.store(
            (1..1000)
                .step_by(2)
                .map(|n| sequenced("early", n, Offset(n))),
        );
        let mut offset = 1000;
        for id in 0..200 {
            // Consecutive sequence numbers would be stored compactly as one range (a run). The test avoids them, so
            // that each number needs its own run and the table fills up.
            let id = format!("p{id}");
            sequences.store((0..SEQUENCE_WINDOW).map(|n| {
                offset += 1;
                sequenced(
                    &id,
                    if n % 2 == 0 {
                        2 * n + 1
                    } else {
                        100_000 - 2 * n
                    },
                    Offset(offset),
                )
            }));
        }

        assert!(runs(&sequences) <= RUNS_MAX, "{}", runs(&sequences));
        let capacity = |table: &SequenceTable| {
            table
                .producers
                .values()
                .map(|p| p.runs.capacity())
                .sum::<usize>()
        };
        assert!(sequences.read(capacity) <= 4 * RUNS_MAX);
        assert_matches!(lookup(&sequences, "p0", 1), SequenceStatus::Evicted(_));

        // The table of sequence numbers is full. It must still remember all numbers of a producer that needs little
        // space, whether that producer came before the others ("early") or after them ("late").
        for n in (1..1000).step_by(2) {
            assert_eq!(
                lookup(&sequences, "early", n),
                SequenceStatus::Stored(Offset(n))
            );
        }

        sequences.store(
            (1..1000)
                .step_by(2)
                .map(|n| sequenced("late", n, Offset(offset + n))),
        );
        assert_eq!(
            lookup(&sequences, "late", 1),
            SequenceStatus::Stored(Offset(offset + 1))
        );
    }

    #[test]
    fn the_least_recently_active_producer_is_evicted_first() {
        let sequences = stored(&[("first", 1, 0), ("second", 1, 1), ("first", 2, 2)]);
        for n in 0..PRODUCERS_MAX as u64 - 1 {
            sequences.store([sequenced(&format!("p{n}"), 1, Offset(3 + n))].into_iter());
        }
        assert_eq!(
            lookup(&sequences, "first", 1),
            SequenceStatus::Stored(Offset(0))
        );
        assert_eq!(lookup(&sequences, "second", 1), SequenceStatus::New);
        assert_eq!(sequences.save(END).len(), PRODUCERS_MAX);
        runs(&sequences);
    }

    #[test]
    fn an_account_with_many_producers_evicts_only_its_own() {
        let sequences = stored(&[("web1", 1, 0), ("bank:1", 1, 1)]);
        for n in 0..PRODUCERS_MAX as u64 {
            sequences.store([sequenced(&format!("shop:{n}"), 1, Offset(2 + n))].into_iter());
        }
        assert_eq!(
            lookup(&sequences, "web1", 1),
            SequenceStatus::Stored(Offset(0))
        );
        assert_eq!(
            lookup(&sequences, "bank:1", 1),
            SequenceStatus::Stored(Offset(1))
        );
        assert_eq!(lookup(&sequences, "shop:1", 1), SequenceStatus::New);
    }

    #[test]
    fn restoring_a_checkpoint_replaces_the_table() {
        let sequences = stored(&[("p", 1, 0), ("q", 1, 1)]);
        let saved = stored(&[("q", 7, 70)]).save(END);
        sequences.restore(saved.clone());
        assert_eq!(sequences.save(END), saved);
        assert_eq!(
            (lookup(&sequences, "p", 1), runs(&sequences)),
            (SequenceStatus::New, 1)
        );
    }

    fn records() -> impl Strategy<Value = Vec<(u8, u64)>> {
        // A few producers send series of consecutive sequence numbers, and each series starts at a random number. So
        // some numbers are repeats, and some fill gaps between earlier ones.
        let jump = prop_oneof![0_u64..40, 0_u64..40_000, Just(u64::MAX - 1)];
        let run = (0_u8..4, jump, 1_u64..3_000);
        let count = |(producer, from, len): (u8, u64, u64)| {
            (1..=len).map_while(move |n| Some((producer, from.checked_add(n)?)))
        };
        proptest::collection::vec(run, 0..20)
            .prop_map(move |runs| runs.into_iter().flat_map(count).collect())
    }

    fn apply(sequences: &ProducerSequences, records: &[(u8, u64)], from: usize) {
        let names = ["a", "b", "c", "d"];
        let records = records.iter().enumerate().skip(from);
        sequences.store(records.map(|(offset, (producer, sequence))| {
            sequenced(
                names[usize::from(*producer)],
                *sequence,
                Offset(offset as u64),
            )
        }));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        /// A replica of a partition remembers the same sequence numbers whether it has read the whole log or has
        /// started from a saved state (a checkpoint, or a snapshot that replaces purged records).
        #[test]
        fn replicas_track_the_same_sequences(records in records(), cut in 0.0..1.0_f64, start in 0.0..1.0_f64) {
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a part")]
            let part = |full: usize, part: f64| (full as f64 * part) as usize;
            let full = ProducerSequences::default();
            apply(&full, &records, 0);
            let cut = part(records.len(), cut);
            let first = ProducerSequences::default();
            apply(&first, &records[..cut], 0);
            let restarted = ProducerSequences::default();
            restarted.restore(first.save(END));
            apply(&restarted, &records, cut);
            prop_assert_eq!(restarted.save(END), full.save(END));

            let start = part(cut, start);
            let sent = ProducerSequences::default();
            sent.restore(first.save(Offset(start as u64)));
            apply(&sent, &records, start);
            prop_assert_eq!(sent.save(END), full.save(END));
        }

        #[test]
        fn the_table_does_not_depend_on_how_records_are_batched(records in records()) {
            let (batched, single) = (ProducerSequences::default(), ProducerSequences::default());
            apply(&batched, &records, 0);
            (0..records.len()).for_each(|index| apply(&single, &records[..=index], index));
            prop_assert_eq!(batched.save(END), single.save(END));
        }

        /// Compares `ProducerSequences` with a simple model: a hash map with one entry for each sequence number.
        #[test]
        fn every_sequence_is_found_where_it_was_stored_or_refused(records in records()) {
            let sequences = ProducerSequences::default();
            apply(&sequences, &records, 0);
            let mut first = HashMap::new();
            for (offset, (producer, sequence)) in records.iter().enumerate() {
                first.entry((producer, sequence)).or_insert(Offset(offset as u64));
            }
            for ((producer, sequence), offset) in first {
                let entry = lookup(&sequences, ["a", "b", "c", "d"][usize::from(*producer)], *sequence);
                prop_assert!(entry == SequenceStatus::Stored(offset) || matches!(entry, SequenceStatus::Evicted(_)));
            }
        }
    }
}
