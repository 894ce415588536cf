//! Checks data directories: every batch of every log, and the replicas against each other.
//!
//! Each subdirectory `….log` is read completely ([`aklight_log::verify`]). This checks checksums, order,
//! terms, gaps and the state files. Then the logs with the same name, one from each directory,
//! are compared entry by entry. Two replicas must hold the same entry at an index if both know it to be committed. They
//! must also hold the same entry if both entries have the same term, because a term has only one leader. Other
//! differences are not errors. An entry that is not known to be committed may still be replaced when its broker
//! connects to the other brokers. Entries that are missing at the end of a log may not have been received yet. If the
//! missing entries were acknowledged, they are lost. The comparison need not report this, because the loss was already
//! reported when that log was read.
//!
//! The `.base` files and the blocks of a partition are checked against the checksums in its checkpoint. They are not
//! compared, because each replica compacts and purges by itself.
//!
//! Nothing is written or locked, so the brokers may run during the check. A log that a broker is creating or deleting
//! is left out.
#![expect(
    clippy::disallowed_methods,
    reason = "finds the logs in the directories that the user names"
)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::RaftIndex;
use aklight_common::clock::SystemClock;
use aklight_log::{Disk, EntryDigest, EntryScanner, RealDisk, VerifyReport};
use aklight_store::data_dir::check_format;
use aklight_store::inspect::{FileReport, LogInventory, verify_files};
use aklight_store::transport::committed_index;
use anyhow::{Context, bail};

use crate::findings::Findings;

/// The amount of data that was checked.
#[derive(Debug, Default, Clone, Copy)]
pub struct CheckStats {
    /// The number of logs.
    pub logs: u64,
    /// The number of batches in the logs.
    pub batches: u64,
    /// The number of records in the batches and in the `.base` files.
    pub records: u64,
    /// The number of samples in the blocks.
    pub samples: u64,
    /// The size of the batches, the `.base` files and the blocks, in bytes.
    pub bytes: u64,
    /// The number of entries that were compared with those of other directories.
    pub compared: u64,
}

/// One broker's replica of a log.
struct Replica {
    log_dir: PathBuf,
    verified: VerifyReport,
}

