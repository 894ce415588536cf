//! The order in which connections were accepted. `transactions` uses it to refuse the requests that a producer has
//! repeated on a newer connection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_store::{CoordinatorEpoch, ProducerEpoch};
use parking_lot::Mutex;

/// When a connection was accepted.
#[derive(Clone, Copy)]
pub(super) struct ConnectionPosition {
    /// `None` if this broker was not the coordinator.
    pub epoch: Option<CoordinatorEpoch>,
    pub serial: u64,
}

/// Finds the requests that arrive on a connection which their client may have abandoned.
#[derive(Default)]
pub(super) struct ConnectionOrder {
    next_serial: AtomicU64,
    pub newest: Mutex<NewestConnections>,
}

#[derive(Default)]
pub(super) struct NewestConnections {
    /// The serial number of the newest connection on which each request was sent.
    pub serials: HashMap<OrderedRequest, u64>,
    /// The number of entries that the last cleanup has left.
    pub live: usize,
}

/// A type of request of one producer. Another account can send the same producer id.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct OrderedRequest {
    pub account: String,
    pub producer: ProducerEpoch,
    pub api_key: i16,
}

impl ConnectionOrder {
    /// Returns the position of a connection that is accepted now.
    pub(super) fn next(&self, epoch: Option<CoordinatorEpoch>) -> ConnectionPosition {
        ConnectionPosition {
            epoch,
            serial: self.next_serial.fetch_add(1, Ordering::Relaxed),
        }
    }
}
