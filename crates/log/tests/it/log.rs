//! Tests a log without disk faults.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aklight_common::clock::ManualClock;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{
    DiskSpaceError, Fsync, Log, LogError, LogHealth, LogOptions, MemoryDisk, OpenError, ReadError,
    Retention,
};

use crate::support::*;

/// Appends 40 batches of 3 records, which fill several segments, with a blank entry before every
/// tenth batch.
fn fill(log: &Log) -> Vec<aklight_log::Batch> {
    let mut batches = Vec::new();
    for n in 0..40 {
        let index = batches.len() as u64;
        if n % 10 == 0 {
            batches.push(blank(index, 1 + n / 10));
        }
        let index = batches.len() as u64;
        batches.push(records(index, 1 + n / 10, 3, 100));
    }

    for group in batches.chunks(3) {
        append(log, group.to_vec()).expect("appended");
    }
    batches
}

/// Closes a log and opens it again. Nothing may be reported as lost.
#[track_caller]
fn reopen(log: &Log, disk: &MemoryDisk) -> Log {
    log.close();
    open_clean(disk, small_opts())
}

#[test]
fn appended_batches_are_readable_before_and_after_a_reopen() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("partition_0.log");
    for tail_cache_bytes in [0, 1 << 20] {
        let options = LogOptions {
            tail_cache_bytes,
            ..small_opts()
        };
        let _ = std::fs::remove_dir_all(&path);
        let (log, report) = open_real(&path, options.clone());
        assert!(report.is_clean());

        let batches = fill(&log);
        log.check_space(1 << 20).expect("a mebibyte is free");
        let refused = log.check_space(1 << 60);
        assert_matches!(
            refused,
            Err(DiskSpaceError::Full { .. }),
            "no disk has an exbibyte"
        );

        for round in 0..3 {
            let (log, report) = match round {
                0 => (log.clone(), None),
                _ => {
                    log.close();
                    let (log, report) = open_real(&path, options.clone());
                    (log, Some(report))
                }
            };
            let read = read_intact(&log);
            assert_eq!(read.len(), batches.len());
            assert!(
                read.iter()
                    .zip(&batches)
                    .all(|(read, new)| is_same(read, new))
            );

            let mut next = Offset(0);
            for batch in &read {
                assert_eq!(batch.header.base_offset, next);
                assert_eq!(log.offset_of(batch.header.index), Some(next));
                next = batch.header.end_offset();
            }

            let bounds = log.bounds();
            assert_eq!(
                (bounds.start_offset, bounds.end_offset),
                (Offset(0), Offset(120))
            );
            assert_eq!(bounds.last, Some((Term(4), RaftIndex(43))));
            assert_eq!([bounds.flushed, bounds.written], [Some(RaftIndex(43)); 2]);

            if let Some(report) = report {
                assert!(report.is_clean() && report.torn.is_none(), "{report:?}");
                assert!(report.segments > 3 && report.indexes_rebuilt.is_empty());
                // Only the last segment is scanned, because the sealed segments are loaded from their index files.
                assert!(report.scanned_bytes <= options.segment_bytes);
            }
            log.close();
        }
    }
}

#[test]
fn a_read_by_offset_returns_whole_batches_up_to_the_limit() {
    let (_, log) = new_log(small_opts());
    fill(&log);
    for from in 0..120 {
        let read = log
            .read_offsets(Offset(from), Offset(120), 1)
            .expect("read");
        assert_eq!(read.len(), 1);
        assert_eq!(read[0].header.base_offset, Offset(from / 3 * 3));
        assert_eq!(read[0].records().count(), 3);

        let bounded = log
            .read_offsets(Offset(from), Offset(60), 1 << 20)
            .expect("read");
        assert_eq!(bounded.is_empty(), from >= 60);
        assert!(
            bounded
                .iter()
                .all(|batch| batch.header.end_offset() <= Offset(60))
        );
    }

    let batches = log
        .read_offsets(Offset(0), Offset(120), usize::MAX)
        .expect("read");
    assert_eq!(batches.len(), 40);

    // If the range to read ends within a batch, the batch is not returned.
    assert_eq!(
        log.read_offsets(Offset(57), Offset(59), 1 << 20)
            .expect("read"),
        []
    );
    assert_eq!(
        log.read_offsets(Offset(120), Offset(120), 1).expect("read"),
        []
    );

    let refused = log.read_offsets(Offset(121), Offset(130), 1);
    assert_matches!(
        refused,
        Err(ReadError::BeyondEnd {
            requested: 121,
            end: Offset(120)
        })
    );
}

