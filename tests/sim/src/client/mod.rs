//! Simulated clients. They report the responses of the brokers to the oracle, and connect to another broker after a
//! failure. All speak the line protocol, except `kafka`, `mqtt` and `transactions`.
//!
//! All clients run on one runtime. Each has its own random numbers, so that its behaviour depends only on the responses
//! that it gets.

mod auditor;
pub mod backup;
mod connection;
mod consumer;
mod frames;
pub mod kafka;
pub mod mqtt;
pub mod pipeline;
mod producer;
mod queues;
mod reader;
mod sender;
pub mod series;
pub mod streams;
pub mod transactions;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::{Offset, PartitionId};
use aklight_oracle::Rule;
pub use auditor::{AuditStatus, audit};
pub use consumer::{ConsumerSpec, consume};
use parking_lot::Mutex;
pub use producer::{ProducerSpec, produce};
pub use queues::{QUEUES, QueueSpec, create};
pub use reader::read;
pub use sender::send;
use tokio::sync::watch;
pub use worker::{WorkerSpec, work};

use crate::listeners::SimListeners;
use crate::recorder::HistoryRecorder;
use crate::rng::SimRng;

/// The number of topics. Their names are `t/0`, `t/1` and so on.
pub const TOPICS: u16 = 4;

/// The number of different record keys, not counting the empty key. Key 1 is `k1`, key 2 is `k2`, and so on. Key 0 is
/// the empty key.
pub const KEYS: u32 = 12;

/// The phase of a simulation, as clients see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunPhase {
    /// The normal phase: producers send new records, while the other clients consume and read them.
    Load,
    /// Producers send no new records. They only resend records whose result is still unknown.
    Drain,
    /// The final check of all replicas. The queues are empty by now, so the workers stop.
    Audit,
}

/// The parts of the simulation that a client uses.
#[derive(Clone)]
pub struct ClientContext {
    pub rng: SimRng,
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
    /// The progress of each persistent consumer, by its number.
    pub delivered: Mutex<BTreeMap<u32, ConsumerProgress>>,
    /// The violations of guarantees that clients have found. The oracle does not know these.
    pub violations: Mutex<Vec<String>>,
    /// The number of requests to change a stream that have succeeded.
    pub stream_changes: AtomicU64,
    pub samples: Mutex<series::SampleHistory>,
    pub transactions: Mutex<transactions::TransactionHistory>,
    pub pipeline: Mutex<pipeline::PipelineHistory>,
    pub backup: Mutex<Option<backup::Backup>>,
}

/// The progress of a persistent consumer.
#[derive(Debug, Clone, Default)]
pub struct ConsumerProgress {
    /// The topics that the consumer reads; `None` for all.
    pub topics: Option<Vec<u16>>,
    /// The consumer's start offset in each partition.
    pub start_offsets: BTreeMap<PartitionId, Offset>,
    /// The highest offset that was sent to the consumer in each partition.
    pub highest: BTreeMap<PartitionId, Offset>,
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

    fn is_draining(&self) -> bool {
        *self.phase.borrow() >= RunPhase::Drain
    }

    /// Pauses between two writes.
    async fn throttle_ms(&mut self, low: u64, high: u64) {
        self.pause_ms(low, high * self.slowdown).await;
    }

    async fn pause_ms(&mut self, low: u64, high: u64) {
        let ms = self.rng.between(low, high);
        tokio::time::sleep(tokio::time::Duration::from_millis(ms)).await;
    }
}

fn topic_name(topic: u16) -> String {
    format!("t/{topic}")
}

/// Returns the record key with the id `key`, such as `k7`. Id 0 stands for the empty key.
fn key_name(key: u32) -> String {
    if key == 0 {
        String::new()
    } else {
        format!("k{key}")
    }
}

/// Returns the number in the name of a topic or key, or `fallback` if the name does not have the expected form.
fn parse_number<T: std::str::FromStr>(name: &[u8], prefix: &str, fallback: T) -> T {
    let text = std::str::from_utf8(name)
        .ok()
        .and_then(|name| name.strip_prefix(prefix));
    text.and_then(|text| text.parse().ok()).unwrap_or(fallback)
}
