//! Tests how lost entries are restored from a replica. Entries that do not match are refused with a reason. After a
//! crash, each gap is either unchanged or filled.

use std::assert_matches;
use std::io;
use std::path::PathBuf;

use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{
    Batch, Corruption, HEADER_BYTES, Log, LogOptions, LogPosition, MemoryDisk, MissingTail,
    RepairError, RepairReport, advance_start, repair, verify,
};

use crate::support::*;

/// Returns `count` batches in rising terms, six in each term. Most have 2 records, and some are blank. About six
/// batches fit into a segment.
fn batches(count: u64) -> Vec<Batch> {
    let batch = |n: u64| match n % 7 {
        4 | 5 => blank(n, 1 + n / 6),
        _ => records(n, 1 + n / 6, 2, 20),
    };
    (0..count).map(batch).collect()
}

/// Returns a disk that holds a log of twenty batches, and also returns those batches. Each batch was
/// acknowledged separately, and the log was closed properly.
fn filled_log() -> (MemoryDisk, Vec<Batch>) {
    build_log(&small_segments(), &batches(20))
}

fn quarantined(disk: &MemoryDisk) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let files = disk.files().into_iter().map(|(path, _)| path);
    let quarantined = files.filter(|path| path.to_string_lossy().contains(".damaged-"));
    quarantined
        .map(|path| (path.clone(), disk.contents(&path)))
        .collect()
}

/// Repairs the log with `runs`, which are lists of consecutive entries from another replica of the log. No entry of the
/// corrupt log is treated as committed, so the repair may replace any of them.
fn repair_with(disk: &MemoryDisk, runs: &[Vec<Batch>]) -> Result<RepairReport, RepairError> {
    repair(disk, dir(), runs, RaftIndex(0))
}

/// Reads the whole log, and returns a report of its missing entries.
fn scan_gaps(disk: &MemoryDisk) -> RepairReport {
    repair_with(disk, &[]).expect("scanned")
}

/// Opens a log that must not lack any entry.
#[track_caller]
fn open_complete(disk: &MemoryDisk, context: &str) -> Log {
    let (log, report) = open(disk, small_segments());
    assert!(
        report.is_clean() && report.missing_tail.is_none(),
        "{context}: {report:?}"
    );
    log
}

/// Opens a repaired log. Checks that it holds the batches in `healthy`, and that more can be
/// appended.
fn check_intact(disk: &MemoryDisk, healthy: &[Batch], context: &str) {
    for round in 0..2 {
        let (log, report) = open(disk, small_segments());
        let is_complete = report.is_clean() && report.missing_tail.is_none();
        assert!(
            is_complete && report.torn.is_none(),
            "{context}, {round}: {report:?}"
        );
        assert_eq!(read_intact(&log), healthy, "{context}");

        let last = healthy[healthy.len() - 1].header;
        let bounds = log.bounds();
        assert_eq!(bounds.last, Some((last.term, last.index)), "{context}");
        assert_eq!(bounds.end_offset, last.end_offset(), "{context}");

        let counts = log.topic_counts_before(last.index).expect("counted");
        assert_eq!(
            counts.values().sum::<u64>(),
            last.end_offset().0,
            "{context}"
        );
        log.close();
    }

    assert_eq!(scan_gaps(disk), RepairReport::default(), "{context}");
    let disk = disk.kill();
    let (log, _) = open(&disk, small_segments());
    let next = healthy.len() as u64;
    append(
        &log,
        (next..next + 20).map(|n| records(n, 9, 2, 20)).collect(),
    )
    .expect("appended");
    log.close();
    assert_eq!(
        read_intact(&open(&disk, small_segments()).0).len() as u64,
        next + 20,
        "{context}"
    );
}

/// Repairs every corrupt range of a log with entries from `healthy`, and checks the result.
fn repair_and_check(disk: &MemoryDisk, healthy: &[Batch], context: &str) {
    let before = scan_gaps(disk);
    assert!(
        !before.remaining.is_empty(),
        "{context}: there was something to repair"
    );

    let retained = quarantined(disk);
    let repaired = repair_with(disk, &runs_for(&before, healthy)).unwrap_or_else(|error| {
        panic!("{context}: {error} {before:?}");
    });
    let ranges = |gaps: &[Corruption]| -> Vec<_> {
        gaps.iter()
            .map(|gap| (gap.from_index, gap.resume_index, gap.resume))
            .collect()
    };
    assert_eq!(
        ranges(&repaired.repaired),
        ranges(&before.remaining),
        "{context}"
    );
    assert_eq!(repaired.remaining, [], "{context}");
    assert_eq!(repaired.missing_tail, None, "{context}");
    check_intact(disk, healthy, context);
    assert_eq!(quarantined(disk), retained, "{context}: evidence stays");
}

