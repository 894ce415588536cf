//! Checks the data directories of brokers, for `aklight debug verify`, `aklight backup` and `aklight-chaos`.

pub mod findings;
pub mod log_check;
