//! Tests compressed segments. Readers get the same data as before the compression, the segments
//! take less space, and corruption destroys no more data than in uncompressed segments.

use std::io;

use aklight_common::clock::ManualClock;
use aklight_common::record::RecordBatch;
use aklight_common::{Offset, RaftIndex};
use aklight_log::disk::DiskOp;
use aklight_log::{Batch, Log, LogOptions, MemoryDisk, Retention, repair, verify};

use crate::support::*;

/// Returns options with a segment size at which the test data fills three segments and part of a fourth,
/// which stays open. Each full segment has several blocks.
fn multi_block_opts() -> LogOptions {
    LogOptions {
        segment_bytes: 60_000,
        ..small_opts()
    }
}

/// Returns records as a producer sends them: similar to each other, but all different.
fn samples(count: u64) -> Vec<Batch> {
    let batch = |n: u64| {
        let topic = format!("metrics/docker/web{}/cpu", n % 7);
        records_on(&topic, n, 1 + n / 500, 4, 30 + (n % 11) as usize)
    };
    (0..count).map(batch).collect()
}

fn uncompressed_log() -> (MemoryDisk, Log) {
    let (disk, log) = new_log(multi_block_opts());
    append(&log, samples(900)).expect("appended");
    (disk, log)
}

/// Returns a simulated disk with a compressed log, and the batches that the log held before it was
/// compressed.
fn compressed_log() -> (MemoryDisk, Vec<Batch>) {
    let (disk, log) = new_log(multi_block_opts());
    for batches in samples(900).chunks(30) {
        append(&log, batches.to_vec()).expect("appended");
    }
    let stored = read_intact(&log);
    let before = log.bounds().bytes;
    assert!(compress(&log).expect("compressed") >= 3);
    assert!(
        log.bounds().bytes * 2 < before,
        "{} of {before}",
        log.bounds().bytes
    );
    log.close();
    (disk, stored)
}

#[test]
fn compressed_data_reads_the_same_by_index_offset_and_topic() {
    let (disk, stored) = compressed_log();
    for round in 0..2 {
        let (log, report) = open(&disk, multi_block_opts());
        assert!(
            report.is_clean() && report.indexes_rebuilt.is_empty(),
            "{round}: {report:?}"
        );
        assert_eq!(read_intact(&log), stored);

        let end = log.bounds().end_offset;
        for batch in &stored {
            let index = batch.header.index;
            let offset = batch.header.base_offset;
            let one = log.read_indexes(index, index.next(), 0).expect("read");
            assert_eq!(one, std::slice::from_ref(batch));
            let one = log.read_offsets(offset, end, 0).expect("read");
            assert_eq!(one, std::slice::from_ref(batch));
            assert_eq!(log.offset_of(index), Some(offset));
        }

        let is_web3 = |topic: &str| topic.ends_with("web3/cpu");
        let mut next_offset = Offset(0);
        let mut found = 0;
        while next_offset < end {
            next_offset = log.next_with_topics(next_offset, end, &is_web3);
            if next_offset < end {
                next_offset = log.read_offsets(next_offset, end, 0).expect("read")[0]
                    .header
                    .end_offset();
                found += 1;
            }
        }

        assert!(found > 900 / 7, "{found}");
        let counts = log.topic_counts_before(RaftIndex(899)).expect("counted");
        assert_eq!(counts.values().sum::<u64>(), 3600);
        log.close();

        // The index files are removed before the second round, so that opening the log must scan the segments
        // and rebuild the indexes.
        if round == 0 {
            for path in paths_with(&disk, "index") {
                remove_file(&disk, &path);
                assert!(
                    verify(&*disk.shared(), dir())
                        .expect("verified")
                        .problems
                        .is_empty()
                );
            }

            let (log, report) = open(&disk, multi_block_opts());
            assert!(
                report.is_clean() && report.indexes_rebuilt.len() >= 3,
                "{report:?}"
            );
            log.close();
        }
    }
}

