//! Tests a log whose disk fails, or loses or changes data.

use std::assert_matches;
use std::io;

use aklight_common::clock::ManualClock;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, Fsync, Log, LogError, LogHealth, LogOptions, MemoryDisk, OpenError};

use crate::support::*;

/// The name of a segment that begins at offset 0 and at entry 6. A log has such a segment if entries 0 to 5 were purged
/// and none of them held a record.
const SEGMENT_AT_ENTRY_6: &str = "00000000000000000000-00000000000000000006.log";

/// Returns `count` batches. Each has two records, except for one blank entry. About six batches fit into a segment.
fn batches(count: u64) -> Vec<Batch> {
    (0..count)
        .map(|n| {
            if n == 4 {
                blank(n, 1)
            } else {
                records(n, 1, 2, 20)
            }
        })
        .collect()
}

/// Returns a disk that holds a log of twenty batches, and also returns those batches. Each batch was
/// acknowledged separately, and the log was closed properly.
fn filled_log() -> (MemoryDisk, Vec<Batch>) {
    (build_log(&small_segments(), &batches(20)).0, batches(20))
}

fn files_containing(disk: &MemoryDisk, fragment: &str) -> Vec<String> {
    let mut names = disk.shared().list(dir()).expect("listed");
    names.retain(|name| name.contains(fragment));
    names
}

#[test]
fn after_a_failed_write_or_sync_the_log_is_read_only() {
    for kind in ["write", "sync"] {
        let (disk, log) = new_log(small_opts());
        append(&log, vec![records(0, 1, 1, 10)]).expect("appended");
        disk.fail(kind, SEGMENT, 0, io::ErrorKind::Other);
        assert!(append(&log, vec![records(1, 1, 1, 10)]).is_err(), "{kind}");

        let refused = log.append(
            vec![records(2, 1, 1, 10)],
            Box::new(|_| panic!("not called")),
        );
        assert_matches!(refused, Err(LogError::Failed(_)), "{kind}");
        assert_matches!(log.health(), LogHealth::Failed(reason) if reason.contains("append"));
        assert!(wait(|done| log.save_vote(vec![1], done)).is_err());
        assert!(truncate(&log, Some(0)).is_err());
        assert!(
            log.wait_flushed(RaftIndex(1), TIMEOUT).is_err(),
            "it does not wait forever"
        );
        assert_eq!(log.bounds().flushed, Some(RaftIndex(0)));
        assert_eq!(
            log.read_offsets(Offset(0), Offset(1), 1)
                .expect("readable")
                .len(),
            1
        );

        log.close();
        let (log, _) = open(&disk.crash(3), small_opts());
        assert_eq!(log.health(), LogHealth::Writable);
        assert!(is_same(&read_intact(&log)[0], &records(0, 1, 1, 10)));
    }
}

/// After a failed sync, the page cache still shows a batch that the disk does not have.
#[test]
fn a_log_that_is_reopened_after_a_failed_sync_leaves_no_gap_before_later_batches() {
    let (disk, log) = new_log(small_opts());
    append(&log, vec![records(0, 1, 1, 10)]).expect("appended");
    disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
    assert!(append(&log, vec![records(1, 1, 1, 10)]).is_err());

    log.close();
    let (log, _) = open(&disk, small_opts());
    append(&log, vec![records(2, 1, 1, 10)]).expect("appended");
    for seed in 0..16 {
        let (log, report) = open(&disk.crash(seed), small_opts());
        assert!(report.corruptions.is_empty(), "seed {seed}: {report:?}");
        assert_eq!(read_intact(&log).len(), 3, "seed {seed}");
    }
}

#[test]
fn every_queued_append_gets_the_error() {
    let (disk, log) = new_log(small_opts());
    disk.block_syncs();
    let (sender, results) = crossbeam_channel::unbounded();
    for index in 0..10 {
        let sender = sender.clone();
        let done = Box::new(move |result: io::Result<()>| {
            sender.send(result.is_err()).expect("the test waits");
        });
        log.append(vec![records(index, 1, 1, 10)], done)
            .expect("accepted");
        if index == 0 {
            disk.wait_for_blocked_sync();
        }
    }

    disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
    disk.unblock_syncs();
    for _ in 0..10 {
        assert_eq!(results.recv_timeout(TIMEOUT), Ok(true));
    }
}