#[test]
fn a_loss_is_reported_even_if_a_power_loss_left_the_hint_stale() {
    for seed in 0..40 {
        let (disk, log) = new_log(small_opts());
        for batch in batches(4) {
            append(&log, vec![batch]).expect("appended");
        }

        // The commit hint is not synced at each acknowledgement, so the crash may leave an older version of it. The log
        // must still notice the loss of its last entry, which the test truncates below.
        let disk = disk.crash(seed);
        let (log, _) = open(&disk, small_opts());
        let retained = read_intact(&log);
        assert_eq!(retained.len(), 4, "seed {seed}: all was acknowledged");

        let disk = disk.kill();
        let upto = retained[..3]
            .iter()
            .map(|b| HEADER_BYTES + b.header.body_len as usize)
            .sum();
        disk.truncate(&segment_paths(&disk)[0], upto);

        let (_, report) = open(&disk, small_opts());
        let lost = report.missing_tail.map(|lost| lost.upto_index);
        assert_eq!(
            lost,
            Some(retained[3].header.index),
            "seed {seed}: {report:?}"
        );
    }
}

#[test]
fn garbage_between_two_entries_is_removed() {
    let (disk, healthy) = filled_log();
    let path = segment_paths(&disk)[0].clone();
    let first = HEADER_BYTES + healthy[0].header.body_len as usize;
    let mut bytes = disk.contents(&path).expect("exists");
    bytes.splice(first..first, *b"nine here");

    let file = disk.shared().open(&path).expect("opened");
    file.write_at(&[io::IoSlice::new(&bytes)], 0)
        .expect("written");

    // The test removes the index file, so that opening the log scans the segment and finds the corruption. The index
    // would claim that the segment is intact.
    disk.shared()
        .remove(&path.with_extension("index"))
        .expect("removed");

    let (log, report) = open(&disk, small_segments());
    assert_eq!(report.corruptions.len(), 1, "{report:?}");
    log.close();
    let done = repair_with(&disk, &[]).expect("repaired");
    assert_eq!(
        (done.repaired.len(), done.remaining.len()),
        (1, 0),
        "{done:?}"
    );
    check_intact(&disk, &healthy, "without the bytes");
}

#[test]
fn flipped_bits_anywhere_are_repaired() {
    let (disk, healthy) = filled_log();
    let mut repaired = 0;
    for (number, path) in segment_paths(&disk).iter().enumerate() {
        for byte in (0..disk.contents(path).expect("exists").len()).step_by(19) {
            let corrupted = disk.kill();
            corrupted.flip_bit(path, byte * 8 + byte % 8);
            if !scan_gaps(&corrupted).remaining.is_empty() {
                repair_and_check(
                    &corrupted,
                    &healthy,
                    &format!("segment {number}, byte {byte}"),
                );
                repaired += 1;
            }
        }
    }
    assert!(repaired > 50, "{repaired}");
}

#[test]
fn many_gaps_are_repaired_at_once_or_one_by_one() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    for path in &paths {
        disk.flip_bit(path, 8 * 180);
        disk.flip_bit(path, 8 * 500);
    }

    remove_file(&disk, &paths[1]);
    let before = scan_gaps(&disk);
    assert!(before.remaining.len() >= 5, "{before:?}");
    repair_and_check(&disk.kill(), &healthy, "at once");
    for (done, gap) in before.remaining.iter().enumerate() {
        let report = repair_with(&disk, &[run_for(gap, &healthy)]).expect("repaired");
        assert_eq!(report.repaired, std::slice::from_ref(gap));
        assert_eq!(
            report.remaining.len(),
            before.remaining.len() - done - 1,
            "{report:?}"
        );
    }
    check_intact(&disk, &healthy, "one by one");
}

#[test]
fn missing_and_truncated_segments_are_repaired_at_any_position() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    assert!(paths.len() >= 4);
    for first in 0..paths.len() {
        for last in first..paths.len() {
            let corrupted = disk.kill();
            for path in &paths[first..=last] {
                remove_file(&corrupted, path);
            }
            repair_and_check(
                &corrupted,
                &healthy,
                &format!("without segments {first} to {last}"),
            );
        }

        let size = disk.contents(&paths[first]).expect("exists").len();
        for kept_bytes in (0..size).step_by(61) {
            let corrupted = disk.kill();
            corrupted.truncate(&paths[first], kept_bytes);
            if !scan_gaps(&corrupted).remaining.is_empty() {
                repair_and_check(
                    &corrupted,
                    &healthy,
                    &format!("segment {first} cut at {kept_bytes}"),
                );
            }
        }
    }
}

