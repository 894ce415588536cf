//! Simulates a whole AKLight cluster in one thread, driven by a seed.
//!
//! The brokers run their real code ([`aklight_store::Node`]). Their network, disks, clocks and random numbers are
//! simulated. One seed decides everything: what clients do, what fails, and how long each message takes. A failure can
//! therefore be repeated as often as needed.
//!
//! ```text
//! runner ── one process per seed ──▶ simulation ─┬─ hosts ──── brokers, each with a runtime of its own
//!                                                ├─ network    calls and streams between them
//!                                                ├─ client     producers, consumers, readers, workers, the audit
//!                                                ├─ nemesis    fault injection
//!                                                └─ recorder ──▶ oracle
//! ```
//!
//! Runs are deterministic, which `tests/it` checks. There is one thread, and time passes only when the simulation
//! moves it. The system's clocks are stopped ([`frozen_clock`]). All random numbers come from the seed, even those of
//! the C library ([`entropy`]). Nothing depends on memory addresses.
//!
//! Because runs are deterministic, a part of a broker executes the same number of instructions every time.
//! [`microbench`] runs such parts for a tool that counts the instructions.
//!
//! Left out: sockets, TLS, gRPC, HTTP and signals. Tests with real processes cover them.

// The futures of a broker are deeply nested inside of those of the simulation.
#![recursion_limit = "256"]

mod admin;
mod breakable_stream;
mod client;
mod clock;
mod disk;
pub mod entropy;
mod features;
pub mod frozen_clock;
mod host;
pub mod injected_bugs;
mod listeners;
pub mod microbench;
mod nemesis;
mod network;
mod object_storage;
mod recorder;
pub mod runner;
pub mod simulation;
mod trace;
pub mod watchdog;

use aklight_workloads::rng;

/// Returns a runtime for the current thread. Its clock stands still until every task waits.
fn paused_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
}