#[test]
fn short_writes_are_continued() {
    for bytes_max in [1, 7, 63, 64, 65] {
        let disk = MemoryDisk::new();
        disk.shorten_writes(bytes_max);
        let (log, _) = open(&disk, small_segments());
        let batches = batches(20);
        append(&log, batches.clone()).expect("appended");
        log.close();

        let (log, report) = open(&disk, small_segments());
        assert!(report.is_clean() && report.torn.is_none());
        assert!(
            read_intact(&log)
                .iter()
                .zip(&batches)
                .all(|(read, new)| is_same(read, new))
        );
    }
}

#[test]
fn a_failed_preallocation_is_not_fatal() {
    for error in [io::ErrorKind::Unsupported, io::ErrorKind::StorageFull] {
        let (disk, log) = new_log(small_opts());
        disk.fail("reserve", SEGMENT, 0, error);
        append(&log, vec![records(0, 1, 1, 10)]).expect("appended");
        append(&log, vec![records(1, 1, 1, 10)]).expect("appended");
        log.close();
        assert_eq!(read_intact(&open(&disk, small_opts()).0).len(), 2);
    }
}

#[test]
fn a_full_disk_refuses_appends_until_there_is_space_again() {
    let (disk, log) = new_log(LogOptions {
        reserve_bytes: 100,
        ..small_opts()
    });

    // The log is empty, but its metadata files (such as the vote) take about 12 KiB. The disk gets 1500 bytes more than
    // that, which is enough for a few batches.
    let used = used_bytes(&disk);
    disk.set_capacity(used + 1500);
    let mut index = 0;
    while append(&log, vec![records(index, 1, 1, 200)]).is_ok() {
        index += 1;
    }

    assert!(index >= 3, "appends succeed while they fit: {index}");
    assert!(log.check_space(1000).is_err());
    drop(log);
    disk.set_capacity(used + 100_000);
    let log = open_clean(&disk, small_opts());
    let retained = read_intact(&log).len() as u64;
    assert!(retained >= index);
    append(&log, vec![records(retained, 1, 1, 200)]).expect("appended");
}

/// Finds the batch that contains the given byte of a segment. Returns its index in `batches`, or `None`
/// if the byte is in preallocated space.
fn batch_at_byte(
    disk: &MemoryDisk,
    segment: usize,
    byte: usize,
    batches: &[Batch],
) -> Option<usize> {
    let mut position = 0;
    for (number, path) in segment_paths(disk).iter().enumerate() {
        let content = disk.contents(path).expect("exists");
        let mut start = 0;
        while start < content.len() && content[start] != 0 {
            let end = start + aklight_log::HEADER_BYTES + batches[position].body.len();
            if number == segment && (start..end).contains(&byte) {
                return Some(position);
            }
            position += 1;
            start = end;
        }
    }
    None
}

fn offsets_of(batches: &[Batch], position: usize) -> (Offset, Offset) {
    let records = |upto: usize| {
        batches[..upto]
            .iter()
            .map(|b| u64::from(b.header.records))
            .sum()
    };
    (Offset(records(position)), Offset(records(position + 1)))
}

