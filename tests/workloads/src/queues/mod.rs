//! The senders and workers of queues. A message's payload is its number, and its group is `k1`, `k2` and so on.

mod sender;
mod worker;

pub use sender::send;
pub use worker::{WorkerSpec, work};

/// A queue with its dead-letter queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueSpec {
    /// The number by which the oracle knows the queue.
    pub number: u16,
    /// The name of the queue.
    pub name: &'static str,
    /// The name of the dead-letter queue.
    pub dead_letter_queue: &'static str,
    /// The number of attempts after which a message becomes a dead letter.
    pub attempts: u32,
    /// The longest delay that the sender gives a message.
    pub delay_ms_max: u64,
    /// The longest visibility timeout that a worker requests.
    pub visibility_timeout_ms_max: u64,
}
