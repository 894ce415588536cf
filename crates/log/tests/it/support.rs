//! Helpers for the tests of the log. They create batches whose content is derived from the entry's
//! index, and wait for operations to finish.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{Clock, ManualClock, SystemClock};
use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::disk::DiskLock;
use aklight_log::{
    Batch, BatchKind, Corruption, Disk, DiskFile, Log, LogBounds, LogOptions, MemoryDisk,
    OpenError, OpenReport, ReadError, RepairReport,
};

/// The name of the first segment of a log.
pub const SEGMENT: &str = "00000000000000000000.log";

/// The maximum time that a test waits before it fails. This is longer than any disk takes.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn dir() -> &'static Path {
    Path::new("/data/partition_0.log")
}

/// Returns a batch of records on `topic`. Record `n` has the timestamp `index · 1000 + n`.
pub fn records_on(topic: &str, index: u64, term: u64, records: u32, payload: usize) -> Batch {
    let mut builder = RecordBatchBuilder::new();
    for n in 0..u64::from(records) {
        let payload = vec![b'a' + ((index + n) % 26) as u8; payload];
        let time_us = index * 1000 + n;
        builder.push(&Record {
            time_us,
            ..Record::new(topic, b"k", &payload)
        });
    }

    let index = RaftIndex(index);
    let term = Term(term);
    Batch::new(index, term, BatchKind::Records, builder.finish())
}

pub fn records(index: u64, term: u64, records: u32, payload: usize) -> Batch {
    records_on("metrics/docker/web/cpu", index, term, records, payload)
}

pub fn blank(index: u64, term: u64) -> Batch {
    let index = RaftIndex(index);
    let term = Term(term);
    Batch::new(index, term, BatchKind::Blank, RecordBatch::default())
}

/// Returns options with segments that are small enough for a test to fill several. Batches that are
/// on disk are not kept in memory.
pub fn small_opts() -> LogOptions {
    LogOptions {
        segment_bytes: 4096,
        preallocate_bytes: 1024,
        tail_cache_bytes: 0,
        ..LogOptions::default()
    }
}

/// Returns options with which about six short batches fit into a segment.
pub fn small_segments() -> LogOptions {
    LogOptions {
        segment_bytes: 800,
        preallocate_bytes: 512,
        ..small_opts()
    }
}

pub fn try_open(disk: &MemoryDisk, options: LogOptions) -> Result<(Log, OpenReport), OpenError> {
    Log::open(disk.shared(), dir(), options, ManualClock::at(1))
}

pub fn open(disk: &MemoryDisk, options: LogOptions) -> (Log, OpenReport) {
    try_open(disk, options).expect("opens")
}

/// Opens a log that must not have lost data.
#[track_caller]
pub fn open_clean(disk: &MemoryDisk, options: LogOptions) -> Log {
    let (log, report) = open(disk, options);
    assert!(report.is_clean(), "{report:?}");
    log
}

pub fn new_log(options: LogOptions) -> (MemoryDisk, Log) {
    let disk = MemoryDisk::new();
    let (log, _) = open(&disk, options);
    (disk, log)
}

/// Appends each entry separately to a new log, and closes the log. Returns the entries as they were stored.
pub fn build_log(options: &LogOptions, entries: &[Batch]) -> (MemoryDisk, Vec<Batch>) {
    let (disk, log) = new_log(options.clone());
    for entry in entries {
        append(&log, vec![entry.clone()]).expect("appended");
    }
    let stored = read_intact(&log);
    log.close();
    (disk, stored)
}

pub fn open_real(dir: &Path, options: LogOptions) -> (Log, OpenReport) {
    let disk = aklight_log::RealDisk::shared();
    Log::open(disk, dir, options, SystemClock::shared()).expect("opens")
}

/// Calls `work` with a callback, and waits for the result.
pub fn wait(work: impl FnOnce(aklight_log::DoneCallback)) -> io::Result<()> {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    work(Box::new(move |result| {
        sender.send(result).expect("the test waits")
    }));
    receiver.recv_timeout(TIMEOUT).expect("completed in time")
}

/// Waits until `condition` holds.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = SystemClock::new();
    while !condition() {
        assert!(
            started.monotonic_us() < TIMEOUT.as_micros() as u64,
            "{description}"
        );
        std::thread::yield_now();
    }
}

pub fn append(log: &Log, batches: Vec<Batch>) -> io::Result<()> {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    let done = move |result| sender.send(result).expect("the test waits");
    log.append(batches, Box::new(done))
        .map_err(io::Error::other)?;
    receiver.recv_timeout(TIMEOUT).expect("completed in time")
}

pub fn truncate(log: &Log, last: Option<u64>) -> io::Result<()> {
    wait(|done| log.truncate_after(last.map(RaftIndex), done))
}

pub fn purge(log: &Log, upto: u64) -> io::Result<()> {
    wait(|done| log.purge(RaftIndex(upto), done))
}

/// Compresses every sealed segment whose compression saves space. Returns the number of compressed
/// segments.
pub fn compress(log: &Log) -> io::Result<usize> {
    let mut count = 0;
    while let Some(report) = log.compress_next(RaftIndex(u64::MAX - 1))? {
        assert!(
            report.compressed_bytes < report.bytes && count < 1000,
            "endless: {report:?}"
        );
        count += 1;
    }
    Ok(count)
}

pub fn next_index(log: &Log) -> u64 {
    log.bounds().last.map_or(0, |last| last.1.0 + 1)
}

pub fn first_index(bounds: &LogBounds) -> RaftIndex {
    bounds.purged.map_or(RaftIndex(0), |purged| purged.1.next())
}

