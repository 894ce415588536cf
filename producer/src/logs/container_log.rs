//! The logs of the host's containers by name: their topics, and the counters of their lines.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use aklight_common::sample::STALE;
use aklight_common::series::{MetricMetadata, MetricType, RecordHeader, RecordWriter, put_field};
use aklight_protocol::monitoring::log::LogTopic;
use tokio::sync::Mutex;

use super::decoder::OutputStream;
use crate::docker::topics::ContainerTopics;
use crate::pipe::PipeBuffer;
use crate::record::Record;

/// The label `job` of the counters.
const JOB: &str = "logs";

/// The names and the help texts of the counters, in the order of [`ContainerLog::counts`].
const COUNTERS: [(&str, &str); 3] = [
    ("log_lines_total", "Lines that the container has printed."),
    (
        "log_errors_total",
        "Stored lines with a word such as error or panic.",
    ),
    (
        "log_skipped_lines_total",
        "Lines that were not stored, because of the rate limit or a refusal.",
    ),
];

/// The metadata is repeated with one of this many reports, because a broker knows only that of recent records.
const METADATA_EVERY: u64 = 100;

/// The log of all containers that have had one name, one after the other.
#[derive(Debug)]
pub(super) struct ContainerLog {
    pub name: String,
    /// The name as it is written in topics.
    pub topic_level: String,
    topics: [String; 2],
    /// Held by the container whose lines are being stored, so that those of its successor come later.
    pub lock: Arc<Mutex<()>>,
    pub lines: Cell<u64>,
    pub errors: Cell<u64>,
    pub skipped: Cell<u64>,
    /// The number of lines that a broker has refused, and that are not marked yet.
    pub refused: Cell<u64>,
    is_reported: Cell<bool>,
}

impl ContainerLog {
    pub(super) fn topic(&self, stream: OutputStream) -> &str {
        &self.topics[stream as usize]
    }

    fn counts(&self) -> [f64; 3] {
        [&self.lines, &self.errors, &self.skipped].map(|counter| counter.get() as f64)
    }

    fn add_samples(&self, values: [f64; 3], writer: &mut RecordWriter) {
        for ((metric, _), value) in COUNTERS.into_iter().zip(values) {
            let mut field = String::new();
            let labels = [("__name__", metric), ("name", &self.name)];
            put_field(&mut field, labels.into_iter());
            writer.push(&field, &value.into());
        }
    }
}

/// The logs that are in use, or whose counters have not been reported for the last time.
#[derive(Debug)]
pub(super) struct ContainerLogs {
    host: String,
    by_name: BTreeMap<String, Rc<ContainerLog>>,
    reports: u64,
}

impl ContainerLogs {
    pub(super) fn new(host: &str) -> Self {
        Self {
            host: host.to_owned(),
            by_name: BTreeMap::new(),
            reports: 0,
        }
    }

    /// Returns the log of the container `id`, which has this name.
    pub(super) fn get_or_create(&mut self, name: &str, id: &str) -> Rc<ContainerLog> {
        let log = self.by_name.entry(name.to_owned()).or_insert_with(|| {
            let topics = ContainerTopics::new(&self.host, name, id);
            let topic = |stream: OutputStream| LogTopic::Container {
                host: &self.host,
                container: topics.name(),
                stream: stream.name(),
            };
            Rc::new(ContainerLog {
                name: name.to_owned(),
                topic_level: topics.name().to_owned(),
                topics: OutputStream::ALL.map(|stream| topic(stream).to_string()),
                lock: Arc::default(),
                lines: Cell::default(),
                errors: Cell::default(),
                skipped: Cell::default(),
                refused: Cell::default(),
                is_reported: Cell::default(),
            })
        });
        log.clone()
    }

    /// Adds the samples of the counters to `out`, and forgets the logs that are no longer in use. A container that has
    /// printed nothing has no series.
    pub(super) fn report(&mut self, now_ms: u64, interval_ms: u64, out: &mut PipeBuffer) {
        let header = |ts_ms: u64| RecordHeader {
            ts: Some(ts_ms.cast_signed()),
            job: JOB.to_owned(),
            instance: self.host.clone(),
            interval_ms: Some(interval_ms),
            ..RecordHeader::default()
        };
        let printing = || self.by_name.values().filter(|log| log.lines.get() > 0);

        let mut counts_header = header(now_ms - 1);
        if printing().next().is_some() {
            if self.reports.is_multiple_of(METADATA_EVERY) {
                counts_header.metadata = metadata();
            }
            self.reports += 1;
        }

        // A series begins with 0, so that `increase` counts its first lines, and ends with a staleness marker.
        let mut zeros = RecordWriter::new(header(now_ms.saturating_sub(interval_ms / 2)));
        let mut counts = RecordWriter::new(counts_header);
        let mut ends = RecordWriter::new(header(now_ms));
        for log in printing() {
            if !log.is_reported.replace(true) {
                log.add_samples([0.0; 3], &mut zeros);
            }
            log.add_samples(log.counts(), &mut counts);
            if Rc::strong_count(log) == 1 {
                log.add_samples([STALE; 3], &mut ends);
            }
        }
        self.by_name.retain(|_, log| Rc::strong_count(log) > 1);

        for (topic, payloads) in [zeros, counts, ends].map(RecordWriter::finish) {
            for payload in payloads {
                let topic = topic.clone();
                out.push_record(&Record { topic, payload });
            }
        }
    }
}

fn metadata() -> BTreeMap<String, MetricMetadata> {
    let describe = |(name, help): (&str, &str)| {
        let metadata = MetricMetadata {
            r#type: MetricType::Counter,
            help: help.to_owned(),
            ..MetricMetadata::default()
        };
        (name.to_owned(), metadata)
    };
    COUNTERS.into_iter().map(describe).collect()
}
