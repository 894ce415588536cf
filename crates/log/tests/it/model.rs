//! Applies random operations, crashes and faults to a log, and compares it with a simple model: a
//! `Vec`.
//!
//! The model knows which entries were acknowledged, and which were only requested. After every
//! crash, the log must hold all acknowledged entries and a prefix of the others. Its offsets must
//! have no gaps, and it must not report corruption.
//!
//! If entries are acknowledged before they are synced, a power loss may destroy any part of what was
//! written after the last sync. Then the log must hold everything up to that sync, and report the
//! entries that it knows to be lost. After a repair with the entries of another broker, the log must be
//! complete again.

use std::io;
use std::time::Duration;

use aklight_common::record::RecordBatch;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, BatchKind, Fsync, Log, LogOptions, MemoryDisk, repair};
use proptest::prelude::*;

use crate::support::*;

#[derive(Debug, Clone)]
enum Step {
    /// Appends batches, and waits for the result. Each batch is given as (records, payload bytes).
    Append(Vec<(u32, usize)>),
    /// Truncates the log. The value is the fraction of the entries that remains, in units of 1/256.
    Truncate(u8),
    /// Purges the log. The value is the fraction of the entries that is removed, in units of 1/256.
    Purge(u8),
    PurgePast(u8),
    Vote(u8),
    Roll,
    /// Compresses every sealed segment whose compression saves space.
    Compress,
    Reopen,
    Kill,
    Crash(u64),
    /// Simulates a power loss without first making all entries durable, so the newest entries may be lost.
    PowerLoss(u64),
    /// Appends batches, and simulates a power loss before anything is acknowledged.
    AppendAndCrash(Vec<(u32, usize)>, u64),
    /// Makes the n-th disk operation of the given kind fail. Then simulates either a power loss or a crash
    /// of only the process.
    Fault {
        kind: &'static str,
        after: usize,
        work: Box<Step>,
        crash: Option<u64>,
    },
}

fn batch_shapes() -> impl Strategy<Value = Vec<(u32, usize)>> {
    prop::collection::vec((0_u32..4, 0_usize..300), 1..6)
}

fn mutating_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => batch_shapes().prop_map(Step::Append),
        1 => any::<u8>().prop_map(Step::Truncate),
        1 => any::<u8>().prop_map(Step::Purge),
        1 => any::<u8>().prop_map(Step::PurgePast),
        1 => any::<u8>().prop_map(Step::Vote),
        1 => Just(Step::Compress),
        2 => Just(Step::Roll),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let kinds = [
        "write",
        "sync",
        "create",
        "remove",
        "rename",
        "size",
        "reserve",
        "sync names",
    ];
    let kind = prop::sample::select(kinds.to_vec());
    let fault = (
        kind,
        0_usize..4,
        mutating_step(),
        prop::option::of(any::<u64>()),
    )
        .prop_map(|(kind, after, work, crash)| Step::Fault {
            kind,
            after,
            work: Box::new(work),
            crash,
        });

    prop_oneof![
        8 => mutating_step(),
        1 => Just(Step::Reopen),
        1 => Just(Step::Kill),
        2 => any::<u64>().prop_map(Step::Crash),
        3 => any::<u64>().prop_map(Step::PowerLoss),
        3 => (batch_shapes(), any::<u64>()).prop_map(|(batches, seed)| Step::AppendAndCrash(batches, seed)),
        3 => fault,
    ]
}

/// The expected content of the log.
#[derive(Debug, Default, Clone, PartialEq)]
struct Model {
    /// All entries from 0 on, including purged ones.
    entries: Vec<Batch>,
    /// The number of purged entries.
    purged: usize,
    vote: Option<Vec<u8>>,
    term: u64,
}

impl Model {
    fn next(&self, shapes: &[(u32, usize)]) -> Vec<Batch> {
        let first = self.entries.len() as u64;
        let new = shapes
            .iter()
            .zip(first..)
            .map(|((count, payload), index)| match count {
                0 => blank(index, self.term),
                _ => records(index, self.term, *count, *payload),
            });
        new.collect()
    }

