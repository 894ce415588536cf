//! Stores a small value in a file with two slots. Such files hold Raft's vote, the last purged entry (the purge mark),
//! and the acknowledged and committed positions of the log (the commit hint).
//!
//! A write goes to the slot with the older value, so a write that is torn by a power loss leaves the previous value
//! intact. The slots are a page apart, so a torn page cannot corrupt both.
//!
//! ```text
//! slot = "AKS1" crc32c sequence length payload        4 + 4 + 8 + 4 bytes, then the payload
//! ```
//!
//! A new file is written under a temporary name and is renamed only when it is complete. So a file
//! without a readable slot must be corrupt. One case cannot be detected: if the newest slot is corrupted
//! after it was written, the corruption looks like a torn write, and the older value is used.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, DiskFile, read_up_to, write_all_at};

/// The distance between the file's two slots in bytes. It is one page, so that a torn page cannot corrupt both.
const SLOT_STRIDE: u64 = 4096;

const MAGIC: [u8; 4] = *b"AKS1";
const HEADER_BYTES: usize = 20;

/// The position of the first byte of a slot that the checksum covers.
const CRC_DATA_START: usize = 8;

/// The maximum length of the value in a slot, in bytes. A Raft vote needs up to 64 bytes. The file `committed` needs
/// the id of the last acknowledged entry, plus up to 64 bytes from `Log::save_committed`.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 256;

/// A small value in a file with two slots, which are written alternately.
pub(crate) struct DoubleWriteFile {
    file: Arc<dyn DiskFile>,
    sequence: u64,
    value: Vec<u8>,
    /// Whether this process has synced the value, so that the value is known to be durable.
    is_durable: bool,
}

/// The result of opening a [`DoubleWriteFile`].
pub(crate) enum OpenedMetadata {
    Value(DoubleWriteFile),
    Missing,
    Corrupt,
}

impl DoubleWriteFile {
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> io::Result<OpenedMetadata> {
        Self::from_file(disk.open(path))
    }

    /// Opens an existing file for reading only.
    pub(crate) fn open_read(disk: &dyn Disk, path: &Path) -> io::Result<OpenedMetadata> {
        Self::from_file(disk.open_read(path))
    }

    fn from_file(opened: io::Result<Arc<dyn DiskFile>>) -> io::Result<OpenedMetadata> {
        let file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(OpenedMetadata::Missing);
            }
            other => other?,
        };

        let first = read_slot(&*file, 0)?;
        let second = read_slot(&*file, SLOT_STRIDE)?;
        let newest = [first, second]
            .into_iter()
            .flatten()
            .max_by_key(|slot| slot.sequence);
        Ok(match newest {
            Some(Slot { sequence, value }) => OpenedMetadata::Value(Self {
                file,
                sequence,
                value,
                is_durable: false,
            }),
            None => OpenedMetadata::Corrupt,
        })
    }

    /// Creates a file with an empty value, and replaces an existing one. The new file appears only when it is complete.
    /// The caller syncs the directory.
    pub(crate) fn create(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let temp = temp_path(path);
        let file = disk.create(&temp)?;
        let mut slot_file = Self {
            file,
            sequence: 0,
            value: Vec::new(),
            is_durable: false,
        };
        slot_file.write(&[])?;
        slot_file.write(&[])?;
        slot_file.sync()?;
        disk.rename(&temp, path)?;
        Ok(slot_file)
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.value
    }

    /// Writes a value. It is durable only after a sync.
    pub(crate) fn write(&mut self, value: &[u8]) -> io::Result<()> {
        if value.len() > PAYLOAD_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "a value must have at most {PAYLOAD_BYTES_MAX} bytes, not {}",
                    value.len()
                ),
            ));
        }

        self.is_durable = false;
        self.write_slot(self.sequence + 1, value)?;
        self.sequence += 1;
        self.value = value.to_vec();
        Ok(())
    }

    /// Makes the current value durable, unless this process has already synced it. The value is written again before
    /// the sync, because an earlier process may have failed to sync it. After a failed sync, the operating system
    /// treats the cached data as written, so another sync alone would do nothing.
    pub(crate) fn rewrite(&mut self) -> io::Result<()> {
        if self.is_durable {
            return Ok(());
        }
        self.write_slot(self.sequence, &self.value)?;
        self.sync()
    }

    fn write_slot(&self, sequence: u64, value: &[u8]) -> io::Result<()> {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
        bytes[16..20].copy_from_slice(&(value.len() as u32).to_le_bytes());
        bytes.extend_from_slice(value);

        let crc = crc32c::crc32c(&bytes[CRC_DATA_START..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        write_all_at(
            &*self.file,
            &mut [IoSlice::new(&bytes)],
            sequence % 2 * SLOT_STRIDE,
        )
    }

    /// Makes the value that was written last durable.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.sync()?;
        self.is_durable = true;
        Ok(())
    }

    /// Closes the file, which has this path.
    pub(crate) fn close(self, path: PathBuf) -> ClosedDoubleWriteFile {
        ClosedDoubleWriteFile {
            path,
            sequence: self.sequence,
        }
    }
}