/// Opens the corrupt log. Checks that all batches but `lost` can be read, and that no offset is
/// used again.
fn check_all_but(disk: &MemoryDisk, batches: &[Batch], lost: Option<usize>, context: &str) {
    for round in 0..2 {
        let (log, report) = open(disk, small_segments());
        let (read, corruptions) = read_all(&log);
        let expected: Vec<_> = batches
            .iter()
            .enumerate()
            .filter(|(position, _)| Some(*position) != lost)
            .collect();
        let details = format!("{context}, round {round}: {report:?} {corruptions:?}");
        assert_eq!(read.len(), expected.len(), "{details}");

        for (read, (position, new)) in read.iter().zip(expected) {
            assert!(is_same(read, new), "{context}");
            assert_eq!(
                read.header.base_offset,
                offsets_of(batches, position).0,
                "{context}"
            );
        }

        let expected: Vec<_> = lost
            .map(|position| offsets_of(batches, position))
            .into_iter()
            .collect();
        assert_eq!(corruptions, expected, "{context}, round {round}");

        let bounds = log.bounds();
        let end = offsets_of(batches, batches.len() - 1).1;
        assert_eq!(
            bounds.end_offset, end,
            "{context}: no offset is assigned twice"
        );
        assert_eq!(
            bounds.last.map(|last| last.1),
            Some(batches[batches.len() - 1].header.index)
        );

        if let Some(position) = lost {
            let (from, resume) = offsets_of(batches, position);
            if from < resume {
                let next_offset = log.next_with_topics(from, end, &|_| false);
                assert_eq!(next_offset, from, "{context}: corruption is never skipped");
            }
            assert!(
                !files_containing(disk, ".damaged-").is_empty(),
                "{context}: quarantined"
            );
        }
        log.close();
    }

    let (log, _) = open(disk, small_segments());
    let next = batches.len() as u64;
    append(&log, vec![records(next, 1, 2, 20)]).expect("the log continues");
    let read = log
        .read_indexes(RaftIndex(next), RaftIndex(next + 1), 1)
        .expect("read");
    assert_eq!(
        read[0].header.base_offset,
        offsets_of(batches, batches.len() - 1).1
    );
}

#[test]
fn a_flipped_bit_anywhere_loses_only_its_batch_and_is_reported() {
    let (disk, batches) = filled_log();
    let paths = segment_paths(&disk);
    assert!(paths.len() >= 3);
    for (number, path) in paths.iter().enumerate() {
        let size = disk.contents(path).expect("exists").len();
        for byte in 0..size {
            let lost = batch_at_byte(&disk, number, byte, &batches);
            let corrupted = disk.kill();
            corrupted.flip_bit(path, byte * 8 + byte % 8);
            check_all_but(
                &corrupted,
                &batches,
                lost,
                &format!("segment {number}, byte {byte}"),
            );
        }
    }
}

#[test]
fn without_an_index_file_corruption_is_found_on_open() {
    let (disk, batches) = filled_log();
    let paths = segment_paths(&disk);
    for (number, path) in paths.iter().enumerate() {
        for byte in (0..disk.contents(path).expect("exists").len()).step_by(13) {
            let lost = batch_at_byte(&disk, number, byte, &batches);
            let corrupted = disk.kill();
            for index_file in files_containing(&corrupted, ".index") {
                corrupted
                    .shared()
                    .remove(&dir().join(index_file))
                    .expect("removed");
            }

            corrupted.flip_bit(path, byte * 8);
            let again = corrupted.kill();
            let (_, report) = open(&corrupted, small_segments());
            assert_eq!(
                report.corruptions.len(),
                usize::from(lost.is_some()),
                "{report:?}"
            );
            assert_eq!(report.indexes_rebuilt.len(), paths.len() - 1);

            check_all_but(
                &again,
                &batches,
                lost,
                &format!("segment {number}, byte {byte}"),
            );
        }
    }
}

#[test]
fn a_corrupt_index_file_is_rebuilt() {
    let (disk, batches) = filled_log();
    for index_file in files_containing(&disk, ".index") {
        let path = dir().join(&index_file);
        for bit in (0..disk.contents(&path).expect("exists").len() * 8).step_by(37) {
            let corrupted = disk.kill();
            corrupted.flip_bit(&path, bit);
            let (log, report) = open(&corrupted, small_segments());
            assert_eq!(report.indexes_rebuilt.len(), 1, "{index_file}, bit {bit}");
            assert!(report.is_clean() && read_intact(&log).len() == batches.len());
        }
    }
}

#[test]
fn a_lost_acknowledged_tail_is_reported_and_its_offsets_are_not_reused() {
    let (disk, batches) = filled_log();
    let paths = segment_paths(&disk);
    let last = paths.last().expect("some");
    let size = disk.contents(last).expect("exists").len();
    for len in 0..size {
        let corrupted = disk.kill();
        corrupted.truncate(last, len);
        let (log, report) = open(&corrupted, small_segments());
        let (read, corruptions) = read_all(&log);
        let lost = read.len() < batches.len();
        assert_eq!(
            report.corruptions.len(),
            usize::from(lost),
            "cut at {len}: {report:?}"
        );
        assert_eq!(corruptions.len(), usize::from(lost), "cut at {len}");
        assert_eq!(log.bounds().end_offset, Offset(38), "cut at {len}");
        assert!(report.torn.is_none());

        append(&log, vec![records(20, 1, 2, 20)]).expect("the log continues");
        log.close();
        let (log, _) = open(&corrupted, small_segments());
        assert_eq!(log.bounds().end_offset, Offset(40), "cut at {len}");
        assert_eq!(read_all(&log).0.len(), read.len() + 1, "cut at {len}");
    }
}

