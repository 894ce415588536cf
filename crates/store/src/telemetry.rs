//! The events and counters that show the state of a broker. They are created before everything else, so that a
//! starting broker can report that it is waiting for other brokers.

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_partition::events::EventLog;
use aklight_partition::stats::Stats;

/// The events and counters that show the state of a broker.
#[derive(Clone)]
pub struct Telemetry {
    /// The recent events.
    pub events: Arc<EventLog>,
    /// The counters and gauges.
    pub stats: Stats,
}

impl Telemetry {
    /// Creates an instance without events.
    #[must_use]
    pub fn new(clock: SharedClock) -> Self {
        Self {
            events: Arc::new(EventLog::new(clock)),
            stats: Stats::default(),
        }
    }
}
