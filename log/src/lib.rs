//! The segmented append log of a partition, which is also the partition's Raft log.
//!
//! A [`Log`] is a folder of files. Each entry of the Raft log is stored as one batch, which usually holds several
//! records. An entry is identified by its Raft index, and a record by its offset in the partition. New batches are
//! first kept in memory, and then written to the last segment file, usually by the log's writer thread. Batches are
//! read by index or by offset, from memory or from the files. All calls are synchronous, so no async runtime is needed.
//! In a simulation the log has no thread, and the code that opened the log runs the writer (see the module `runner`).
//!
//! These are the files, with the modules that handle them:
//!
//! ```text
//! partition_0.log/
//!   00000000000000000000.log      a segment, named after its first offset   (format, segment),
//!                                 compressed once it is closed              (compress, compressed)
//!   00000000000000000000.index    its index: offsets, times, topics          (index, sidecar)
//!   00000000000000052144.log      the open segment, written to at its end    (writer)
//!   vote                          Raft's vote, two slots                     (slots)
//!   purged                        the last entry that was purged             (marks)
//!   committed                     how far the log is committed: a hint       (marks)
//!   checkpoint                    the state machine's checkpoint             (checkpoint)
//!   lock                          held while a process has the log open
//!   ….log.damaged-4096            a copy of damaged bytes                    (damage)
//! ```
//!
//! To read the code, begin with the module of [`BatchHeader`] for the format. Then read `state` for the shared state,
//! `writer` for how batches get to disk and `recovery` for how the log is opened again.
//!
//! An acknowledged entry survives a crash, as far as the option [`Fsync`] guarantees it. If the entry is lost
//! nevertheless, the loss is reported. Offsets have no gaps, except where damage was reported. An offset is assigned
//! again only if a truncation has removed its record. Lost entries can be restored from a copy ([`mend()`]). Raft
//! itself and the meaning of records are not part of this crate.

mod assemble;
mod buffer;
mod checkpoint;
mod compress;
mod compressed;
mod damage;
pub mod disk;
mod errors;
mod format;
mod index;
mod index_cache;
mod log;
mod marks;
mod mend;
mod options;
mod part;
mod read;
mod recovery;
mod report;
mod runner;
mod scan;
mod scrub;
mod search;
mod segment;
mod sidecar;
mod slots;
mod state;
mod tail;
mod varint;
mod verify;
mod writer;

pub use compress::Compressed;
pub use disk::{Disk, DiskFile, MemoryDisk, RealDisk, disk_bytes};
pub use errors::{LogError, NoRoom, OpenError, ReadError};
pub use format::{BODY_BYTES_MAX, Batch, BatchHeader, BatchKind, HEADER_BYTES};
pub use log::{COMMITTED_BYTES_MAX, Log, VOTE_BYTES_MAX};
pub use marks::Point;
pub use mend::{MendError, MendReport, begin_after, mend};
pub use options::{Fsync, LogOptions, Retention};
pub use part::StoredPart;
pub use report::{Damage, LostEnd, OpenReport, TornTail};
pub use runner::{Driver, Wake};
pub use scrub::Scrubbed;
pub use search::{Times, TopicCounts, TopicSearch};
pub use state::{Bounds, Health};
pub use verify::{Entries, Entry, Problem, ProblemKind, Verified, verify};
pub use writer::Done;
