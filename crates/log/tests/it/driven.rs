//! Tests a log that uses no thread. Nothing is written before its owner runs the writer, and no caller waits
//! forever.

use std::assert_matches;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aklight_common::clock::ManualClock;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{
    Batch, DoneCallback, Fsync, Log, LogError, LogOptions, MemoryDisk, OpenError, OpenReport,
    OpenedDrivenLog, WriterDriver,
};

use crate::support::*;

/// The results of log operations, in the order in which they finished. Each holds the id that the test gave to the
/// operation, and whether the operation succeeded.
#[derive(Clone, Default)]
struct Completions(Arc<Mutex<Vec<(u64, bool)>>>);

impl Completions {
    fn done(&self, id: u64) -> DoneCallback {
        let completions = self.clone();
        Box::new(move |result: io::Result<()>| {
            completions
                .0
                .lock()
                .expect("unpoisoned")
                .push((id, result.is_ok()));
        })
    }

    fn take(&self) -> Vec<(u64, bool)> {
        std::mem::take(&mut *self.0.lock().expect("unpoisoned"))
    }
}

struct DrivenLog {
    disk: MemoryDisk,
    log: Log,
    driver: WriterDriver,
    completions: Completions,
    woken: Arc<AtomicUsize>,
    clock: Arc<ManualClock>,
}

impl DrivenLog {
    fn open(disk: &MemoryDisk, options: LogOptions) -> (Self, OpenReport) {
        let woken = Arc::new(AtomicUsize::new(0));
        let counter = woken.clone();
        let clock = ManualClock::at(1);
        let wake = Arc::new(move || {
            counter.fetch_add(1, Ordering::SeqCst);
        });
        let OpenedDrivenLog {
            log,
            report,
            driver,
        } = Log::open_driven(disk.shared(), dir(), options, clock.clone(), wake).expect("opens");
        let completions = Completions::default();
        (
            Self {
                disk: disk.clone(),
                log,
                driver,
                completions,
                woken,
                clock,
            },
            report,
        )
    }

    fn new() -> Self {
        Self::open(&MemoryDisk::new(), small_opts()).0
    }

    fn append(&self, batches: Vec<Batch>) {
        let last = batches.last().expect("some").header.index.0;
        self.log
            .append(batches, self.completions.done(last))
            .expect("accepted");
    }

    fn was_woken(&self) -> bool {
        self.woken.swap(0, Ordering::SeqCst) > 0
    }
}

#[test]
fn operations_complete_only_when_the_driver_runs() {
    let mut driven = DrivenLog::new();
    driven.disk.take_trace();
    for index in 0..3 {
        driven.append(vec![records(index, 1, 2, 10)]);
        assert!(driven.was_woken());
    }

    driven.log.save_vote(vec![7], driven.completions.done(100));
    driven.append(vec![records(3, 1, 2, 10)]);
    assert_eq!(
        (driven.completions.take(), driven.disk.take_trace()),
        (vec![], vec![])
    );
    assert_eq!(read_intact(&driven.log).len(), 4, "readable at once");
    assert_eq!(driven.log.bounds().flushed, None);

    assert!(driven.driver.run_once());
    assert_eq!(
        driven.completions.take(),
        [(0, true), (1, true), (2, true), (100, true), (3, true)]
    );
    assert_eq!(driven.log.bounds().flushed, Some(RaftIndex(3)));

    let trace = driven.disk.take_trace();
    let syncs = trace.iter().filter(|op| op.to_string().contains("sync 0"));
    assert_eq!(syncs.count(), 2, "the appends before the vote share a sync");
    assert!(driven.driver.run_once(), "an idle run does nothing");
    assert_eq!(
        (driven.completions.take(), driven.disk.take_trace()),
        (vec![], vec![])
    );
}

#[test]
fn saving_the_commit_position_wakes_the_driver() {
    let mut driven = DrivenLog::new();
    driven.was_woken();
    driven.log.save_committed(b"so far".to_vec());
    assert!(driven.was_woken());
    driven.driver.run_once();
    let (log, _) = open(&driven.disk.kill(), small_opts());
    assert_eq!(log.read_committed(), Some(b"so far".to_vec()));
}

