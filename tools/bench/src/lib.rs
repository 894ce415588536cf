//! The benchmark suite: puts the same load on AKLight and on similar systems, and compares the results.
//!
//! In each round, all systems do the same work one after the other. Results are compared as ratios within a round
//! (`plan`, `stats`), because the speed of a shared host drifts by 15 % from minute to minute.
//!
//! The module `systems` has a small driver for each system. `sender` is the load generator, and `server` runs the
//! processes that are measured. `workloads` has the measurements, each of which is a row of the report. `report` writes
//! the report. `counts` counts instructions and allocations under `valgrind`.
#![expect(clippy::disallowed_methods, reason = "measures real processes in real time")]

pub mod agents;
pub mod clock;
pub mod connection;
pub mod counts;
pub mod disk;
pub mod http;
pub mod load;
pub mod order;
pub mod plan;
pub mod port;
pub mod programs;
pub mod queue_consumer;
pub mod receiver;
pub mod report;
pub mod rows;
pub mod sender;
pub mod server;
pub mod sizes;
pub mod stats;
pub mod systems;
pub mod tail;
pub mod usage;
pub mod valgrind;
pub mod workloads;
