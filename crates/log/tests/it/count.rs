//! Tests counting the records of some topics in a range of offsets.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use aklight_common::clock::ManualClock;
use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, BatchKind, Log, LogOptions, MemoryDisk, OpenedDrivenLog, ReadError};

use crate::support::*;

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 300 << 10,
        ..small_opts()
    }
}

fn topic_of(offset: u64) -> &'static str {
    match offset {
        _ if offset % 401 == 7 => "rare",
        _ if offset.is_multiple_of(3) => "third",
        _ => "usual",
    }
}

/// Returns 60 entries, which fill several segments. Some are blank, and some are large enough to have chunks.
fn entries() -> Vec<Batch> {
    let mut offset = 0;
    let entry = |index: u64| {
        let mut builder = RecordBatchBuilder::new();
        for _ in 0..[5, 1, 0, 70, 12][index as usize % 5] {
            builder.push(&Record::new(topic_of(offset), b"", &[b'x'; 1000]));
            offset += 1;
        }
        let kind = if builder.is_empty() {
            BatchKind::Blank
        } else {
            BatchKind::Records
        };
        Batch::new(RaftIndex(index), Term(1), kind, builder.finish())
    };
    (0..60).map(entry).collect()
}

#[test]
fn counts_are_exact_for_purged_compressed_open_and_unwritten_ranges() {
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1);
    let wake = Arc::new(|| {});
    let OpenedDrivenLog {
        log, mut driver, ..
    } = Log::open_driven(disk.shared(), dir(), options(), clock, wake).expect("opens");
    let entries = entries();
    log.append(entries[..42].to_vec(), Box::new(drop))
        .expect("accepted");
    log.purge(RaftIndex(3), Box::new(drop));
    driver.run_once();
    log.compress_next(RaftIndex(41))
        .expect("compressed")
        .expect("a sealed segment");
    log.append(entries[42..].to_vec(), Box::new(drop))
        .expect("accepted");

    let start = log.bounds().start_offset.0;
    let end = log.bounds().end_offset.0;
    assert!(start > 0 && log.bounds().written == Some(RaftIndex(41)));
    let filters: [fn(&str) -> bool; 4] = [|t| t == "rare", |t| t != "usual", |_| true, |_| false];
    for (nth, filter) in filters.iter().enumerate() {
        for from in (0..end + 100).step_by(83) {
            for to in (0..end).step_by(127).chain([from + 1, u64::MAX]) {
                let expected = (from.max(start)..to.min(end)).filter(|n| filter(topic_of(*n)));
                let counted = log
                    .count_records(Offset(from), Offset(to), filter)
                    .expect("counted");
                assert_eq!(
                    counted,
                    expected.count() as u64,
                    "filter {nth}, {from}..{to}"
                );
            }
        }
    }
}

struct ReadCounter(AtomicUsize);

impl FileHooks for ReadCounter {
    fn before_read(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn whole_segments_and_blocks_without_the_topic_are_not_read() {
    let counter = Arc::new(ReadCounter(AtomicUsize::new(0)));
    let disk = HookedDisk::shared(&MemoryDisk::new(), counter.clone());
    let (log, _) = Log::open(disk, dir(), options(), ManualClock::at(1)).expect("opens");
    append(&log, entries()).expect("appended");
    let reads = |from, filter: fn(&str) -> bool| {
        counter.0.store(0, Ordering::SeqCst);
        assert!(
            log.count_records(Offset(from), Offset(u64::MAX), &filter)
                .expect("counted")
                > 0
        );
        counter.0.load(Ordering::SeqCst)
    };
    assert_eq!(reads(0, |topic| topic == "third"), 0);
    assert_eq!(reads(100, |_| true), 0);
    assert_eq!(reads(100, |topic| topic == "rare"), 0);
    assert!(reads(100, |topic| topic == "third") > 0);
}

#[test]
fn lost_records_are_reported_and_not_left_out() {
    let (disk, _) = build_log(&options(), &entries());
    remove_file(&disk, &segment_paths(&disk)[1]);
    let (log, report) = open(&disk, options());
    let lost = &report.corruptions[0];
    let end = log.bounds().end_offset;
    let count = |from, to| log.count_records(from, to, &|_| true);
    let error = count(Offset(0), end).expect_err("records are lost");
    assert_matches!(error, ReadError::Corrupt { resume, .. } if resume == lost.resume,
        "{error}");
    assert_eq!(count(Offset(0), lost.from).expect("counted"), lost.from.0);
    assert_eq!(
        count(lost.resume, end).expect("counted"),
        end.0 - lost.resume.0
    );
}