#[test]
fn a_purged_log_is_repaired_after_the_purge_mark() {
    let (disk, healthy) = filled_log();
    let (log, _) = open(&disk, small_segments());
    purge(&log, 7).expect("purged");
    log.close();
    let retained = &healthy[8..];
    let paths = segment_paths(&disk);
    for first in 0..paths.len() {
        let corrupted = disk.kill();
        for path in &paths[first..] {
            remove_file(&corrupted, path);
        }
        let before = scan_gaps(&corrupted);
        let repaired = repair_with(&corrupted, &runs_for(&before, &healthy)).expect("repaired");
        assert!(repaired.remaining.is_empty(), "{repaired:?}");
        let log = open_complete(&corrupted, &first.to_string());
        assert_eq!(read_intact(&log), retained, "{first}");
        assert_eq!(log.bounds().start_offset, retained[0].header.base_offset);
    }
}

#[test]
fn a_lost_acknowledged_tail_is_reported_and_repaired() {
    let (disk, healthy) = filled_log();
    let path = segment_paths(&disk).pop().expect("some");
    let size = disk.contents(&path).expect("exists").len();
    let mut missing_tails = 0;
    for kept_bytes in 0..size {
        let corrupted = disk.kill();
        corrupted.truncate(&path, kept_bytes);
        for round in 0..2 {
            let (log, report) = open(&corrupted, small_segments());
            let (read, _) = read_all(&log);
            let expected = (read.len() < healthy.len()).then_some(MissingTail {
                from_index: RaftIndex(read.len() as u64),
                upto_index: RaftIndex(19),
                term: Term(4),
            });
            assert_eq!(
                report.missing_tail, expected,
                "cut at {kept_bytes}, round {round}"
            );

            // The log's bounds still end at the last acknowledged entry, although that entry may be lost. This matters
            // because Raft compares the last entries of logs when it votes.
            assert_eq!(log.bounds().last, Some((Term(4), RaftIndex(19))));
            missing_tails += usize::from(expected.is_some());
        }

        if !scan_gaps(&corrupted).remaining.is_empty() {
            repair_and_check(&corrupted, &healthy, &format!("cut at {kept_bytes}"));
        }
    }
    assert!(missing_tails > 100, "{missing_tails}");
}

#[test]
fn the_evidence_of_a_lost_tail_survives_a_power_loss() {
    let (disk, log) = new_log(small_segments());
    for batch in batches(20) {
        append(&log, vec![batch]).expect("appended");
    }
    let healthy = read_intact(&log);
    let paths = segment_paths(&disk);
    let [.., before, last] = &paths[..] else {
        panic!("too few: {paths:?}")
    };

    let mut old_states = 0;
    let mut total = 0;
    for (path, kept_bytes) in [(last, 0), (last, 90), (before, 280), (before, 0)] {
        // Kill the process and truncate the end of the log. The only proof of this loss is the commit hint, which is
        // not synced yet. `Log::open` must sync it, so that the proof survives a power loss.
        let start = disk.kill();
        start.truncate(path, kept_bytes);
        if path == before {
            remove_file(&start, last);
        }

        let lost = scan_gaps(&start.kill()).missing_tail;
        assert_eq!(lost.map(|lost| lost.upto_index), Some(RaftIndex(19)));
        for step in 0.. {
            let trial = start.kill();
            trial.stop_after(step);
            let opened = try_open(&trial, small_segments());
            for seed in 0..12 {
                let context = format!("{kept_bytes} bytes left, step {step}, seed {seed}");
                let after = trial.crash(seed);
                let found = scan_gaps(&after).missing_tail;
                if opened.is_ok() {
                    assert_eq!(found, lost, "{context}");
                }

                // After a crash during `Log::open`, the commit hint may be stale and name an earlier entry. The log can
                // still be repaired up to that entry.
                let Some(found) = found else { continue };
                repair_and_check(&after, &healthy[..=found.upto_index.0 as usize], &context);
                old_states += usize::from(Some(found) != lost);
                total += 1;
            }

            if opened.is_ok() {
                break;
            }
        }
    }
    assert!(old_states > 5 && total > 400, "{old_states} of {total}");
}

