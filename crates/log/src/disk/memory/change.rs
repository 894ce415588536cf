//! Changes to the in-memory disk that are visible but not yet durable. Decides which parts of them survive a simulated
//! crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The size of a sector in bytes. A disk writes a sector either completely or not at all.
const SECTOR_BYTES: usize = 512;

/// A file as a process sees it, and as it is on the disk.
#[derive(Default, Clone)]
pub(super) struct FileState {
    pub path: PathBuf,
    pub visible: Vec<u8>,
    pub durable: Vec<u8>,
    pub pending: Vec<FileChange>,
    /// The number of changes that syncs have removed from `pending` so far. A blocked sync uses it to find the changes
    /// that it covers.
    pub synced_changes: usize,
}

/// A change to a file's bytes.
#[derive(Clone)]
pub(super) enum FileChange {
    Write(usize, Vec<u8>),
    Size(usize),
}

/// A change to a directory's entries: a path is assigned to a file, or is removed.
#[derive(Clone)]
pub(super) enum DirEntryChange {
    Set(PathBuf, u64),
    Remove(PathBuf),
}

impl FileChange {
    pub(super) fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write(position, data) => write_at(bytes, *position, data),
            Self::Size(size) => bytes.resize(*size, 0),
        }
    }

    pub(super) fn apply_torn(&self, bytes: &mut Vec<u8>, rng: &mut SeededRng) {
        match self {
            Self::Write(position, data) => {
                // In half of the cases, a write is kept or lost as a whole. In the other half, the write is torn: each
                // of its sectors is kept or lost independently.
                let keep_all = rng.below(2) == 0;
                let tear = rng.below(2) == 0;
                let mut from = 0;
                while from < data.len() {
                    let to_sector_end = SECTOR_BYTES - (position + from) % SECTOR_BYTES;
                    let to = data.len().min(from + to_sector_end);
                    let keep = if tear { rng.below(2) == 0 } else { keep_all };
                    if keep {
                        write_at(bytes, position + from, &data[from..to]);
                    }
                    from = to;
                }
            }
            Self::Size(_) => {
                if rng.below(2) == 0 {
                    self.apply(bytes);
                }
            }
        }
    }
}

impl DirEntryChange {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Set(path, _) | Self::Remove(path) => path,
        }
    }

    pub(super) fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Set(path, id) => names.insert(path.clone(), *id),
            Self::Remove(path) => names.remove(path),
        };
    }
}

pub(super) fn write_at(bytes: &mut Vec<u8>, position: usize, data: &[u8]) {
    if position == bytes.len() {
        bytes.extend_from_slice(data);
        return;
    }
    if bytes.len() < position + data.len() {
        bytes.resize(position + data.len(), 0);
    }
    bytes[position..position + data.len()].copy_from_slice(data);
}

/// A xorshift random number generator. It is good enough to vary crashes, and gives the same numbers on every platform.
pub(super) struct SeededRng(u64);

impl SeededRng {
    /// Multiplies the seed by 2^64 divided by the golden ratio, so that consecutive seeds give different sequences.
    pub(super) const fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }
}