#[test]
fn appends_must_be_contiguous() {
    let (log, _) = open(&MemoryDisk::new(), small_opts());
    append(&log, vec![blank(5, 2), blank(6, 2)]).expect("an empty log takes any first entry");
    let refused = |batch| log.append(vec![batch], Box::new(|_| panic!("not called")));
    assert_matches!(
        refused(blank(8, 2)),
        Err(LogError::IndexGap {
            expected: RaftIndex(7),
            got: RaftIndex(8)
        })
    );
    assert_matches!(
        refused(blank(7, 1)),
        Err(LogError::TermRegression {
            last: Term(2),
            got: Term(1)
        })
    );

    let mut with_records = blank(7, 2);
    with_records.header.records = 1;
    assert_matches!(
        refused(with_records),
        Err(LogError::NoRecordsInKind(RaftIndex(7)))
    );

    let mut long = blank(7, 2);
    long.body = vec![0; aklight_log::BODY_BYTES_MAX + 1].into();
    assert_matches!(refused(long), Err(LogError::TooLarge { .. }));
    append(&log, vec![blank(7, 2)]).expect("nothing was appended by the refused ones");

    // The log begins at entry 5. A read from entry 0 succeeds, because the log never had the earlier entries
    // and does not report them as missing.
    let read = log
        .read_indexes(RaftIndex(0), RaftIndex(9), 1 << 20)
        .expect("read");
    assert_eq!((read.len(), read[0].header.index), (3, RaftIndex(5)));
}

#[test]
fn many_appends_share_a_sync_and_complete_in_order() {
    let (disk, log) = new_log(LogOptions::default());
    disk.block_syncs();
    let (sender, results) = crossbeam_channel::unbounded();
    for index in 0..100 {
        let sender = sender.clone();
        let done = Box::new(move |result: io::Result<()>| {
            sender
                .send((index, result.is_ok()))
                .expect("the test waits");
        });
        log.append(vec![records(index, 1, 1, 10)], done)
            .expect("accepted");
        if index == 0 {
            disk.wait_for_blocked_sync();
            disk.take_trace();
        }
    }

    assert!(
        results.try_recv().is_err(),
        "nothing completes before the sync"
    );
    assert_eq!(
        log.read_offsets(Offset(0), Offset(100), 1 << 20)
            .expect("read")
            .len(),
        100
    );

    disk.unblock_syncs();
    for index in 0..100 {
        assert_eq!(results.recv_timeout(TIMEOUT), Ok((index, true)));
    }
    let syncs = |op: &aklight_log::disk::DiskOp| op.to_string().starts_with("sync");
    assert_eq!(disk.take_trace().iter().filter(|op| syncs(op)).count(), 2);
}

#[test]
fn a_truncation_reuses_offsets_and_is_durable() {
    for last in [
        None,
        Some(0),
        Some(7),
        Some(12),
        Some(20),
        Some(42),
        Some(43),
        Some(99),
    ] {
        let (disk, log) = new_log(small_opts());
        let batches = fill(&log);
        truncate(&log, last).expect("truncated");
        let retained = last.map_or(0, |last| (last as usize + 1).min(batches.len()));
        let check = |log: &Log, retained: usize| {
            let read = read_intact(log);
            assert_eq!(read.len(), retained, "after {last:?}");
            assert!(
                read.iter()
                    .zip(&batches)
                    .all(|(read, new)| is_same(read, new))
            );
            let end = read
                .last()
                .map_or(Offset(0), |batch| batch.header.end_offset());
            assert_eq!(log.bounds().end_offset, end);
        };

        check(&log, retained);
        let log = reopen(&log, &disk);
        check(&log, retained);
        append(&log, batches[retained..].to_vec()).expect("appended");
        check(&log, batches.len());
        let log = reopen(&log, &disk);
        check(&log, batches.len());
    }
}

#[test]
fn an_append_may_be_queued_right_after_a_truncation() {
    let (log, _) = open(&MemoryDisk::new(), small_opts());
    fill(&log);
    log.truncate_after(
        Some(RaftIndex(4)),
        Box::new(|result| result.expect("truncated")),
    );
    append(&log, vec![records(5, 9, 2, 10)]).expect("appended");
    let read = read_intact(&log);
    assert_eq!((read.len(), read[5].header.base_offset), (6, Offset(12)));
}

