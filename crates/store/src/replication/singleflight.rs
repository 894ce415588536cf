//! Lets several readers on a broker share one request to the leader of a Raft group.

use std::sync::atomic::AtomicU64;

use aklight_common::RaftIndex;
use tokio::sync::Mutex;

/// Lets several callers share one request for the commit index of a Raft group's leader. Only one such request runs at
/// a time.
///
/// A response is valid for every caller that arrived before the request was sent, because it covers everything that was
/// committed by then.
#[derive(Debug, Default)]
pub(super) struct SingleFlight {
    /// The number of requests sent so far.
    pub(super) sent: AtomicU64,
    /// The leader's latest response. Locked while a request to the leader is running.
    pub(super) latest: Mutex<LatestResponse>,
}

#[derive(Debug, Default)]
pub(super) struct LatestResponse {
    /// The serial number of the completed request. The first request has number 1.
    pub(super) request_id: u64,
    pub(super) committed: Option<RaftIndex>,
}
