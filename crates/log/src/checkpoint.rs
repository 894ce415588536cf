//! Reads and writes the checkpoint: the saved state of the state machine, in one file that is replaced atomically.
//!
//! ```text
//! checkpoint = "AKC1" crc32c index length bytes       4 + 4 + 8 + 8 bytes, then the state
//! ```
//!
//! The checksum covers everything after it. A new checkpoint is written to a temporary file, synced and renamed, so a
//! crash leaves the previous one. A corrupt checkpoint is treated as absent, which only costs the state machine a
//! longer replay.

use std::io;
use std::path::{Path, PathBuf};

use aklight_common::RaftIndex;

use crate::disk::{Disk, read_if_exists, replace_file};

const FILE_NAME: &str = "checkpoint";
const MAGIC: [u8; 4] = *b"AKC1";
const HEADER_BYTES: usize = 24;
const CRC_DATA_START: usize = 8;

/// Replaces the checkpoint and syncs it to disk.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, index: RaftIndex, bytes: &[u8]) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&index.0.to_le_bytes());
    header[16..24].copy_from_slice(&(bytes.len() as u64).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[CRC_DATA_START..]), bytes);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    replace_file(disk, dir, FILE_NAME, &[&header, bytes])
}

/// Reads the checkpoint of the log in `dir`, which need not be open. Returns `None` if it is absent or corrupt.
///
/// # Errors
/// Returns the file system's error.
pub fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<(RaftIndex, Vec<u8>)>> {
    let path = path(dir);
    let Some(bytes) = read_if_exists(disk.open_read(&path))? else {
        return Ok(None);
    };
    let decoded = decode(&bytes);
    if decoded.is_none() {
        tracing::warn!(path = %path.display(), "the checkpoint is corrupt and is ignored");
    }
    Ok(decoded)
}

pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

fn decode(bytes: &[u8]) -> Option<(RaftIndex, Vec<u8>)> {
    let (header, state) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let crc = u32::from_le_bytes(header[4..8].try_into().ok()?);
    let index = u64::from_le_bytes(header[8..16].try_into().ok()?);
    let len = u64::from_le_bytes(header[16..24].try_into().ok()?);
    let is_valid = header[..4] == MAGIC
        && len == state.len() as u64
        && crc32c::crc32c(&bytes[CRC_DATA_START..]) == crc;
    is_valid.then(|| (RaftIndex(index), state.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    const DIR: &str = "/d";

    #[test]
    fn a_crash_leaves_the_old_checkpoint_or_the_new_one() {
        let disk = MemoryDisk::new();
        write(&disk, Path::new(DIR), RaftIndex(3), b"old").expect("written");
        disk.fail("sync names", "", 0, io::ErrorKind::Other);
        assert!(write(&disk, Path::new(DIR), RaftIndex(4), b"newer").is_err());

        let read = |seed| {
            read(&disk.crash(seed), Path::new(DIR))
                .expect("readable")
                .map(|(_, state)| state)
        };
        let after: Vec<_> = (0..64).map(read).collect();
        assert!(after.contains(&Some(b"old".to_vec())));
        assert!(after.contains(&Some(b"newer".to_vec())));
        assert!(after.iter().all(Option::is_some));
    }

    #[test]
    fn a_corrupt_checkpoint_reads_as_none() {
        let disk = MemoryDisk::new();
        write(&disk, Path::new(DIR), RaftIndex(3), b"state").expect("written");
        let path = path(Path::new(DIR));
        let read = || read(&disk, Path::new(DIR)).expect("readable");
        assert_eq!(read(), Some((RaftIndex(3), b"state".to_vec())));
        for bit in 0..(HEADER_BYTES + 5) * 8 {
            disk.flip_bit(&path, bit);
            assert_eq!(read(), None, "bit {bit}");
            disk.flip_bit(&path, bit);
        }
    }
}