#[test]
fn a_purge_drops_entries_and_removes_whole_segments() {
    for upto in [0, 1, 12, 13, 30, 43] {
        let (disk, log) = new_log(small_opts());
        let batches = fill(&log);
        let before = log.bounds();
        let start = read_intact(&log)[upto as usize].header.end_offset();
        purge(&log, upto).expect("purged");

        let check = |log: &Log| {
            let bounds = log.bounds();
            assert_eq!(
                bounds.purged,
                Some((batches[upto as usize].header.term, RaftIndex(upto)))
            );
            assert_eq!(
                (bounds.start_offset, bounds.end_offset),
                (start, before.end_offset)
            );
            assert_eq!(bounds.last, before.last);
            assert_eq!(read_intact(log).len(), batches.len() - upto as usize - 1);

            let refused = log.read_indexes(RaftIndex(upto), RaftIndex(44), 1);
            assert_matches!(refused, Err(ReadError::Purged { .. }));
            if start > Offset(0) {
                let refused = log.read_offsets(Offset(0), bounds.end_offset, 1);
                assert_matches!(refused, Err(ReadError::Purged { first, .. }) if first == start);
            }
        };

        check(&log);
        assert_eq!(
            log.bounds().bytes < before.bytes,
            upto > 9,
            "purged up to {upto}"
        );

        let log = reopen(&log, &disk);
        check(&log);
        append(&log, vec![records(44, 9, 1, 10)]).expect("appended");
        assert!(purge(&log, 3).is_ok(), "an older purge changes nothing");
        assert!(
            purge(&log, 45).is_err(),
            "a purge past the end needs an offset"
        );
    }
}

#[test]
fn a_purge_past_the_end_leaves_an_empty_log_at_the_given_offset() {
    // After the purge, the log continues at its previous end offset, at a higher offset, or at a lower
    // offset. A lower offset is possible, because entries that were never committed may have held more
    // records than the entries that replaced them.
    for end_offset in [120, 500, 50, 0] {
        let (disk, log) = new_log(small_opts());
        fill(&log);
        let end = Offset(end_offset);
        wait(|done| log.purge_to(Term(7), RaftIndex(60), Some(end), done)).expect("purged");
        for round in 0..2 {
            let log = if round == 0 {
                log.clone()
            } else {
                reopen(&log, &disk)
            };
            let bounds = log.bounds();
            assert_eq!(bounds.purged, Some((Term(7), RaftIndex(60))));
            assert_eq!(bounds.last, bounds.purged);
            assert_eq!((bounds.start_offset, bounds.end_offset), (end, end));
        }

        let log = reopen(&log, &disk);
        append(&log, vec![records(61, 8, 2, 10)]).expect("appended");
        assert_eq!(read_intact(&log)[0].header.base_offset, end);
        let log = reopen(&log, &disk);
        assert_eq!(log.bounds().end_offset, Offset(end_offset + 2));
    }
}

#[test]
fn a_purge_with_a_wrong_end_offset_is_refused_and_changes_nothing() {
    let (log, _) = open(&MemoryDisk::new(), small_opts());
    fill(&log);
    let purge_to = |upto, end: Option<u64>| {
        wait(|done| log.purge_to(Term(1), RaftIndex(upto), end.map(Offset), done))
    };
    let before = log.bounds();

    // Each purge is deliberately given a wrong end offset or none, and must be refused. Entry 5 really ends at offset
    // 15, and entry 43 at offset 120. Entry 60 is past the log's end, so its end offset must be given.
    for (upto, end) in [(5, Some(16)), (43, Some(119)), (60, None)] {
        let refused = purge_to(upto, end).expect_err("refused");
        assert_eq!(refused.kind(), io::ErrorKind::InvalidInput, "{upto}");
        assert_eq!(log.bounds(), before, "{upto}");
    }

    purge_to(5, Some(15)).expect("the offset matches");
    purge_to(60, Some(14)).expect_err("before what is purged already");
    purge_to(43, Some(120)).expect("the offset matches");
    assert_eq!(log.bounds().start_offset, Offset(120));
    assert_eq!(log.health(), LogHealth::Writable);
}

#[test]
fn segments_without_records_get_unique_names() {
    let (disk, log) = new_log(LogOptions {
        segment_bytes: 256,
        ..small_opts()
    });
    for index in 0..20 {
        append(&log, vec![blank(index, 1)]).expect("appended");
    }

    log.close();
    let names = segment_paths(&disk);
    assert_eq!(names.len(), 5, "{names:?}");
    let log = open_clean(
        &disk,
        LogOptions {
            segment_bytes: 256,
            ..small_opts()
        },
    );
    assert_eq!(read_intact(&log).len(), 20);
}

