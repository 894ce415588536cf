//! Simulated clients. They report the responses of the brokers to the oracle, and connect to another broker after a
//! failure. All speak the line protocol, except `kafka`, `mqtt` and `transactions`. Those that `aklight-chaos` also
//! runs are in [`aklight_workloads`], for which [`ClientContext`] is the environment.
//!
//! All clients run on one runtime. Each has its own random numbers, so that its behaviour depends only on the responses
//! that it gets.

mod auditor;
pub mod backup;
mod frames;
pub mod kafka;
pub mod mqtt;
pub mod pipeline;
mod queues;
mod reader;
pub mod series;
pub mod streams;
pub mod transactions;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::queue::TOPIC_PREFIX;
use aklight_oracle::{ObservedRecord, RecordId, Rule};
use aklight_protocol::wire::Reply;
use aklight_workloads::consumer::ConsumerTracker;
use aklight_workloads::{
    ClientHarness, Connection, ConnectionError, ConnectionInfo, EventRecorder, RunPhase,
    UNKNOWN_KEY, parse_key, parse_number,
};
pub use auditor::{AuditStatus, audit};
use parking_lot::Mutex;
pub use queues::{QUEUES, create};
pub use reader::read;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::Duration;

use crate::listeners::{Protocol, SimListeners};
use crate::recorder::HistoryRecorder;
use crate::rng::SeededRng;

/// The numbers that stand for a topic and a record that no client has sent.
const UNKNOWN_TOPIC: u16 = u16::MAX;
const UNKNOWN_RECORD: u64 = u64::MAX >> 1;

/// How long a client waits for a response. A broker takes at most 5 s to acknowledge or refuse a record. The other 3 s
/// allow for a broker that is paused in the meantime.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The maximum length of a line that a simulated client receives, in bytes.
const LINE_BYTES_MAX: usize = 1 << 16;

/// The parts of the simulation that a client uses.
#[derive(Clone)]
pub struct ClientContext {
    pub rng: SeededRng,
    pub listeners: SimListeners,
    pub recorder: HistoryRecorder,
    pub phase: watch::Receiver<RunPhase>,
    pub progress: Arc<ClientProgress>,
    /// Whether the run has queues. Retention then deletes records after a few seconds.
    pub has_queues: bool,
    /// By how much the pauses between writes are longer, because several workloads share the run.
    pub slowdown: u64,
}

/// The progress of the clients, which decides when a simulation can end.
#[derive(Default)]
pub struct ClientProgress {
    /// The number of producers, senders and workers that may still cause a record to be written.
    pub producing: AtomicU64,
    pub consumers: ConsumerTracker,
    /// The violations of guarantees that clients have found. The oracle does not know these.
    pub violations: Mutex<Vec<String>>,
    /// The number of requests to change a stream that have succeeded.
    pub stream_changes: AtomicU64,
    pub samples: Mutex<series::SampleHistory>,
    pub transactions: Mutex<transactions::TransactionHistory>,
    pub pipeline: Mutex<pipeline::PipelineHistory>,
    pub backup: Mutex<Option<backup::Backup>>,
}

impl ClientProgress {
    /// Whether all producers, senders and workers have ended.
    pub fn is_drained(&self) -> bool {
        self.producing.load(Ordering::Relaxed) == 0
    }
}

impl ClientContext {
    /// Reports the first violation of a rule. One cause usually breaks a rule many times.
    fn report(&self, rule: Rule, text: &str) {
        let rule = rule.as_str();
        let mut violations = self.progress.violations.lock();
        if !violations
            .iter()
            .any(|violation| violation.starts_with(rule))
        {
            violations.push(format!(
                "{rule}: at {:.3} s, {text}",
                self.recorder.now_us() as f64 / 1e6
            ));
        }
    }

    /// Starts a client that may cause records to be written. The audits wait for its end.
    pub fn spawn_producing<F>(self, clients: &Runtime, client: impl FnOnce(Self) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let progress = Arc::clone(&self.progress);
        progress.producing.fetch_add(1, Ordering::Relaxed);
        let client = client(self);
        clients.spawn(async move {
            client.await;
            progress.producing.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

impl ClientHarness for ClientContext {
    const TOPICS: u16 = 4;

    type Recorder = HistoryRecorder;

    fn brokers(&self) -> Vec<u64> {
        self.listeners.brokers()
    }

    async fn connect(&self, broker: u64) -> Result<Connection, ConnectionError> {
        let Some((stream, incarnation)) = self.listeners.connect(broker, Protocol::Line) else {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
        };
        let info = ConnectionInfo {
            broker,
            incarnation,
            number: self.recorder.next_connection_id(),
            response_timeout: RESPONSE_TIMEOUT,
            line_bytes_max: LINE_BYTES_MAX,
        };
        Ok(Connection::new(stream, info))
    }

    fn rng(&mut self) -> &mut SeededRng {
        &mut self.rng
    }

    fn recorder(&self) -> &HistoryRecorder {
        &self.recorder
    }

    fn consumers(&self) -> &ConsumerTracker {
        &self.progress.consumers
    }

    fn phase(&self) -> RunPhase {
        *self.phase.borrow()
    }

    fn has_queues(&self) -> bool {
        self.has_queues
    }

    fn slowdown(&self) -> u64 {
        self.slowdown
    }

    fn topic_name(&self, topic: u16) -> String {
        format!("t/{topic}")
    }

    fn client_id(&self, name: &str) -> String {
        name.to_owned()
    }

    /// A record of a queue is identified by a checksum of its content, because most such records are written by brokers
    /// and not by simulated clients.
    fn parse_record(&self, reply: &Reply<'_>) -> Option<ObservedRecord> {
        let Reply::Message {
            topic,
            offset,
            partition,
            key,
            payload,
            ..
        } = reply
        else {
            return None;
        };

        if topic.starts_with(TOPIC_PREFIX) {
            let digest = [topic.as_bytes(), key, payload]
                .into_iter()
                .fold(0, crc32c::crc32c_append);
            return Some(ObservedRecord {
                partition: *partition,
                offset: *offset,
                record: RecordId::foreign(digest.into()),
                key: UNKNOWN_KEY,
                topic: UNKNOWN_TOPIC,
            });
        }

        Some(ObservedRecord {
            partition: *partition,
            offset: *offset,
            record: RecordId(parse_number(payload, "", UNKNOWN_RECORD)),
            key: parse_key(key).unwrap_or(UNKNOWN_KEY),
            topic: parse_number(topic.as_bytes(), "t/", UNKNOWN_TOPIC),
        })
    }
}
