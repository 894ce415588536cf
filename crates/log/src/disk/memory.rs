//! An in-memory disk for tests and simulation. It tracks what was synced, and supports fault injection.
//!
//! Each file has two versions: the one that a process sees, and the durable one on the simulated disk. The unsynced
//! changes between the two versions are kept too. File names are kept in the same way. [`MemoryDisk::crash`] returns
//! the disk that the next start would find. Each 512-byte sector of an unsynced write may or may not survive the
//! crash. A directory's unsynced name changes survive in order, up to a random point. Files that are open on the
//! crashed disk keep working, but have no effect on the new disk.
//!
//! The result is deterministic: the caller's seed decides which changes reach the disk, and files are processed in the
//! order of their names. The same history and the same seed give the same disk.
//!
//! A failed sync behaves as on Linux: the bytes stay readable, but no later sync makes them durable. (A file's length
//! is an exception, because it is stored in the file system's journal. If the journal fails, the file system accepts no
//! more writes.)
//!
//! Not simulated: directories (every path's directory exists and is durable; it is listed once it holds a file),
//! permissions, and corruption other than flipped bits and truncated files.

mod change;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use self::change::{DirEntryChange, FileChange, FileState, SeededRng};
use super::{Disk, DiskFile, DiskLock};

/// An in-memory disk. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    shared: Arc<SharedDisk>,
}

#[derive(Default)]
struct SharedDisk {
    inner: Mutex<DiskState>,
    sync_condvar: Condvar,
}

/// The maximum number of disk operations in the trace. This is more than a log's writer performs at
/// once. When the trace is full, the oldest operations are dropped. Otherwise a simulation that never
/// reads the trace would fill the memory.
const TRACE_OPS_MAX: usize = 100_000;

/// The longest time that a sync is blocked. Otherwise a failed test, which never releases the sync, would hang.
const BLOCKED_SYNC_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct DiskState {
    files: BTreeMap<u64, FileState>,
    next_id: u64,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    /// The changes to names since the last sync of their directory, by directory.
    pending_names: BTreeMap<PathBuf, Vec<DirEntryChange>>,
    locks: BTreeSet<PathBuf>,
    trace: VecDeque<DiskOp>,
    faults: InjectedFaults,
    write_bytes_max: Option<usize>,
    capacity: Option<u64>,
    syncs_blocked: bool,
    syncs_waiting: usize,
    /// Files that cannot be read.
    unreadable: BTreeSet<u64>,
}

