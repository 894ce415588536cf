//! Tests appends that are written, and sometimes synced, in the thread of the caller.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::ThreadId;
use std::time::Duration;

use aklight_common::clock::{Clock, ManualClock};
use aklight_common::{Offset, RaftIndex};
use aklight_log::{Batch, Fsync, Log, LogHealth, LogOptions, MemoryDisk};
use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::support::*;

/// How long a test waits to see that nothing happens.
const IDLE_WAIT: Duration = Duration::from_millis(20);

/// The completions in order: the index of the append, the thread that ran the callback, and whether the append
/// succeeded.
struct Completions {
    sender: Sender<(u64, ThreadId, bool)>,
    received: Receiver<(u64, ThreadId, bool)>,
}

impl Completions {
    fn new() -> Self {
        let (sender, received) = unbounded();
        Self { sender, received }
    }

    fn done(&self, index: u64) -> aklight_log::DoneCallback {
        let sender = self.sender.clone();
        Box::new(move |result| {
            let completion = (index, std::thread::current().id(), result.is_ok());
            sender.send(completion).expect("the test waits");
        })
    }

    /// Appends entry `next` with `append_inline`, and increments `next`. Returns whether it completed in this thread.
    fn append_next(&self, log: &Log, next: &mut u64) -> bool {
        log.append_inline(record(*next), self.done(*next))
            .expect("accepted");
        *next += 1;
        self.is_inline(*next - 1)
    }

    /// Checks that the append of `index` succeeded. Returns whether it completed in this thread.
    fn is_inline(&self, index: u64) -> bool {
        let (completed, thread, is_ok) = self.received.recv_timeout(TIMEOUT).expect("completed");
        assert_eq!((completed, is_ok), (index, true));
        thread == std::thread::current().id()
    }
}

/// Makes each write take `write_us` microseconds and each sync `sync_us` microseconds.
/// The time passes on a manual clock.
struct DiskLatency {
    clock: Arc<ManualClock>,
    write_us: AtomicU64,
    sync_us: AtomicU64,
}

impl FileHooks for DiskLatency {
    fn before_write(&self) {
        self.clock.advance_us(self.write_us.load(Ordering::SeqCst));
    }

    fn before_sync(&self) {
        self.clock.advance_us(self.sync_us.load(Ordering::SeqCst));
    }
}

fn on_slow_disk(fsync: Fsync) -> (Log, Arc<DiskLatency>) {
    let clock = ManualClock::at(1_000_000);
    let latency = Arc::new(DiskLatency {
        clock: clock.clone(),
        write_us: AtomicU64::new(0),
        sync_us: AtomicU64::new(0),
    });
    let options = LogOptions {
        fsync,
        ..LogOptions::default()
    };
    let disk = HookedDisk::shared(&MemoryDisk::new(), latency.clone());
    let (log, _) = Log::open(disk, dir(), options, clock).expect("opens");
    (log, latency)
}

fn record(index: u64) -> Vec<Batch> {
    vec![records(index, 1, 1, 10)]
}

/// Appends entries until the log writes one directly in the calling thread. The log does so when its writer is
/// idle. Returns the index for the next entry.
fn warm_up(log: &Log, completions: &Completions) -> u64 {
    let mut next = 0;
    wait_until("an append runs inline", || {
        completions.append_next(log, &mut next)
    });
    next
}

#[test]
fn an_append_without_a_sync_completes_inline() {
    let (disk, log) = new_log(LogOptions {
        fsync: Fsync::Never,
        ..LogOptions::default()
    });
    let completions = Completions::new();
    let mut next = warm_up(&log, &completions);
    wait_until("the next one too", || {
        disk.take_trace();
        log.append_inline(record(next), completions.done(next))
            .expect("accepted");
        let is_written = disk
            .take_trace()
            .iter()
            .any(|op| op.to_string().contains(SEGMENT));
        next += 1;
        completions.is_inline(next - 1) && is_written
    });

    let read = log
        .read_offsets(Offset(0), Offset(next), 1 << 20)
        .expect("read");
    assert_eq!(read.len() as u64, next);
}

