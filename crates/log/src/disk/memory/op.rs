//! The operations that change the in-memory disk. The disk records them in a list, its trace.

use std::fmt;

/// An operation that changed the in-memory disk. The disk's trace is a list of these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOp {
    /// A file was created, or emptied.
    Create(String),
    /// A file was removed.
    Remove(String),
    /// A file got another name.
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
            Self::Write(name, at, bytes) => write!(f, "write {name} {at}+{bytes}"),
            Self::Sync(name) => write!(f, "sync {name}"),
            Self::SetSize(name, bytes) => write!(f, "size {name} {bytes}"),
            Self::Preallocate(name, at, bytes) => write!(f, "reserve {name} {at}+{bytes}"),
        }
    }
}

impl DiskOp {
    /// Returns the name of this kind of operation, such as `create`. Tests use it to choose which operations fail.
    pub(super) const fn kind(&self) -> &'static str {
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