impl MemoryDisk {
    /// Returns an empty disk of unlimited size.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn from_state(state: DiskState) -> Self {
        Self {
            shared: Arc::new(SharedDisk {
                inner: Mutex::new(state),
                ..SharedDisk::default()
            }),
        }
    }

    /// Returns this disk as the shared trait object that a log takes.
    #[must_use]
    pub fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// Returns the disk operations since the last call of this function.
    pub fn take_trace(&self) -> Vec<DiskOp> {
        std::mem::take(&mut self.shared.inner.lock().trace).into()
    }

    /// Makes one operation fail. Only operations of the given `kind`, on files whose names contain `name_contains`, are
    /// counted. The first `operations_before` of them succeed, and the next one fails. `kind` is the name of a
    /// [`DiskOp`]: `write`, `sync`, `create`, `remove`, `rename`, `size`, `reserve` or `sync names`.
    pub fn fail(
        &self,
        kind: &'static str,
        name_contains: &str,
        operations_before: usize,
        error: io::ErrorKind,
    ) {
        let fault = OneShotFault {
            kind,
            name_contains: name_contains.into(),
            operations_before,
            error,
        };
        self.shared.inner.lock().faults.one_shot.push(fault);
    }

    /// Makes operations fail until [`Self::clear_faults`] is called. An operation fails if its kind is in
    /// `kinds` and its path, which may be a directory, contains `path_contains`. If `kinds` is empty, all
    /// operations that change something fail. The fault also survives a crash, because a broken disk stays
    /// broken.
    pub fn fail_always(
        &self,
        kinds: &'static [&'static str],
        path_contains: &str,
        error: io::ErrorKind,
    ) {
        let fault = PermanentFault {
            kinds,
            path_contains: path_contains.to_owned(),
            error,
        };
        self.shared.inner.lock().faults.permanent.push(fault);
    }

    /// Lets the given number of modifying operations succeed, and makes all later ones fail. A test can use this to
    /// simulate a crash at every possible point.
    pub fn stop_after(&self, operations: usize) {
        self.shared.inner.lock().faults.operations_left = Some(operations);
    }

    /// Removes all faults that were set.
    pub fn clear_faults(&self) {
        self.shared.inner.lock().faults = InjectedFaults::default();
    }

    /// Blocks every sync of a file until [`Self::unblock_syncs`].
    pub fn block_syncs(&self) {
        self.shared.inner.lock().syncs_blocked = true;
    }

    /// Waits until a sync is blocked.
    ///
    /// # Panics
    /// If no sync begins within a minute.
    pub fn wait_for_blocked_sync(&self) {
        let mut inner = self.shared.inner.lock();
        while inner.syncs_waiting == 0 {
            let waited = self
                .shared
                .sync_condvar
                .wait_for(&mut inner, BLOCKED_SYNC_TIMEOUT);
            assert!(!waited.timed_out(), "no sync has begun");
        }
    }

    /// Lets blocked syncs continue.
    pub fn unblock_syncs(&self) {
        self.shared.inner.lock().syncs_blocked = false;
        self.shared.sync_condvar.notify_all();
    }

    /// Makes every write stop after `bytes_max` bytes.
    pub fn shorten_writes(&self, bytes_max: usize) {
        self.shared.inner.lock().write_bytes_max = Some(bytes_max);
    }

    /// Limits the size of the disk. If the existing files already exceed the limit, they are kept but cannot
    /// grow.
    pub fn set_capacity(&self, bytes: u64) {
        self.shared.inner.lock().capacity = Some(bytes);
    }

    /// Removes the size limit.
    pub fn clear_capacity(&self) {
        self.shared.inner.lock().capacity = None;
    }

    /// Returns every file with its size in bytes, as a process sees it, in the order of the paths.
    #[must_use]
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let inner = self.shared.inner.lock();
        let len = |id| {
            inner
                .files
                .get(id)
                .map_or(0, |file| file.visible.len() as u64)
        };
        inner
            .names
            .iter()
            .map(|(path, id)| (path.clone(), len(id)))
            .collect()
    }

    /// Returns the bytes of a file, as a process sees them.
    #[must_use]
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let inner = self.shared.inner.lock();
        let id = inner.names.get(path)?;
        inner.files.get(id).map(|file| file.visible.clone())
    }

    /// Makes a file unreadable, as if the disk had lost one of its sectors.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn lose_sector(&self, path: &Path) {
        let mut inner = self.shared.inner.lock();
        let id = *inner.names.get(path).expect("the file exists");
        inner.unreadable.insert(id);
    }

    /// Flips one bit of a file. The durable version of the file is changed too, so the corruption survives a
    /// crash. Does nothing if the bit is past the file's end.
    pub fn flip_bit(&self, path: &Path, bit: usize) {
        self.edit(path, |bytes| {
            if let Some(byte) = bytes.get_mut(bit / 8) {
                *byte ^= 1 << (bit % 8);
            }
        });
    }

    /// Truncates a file. The durable version of the file is truncated too, so the corruption survives a crash.
    pub fn truncate(&self, path: &Path, bytes_left: usize) {
        self.edit(path, |bytes| bytes.truncate(bytes_left));
    }

    /// Corrupts a file. A later simulated crash may apply unsynced writes over the corruption. To avoid this, corrupt
    /// the disk right after a crash, when it has no unsynced writes.
    fn edit(&self, path: &Path, edit: impl Fn(&mut Vec<u8>)) {
        let mut inner = self.shared.inner.lock();
        let Some(id) = inner.names.get(path).copied() else {
            return;
        };
        if let Some(file) = inner.files.get_mut(&id) {
            edit(&mut file.visible);
            edit(&mut file.durable);
        }
    }

    /// Makes a following [`Self::crash`] lose every write so far that is not synced.
    pub fn discard_unsynced_writes(&self) {
        let mut inner = self.shared.inner.lock();
        for file in inner.files.values_mut() {
            file.pending.clear();
        }
    }

    /// Returns the disk that is found after a power loss at this point. `seed` decides which unsynced changes have
    /// reached the disk. The size limit and the permanent faults are kept.
    #[must_use]
    pub fn crash(&self, seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let inner = self.shared.inner.lock();
        let mut names = inner.durable_names.clone();
        for pending in inner.pending_names.values() {
            let persisted = rng.below(pending.len() as u64 + 1);
            for change in pending.iter().take(usize::try_from(persisted).unwrap_or(0)) {
                change.apply(&mut names);
            }
        }

        let mut files = BTreeMap::new();
        for id in names.values() {
            let Some(file) = inner.files.get(id) else {
                continue;
            };
            let mut bytes = file.durable.clone();
            for change in &file.pending {
                change.apply_torn(&mut bytes, &mut rng);
            }

            let persisted_file = FileState {
                path: file.path.clone(),
                visible: bytes.clone(),
                durable: bytes,
                ..FileState::default()
            };
            files.insert(*id, persisted_file);
        }

        let after = DiskState {
            files,
            next_id: inner.next_id,
            durable_names: names.clone(),
            names,
            ..inner.restarted()
        };
        Self::from_state(after)
    }

    /// Returns the disk that is found after a crash of only the process. No written data is lost.
    #[must_use]
    pub fn kill(&self) -> Self {
        let inner = self.shared.inner.lock();
        let after = DiskState {
            files: inner.files.clone(),
            next_id: inner.next_id,
            names: inner.names.clone(),
            durable_names: inner.durable_names.clone(),
            pending_names: inner.pending_names.clone(),
            ..inner.restarted()
        };
        Self::from_state(after)
    }
}

