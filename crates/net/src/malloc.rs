//! Limits the free memory that glibc's allocator keeps.
//!
//! The allocator keeps freed memory, unless it lies at the end of a heap. In one measurement, a
//! broker held six times the memory that it needed after 15,500 connections. The broker
//! therefore asks the allocator to return whole pages a few seconds after connections have closed, and otherwise once a
//! minute. This takes less than a millisecond when there is little to return. It takes longer while thousands of
//! connections are opened and closed, so the broker does it less often during such periods.
//!
//! Other allocators are not handled here, because they return memory by themselves.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often the number of ended connections is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Memory is returned at least this often, because caches and replication free memory without closing a connection.
const TRIM_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// If at least this many connections end within one interval (`CHECK_INTERVAL`), the broker postpones returning unused
/// memory to the system. Returning memory is slow while many connections are opened and closed.
const CHURN_THRESHOLD: u64 = 256;

/// Memory is returned in any case once this many connections have ended. A flood of connections need not end, and each
/// of them fragments the heap further.
const UNTRIMMED_CONNECTIONS_MAX: u64 = 4_096;

/// The number of connections of all kinds that have ended.
static CLOSED_CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// Limits the number of the allocator's arenas, unless `MALLOC_ARENA_MAX` does. Call this before threads are started.
///
/// By default there are up to eight arenas for each core (`M_ARENA_MAX` in mallopt(3)). Checkpoints and compaction run
/// on changing threads, and each arena keeps the free memory of the largest job that has used it. With 16 arenas, a
/// broker that used 22 MiB held 96 MiB.
#[cfg(target_env = "gnu")]
#[expect(
    clippy::disallowed_methods,
    reason = "the variable is glibc's, and no setting of AKLight"
)]
pub fn limit_arenas(count: usize) {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let count = count.try_into().unwrap_or(i32::MAX);
        // SAFETY: `mallopt` takes two numbers, and this parameter affects only the creation of further arenas.
        unsafe { nix::libc::mallopt(nix::libc::M_ARENA_MAX, count) };
    }
}

/// Does nothing, because only glibc has arenas.
#[cfg(not(target_env = "gnu"))]
pub const fn limit_arenas(_: usize) {}

/// Counts a connection that has ended.
pub(crate) fn record_connection_closed() {
    CLOSED_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
}

/// Returns unused memory to the system after connections have closed, and at intervals. Runs forever.
#[aklight_common::boxed]
pub async fn trim_periodically() {
    let mut previous = 0;
    let mut trimmed = 0;
    let mut since_trim = Duration::ZERO;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        since_trim += CHECK_INTERVAL;
        let closed = CLOSED_CONNECTIONS.load(Ordering::Relaxed);
        let threshold = if closed - previous < CHURN_THRESHOLD {
            1
        } else {
            UNTRIMMED_CONNECTIONS_MAX
        };
        if closed - trimmed >= threshold || since_trim >= TRIM_INTERVAL_MAX {
            // Runs on a blocking thread, so that other tasks can continue. Nothing can be done about a failure.
            let _ = tokio::task::spawn_blocking(trim).await;
            trimmed = closed;
            since_trim = Duration::ZERO;
        }
        previous = closed;
    }
}

#[cfg(target_env = "gnu")]
fn trim() {
    // SAFETY: `malloc_trim` takes a number, locks the heaps that it changes, and does not change memory that is in use.
    unsafe { nix::libc::malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
const fn trim() {}
