//! Checks data directories: every batch of every log, and the replicas against each other.
//!
//! Each folder `….log` of a directory is read completely ([`aklight_log::verify`]). This checks checksums, order,
//! terms, gaps and the small files beside the segments. Then the folders with the same name, one from each directory,
//! are compared entry by entry. Two replicas must hold the same entry at an index if both know it to be committed. They
//! must also hold the same entry if both entries have the same term, because a term has only one leader. Other
//! differences are not errors. An entry that is not known to be committed may still be replaced when its broker
//! connects to the other brokers. Entries that are missing at the end of a log may not have been received yet. If the
//! missing entries were acknowledged, they are lost. The comparison need not report this, because the loss was already
//! reported when that log was read.
//!
//! Nothing is written or locked, so the brokers may run during the check.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use aklight_common::RaftIndex;
use aklight_log::{Disk, Entries, Entry, RealDisk, Verified};
use aklight_store::transport::committed_index;
use anyhow::{Context, bail};

use super::findings::Findings;

/// The amount of data that was checked.
#[derive(Debug, Default, Clone, Copy)]
pub struct Checked {
    /// The number of folders with logs.
    pub logs: u64,
    /// The number of batches in the logs.
    pub batches: u64,
    /// The number of records in the batches.
    pub records: u64,
    /// The size of the batches in bytes.
    pub bytes: u64,
    /// The number of entries that were compared with those of other directories.
    pub compared: u64,
}

/// One broker's copy (replica) of a log.
struct Replica {
    folder: PathBuf,
    verified: Verified,
}

/// Checks the logs in `dirs`, and adds each problem to `findings`.
///
/// # Errors
/// Returns an error if a directory holds no log or cannot be listed. It is then unknown whether the logs are intact.
pub fn check(dirs: &[PathBuf], findings: &mut Findings) -> anyhow::Result<Checked> {
    let disk = RealDisk;
    let mut checked = Checked::default();
    let mut groups: BTreeMap<String, Vec<Replica>> = BTreeMap::new();
    for dir in dirs {
        for (name, folder) in logs(dir)? {
            let verified = aklight_log::verify(&disk, &folder)?;
            checked.logs += 1;
            checked.batches += verified.entries;
            checked.records += verified.records;
            checked.bytes += verified.bounds.bytes;
            verified.problems.iter().for_each(|problem| findings.add(problem.to_string()));
            groups.entry(name).or_default().push(Replica { folder, verified });
        }
    }
    for (name, replicas) in &groups {
        if replicas.len() < dirs.len() {
            let lacking = dirs
                .iter()
                .filter(|dir| !replicas.iter().any(|replica| replica.folder.starts_with(dir)));
            lacking.for_each(|dir| findings.add(format!("{} has no {name}", dir.display())));
        }
        checked.compared += compare(&disk, replicas, findings)?;
    }
    Ok(checked)
}

/// Returns the folders of logs in a directory, with their names.
pub fn logs(dir: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let unreadable = || format!("{} cannot be listed", dir.display());
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(unreadable)? {
        let path = entry.with_context(unreadable)?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log") && path.is_dir();
        if let (true, Some(name)) = (is_log, path.file_name().and_then(|name| name.to_str())) {
            found.push((name.to_owned(), path));
        }
    }
    if found.is_empty() {
        bail!("{} holds no log: name the data directory of a broker", dir.display());
    }
    found.sort();
    Ok(found)
}