impl SharedDisk {
    /// Blocks the calling sync for as long as syncs are blocked.
    fn wait_while_blocked(&self, inner: &mut MutexGuard<'_, DiskState>) {
        inner.syncs_waiting += 1;
        while inner.syncs_blocked {
            self.sync_condvar.notify_all();
            let waited = self.sync_condvar.wait_for(inner, BLOCKED_SYNC_TIMEOUT);
            if waited.timed_out() {
                inner.syncs_blocked = false;
            }
        }
        inner.syncs_waiting -= 1;
    }
}

impl DiskState {
    /// Returns the state of the disk after a restart: its permanent faults and its size limit, but no files.
    fn restarted(&self) -> Self {
        Self {
            faults: self.faults.after_restart(),
            capacity: self.capacity,
            ..Self::default()
        }
    }

    /// Adds an operation to the trace, unless a fault makes it fail.
    fn check_and_trace(&mut self, op: DiskOp, path: &Path) -> io::Result<()> {
        self.faults.inject(&op, path)?;
        if self.trace.len() == TRACE_OPS_MAX {
            self.trace.pop_front();
        }
        self.trace.push_back(op);
        Ok(())
    }

    fn rename_or_remove(&mut self, change: DirEntryChange) {
        change.apply(&mut self.names);
        let dir = change.path().parent().unwrap_or(Path::new("")).to_owned();
        self.pending_names.entry(dir).or_default().push(change);
    }

    fn used_bytes(&self) -> u64 {
        let files = self.names.values().filter_map(|id| self.files.get(id));
        files.map(|file| file.visible.len() as u64).sum()
    }

