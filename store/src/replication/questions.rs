//! Lets several readers on a broker share one request to the leader of a Raft group.

use std::sync::atomic::AtomicU64;

use aklight_common::RaftIndex;
use tokio::sync::Mutex;

/// The requests that ask a Raft group's leader for the last committed entry. Only one request runs at a time.
///
/// An answer is valid for every caller that asked before the request was sent, because it covers everything that
/// was committed by then.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// The number of requests that were ever sent.
    pub(super) sent: AtomicU64,
    /// The last answer. Locked while a request is running.
    pub(super) answered: Mutex<Answered>,
}

#[derive(Debug, Default)]
pub(super) struct Answered {
    /// The number of the request, counted from 1.
    pub(super) question: u64,
    pub(super) committed: Option<RaftIndex>,
}
