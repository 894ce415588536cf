//! Measures only the log: writing batches to a segment, and building the index of a segment.

use std::path::Path;
use std::sync::Arc;

use aklight_common::clock::ManualClock;
use aklight_common::{Offset, RaftIndex};
use aklight_log::{Log, LogOptions, MemoryDisk, OpenedDrivenLog, WriterDriver};
use anyhow::ensure;

use super::load::{self, BATCH_RECORDS, TOPICS};

/// How many times the test records are appended to the log before the cost of building its index is measured.
const STORED_ROUNDS: u64 = 10;

fn open(disk: &MemoryDisk, options: LogOptions) -> anyhow::Result<(Log, WriterDriver)> {
    let clock = ManualClock::at(u64::from(crate::frozen_clock::START_S) * 1_000_000);
    let dir = Path::new("/data/partition_0.log");
    let OpenedDrivenLog { log, driver, .. } =
        Log::open_driven(disk.shared(), dir, options, clock, Arc::new(|| {}))?;
    Ok((log, driver))
}

fn fill(log: &Log, driver: &mut WriterDriver, rounds: u64) -> anyhow::Result<()> {
    let batches = load::batches();
    let mut index = RaftIndex(0);
    for _ in 0..rounds {
        for batch in &batches {
            let mut batch = batch.clone();
            batch.header.index = index;
            log.append(vec![batch], Box::new(drop))?;
            index = index.next();
        }
        driver.run_once();
    }

    let stored = log.bounds().end_offset.0;
    ensure!(stored == rounds * TOPICS, "{stored} records were stored");
    ensure!(
        log.bounds().flushed == log.bounds().last.map(|(_, index)| index),
        "not all synced"
    );
    Ok(())
}

/// Appends batches, ten in each write.
pub fn append(rounds: u64) -> anyhow::Result<u64> {
    let (log, mut driver) = open(&MemoryDisk::new(), load::no_fsync_options())?;
    fill(&log, &mut driver, rounds)?;
    Ok(rounds * TOPICS)
}

/// Opens a log that has no stored index, so that the index is built. Then searches the log for a topic with this index.
pub fn index(rounds: u64) -> anyhow::Result<u64> {
    let disk = MemoryDisk::new();
    // Syncs are enabled while the log is filled. Otherwise, reopening the log would rewrite the unsynced data and
    // distort the measurement.
    let (log, mut driver) = open(&disk, load::log_options())?;
    fill(&log, &mut driver, STORED_ROUNDS)?;
    log.close();

    // Search for a topic that is not in the log's first block of records. A match in that block would end the scan of
    // the index's hash table early, so the measured cost would depend on the table's order.
    let topic = load::topic(TOPICS - 1);
    let filter = |name: &str| name == topic;
    for _ in 0..rounds {
        let (log, _driver) = open(&disk, load::log_options())?;
        let end = log.bounds().end_offset;
        let mut search = log.topic_search(&filter);
        let mut next = Offset(0);
        let mut match_count = 0;
        loop {
            next = search.next(next, end);
            if next == end {
                break;
            }
            // Skip one batch, because a real reader reads at least one batch before it searches again.
            next = end.min(Offset(next.0 + BATCH_RECORDS));
            match_count += 1;
        }
        ensure!(
            match_count >= STORED_ROUNDS,
            "the topic was found {match_count} times"
        );
        log.close();
    }
    Ok(rounds * STORED_ROUNDS * TOPICS)
}