#[test]
fn a_vote_is_durable_and_a_checkpoint_syncs_earlier_entries() {
    let options = LogOptions {
        fsync: Fsync::Never,
        ..small_opts()
    };
    let (disk, log) = new_log(options.clone());
    assert_eq!(log.read_vote(), None);

    append(&log, vec![records(0, 1, 1, 10)]).expect("appended");
    wait(|done| log.save_vote(b"broker 2, term 7".to_vec(), done)).expect("saved");
    assert!(wait(|done| log.save_vote(vec![0; 65], done)).is_err());
    let only_the_vote = disk.crash(11);
    log.save_checkpoint(RaftIndex(0), Vec::new())
        .expect("saved");

    let (log, _) = open(&only_the_vote, options.clone());
    assert_eq!(log.read_vote(), Some(b"broker 2, term 7".to_vec()));
    let (log, _) = open(&disk.crash(11), options);
    assert_eq!(log.read_vote(), Some(b"broker 2, term 7".to_vec()));
    assert_eq!(read_intact(&log).len(), 1);
}

#[test]
fn the_commit_hint_and_the_checkpoint_survive_a_reopen() {
    let (disk, log) = new_log(small_opts());
    assert_eq!(
        (
            log.read_committed(),
            log.read_checkpoint().expect("readable")
        ),
        (None, None)
    );

    append(&log, vec![blank(0, 1)]).expect("appended");
    log.save_committed(b"up to 0".to_vec());
    log.save_checkpoint(RaftIndex(0), b"state".to_vec())
        .expect("saved");
    assert_eq!(log.read_committed(), Some(b"up to 0".to_vec()));

    let log = reopen(&log, &disk);
    assert_eq!(log.read_committed(), Some(b"up to 0".to_vec()));
    let checkpoint = log.read_checkpoint().expect("readable");
    assert_eq!(checkpoint, Some((RaftIndex(0), b"state".to_vec())));
}

#[test]
fn a_reused_search_finds_newly_appended_records() {
    let (disk, log) = new_log(LogOptions {
        segment_bytes: 60_000,
        ..small_opts()
    });
    let rare = |topic: &str| topic == "rare/a";
    // A search caches what it knows about one segment. The test reuses two searches while the log grows: `from_start`
    // always begins at the start of the log, and `from_end` begins close to the end. Both must give the same results as
    // a search without a cache.
    let mut from_start = log.topic_search(&rare);
    let mut from_end = log.topic_search(&rare);
    for index in 0..300 {
        let topic = if index % 70 == 40 {
            "rare/a"
        } else {
            "usual/b"
        };
        append(&log, vec![records_on(topic, index, 1, 2, 400)]).expect("appended");

        let end = Offset(2 * (index + 1));
        for (search, from) in [
            (&mut from_start, 0),
            (&mut from_end, 2 * index.saturating_sub(3)),
        ] {
            let from = Offset(from);
            let expected = log.next_with_topics(from, end, &rare);
            assert_eq!(search.next(from, end), expected, "from {from} to {end}");
        }
    }

    assert!(
        paths_with(&disk, "index").len() > 1,
        "segments were begun meanwhile"
    );
}

#[test]
fn topics_and_times_are_found_by_the_indexes() {
    let (disk, log) = new_log(LogOptions {
        segment_bytes: 60_000,
        ..small_opts()
    });
    for index in 0..300 {
        let topic = if index == 200 { "rare/a" } else { "usual/b" };
        append(&log, vec![records_on(topic, index, 1, 2, 400)]).expect("appended");
    }

    for round in 0..2 {
        let log = if round == 0 {
            log.clone()
        } else {
            reopen(&log, &disk)
        };
        let rare = |topic: &str| topic == "rare/a";
        let next = |from: u64, to: u64| log.next_with_topics(Offset(from), Offset(to), &rare).0;
        assert!((360..=400).contains(&next(0, 600)), "{}", next(0, 600));
        assert_eq!(next(401, 600).clamp(401, 420), next(401, 600), "same block");
        assert!(next(450, 600) >= 580, "the index skips the other blocks");
        assert_eq!(next(0, 100), 100);

        let mut search = log.topic_search(&rare);
        for from in (0..600).step_by(7) {
            assert_eq!(
                search.next(Offset(from), Offset(600)).0,
                next(from, 600),
                "from {from}"
            );
        }

        assert_eq!(
            log.next_with_topics(Offset(7), Offset(600), &|t| t == "usual/b"),
            Offset(7)
        );

        for index in [0_u64, 1, 77, 299] {
            assert_eq!(
                log.offset_at_time(Offset(0), index * 1000),
                Offset(index * 2)
            );
            assert_eq!(
                log.offset_at_time(Offset(0), index * 1000 + 1),
                Offset(index * 2 + 1)
            );
            assert_eq!(
                log.offset_at_time(Offset(0), index * 1000 + 2),
                Offset(index * 2 + 2)
            );
        }

        let counts = log.topic_counts_before(RaftIndex(250)).expect("counted");
        assert_eq!(counts.get("usual/b"), Some(&500));
        assert_eq!(counts.get("rare/a"), Some(&2));
    }
}