#[test]
fn appends_queue_in_order_while_the_writer_is_busy() {
    let (disk, log) = new_log(LogOptions {
        fsync: Fsync::Never,
        ..LogOptions::default()
    });
    let completions = Completions::new();
    let first = warm_up(&log, &completions);
    disk.block_syncs();
    log.save_vote(vec![1], completions.done(0));
    disk.wait_for_blocked_sync();
    for index in first..first + 3 {
        log.append_inline(record(index), completions.done(index))
            .expect("accepted");
    }

    assert!(
        completions.received.is_empty(),
        "the appends wait until the vote is saved"
    );

    disk.unblock_syncs();
    for number in [0, first, first + 1, first + 2] {
        assert!(!completions.is_inline(number), "the pool completes it");
    }

    // The writer is still busy briefly after its last callback. So the test keeps appending until the log
    // again writes directly in the calling thread.
    let mut next = first + 3;
    wait_until("the thread is done, and writes are inline again", || {
        completions.append_next(&log, &mut next)
    });
}

#[test]
fn inline_and_queued_appends_write_the_same_segments() {
    for fsync in [Fsync::Always, Fsync::Never] {
        let clock = ManualClock::at(1_000_000);
        let completions = Completions::new();
        let disks = [MemoryDisk::new(), MemoryDisk::new()];
        let [queued, inline] = disks.each_ref().map(|disk| {
            let options = LogOptions {
                fsync,
                ..small_opts()
            };
            Log::open(disk.shared(), dir(), options, clock.clone())
                .expect("opens")
                .0
        });

        let mut next = 0;
        let mut inline_count = 0;
        wait_until("a hundred appends have run inline", || {
            clock.advance_us(PAUSE_US);
            queued
                .append(record(next), completions.done(next))
                .expect("accepted");
            assert!(
                !completions.is_inline(next),
                "a plain append is left to the pool"
            );

            inline
                .append_inline(record(next), completions.done(next))
                .expect("accepted");
            inline_count += u32::from(completions.is_inline(next));
            next += 1;
            inline_count == 100
        });

        let [queued, inline] = disks.each_ref().map(|disk| {
            segment_paths(disk)
                .iter()
                .map(|path| disk.contents(path))
                .collect::<Vec<_>>()
        });
        assert!(queued.len() > 1 && queued == inline, "{fsync:?}");
    }
}

fn deferred_sync_options() -> LogOptions {
    LogOptions {
        fsync: Fsync::Interval(Duration::from_millis(5)),
        ..small_opts()
    }
}

#[test]
fn the_pool_syncs_an_inline_write_after_the_interval() {
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1_000_000);
    let (log, _) =
        Log::open(disk.shared(), dir(), deferred_sync_options(), clock.clone()).expect("opens");
    let completions = Completions::new();
    for index in 0..3 {
        disk.take_trace();
        log.append_inline(record(index), completions.done(index))
            .expect("accepted");
        let mut trace = disk.take_trace();
        let _ = completions.is_inline(index);
        clock.advance_us(5_000);
        wait_until("synced when the interval is over", || {
            trace.extend(disk.take_trace());
            trace
                .iter()
                .any(|op| op.to_string() == format!("sync {SEGMENT}"))
        });
    }
}

/// Returns a log with one record and a sync in progress. The sync began when the sync interval ended.
/// The simulated disk blocks it until the test calls `unblock_syncs`.
fn with_blocked_sync() -> (MemoryDisk, Arc<ManualClock>, Log) {
    let disk = MemoryDisk::new();
    let clock = ManualClock::at(1_000_000);
    let (log, _) =
        Log::open(disk.shared(), dir(), deferred_sync_options(), clock.clone()).expect("opens");
    append(&log, record(0)).expect("written");
    disk.block_syncs();
    clock.advance_us(5_000);
    disk.wait_for_blocked_sync();
    (disk, clock, log)
}

#[test]
fn appends_do_not_wait_for_a_background_sync() {
    let (disk, _clock, log) = with_blocked_sync();
    for index in 1..4 {
        append(&log, record(index)).expect("written while the disk is busy");
    }

    // A checkpoint needs the entries to be durable, so `save_checkpoint` must wait for a sync that covers them. Appends
    // must not wait meanwhile.
    let saving = log.clone();
    let checkpoint =
        std::thread::spawn(move || saving.save_checkpoint(RaftIndex(3), b"state".to_vec()));
    append(&log, record(4)).expect("written while the disk is busy");
    assert!(!checkpoint.is_finished());

    disk.unblock_syncs();
    checkpoint.join().expect("it ends").expect("saved");
    for seed in 0..8 {
        let (log, report) = open(&disk.crash(seed), deferred_sync_options());
        assert!(report.corruptions.is_empty(), "seed {seed}: {report:?}");
        assert!(read_intact(&log).len() >= 4, "seed {seed}");
    }
}

