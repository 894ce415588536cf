//! Reads the accounts and the streams from the metadata's log, without a broker.

use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_auth::AccountDirectory;
use aklight_common::clock::SharedClock;
use aklight_log::disk::replace_file;
use aklight_log::{BatchKind, Disk, Log, LogOptions, MemoryDisk};
use aklight_partition::streams::StreamTable;
use aklight_raft::state_of_checkpoint;

use super::{Metadata, read_checkpoint};
use crate::disk::read;

/// The number of bytes that are read from the log at a time.
const READ_BYTES: usize = 1 << 20;

/// Returns the accounts and sessions that are stored in the metadata's log in `dir`. No file is changed.
///
/// # Errors
/// When the log cannot be read, or has corruption that its checkpoint does not cover.
pub fn read_accounts(
    disk: &dyn Disk,
    dir: &Path,
    clock: SharedClock,
) -> io::Result<AccountDirectory> {
    Ok(read_metadata(disk, dir, clock)?.directory)
}

/// Like [`read_accounts`], for the table of streams. The broker may be running.
pub(crate) fn read_streams(
    disk: &dyn Disk,
    dir: &Path,
    clock: SharedClock,
) -> io::Result<Arc<StreamTable>> {
    Ok(read_metadata(disk, dir, clock)?.streams())
}

fn read_metadata(disk: &dyn Disk, dir: &Path, clock: SharedClock) -> io::Result<Metadata> {
    // Opening a log repairs its files, so a copy is opened. The log is purged at 64 MiB, so it fits into memory.
    let copy = MemoryDisk::new();
    copy.create_dir_all(dir)?;
    let mut names = disk.list(dir)?;
    // The segments, whose names begin with a digit, are read last, because the other files refer to their entries.
    names.sort_unstable_by(|one, other| other.cmp(one));
    for name in names
        .iter()
        .filter(|name| *name != "lock" && !name.ends_with(".new"))
    {
        replace_file(&copy, dir, name, &[&read(disk, &dir.join(name))?])?;
    }

    let (log, _) =
        Log::open(copy.shared(), dir, LogOptions::default(), clock).map_err(io::Error::other)?;
    let bounds = log.bounds();
    let (mut next, mut metadata) = match log.read_checkpoint().map_err(io::Error::other)? {
        Some((index, bytes)) => (index.next(), read_checkpoint(state_of_checkpoint(&bytes)?)?),
        None if bounds.purged.is_some() => {
            return Err(io::Error::other("the checkpoint is missing or corrupt"));
        }
        None => (bounds.first, Metadata::default()),
    };
    let end = bounds.last.map_or(next, |(_, index)| index.next());
    while next < end {
        let batches = log
            .read_indexes(next, end, READ_BYTES)
            .map_err(io::Error::other)?;
        next = batches
            .last()
            .map_or(end, |batch| batch.header.index.next());
        for batch in batches
            .iter()
            .filter(|batch| batch.header.kind == BatchKind::Command)
        {
            let command = serde_json::from_slice(&batch.body)?;
            metadata.apply_command(command, batch.header.index.0, batch.header.first_time_us);
        }
    }
    Ok(metadata)
}