#[test]
fn the_evidence_of_corruption_in_the_middle_survives_a_power_loss() {
    let (disk, log) = new_log(LogOptions {
        preallocate_bytes: 0,
        ..small_opts()
    });
    append(&log, vec![records(0, 1, 1, 50)]).expect("appended");

    // Normally the header of a later batch proves that an earlier batch was synced. These five batches are deliberately
    // written together, so that no header proves it for any of them. Corruption of one of them must still be reported,
    // even after a power loss.
    append(&log, (1..6).map(|n| records(n, 1, 1, 50)).collect()).expect("appended");
    let healthy = read_intact(&log);
    let start = disk.kill();
    let path = &segment_paths(&start)[0];
    let bytes: u64 = healthy[..2]
        .iter()
        .map(|batch| batch.header.stored_len())
        .sum();
    start.flip_bit(path, (bytes as usize + HEADER_BYTES) * 8);

    let (_log, report) = open(&start, small_opts());
    assert_eq!(report.corruptions.len(), 1, "{report:?}");
    for seed in 0..64 {
        let after = start.crash(seed);
        let (log, report) = open(&after, small_opts());
        assert_eq!(report.corruptions.len(), 1, "seed {seed}");
        assert_eq!(
            log.bounds().last,
            Some((Term(1), RaftIndex(5))),
            "seed {seed}"
        );
        log.close();
        repair_and_check(&after, &healthy, &format!("seed {seed}"));
    }
}

#[test]
fn lost_blank_entries_are_reported_even_if_the_log_is_empty() {
    let (disk, log) = new_log(small_segments());
    append(&log, (0..3).map(|n| blank(n, 1)).collect()).expect("appended");
    let healthy = read_intact(&log);
    log.close();
    disk.truncate(&segment_paths(&disk)[0], 0);

    let lost = MissingTail {
        from_index: RaftIndex(0),
        upto_index: RaftIndex(2),
        term: Term(1),
    };
    for round in 0..2 {
        let (log, report) = open(&disk, small_segments());
        assert_eq!(report.missing_tail, Some(lost), "round {round}: {report:?}");
        log.close();
    }

    let appended_to = disk.kill();
    repair_and_check(&disk, &healthy, "all is missing");
    // The first entries must still be reported as missing after a later entry is appended.
    let (log, _) = open(&appended_to, small_segments());
    append(&log, vec![blank(3, 1)]).expect("appended");

    let entries: Vec<_> = healthy.iter().cloned().chain(read_all(&log).0).collect();
    log.close();
    let (log, report) = open(&appended_to, small_segments());
    assert_eq!(report.corruptions.len(), 1, "{report:?}");

    log.close();
    let problems = verify(&appended_to, dir()).expect("read").problems;
    assert!(!problems.is_empty());
    repair_and_check(&appended_to, &entries, "the first are missing");
}

#[test]
fn lost_blank_entries_are_reported_if_their_segment_is_missing() {
    let options = LogOptions {
        segment_bytes: 200,
        ..small_segments()
    };
    let blanks: Vec<_> = (0..8).map(|n| blank(n, 1)).collect();
    let (disk, healthy) = build_log(&options, &blanks);
    let paths = segment_paths(&disk);
    let first = paths.iter().find(|path| path.ends_with(SEGMENT));
    remove_file(&disk, first.expect("exists"));
    assert!(!verify(&disk, dir()).expect("read").problems.is_empty());

    let (log, report) = open(&disk, options);
    assert_eq!(report.corruptions.len(), 1, "{report:?}");
    log.close();
    repair_and_check(&disk, &healthy, "the first segment is missing");
}

/// Returns the entries of the healthy log before `from`, followed by `count` entries of a later
/// term. This is the log after a new leader has replaced the remaining entries.
fn replaced_from(healthy: &[Batch], from: u64, count: u64, term: u64) -> Vec<Batch> {
    let (_, log) = new_log(small_segments());
    let retained = batches(20).into_iter().take(from as usize);
    let new = (from..from + count).map(|n| records(n, term, 1, 10));
    append(&log, retained.chain(new).collect()).expect("appended");
    let stored = read_intact(&log);
    assert_eq!(stored[..from as usize], healthy[..from as usize]);
    stored
}

#[test]
fn a_lost_tail_is_repaired_with_the_entries_of_a_later_leader() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    remove_file(&disk, &paths[paths.len() - 1]);
    disk.truncate(&paths[paths.len() - 2], 280);
    let lost = scan_gaps(&disk).missing_tail.expect("lost");
    let from = lost.from_index.0;

    // The repair is given all lost entries except the last. It must fail, because the repaired log would end before the
    // last acknowledged entry. That is allowed only if an entry of a later term shows that a new leader replaced the
    // end of the log.
    let entries = run_for(&scan_gaps(&disk).remaining[0], &healthy);
    let short = repair_with(&disk, &[entries[..entries.len() - 1].to_vec()]);
    assert_matches!(short, Err(RepairError::TooFewEntries { lost: l, .. }) if l == lost);

    for (count, term) in [(1, 5), (2, 5), (9, 5), (30, 7)] {
        let replaced = replaced_from(&healthy, from, count, term);
        let disk = disk.kill();
        let report =
            repair_with(&disk, &[replaced[from as usize - 1..].to_vec()]).expect("repaired");
        assert!(report.remaining.is_empty() && report.missing_tail.is_none());

        let context = format!("{count} of term {term}");
        check_intact(&disk, &replaced, &context);
        // After the repair, the log's new last entry must count as the last acknowledged entry. To check this, empty
        // the last segment, and see up to which entry the log reports a loss.
        disk.truncate(&segment_paths(&disk).pop().expect("some"), 0);

        let lost = scan_gaps(&disk).missing_tail.expect("lost again");
        assert_eq!(
            (lost.upto_index.0, lost.term.0),
            (from + count - 1, term),
            "{context}"
        );
    }
}