#[test]
fn blocking_calls_run_the_writer_themselves() {
    let driven = DrivenLog::new();
    let batches: Vec<_> = (0..10).map(|index| records(index, 1, 2, 10)).collect();
    driven.append(batches[..6].to_vec());
    driven
        .log
        .truncate_after(Some(RaftIndex(2)), driven.completions.done(200));
    assert_eq!(driven.completions.take(), [(5, true), (200, true)]);

    driven.append(batches[3..8].to_vec());
    driven
        .log
        .save_checkpoint(RaftIndex(7), b"state".to_vec())
        .expect("saved");
    assert_eq!(
        driven.completions.take(),
        [(7, true)],
        "no checkpoint is ahead of the log"
    );

    driven.append(batches[8..].to_vec());
    assert!(
        driven
            .log
            .wait_flushed(RaftIndex(9), Duration::ZERO)
            .expect("no failure")
    );
    assert_eq!(driven.completions.take(), [(9, true)]);

    let end = Some(Offset(77));
    driven
        .log
        .purge_to(Term(1), RaftIndex(20), end, driven.completions.done(201));
    assert_eq!(driven.completions.take(), [(201, true)]);

    driven.append(vec![records(21, 1, 1, 10)]);
    driven.log.close();
    driven.log.close();
    assert_eq!(driven.completions.take(), [(21, true)]);
    assert_eq!(read_intact(&driven.log)[0].header.base_offset, Offset(77));
    let log = open_clean(&driven.disk, small_opts());
    assert_eq!(log.bounds().end_offset, Offset(78));
}

#[test]
fn an_append_drains_a_full_queue() {
    let options = LogOptions {
        queue_ops_max: 4,
        ..small_opts()
    };
    let (mut driven, _) = DrivenLog::open(&MemoryDisk::new(), options);
    for index in 0..5 {
        assert_eq!(driven.completions.take(), [], "the queue is not full yet");
        driven.append(vec![records(index, 1, 1, 10)]);
    }

    assert_eq!(driven.completions.take().len(), 5);
    driven.append(vec![records(5, 1, 1, 10)]);
    assert_eq!(driven.completions.take(), []);
    driven.driver.run_once();
    assert_eq!(driven.completions.take(), [(5, true)]);
}

#[test]
fn work_beyond_one_group_wakes_the_driver_again() {
    let options = LogOptions {
        segment_bytes: 64 << 20,
        ..small_opts()
    };
    let (mut driven, _) = DrivenLog::open(&MemoryDisk::new(), options);
    for index in 0..3 {
        driven.append(vec![records(index, 1, 1, 5 << 20)]);
    }

    driven.was_woken();
    driven.driver.run_once();
    assert_eq!(driven.completions.take(), [(0, true), (1, true)]);
    assert!(driven.was_woken());

    driven.driver.run_once();
    assert_eq!(driven.completions.take(), [(2, true)]);
    assert!(!driven.was_woken());
}

#[test]
fn a_callback_may_append_and_read_and_order_is_preserved() {
    let mut driven = DrivenLog::new();
    let log = driven.log.clone();
    let completions = driven.completions.clone();
    let done = Box::new(move |result: io::Result<()>| {
        result.expect("appended");
        log.append(vec![records(2, 1, 1, 10)], completions.done(2))
            .expect("accepted");
        log.truncate_after(Some(RaftIndex(1)), completions.done(202));
        completions.done(0)(Ok(()));
    });
    driven
        .log
        .append(vec![records(0, 1, 1, 10)], done)
        .expect("accepted");
    driven.append(vec![records(1, 1, 1, 10)]);
    driven.driver.run_once();
    assert_eq!(
        driven.completions.take(),
        [(1, true), (2, true), (202, true), (0, true)]
    );
    assert_eq!(read_intact(&driven.log).len(), 2);
}

#[test]
fn interval_syncs_happen_when_the_driver_runs() {
    let fsync = Fsync::Interval(Duration::from_millis(5));
    let (mut driven, _) = DrivenLog::open(
        &MemoryDisk::new(),
        LogOptions {
            fsync,
            ..small_opts()
        },
    );
    driven.append(vec![records(0, 1, 1, 10)]);
    driven.driver.run_once();
    assert_eq!(
        driven.completions.take(),
        [(0, true)],
        "acknowledged once written"
    );

    was_synced(&driven.disk);
    driven.driver.run_once();
    assert!(!was_synced(&driven.disk));
    driven.clock.advance_us(5000);
    driven.driver.run_once();
    assert!(was_synced(&driven.disk));
}