/// Compares replicas entry by entry. Returns how many entries were compared. An entry counts if at least two replicas
/// hold it.
fn compare(disk: &dyn Disk, replicas: &[Replica], findings: &mut Findings) -> anyhow::Result<u64> {
    let mut walks = Vec::new();
    for Replica { folder, verified } in replicas {
        let committed = verified.committed.as_ref().and_then(|stored| committed_index(stored));
        walks.push(Walk::open(disk, folder, committed)?);
    }
    let (mut compared, mut differing) = (0, 0);
    let mut first_difference = None;
    while let Some(index) = walks.iter().filter_map(Walk::index).min() {
        let here: Vec<_> = walks.iter().filter_map(|walk| walk.at(index)).collect();
        compared += u64::from(here.len() > 1);
        if let Some((one, other)) = conflict(&here) {
            differing += 1;
            first_difference.get_or_insert_with(|| {
                let (here, there) = (one.folder.display(), other.folder.display());
                let (one, other) = (told(&one.entry), told(&other.entry));
                format!("entry {index} is {one} in {here}, and {other} in {there}")
            });
        }
        walks.iter_mut().filter(|walk| walk.index() == Some(index)).for_each(Walk::step);
    }
    if let Some(text) = first_difference {
        let more = differing - 1;
        findings.add(format!("{text}; {more} more entries differ there"));
    }
    Ok(compared)
}

/// An entry of one replica.
#[derive(Clone, Copy)]
struct Held<'a> {
    folder: &'a Path,
    entry: Entry,
    /// Whether the replica knows that the entry is committed.
    is_committed: bool,
}

/// Returns two replicas that have conflicting entries at the same index. Entries conflict if they differ although both
/// are committed or both have the same term.
fn conflict<'h>(here: &'h [Held<'h>]) -> Option<(&'h Held<'h>, &'h Held<'h>)> {
    here.iter().enumerate().find_map(|(n, one)| {
        let other = here[n + 1..].iter().find(|other| {
            let both = one.is_committed && other.is_committed;
            one.entry != other.entry && (both || one.entry.term == other.entry.term)
        })?;
        Some((one, other))
    })
}

fn told(entry: &Entry) -> String {
    format!(
        "{:?} of term {} with offsets {} to {} (not included), {} bytes, crc32c {:08x}",
        entry.kind,
        entry.term,
        entry.base_offset,
        entry.end_offset(),
        entry.body_bytes,
        entry.body_crc
    )
}

/// A cursor over the log entries in a folder. Damaged entries are skipped, because they were reported when the folder
/// was verified.
struct Walk<'a> {
    folder: &'a Path,
    committed: Option<RaftIndex>,
    entries: Entries<'a>,
    entry: Option<Entry>,
}

impl<'a> Walk<'a> {
    fn open(
        disk: &'a dyn Disk,
        folder: &'a Path,
        committed: Option<RaftIndex>,
    ) -> anyhow::Result<Self> {
        let entries = Entries::open(disk, folder)?;
        let mut walk = Self { folder, committed, entries, entry: None };
        walk.step();
        Ok(walk)
    }

    fn index(&self) -> Option<RaftIndex> {
        self.entry.map(|entry| entry.index)
    }

    fn at(&self, index: RaftIndex) -> Option<Held<'_>> {
        let entry = self.entry.filter(|entry| entry.index == index)?;
        let is_committed = self.committed.is_some_and(|committed| index <= committed);
        Some(Held { folder: self.folder, entry, is_committed })
    }

    fn step(&mut self) {
        self.entry = self.entries.by_ref().find_map(Result::ok);
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{Offset, Term};
    use aklight_log::BatchKind;

    use super::*;

    fn held(term: u64, body_crc: u32, is_committed: bool) -> Held<'static> {
        let entry = Entry {
            index: RaftIndex(7),
            term: Term(term),
            kind: BatchKind::Records,
            base_offset: Offset(3),
            records: 1,
            body_bytes: 9,
            body_crc,
        };
        Held { folder: Path::new("x"), entry, is_committed }
    }

    #[test]
    fn only_what_can_be_cut_off_may_differ() {
        let differ = |here: &[Held<'_>]| conflict(here).is_some();
        assert!(!differ(&[held(1, 1, true), held(1, 1, false), held(1, 1, true)]));
        assert!(!differ(&[held(3, 1, false), held(4, 2, true), held(4, 2, true)]));
        assert!(!differ(&[held(3, 1, false), held(4, 2, false)]), "neither is committed");
        assert!(differ(&[held(3, 1, true), held(9, 9, false), held(4, 2, true)]));
        assert!(differ(&[held(3, 1, false), held(4, 2, true), held(3, 2, false)]), "same term");
        assert!(!differ(&[held(3, 1, true)]));
    }
}
