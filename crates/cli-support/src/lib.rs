//! What the commands of `aklight`, `aklight top` and `aklight-chaos` share: the flags that name brokers and
//! credentials, output formats, and child processes.

pub mod child;
pub mod cluster_view;
pub mod connect;
pub mod consumer_status;
pub mod context;
pub mod http;
pub mod jobs_executable;
pub mod login;
pub mod merge_reader;
pub mod output;
