//! Repairs logs with the entries of a simulated peer. The history and the corruption of each log are
//! generated from a random seed. Afterwards, each log holds either the entries of the peer or its
//! own earlier entries, and never a mixture of both.

use aklight_common::RaftIndex;
use aklight_log::{Batch, Corruption, LogOptions, MemoryDisk, RepairError, RepairReport, repair};

use crate::support::*;

/// The number of failed attempts after which a log is considered impossible to repair.
const ATTEMPTS_MAX: usize = 80;

/// Random numbers from a seed (xorshift64*, Vigna 2014).
struct SeededRng(u64);

impl SeededRng {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11) % end.max(1)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn entry(&mut self, index: u64, term: u64) -> Batch {
        if self.one_in(4) {
            return blank(index, term);
        }
        let count = 1 + self.below(3) as u32;
        let bytes = 5 + self.below(60) as usize;
        records(index, term, count, bytes)
    }
}

/// The entries that a log has (`local`), and the entries that were committed (`committed`). The two lists share a
/// prefix. After the prefix, `committed` continues with entries of a later leader.
struct Scenario {
    local: Vec<Batch>,
    committed: Vec<Batch>,
    /// The first index at which the two lists differ. From this index on, the entries of `local` were never committed.
    divergence: u64,
}

fn scenario(rng: &mut SeededRng) -> Scenario {
    let count = 8 + rng.below(30);
    let mut term = 1;
    let mut local = Vec::new();
    for index in 0..count {
        term += u64::from(rng.one_in(6));
        local.push(rng.entry(index, term));
    }

    let divergence = if rng.one_in(2) {
        count
    } else {
        1 + rng.below(count)
    };
    let mut committed = local[..divergence as usize].to_vec();
    let new_entries = if rng.one_in(3) {
        1 + rng.below(3)
    } else {
        count - divergence + 3 + rng.below(9)
    };
    for index in divergence..divergence + new_entries {
        committed.push(rng.entry(index, term + 1));
    }

    Scenario {
        local,
        committed,
        divergence,
    }
}

fn corrupt(disk: &MemoryDisk, rng: &mut SeededRng) {
    for _ in 0..=rng.below(4) {
        let paths = segment_paths(disk);
        let Some(path) = paths.get(rng.below(paths.len() as u64) as usize) else {
            return;
        };
        let len = disk.contents(path).expect("exists").len() as u64;
        match rng.below(8) {
            _ if len == 0 => {}
            0..=3 => disk.flip_bit(path, (rng.below(len * 8)) as usize),
            4 => disk.truncate(path, rng.below(len) as usize),
            5 => remove_file(disk, path),
            _ => {
                let pos = rng.below(len);
                let zeros = vec![0; (1 + rng.below(200)).min(len - pos) as usize];
                let file = disk.shared().open(path).expect("opened");
                file.write_at(&[std::io::IoSlice::new(&zeros)], pos)
                    .expect("written");
                file.sync().expect("synced");
            }
        }
    }
}

/// Returns the entries that a broker would receive when it fetches its missing entries from a peer (see
/// `crates/cluster/src/repair.rs`).
fn fetch_from_peer(
    gaps_report: &RepairReport,
    gap: &Corruption,
    overlap: u64,
    peer: &[Batch],
    committed: u64,
) -> Vec<Batch> {
    let lost = gaps_report
        .missing_tail
        .filter(|lost| lost.from_index == gap.from_index);
    let mut overlap = overlap;
    let from = gap.from_index.0;
    if from <= committed {
        overlap = 0;
    }

    let end = if lost.is_some() {
        u64::MAX
    } else {
        gap.resume_index.0 + 1
    };
    let mut run = Vec::new();
    while run.is_empty() {
        let first = from
            .saturating_sub(overlap)
            .max(gaps_report.first.0.max(committed).min(from));
        let range = first..end;
        run = peer
            .iter()
            .filter(|b| range.contains(&b.header.index.0))
            .cloned()
            .collect();
        if first <= gaps_report.first.0.max(committed) || from <= committed {
            break;
        }
        overlap = 2 * overlap.max(1);
    }

    let is_up_to_date = |batch: &Batch| {
        lost.is_some_and(|lost| {
            (batch.header.term, batch.header.index) >= (lost.term, lost.upto_index)
        })
    };
    let count = run
        .iter()
        .position(is_up_to_date)
        .map_or(run.len(), |pos| pos + 1);
    run.truncate(count);
    run
}