#[test]
fn a_missing_segment_is_reported_and_skipped() {
    let (disk, batches) = filled_log();
    let paths = segment_paths(&disk);
    for (removed, path) in paths.iter().enumerate() {
        let corrupted = disk.kill();
        corrupted.shared().remove(path).expect("removed");
        let (log, report) = open(&corrupted, small_segments());
        assert_eq!(
            report.corruptions.len(),
            1,
            "without segment {removed}: {report:?}"
        );
        assert!(report.corruptions[0].from < report.corruptions[0].resume);

        let bounds = log.bounds();
        // The log was never purged, so it begins at offset 0, unless its first segment is the missing one.
        let start = if removed == 0 {
            report.corruptions[0].resume
        } else {
            Offset(0)
        };
        assert_eq!(
            (bounds.start_offset, bounds.end_offset),
            (start, Offset(38))
        );

        if removed > 0 {
            let (read, corruptions) = read_all(&log);
            assert_eq!(
                corruptions,
                [(report.corruptions[0].from, report.corruptions[0].resume)]
            );
            assert!(read.len() < batches.len());
        }

        append(&log, vec![records(20, 1, 2, 20)]).expect("the log continues");
        let lost = &report.corruptions[0];
        let last_range = || {
            log.last_corruption()
                .map(|corruption| (corruption.from, corruption.resume))
        };
        assert_eq!(
            last_range(),
            Some((lost.from, lost.resume)),
            "without segment {removed}"
        );

        if removed > 0 {
            // The log still reports the corruption after the entries before it are purged.
            purge(&log, lost.from_index.0 - 1).expect("purged");
            assert_eq!(
                last_range(),
                Some((lost.from, lost.resume)),
                "without segment {removed}"
            );
        }
        purge(&log, 20).expect("purged");
        assert_eq!(last_range(), None, "without segment {removed}");
    }
}

#[test]
fn a_log_that_lost_all_segments_continues_after_them() {
    let (disk, _) = filled_log();
    for path in segment_paths(&disk) {
        disk.shared().remove(&path).expect("removed");
    }
    let (log, report) = open(&disk, small_opts());
    assert_eq!(
        (report.corruptions[0].from, report.corruptions[0].resume),
        (Offset(0), Offset(38))
    );

    append(&log, vec![records(20, 1, 2, 20)]).expect("the log continues");
    assert_eq!(
        log.read_offsets(Offset(38), Offset(40), 1)
            .expect("read")
            .len(),
        1
    );
}

#[test]
fn a_torn_write_is_truncated_and_not_reported_as_corruption() {
    let mut torn = 0;
    for seed in 0..200 {
        let after = with_torn_write(seed);
        let (log, report) = open(&after, small_opts());
        assert!(report.is_clean(), "seed {seed}: {report:?}");
        torn += usize::from(report.torn.is_some());
        let read = read_intact(&log);
        assert!((2..=5).contains(&read.len()), "seed {seed}");

        append(&log, vec![records(read.len() as u64, 1, 1, 10)]).expect("appended");
        log.close();
        assert_eq!(
            read_intact(&open(&after, small_opts()).0).len(),
            read.len() + 1,
            "seed {seed}"
        );
    }
    assert!(torn > 20, "too few torn writes: {torn}");
}

#[test]
fn invalid_bytes_that_were_synced_are_corruption_even_without_the_hint() {
    let (disk, batches) = filled_log();
    let path = segment_paths(&disk).pop().expect("some");
    // The test corrupts the first batch of the open segment. It also corrupts both slots of the commit hint, so that
    // only the batch headers can reveal the loss. The header of each batch records how much of the log was synced when
    // the batch was written. So the later headers prove that the first batch had been durable, and that this is
    // corruption and not a write torn by a crash.
    disk.flip_bit(&path, 300);
    corrupt_both_slots(&disk, "committed");

    let (log, report) = open(&disk, small_segments());
    assert!(report.hint_lost && !report.is_clean());
    assert_eq!((report.corruptions.len(), report.torn), (1, None));
    assert_eq!(read_all(&log).0.len(), batches.len() - 1);
}

