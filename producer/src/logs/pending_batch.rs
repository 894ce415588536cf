//! A file with the batch of lines that no broker has acknowledged yet.
//!
//! The batch of a collector that was killed can still arrive much later, from a broker that has hung or from a
//! connection that was interrupted. So the next collector first sends it again, with the same producer id and sequence
//! numbers. The brokers then ignore the late copy.
//!
//! ```text
//! file = crc(4) stored-until(8) records
//! ```
//!
//! Numbers are big-endian, `crc` (CRC-32C) covers what follows it, and [`RecordBatchBuilder`] encodes the records. The
//! file is not synced, because no connection survives a crash of the host. No line is lost without it.
#![expect(
    clippy::disallowed_methods,
    reason = "saves a batch for the next process"
)]

use std::fs;
use std::path::{Path, PathBuf};

use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder};
use tracing::debug;

/// The name of the file in the spool directory.
pub(crate) const FILE_NAME: &str = "log-batch";

/// The content of the file.
#[derive(Debug)]
pub(super) struct PendingBatch {
    /// The latest time of a line that was stored before this batch, in Unix nanoseconds.
    pub stored_until_ns: u64,
    pub body: RecordBatch,
}

#[derive(Debug)]
pub(super) struct PendingBatchFile {
    path: PathBuf,
}

impl PendingBatchFile {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            path: dir.join(FILE_NAME),
        }
    }

    /// Returns `None` if there is no complete file. The batch of an incomplete one was not sent.
    pub(super) fn read(&self) -> Option<PendingBatch> {
        let file = fs::read(&self.path).ok()?;
        let (checksum, content) = file.split_first_chunk()?;
        if u32::from_be_bytes(*checksum) != crc32c::crc32c(content) {
            return None;
        }

        let (stored_until, body) = content.split_first_chunk()?;
        Some(PendingBatch {
            stored_until_ns: u64::from_be_bytes(*stored_until),
            body: RecordBatch::opaque(body.to_vec()),
        })
    }

    /// An error is only logged, because the lines must also be stored while the disk is full.
    pub(super) fn write(&self, stored_until_ns: u64, records: &[Record<'_>]) {
        let mut builder = RecordBatchBuilder::new();
        for record in records {
            builder.push(record);
        }
        let content = [&stored_until_ns.to_be_bytes(), &builder.finish().bytes[..]].concat();

        let checksum = crc32c::crc32c(&content).to_be_bytes();
        if let Err(error) = fs::write(&self.path, [&checksum, &content[..]].concat()) {
            debug!("{} cannot be written: {error}", self.path.display());
        }
    }

    pub(super) fn remove(&self) {
        // A batch that is left behind is sent again, and ignored.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_file_is_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = PendingBatchFile::new(dir.path());
        file.write(7, &[Record::new("a/b", b"", b"line")]);

        let batch = file.read().expect("a batch");
        assert_eq!(batch.stored_until_ns, 7);
        let payloads: Vec<_> = batch
            .body
            .records()
            .flatten()
            .map(|record| record.payload)
            .collect();
        assert_eq!(payloads, [b"line"]);

        let content = fs::read(&file.path).expect("read");
        fs::write(&file.path, &content[..content.len() - 1]).expect("written");
        assert!(file.read().is_none());
    }
}