#[test]
fn a_scan_by_time_works_when_segments_outnumber_cached_indexes() {
    let (_, log) = new_log(LogOptions {
        segment_bytes: 400_000,
        ..small_opts()
    });
    let rare = |topic: &str| topic == "rare/a";

    // In term 2, the test replaces the batches with batches of different sizes. The segment names stay the same.
    for (term, sizes) in [(1, [3_000, 20_000]), (2, [20_000, 3_000])] {
        truncate(&log, None).expect("truncated");
        for index in 0..400 {
            let topic = if index % 20 == 10 {
                "rare/a"
            } else {
                "usual/b"
            };
            let size = sizes[index as usize % 2];
            append(&log, vec![records_on(topic, index, term, 2, size)]).expect("appended");
        }

        // The first pass loads the indexes. In the second pass, the cache holds only the sparse index of most segments.
        for index in [0; 2].into_iter().flat_map(|_| (0..380).step_by(20)) {
            let first = Offset(2 * index);
            let end = Offset(800);
            assert_eq!(log.offset_at_time(Offset(0), index * 1000), first);
            let read = log.read_offsets(first, end, 1).expect("read");
            assert_eq!(
                (read[0].header.base_offset, read[0].header.term),
                (first, Term(term))
            );
        }
        let next = log.topic_search(&rare).next(Offset(30), Offset(800));
        assert!((58..=60).contains(&next.0), "later blocks are skipped");
    }
}

#[test]
fn retention_expires_whole_sealed_segments() {
    let (_, log) = new_log(small_opts());
    fill(&log);
    let none = Retention::default();
    assert_eq!(log.expired(&none), None);

    let last_sealed = log
        .expired(&Retention {
            bytes: Some(0),
            ..none
        })
        .expect("all sealed ones");
    assert!(last_sealed < RaftIndex(43), "never the open segment");

    let half = Retention {
        bytes: Some(log.bounds().bytes / 2),
        ..none
    };
    let upto = log.expired(&half).expect("some");
    assert!(upto < last_sealed);

    let counts = log.topic_counts_before(upto).expect("counted");
    let before = log.bounds().start_offset.0;
    purge(&log, upto.0).expect("purged");
    let purged_records = log.bounds().start_offset.0 - before;
    assert_eq!(counts.values().sum::<u64>(), purged_records);
    assert!(log.bounds().bytes <= half.bytes.expect("set"));
    assert_eq!(log.expired(&half), None);

    let last = log.bounds().last.expect("there are some").1;
    let older_than = |entries| Retention {
        age_us: Some(entries * 1000),
        ..none
    };
    let age = last.0 - last_sealed.0;
    assert_eq!(log.expired(&older_than(age - 1)), Some(last_sealed));
    assert!(
        log.expired(&older_than(age)) < Some(last_sealed),
        "that one is not older"
    );
    assert_eq!(log.expired(&older_than(last.0)), None);
}

/// Appends records that fill more than one segment, with timestamps from `at_us` on.
fn append_burst(log: &Log, at_us: u64) {
    let from = next_index(log);
    let batches = (from..from + 60).map(|index| {
        let mut batch = records(index, 1, 1, 100);
        batch.header.first_time_us = at_us + index * 1000;
        batch.header.last_time_us = at_us + index * 1000;
        batch
    });
    append(log, batches.collect()).expect("appended");
}

#[test]
fn clock_jumps_do_not_expire_records() {
    const DAY_US: u64 = 24 * 3600 * 1_000_000;
    const NOW_US: u64 = 20_000 * DAY_US;

    let (disk, log) = new_log(small_opts());
    let week = Retention {
        age_us: Some(7 * DAY_US),
        ..Retention::default()
    };
    let hour = Retention {
        age_us: Some(DAY_US / 24),
        ..Retention::default()
    };

    // Jumps of the clock must not make any record expire. The clock is first correct, then days ahead, correct again,
    // years ahead, in 1970, and finally correct again.
    for at_us in [NOW_US, NOW_US + 8 * DAY_US, NOW_US, 2 * NOW_US, 1, NOW_US] {
        append_burst(&log, at_us);
        assert_eq!(log.expired(&week), None, "{at_us}");
        assert_eq!(log.expired(&hour), None, "{at_us}");
    }

    let log = reopen(&log, &disk);
    assert_eq!(log.expired(&hour), None);
    // The clock has jumped back and forth above. Records must still expire when time really passes. The log measures
    // time by the timestamps of new records, so 70 minutes of appends make the first records more than an hour old.
    for minute in 0..70 {
        append_burst(&log, NOW_US + minute * 60 * 1_000_000);
    }
    assert!(log.expired(&hour).is_some());
    assert_eq!(log.expired(&week), None);
}

