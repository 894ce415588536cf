//! Reading: new records as they arrive ([`live`]), the newest record of each topic ([`newest`]), the records of a time
//! span ([`span`]), and records one after another ([`scan`]). `reader` reads batches for all of them. `when` determines
//! when a record was received. [`watch`] lets thousands of subscribers skip the new records that they do not want.
//!
//! All of them read the same log, up to the high watermark and never beyond, and pass the records to their caller. A
//! reader keeps only its position in the log, so a slow reader costs the broker no memory.

pub mod barrier;
pub mod live;
pub mod newest;
pub mod reader;
pub mod scan;
pub mod span;
pub mod watch;
mod when;

pub use reader::Sink;