#[test]
fn an_incompressible_segment_is_skipped_and_not_retried() {
    let (disk, log) = new_log(multi_block_opts());
    let mut state = 1_u64;
    let mut noise = |len: usize| -> Vec<u8> {
        let mut next = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) as u8
        };
        (0..len).map(|_| next()).collect()
    };

    for index in 0..100 {
        let kind = aklight_log::BatchKind::Command;
        let body = RecordBatch::opaque(noise(2000));
        let batch = Batch::new(RaftIndex(index), aklight_common::Term(1), kind, body);
        append(&log, vec![batch]).expect("appended");
    }

    let before = disk.files();
    disk.take_trace();
    assert_eq!(compress(&log).expect("tried"), 0);
    assert_eq!(disk.take_trace().len(), 0, "nothing was written");
    assert_eq!(disk.files(), before);
}

#[test]
fn only_segments_that_cannot_be_truncated_are_compressed() {
    let (_disk, log) = uncompressed_log();
    assert_eq!(log.compress_next(RaftIndex(10)).expect("checked"), None);
    let first = log.compress_next(RaftIndex(600)).expect("compressed");
    assert!(first.is_some());
}

#[test]
fn a_compressed_segment_can_be_truncated_and_appended_to_again() {
    for last in [0, 1, 100, 299, 300, 301, 640] {
        for crash in [None, Some(1), Some(2)] {
            let (disk, mut stored) = compressed_log();
            let (log, _) = open(&disk, multi_block_opts());
            truncate(&log, Some(last)).expect("truncated");
            stored.truncate(last as usize + 1);
            assert_eq!(read_intact(&log), stored, "{last}");

            append(&log, vec![records(last + 1, 9, 3, 40)]).expect("appended");
            log.close();
            let disk = crash.map_or(disk.kill(), |seed| disk.crash(seed));
            let (log, report) = open(&disk, multi_block_opts());
            assert!(report.is_clean(), "{last}: {report:?}");

            let read = read_intact(&log);
            assert_eq!(read[..stored.len()], stored, "{last}");
            assert_eq!(read.len(), stored.len() + 1, "{last}");
        }
    }
}

#[test]
fn retention_counts_compressed_sizes() {
    let (disk, _) = compressed_log();
    let (log, _) = open(&disk, multi_block_opts());
    let bytes = log.bounds().bytes;
    let on_disk: u64 = segment_paths(&disk)
        .iter()
        .map(|path| file_size(&disk, path))
        .sum();
    assert!(
        bytes <= on_disk && on_disk <= bytes + 1024,
        "{bytes} of {on_disk}"
    );

    let expired_at = |bytes| {
        log.expired(&Retention {
            bytes: Some(bytes),
            age_us: None,
        })
    };
    assert_eq!(expired_at(bytes), None);

    // Retention selects the smallest number of segments whose deletion brings the log within the size limit.
    let paths = segment_paths(&disk);
    let mut retained_bytes = bytes;
    for (removed, path) in (1..).zip(&paths[..paths.len() - 1]) {
        let last = expired_at(retained_bytes - 1).expect("over the limit");
        let next_offset = log.offset_of(last.next()).expect("there are others");
        let next = paths[removed]
            .file_stem()
            .expect("a name")
            .to_string_lossy();
        assert_eq!(next.parse(), Ok(next_offset.0), "{removed}");
        retained_bytes -= file_size(&disk, path);
    }

    let first = expired_at(bytes - 1).expect("over the limit");
    purge(&log, first.0).expect("purged");
    assert!(log.bounds().bytes < bytes);
    assert_eq!(expired_at(bytes - 1), None);
    assert_eq!(log.bounds().first, first.next());
}

fn file_size(disk: &MemoryDisk, path: &std::path::Path) -> u64 {
    disk.contents(path).map_or(0, |bytes| bytes.len() as u64)
}