    fn offset_before(&self, entry: usize) -> Offset {
        Offset(
            self.entries[..entry]
                .iter()
                .map(|batch| u64::from(batch.header.records))
                .sum(),
        )
    }

    /// Returns the entries that are not purged, as batches with their offsets filled in.
    fn batches(&self) -> Vec<Batch> {
        let batch = |nth: usize| {
            let mut batch = self.entries[nth].clone();
            batch.header.base_offset = self.offset_before(nth);
            batch
        };
        (self.purged..self.entries.len()).map(batch).collect()
    }

    /// Returns a position between the first kept entry and the end, for a step that removes
    /// entries.
    fn position_at(&self, fraction: u8) -> usize {
        self.purged + (self.entries.len() - self.purged) * usize::from(fraction) / 256
    }
}

/// The log and the disk it is on.
struct TestedLog {
    disk: MemoryDisk,
    log: Log,
    options: LogOptions,
    /// The number of entries that survive a power loss.
    durable: usize,
}

impl TestedLog {
    fn open(disk: MemoryDisk, options: LogOptions, durable: usize) -> Self {
        let (log, report) = open(&disk, options.clone());
        assert!(report.corruptions.is_empty(), "{:?}", report.corruptions);
        assert!(!report.hint_lost);
        Self {
            disk,
            log,
            options,
            durable,
        }
    }

    fn check(&self, model: &Model) {
        let bounds = self.log.bounds();
        assert_eq!(first_index(&bounds), RaftIndex(model.purged as u64));
        assert_eq!(
            bounds.last.map_or(0, |last| last.1.0 + 1),
            model.entries.len() as u64
        );
        assert_eq!(bounds.start_offset, model.offset_before(model.purged));
        assert_eq!(bounds.end_offset, model.offset_before(model.entries.len()));

        let read = read_intact(&self.log);
        assert_eq!(read.len(), model.entries.len() - model.purged);
        for (position, batch) in (model.purged..).zip(&read) {
            assert!(is_same(batch, &model.entries[position]), "entry {position}");
            assert_eq!(batch.header.base_offset, model.offset_before(position));
        }

        let by_offset = self
            .log
            .read_offsets(bounds.start_offset, bounds.end_offset, usize::MAX)
            .expect("readable");
        let counted: u64 = by_offset
            .iter()
            .map(|batch| u64::from(batch.header.records))
            .sum();
        assert_eq!(counted, bounds.end_offset.0 - bounds.start_offset.0);
        assert_eq!(self.log.read_vote(), model.vote);
    }

    /// Opens the log after a crash. Returns the model in `possible` that matches the log.
    fn reopen(&mut self, disk: MemoryDisk, possible: &[Model]) -> Model {
        self.log.close();
        *self = Self::open(disk, self.options.clone(), self.durable);
        let bounds = self.log.bounds();
        let end = bounds.last.map_or(0, |last| last.1.0 + 1);
        let vote = self.log.read_vote();
        let found = possible.iter().find(|model| {
            model.entries.len() as u64 == end
                && model.purged as u64 == first_index(&bounds).0
                && model.vote == vote
        });
        let Some(found) = found else {
            let candidates: Vec<_> = possible
                .iter()
                .map(|m| (m.purged, m.entries.len(), m.vote.clone()))
                .collect();
            panic!("{bounds:?}, vote {vote:?} is none of {candidates:?}");
        };
        self.check(found);
        found.clone()
    }