#[test]
fn an_unreadable_vote_fails_the_open_with_a_reason() {
    for name in ["vote", "purged"] {
        let (disk, _) = filled_log();
        corrupt_both_slots(&disk, name);
        let refused = try_open(&disk, small_opts()).expect_err("refused");
        assert_matches!(&refused, OpenError::MetadataCorrupt { path } if path.ends_with(name));
        assert!(
            refused
                .to_string()
                .contains("restore the file from a backup"),
            "{refused}"
        );
    }
}

#[test]
fn a_failed_open_names_the_operation_and_path_and_can_be_retried() {
    for kind in ["create", "write", "sync", "rename", "sync names"] {
        let disk = MemoryDisk::new();
        disk.fail(kind, "", 0, io::ErrorKind::PermissionDenied);
        let refused = try_open(&disk, small_opts()).expect_err("refused");
        let OpenError::Io { path, .. } = &refused else {
            panic!("{refused}")
        };
        assert!(path.starts_with(dir()), "{refused}");
        let (log, report) = open(&disk, small_opts());
        assert!(report.is_clean(), "{kind}: {report:?}");
        append(&log, vec![blank(0, 1)]).expect("appended");
    }
}

#[test]
fn a_misplaced_batch_is_corruption_despite_a_valid_checksum() {
    let (disk, batches) = filled_log();
    let path = &segment_paths(&disk)[0];
    // The test copies batch 1 over batch 2, to get a valid batch at the wrong position. Batches 1 to 3 have the same
    // length, so the copy fits exactly.
    let content = disk.contents(path).expect("exists");
    let len = aklight_log::HEADER_BYTES + batches[1].body.len();
    let from = 64 + batches[0].body.len();
    let to = 64 + batches[0].body.len() + len;
    let file = disk.shared().open(path).expect("exists");
    let copied = [io::IoSlice::new(&content[from..to])];
    assert_eq!(file.write_at(&copied, to as u64).expect("written"), len);
    check_all_but(&disk, &batches, Some(2), "misplaced");
}

#[test]
fn the_index_file_of_another_segment_is_ignored() {
    let (disk, batches) = filled_log();
    let (log, _) = open(&disk, small_segments());
    let index_files = files_containing(&disk, ".index");
    let other = disk.contents(&dir().join(&index_files[1])).expect("exists");
    let file = disk
        .shared()
        .create(&dir().join(&index_files[0]))
        .expect("created");
    file.write_at(&[io::IoSlice::new(&other)], 0)
        .expect("written");

    let counts = log.topic_counts_before(RaftIndex(19)).expect("counted");
    assert_eq!(counts.values().sum::<u64>(), 38);
    assert!(
        read_intact(&log)
            .iter()
            .zip(&batches)
            .all(|(read, new)| is_same(read, new))
    );

    for offset in 0..38 {
        let next = log.next_with_topics(Offset(offset), Offset(38), &|_| true);
        assert_eq!(next, Offset(offset));
    }
}

#[test]
fn an_empty_log_after_a_purge_survives_a_torn_first_write() {
    let mut torn = 0;
    for seed in 0..100 {
        let (disk, log) = new_log(small_opts());
        wait(|done| log.purge_to(Term(1), RaftIndex(5), Some(Offset(0)), done)).expect("purged");
        // The test makes the next purge fail halfway. The purge records the last purged entry in the file `purged`, but
        // does not create the segment that follows this entry. The log is then reopened, and must survive a crash in
        // the middle of a write.
        disk.fail("sync", SEGMENT_AT_ENTRY_6, 0, io::ErrorKind::Other);
        assert!(wait(|done| log.purge_to(Term(1), RaftIndex(6), Some(Offset(0)), done)).is_err());

        let killed = disk.kill();
        log.close();
        let (log, _) = open(&killed, small_opts());
        let batches = vec![records(7, 1, 1, 700), records(8, 1, 1, 700)];
        let crashed = crash_during_append(&killed, &log, batches, seed);
        let (log, report) = open(&crashed, small_opts());
        assert!(report.is_clean(), "seed {seed}: {report:?}");

        let bounds = log.bounds();
        assert_eq!(bounds.purged, Some((Term(1), RaftIndex(6))), "seed {seed}");
        let last = bounds.last.expect("the purged one at least").1;
        assert!(
            (RaftIndex(6)..=RaftIndex(8)).contains(&last),
            "seed {seed}: {last}"
        );
        torn += usize::from(report.torn.is_some() && last == RaftIndex(6));
        append(&log, vec![records(last.0 + 1, 1, 1, 10)]).expect("appended");
    }
    assert!(torn > 5, "{torn}");
}

