//! Time limits that the oracle checks. The protocol does not guarantee them, so each test harness sets its own.

/// Time limits that the oracle checks in addition to the protocol's guarantees. The test harness sets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum time from the end of all faults ([`Event::Healed`](crate::Event::Healed)) until the cluster is
    /// healthy ([`Event::Converged`](crate::Event::Converged)).
    pub converge_us_max: u64,
    /// The minimum time for which retention keeps a record.
    pub retention_us: u64,
}