#[test]
fn a_crash_while_the_end_is_replaced_leaves_it_lost_or_replaced() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    remove_file(&disk, &paths[paths.len() - 1]);
    disk.truncate(&paths[paths.len() - 2], 280);
    let lost = scan_gaps(&disk).missing_tail.expect("lost");
    let from = lost.from_index.0;
    let replaced = replaced_from(&healthy, from, 1, 5);
    let start = disk.crash(0);
    let mut old_states = 0;
    let mut new_states = 0;
    for step in 0.. {
        let trial = start.kill();
        trial.stop_after(step);
        let result = repair_with(&trial, &[replaced[from as usize - 1..].to_vec()]);
        for seed in 0..8 {
            let after = if seed == 0 {
                trial.kill()
            } else {
                trial.crash(seed)
            };
            let found = scan_gaps(&after);
            if found.remaining.is_empty() {
                check_intact(&after, &replaced, &format!("step {step}"));
                new_states += 1;
            } else {
                assert_eq!(found.missing_tail, Some(lost), "step {step}: {found:?}");
                old_states += 1;
            }
        }

        if result.is_ok() {
            break;
        }
    }

    assert!(
        old_states > 30 && new_states > 10,
        "{old_states}, {new_states}"
    );
}

#[test]
fn mismatched_entries_are_refused_and_nothing_changes() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    remove_file(&disk, &paths[1]);
    disk.flip_bit(&paths[2], 8 * 200);
    let before = scan_gaps(&disk);
    let first_gap = &before.remaining[0];
    let good = runs_for(&before, &healthy);
    let snapshot = || {
        disk.files()
            .iter()
            .map(|(p, _)| (p.clone(), disk.contents(p)))
            .collect::<Vec<_>>()
    };
    let first = first_gap.from_index.0 as usize;
    let len = (first_gap.resume_index.0 - first_gap.from_index.0) as usize;

    // Returns the entries that fill the gaps, with `change` applied to one entry of the first gap. `pos` is the
    // position of that entry, counted from the beginning of the gap.
    let changed = |pos: usize, change: &dyn Fn(&mut Batch)| {
        let mut supplied = good.clone();
        change(&mut supplied[0][pos + 1]);
        supplied
    };
    let untouched = snapshot();
    let refused = |supplied: Vec<Vec<Batch>>| {
        let error = repair_with(&disk, &supplied).expect_err("refused");
        assert_eq!(snapshot(), untouched, "{error}");
        error
    };
    let others = healthy[..2].to_vec();
    assert_matches!(refused(vec![others]), RepairError::NoGap(RaftIndex(0)));
    assert_matches!(refused(vec![good[0][2..].to_vec()]), RepairError::NoGap(_));
    assert_matches!(
        refused(vec![good[0][1..].to_vec()]),
        RepairError::EntryMismatch { .. }
    );

    let short = good[0][..len].to_vec();
    assert_matches!(refused(vec![short]), RepairError::GapNotFilled { .. });

    let too_long = healthy[first - 1..=first + len + 1].to_vec();
    assert_matches!(refused(vec![too_long]), RepairError::GapNotFilled { .. });

    let mut other = good[0].clone();
    other[0].header.term = Term(0);
    let differs = RaftIndex(first as u64 - 1);
    assert_matches!(refused(vec![other]), RepairError::Diverged(index) if index == differs);

    for (supplied, pos) in [
        (
            changed(0, &|b| {
                b.header.base_offset = Offset(b.header.base_offset.0 + 1)
            }),
            0,
        ),
        (
            changed(1, &|b| {
                b.header.base_offset = Offset(b.header.base_offset.0 - 1)
            }),
            1,
        ),
        (changed(0, &|b| b.header.term = Term(0)), 0),
        (changed(1, &|b| b.header.term = Term(0)), 1),
        (changed(1, &|b| b.header.body_len += 1), 1),
    ] {
        let error = refused(supplied);
        let index = good[0][pos + 1].header.index;
        assert_matches!(&error, RepairError::EntryMismatch { index: i, .. } if *i == index,
            "{error}");
    }

    let (log, _) = open(&disk, small_segments());
    assert_matches!(
        repair_with(&disk, &good),
        Err(RepairError::Open(_)),
        "in use"
    );
    log.close();
    repair_and_check(&disk, &healthy, "after all that");
}

