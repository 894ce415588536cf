//! Helpers for the tests of the log. They create batches whose content is derived from the entry's
//! index, and wait for operations to finish.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{ManualClock, SystemClock};
use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{
    Batch, BatchKind, Disk, Log, LogBounds, LogOptions, MemoryDisk, OpenReport, ReadError,
};

pub const DIR: &str = "/data/partition_0.log";

/// The maximum time that a test waits before it fails. This is longer than any disk takes.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn dir() -> &'static Path {
    Path::new(DIR)
}

/// Returns a batch of records on `topic`. Record `n` has the timestamp `index · 1000 + n`.
pub fn records_on(topic: &str, index: u64, term: u64, records: u32, payload: usize) -> Batch {
    let mut builder = RecordBatchBuilder::new();
    for n in 0..u64::from(records) {
        let payload = vec![b'a' + ((index + n) % 26) as u8; payload];
        let time_us = index * 1000 + n;
        builder.push(&Record { time_us, ..Record::new(topic, b"k", &payload) });
    }
    let (index, term) = (RaftIndex(index), Term(term));
    Batch::new(index, term, BatchKind::Records, builder.finish())
}

pub fn records(index: u64, term: u64, records: u32, payload: usize) -> Batch {
    records_on("metrics/docker/web/cpu", index, term, records, payload)
}

pub fn blank(index: u64, term: u64) -> Batch {
    let (index, term) = (RaftIndex(index), Term(term));
    Batch::new(index, term, BatchKind::Blank, RecordBatch::default())
}

/// Returns options with segments that are small enough for a test to fill several. Batches that are
/// on disk are not kept in memory.
pub fn small() -> LogOptions {
    LogOptions {
        segment_bytes: 4096,
        preallocate_bytes: 1024,
        tail_cache_bytes: 0,
        ..LogOptions::default()
    }
}

pub fn open(disk: &MemoryDisk, options: LogOptions) -> (Log, OpenReport) {
    open_on(disk.shared(), dir(), options)
}

pub fn open_on(disk: Arc<dyn Disk>, dir: &Path, options: LogOptions) -> (Log, OpenReport) {
    Log::open(disk, dir, options, ManualClock::at(1)).expect("opens")
}

pub fn open_real(dir: &Path, options: LogOptions) -> (Log, OpenReport) {
    let disk = aklight_log::RealDisk::shared();
    Log::open(disk, dir, options, SystemClock::shared()).expect("opens")
}

/// Calls `work` with a callback, and waits for the result.
pub fn wait(work: impl FnOnce(aklight_log::DoneCallback)) -> io::Result<()> {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    work(Box::new(move |result| sender.send(result).expect("the test waits")));
    receiver.recv_timeout(TIMEOUT).expect("completed in time")
}

pub fn append(log: &Log, batches: Vec<Batch>) -> io::Result<()> {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    let done = move |result| sender.send(result).expect("the test waits");
    log.append(batches, Box::new(done)).map_err(io::Error::other)?;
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
        assert!(report.compressed_bytes < report.bytes && count < 1000, "endless: {report:?}");
        count += 1;
    }
    Ok(count)
}

pub fn first_index(bounds: &LogBounds) -> RaftIndex {
    bounds.purged.map_or(RaftIndex(0), |purged| purged.1.next())
}

/// Returns every batch that can be read, and the corrupt ranges between them.
pub fn read_all(log: &Log) -> (Vec<Batch>, Vec<(Offset, Offset)>) {
    let bounds = log.bounds();
    let mut at = first_index(&bounds);
    let end = bounds.last.map_or(RaftIndex(0), |last| last.1.next());
    let (mut batches, mut corruptions) = (Vec::new(), Vec::new());
    while at < end {
        match log.read_indexes(at, end, 1000) {
            Ok(read) => {
                let last = read.last().expect("at least one");
                assert_eq!(read[0].header.index, at, "begins at the requested entry");
                at = last.header.index.next();
                batches.extend(read);
            }
            Err(ReadError::Corrupt { from, resume, resume_index, .. }) => {
                assert!(resume_index > at, "the corrupt range is not empty");
                corruptions.push((from, resume));
                at = resume_index;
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

/// Returns the paths of the segments of a log on a simulated disk, in order.
pub fn segment_paths(disk: &MemoryDisk) -> Vec<PathBuf> {
    let files = disk.files().into_iter().map(|(path, _)| path);
    files.filter(|path| path.extension().is_some_and(|e| e == "log")).collect()
}

/// Removes a file durably.
pub fn remove_file(disk: &MemoryDisk, path: &Path) {
    disk.shared().remove(path).expect("exists");
    disk.shared().sync_dir(dir()).expect("synced");
}
