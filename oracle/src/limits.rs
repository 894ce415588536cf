//! Time limits that the oracle checks. The protocol does not promise them, so each test harness sets its own.

/// Time limits that the oracle checks in addition to the protocol's guarantees. The test harness sets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum time from the end of all faults ([`Event::Healed`](crate::Event::Healed)) until the cluster is
    /// healthy ([`Event::Settled`](crate::Event::Settled)).
    pub settle_us_max: u64,
    /// The minimum time for which retention keeps a record.
    pub keep_us: u64,
}