/// A flipped bit destroys at most the batches in one compressed block. A read never returns a changed batch.
#[test]
fn corruption_loses_at_most_its_block_and_is_reported() {
    let (healthy, stored) = compressed_log();
    let path = segment_paths(&healthy).remove(0);
    let bits = file_size(&healthy, &path) as usize * 8;
    let mut lost_max = 0;
    let begin = 0..32;
    let end = bits - 60 * 8..bits;
    for bit in begin.chain((32..bits).step_by(2003)).chain(end.step_by(7)) {
        let disk = healthy.kill();
        disk.flip_bit(&path, bit);
        let (log, _) = open(&disk, multi_block_opts());
        let (read, corruptions) = read_all(&log);
        assert!(
            read.iter()
                .all(|batch| stored[batch.header.index.0 as usize] == *batch),
            "{bit}"
        );

        let lost = stored.len() - read.len();
        let reported: u64 = corruptions
            .iter()
            .map(|(from, resume)| resume.0 - from.0)
            .sum();
        assert_eq!(reported, lost as u64 * 4, "{bit}");

        let is_outside_blocks = bit < 24 * 8 || bit >= bits - 24 * 8 - 4 * 8 * 8;
        assert!(
            !is_outside_blocks || lost == 0,
            "{bit}: header and table are redundant"
        );
        lost_max = lost_max.max(lost);
        log.close();
    }

    // If a block of 16 KiB is corrupt, only the batches that overlap the block may be lost. A batch takes about 250
    // bytes, and the block's first batch may begin in the previous block.
    assert!(lost_max > 0 && lost_max <= 16_384 / 250 + 2, "{lost_max}");
}

#[test]
fn a_corrupt_segment_is_skipped_and_its_corruption_reported() {
    let (disk, log) = uncompressed_log();
    let path = segment_paths(&disk).remove(0);
    disk.flip_bit(&path, 300_000);
    let before = disk.contents(&path);
    assert!(!log.has_found_corruption());
    assert_eq!(
        compress(&log).expect("the others"),
        segment_paths(&disk).len() - 2
    );
    assert_eq!(disk.contents(&path), before, "it is kept as evidence");
    assert!(log.has_found_corruption());
    assert_eq!(read_all(&log).1.len(), 1);
}

#[test]
fn the_segment_before_a_gap_is_not_compressed() {
    let (disk, log) = uncompressed_log();
    log.close();
    let paths = segment_paths(&disk);
    remove_file(&disk, &paths[1]);
    let before = disk.contents(&paths[0]);
    let (log, report) = open(&disk, multi_block_opts());
    assert!(!report.is_clean());
    // The first segment must stay uncompressed, because entries are missing after it. The log must try that segment
    // only once, and then go on to compress the others.
    assert_eq!(compress(&log).expect("compressed"), paths.len() - 3);
    assert_eq!(disk.contents(&paths[0]), before);
}

#[test]
fn a_corrupt_compressed_segment_is_repaired_from_a_replica() {
    let (disk, stored) = compressed_log();
    let path = segment_paths(&disk).remove(1);
    disk.flip_bit(&path, file_size(&disk, &path) as usize * 4);
    let gaps_report = repair(&*disk.shared(), dir(), &[], RaftIndex(0)).expect("scanned");
    assert!(!gaps_report.remaining.is_empty());

    let runs = runs_for(&gaps_report, &stored);
    repair(&*disk.shared(), dir(), &runs, RaftIndex(0)).expect("repaired");
    let log = open_clean(&disk, multi_block_opts());
    assert_eq!(read_intact(&log), stored);
    assert_eq!(
        compress(&log).expect("compressed"),
        1,
        "the segment that was written again"
    );
    assert_eq!(read_intact(&log), stored);
}

#[test]
fn a_log_continues_after_a_compressed_segment_whose_successors_are_lost() {
    let (disk, stored) = compressed_log();
    let mut paths = segment_paths(&disk);
    let removed = paths.split_off(1);
    removed.iter().for_each(|path| remove_file(&disk, path));
    let (log, report) = open(&disk, multi_block_opts());
    assert!(!report.is_clean(), "acknowledged entries are missing");

    let (read, _) = read_all(&log);
    assert!(
        read.len() > 100 && stored.starts_with(&read),
        "{}",
        read.len()
    );

    let next = next_index(&log);
    append(&log, vec![records(next, 9, 3, 40)]).expect("appended");
    log.close();
    let (log, _) = open(&disk, multi_block_opts());
    assert_eq!(read_all(&log).0.len(), read.len() + 1);
}