/// A [`DoubleWriteFile`] that is rarely written, and takes no file descriptor in between.
pub(crate) struct ClosedDoubleWriteFile {
    path: PathBuf,
    sequence: u64,
}

impl ClosedDoubleWriteFile {
    /// Writes a value durably.
    pub(crate) fn save(&mut self, disk: &dyn Disk, value: &[u8]) -> io::Result<()> {
        let mut file = DoubleWriteFile {
            file: disk.open(&self.path)?,
            sequence: self.sequence,
            value: Vec::new(),
            is_durable: false,
        };
        file.write(value)?;
        self.sequence = file.sequence;
        file.sync()
    }
}

/// Returns the temporary name under which a file is created before it is renamed.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// The content of an intact slot.
struct Slot {
    sequence: u64,
    value: Vec<u8>,
}

fn read_slot(file: &dyn DiskFile, position: u64) -> io::Result<Option<Slot>> {
    let mut bytes = [0; HEADER_BYTES + PAYLOAD_BYTES_MAX];
    let filled = read_up_to(file, &mut bytes, position)?;
    Ok(decode(&bytes[..filled]))
}

fn decode(bytes: &[u8]) -> Option<Slot> {
    let (header, payload) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let crc = u32::from_le_bytes(header[4..8].try_into().ok()?);
    let sequence = u64::from_le_bytes(header[8..16].try_into().ok()?);
    let len = usize::try_from(u32::from_le_bytes(header[16..20].try_into().ok()?)).ok()?;
    let value = payload.get(..len)?;

    let checked = &bytes[CRC_DATA_START..HEADER_BYTES + len];
    let is_valid = header[..4] == MAGIC && crc32c::crc32c(checked) == crc;
    is_valid.then(|| Slot {
        sequence,
        value: value.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    const PATH: &str = "/d/vote";

    fn value(disk: &MemoryDisk) -> Option<Vec<u8>> {
        match DoubleWriteFile::open(disk, Path::new(PATH)).expect("readable") {
            OpenedMetadata::Value(slot_file) => Some(slot_file.value().to_vec()),
            OpenedMetadata::Missing | OpenedMetadata::Corrupt => None,
        }
    }

    fn with_two_values() -> MemoryDisk {
        let disk = MemoryDisk::new();
        let mut slot_file = DoubleWriteFile::create(&disk, Path::new(PATH)).expect("created");
        disk.sync_dir(Path::new("/d")).expect("synced");
        slot_file.write(b"one").expect("written");
        slot_file.sync().expect("synced");
        slot_file.write(b"two").expect("written");
        disk
    }

    #[test]
    fn a_torn_write_keeps_the_previous_value() {
        let disk = with_two_values();
        assert_eq!(value(&disk), Some(b"two".to_vec()));
        let after: Vec<_> = (0..64).map(|seed| value(&disk.crash(seed))).collect();
        assert!(after.contains(&Some(b"one".to_vec())) && after.contains(&Some(b"two".to_vec())));
        assert!(after.iter().all(Option::is_some));
    }

    #[test]
    fn a_file_without_a_valid_slot_is_corrupt_and_not_new() {
        let disk = with_two_values();
        disk.flip_bit(Path::new(PATH), 170);
        assert!(value(&disk).is_some());
        disk.flip_bit(Path::new(PATH), 170 + 4096 * 8);
        let opened = DoubleWriteFile::open(&disk, Path::new(PATH)).expect("readable");
        assert!(matches!(opened, OpenedMetadata::Corrupt));
    }

    #[test]
    fn a_crash_during_creation_leaves_a_complete_file_or_none() {
        let disk = MemoryDisk::new();
        DoubleWriteFile::create(&disk, Path::new(PATH)).expect("created");
        for seed in 0..64 {
            let opened =
                DoubleWriteFile::open(&disk.crash(seed), Path::new(PATH)).expect("readable");
            assert!(!matches!(opened, OpenedMetadata::Corrupt), "seed {seed}");
        }
    }
}