#[test]
fn each_range_of_ascending_timestamps_is_searched_separately() {
    const DAY_US: u64 = 24 * 3600 * 1_000_000;

    let (disk, log) = new_log(small_opts());
    for at_us in [10 * DAY_US, 20 * DAY_US, 11 * DAY_US] {
        append_burst(&log, at_us);
    }
    for reopened in [false, true] {
        let log = if reopened {
            reopen(&log, &disk)
        } else {
            log.clone()
        };
        let times = log.timestamp_ranges();
        let starts: Vec<_> = times
            .iter()
            .map(|t| (t.from.0, t.begin_us / DAY_US))
            .collect();
        assert_eq!(starts, [(0, 10), (120, 11)]);
        assert_eq!(
            log.offset_at_time(Offset(0), 11 * DAY_US),
            Offset(60),
            "it is ahead"
        );
        assert_eq!(log.offset_at_time(times[1].from, 11 * DAY_US), Offset(120));
        assert_eq!(log.offset_at_time(times[1].from, 12 * DAY_US), Offset(180));
    }
}

#[test]
fn interval_mode_acknowledges_first_and_syncs_after_the_interval() {
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1_000_000);
    let options = LogOptions {
        fsync: Fsync::Interval(Duration::from_millis(5)),
        ..small_opts()
    };
    let (log, _) = Log::open(disk.shared(), dir(), options, clock.clone()).expect("opens");
    disk.take_trace();
    append(&log, vec![blank(0, 1)]).expect("appended");
    assert!(!was_synced(&disk), "acknowledged once written");
    clock.advance_us(5_000);
    wait_until("synced when the interval is over", || was_synced(&disk));
}

#[test]
fn with_deferred_syncs_the_first_sync_saves_the_recovered_data() {
    let interval = Duration::from_millis(5);
    let options = LogOptions {
        fsync: Fsync::Interval(interval),
        ..small_opts()
    };
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1_000_000);
    let (log, _) = Log::open(disk.shared(), dir(), options.clone(), clock).expect("opens");
    append(&log, vec![records(0, 1, 2, 10), records(1, 1, 2, 900)]).expect("written");

    // The test makes the next sync fail. As on Linux, a later sync skips the data of a failed sync. So the reopened log
    // must write the two batches again, or the power loss below would lose them.
    disk.fail("sync", SEGMENT, 0, io::ErrorKind::Other);
    assert!(log.save_checkpoint(RaftIndex(1), Vec::new()).is_err());

    let disk = disk.kill();
    log.close();
    disk.take_trace();
    let clock = ManualClock::at(1_000_000);
    let (log, report) =
        Log::open(disk.shared(), dir(), options.clone(), clock.clone()).expect("opens");
    assert!(report.is_clean(), "{report:?}");

    let at_start: Vec<_> = disk.take_trace().iter().map(ToString::to_string).collect();
    assert!(
        !at_start
            .iter()
            .any(|op| op.contains(SEGMENT) && !op.contains("open")),
        "{at_start:?}"
    );

    append(&log, vec![records(2, 1, 2, 10)]).expect("written");
    clock.advance_us(5_000);
    wait_until("synced when the interval is over", || was_synced(&disk));
    for seed in 0..20 {
        let (log, report) = open(&disk.crash(seed), options.clone());
        assert!(report.is_clean(), "seed {seed}: {report:?}");
        assert_eq!(read_intact(&log).len(), 3, "seed {seed}");
    }
}

#[test]
fn available_space_is_preallocated_or_free_space() {
    let options = LogOptions {
        reserve_bytes: 1000,
        preallocate_bytes: 4096,
        ..small_opts()
    };
    let (disk, log) = new_log(options);
    append(&log, vec![records(0, 1, 1, 100)]).expect("appended");
    disk.set_capacity(0);
    log.check_space(3000).expect("the space is preallocated");

    let refused = log.check_space(4096).expect_err("the disk is full");
    let DiskSpaceError::Full {
        free: 0, needed, ..
    } = refused
    else {
        panic!("{refused}")
    };
    assert!(needed >= 1000, "the reserve is not for records: {needed}");
    assert!(refused.to_string().contains("free some space"), "{refused}");
    disk.set_capacity(1 << 20);
    log.check_space(4096).expect("free again");
}

