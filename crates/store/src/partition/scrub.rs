//! Scrubs every sealed segment once a week, at a limited rate. The aim is to find corruption on the disk while other
//! brokers still have an intact replica.
//!
//! The first pass begins soon after the start, because the progress of an earlier pass is not stored. If a pass finds
//! corruption, the same happens as when a reader finds it: this broker restarts itself, and gets the lost records from
//! the other brokers. If there are no other brokers, the corrupt file is only reported.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_log::Log;

use crate::events::EventLog;
use crate::replication::spawn_blocking_io;
use crate::stats::Stats;

/// How long a broker waits before its first scrub, because it has other work after its start.
const INITIAL_DELAY: Duration = Duration::from_secs(60);

/// The time from the beginning of one pass (a check of all sealed segments) to the beginning of the next. A pass that
/// takes longer is not interrupted.
const PASS_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The average rate, in bytes per second, at which logs are read to find corruption. The task reads a whole segment,
/// usually 64 MiB, and then pauses. At this rate, reading 2 TiB takes a week.
const BYTES_PER_SECOND: u64 = 4 << 20;

/// Reads logs to find corruption.
pub struct Scrubber {
    /// The logs, each with the name of its Raft group.
    pub logs: Vec<(String, Log)>,
    pub clock: SharedClock,
    pub events: Arc<EventLog>,
    pub stats: Stats,
}

impl Scrubber {
    /// Scrubs the logs periodically.
    pub async fn run(self) {
        tokio::time::sleep(INITIAL_DELAY).await;
        let mut next = tokio::time::interval(PASS_INTERVAL);
        loop {
            next.tick().await;
            for (name, log) in &self.logs {
                self.scrub_log(name, log).await;
            }
            let now = i64::try_from(self.clock.wall_ms() / 1000).unwrap_or(i64::MAX);
            self.stats.scrub_finished.set(now);
        }
    }

    /// Reads all sealed segments of one log.
    async fn scrub_log(&self, name: &str, log: &Log) {
        let mut after = None;
        loop {
            let log = log.clone();
            let report = spawn_blocking_io(move || Ok(log.scrub_next(after))).await;
            let Ok(Some(report)) = report else { return };
            after = Some(report.first);
            self.stats.scrub_read.inc_by(report.bytes);
            if let Some(corruption) = report.corruption {
                self.stats.scrub_corrupt.inc();
                self.events.error("scrub", format!("{name} is corrupt on this disk: {corruption}"));
            }
            let pause = Duration::from_secs_f64(report.bytes as f64 / BYTES_PER_SECOND as f64);
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use aklight_common::clock::ManualClock;
    use aklight_common::record::RecordBatch;
    use aklight_common::{RaftIndex, Term};
    use aklight_log::{Batch, BatchKind, LogOptions, MemoryDisk};

    use super::*;

    const DIR: &str = "/partition_0.log";

    fn filled_log(disk: &MemoryDisk) -> Log {
        let options =
            LogOptions { segment_bytes: 4096, tail_cache_bytes: 0, ..LogOptions::default() };
        let (log, _) = Log::open(disk.shared(), Path::new(DIR), options, ManualClock::at(1))
            .expect("it opens");
        for index in (0..60).map(RaftIndex) {
            let batch =
                Batch::new(index, Term(1), BatchKind::Command, RecordBatch::opaque(vec![7; 500]));
            log.append(vec![batch], Box::new(|_| {})).expect("appended");
        }
        assert!(log.wait_flushed(RaftIndex(59), Duration::from_secs(30)).expect("no failure"));
        log
    }

    /// Starts a scrub of this log. Returns the events and the statistics that report what was found.
    fn start_scrub(log: &Log) -> (Arc<EventLog>, Stats) {
        let clock = ManualClock::at(5_000_000);
        let (events, stats) = (Arc::new(EventLog::new(clock.clone())), Stats::default());
        let logs = vec![("partition 0".to_owned(), log.clone())];
        let scrub = Scrubber { logs, clock, events: events.clone(), stats: stats.clone() };
        tokio::spawn(scrub.run());
        (events, stats)
    }

    #[tokio::test(start_paused = true)]
    async fn corruption_is_found_within_a_week_and_reported_once() {
        let disk = MemoryDisk::new();
        let log = filled_log(&disk);
        let (events, stats) = start_scrub(&log);
        tokio::time::sleep(2 * INITIAL_DELAY).await;
        let read = stats.scrub_read.get();
        assert!(read > 20_000 && stats.scrub_finished.get() == 5, "{read}");
        assert_eq!((stats.scrub_corrupt.get(), log.has_found_corruption()), (0, false));
        disk.flip_bit(&Path::new(DIR).join("00000000000000000000.log"), 8 * 1000);
        for _ in 0..3 {
            tokio::time::sleep(PASS_INTERVAL).await;
            assert!(stats.scrub_corrupt.get() >= 1 && log.has_found_corruption());
        }
        let reported = events.recent();
        assert_eq!(reported.len(), 1, "{reported:?}");
        assert!(reported[0].text.contains("partition 0 is corrupt"), "{reported:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreadable_segment_does_not_stop_the_pass() {
        let disk = MemoryDisk::new();
        let log = filled_log(&disk);
        disk.lose_sector(&Path::new(DIR).join("00000000000000000000.log"));
        let (events, stats) = start_scrub(&log);
        tokio::time::sleep(2 * INITIAL_DELAY).await;
        assert_eq!((stats.scrub_corrupt.get(), stats.scrub_finished.get()), (1, 5));
        assert!(stats.scrub_read.get() > 20_000);
        assert!(events.recent()[0].text.contains("cannot be read"), "{:?}", events.recent());
    }
}