/// Repairs the log until nothing is missing. Returns the error if that is impossible.
fn repair_fully(disk: &MemoryDisk, peer: &[Batch], committed: u64) -> Result<(), RepairError> {
    let repair_with = |runs: &[Vec<Batch>]| repair(disk, dir(), runs, RaftIndex(committed));
    let mut overlap = 1;
    for attempts in 0.. {
        let gaps_report = repair_with(&[])?;
        if gaps_report.remaining.is_empty() {
            break;
        }

        let runs = gaps_report
            .remaining
            .iter()
            .enumerate()
            .map(|(position, gap)| {
                let overlap = if position == 0 { overlap } else { 1 };
                fetch_from_peer(&gaps_report, gap, overlap, peer, committed)
            });
        let runs: Vec<_> = runs.collect();
        match repair_with(&runs) {
            Ok(done) if !done.repaired.is_empty() => overlap = 1,
            Err(RepairError::Diverged(_)) => overlap *= 2,
            Err(error) if attempts > ATTEMPTS_MAX => return Err(error),
            Ok(_) | Err(_) => assert!(attempts < 2 * ATTEMPTS_MAX, "the repair makes no progress"),
        }
    }
    Ok(())
}

fn check(seed: u64, with_crashes: bool) -> bool {
    let mut rng = SeededRng::new(seed);
    let options = LogOptions {
        segment_bytes: 500 + rng.below(600),
        preallocate_bytes: 512,
        ..small_opts()
    };
    let Scenario {
        local,
        committed,
        divergence,
    } = scenario(&mut rng);
    let (disk, local) = build_log(&options, &local);
    let (_, peer) = build_log(&options, &committed);
    if rng.one_in(2) {
        let (log, _) = open(&disk, options.clone());
        compress(&log).expect("compressed");
        log.close();
    }

    if seed.is_multiple_of(3) {
        open(&disk, options.clone()).0.roll().expect("rolled");
    }
    let commit_index = rng.below(divergence + 1);
    let mut start = 0;
    if commit_index > 0 && rng.one_in(3) {
        let upto = rng.below(commit_index);
        let (log, _) = open(&disk, options.clone());
        purge(&log, upto).expect("purged");
        log.close();
        start = upto as usize + 1;
    }

    corrupt(&disk, &mut rng);
    open(&disk, options.clone()).0.close();
    let mut disk = disk.kill();
    if with_crashes {
        for round in 0..3 {
            disk.stop_after(rng.below(40) as usize);
            let _ = repair_fully(&disk, &peer, commit_index);
            disk = disk.crash(seed + round);
        }
    }

    match repair_fully(&disk, &peer, commit_index) {
        Ok(()) => {}
        // The repair may fail if the other broker's log (`peer`) is too short to supply or replace the entries that
        // this log (`local`) has lost. A real broker would wait until `peer` has more entries.
        Err(
            RepairError::TooFewEntries { .. }
            | RepairError::NoGap(_)
            | RepairError::GapNotFilled { .. },
        ) if (peer.len() as u64) < local.len() as u64 + 1 => {
            return false;
        }
        Err(error) => {
            let gaps_report = repair(&disk, dir(), &[], RaftIndex(commit_index)).expect("read");
            let starts_before_purge = |gap: &Corruption| gap.from_index < gaps_report.first;
            assert!(
                gaps_report.remaining.iter().any(starts_before_purge),
                "seed {seed}: {error}"
            );
            return false;
        }
    }

    let (log, report) = open(&disk, options);
    // Corruption is tolerated if it affects only purged entries, which are those before `start`.
    let is_clean = report
        .corruptions
        .iter()
        .all(|corruption| corruption.resume_index.0 <= start as u64);
    assert!(
        is_clean && report.missing_tail.is_none(),
        "seed {seed}: {report:?}"
    );

    let retained = read_intact(&log);
    let retained =
        &retained[retained.partition_point(|batch| batch.header.index.0 < start as u64)..];
    let is_in = |whole: &[Batch]| whole[start.min(whole.len())..].starts_with(retained);
    assert!(
        is_in(&local) || is_in(&peer),
        "seed {seed}: a mixture of both"
    );
    assert!(
        (start + retained.len()) as u64 >= divergence,
        "seed {seed}: committed entries are missing"
    );
    true
}

#[test]
fn corruption_of_any_kind_is_repaired_from_a_peer() {
    let repaired = (0..300).filter(|seed| check(*seed, false)).count();
    assert!(repaired > 260, "{repaired}");
}

#[test]
fn corruption_is_repaired_despite_crashes_during_the_repair() {
    let repaired = (0..60).filter(|seed| check(*seed, true)).count();
    assert!(repaired > 50, "{repaired}");
}