#[test]
fn the_reserve_is_not_preallocated() {
    let options = LogOptions {
        reserve_bytes: 5000,
        preallocate_bytes: 4096,
        ..small_opts()
    };
    let (disk, log) = new_log(options);
    disk.set_capacity(used_bytes(&disk) + 8000);
    append(&log, vec![records(0, 1, 1, 100)]).expect("appended");
    log.check_space(1000).expect("the reserve is still there");
}

#[test]
fn an_open_log_locks_its_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let (log, _) = open_real(dir.path(), small_opts());
    let again = || {
        let clock = ManualClock::at(1);
        Log::open(
            aklight_log::RealDisk::shared(),
            dir.path(),
            small_opts(),
            clock,
        )
    };
    let refused = again().expect_err("in use");
    assert_matches!(refused, OpenError::InUse { .. });
    log.close();
    again().expect("free again");
}

#[test]
fn a_closed_log_refuses_writes_and_can_still_be_read() {
    let (log, _) = open(&MemoryDisk::new(), small_opts());
    append(&log, vec![blank(0, 1)]).expect("appended");
    log.close();
    log.close();
    assert_matches!(
        log.append(vec![blank(1, 1)], Box::new(|_| {})),
        Err(LogError::Closed)
    );
    assert!(wait(|done| log.save_vote(Vec::new(), done)).is_err());
    assert!(truncate(&log, None).is_err());
    assert!(log.save_checkpoint(RaftIndex(0), Vec::new()).is_err());
    assert_eq!(log.health(), LogHealth::Writable);
    assert_eq!(read_intact(&log).len(), 1);
}

#[test]
fn a_callback_may_drop_the_last_handle() {
    let (disk, log) = new_log(small_opts());
    let handle = Arc::new(std::sync::Mutex::new(Some(log.clone())));
    let dropped = Arc::new(AtomicBool::new(false));
    let holder = handle.clone();
    let flag = dropped.clone();
    disk.block_syncs();

    let done = Box::new(move |_| {
        drop(holder.lock().expect("unpoisoned").take());
        flag.store(true, Ordering::SeqCst);
    });
    log.append(vec![blank(0, 1)], done).expect("accepted");
    drop(log);
    disk.unblock_syncs();
    wait_until("the writer must not wait for itself", || {
        dropped.load(Ordering::SeqCst)
    });
}

#[test]
fn a_writer_panic_releases_waiters_and_the_directory_lock() {
    let (disk, log) = new_log(small_opts());
    log.append(vec![blank(0, 1)], Box::new(|_| panic!("injected")))
        .expect("accepted");
    let (sender, receiver) = crossbeam_channel::bounded(1);
    log.save_vote(
        vec![1],
        Box::new(move |result| sender.send(result).expect("the test waits")),
    );
    match receiver.recv_timeout(TIMEOUT) {
        Ok(result) => assert!(result.is_err(), "the vote is not saved"),
        Err(error) => assert!(error.is_disconnected(), "the callback is dropped"),
    }

    log.close();
    let (log, _) = open(&disk, small_opts());
    assert_eq!(read_intact(&log).len(), 1);
}

#[test]
fn readers_see_contiguous_offsets_during_appends() {
    let dir = tempfile::tempdir().expect("a directory");
    let (log, _) = open_real(
        dir.path(),
        LogOptions {
            tail_cache_bytes: 2000,
            ..small_opts()
        },
    );
    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let log = log.clone();
            let stop = stop.clone();
            std::thread::spawn(move || {
                let mut next = Offset(0);
                loop {
                    let was_stopped = stop.load(Ordering::SeqCst);
                    let end = log.bounds().end_offset;
                    let read = log.read_offsets(next, end, 700).expect("read");
                    for batch in &read {
                        assert_eq!(batch.header.base_offset, next);
                        assert!(is_same(batch, &records(batch.header.index.0, 1, 2, 50)));
                        next = batch.header.end_offset();
                    }
                    if was_stopped && read.is_empty() {
                        return next;
                    }
                }
            })
        })
        .collect();

    for index in 0..1000 {
        log.append(
            vec![records(index, 1, 2, 50)],
            Box::new(|result| result.expect("appended")),
        )
        .expect("accepted");
    }

    assert!(
        log.wait_flushed(RaftIndex(999), TIMEOUT)
            .expect("no failure")
    );

    stop.store(true, Ordering::SeqCst);
    for reader in readers {
        assert_eq!(reader.join().expect("no panic"), Offset(2000));
    }
}