    fn check_capacity(&self, grows_by: usize) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if self.used_bytes() + grows_by as u64 > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn file(&mut self, id: u64) -> io::Result<&mut FileState> {
        self.files
            .get_mut(&id)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for MemoryDisk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.shared.inner.lock();
        let mut names: Vec<_> = inner
            .names
            .keys()
            .filter_map(|path| path.strip_prefix(dir).ok())
            .filter_map(|relative| relative.components().next())
            .map(|name| name.as_os_str().to_string_lossy().into_owned())
            .collect();

        // Paths are sorted by their components, so equal names are next to one another.
        names.dedup();
        Ok(names)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let inner = self.shared.inner.lock();
        let id = *inner.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile {
            shared: self.shared.clone(),
            id,
        }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.shared.inner.lock();
        inner.check_and_trace(DiskOp::Create(name_of(path)), path)?;

        // Emptying an existing file is simulated by replacing it with a new one.
        let id = inner.next_id;
        inner.next_id += 1;
        inner.files.insert(
            id,
            FileState {
                path: path.to_owned(),
                ..FileState::default()
            },
        );
        inner.rename_or_remove(DirEntryChange::Set(path.to_owned(), id));
        Ok(Arc::new(MemoryFile {
            shared: self.shared.clone(),
            id,
        }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        if !inner.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.check_and_trace(DiskOp::Remove(name_of(path)), path)?;
        inner.rename_or_remove(DirEntryChange::Remove(path.to_owned()));
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        if inner.names.keys().any(|path| path.starts_with(dir)) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        inner.check_and_trace(DiskOp::Remove(name_of(dir)), dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        let id = *inner.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        inner.check_and_trace(DiskOp::Rename(name_of(from), name_of(to)), from)?;
        inner.file(id)?.path = to.to_owned();
        inner.rename_or_remove(DirEntryChange::Set(to.to_owned(), id));
        inner.rename_or_remove(DirEntryChange::Remove(from.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        inner.check_and_trace(DiskOp::SyncDir, dir)?;
        for change in inner.pending_names.remove(dir).unwrap_or_default() {
            change.apply(&mut inner.durable_names);
        }
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let inner = self.shared.inner.lock();
        match inner.capacity {
            Some(capacity) => Ok(capacity.saturating_sub(inner.used_bytes())),
            None => Ok(u64::MAX),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        if !self.shared.inner.lock().locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemoryLock {
            shared: self.shared.clone(),
            path: path.to_owned(),
        }))
    }
}

fn name_of(path: &Path) -> String {
    path.file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default()
}

struct MemoryLock {
    shared: Arc<SharedDisk>,
    path: PathBuf,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.shared.inner.lock().locks.remove(&self.path);
    }
}

struct MemoryFile {
    shared: Arc<SharedDisk>,
    id: u64,
}

impl MemoryFile {
    fn change(&self, op: impl FnOnce(String) -> DiskOp, change: FileChange) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        let file = inner.file(self.id)?;
        let path = file.path.clone();
        let size = file.visible.len();
        inner.check_and_trace(op(name_of(&path)), &path)?;

        let size_after = match &change {
            FileChange::Write(position, bytes) => position + bytes.len(),
            FileChange::Size(size) => *size,
        };
        inner.check_capacity(size_after.saturating_sub(size))?;

        let file = inner.file(self.id)?;
        change.apply(&mut file.visible);
        file.pending.push(change);
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.shared.inner.lock().file(self.id)?.visible.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut inner = self.shared.inner.lock();
        if inner.unreadable.contains(&self.id) {
            return Err(io::Error::other("Input/output error"));
        }
        let bytes = &inner.file(self.id)?.visible;
        let position = to_usize(position)?.min(bytes.len());
        let read = buffer.len().min(bytes.len() - position);
        buffer[..read].copy_from_slice(&bytes[position..position + read]);
        Ok(read)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let mut bytes = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
        for part in parts {
            bytes.extend_from_slice(part);
        }
        if let Some(max) = self.shared.inner.lock().write_bytes_max {
            bytes.truncate(max);
        }

        let written = bytes.len();
        self.change(
            |name| DiskOp::Write(name, position, written),
            FileChange::Write(to_usize(position)?, bytes),
        )?;
        Ok(written)
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        // This sync covers only the changes made so far, and not those made while it is blocked. A real disk
        // gives no guarantee for such later changes either.
        let file = inner.file(self.id)?;
        let end = file.synced_changes + file.pending.len();
        self.shared.wait_while_blocked(&mut inner);

        let path = inner.file(self.id)?.path.clone();
        let allowed = inner.check_and_trace(DiskOp::Sync(name_of(&path)), &path);
        let file = inner.file(self.id)?;
        let covered = end
            .saturating_sub(file.synced_changes)
            .min(file.pending.len());
        let later = file.pending.split_off(covered);
        let mut pending = std::mem::replace(&mut file.pending, later);
        file.synced_changes += pending.len();
        if let Err(error) = allowed {
            pending.retain(|change| matches!(change, FileChange::Size(_)));
            file.synced_changes -= pending.len();
            pending.append(&mut file.pending);
            file.pending = pending;
            return Err(error);
        }

        for change in pending {
            change.apply(&mut file.durable);
        }
        Ok(())
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.change(
            |name| DiskOp::SetSize(name, bytes),
            FileChange::Size(to_usize(bytes)?),
        )
    }

    fn preallocate(&self, from: u64, bytes: u64) -> io::Result<()> {
        let size = to_usize(from + bytes)?.max(to_usize(self.size()?)?);
        self.change(
            |name| DiskOp::Preallocate(name, from, bytes),
            FileChange::Size(size),
        )
    }
}

fn to_usize(position: u64) -> io::Result<usize> {
    usize::try_from(position).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

/// An operation that changed the in-memory disk. The disk's trace is a list of these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOp {
    /// A file was created, or emptied.
    Create(String),
    /// A file or a directory was removed.
    Remove(String),
    /// A file was renamed.
    Rename(String, String),
    /// A directory was synced, so that the creations, removals and renames in it became durable.
    SyncDir,
    /// Bytes were written: name, position, length.
    Write(String, u64, usize),
    /// A file was made durable.
    Sync(String),
    /// A file's length was set.
    SetSize(String, u64),
    /// Space was preallocated: name, position, length.
    Preallocate(String, u64, u64),
}

impl fmt::Display for DiskOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(name) => write!(f, "create {name}"),
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Rename(from, to) => write!(f, "rename {from} {to}"),
            Self::SyncDir => write!(f, "sync names"),
            Self::Write(name, position, bytes) => write!(f, "write {name} {position}+{bytes}"),
            Self::Sync(name) => write!(f, "sync {name}"),
            Self::SetSize(name, bytes) => write!(f, "size {name} {bytes}"),
            Self::Preallocate(name, position, bytes) => {
                write!(f, "reserve {name} {position}+{bytes}")
            }
        }
    }
}

