//! Tests many logs that share the threads of the process.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::RaftIndex;
use aklight_common::clock::{ManualClock, SharedClock};
use aklight_log::{Fsync, Log, LogHealth, LogOptions, MemoryDisk};
use crossbeam_channel::{bounded, unbounded};

use crate::support::*;

/// The maximum number of threads that run writers.
const WRITERS_MAX: usize = 16;

/// Returns how many threads of this process have a name.
fn threads_named(name: &str) -> usize {
    let threads = std::fs::read_dir("/proc/self/task")
        .expect("listed")
        .flatten();
    let names = threads.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|actual| actual.trim_end() == name).count()
}

#[test]
fn a_thousand_logs_are_written_and_synced_by_few_threads() {
    const LOGS: usize = 1000;
    const ENTRIES: u64 = 3;

    let clock = ManualClock::at(1);
    let open_nth = |nth: usize| {
        let modes = [Fsync::Always, Fsync::Interval(Duration::from_millis(200))];
        let disk = MemoryDisk::new();
        let options = LogOptions {
            fsync: modes[nth % 2],
            ..small_opts()
        };
        let (log, _) = Log::open(disk.shared(), dir(), options, clock.clone()).expect("opens");
        disk.take_trace();
        (disk, log)
    };
    let logs: Vec<_> = (0..LOGS).map(open_nth).collect();
    let (sender, completions) = unbounded();
    for index in 0..ENTRIES {
        for (nth, (_, log)) in logs.iter().enumerate() {
            let sender = sender.clone();
            let done = move |result| drop(sender.send((nth, index, result)));
            log.append(vec![records(index, 1, 1, 10)], Box::new(done))
                .expect("accepted");
        }
    }

    let mut next = [0; LOGS];
    for _ in 0..ENTRIES * LOGS as u64 {
        let (nth, index, result) = completions.recv_timeout(TIMEOUT).expect("completed");
        assert_eq!((index, result.is_ok()), (next[nth], true), "log {nth}");
        next[nth] += 1;
    }

    clock.advance_us(200_000);
    for (disk, _) in &logs {
        wait_until("every log is synced", || was_synced(disk));
    }
    for (name, threads_max) in [
        ("log writer", WRITERS_MAX),
        ("log syncer", 8),
        ("log timer", 1),
    ] {
        wait_until(name, || (1..=threads_max).contains(&threads_named(name)));
    }
}

#[test]
fn a_hung_disk_does_not_stall_other_logs() {
    let (hung_disk, hung) = new_log(small_opts());
    hung_disk.block_syncs();
    let (sender, completions) = unbounded();
    for index in 0..2 * WRITERS_MAX as u64 {
        let sender = sender.clone();
        let done = move |_| sender.send(index).expect("the test waits");
        hung.append(vec![blank(index, 1)], Box::new(done))
            .expect("accepted");
    }

    hung_disk.wait_for_blocked_sync();
    append(&new_log(small_opts()).1, vec![blank(0, 1)]).expect("appended");
    assert!(completions.is_empty());
    hung_disk.unblock_syncs();
    hung.close();
    assert!(completions.try_iter().eq(0..2 * WRITERS_MAX as u64));
}

#[test]
fn an_append_waits_while_the_queue_is_full() {
    let (disk, log) = new_log(LogOptions {
        queue_ops_max: 3,
        ..small_opts()
    });
    disk.block_syncs();
    log.append(vec![blank(0, 1)], Box::new(drop))
        .expect("accepted");
    disk.wait_for_blocked_sync();

    let accepted = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for index in 1..100 {
                log.append(vec![blank(index, 1)], Box::new(drop))
                    .expect("accepted");
                accepted.store(index, Ordering::SeqCst);
            }
        });

        // The entry that waits for space can already be read.
        wait_until("the queue is full", || next_index(&log) >= 5);
        append(&new_log(small_opts()).1, vec![blank(0, 1)]).expect("appended");
        let state = (accepted.load(Ordering::SeqCst), next_index(&log));
        disk.unblock_syncs();
        assert_eq!(state, (3, 5));
    });
    assert!(
        log.wait_flushed(RaftIndex(99), TIMEOUT)
            .expect("no failure")
    );
}