/// Checks the logs in `dirs`, and adds each problem to `findings`.
///
/// # Errors
/// Returns an error if a directory holds no log, cannot be listed, or has a format that this release does not read. It
/// is then unknown whether the logs are intact.
pub fn check(dirs: &[PathBuf], findings: &mut Findings) -> anyhow::Result<CheckStats> {
    let disk = RealDisk;
    let mut stats = CheckStats::default();
    let mut groups: BTreeMap<String, Vec<Replica>> = BTreeMap::new();
    for dir in dirs {
        check_format(&disk, dir)?;
        for (name, log_dir) in list_logs(dir, &read_inventory(dir))? {
            let Some((verified, base)) = verify_log(&log_dir)? else {
                continue;
            };

            stats.logs += 1;
            stats.batches += verified.entries;
            stats.records += verified.records + base.records;
            stats.samples += base.samples;
            stats.bytes += verified.bounds.bytes + base.bytes;

            for problem in &verified.problems {
                findings.add(problem.to_string());
            }
            for (file, problem) in base.problems {
                findings.add(format!("{} {problem}", file.display()));
            }

            groups
                .entry(name)
                .or_default()
                .push(Replica { log_dir, verified });
        }
    }

    for dir in dirs {
        for name in missing_logs(dir) {
            findings.add(format!("{} has no {name}", dir.display()));
        }
    }

    for replicas in groups.values() {
        match compare(&disk, replicas, findings) {
            Ok(compared) => stats.compared += compared,
            Err(_) if replicas.iter().any(|replica| is_deleted(&replica.log_dir)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(stats)
}

/// Reads which logs a data directory must have.
pub fn read_inventory(dir: &Path) -> LogInventory {
    LogInventory::read(&RealDisk, dir, Arc::new(SystemClock::new()))
}

/// Returns the names of the logs that a data directory must have, and of which it has no file.
pub fn missing_logs(dir: &Path) -> Vec<String> {
    let mut missing = read_inventory(dir).required();
    missing.retain(|name| {
        RealDisk
            .list(&dir.join(name))
            .unwrap_or_default()
            .is_empty()
    });
    if !missing.is_empty() {
        // The broker may have deleted a stream in the meantime.
        let required = read_inventory(dir).required();
        missing.retain(|name| required.contains(name));
    }
    missing
}

/// Whether the stream of a log has been deleted by now.
fn is_deleted(log_dir: &Path) -> bool {
    let name = log_dir.file_name().unwrap_or_default().to_string_lossy();
    !log_dir.exists()
        || log_dir
            .parent()
            .is_some_and(|dir| read_inventory(dir).is_deleted(&name))
}

/// Checks a log and its `.base` files. Returns `None` if they are incomplete because their stream was deleted.
pub fn verify_log(log_dir: &Path) -> anyhow::Result<Option<(VerifyReport, FileReport)>> {
    let verify = || {
        let log = aklight_log::verify(&RealDisk, log_dir)?;
        let base = verify_files(&RealDisk::shared(), log_dir).with_context(|| {
            format!("the checkpoint in {} cannot be decoded", log_dir.display())
        })?;
        anyhow::Ok((log, base))
    };
    match verify() {
        Ok((log, base)) if log.problems.is_empty() && base.problems.is_empty() => {
            Ok(Some((log, base)))
        }
        _ if is_deleted(log_dir) => Ok(None),
        verified => verified.map(Some),
    }
}

/// Returns the log directories in a data directory, with their names: first that of the metadata, and then those of the
/// partitions in the order of their ids. A log that is being created is left out until it has a segment.
pub fn list_logs(dir: &Path, inventory: &LogInventory) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let list_error = || format!("{} cannot be listed", dir.display());
    let has_segment = |log_dir: &Path| {
        RealDisk
            .list(log_dir)
            .is_ok_and(|names| names.iter().any(|name| name.ends_with(".log")))
    };

    let mut logs = Vec::new();
    for entry in fs::read_dir(dir).with_context(list_error)? {
        let path = entry.with_context(list_error)?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log") && path.is_dir();
        if is_log
            && let Some(name) = path.file_name().and_then(|name| name.to_str())
            && (inventory.is_created(name) || has_segment(&path))
        {
            logs.push((name.to_owned(), path.clone()));
        }
    }

    if logs.is_empty() {
        bail!(
            "{} holds no log: name the data directory of a broker",
            dir.display()
        );
    }
    logs.sort_by_cached_key(|(name, _)| (name.len(), name.clone()));
    Ok(logs)
}

/// Compares replicas entry by entry. Returns how many entries were compared. An entry counts if at least two replicas
/// hold it.
fn compare(disk: &dyn Disk, replicas: &[Replica], findings: &mut Findings) -> anyhow::Result<u64> {
    let mut cursors = Vec::new();
    for Replica { log_dir, verified } in replicas {
        let committed = verified
            .committed
            .as_ref()
            .and_then(|stored| committed_index(stored));
        cursors.push(EntryCursor::open(disk, log_dir, committed)?);
    }

    let mut compared = 0;
    let mut differing = 0;
    let mut first_difference = None;
    while let Some(index) = cursors.iter().filter_map(EntryCursor::index).min() {
        let entries: Vec<_> = cursors
            .iter()
            .filter_map(|cursor| cursor.entry_at(index))
            .collect();
        if entries.len() > 1 {
            compared += 1;
        }

        if let Some((one, other)) = find_conflict(&entries) {
            differing += 1;
            if first_difference.is_none() {
                let one_dir = one.log_dir.display();
                let other_dir = other.log_dir.display();
                let one = describe(&one.entry);
                let other = describe(&other.entry);
                first_difference = Some(format!(
                    "entry {index} is {one} in {one_dir}, and {other} in {other_dir}"
                ));
            }
        }

        for cursor in &mut cursors {
            if cursor.index() == Some(index) {
                cursor.advance();
            }
        }
    }

    if let Some(text) = first_difference {
        let remaining = differing - 1;
        findings.add(format!("{text}; {remaining} more entries differ there"));
    }
    Ok(compared)
}

/// An entry of one replica.
#[derive(Clone, Copy)]
struct ReplicaEntry<'a> {
    log_dir: &'a Path,
    entry: EntryDigest,
    /// Whether the replica knows that the entry is committed.
    is_committed: bool,
}

/// Returns two replicas that have conflicting entries at the same index. Entries conflict if they differ although both
/// are committed or both have the same term.
fn find_conflict<'a>(
    entries: &'a [ReplicaEntry<'a>],
) -> Option<(&'a ReplicaEntry<'a>, &'a ReplicaEntry<'a>)> {
    entries.iter().enumerate().find_map(|(position, one)| {
        let other = entries[position + 1..].iter().find(|other| {
            let both_committed = one.is_committed && other.is_committed;
            one.entry != other.entry && (both_committed || one.entry.term == other.entry.term)
        })?;
        Some((one, other))
    })
}

