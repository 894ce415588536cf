//! The bench: puts the same load on AKLight and on similar systems (its peers), and compares the results.
//!
//! In each round, all systems do the same work one after the other. Results are compared as ratios within a round
//! (`plan`, `stats`), because the speed of a shared machine drifts by 15 % from minute to minute.
//!
//! The module `peers` holds a small driver for each system. `drive` is the load generator, and `server` runs the
//! processes that are measured. `work` holds the measurements, each of which is a row of the report. `report` writes
//! the report. `counts` measures what a clock cannot show: instructions and allocations, counted under `valgrind`.

pub mod agents;
pub mod clock;
pub mod counts;
pub mod disk;
pub mod drive;
pub mod http;
pub mod load;
pub mod order;
pub mod peers;
pub mod plan;
pub mod port;
pub mod programs;
pub mod receive;
pub mod report;
pub mod rows;
pub mod server;
pub mod sizes;
pub mod stats;
pub mod tail;
pub mod usage;
pub mod valgrind;
pub mod wire;
pub mod work;
pub mod working;