/// Tests the repair of a gap at each position of a log. On the other brokers, a later leader
/// has replaced this log's last entries. The first replaced entry may lie before, inside or after the gap.
#[test]
fn conflicting_entries_around_a_gap_are_removed() {
    let (disk, healthy) = filled_log();
    let mut before = 0;
    let mut after_gap = 0;
    for from in 10..20 {
        let committed = replaced_from(&healthy, from, 30 - from, 5);
        for path in segment_paths(&disk) {
            for byte in (0..disk.contents(&path).expect("exists").len()).step_by(61) {
                let corrupted = disk.kill();
                corrupted.flip_bit(&path, byte * 8);
                let gaps_report = scan_gaps(&corrupted);
                let Some(gap) = gaps_report.remaining.first() else {
                    continue;
                };
                let context = format!("replaced from {from}, gap at {}", gap.from_index);
                let mut overlap = 1;
                let done = loop {
                    let start = gap.from_index.0.saturating_sub(overlap) as usize;
                    let upto = gap.resume_index.0 as usize;
                    match repair_with(&corrupted, &[committed[start..=upto].to_vec()]) {
                        Err(RepairError::Diverged(_)) => overlap *= 2,
                        done => break done.unwrap_or_else(|e| panic!("{context}: {e}")),
                    }
                };

                assert_eq!(
                    (done.remaining, done.missing_tail),
                    (vec![], None),
                    "{context}"
                );

                let log = open_complete(&corrupted, &context);
                let retained = read_intact(&log);
                log.close();
                match done.replaced.map(|index| index.0) {
                    Some(index) => {
                        assert!(index >= from, "{context}: a committed entry is removed");
                        assert_eq!(retained, committed[..retained.len()], "{context}");
                        assert!(retained.len() as u64 >= gap.resume_index.0, "{context}");
                        before += u32::from(index < gap.from_index.0);
                        after_gap += u32::from(index > gap.from_index.0);
                    }
                    // The repair only added the missing entries and replaced none. Either the gap was at the end of the
                    // log, or (next arm) the entries after the gap already matched the other broker's.
                    None if gaps_report.missing_tail.is_some() => {
                        assert!(retained == committed[..retained.len()], "{context}");
                    }
                    None => {
                        assert!(
                            retained == healthy && from > gap.resume_index.0,
                            "{context}"
                        );
                    }
                }
            }
        }
    }
    assert!(before > 20 && after_gap > 20, "{before}, {after_gap}");
}

#[test]
fn conflicting_entries_before_a_lost_tail_are_replaced() {
    let (disk, healthy) = filled_log();
    disk.truncate(segment_paths(&disk).last().expect("some"), 100);
    let lost = scan_gaps(&disk).missing_tail.expect("lost");
    let from = lost.from_index.0 as usize;
    let start = lost.from_index.0 as usize - 8;
    let committed = replaced_from(&healthy, from as u64 - 3, 4, 5);
    let supplied = |start: usize| repair_with(&disk, &[committed[start..].to_vec()]);
    assert_matches!(supplied(from - 1), Err(RepairError::Diverged(_)));

    let known = repair(
        &disk,
        dir(),
        &[committed[start..].to_vec()],
        RaftIndex(from as u64),
    );
    assert_matches!(
        known,
        Err(RepairError::EntryMismatch { .. }),
        "committed entries are kept"
    );
    assert_eq!(
        supplied(start).expect("repaired").replaced,
        Some(RaftIndex(from as u64 - 3))
    );
    check_intact(&disk, &committed, "replaced");
}

#[test]
fn a_crash_while_a_range_is_replaced_leaves_a_repairable_log() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    disk.flip_bit(&paths[1], 8 * 300);
    let gap = scan_gaps(&disk).remaining[0].clone();
    let committed = replaced_from(&healthy, gap.from_index.0 - 2, 20, 5);
    let start = gap.from_index.0 as usize - 4;
    let supplied = |report: &RepairReport| {
        let upto = report.remaining[0].resume_index.0 as usize;
        vec![committed[start..=upto.min(committed.len() - 1)].to_vec()]
    };
    let disk = disk.crash(0);
    let mut retries = 0;
    let mut completed = 0;
    for step in 0.. {
        let trial = disk.kill();
        trial.stop_after(step);
        let result = repair_with(&trial, &supplied(&scan_gaps(&disk)));
        for seed in 0..8 {
            let after = if seed == 0 {
                trial.kill()
            } else {
                trial.crash(seed)
            };
            let mut found = scan_gaps(&after);
            completed += usize::from(found.remaining.is_empty());
            while !found.remaining.is_empty() {
                let done = repair_with(&after, &supplied(&found));
                done.unwrap_or_else(|e| panic!("step {step}, {seed}: {e} {found:?}"));
                found = scan_gaps(&after);
                retries += 1;
            }

            let log = open_complete(&after, &format!("{step}"));
            let retained = read_intact(&log);
            assert_eq!(retained, committed[..retained.len()], "step {step}, {seed}");
            assert!(
                retained.len() as u64 >= gap.resume_index.0,
                "step {step}, {seed}"
            );
            log.close();
        }

        if result.is_ok() {
            break;
        }
    }
    assert!(retries > 50 && completed > 5, "{retries}, {completed}");
}

