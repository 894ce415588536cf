//! Receives all measurements, from the pipes of the collector processes and from the parent process itself.
//!
//! The [`RecordPipeline`] assigns a topic to each record that has none yet. It passes the record to the outbox for
//! sending. An invalid line from a collector is logged and discarded.

use aklight_common::metrics::Metric;
use tracing::warn;

use crate::collector::CollectorKind;
use crate::outbox::Outbox;
use crate::record::{CollectorStats, PipeMessage, Record, parse_line};
use crate::sample::{Sample, is_payload, mark_interval};

/// Receives all measurements and passes them to the outbox, which sends them to a broker.
#[derive(Debug)]
pub struct RecordPipeline {
    id: String,
    pub outbox: Outbox,
    interval_us: u64,
    /// The latest statistics of the container collector.
    pub collector_stats: CollectorStats,
}

impl RecordPipeline {
    /// Creates a pipeline, which passes the measurements of the producer `id` to `outbox`. The collectors measure
    /// every `interval_us` microseconds.
    pub fn new(id: &str, interval_us: u64, outbox: Outbox) -> Self {
        Self {
            id: id.to_owned(),
            outbox,
            interval_us,
            collector_stats: CollectorStats::default(),
        }
    }

    /// Accepts a sample that this process measured itself.
    pub fn on_sample(&mut self, metric: Metric, sample: &Sample) {
        let payload = sample.to_json().into_bytes();
        self.submit(Record {
            topic: metric.topic(&self.id),
            payload,
        });
    }

    /// Accepts a line that a collector process wrote into its pipe.
    pub fn on_line(&mut self, collector: CollectorKind, line: Vec<u8>) {
        if let Some(metric) = collector.metric() {
            if is_payload(&line) {
                let topic = metric.topic(&self.id);
                self.submit(Record {
                    topic,
                    payload: line,
                });
            } else {
                warn!(
                    "{} wrote an invalid sample: {}",
                    collector.name(),
                    line.escape_ascii()
                );
            }
            return;
        }

        match parse_line(&line) {
            Some(PipeMessage::Record(record)) => self.submit(record),
            Some(PipeMessage::Stats(collector_stats)) => self.collector_stats = collector_stats,
            None => warn!(
                "{} wrote an invalid record: {}",
                collector.name(),
                line.escape_ascii()
            ),
        }
    }

    fn submit(&mut self, mut record: Record) {
        if record.is_sample() {
            mark_interval(&mut record.payload, self.interval_us);
        }
        self.outbox.submit(record);
    }
}
