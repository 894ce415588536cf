//! The segmented append log of a partition, which is also the partition's Raft log.
//!
//! A [`Log`] is a directory of files. Each entry of the Raft log is stored as one batch, which usually holds several
//! records. An entry is identified by its Raft index, and a record by its offset in the partition. New batches are
//! first kept in memory, and then written to the last segment file, usually by a pool of threads that all logs of the
//! process share. Batches are read by index or by offset, from memory or from the files. All calls are synchronous, so
//! no async runtime is needed. In a simulation the log uses no thread, and the code that opened the log runs the writer
//! (see the module `writer_handle`).
//!
//! These are the files, with the modules that handle them:
//!
//! ```text
//! partition_0.log/
//!   00000000000000000000.log      a segment, named after its first offset   (format, segment),
//!                                 compressed once it is sealed              (compress, compressed)
//!   00000000000000000000.index    its index: offsets, times, topics         (index, index_file)
//!   00000000000000052144.log      the open segment, written to at its end   (writer)
//!   vote                          Raft's vote, two slots                    (double_write)
//!   purged                        the last entry that was purged            (watermarks)
//!   committed                     how far the log is committed: a hint      (watermarks)
//!   checkpoint                    the state machine's checkpoint            (checkpoint)
//!   lock                          held while a process has the log open
//!   ….log.damaged-4096            a copy of corrupt bytes                   (corruption)
//!   *.base, *.partial             the caller's files, which the log ignores
//! ```
//!
//! To read the code, begin with the module of [`BatchHeader`] for the format. Then read `state` for the shared state,
//! `writer` for how batches get to disk and `recovery` for how the log is opened again.
//!
//! An acknowledged entry survives a crash, as far as the option [`Fsync`] guarantees it. If the entry is lost
//! nevertheless, the loss is reported. Offsets have no gaps, except where corruption was reported. An offset is
//! assigned again only if a truncation has removed its record. Lost entries can be restored from a replica
//! ([`repair()`]). Raft itself and the meaning of records are not part of this crate.

mod buffer;
mod cache_budget;
mod checkpoint;
mod chunk;
mod compress;
mod compressed;
mod corruption;
mod count;
pub mod disk;
mod double_write;
mod error;
mod format;
mod index;
mod index_cache;
mod index_file;
mod log;
mod open;
mod open_report;
mod options;
mod pool;
mod read;
mod recovery;
mod repair;
mod scan;
mod scrub;
mod search;
mod segment;
mod state;
mod tail_cache;
mod timer;
mod verify;
mod watermarks;
mod writer;
mod writer_handle;

pub use checkpoint::read as read_checkpoint;
pub use chunk::{BatchChunk, ChunkTimestamps};
pub use compress::CompressionReport;
pub use compressed::SegmentCodec;
pub use disk::{Disk, DiskFile, MemoryDisk, RealDisk, disk_bytes};
pub use error::{DiskSpaceError, LogError, OpenError, ReadError};
pub use format::{BODY_BYTES_MAX, Batch, BatchHeader, BatchKind, HEADER_BYTES};
pub use log::{InlineAppendCounts, Log, OpenedDrivenLog};
pub use open_report::{Corruption, MissingTail, OpenReport, TornTail};
pub use options::{Fsync, LogOptions, Retention};
pub use repair::{RepairError, RepairReport, advance_start, repair};
pub use scrub::ScrubReport;
pub use search::{TimestampRange, TopicCounts, TopicSearch};
pub use state::{LogBounds, LogHealth};
pub use verify::{EntryDigest, EntryScanner, LogProblem, LogProblemKind, VerifyReport, verify};
pub use watermarks::LogPosition;
pub use writer::{DoneCallback, WakeFn};
pub use writer_handle::WriterDriver;