#[test]
fn each_waiter_gets_the_result_of_its_own_sync() {
    let (disk, log) = new_log(LogOptions {
        fsync: Fsync::Never,
        ..small_opts()
    });
    let save = |log: &Log| {
        let log = log.clone();
        std::thread::spawn(move || log.save_checkpoint(RaftIndex(0), Vec::new()))
    };
    append(&log, record(0)).expect("written");
    disk.block_syncs();

    let first = save(&log);
    disk.wait_for_blocked_sync();
    append(&log, record(1)).expect("written meanwhile");

    // The disk is set to let the running sync succeed and to fail the next one. Each caller must get the result of its
    // own sync: `first` a success, and `second` an error.
    disk.fail("sync", SEGMENT, 1, io::ErrorKind::Other);
    let second = save(&log);
    disk.unblock_syncs();
    assert!(second.join().expect("it ends").is_err());

    first.join().expect("it ends").expect("saved");
    assert!(
        log.health() != LogHealth::Writable && log.append(record(2), Box::new(|_| {})).is_err()
    );
    assert!(log.save_checkpoint(RaftIndex(0), Vec::new()).is_err());
    log.close();
}

#[test]
fn a_stalled_sync_blocks_further_writes() {
    let (disk, clock, log) = with_blocked_sync();
    clock.advance_us(1_900_000);
    append(&log, record(1)).expect("written while the disk is busy");
    clock.advance_us(200_000);
    let (sender, receiver) = crossbeam_channel::bounded(1);
    log.append_inline(
        record(2),
        Box::new(move |result| sender.send(result).expect("waits")),
    )
    .expect("accepted");

    let written = || disk.contents(&dir().join(SEGMENT)).expect("exists").len();
    let before = written();
    std::thread::sleep(IDLE_WAIT);
    assert!(
        receiver.is_empty() && written() == before,
        "nothing more is written"
    );

    disk.unblock_syncs();
    receiver
        .recv_timeout(TIMEOUT)
        .expect("completed")
        .expect("written");
}

/// Returns the position up to which the segment was known to be durable when a batch was written.
/// The position is computed from the header of that batch.
fn synced_upto(disk: &MemoryDisk, log: &Log, nth: usize) -> u64 {
    let batches = read_intact(log);
    let position: u64 = batches[..nth]
        .iter()
        .map(|batch| batch.header.stored_len())
        .sum();

    // The log can return a batch from memory before the batch is on the disk, so wait for the write.
    let mut bytes = Vec::new();
    wait_until("the batch is written", || {
        bytes = disk.contents(&dir().join(SEGMENT)).expect("exists");
        bytes.len() >= position as usize + 48
    });
    let unsynced = &bytes[position as usize + 44..][..4];
    position - u64::from(u32::from_le_bytes(unsynced.try_into().expect("four")))
}

#[test]
fn data_written_during_a_sync_is_not_marked_as_synced() {
    let (disk, _clock, log) = with_blocked_sync();
    append(&log, record(1)).expect("written meanwhile");
    disk.unblock_syncs();
    let first = read_intact(&log)[0].header.stored_len();
    let mut next = 2;
    wait_until("the sync is known to have ended", || {
        append(&log, record(next)).expect("written");
        next += 1;
        synced_upto(&disk, &log, next as usize - 1) > 0
    });
    assert_eq!(synced_upto(&disk, &log, next as usize - 1), first);
}

/// How long the tests pause between a sync and the next append, in microseconds. Without a pause, the log would expect
/// more appends. It would then leave the sync to the pool, which syncs several appends together.
const PAUSE_US: u64 = 100;