/// Appends entries of term 2 to the log, simulates a power loss, and opens the log again. The entries of term 1 that
/// were truncated earlier must not reappear after the new ones.
fn check_truncation_persists(disk: &MemoryDisk, options: &LogOptions, seed: u64) {
    let (log, _) = open(disk, options.clone());
    let next = next_index(&log);
    for index in next..next + 4 {
        append(&log, vec![records(index, 2, 1, 900)]).expect("written");
    }

    let (log, report) = open(&disk.crash(seed), options.clone());
    let terms: Vec<_> = read_all(&log)
        .0
        .iter()
        .map(|batch| batch.header.term)
        .collect();
    assert!(terms.is_sorted(), "seed {seed}: {terms:?}, {report:?}");
    log.close();
}

fn log_of_twelve(options: &LogOptions, synced: u64) -> (MemoryDisk, Log) {
    let (disk, log) = new_log(options.clone());
    for index in 0..12 {
        append(&log, vec![records(index, 1, 1, 900)]).expect("written");
        if index + 1 == synced {
            log.save_checkpoint(RaftIndex(index), Vec::new())
                .expect("synced");
        }
    }
    (disk, log)
}

#[test]
fn an_unsynced_truncation_persists_with_deferred_syncs() {
    let options = LogOptions {
        fsync: Fsync::Never,
        segment_bytes: 1 << 20,
        ..small_opts()
    };
    for seed in 0..100 {
        let (disk, log) = log_of_twelve(&options, 12);
        disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
        assert!(truncate(&log, Some(0)).is_err());
        let mut disk = disk.kill();
        if seed % 2 == 0 {
            // For half of the seeds, the next start also fails to sync the truncation, and the process dies again. The
            // truncated entries must not come back in this case either.
            disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
            let opened = Log::open(
                disk.shared(),
                dir(),
                options.clone(),
                ManualClock::at(1_000_000),
            );
            assert!(opened.is_err(), "the truncation is synced at the start");
            disk = disk.kill();
        }
        check_truncation_persists(&disk, &options, seed);
    }
}

#[test]
fn a_truncated_torn_tail_stays_truncated_with_deferred_syncs() {
    let options = LogOptions {
        fsync: Fsync::Never,
        segment_bytes: 1 << 20,
        ..small_opts()
    };
    let mut truncated = 0;
    let mut deferred = 0;
    for seed in 0..300 {
        let (disk, _log) = log_of_twelve(&options, 1);
        let disk = disk.crash(seed);
        disk.fail_always(&["sync"], SEGMENT, io::ErrorKind::Other);
        let opened = Log::open(
            disk.shared(),
            dir(),
            options.clone(),
            ManualClock::at(1_000_000),
        );
        let is_truncated = disk
            .take_trace()
            .iter()
            .any(|op| op.to_string().starts_with("size"));
        assert!(
            opened.is_err() || !is_truncated,
            "seed {seed}: the truncation is synced"
        );

        deferred += usize::from(opened.is_ok());
        truncated += usize::from(is_truncated);
        disk.clear_faults();
        check_truncation_persists(&disk.kill(), &options, seed);
    }
    assert!(truncated > 20 && deferred > 20, "{truncated} {deferred}");
}