#[test]
fn a_crash_at_any_step_leaves_each_gap_unchanged_or_repaired() {
    let (disk, healthy) = filled_log();
    let paths = segment_paths(&disk);
    disk.flip_bit(&paths[0], 8 * 300);
    remove_file(&disk, &paths[1]);
    disk.truncate(paths.last().expect("some"), 100);

    let before = scan_gaps(&disk);
    assert_eq!(before.remaining.len(), 3, "{before:?}");
    let supplied = runs_for(&before, &healthy);
    let start = disk.crash(0);
    let mut steps = 0;
    let mut repaired_before_crash = 0;
    for step in 0.. {
        let trial = start.kill();
        trial.stop_after(step);
        let result = repair_with(&trial, &supplied);
        for seed in 0..8 {
            let after = if seed == 0 {
                trial.kill()
            } else {
                trial.crash(seed)
            };
            let found = scan_gaps(&after);
            let is_known = |gap: &&Corruption| {
                let indexes = (gap.from_index, gap.resume_index);
                before
                    .remaining
                    .iter()
                    .any(|b| (b.from_index, b.resume_index) == indexes)
            };
            assert!(
                found.remaining.iter().all(|gap| is_known(&gap)),
                "step {step}: {found:?}"
            );

            let (log, _) = open(&after, small_segments());
            let (read, corruptions) = read_all(&log);
            assert!(
                read.iter().all(|batch| healthy.contains(batch)),
                "step {step}"
            );
            assert_eq!(corruptions.len(), found.remaining.len(), "step {step}");

            log.close();
            repaired_before_crash += usize::from(found.remaining.is_empty() && result.is_err());
            if found.remaining.is_empty() {
                check_intact(&after, &healthy, &format!("step {step}"));
            } else {
                repair_and_check(&after, &healthy, &format!("step {step}, again"));
            }
        }

        if result.is_ok() {
            steps = step;
            break;
        }
    }

    assert!(
        steps > 15 && repaired_before_crash > 0,
        "{steps} steps, {repaired_before_crash}"
    );
}

#[test]
fn corruption_that_a_reader_finds_is_reported_at_the_next_open() {
    let (disk, healthy) = filled_log();
    let path = &segment_paths(&disk)[1];
    disk.flip_bit(path, 8 * 200);
    let (log, report) = open(&disk, small_segments());
    assert!(report.is_clean(), "its index file is used");
    assert_eq!(read_all(&log).1.len(), 1);
    log.close();
    let (log, report) = open(&disk, small_segments());
    assert_eq!(report.corruptions.len(), 1);
    log.close();
    repair_and_check(&disk, &healthy, "found by a reader");
}

#[test]
fn a_second_corruption_at_one_position_gets_its_own_quarantine_file() {
    let (disk, healthy) = filled_log();
    let path = &segment_paths(&disk)[0];
    for (round, bit) in [8 * 200, 8 * 201].into_iter().enumerate() {
        disk.flip_bit(path, bit);
        let gaps_report = scan_gaps(&disk);
        let corrupted = disk.contents(path).expect("exists");
        let gap = &gaps_report.remaining[0];
        let pos = gap.position as usize;
        let len = gap.bytes as usize;
        let copy = disk.contents(&gap.file).expect("quarantined");
        assert_eq!(copy, corrupted[pos..pos + len], "round {round}");
        assert_eq!(quarantined(&disk).len(), round + 1);
        repair_and_check(&disk, &healthy, "again");
    }
}

