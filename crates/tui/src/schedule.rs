//! When each repeated request is due. Does no I/O.

use std::collections::HashMap;

use super::requests::{BrokerRequest, RequestKind};

/// A request that is repeated while its response is shown.
#[derive(Debug)]
pub struct PeriodicRequest {
    request: BrokerRequest,
    interval_ms: u64,
}

impl PeriodicRequest {
    pub fn new(request: BrokerRequest, interval_ms: u64) -> Self {
        Self {
            request,
            interval_ms,
        }
    }
}

/// The times at which the repeated requests were last sent.
#[derive(Debug, Default)]
pub struct RequestSchedule {
    /// No request is repeated more often than this.
    pub interval_min_ms: u64,
    sent_ms: HashMap<RequestKind, u64>,
}

impl RequestSchedule {
    /// Returns the requests that are due, and counts them as sent. A request waits while another of its kind is in
    /// flight, so a slow broker gets fewer requests, and responses cannot overtake each other.
    pub fn take_due(
        &mut self,
        requests: Vec<PeriodicRequest>,
        in_flight: &[RequestKind],
        now_ms: u64,
    ) -> Vec<BrokerRequest> {
        let mut due = Vec::new();
        for periodic in requests {
            let kind = periodic.request.kind();
            let interval_ms = periodic.interval_ms.max(self.interval_min_ms);
            // The clock may have been set back.
            let is_due = self
                .sent_ms
                .get(&kind)
                .is_none_or(|sent_ms| now_ms.abs_diff(*sent_ms) >= interval_ms);
            if is_due && !in_flight.contains(&kind) {
                self.sent_ms.insert(kind, now_ms);
                due.push(periodic.request);
            }
        }
        due
    }

    /// Makes the requests of one kind due.
    pub fn reset(&mut self, kind: RequestKind) {
        self.sent_ms.remove(&kind);
    }

    /// Makes all requests due.
    pub fn reset_all(&mut self) {
        self.sent_ms.clear();
    }
}
