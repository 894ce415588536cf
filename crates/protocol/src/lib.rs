//! What brokers and clients exchange: the codec of the line protocol ([`wire`]), the types of the HTTP API ([`api`]),
//! the topics and records of monitoring ([`monitoring`]), and the JSON records of jobs, workers and rules. This crate
//! does no I/O.

pub mod api;
pub mod jobs;
pub mod monitoring;
pub mod rule_groups;
mod severity;
pub mod wire;
pub mod worker_report;

/// The default HTTP port is the client port plus this number. For example, client port 7000 gives 7070, and
/// 7001 gives 7071. So brokers on one host use different HTTP ports.
pub const HTTP_PORT_OFFSET: u16 = 70;
