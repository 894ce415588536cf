//! Tests a log that begins a new segment on request, and that then ends with an empty one.

use std::sync::Arc;

use aklight_common::clock::ManualClock;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::disk::replace_file;
use aklight_log::{
    Fsync, Log, LogOptions, LogPosition, MemoryDisk, OpenedDrivenLog, advance_start, repair, verify,
};

use crate::support::*;

/// The segment that a roll begins after the entries of `append_ten`.
const ROLLED_SEGMENT: &str = "00000000000000000020-00000000000000000010.log";

fn append_ten(log: &Log) {
    append(log, (0..10).map(|index| records(index, 1, 2, 20)).collect()).expect("appended");
}

/// Checks that a log ends after the entries of `append_ten`, and can be continued.
#[track_caller]
fn check_continues(disk: &MemoryDisk, context: &str) {
    assert_eq!(
        verify(disk, dir()).expect("checked").problems,
        [],
        "{context}"
    );
    assert_eq!(
        repair(disk, dir(), &[], RaftIndex(0))
            .expect("scanned")
            .remaining,
        [],
        "{context}"
    );

    let log = open_clean(disk, small_segments());
    let bounds = log.bounds();
    let end = (Some((Term(1), RaftIndex(9))), Offset(20));
    assert_eq!((bounds.last, bounds.end_offset), end, "{context}");

    append(&log, vec![records(10, 1, 2, 20)]).expect("appended");
    log.close();
    let read = read_intact(&open_clean(disk, small_segments()));
    assert_eq!(read.len() as u64, 11 - bounds.first.0, "{context}");
}

#[test]
fn a_roll_and_a_purge_in_any_order_empty_the_log() {
    for purges_first in [false, true] {
        let (disk, log) = new_log(small_segments());
        log.roll().expect("there is nothing to do");
        assert_eq!(segment_paths(&disk), [dir().join(SEGMENT)]);
        append_ten(&log);
        assert!((1..10).contains(&log.open_segment_start().0));

        if purges_first {
            purge(&log, 9).expect("purged");
        }
        log.roll().expect("rolled");
        log.roll().expect("there is nothing to do");
        purge(&log, 9).expect("purged");
        assert_eq!(segment_paths(&disk), [dir().join(ROLLED_SEGMENT)]);
        assert_eq!(
            (log.bounds().bytes, log.open_segment_start()),
            (0, RaftIndex(10))
        );

        log.close();
        assert!(log.roll().is_err(), "the log is closed");
        check_continues(&disk, "emptied");
    }
}

#[test]
fn a_driven_log_rolls_after_its_queued_appends() {
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1);
    let wake = Arc::new(|| {});
    let OpenedDrivenLog {
        log,
        driver: _driver,
        ..
    } = Log::open_driven(disk.shared(), dir(), small_opts(), clock, wake).expect("opens");
    let batches = (0..10).map(|index| records(index, 1, 2, 20)).collect();
    log.append(batches, Box::new(drop)).expect("accepted");
    log.roll().expect("rolled");
    assert_eq!(
        segment_paths(&disk),
        [SEGMENT, ROLLED_SEGMENT].map(|name| dir().join(name))
    );
    check_continues(&disk.crash(0), "driven");
}

#[test]
fn a_power_loss_at_any_step_of_a_roll_and_a_purge_loses_nothing() {
    for fsync in [Fsync::Always, Fsync::Never] {
        for step in 0.. {
            let (disk, log) = new_log(LogOptions {
                fsync,
                ..small_segments()
            });
            append_ten(&log);
            log.save_checkpoint(RaftIndex(0), Vec::new())
                .expect("synced");
            disk.stop_after(step);

            let is_rolled = log.roll().is_ok();
            let is_purged = is_rolled && purge(&log, 9).is_ok();
            for seed in 0..20 {
                let after = disk.crash(seed);
                let context = format!("step {step}, seed {seed}");
                let paths = segment_paths(&after);
                assert!(
                    !is_rolled || paths.contains(&dir().join(ROLLED_SEGMENT)),
                    "{context}"
                );
                assert!(!is_purged || paths.len() == 1, "{context}");
                check_continues(&after, &context);
            }

            if is_purged {
                assert!(step > 8, "{step}");
                break;
            }
        }
    }
}

#[test]
fn entries_lost_before_an_empty_segment_are_found_without_the_hint() {
    let (disk, log) = new_log(small_opts());
    append_ten(&log);
    log.roll().expect("rolled");
    let entries = read_intact(&log);
    log.close();
    disk.truncate(&dir().join(SEGMENT), 300);
    corrupt_both_slots(&disk, "committed");

    let gaps = repair(&disk, dir(), &[], RaftIndex(0)).expect("scanned");
    let ends: Vec<_> = gaps
        .remaining
        .iter()
        .map(|gap| (gap.resume_index, gap.resume))
        .collect();
    assert_eq!(ends, [(RaftIndex(10), Offset(20))]);
    repair(&disk, dir(), &runs_for(&gaps, &entries), RaftIndex(0)).expect("repaired");
    check_continues(&disk, "repaired");
}

#[test]
fn a_new_segment_size_applies_to_later_appends() {
    let (disk, log) = new_log(small_opts());
    append_ten(&log);
    log.set_segment_bytes(1);
    append(&log, (10..13).map(|index| blank(index, 1)).collect()).expect("appended");
    assert_eq!(
        (segment_paths(&disk).len(), log.open_segment_start()),
        (4, RaftIndex(12))
    );
}

#[test]
fn advancing_to_the_purge_mark_replaces_only_the_checkpoint_and_keeps_the_callers_files() {
    let (disk, log) = new_log(small_opts());
    append_ten(&log);
    log.roll().expect("rolled");
    purge(&log, 9).expect("purged");
    append(&log, vec![records(10, 1, 2, 20)]).expect("appended");
    for name in ["00000000000000000000.base", "00000000000000000000.partial"] {
        replace_file(&**log.disk(), log.dir(), name, &[b"data"]).expect("written");
    }

    log.close();
    let before = disk.files();
    let purged = LogPosition {
        term: Term(1),
        index: RaftIndex(9),
        end_offset: Offset(20),
    };
    advance_start(&disk, dir(), purged, b"state").expect("advanced");
    assert_eq!(
        repair(&disk, dir(), &[], RaftIndex(0))
            .expect("scanned")
            .remaining,
        []
    );
    assert_eq!(verify(&disk, dir()).expect("checked").problems, []);

    let log = open_clean(&disk, small_opts());
    assert_eq!(
        log.read_checkpoint().expect("read"),
        Some((purged.index, b"state".to_vec()))
    );
    assert_eq!(read_intact(&log).len(), 1);

    let mut after = disk.files();
    after.retain(|(path, _)| !path.ends_with("checkpoint"));
    assert_eq!(after, before);
}
