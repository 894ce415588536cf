//! Runs plans on other processes, through Apache Ballista.
//!
//! The active server contains Ballista's scheduler ([`Scheduler`]), and a worker is Ballista's executor
//! ([`crate::worker`]). Ballista splits a plan into stages and tasks, and shuffles rows between them. [`balance`]
//! chooses the worker for each task.
//!
//! The server opens a port only if `--listen` is given. All ports require the certificate of [`identity`].

mod balance;
mod identity;
mod scheduler;

pub use balance::BalancePolicy;
pub use identity::WorkerIdentity;
pub use scheduler::Scheduler;

/// The seconds between two heartbeats of a worker.
pub const HEARTBEAT_INTERVAL_S: u64 = 1;

/// The maximum size of a message between workers, in bytes. A batch of wide rows exceeds Ballista's default.
pub const MESSAGE_BYTES_MAX: u32 = 256 << 20;

/// The seconds without a heartbeat after which a worker is lost. The scheduler checks once a second.
const HEARTBEAT_TIMEOUT_S: u64 = 3;

/// Returns the name in a worker's id. The id is the name, `#`, and a random number that identifies the process.
fn name_of(id: &str) -> &str {
    id.rsplit_once('#').map_or(id, |(name, _)| name)
}
