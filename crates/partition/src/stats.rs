//! The broker's counters and gauges. Clones share their values.

use std::collections::BTreeSet;
use std::sync::Arc;

use aklight_protocol::monitoring::topics::SAMPLES_PREFIX;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Counters and gauges, as `/metrics` shows them (each with the prefix `aklight_`).
#[derive(Debug, Clone, Default)]
pub struct Stats {
    /// Records acknowledged to producers.
    pub records_stored: Counter,
    /// Bytes of lines read from clients.
    pub bytes_received: Counter,
    /// Records pushed to subscribers.
    pub records_pushed: Counter,
    /// Commands rejected with ERR.
    pub commands_refused: Counter,
    /// Connections open now.
    pub connections: Gauge,
    /// The saved sessions and groups of MQTT and Kafka clients, in the whole cluster.
    pub client_states: Gauge,
    /// Connections refused because the maximum number of connections was reached.
    pub connections_refused: Counter,
    /// Clients disconnected because they did not read the data that was sent to them.
    pub slow_clients_disconnected: Counter,
    /// The number of bytes that records may take on the disk, or 0 if there is no limit.
    pub disk_bytes_max: Gauge,
    /// How many of them are taken by the streams that never delete records. `/metrics` does not show it.
    pub unlimited_bytes: Gauge,
    /// The free space on the disk of the data directory, in bytes.
    pub disk_free_bytes: Gauge,
    /// 1 while requests to the object store fail.
    pub object_store_failing: Gauge,
    /// The partitions whose replica on this broker neither sends nor expects heartbeats.
    pub quiescent_partitions: Gauge,
    /// The time at which the last scrub pass ended, in seconds since the Unix epoch. It is 0 until the first pass has
    /// ended.
    pub scrub_finished: Gauge,
    /// Bytes of sealed segments read by the scrubber.
    pub scrub_read: Counter,
    /// Sealed segments that were found corrupt.
    pub scrub_corrupt: Counter,
    /// The series stores of all partitions.
    pub series: SeriesStats,
}

/// The counters and gauges of the series stores.
#[derive(Debug, Clone, Default)]
pub struct SeriesStats {
    /// The series that have had a sample within an hour.
    pub active: Gauge,
    /// The size of all blocks in bytes.
    pub block_bytes: Gauge,
    /// The size that all blocks may have, or 0 if there is no limit.
    pub block_bytes_max: Gauge,
    /// The samples in all blocks.
    pub block_samples: Gauge,
    /// The total length of the days that have a block.
    pub history_seconds: Gauge,
    /// The blocks that are missing or corrupt, and not repaired yet.
    pub corrupt_blocks: Gauge,
    /// Samples of OTLP and remote write that were refused.
    pub refused_samples: Counter,
    /// Acknowledged samples that the history does not have as they were sent.
    pub irregular_samples: IrregularSamples,
}

/// Why the history does not have an acknowledged sample as it was sent.
#[derive(Debug, Clone, Copy)]
pub enum Irregularity {
    /// Its series has another value at that time.
    Conflict,
    /// It is older than the retention.
    Expired,
    /// It is not valid.
    Invalid,
    /// It has the time of its arrival, because its own is not plausible.
    ReplacedTime,
    /// It was refused, because its source has too many series. A record that is refused whole counts once.
    SourceLimit,
}