#[test]
fn readers_see_either_version_and_no_corruption_during_a_truncation() {
    let dir = tempfile::tempdir().expect("a directory");
    let (log, _) = open_real(dir.path(), small_opts());
    append(
        &log,
        (0..20).map(|index| records(index, 1, 2, 100)).collect(),
    )
    .expect("appended");

    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let log = log.clone();
            let stop = stop.clone();
            std::thread::spawn(move || {
                let mut read = 0;
                while !stop.load(Ordering::SeqCst) {
                    for from in 0..60 {
                        let batches = match log.read_indexes(RaftIndex(from), RaftIndex(60), 1500) {
                            Ok(batches) => batches,
                            Err(ReadError::BeyondEnd { .. }) => break,
                            Err(error) => panic!("{error}"),
                        };
                        for batch in &batches {
                            let index = batch.header.index.0;
                            let term = batch.header.term.0;
                            assert!(is_same(batch, &records(index, term, 2, 100)));
                        }
                        read += batches.len();
                    }
                }
                read
            })
        })
        .collect();

    for term in 2..60 {
        truncate(&log, Some(10 + term % 9)).expect("truncated");
        let from = 11 + term % 9;
        append(
            &log,
            (from..60)
                .map(|index| records(index, term, 2, 100))
                .collect(),
        )
        .expect("appended");
    }

    stop.store(true, Ordering::SeqCst);
    for reader in readers {
        assert!(reader.join().expect("no panic") > 0);
    }
    assert!(!std::fs::read_dir(dir.path()).expect("listed").any(|file| {
        file.expect("readable")
            .file_name()
            .to_string_lossy()
            .contains("damaged")
    }));
}

#[test]
fn a_topic_search_does_not_skip_unwritten_batches() {
    let (disk, log) = new_log(small_opts());
    append(&log, vec![records_on("usual/b", 0, 1, 2, 10)]).expect("appended");
    disk.block_syncs();
    for index in 1..4 {
        let batch = records_on("rare/a", index, 1, 2, 10);
        log.append(vec![batch], Box::new(|_| {})).expect("accepted");
        disk.wait_for_blocked_sync();
    }

    let next =
        |topic_name: &str| log.next_with_topics(Offset(0), Offset(8), &|topic| topic == topic_name);
    let rare = next("rare/a");
    let other = next("other");
    disk.unblock_syncs();
    assert!(rare <= Offset(2), "{rare}");
    assert!(
        other < Offset(8),
        "records without an index may match: {other}"
    );
}

/// Pauses the reads of the test's `reader` thread.
#[derive(Default)]
struct ReadPause {
    /// The state is 0 if reads proceed, 1 if they are paused, and 2 if they are paused and a reader waits.
    state: std::sync::Mutex<u8>,
    changed: std::sync::Condvar,
}

impl ReadPause {
    fn set(&self, state: u8) {
        *self.state.lock().expect("unpoisoned") = state;
        self.changed.notify_all();
    }

    fn wait_for(&self, state: u8) {
        let guard = self.state.lock().expect("unpoisoned");
        drop(
            self.changed
                .wait_while(guard, |now| *now != state)
                .expect("unpoisoned"),
        );
    }
}

impl FileHooks for ReadPause {
    fn before_read(&self) {
        let is_reader = std::thread::current().name() == Some("reader");
        if is_reader && *self.state.lock().expect("unpoisoned") == 1 {
            self.set(2);
            self.wait_for(0);
        }
    }
}

#[test]
fn a_read_that_races_with_a_truncation_is_retried() {
    let pause = Arc::new(ReadPause::default());
    let disk = MemoryDisk::new();
    let pausable = HookedDisk::shared(&disk, pause.clone());
    let (log, _) = Log::open(pausable, dir(), small_opts(), ManualClock::at(1)).expect("opens");
    append(
        &log,
        (0..5).map(|index| records(index, 1, 1, 100)).collect(),
    )
    .expect("appended");
    pause.set(1);

    let reader = log.clone();
    let reading = std::thread::Builder::new()
        .name("reader".to_owned())
        .spawn(move || reader.read_indexes(RaftIndex(3), RaftIndex(5), 1 << 20))
        .expect("started");
    pause.wait_for(2);
    truncate(&log, Some(2)).expect("truncated");
    append(&log, vec![records(3, 2, 1, 77)]).expect("appended");
    pause.set(0);

    let read = reading.join().expect("no panic").expect("read");
    assert!(read.len() == 1 && is_same(&read[0], &records(3, 2, 1, 77)));
    assert!(
        !disk
            .shared()
            .list(dir())
            .expect("listed")
            .iter()
            .any(|n| n.contains("damaged"))
    );
}
