//! Reports events to the oracle. Also assigns the numbers that identify records, connections and requests in these
//! reports.

use std::fmt::Write as _;
use std::sync::Arc;

use aklight_oracle::{
    Event, Oracle, ProduceOutcome, ProducerSequence, QueueCounts, RecordCounts, RecordId,
    StreamEvent, StreamOracle, TimeLimits, Violation,
};
use aklight_workloads::EventRecorder;
use parking_lot::Mutex;

use crate::trace::Trace;

/// The maximum time from the end of all faults until the cluster is healthy, in simulated microseconds. The limit
/// allows for three delays. Elections take 2 s each, and some have no result. Clients wait 8 s for a response, and
/// pause before their next attempt. A replica may have to catch up.
pub const CONVERGE_US_MAX: u64 = 90_000_000;

/// Reports the events of a run to the oracle. Clones share the history.
#[derive(Clone)]
pub struct HistoryRecorder {
    inner: Arc<Mutex<RecorderState>>,
    trace: Trace,
    limits: TimeLimits,
}

struct RecorderState {
    oracle: Oracle,
    streams: StreamOracle,
    /// The requests to change streams, with their times and results.
    request_log: Vec<String>,
    text: String,
    records: u64,
    connections: u32,
    requests: u64,
}

impl HistoryRecorder {
    /// Returns a recorder with an empty history. Brokers must keep each record for `retention_us`.
    pub fn new(trace: Trace, retention_us: u64) -> Self {
        let limits = TimeLimits {
            converge_us_max: CONVERGE_US_MAX,
            retention_us,
        };
        let inner = RecorderState {
            oracle: Oracle::new(limits),
            streams: StreamOracle::default(),
            request_log: Vec::new(),
            text: String::new(),
            records: 0,
            connections: 0,
            requests: 0,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            trace,
            limits,
        }
    }

    /// Adds a request to change a stream, which has just ended, to the [`Self::request_log`].
    pub fn log_request(&self, started_us: u64, text: &str) {
        let from = started_us as f64 / 1e6;
        let to = self.now_us() as f64 / 1e6;
        let line = format!("request from {from:.3} s to {to:.3} s: {text}");
        self.trace.log(format_args!("{line}"));
        self.inner.lock().request_log.push(line);
    }

    /// Returns the requests to change streams, for the report of a failed run.
    pub fn request_log(&self) -> Vec<String> {
        self.inner.lock().request_log.clone()
    }

    /// Prints a line with `--trace`.
    pub fn log(&self, text: std::fmt::Arguments<'_>) {
        self.trace.log(text);
    }

    /// Reports that a client requests the end offsets of partitions. Returns a number that identifies the request.
    /// The caller must include this number when it reports the response.
    pub fn request_end_offsets(&self) -> u64 {
        let request_id = {
            let mut inner = self.inner.lock();
            inner.requests += 1;
            inner.requests
        };
        self.observe(&Event::EndOffsetsRequested { request_id });
        request_id
    }

    /// Returns how many records were sent, acknowledged and received so far.
    pub fn counts(&self) -> RecordCounts {
        self.inner.lock().oracle.counts()
    }

    /// Ends the recording of events. Returns the violations that the oracle found, and the number of further violations
    /// that were left out of the list.
    pub fn finish(&self) -> (Vec<Violation>, u64) {
        let mut inner = self.inner.lock();
        let unused = Oracle::new(self.limits);
        let (mut violations, omitted) = std::mem::take(&mut inner.streams).finish();
        let (more, more_omitted) = std::mem::replace(&mut inner.oracle, unused).finish();
        violations.extend(more);
        (violations, omitted + more_omitted)
    }
}

/// Each event is also recorded in the trace.
impl EventRecorder for HistoryRecorder {
    fn now_us(&self) -> u64 {
        self.trace.now_us()
    }

    fn next_connection_id(&self) -> u32 {
        let mut inner = self.inner.lock();
        inner.connections += 1;
        inner.connections
    }

    fn observe(&self, event: &Event) {
        let mut inner = self.inner.lock();
        inner.text.clear();
        // Writing to a `String` cannot fail.
        let _ = write!(inner.text, "{event:?}");
        self.trace.record(&inner.text, &[]);
        let violations = inner.oracle.violations().len();
        inner.oracle.observe(event);
        for found in inner.oracle.violations().iter().skip(violations) {
            self.trace.log(format_args!("VIOLATION {found}"));
        }
    }

    fn send(
        &self,
        connection: u32,
        key: u32,
        topic: u16,
        sequence: Option<ProducerSequence>,
    ) -> RecordId {
        let record = {
            let mut inner = self.inner.lock();
            inner.records += 1;
            RecordId(inner.records - 1)
        };
        self.observe(&Event::Sent {
            record,
            connection,
            key,
            topic,
            sequence,
        });
        record
    }

    fn complete(&self, record: RecordId, outcome: ProduceOutcome) {
        self.observe(&Event::ProduceCompleted {
            record,
            outcome,
            at_us: self.trace.now_us(),
        });
    }

    fn queue_counts(&self) -> QueueCounts {
        self.inner.lock().oracle.queue_counts()
    }

    fn stream(&self, event: &StreamEvent) {
        match event {
            StreamEvent::Read {
                broker,
                started_us,
                records,
            } => {
                self.trace
                    .record("full read", &[broker.0, *started_us, records.len() as u64]);
            }
            _ => self.trace.record(&format!("{event:?}"), &[]),
        }

        let mut inner = self.inner.lock();
        let violations = inner.streams.violations().len();
        inner.streams.observe(self.trace.now_us(), event);
        for found in inner.streams.violations().iter().skip(violations) {
            self.trace.log(format_args!("VIOLATION {found}"));
        }
    }

    fn with_streams<T>(&self, inspect: impl FnOnce(&StreamOracle) -> T) -> T {
        inspect(&self.inner.lock().streams)
    }
}