#[test]
fn a_disk_failure_during_compression_leaves_the_log_unchanged() {
    let (disk, log) = uncompressed_log();
    let stored = read_intact(&log);
    log.close();
    for kind in ["create", "write", "sync", "rename", "sync names"] {
        for crash in [false, true] {
            let disk = disk.kill();
            let (log, _) = open(&disk, multi_block_opts());
            disk.fail(kind, "", 0, io::ErrorKind::Other);
            compress(&log).expect_err(kind);
            assert!(paths_with(&disk, "new").is_empty(), "{kind}");

            // A segment whose compression failed is left as it is, and the others are compressed.
            assert!(compress(&log).expect("the others") >= 1, "{kind}");
            assert_eq!(read_intact(&log), stored, "{kind}");
            append(&log, vec![records(900, 9, 3, 40)]).expect("the log still accepts records");
            let disk = if crash { disk.crash(7) } else { disk.clone() };
            log.close();

            let (log, report) = open(&disk, multi_block_opts());
            assert!(report.is_clean(), "{kind}: {report:?}");
            assert_eq!(read_intact(&log)[..900], stored, "{kind}");
            let again = compress(&log).expect("nothing fails now");
            assert_eq!(again, usize::from(kind != "sync names"), "{kind}");
            assert!(paths_with(&disk, "new").is_empty(), "{kind}");
        }
    }
}

/// A closed log must not create files, because another process may have opened its directory.
#[test]
fn a_closed_log_compresses_nothing() {
    let (disk, log) = uncompressed_log();
    log.close();
    disk.take_trace();
    assert_eq!(compress(&log).expect("nothing to do"), 0);
    assert_eq!(disk.take_trace().len(), 0);
}

/// If a broker restarts without ending its process, the old `Log` may still be compressing a segment when the new one
/// is opened. So the two must use different temporary files.
#[test]
fn two_logs_of_one_directory_use_different_temporary_files() {
    let (disk, log) = uncompressed_log();
    log.close();
    let names = |now_us: u64| {
        let disk = disk.kill();
        let clock = ManualClock::at(now_us);
        let (log, _) = Log::open(disk.shared(), dir(), multi_block_opts(), clock).expect("opens");
        disk.take_trace();
        compress(&log).expect("compressed");
        let created = disk.take_trace().into_iter().filter_map(|op| match op {
            DiskOp::Create(name) => Some(name),
            _ => None,
        });
        created.collect::<Vec<_>>()
    };
    let one = names(1);
    let other = names(2);
    assert!(
        !one.is_empty() && one.iter().all(|name| !other.contains(name)),
        "{one:?} {other:?}"
    );
}

#[test]
fn compression_is_skipped_on_a_full_disk() {
    let (disk, log) = new_log(LogOptions {
        reserve_bytes: 1000,
        ..multi_block_opts()
    });
    append(&log, samples(900)).expect("appended");
    disk.set_capacity(20_000);
    assert_eq!(compress(&log).expect("no failure"), 0);
    disk.clear_capacity();
    assert!(compress(&log).expect("now there is space") >= 3);
}

/// Compression frees space, so it must also work when there is little space left.
#[test]
fn compression_frees_space_on_a_nearly_full_disk() {
    let options = LogOptions {
        reserve_bytes: 26_000,
        ..multi_block_opts()
    };
    let (disk, log) = new_log(options.clone());
    append(&log, samples(900)).expect("appended");

    // The limit is chosen so that another uncompressed segment does not fit on the disk, but a compressed segment does.
    disk.set_capacity(used_bytes(&disk) + 50_000);
    assert!(log.can_compress(RaftIndex(900)) && log.is_low_on_space());
    let stored = read_intact(&log);
    assert!(compress(&log).expect("no failure") >= 3);
    assert_eq!(read_intact(&log), stored);

    log.check_space(options.segment_bytes)
        .expect("there is space again");
    assert!(!log.can_compress(RaftIndex(900)) && !log.is_low_on_space());
}