impl DiskOp {
    /// Returns the name of this kind of operation, such as `create`. Tests use it to choose which operations fail.
    const fn kind(&self) -> &'static str {
        match self {
            Self::Create(_) => "create",
            Self::Remove(_) => "remove",
            Self::Rename(..) => "rename",
            Self::SyncDir => "sync names",
            Self::Write(..) => "write",
            Self::Sync(_) => "sync",
            Self::SetSize(..) => "size",
            Self::Preallocate(..) => "reserve",
        }
    }
}

/// The faults that a test has injected.
#[derive(Default)]
struct InjectedFaults {
    one_shot: Vec<OneShotFault>,
    permanent: Vec<PermanentFault>,
    /// The number of operations after which everything fails.
    operations_left: Option<usize>,
}

/// A fault that makes one operation fail.
struct OneShotFault {
    kind: &'static str,
    name_contains: String,
    operations_before: usize,
    error: io::ErrorKind,
}

/// A fault that makes every matching operation fail until it is removed.
#[derive(Clone)]
struct PermanentFault {
    /// The kinds of operations that fail; empty for all kinds.
    kinds: &'static [&'static str],
    path_contains: String,
    error: io::ErrorKind,
}

impl InjectedFaults {
    /// Returns the faults that remain after a restart: a broken disk stays broken.
    fn after_restart(&self) -> Self {
        Self {
            permanent: self.permanent.clone(),
            ..Self::default()
        }
    }