#[test]
fn a_fast_sync_runs_inline() {
    let (log, latency) = on_slow_disk(Fsync::Always);
    let completions = Completions::new();
    latency.sync_us.store(300, Ordering::SeqCst);
    log.append_inline(record(0), completions.done(0))
        .expect("accepted");
    assert!(
        !completions.is_inline(0),
        "it is not known yet how long a sync takes"
    );

    let mut next = 1;
    wait_until("syncs are known to be quick", || {
        latency.clock.advance_us(PAUSE_US);
        completions.append_next(&log, &mut next)
    });

    let is_inline = completions.append_next(&log, &mut next);
    assert!(
        !is_inline,
        "after a sync, others may want to share the next one"
    );

    latency.clock.advance_us(PAUSE_US);
    log.append(record(next), completions.done(next))
        .expect("accepted");
    assert!(
        !completions.is_inline(next),
        "a plain append is never inline"
    );

    next += 1;
    latency.clock.advance_us(PAUSE_US);
    let long = vec![records(next, 1, 1, 100_000)];
    log.append_inline(long, completions.done(next))
        .expect("accepted");
    assert!(
        !completions.is_inline(next),
        "a long write is left to the thread"
    );
}

#[test]
fn inline_writes_pause_when_the_disk_becomes_slow() {
    for fsync in [Fsync::Always, Fsync::Never] {
        let (log, latency) = on_slow_disk(fsync);
        let completions = Completions::new();
        let mut next = 0;
        let mut append = || {
            latency.clock.advance_us(PAUSE_US);
            completions.append_next(&log, &mut next)
        };
        wait_until("quick at first", &mut append);
        latency.write_us.store(3_000, Ordering::SeqCst);
        wait_until("one of them was slow", &mut append);
        assert!(!append(), "{fsync:?}: the next is left to the thread");

        latency.write_us.store(0, Ordering::SeqCst);
        assert!(!append(), "{fsync:?}: and so are others for a while");
        latency.clock.advance_us(1_000_000);
        wait_until("then it is tried again", &mut append);
    }
}

#[test]
fn the_hint_records_an_inline_write_once_it_is_committed() {
    let options = LogOptions {
        fsync: Fsync::Never,
        ..LogOptions::default()
    };
    let (disk, log) = new_log(options.clone());
    let completions = Completions::new();
    let mut next = warm_up(&log, &completions);
    wait_until("one write records both positions", || {
        let is_inline = completions.append_next(&log, &mut next);
        disk.take_trace();
        log.save_committed(b"all".to_vec());
        let trace: Vec<_> = disk.take_trace().iter().map(ToString::to_string).collect();
        is_inline && trace.len() == 1 && trace[0].starts_with("write committed")
    });

    let killed = disk.kill();
    drop(log);
    let (log, _) = open(&killed, options);
    assert_eq!(log.read_committed().as_deref(), Some(&b"all"[..]));
    assert_eq!(log.bounds().flushed, Some(RaftIndex(next - 1)));
}

/// A clock that counts how often it is read.
struct CountingClock(Arc<ManualClock>, AtomicU64);

impl Clock for CountingClock {
    fn wall_us(&self) -> u64 {
        self.0.wall_us()
    }
    fn monotonic_us(&self) -> u64 {
        self.1.fetch_add(1, Ordering::SeqCst);
        self.0.monotonic_us()
    }
}

#[test]
fn after_a_failed_sync_the_writer_is_idle() {
    let disk = MemoryDisk::new();
    let manual = ManualClock::at(1_000_000);
    let clock = Arc::new(CountingClock(manual.clone(), AtomicU64::new(0)));
    let (log, _) =
        Log::open(disk.shared(), dir(), deferred_sync_options(), clock.clone()).expect("opens");
    let completions = Completions::new();
    disk.fail_always(&["sync"], SEGMENT, io::ErrorKind::Other);
    log.append(record(0), completions.done(0))
        .expect("accepted");
    assert!(
        completions
            .received
            .recv_timeout(TIMEOUT)
            .expect("completed")
            .2,
        "it is written"
    );

    manual.advance_us(5_000);
    wait_until("the sync has failed", || {
        log.health() != LogHealth::Writable
    });
    wait_until("the clock is no longer read", || {
        let before = clock.1.load(Ordering::SeqCst);
        std::thread::sleep(IDLE_WAIT);
        clock.1.load(Ordering::SeqCst) == before
    });
}