#[test]
fn segments_that_a_purge_failed_to_remove_do_not_reappear() {
    for end_offset in [4, 40, 400] {
        let (disk, _) = filled_log();
        let (log, _) = open(&disk, small_segments());
        disk.fail("remove", ".log", 0, io::ErrorKind::Other);
        let purge_to = |done| log.purge_to(Term(1), RaftIndex(30), Some(Offset(end_offset)), done);
        assert!(wait(purge_to).is_err());

        let new: Vec<_> = (31..60).map(|index| records(index, 1, 2, 20)).collect();
        if log.health() == LogHealth::Writable && append(&log, new.clone()).is_ok() {
            log.close();
            let log = open_clean(&disk, small_segments());
            let read = read_intact(&log);
            assert!(read.len() == new.len() && read[0].header.base_offset == Offset(end_offset));
        } else {
            // The log refuses writes only after a failed truncation. This test causes one only when it purges the log
            // up to offset 4, because the log had more records than that.
            assert_eq!(end_offset, 4);
            log.close();
            assert!(open(&disk, small_segments()).1.is_clean());
        }
    }
}

#[test]
fn a_truncation_after_a_purge_past_the_end_stops_at_the_purge_mark() {
    let (disk, log) = new_log(small_opts());
    // Make a sync fail halfway through the purge: after the purge is recorded in the file `purged`, but before the next
    // segment is created.
    disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
    assert!(wait(|done| log.purge_to(Term(1), RaftIndex(0), Some(Offset(7)), done)).is_err());

    log.close();
    let log = open_clean(&disk, small_opts());
    append(&log, vec![records(1, 1, 1, 10)]).expect("appended");
    truncate(&log, Some(0)).expect("truncated");
    let bounds = log.bounds();
    assert_eq!(bounds.last, Some((Term(1), RaftIndex(0))));
    assert_eq!(
        (bounds.start_offset, bounds.end_offset),
        (Offset(7), Offset(7))
    );
}

#[test]
fn a_corrupt_tail_before_the_purge_mark_does_not_define_the_log_end() {
    let (disk, log) = new_log(LogOptions {
        preallocate_bytes: 0,
        ..small_opts()
    });
    append(&log, (0..4).map(|index| records(index, 1, 2, 50)).collect()).expect("appended");
    disk.fail("create", "30.log", 0, io::ErrorKind::Other);
    assert!(wait(|done| log.purge_to(Term(1), RaftIndex(9), Some(Offset(30)), done)).is_err());

    log.close();
    let path = dir().join(SEGMENT);
    disk.truncate(&path, disk.contents(&path).expect("exists").len() - 10);
    let (log, report) = open(&disk, small_opts());
    assert!(report.torn.is_some(), "{report:?}");

    append(&log, vec![records(10, 1, 1, 10)]).expect("appended");
    truncate(&log, Some(9)).expect("truncated");
    let bounds = log.bounds();
    assert_eq!(bounds.last, Some((Term(1), RaftIndex(9))));
    assert_eq!(
        (bounds.start_offset, bounds.end_offset),
        (Offset(30), Offset(30))
    );
}

#[test]
fn a_tail_truncated_before_the_purge_mark_is_quarantined_and_not_appended_to() {
    let (disk, log) = new_log(LogOptions {
        preallocate_bytes: 0,
        ..small_opts()
    });
    append(
        &log,
        (0..10).map(|index| records(index, 1, 2, 50)).collect(),
    )
    .expect("appended");
    purge(&log, 7).expect("purged");
    log.close();

    let path = dir().join(SEGMENT);
    let size = disk.contents(&path).expect("exists").len();
    // Truncate the file so that it holds the entries 0 to 3, and a part of entry 4.
    disk.truncate(&path, size * 4 / 10 + 100);
    for round in 0..2 {
        let (log, report) = open(&disk, small_opts());
        assert_eq!(report.corruptions.len(), 1, "round {round}: {report:?}");
        assert_eq!(
            read_all(&log).1,
            [(Offset(16), Offset(20))],
            "round {round}"
        );

        let bounds = log.bounds();
        assert_eq!(bounds.last.map(|last| last.1), Some(RaftIndex(9)));
        assert_eq!(
            (bounds.start_offset, bounds.end_offset),
            (Offset(16), Offset(20))
        );
        assert_eq!(files_containing(&disk, ".damaged-").len(), 1, "quarantined");
        log.close();
    }

    let (log, _) = open(&disk, small_opts());
    append(&log, vec![records(10, 1, 2, 50)]).expect("the log continues");
    let read = log.read_offsets(Offset(20), Offset(22), 1).expect("read");
    assert!(is_same(&read[0], &records(10, 1, 2, 50)));
}
