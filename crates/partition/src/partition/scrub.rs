//! Scrubs every sealed segment, every file of a base and every block once a week, at a limited rate. The aim is to find
//! corruption on the disk while other brokers still have an intact replica.
//!
//! The first pass begins soon after the start, because the progress of an earlier pass is not stored. If a pass finds
//! corruption, the same happens as when a reader finds it: this broker restarts itself, and gets the lost records from
//! the other brokers. If there are no other brokers, the corrupt file is only reported.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_common::{PartitionId, boxed};
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{GroupId, RaftGroup, ReplicatedStateMachine};

use super::Partitions;
use crate::events::EventLog;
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
    /// The partitions of this broker.
    pub partitions: Arc<Partitions>,
    /// The clock.
    pub clock: SharedClock,
    /// Receives the events for operators.
    pub events: Arc<EventLog>,
    /// The counters and gauges.
    pub stats: Stats,
}

impl Scrubber {
    /// Scrubs the logs periodically.
    #[boxed]
    pub async fn run(self) {
        tokio::time::sleep(INITIAL_DELAY).await;
        let mut next = tokio::time::interval(PASS_INTERVAL);
        loop {
            next.tick().await;
            self.scrub_log(GroupId::Metadata).await;
            let ids: Vec<_> = self.partitions.streams().partitions().collect();
            for id in ids {
                self.scrub_log(GroupId::Partition(id)).await;
                self.scrub_files(id).await;
            }
            let now = i64::try_from(self.clock.wall_ms() / 1000).unwrap_or(i64::MAX);
            self.stats.scrub_finished.set(now);
        }
    }

    /// Returns a group, unless its stream was deleted. It is not held during a pause, which would keep its disk space.
    fn group(&self, id: GroupId) -> Option<RaftGroup> {
        match id {
            GroupId::Metadata => Some(self.partitions.metadata_group.clone()),
            GroupId::Partition(id) => Some(self.partitions.replica(id)?.group().clone()),
        }
    }

    /// Reads the files of a partition's base, and its blocks.
    async fn scrub_files(&self, id: PartitionId) {
        let files = self
            .partitions
            .replica(id)
            .map(|partition| partition.state_machine.files())
            .unwrap_or_default();
        for file in files {
            let Some(partition) = self.partitions.replica(id) else {
                return;
            };
            let bytes = file.bytes;
            let text = format!("{} is missing or has a wrong checksum", file.name);
            let verification = spawn_blocking_io(move || partition.group().verify_file(&file));

            // Compaction may have replaced the file in the meantime, or its stream may have been deleted.
            let Ok(is_intact) = verification.await else {
                continue;
            };
            if self.partitions.replica(id).is_none() {
                continue;
            }

            let corruption = (!is_intact).then_some(text);
            self.report(GroupId::Partition(id), bytes, corruption).await;
        }
    }

