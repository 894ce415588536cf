//! Lets several readers on a broker share one request to the leader of a Raft group.

use std::sync::atomic::AtomicU64;

use aklight_common::RaftIndex;
use tokio::sync::Mutex;

/// Lets several callers share one request that asks a Raft group's leader for the last committed entry. Only one such
/// request runs at a time.
///
/// An answer is valid for every caller that asked before the request was sent, because it covers everything that
/// was committed by then.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// The number of requests sent so far.
    pub(super) sent: AtomicU64,
    /// The leader's latest answer. Locked while a request to the leader is running.
    pub(super) answered: Mutex<Answered>,
}

#[derive(Debug, Default)]
pub(super) struct Answered {
    /// The serial number of the answered request. The first request has number 1.
    pub(super) question: u64,
    pub(super) committed: Option<RaftIndex>,
}