#[test]
fn callbacks_in_all_threads_may_close_other_logs() {
    let disk = MemoryDisk::new();
    let clock: SharedClock = ManualClock::at(1);
    let open_in = move |disk: &MemoryDisk, name: String| {
        Log::open(
            disk.shared(),
            &PathBuf::from(name),
            small_opts(),
            clock.clone(),
        )
    };
    let open_pair = |nth| {
        ["first", "second"].map(|name| open_in(&disk, format!("/{name}{nth}")).expect("opens").0)
    };
    let pairs: Vec<_> = (0..3 * WRITERS_MAX).map(open_pair).collect();
    let (sender, reopened) = unbounded();

    // The logs fill the pool and its queue before the first callback runs.
    disk.block_syncs();
    let mut logs = Vec::new();
    for (nth, [first, second]) in pairs.into_iter().enumerate() {
        let sender = sender.clone();
        let disk = disk.clone();
        let open_in = open_in.clone();
        let done = move |_| {
            drop(second);
            let is_unlocked = open_in(&disk, format!("/second{nth}")).is_ok();
            sender.send(is_unlocked).expect("the test waits");
        };
        first
            .append(vec![blank(0, 1)], Box::new(done))
            .expect("accepted");
        logs.push(first);
    }

    disk.unblock_syncs();
    for _ in &logs {
        assert_eq!(
            reopened.recv_timeout(TIMEOUT),
            Ok(true),
            "the drop has closed the log"
        );
    }
}

#[test]
fn two_callbacks_may_close_each_others_logs() {
    let [(first_disk, first), (second_disk, second)] = [(); 2].map(|()| new_log(small_opts()));
    let (start_tx, start_rx) = bounded::<()>(0);
    for (log, other) in [(&first, second.clone()), (&second, first.clone())] {
        let start_rx = start_rx.clone();
        let done = move |_| {
            let _ = start_rx.recv();
            drop(other);
        };
        log.append(vec![blank(0, 1)], Box::new(done))
            .expect("accepted");
        assert!(log.wait_flushed(RaftIndex(0), TIMEOUT).expect("no failure"));
    }

    drop((first, second, start_tx));
    for disk in [first_disk, second_disk] {
        wait_until("both logs close", || try_open(&disk, small_opts()).is_ok());
    }
}

#[test]
fn a_log_that_is_dropped_during_a_panic_is_closed_properly() {
    let options = LogOptions {
        fsync: Fsync::Never,
        ..small_opts()
    };
    let (disk, log) = new_log(options.clone());
    let panicking = std::thread::spawn(move || {
        log.append(vec![records(0, 1, 1, 10)], Box::new(drop))
            .expect("accepted");
        log.save_vote(vec![1], Box::new(drop));
        panic!("injected");
    });
    assert!(panicking.join().is_err());

    for seed in 0..8 {
        assert_eq!(
            read_intact(&open_clean(&disk.crash(seed), options.clone())).len(),
            1
        );
    }
}

struct PanickingSync(AtomicU64);

impl FileHooks for PanickingSync {
    fn before_sync(&self) {
        assert_eq!(self.0.load(Ordering::SeqCst), 0, "injected");
    }
}

#[test]
fn a_panic_in_a_background_sync_fails_the_log() {
    let hooks = Arc::new(PanickingSync(AtomicU64::new(0)));
    let disk = HookedDisk::shared(&MemoryDisk::new(), hooks.clone());
    let options = LogOptions {
        fsync: Fsync::Never,
        ..small_opts()
    };
    let (log, _) = Log::open(disk, dir(), options, ManualClock::at(1)).expect("opens");
    append(&log, vec![blank(0, 1)]).expect("written");
    hooks.0.store(1, Ordering::SeqCst);
    assert!(log.save_checkpoint(RaftIndex(0), Vec::new()).is_err());
    assert_ne!(log.health(), LogHealth::Writable);
}