#[test]
fn a_crash_before_the_driver_runs_loses_only_unacknowledged_entries() {
    for seed in 0..50 {
        let mut driven = DrivenLog::new();
        let batches: Vec<_> = (0..8).map(|index| records(index, 1, 2, 100)).collect();
        driven.append(batches[..5].to_vec());
        driven.driver.run_once();
        driven.append(batches[5..].to_vec());
        assert_eq!(driven.completions.take(), [(4, true)]);

        let crashed = driven.disk.crash(seed);
        driven.disk.take_trace();
        let DrivenLog {
            disk,
            log,
            driver,
            completions,
            ..
        } = driven;

        // The test drops the log and its driver in both orders. Neither order may write to the disk or call a callback.
        if seed % 2 == 0 {
            drop(driver);
            drop(log);
        } else {
            drop(log);
            drop(driver);
        }

        assert_eq!((disk.take_trace(), completions.take()), (vec![], vec![]));
        let (driven, report) = DrivenLog::open(&crashed, small_opts());
        assert!(report.is_clean() && report.torn.is_none(), "{report:?}");
        let read = read_intact(&driven.log);
        assert_eq!(read.len(), 5);
        assert!(
            read.iter()
                .zip(&batches)
                .all(|(read, new)| is_same(read, new))
        );
    }
}

#[test]
fn without_its_driver_a_log_is_read_only() {
    let mut driven = DrivenLog::new();
    driven.append(vec![records(0, 1, 1, 10)]);
    driven.driver.run_once();
    driven.append(vec![records(1, 1, 1, 10)]);
    driven.completions.take();

    let DrivenLog {
        disk,
        log,
        driver,
        completions,
        ..
    } = driven;
    drop(driver);
    assert_eq!(
        log.read_indexes(RaftIndex(0), RaftIndex(1), 1)
            .expect("read")
            .len(),
        1
    );

    let refused = log.append(vec![records(2, 1, 1, 10)], completions.done(2));
    assert_matches!(refused, Err(LogError::Closed));
    log.truncate_after(None, completions.done(3));
    log.save_vote(vec![1], completions.done(4));
    log.purge_to(Term(1), RaftIndex(9), Some(Offset(9)), completions.done(5));
    assert_eq!(completions.take(), [(3, false), (4, false), (5, false)]);
    assert!(log.save_checkpoint(RaftIndex(0), Vec::new()).is_err());
    assert!(
        !log.wait_flushed(RaftIndex(1), Duration::ZERO)
            .expect("no failure")
    );

    log.close();
    let (log, _) = open(&disk, small_opts());
    assert_eq!(read_intact(&log).len(), 1, "the directory is unlocked");
}

#[test]
fn the_driver_closes_the_log_cleanly_after_the_last_handle_is_dropped() {
    let driven = DrivenLog::new();
    driven.append(vec![records(0, 1, 1, 10)]);
    driven.was_woken();
    let DrivenLog {
        disk,
        log,
        mut driver,
        completions,
        woken,
        clock,
    } = driven;
    let reopen = || Log::open(disk.shared(), dir(), small_opts(), clock.clone());
    drop(log);
    assert!(woken.load(Ordering::SeqCst) > 0, "the driver is woken");
    assert_matches!(reopen(), Err(OpenError::InUse { .. }));

    while driver.run_once() {}
    assert!(!driver.run_once(), "the log stays closed");
    assert_eq!(completions.take(), [(0, true)]);
    assert_eq!(
        read_intact(&reopen().expect("the directory is unlocked").0).len(),
        1
    );
}

#[test]
fn a_failed_sync_fails_all_waiters_and_stops_writes() {
    let mut driven = DrivenLog::new();
    driven.append(vec![records(0, 1, 1, 10)]);
    driven.append(vec![records(1, 1, 1, 10)]);
    driven.disk.fail("sync", ".log", 0, io::ErrorKind::Other);
    driven.driver.run_once();
    assert_eq!(driven.completions.take(), [(0, false), (1, false)]);
    let refused = driven
        .log
        .append(vec![records(2, 1, 1, 10)], driven.completions.done(2));
    assert_matches!(refused, Err(LogError::Failed(_)));
    driven.log.close();
}
