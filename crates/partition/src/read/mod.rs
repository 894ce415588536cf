//! Reading: new records as they arrive ([`subscription`]), the latest record of each topic ([`latest`]), the records of
//! a time range ([`time_range`]), those that meet conditions ([`search`]), and records one after another ([`scan`]).
//! `reader` reads batches for all of them.
//! `ingest_time` determines when a record was received. [`pattern_watch`] lets thousands of subscribers skip new
//! records that do not match. [`lag`] counts the records that a consumer has not read.
//!
//! A broker without a replica sends [`queries`] to another one, and [`remote`] hides that from readers.
//!
//! All of them read the same log, up to the last stable offset and without aborted records, and pass the records to
//! their caller. Only a scan can read uncommitted records. A reader keeps only its position in the log, so a slow
//! reader costs the broker no memory.

pub mod backup;
pub mod barrier;
mod ingest_time;
pub mod lag;
pub mod latest;
pub mod pattern_watch;
pub mod queries;
pub mod reader;
pub mod record_matcher;
pub mod remote;
pub mod scan;
pub mod search;
pub mod subscription;
pub mod subscription_quota;
pub mod time_range;

pub use reader::RecordSink;