/// Returns every batch that can be read, and the corrupt ranges between them.
pub fn read_all(log: &Log) -> (Vec<Batch>, Vec<(Offset, Offset)>) {
    let bounds = log.bounds();
    let mut next = first_index(&bounds);
    let end = bounds.last.map_or(RaftIndex(0), |last| last.1.next());
    let mut batches = Vec::new();
    let mut corruptions = Vec::new();
    while next < end {
        match log.read_indexes(next, end, 1000) {
            Ok(read) => {
                let last = read.last().expect("at least one");
                assert_eq!(read[0].header.index, next, "begins at the requested entry");
                next = last.header.index.next();
                batches.extend(read);
            }
            Err(ReadError::Corrupt {
                from,
                resume,
                resume_index,
                ..
            }) => {
                assert!(resume_index > next, "the corrupt range is not empty");
                corruptions.push((from, resume));
                next = resume_index;
            }
            Err(error) => panic!("{error}"),
        }
    }
    (batches, corruptions)
}

/// Returns the batches of a log that must be intact.
pub fn read_intact(log: &Log) -> Vec<Batch> {
    let (batches, corruptions) = read_all(log);
    assert_eq!(corruptions, [], "intact");
    batches
}

/// Returns whether a stored batch is the one that was appended.
pub fn is_same(stored: &Batch, new: &Batch) -> bool {
    let header = stored.header;
    Batch::new(header.index, header.term, header.kind, stored.body()) == *new
}

/// Returns the paths of the files with this extension, in order.
pub fn paths_with(disk: &MemoryDisk, extension: &str) -> Vec<PathBuf> {
    let files = disk.files().into_iter().map(|(path, _)| path);
    files
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .collect()
}

pub fn segment_paths(disk: &MemoryDisk) -> Vec<PathBuf> {
    paths_with(disk, "log")
}

pub fn used_bytes(disk: &MemoryDisk) -> u64 {
    disk.files().iter().map(|(_, bytes)| bytes).sum()
}

/// Whether the first segment was synced since the disk's trace was last taken.
pub fn was_synced(disk: &MemoryDisk) -> bool {
    disk.take_trace()
        .iter()
        .any(|op| op.to_string() == format!("sync {SEGMENT}"))
}

/// Corrupts both copies of the value in a file such as `vote`.
pub fn corrupt_both_slots(disk: &MemoryDisk, name: &str) {
    for slot in [0, 4096] {
        disk.flip_bit(&dir().join(name), (slot + 5) * 8);
    }
}

/// Removes a file durably.
pub fn remove_file(disk: &MemoryDisk, path: &Path) {
    disk.shared().remove(path).expect("exists");
    disk.shared().sync_dir(dir()).expect("synced");
}

/// Returns the entries from `replica` that fill a gap in the log, together with the entries
/// directly before and after the gap.
pub fn run_for(gap: &Corruption, replica: &[Batch]) -> Vec<Batch> {
    let range = gap.from_index.0.saturating_sub(1)..=gap.resume_index.0;
    replica
        .iter()
        .filter(|batch| range.contains(&batch.header.index.0))
        .cloned()
        .collect()
}

/// Returns the entries from `replica` that fill each gap in `report`.
pub fn runs_for(report: &RepairReport, replica: &[Batch]) -> Vec<Vec<Batch>> {
    report
        .remaining
        .iter()
        .map(|gap| run_for(gap, replica))
        .collect()
}

/// Returns the disk after a power loss during the sync of `batches`.
pub fn crash_during_append(
    disk: &MemoryDisk,
    log: &Log,
    batches: Vec<Batch>,
    seed: u64,
) -> MemoryDisk {
    disk.block_syncs();
    log.append(batches, Box::new(|_| {})).expect("accepted");
    disk.wait_for_blocked_sync();
    let crashed = disk.crash(seed);
    disk.unblock_syncs();
    crashed
}

/// Returns a disk with two acknowledged entries. The write of three more was interrupted by a power loss.
pub fn with_torn_write(seed: u64) -> MemoryDisk {
    let (disk, log) = new_log(LogOptions {
        preallocate_bytes: 4096,
        ..small_opts()
    });
    append(&log, vec![records(0, 1, 2, 400), records(1, 1, 2, 400)]).expect("appended");
    crash_during_append(
        &disk,
        &log,
        (2..5).map(|index| records(index, 1, 2, 300)).collect(),
        seed,
    )
}

/// The hooks that run before each operation on a file of a [`HookedDisk`].
pub trait FileHooks: Send + Sync {
    fn before_read(&self) {}
    fn before_write(&self) {}
    fn before_sync(&self) {}
}

pub struct HookedDisk(MemoryDisk, Arc<dyn FileHooks>);

struct HookedFile(Arc<dyn DiskFile>, Arc<dyn FileHooks>);

impl HookedDisk {
    pub fn shared(disk: &MemoryDisk, hooks: Arc<dyn FileHooks>) -> Arc<dyn Disk> {
        Arc::new(Self(disk.clone(), hooks))
    }
}

impl Disk for HookedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(HookedFile(self.0.open(path)?, self.1.clone())))
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(HookedFile(self.0.create(path)?, self.1.clone())))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }
    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }
    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_bytes(dir)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock(path)
    }
}

impl DiskFile for HookedFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.1.before_read();
        self.0.read_at(buffer, position)
    }
    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.1.before_write();
        self.0.write_at(parts, position)
    }
    fn sync(&self) -> io::Result<()> {
        self.1.before_sync();
        self.0.sync()
    }
    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.0.set_size(bytes)
    }
    fn preallocate(&self, from: u64, bytes: u64) -> io::Result<()> {
        self.0.preallocate(from, bytes)
    }
}