    /// Applies a step. Returns the model after it, and whether the step was acknowledged.
    fn apply(&self, step: &Step, model: &Model) -> (Model, io::Result<()>) {
        let mut after = model.clone();
        let done = match step {
            Step::Append(shapes) => {
                let batches = model.next(shapes);
                after.entries.extend(batches.iter().cloned());
                append(&self.log, batches)
            }
            Step::Truncate(fraction) => {
                let retained = model.position_at(*fraction);
                after.entries.truncate(retained);
                after.term += 1;
                truncate(&self.log, (retained as u64).checked_sub(1))
            }
            Step::Purge(fraction) if model.position_at(*fraction) > model.purged => {
                after.purged = model.position_at(*fraction);
                purge(&self.log, after.purged as u64 - 1)
            }
            Step::PurgePast(excess) => {
                let upto = model.entries.len() + usize::from(*excess % 8);
                // The entries that a snapshot replaces are never appended to the log, but their records still use up
                // offsets. So the model gets a placeholder batch for each of these entries.
                let placeholder = |n: usize| {
                    let body = RecordBatch {
                        records: u32::from(*excess / 8),
                        ..RecordBatch::default()
                    };
                    Batch::new(RaftIndex(n as u64), Term(0), BatchKind::Records, body)
                };

                if *excess % 2 == 0 {
                    // Half of the cases simulate a follower whose remaining entries are uncommitted and conflict with
                    // the leader's snapshot. Raft discards such entries, so they are removed from the expected state
                    // (`after`).
                    after.entries.truncate(model.purged);
                }

                after
                    .entries
                    .extend((after.entries.len()..=upto).map(placeholder));
                after.purged = upto + 1;
                let end_offset = Some(after.offset_before(upto + 1));
                let term = Term(model.term);
                let upto = RaftIndex(upto as u64);
                wait(|done| self.log.purge_to(term, upto, end_offset, done))
            }
            Step::Vote(vote) => {
                after.vote = Some(vec![*vote; 17]);
                wait(|done| self.log.save_vote(vec![*vote; 17], done))
            }
            Step::Roll => self.log.roll(),
            Step::Compress => compress(&self.log).map(|_| ()),
            _ => Ok(()),
        };
        (after, done)
    }

    /// Simulates a power loss and opens the log again. The log must hold a prefix of the entries in `model`. If the log
    /// reports gaps within that prefix, they are filled from `model`, which stands in for another broker.
    fn power_loss(&mut self, seed: u64, mut model: Model) -> Model {
        let disk = self.disk.crash(seed);
        self.log.close();
        let (log, report) = open(&disk, self.options.clone());
        assert!(!report.hint_lost);

        let end = log.bounds().last.map_or(0, |last| last.1.0 as usize + 1);
        log.close();
        assert!(
            (self.durable..=model.entries.len()).contains(&end),
            "{end} of {}",
            self.durable
        );

        model.entries.truncate(end);
        if !report.corruptions.is_empty() {
            let gaps_report = repair(&disk, dir(), &[], RaftIndex(0)).expect("scanned");
            let runs = runs_for(&gaps_report, &model.batches());
            let repaired = repair(&disk, dir(), &runs, RaftIndex(0)).expect("repaired");
            let missing = (repaired.remaining, repaired.missing_tail);
            assert_eq!(missing, (Vec::new(), None), "{:?}", report.corruptions);
        }

        // The next entries get a new term, because a broker must win a new election after a power loss.
        model.term += 1;
        self.reopen(disk, &[model])
    }

    fn defers_sync(&self) -> bool {
        self.options.fsync != Fsync::Always
    }

    /// Saves a checkpoint, which syncs all entries, including those that were found when the log was opened. Does
    /// nothing if the log syncs every entry before it acknowledges it.
    fn make_durable(&self) {
        if self.defers_sync() {
            self.log
                .save_checkpoint(RaftIndex(0), Vec::new())
                .expect("no fault was set");
        }
    }

    /// Runs a step, and records how many entries are durable afterwards.
    fn run(&mut self, step: &Step, model: Model) -> Model {
        let before = model.clone();
        let after = self.step(step, model);
        let only_appended =
            after.purged == before.purged && after.entries.starts_with(&before.entries);

        // All entries count as durable after a step that removes entries (`!only_appended`) or reopens the log
        // (`syncs`). Removing entries syncs the log, and so does closing it. After a power loss, all remaining entries
        // are on the disk.
        let syncs = matches!(
            step,
            Step::Reopen | Step::Crash(_) | Step::PowerLoss(_) | Step::AppendAndCrash(..)
        );
        if syncs || !only_appended || !self.defers_sync() {
            self.durable = after.entries.len();
        }
        after
    }