    /// Returns an error if a fault applies to this operation on this path.
    fn inject(&mut self, op: &DiskOp, path: &Path) -> io::Result<()> {
        if let Some(left) = &mut self.operations_left {
            *left = left
                .checked_sub(1)
                .ok_or_else(|| io::Error::other("injected fault: power loss"))?;
        }

        if self.one_shot.is_empty() && self.permanent.is_empty() {
            return Ok(());
        }

        let text = op.to_string();
        let failed = |error| Err(io::Error::new(error, format!("injected fault: {text}")));
        let mut triggered = None;
        for (position, fault) in self.one_shot.iter_mut().enumerate() {
            if fault.kind != op.kind() || !text.contains(&fault.name_contains) {
                continue;
            }
            if fault.operations_before == 0 {
                triggered = Some(position);
                break;
            }
            fault.operations_before -= 1;
        }
        if let Some(position) = triggered {
            return failed(self.one_shot.remove(position).error);
        }

        let path = path.to_string_lossy();
        let applies = |fault: &&PermanentFault| {
            (fault.kinds.is_empty() || fault.kinds.contains(&op.kind()))
                && path.contains(&fault.path_contains)
        };
        match self.permanent.iter().find(applies) {
            Some(fault) => failed(fault.error),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_file(disk: &MemoryDisk, bytes: &[u8]) -> Arc<dyn DiskFile> {
        let file = disk.create(Path::new("/d/a")).expect("created");
        file.write_at(&[IoSlice::new(bytes)], 0).expect("written");
        file
    }

    #[test]
    fn a_crash_keeps_what_was_synced_and_may_lose_the_rest() {
        let disk = MemoryDisk::new();
        let file = create_file(&disk, b"synced");
        file.sync().expect("synced");
        disk.sync_dir(Path::new("/d")).expect("synced");
        file.write_at(&[IoSlice::new(b"!")], 6).expect("written");
        let after: Vec<_> = (0..64)
            .map(|seed| disk.crash(seed).contents(Path::new("/d/a")).expect("kept"))
            .collect();
        assert!(after.iter().all(|bytes| bytes.starts_with(b"synced")));
        assert!(after.iter().any(|bytes| bytes.len() == 6));
        assert!(after.iter().any(|bytes| bytes.len() == 7));
    }

    #[test]
    fn an_unsynced_directory_entry_may_be_lost() {
        let disk = MemoryDisk::new();
        create_file(&disk, b"x").sync().expect("synced");
        let survives = |seed| disk.crash(seed).contents(Path::new("/d/a")).is_some();
        assert!((0..64).any(survives) && !(0..64).all(survives));
    }

    #[test]
    fn data_of_a_failed_sync_is_not_saved_by_a_later_sync() {
        let disk = MemoryDisk::new();
        let file = create_file(&disk, b"x");
        disk.sync_dir(Path::new("/d")).expect("synced");
        disk.fail("sync", "a", 0, io::ErrorKind::Other);
        assert!(file.sync().is_err());
        file.sync().expect("synced");
        assert_eq!(disk.contents(Path::new("/d/a")), Some(b"x".to_vec()));
        assert_eq!(disk.crash(1).contents(Path::new("/d/a")), Some(Vec::new()));
    }

    fn write_and_sync(disk: &MemoryDisk, path: &str, bytes: &[u8]) -> io::Result<()> {
        let file = disk.create(Path::new(path))?;
        file.write_at(&[IoSlice::new(bytes)], 0)?;
        file.sync()
    }

    #[test]
    fn syncing_one_directory_does_not_sync_another() {
        let disk = MemoryDisk::new();
        write_and_sync(&disk, "/a/x", b"x").expect("written");
        write_and_sync(&disk, "/b/x", b"x").expect("written");
        disk.sync_dir(Path::new("/a")).expect("synced");
        let has = |seed, path| disk.crash(seed).contents(Path::new(path)).is_some();
        assert!((0..64).all(|seed| has(seed, "/a/x")));
        assert!((0..64).any(|seed| has(seed, "/b/x")) && !(0..64).all(|seed| has(seed, "/b/x")));
    }

    #[test]
    fn the_same_history_and_seed_give_the_same_disk() {
        let history = || {
            let disk = MemoryDisk::new();
            for n in 0..20 {
                let file = disk
                    .create(Path::new(&format!("/d{}/f{n}", n % 3)))
                    .expect("created");
                file.write_at(&[IoSlice::new(&[n; 3000])], 0)
                    .expect("written");
                if n % 4 == 0 {
                    disk.sync_dir(Path::new("/d1")).expect("synced");
                }
            }
            disk
        };

        let snapshot = |disk: &MemoryDisk| -> Vec<_> {
            let files = disk.files().into_iter();
            files
                .map(|(path, _)| (disk.contents(&path), path))
                .collect()
        };
        let one = history();
        let two = history();
        for seed in 0..50 {
            assert_eq!(
                snapshot(&one.crash(seed)),
                snapshot(&two.crash(seed)),
                "seed {seed}"
            );
        }
        assert!((0..50).any(|seed| snapshot(&one.crash(seed)) != snapshot(&one.crash(seed + 1))));
    }

    #[test]
    fn files_and_directories_are_listed_in_order() {
        let disk = MemoryDisk::new();
        for (path, bytes) in [("/d/b", 3), ("/d/p_0/x", 1), ("/d/p_0/y", 2), ("/d/a", 0)] {
            write_and_sync(&disk, path, &vec![0; bytes]).expect("written");
        }
        assert_eq!(
            disk.list(Path::new("/d")).expect("listed"),
            ["a", "b", "p_0"]
        );
        assert_eq!(disk.list(Path::new("/d/p_0")).expect("listed"), ["x", "y"]);
        assert_eq!(
            disk.list(Path::new("/d/p")).expect("listed"),
            Vec::<String>::new()
        );
        let sizes: Vec<_> = disk.files().into_iter().map(|(_, bytes)| bytes).collect();
        assert_eq!(sizes, [0, 3, 1, 2]);
    }

    #[test]
    fn a_permanent_fault_survives_a_crash_until_it_is_cleared() {
        let disk = MemoryDisk::new();
        disk.fail_always(&["write", "sync"], "/p_0/", io::ErrorKind::Other);
        for disk in [disk.clone(), disk.crash(1), disk.kill()] {
            for _ in 0..3 {
                assert!(write_and_sync(&disk, "/d/p_0/x", b"x").is_err());
            }
            write_and_sync(&disk, "/d/p_1/x", b"x").expect("another directory");
            disk.clear_faults();
            write_and_sync(&disk, "/d/p_0/x", b"x").expect("fault cleared");
        }

        disk.fail_always(&[], "", io::ErrorKind::Other);
        assert!(disk.create(Path::new("/d/z")).is_err() && disk.sync_dir(Path::new("/d")).is_err());
        assert_eq!(
            disk.contents(Path::new("/d/p_1/x")),
            Some(b"x".to_vec()),
            "reads still work"
        );
    }

    #[test]
    fn a_full_disk_stays_full_after_a_crash_until_it_grows() {
        let disk = MemoryDisk::new();
        write_and_sync(&disk, "/d/a", &[1; 100]).expect("written");
        disk.sync_dir(Path::new("/d")).expect("synced");
        disk.set_capacity(120);
        let disk = disk.crash(1);
        let full = write_and_sync(&disk, "/d/b", &[1; 21]).expect_err("full");
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);

        write_and_sync(&disk, "/d/b", &[1; 20]).expect("what fits");
        disk.set_capacity(200);
        write_and_sync(&disk, "/d/c", &[1; 80]).expect("space again");
        disk.clear_capacity();
        write_and_sync(&disk, "/d/e", &[1; 8000]).expect("unlimited space");
    }
}