fn describe(entry: &EntryDigest) -> String {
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

/// A cursor over the log entries in a directory. Corrupt entries are skipped, because they were reported when the
/// directory was verified.
struct EntryCursor<'a> {
    log_dir: &'a Path,
    committed: Option<RaftIndex>,
    entries: EntryScanner<'a>,
    entry: Option<EntryDigest>,
}

impl<'a> EntryCursor<'a> {
    fn open(
        disk: &'a dyn Disk,
        log_dir: &'a Path,
        committed: Option<RaftIndex>,
    ) -> anyhow::Result<Self> {
        let entries = EntryScanner::open(disk, log_dir)?;
        let mut cursor = Self {
            log_dir,
            committed,
            entries,
            entry: None,
        };
        cursor.advance();
        Ok(cursor)
    }

    fn index(&self) -> Option<RaftIndex> {
        self.entry.map(|entry| entry.index)
    }

    fn entry_at(&self, index: RaftIndex) -> Option<ReplicaEntry<'_>> {
        let entry = self.entry.filter(|entry| entry.index == index)?;
        let is_committed = self.committed.is_some_and(|committed| index <= committed);
        Some(ReplicaEntry {
            log_dir: self.log_dir,
            entry,
            is_committed,
        })
    }

    fn advance(&mut self) {
        self.entry = self.entries.by_ref().find_map(Result::ok);
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{Offset, Term};
    use aklight_log::BatchKind;

    use super::*;

    fn replica_entry(&(term, body_crc, is_committed): &(u64, u32, bool)) -> ReplicaEntry<'static> {
        let entry = EntryDigest {
            index: RaftIndex(7),
            term: Term(term),
            kind: BatchKind::Records,
            base_offset: Offset(3),
            records: 1,
            body_bytes: 9,
            body_crc,
        };
        ReplicaEntry {
            log_dir: Path::new("x"),
            entry,
            is_committed,
        }
    }

    #[test]
    fn only_truncatable_entries_may_differ() {
        for (replicas, has_conflict) in [
            (&[(1, 1, true), (1, 1, false), (1, 1, true)][..], false),
            (&[(3, 1, false), (4, 2, true), (4, 2, true)], false),
            (&[(3, 1, false), (4, 2, false)], false),
            (&[(3, 1, true), (9, 9, false), (4, 2, true)], true),
            (&[(3, 1, false), (4, 2, true), (3, 2, false)], true),
            (&[(3, 1, true)], false),
        ] {
            let entries: Vec<_> = replicas.iter().map(replica_entry).collect();
            assert_eq!(
                find_conflict(&entries).is_some(),
                has_conflict,
                "{replicas:?}"
            );
        }
    }
}