    fn step(&mut self, step: &Step, model: Model) -> Model {
        match step {
            Step::PowerLoss(seed) if self.defers_sync() => self.power_loss(*seed, model),
            Step::PowerLoss(seed) => self.step(&Step::Crash(*seed), model),
            Step::Reopen => {
                self.log.close();
                self.reopen(self.disk.clone(), &[model])
            }
            Step::Kill => self.reopen(self.disk.kill(), &[model]),
            Step::Crash(seed) => {
                self.make_durable();
                self.reopen(self.disk.crash(*seed), &[model])
            }
            Step::AppendAndCrash(shapes, seed) if self.defers_sync() => {
                let model = self.step(&Step::Append(shapes.clone()), model);
                self.step(&Step::Crash(*seed), model)
            }
            Step::AppendAndCrash(shapes, seed) => {
                self.disk.block_syncs();
                let mut possible = vec![model];
                for shape in shapes {
                    let mut after = possible[possible.len() - 1].clone();
                    let batches = after.next(&[*shape]);
                    after.entries.extend(batches.iter().cloned());
                    self.log
                        .append(batches, Box::new(|_| {}))
                        .expect("accepted");
                    possible.push(after);
                }

                self.disk.wait_for_blocked_sync();
                let crashed = self.disk.crash(*seed);
                self.disk.unblock_syncs();
                self.reopen(crashed, &possible)
            }
            Step::Fault {
                kind,
                after,
                work,
                crash,
            } => {
                self.disk.fail(kind, "", *after, io::ErrorKind::Other);
                let (target, done) = self.apply(work, &model);
                let possible = if done.is_ok() {
                    vec![target]
                } else {
                    possible_states(work, &model, &target)
                };
                let disk = match crash {
                    Some(seed) if !self.defers_sync() => self.disk.crash(*seed),
                    _ => self.disk.kill(),
                };
                self.reopen(disk, &possible)
            }
            _ => {
                let (after, done) = self.apply(step, &model);
                done.expect("no fault was set");
                self.check(&after);
                after
            }
        }
    }
}

/// Returns the states that the log may be in after `step` was interrupted, that is, begun but not acknowledged.
fn possible_states(step: &Step, before: &Model, target: &Model) -> Vec<Model> {
    let mut possible = vec![before.clone(), target.clone()];
    // An interrupted append or truncation may have been applied to only some of its entries.
    let (short, long) = match step {
        Step::Append(_) => (before, target),
        Step::Truncate(_) => (target, before),
        // A purge past the end of the log sets a new end offset. If that is lower than the old one, the purge first
        // truncates the log. The truncation may be interrupted too, so any prefix of the entries may remain.
        Step::PurgePast(_) => {
            let mut truncated = before.clone();
            truncated.entries.truncate(before.purged);
            for entry in &before.entries[before.purged..] {
                possible.push(truncated.clone());
                truncated.entries.push(entry.clone());
            }
            return possible;
        }
        _ => return possible,
    };

    for len in short.entries.len()..=long.entries.len() {
        let mut model = long.clone();
        model.entries.truncate(len);
        model.term = before.term.max(target.term);
        possible.push(model);
    }
    possible
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn acknowledged_entries_survive_and_no_others_appear(
        steps in prop::collection::vec(step(), 1..25),
        segment_bytes in 300_u64..3000,
        preallocate_bytes in prop::sample::select(vec![0_u64, 256, 1024]),
        tail_cache_bytes in prop::sample::select(vec![0_usize, 1500]),
        fsync in prop::sample::select(vec![
            Fsync::Always,
            Fsync::Never,
            Fsync::Interval(Duration::ZERO),
        ]),
    ) {
        let options = LogOptions {
            segment_bytes,
            preallocate_bytes,
            tail_cache_bytes,
            fsync,
            ..LogOptions::default()
        };
        let mut tested = TestedLog::open(MemoryDisk::new(), options, 0);
        let mut model = Model { term: 1, ..Model::default() };
        for step in &steps {
            model = tested.run(step, model);
        }
    }
}