/// Counts samples by their topic, and by what has happened to them.
#[derive(Debug, Clone, Default)]
pub struct IrregularSamples {
    counters: Family<[(&'static str, String); 2], Counter>,
    /// The topics that have counters of their own.
    topics: Arc<Mutex<BTreeSet<String>>>,
}

impl IrregularSamples {
    /// Each counter becomes a series, so further topics are counted together.
    const TOPICS_MAX: usize = 100;

    /// Counts samples of a topic that were irregular for this reason.
    pub fn add(&self, topic: &str, reason: Irregularity, count: u64) {
        let reason = match reason {
            Irregularity::Conflict => "conflict",
            Irregularity::Expired => "expired",
            Irregularity::Invalid => "invalid",
            Irregularity::ReplacedTime => "replaced_time",
            Irregularity::SourceLimit => "source_limit",
        };

        // One wrong clock affects all topics of a host.
        let host = topic
            .strip_prefix(SAMPLES_PREFIX)
            .and_then(|rest| rest.split('/').next());
        let mut source = match host {
            Some(host) => format!("metrics/docker/{host}/#"),
            None => topic.to_owned(),
        };

        let mut topics = self.topics.lock();
        if topics.len() < Self::TOPICS_MAX {
            topics.insert(source.clone());
        } else if !topics.contains(&source) {
            "other topics".clone_into(&mut source);
        }

        self.counters
            .get_or_create(&[("source", source), ("reason", reason.to_owned())])
            .inc_by(count);
    }
}

impl SeriesStats {
    fn register(&self, registry: &mut Registry) {
        let gauges = [
            (
                "active",
                "Series that have had a sample within an hour",
                &self.active,
            ),
            ("block_bytes", "Bytes of all blocks", &self.block_bytes),
            (
                "block_limit_bytes",
                "Bytes that blocks may take before the oldest day is deleted; 0 without a limit",
                &self.block_bytes_max,
            ),
            (
                "block_samples",
                "Samples in all blocks",
                &self.block_samples,
            ),
            (
                "history_seconds",
                "Total length of the days that have a block",
                &self.history_seconds,
            ),
            (
                "corrupt_blocks",
                "Blocks that are missing or corrupt, and not repaired yet",
                &self.corrupt_blocks,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }

        registry.register(
            "refused_samples",
            "Samples of OTLP and remote write that were refused",
            self.refused_samples.clone(),
        );
        registry.register(
            "irregular_samples",
            "Samples that the history does not have as they were sent",
            self.irregular_samples.counters.clone(),
        );
    }
}

impl Stats {
    /// Registers all counters and gauges.
    pub fn register(&self, registry: &mut Registry) {
        let mut counter = |name: &str, help: &str, counter: &Counter| {
            registry.register(name, help, counter.clone());
        };
        counter(
            "records_stored",
            "Records acknowledged to producers",
            &self.records_stored,
        );
        counter(
            "received_bytes",
            "Bytes of lines read from clients",
            &self.bytes_received,
        );
        counter(
            "records_pushed",
            "Records pushed to subscribers",
            &self.records_pushed,
        );
        counter(
            "commands_refused",
            "Commands rejected with ERR",
            &self.commands_refused,
        );
        counter(
            "connections_refused",
            "Connections refused because the limit was reached",
            &self.connections_refused,
        );
        counter(
            "slow_clients_disconnected",
            "Clients disconnected because they stopped reading",
            &self.slow_clients_disconnected,
        );
        counter(
            "scrub_read_bytes",
            "Bytes of sealed segments read by the scrubber",
            &self.scrub_read,
        );
        counter(
            "scrub_corrupt_segments",
            "Sealed segments that the scrubber found corrupt",
            &self.scrub_corrupt,
        );

        registry.register(
            "scrub_last_pass_timestamp_seconds",
            "When the last scrub pass finished; 0 if not since the start",
            self.scrub_finished.clone(),
        );
        registry.register(
            "records_disk_limit_bytes",
            "Bytes that all partitions may take before the oldest records are deleted; 0 without a limit",
            self.disk_bytes_max.clone(),
        );
        registry.register(
            "object_store_failing",
            "1 while the object store cannot be used, so that old data stays on the local disk",
            self.object_store_failing.clone(),
        );
        registry.register(
            "client_states",
            "Sessions and groups of MQTT and Kafka clients that the cluster keeps",
            self.client_states.clone(),
        );
        registry.register(
            "quiescent_partitions",
            "Idle partitions whose replica on this broker neither sends nor expects heartbeats",
            self.quiescent_partitions.clone(),
        );
        registry.register(
            "disk_free_bytes",
            "Free space on the disk of the data directory",
            self.disk_free_bytes.clone(),
        );
        registry.register(
            "connections",
            "Connections open now",
            self.connections.clone(),
        );

        self.series
            .register(registry.sub_registry_with_prefix("series"));
    }
}

/// How often partitions with a single replica took each write path. The simulation checks that it covers them all.
#[derive(Debug, Clone, Copy, Default)]
pub struct WritePathCounts {
    /// Batches that their callers stored without the partition's actor.
    pub mailbox_inline: u64,
    /// Entries that were committed without openraft and written by their callers.
    pub log_inline: u64,
    /// Entries that were committed without openraft and written by the log's writer.
    pub log_queued: u64,
}

impl std::iter::Sum for WritePathCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        let mut total = Self::default();
        for count in counts {
            total.mailbox_inline += count.mailbox_inline;
            total.log_inline += count.log_inline;
            total.log_queued += count.log_queued;
        }
        total
    }
}