#[test]
fn a_truncation_is_not_a_loss_after_a_power_loss_at_any_step() {
    for retained in [0_u64, 3, 9, 14, 18] {
        for step in 0.. {
            let (disk, _) = filled_log();
            let (log, _) = open(&disk, small_segments());
            disk.stop_after(step);
            let done = truncate(&log, Some(retained)).is_ok();
            for seed in 0..8 {
                let after = if seed == 0 {
                    disk.kill()
                } else {
                    disk.crash(seed)
                };
                let log = open_complete(&after, &format!("{retained} {step}"));
                let last = log.bounds().last.expect("some").1.0;
                assert!((retained..20).contains(&last), "{retained} {step}");
                assert!(!done || last == retained, "{retained} {step}");

                // New entries are appended in place of the removed ones. A later loss of the new entries must be
                // detected.
                let new = (last + 1..last + 4).map(|n| records(n, 9, 1, 10)).collect();
                append(&log, new).expect("appended");
                log.close();

                let path = segment_paths(&after).pop().expect("some");
                after.truncate(&path, 10);
                let lost = open(&after, small_segments()).1.missing_tail.expect("lost");
                assert_eq!((lost.term, lost.upto_index), (Term(9), RaftIndex(last + 3)));
            }

            log.close();
            if done {
                break;
            }
        }
    }
}

#[test]
fn a_log_on_a_real_disk_is_repaired() {
    let healthy_dir = tempfile::tempdir().expect("one");
    let dir = tempfile::tempdir().expect("two");
    for dir in [&healthy_dir, &dir] {
        let (log, _) = open_real(dir.path(), small_segments());
        append(&log, batches(20)).expect("appended");
        log.close();
    }

    let mut segments: Vec<_> = std::fs::read_dir(dir.path())
        .expect("exists")
        .map(|entry| entry.expect("readable").path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    segments.sort();
    std::fs::remove_file(&segments[1]).expect("removed");

    let last = segments.last().expect("some");
    std::fs::OpenOptions::new()
        .write(true)
        .open(last)
        .expect("exists")
        .set_len(70)
        .expect("cut");

    let (log, report) = open_real(dir.path(), small_segments());
    assert_eq!(report.corruptions.len(), 2);
    assert!(report.missing_tail.is_some());
    log.close();
    let (healthy, _) = open_real(healthy_dir.path(), small_segments());
    let replica = read_intact(&healthy);
    let runs: Vec<_> = report
        .corruptions
        .iter()
        .map(|gap| run_for(gap, &replica))
        .collect();
    let report = repair(&aklight_log::RealDisk, dir.path(), &runs, RaftIndex(0)).expect("repaired");
    assert_eq!((report.repaired.len(), report.remaining.len()), (2, 0));

    let (log, report) = open_real(dir.path(), small_segments());
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(read_intact(&log), read_intact(&healthy));
}

#[test]
fn a_log_adopts_the_purge_mark_of_a_replica_despite_a_crash_at_any_step() {
    let (disk, healthy) = filled_log();
    disk.flip_bit(&segment_paths(&disk)[0], 8 * 300);
    let corrupted = scan_gaps(&disk).remaining[0].from_index.0 as usize;

    // On the other replica, a later leader has replaced this log's last entries and appended further ones.
    let other = replaced_from(&healthy, 17, 9, 5);
    let start = disk.crash(0);
    let mut steps = 0;
    for upto in corrupted..other.len() - 1 {
        let last = other[upto].header;
        let purged = LogPosition {
            term: last.term,
            index: last.index,
            end_offset: last.end_offset(),
        };
        for step in 0.. {
            let trial = start.kill();
            let context = format!("up to {upto}, step {step}");
            trial.stop_after(step);
            let result = advance_start(&trial, dir(), purged, b"state");
            let after = trial.crash(steps);
            steps += 1;
            if scan_gaps(&after).first <= purged.index {
                assert!(
                    result.is_err() && scan_gaps(&after).remaining[0].from_index <= purged.index,
                    "{context}"
                );
                advance_start(&after, dir(), purged, b"state").expect("it is repeated");
            }

            let found = scan_gaps(&after);
            let is_intact = upto > corrupted && upto < 17;
            assert!(
                found.remaining.is_empty() || !is_intact,
                "{context}: {found:?}"
            );

            repair_with(&after, &runs_for(&found, &other[upto + 1..])).expect("the gap is filled");
            assert_eq!(scan_gaps(&after).remaining, [], "{context}: {found:?}");
            let (log, _) = open(&after, small_segments());
            let checkpoint = log.read_checkpoint().expect("it is read");
            assert_eq!(
                checkpoint,
                Some((purged.index, b"state".to_vec())),
                "{context}"
            );

            // The log keeps the entries after the purge mark, unless they conflict with the other replica.
            let retained = read_intact(&log);
            match upto {
                ..17 => assert_eq!(retained, healthy[upto + 1..], "{context}"),
                _ => assert!(other[upto + 1..].starts_with(&retained), "{context}"),
            }

            let next = (upto + 1 + retained.len()) as u64;
            append(&log, vec![records(next, 9, 2, 20)]).expect("appended");
            log.close();
            if result.is_ok() {
                break;
            }
        }
    }
    assert!(steps > 200, "{steps}");
}