    /// Reports the result for one file, and pauses to keep the rate.
    async fn report(&self, id: GroupId, bytes: u64, corruption: Option<String>) {
        self.stats.scrub_read.inc_by(bytes);
        if let Some(corruption) = corruption {
            self.stats.scrub_corrupt.inc();
            self.events.error(
                "scrub",
                format!("{id} is corrupt on this disk: {corruption}"),
            );
        }

        let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64);
        tokio::time::sleep(pause).await;
    }

    /// Reads all sealed segments of one log.
    async fn scrub_log(&self, id: GroupId) {
        let mut after = None;
        loop {
            let Some(log) = self.group(id).map(|group| group.log().clone()) else {
                return;
            };
            let report = spawn_blocking_io(move || Ok(log.scrub_next(after))).await;
            let Ok(Some(report)) = report else { return };
            after = Some(report.first);
            let corruption = report.corruption.map(|error| error.to_string());
            self.report(id, report.bytes, corruption).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use aklight_common::clock::ManualClock;
    use aklight_common::record::RecordBatch;
    use aklight_common::{BrokerId, RaftIndex};
    use aklight_log::{Batch, BatchKind, Log, LogOptions, MemoryDisk, Retention};
    use aklight_raft::{BootstrapMode, GroupConfig, NoPeers, Peer, Peers, ReplicatedStateMachine};
    use tokio::sync::watch;

    use super::*;
    use crate::partition::PartitionStateMachine;
    use crate::streams::{StreamDefaults, StreamTable};
    use crate::timestamp::TimestampGenerator;

    const DIR: &str = "/partition_0.log";

    fn no_peers() -> Arc<Peers> {
        Arc::new(Peers::new(BrokerId(1), Arc::new(NoPeers)))
    }

    async fn start_group(
        disk: &MemoryDisk,
        (id, dir): (GroupId, &str),
        state_machine: Arc<dyn ReplicatedStateMachine>,
    ) -> RaftGroup {
        let options = LogOptions {
            segment_bytes: 4096,
            tail_cache_bytes: 0,
            ..LogOptions::default()
        };
        let (log, _) = Log::open(disk.shared(), Path::new(dir), options, ManualClock::at(1))
            .expect("it opens");
        let bootstrap = BootstrapMode::Members(vec![Peer {
            id: BrokerId(1),
            address: String::new(),
        }]);
        let config = GroupConfig {
            id,
            log,
            state_machine,
            peers: no_peers(),
            bootstrap,
            is_only_replica: true,
            floor: None,
            is_throttled: false,
        };
        RaftGroup::start(config).await.expect("it starts")
    }

    fn fill(log: &Log) {
        let (term, last) = log.bounds().last.expect("the first entries");
        for index in (last.0 + 1..60).map(RaftIndex) {
            let batch = Batch::new(
                index,
                term,
                BatchKind::Command,
                RecordBatch::opaque(vec![7; 500]),
            );
            log.append(vec![batch], Box::new(|_| {})).expect("appended");
        }

        assert!(
            log.wait_flushed(RaftIndex(59), Duration::from_secs(30))
                .expect("no failure")
        );
    }

    /// Starts to scrub a partition with several sealed segments. Returns its log, and the events and the statistics
    /// that report what was found.
    async fn start_scrub(disk: &MemoryDisk) -> (Log, Arc<EventLog>, Stats) {
        let id = PartitionId(0);
        let clock = ManualClock::at(5_000_000);
        let commits = Arc::new(watch::channel(0).0);
        let timestamps = Arc::new(TimestampGenerator::new(clock.clone()));
        let state = Arc::new(PartitionStateMachine::in_memory(
            timestamps.clone(),
            commits.clone(),
        ));
        let group = start_group(disk, (GroupId::Partition(id), DIR), state.clone()).await;
        let log = group.log().clone();
        fill(&log);

        // The scrubber does not read the metadata, so any state machine will do for its group.
        let metadata = Arc::new(PartitionStateMachine::in_memory(timestamps, Arc::default()));
        let metadata = start_group(disk, (GroupId::Metadata, "/metadata.log"), metadata).await;
        let streams = watch::channel(Arc::new(StreamTable::new(1))).1;
        let defaults = StreamDefaults {
            retention: Retention::default(),
            series_retention_ms: 0,
            segment_bytes: 4096,
            disk_bytes: None,
            local_bytes: None,
        };
        let (cache, actors, stop) = Default::default();
        let partitions = Arc::new(Partitions::new(
            vec![crate::partition::StartedReplica {
                id,
                group,
                state_machine: state,
            }],
            crate::partition::ProxyContext {
                peers: no_peers(),
                streams,
                commits,
                cache,
                actors,
                stop,
            },
            metadata,
            defaults,
            tokio::sync::watch::channel(Default::default()).1,
            watch::Sender::default().subscribe(),
            Arc::default(),
        ));

        let events = Arc::new(EventLog::new(clock.clone()));
        let stats = Stats::default();
        let scrub = Scrubber {
            partitions,
            clock,
            events: events.clone(),
            stats: stats.clone(),
        };
        tokio::spawn(scrub.run());
        (log, events, stats)
    }

    #[tokio::test(start_paused = true)]
    async fn corruption_is_found_within_a_week_and_reported_once() {
        let disk = MemoryDisk::new();
        let (log, events, stats) = start_scrub(&disk).await;
        tokio::time::sleep(2 * INITIAL_DELAY).await;
        let read = stats.scrub_read.get();
        assert!(read > 20_000 && stats.scrub_finished.get() == 5, "{read}");
        assert_eq!(
            (stats.scrub_corrupt.get(), log.has_found_corruption()),
            (0, false)
        );

        disk.flip_bit(&Path::new(DIR).join("00000000000000000000.log"), 8 * 1000);
        for _ in 0..3 {
            tokio::time::sleep(PASS_INTERVAL).await;
            assert!(stats.scrub_corrupt.get() >= 1 && log.has_found_corruption());
        }

        let reported = events.recent();
        assert_eq!(reported.len(), 1, "{reported:?}");
        assert!(
            reported[0].text.contains("partition 0 is corrupt"),
            "{reported:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreadable_segment_does_not_stop_the_pass() {
        let disk = MemoryDisk::new();
        let (_, events, stats) = start_scrub(&disk).await;
        disk.lose_sector(&Path::new(DIR).join("00000000000000000000.log"));
        tokio::time::sleep(2 * INITIAL_DELAY).await;
        assert_eq!(
            (stats.scrub_corrupt.get(), stats.scrub_finished.get()),
            (1, 5)
        );
        assert!(stats.scrub_read.get() > 20_000);
        assert!(
            events.recent()[0].text.contains("cannot be read"),
            "{:?}",
            events.recent()
        );
    }
}
