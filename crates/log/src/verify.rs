//! Checks the files in a log's directory without changing them. This works even while a broker uses the
//! log.
//!
//! [`EntryScanner`] reads every batch of every segment and does not use the index files. It returns an
//! `EntryDigest` for each readable entry, and a [`LogProblem`] for each range that cannot be read. [`verify`] reads to
//! the end and also checks the metadata files, such as `vote`. To compare several replicas, read each one and compare
//! entry by entry: an [`EntryDigest`] is small and is identical on every broker. (The checksum on disk differs between
//! brokers, because it also covers how much was synced when the batch was written.)
//!
//! A running broker may append, truncate and purge during the check. So the commit hint is read before the directory is
//! listed. Entries that were acknowledged by then must be intact. A torn batch after these entries, at the end of the
//! last segment, is not corruption. Before a problem is reported, the files `purged` and `committed` are read again,
//! because data that was truncated or purged in the meantime is not a problem. Concurrent changes can still look like
//! corruption, so [`verify`] repeats the check. Code that uses [`EntryScanner`] directly must repeat it too.
//!
//! Invariant: nothing is opened for writing, created, removed or locked. The index files are not checked,
//! because opening the log rebuilds them if necessary. The bodies of the batches are not interpreted.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use aklight_common::{Offset, RaftIndex, Term};

use crate::disk::{Disk, DiskFile};
use crate::double_write::{DoubleWriteFile, OpenedMetadata};
use crate::error::OpenError;
use crate::format::{Batch, BatchKind, BatchStart};
use crate::scan::{BatchCursor, ScanStep, is_known_synced, next_valid_batch, read_rest};
use crate::segment::SegmentName;
use crate::state::LogBounds;
use crate::watermarks::{CommitHint, LogPosition, decode_position};
use crate::{checkpoint, compressed};

/// The maximum number of times that a metadata file (such as `vote`) is read before it is reported as corrupt. An
/// intact file can look corrupt briefly while a running broker writes to it.
const SLOT_READS_MAX: usize = 3;

/// The maximum number of attempts to check a directory. The check is repeated if it finds problems while a
/// broker writes to the log. Data that is truncated and rewritten during a check looks like corruption, but
/// only real corruption is found in every attempt.
const ATTEMPTS_MAX: usize = 3;

/// The data that identifies an entry. It is the same on every replica that holds the entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryDigest {
    /// The position in the Raft log.
    pub index: RaftIndex,
    /// The Raft term in which the entry was created.
    pub term: Term,
    /// What the entry holds, such as records or a command.
    pub kind: BatchKind,
    /// Offset of the first record.
    pub base_offset: Offset,
    /// The number of offsets that the entry uses, one for each record.
    pub records: u32,
    /// The length of the body in bytes.
    pub body_bytes: u32,
    /// CRC-32C of the body.
    pub body_crc: u32,
}

impl EntryDigest {
    fn from_batch(batch: &Batch) -> Self {
        let header = &batch.header;
        Self {
            index: header.index,
            term: header.term,
            kind: header.kind,
            base_offset: header.base_offset,
            records: header.records,
            body_bytes: header.body_len,
            body_crc: crc32c::crc32c(&batch.body),
        }
    }

    /// The offset after the entry's last record.
    #[must_use]
    pub const fn end_offset(&self) -> Offset {
        Offset(self.base_offset.0 + self.records as u64)
    }
}

/// The kind of a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogProblemKind {
    /// Bytes that differ from what was written.
    Corrupt,
    /// Entries or offsets that are missing.
    Missing,
    /// Entries that occur twice or are out of order.
    OutOfOrder,
    /// A term that is lower than that of the previous entry.
    TermRegression,
    /// Acknowledged entries that are missing at the end of the log.
    MissingTail,
    /// A metadata file (`vote`, `purged`, `committed` or `checkpoint`) that cannot be decoded, or is missing.
    MetadataFile,
    /// A file that cannot be read, with the error message of the system.
    Unreadable(String),
}

/// A problem, and where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogProblem {
    /// The kind of the problem.
    pub kind: LogProblemKind,
    /// The file, or the directory if a whole segment is missing.
    pub file: PathBuf,
    /// The position in the file.
    pub position: u64,
    /// The number of affected bytes.
    pub bytes: u64,
    /// The index of the first affected entry, and the first affected offset.
    pub from: (RaftIndex, Offset),
    /// The index and the offset from which the log is intact again; `None` if no such point is known.
    pub resume: Option<(RaftIndex, Offset)>,
}

impl fmt::Display for LogProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            file,
            position,
            bytes,
            from,
            resume,
        } = self;
        let file = file.display();
        match kind {
            LogProblemKind::MetadataFile => return write!(f, "{file} is missing or corrupt"),
            LogProblemKind::Unreadable(reason) => {
                return write!(f, "{file} cannot be read: {reason}");
            }
            LogProblemKind::Corrupt => {
                write!(f, "{file} is corrupt at byte {position} for {bytes} bytes")?
            }
            LogProblemKind::Missing => {
                write!(f, "entries are missing in {file} at byte {position}")?
            }
            LogProblemKind::OutOfOrder => write!(f, "{file} is out of order at byte {position}")?,
            LogProblemKind::TermRegression => {
                write!(f, "the term decreases in {file} at byte {position}")?
            }
            LogProblemKind::MissingTail => write!(
                f,
                "acknowledged entries are missing in {file} at byte {position}"
            )?,
        }

        let (from_index, from_offset) = from;
        write!(f, ": from entry {from_index} and offset {from_offset}")?;
        match resume {
            Some((index, offset)) => {
                write!(f, " up to entry {index} and offset {offset} (exclusive)")
            }
            None => write!(f, " on"),
        }
    }
}

/// The result of checking a log's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Where the log begins and ends; `bounds.flushed` is the last acknowledged entry, as recorded in the commit hint.
    pub bounds: LogBounds,
    /// The committed position that was last passed to `Log::save_committed`. The log does not interpret these bytes.
    pub committed: Option<Vec<u8>>,
    /// How many segments there are.
    pub segments: usize,
    /// The number of intact entries in the log.
    pub entries: u64,
    /// The number of records in the intact entries.
    pub records: u64,
    /// The problems, in the order of the log.
    pub problems: Vec<LogProblem>,
}

/// Checks a log's directory. Reads every batch, and the metadata files such as `vote`.
///
/// # Errors
/// When there is no log, or its directory cannot be listed. Everything else that is wrong is returned as a
/// [`LogProblem`].
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<VerifyReport, OpenError> {
    let mut attempts = 0;
    loop {
        let (report, watermarks) = verify_once(disk, dir)?;
        attempts += 1;
        let is_unchanged = watermarks == Watermarks::read(disk, dir);
        if report.problems.is_empty() || is_unchanged || attempts == ATTEMPTS_MAX {
            return Ok(report);
        }
    }
}

fn verify_once(disk: &dyn Disk, dir: &Path) -> Result<(VerifyReport, Watermarks), OpenError> {
    let mut scanner = EntryScanner::open(disk, dir)?;
    let mut report = VerifyReport {
        segments: scanner.segments.len(),
        ..VerifyReport::default()
    };
    let mut first = None;
    for found in &mut scanner {
        match found {
            Ok(entry) => {
                report.entries += 1;
                report.records += u64::from(entry.records);
                first.get_or_insert(entry);
            }
            Err(problem) => report.problems.push(problem),
        }
    }

    report.problems.extend(check_metadata_files(disk, dir));
    report.committed = scanner.watermarks.hint.committed.clone();

    let purged = scanner.watermarks.purged;
    let end = scanner.end();
    let start = purged.map_or(Offset(0), |position| position.end_offset);
    let first_index = match purged {
        Some(purged) => purged.index.next(),
        None => first.map_or(RaftIndex(0), |entry| entry.index),
    };
    report.bounds = LogBounds {
        purged: purged.map(|position| (position.term, position.index)),
        first: first_index,
        last: scanner.last,
        start_offset: start,
        end_offset: end.offset.max(start),
        flushed: scanner
            .watermarks
            .hint
            .acknowledged
            .map(|position| position.index),
        written: scanner.last.map(|(_, index)| index),
        bytes: scanner.bytes,
        stored_bytes: scanner.bytes,
    };
    Ok((report, scanner.watermarks))
}

/// The last purged entry, and how far the log was acknowledged, according to the files `purged` and `committed`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Watermarks {
    purged: Option<LogPosition>,
    hint: CommitHint,
}

impl Watermarks {
    fn read(disk: &dyn Disk, dir: &Path) -> Self {
        let value = |name| match read_metadata_file(disk, &dir.join(name)) {
            Ok(OpenedMetadata::Value(file)) => file.value().to_vec(),
            // An unreadable file gives an empty value, which means "unknown". The file is reported elsewhere, by the
            // function `check_metadata_files`.
            _ => Vec::new(),
        };
        Self {
            purged: decode_position(&value("purged")),
            hint: CommitHint::decode(&value("committed")),
        }
    }
}

/// An iterator over the entries in a log's directory, in order. Where entries cannot be read, it returns the problem.
pub struct EntryScanner<'a> {
    disk: &'a dyn Disk,
    dir: PathBuf,
    /// The last purged and the last acknowledged entry. Both were read before the segment files were listed.
    watermarks: Watermarks,
    segments: VecDeque<SegmentName>,
    /// The entries and problems of the segment that was read last. Segments are read one at a time.
    pending: VecDeque<Result<EntryDigest, LogProblem>>,
    /// The entry and the offset that must come next, or `None` if they are not known.
    next: Option<BatchStart>,
    last: Option<(Term, RaftIndex)>,
    bytes: u64,
    /// The file and the position at which the last segment ended. They are needed to report a problem at the
    /// end of the log.
    end_position: (PathBuf, u64),
    is_done: bool,
}

impl fmt::Debug for EntryScanner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryScanner")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl<'a> EntryScanner<'a> {
    /// Opens a log's directory to read its entries one after another.
    ///
    /// # Errors
    /// When there is no log, or its directory cannot be listed.
    pub fn open(disk: &'a dyn Disk, dir: &Path) -> Result<Self, OpenError> {
        let watermarks = Watermarks::read(disk, dir);
        let open_error = |source| OpenError::Io {
            operation: "find a log in",
            path: dir.to_owned(),
            source,
        };
        let names = disk.list(dir).map_err(open_error)?;
        let mut segments: Vec<SegmentName> =
            names.iter().filter_map(|name| name.parse().ok()).collect();
        segments.sort_unstable();
        if segments.is_empty() && !names.iter().any(|name| name == "vote") {
            return Err(open_error(io::ErrorKind::NotFound.into()));
        }

        Ok(Self {
            disk,
            dir: dir.to_owned(),
            segments: segments.into(),
            pending: VecDeque::new(),
            next: watermarks.purged.map(LogPosition::next),
            last: watermarks
                .purged
                .map(|position| (position.term, position.index)),
            watermarks,
            bytes: 0,
            end_position: (dir.to_owned(), 0),
            is_done: false,
        })
    }

    /// Returns the index and the offset that the next entry of the log would have.
    fn end(&self) -> BatchStart {
        self.next.unwrap_or_default()
    }

    /// Reads the next segment from start to end.
    fn read_segment(&mut self, name: SegmentName) {
        let path = self.dir.join(name.file_name());
        let is_last = self.segments.is_empty();
        let opened = self.disk.open_read(&path).and_then(compressed::open);
        let scanned = opened.and_then(|segment| self.scan(name, &path, &*segment.file, is_last));
        if let Err(error) = scanned {
            // A missing file is not reported here, because the segment may have been purged or truncated in the
            // meantime. If it is missing for another reason, its entries are reported as a gap.
            if error.kind() != io::ErrorKind::NotFound {
                let next = self.end();
                let problem = LogProblemKind::Unreadable(error.to_string());
                self.report(problem, &path, 0..0, next, None);
                self.next = None;
            }
        }
    }

    fn scan(
        &mut self,
        name: SegmentName,
        path: &Path,
        file: &dyn DiskFile,
        is_last: bool,
    ) -> io::Result<()> {
        let size = file.size()?;
        let start = match self.next {
            Some(next) if next.offset >= name.offset => next,
            _ => BatchStart {
                index: self.end().index,
                offset: name.offset,
            },
        };

        let mut cursor = BatchCursor::with_any_start(file, size);
        loop {
            match cursor.read_next()? {
                ScanStep::Batch(position, batch) => {
                    self.check_batch(path, position, &batch);
                    self.bytes += batch.header.stored_len();
                    continue;
                }
                ScanStep::End => break,
                ScanStep::Invalid => {}
            }

            let position = cursor.position();
            let rest = read_rest(file, position, size)?;
            let data_len = rest
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let rest = &rest[..data_len];
            let next = cursor.next().unwrap_or(start);
            if data_len == 0 || (is_last && self.may_be_torn(rest, next)) {
                break;
            }
            let Some(found) = next_valid_batch(rest, 0, next) else {
                let range = position..position + data_len as u64;
                self.report(LogProblemKind::Corrupt, path, range, next, None);
                // No valid batch follows in this segment, so it is not known yet where the corruption ends. The end is
                // determined later, from the beginning of the next segment or from the last acknowledged entry.
                break;
            };

            let range = position..position + found.position as u64;
            self.report(
                LogProblemKind::Corrupt,
                path,
                range,
                next,
                Some(found.start),
            );
            self.next = Some(found.start);
            cursor.seek(position + found.position as u64, found.start);
        }
        self.end_position = (path.to_owned(), cursor.position());
        Ok(())
    }

    /// Returns whether the bytes at the end of the last segment may be a torn, unacknowledged write.
    fn may_be_torn(&self, rest: &[u8], next: BatchStart) -> bool {
        let acknowledged = self.watermarks.hint.acknowledged;
        acknowledged.is_none_or(|position| position.index < next.index)
            && !is_known_synced(rest, next)
    }

    /// Records an intact batch, and checks that it has the expected index and offset.
    fn check_batch(&mut self, path: &Path, position: u64, batch: &Batch) {
        let entry = EntryDigest::from_batch(batch);
        let actual = BatchStart::of(&batch.header);
        // Purged entries are not checked, because any of them may already have been deleted.
        let is_purged = self
            .watermarks
            .purged
            .is_some_and(|position| entry.index <= position.index);
        if is_purged {
            return;
        }

        let expected = match (self.next, self.last) {
            // A log that was never purged must begin at offset 0. The file name `SegmentName::FIRST` does not state a
            // Raft index, so any first index is accepted in that file. In any other file, the first index must be 0.
            (None, None) if self.pending.is_empty() => {
                let name = path
                    .file_name()
                    .and_then(|name| name.to_str()?.parse().ok());
                let is_first_segment = name == Some(SegmentName::FIRST);
                let index = if is_first_segment {
                    actual.index
                } else {
                    RaftIndex(0)
                };
                Some(BatchStart {
                    index,
                    offset: Offset(0),
                })
            }
            (next, _) => next,
        };

        if let Some(next) = expected
            && next != actual
        {
            let is_ahead = actual.index >= next.index && actual.offset >= next.offset;
            let kind = if is_ahead {
                LogProblemKind::Missing
            } else {
                LogProblemKind::OutOfOrder
            };
            self.report(kind, path, position..position, next, Some(actual));
        }

        if self.last.is_some_and(|(term, _)| entry.term < term) {
            self.report(
                LogProblemKind::TermRegression,
                path,
                position..position,
                actual,
                None,
            );
        }

        self.next = Some(BatchStart::after(&batch.header));
        self.last = Some((entry.term, entry.index));
        self.pending.push_back(Ok(entry));
    }

    /// Adds a problem, unless the affected entries were truncated or purged in the meantime.
    fn report(
        &mut self,
        kind: LogProblemKind,
        path: &Path,
        range: Range<u64>,
        from: BatchStart,
        resume: Option<BatchStart>,
    ) {
        let current = Watermarks::read(self.disk, &self.dir);
        let upto = resume.map_or(from.index, |resume| RaftIndex(resume.index.0.max(1) - 1));
        let is_purged = current
            .purged
            .is_some_and(|position| upto <= position.index);
        let acked_before = self.watermarks.hint.acknowledged;
        let acked_now = current.hint.acknowledged;
        let is_truncated = acked_now < acked_before
            && acked_now.is_none_or(|position| position.index < from.index);
        if is_truncated {
            self.is_done = true;
            return;
        }
        if is_purged {
            return;
        }

        self.pending.push_back(Err(LogProblem {
            kind,
            file: path.to_owned(),
            position: range.start,
            bytes: range.end - range.start,
            from: (from.index, from.offset),
            resume: resume.map(|resume| (resume.index, resume.offset)),
        }));
    }

    /// Compares the end of the log with the last acknowledged entry.
    fn check_end(&mut self) {
        let Some(acknowledged) = self.watermarks.hint.acknowledged else {
            return;
        };
        if self
            .last
            .is_some_and(|last| last >= (acknowledged.term, acknowledged.index))
        {
            return;
        }

        let (path, position) = self.end_position.clone();
        let from = self.end();
        let resume = Some(acknowledged.next());
        self.report(
            LogProblemKind::MissingTail,
            &path,
            position..position,
            from,
            resume,
        );
    }
}

impl Iterator for EntryScanner<'_> {
    type Item = Result<EntryDigest, LogProblem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(found) = self.pending.pop_front() {
                return Some(found);
            }
            if self.is_done {
                return None;
            }

            match self.segments.pop_front() {
                Some(name) => self.read_segment(name),
                None => {
                    self.is_done = true;
                    self.check_end();
                }
            }
        }
    }
}

fn read_metadata_file(disk: &dyn Disk, path: &Path) -> io::Result<OpenedMetadata> {
    let mut opened = OpenedMetadata::Corrupt;
    for _ in 0..SLOT_READS_MAX {
        opened = DoubleWriteFile::open_read(disk, path)?;
        if !matches!(opened, OpenedMetadata::Corrupt) {
            break;
        }
    }
    Ok(opened)
}

/// Checks the files `vote`, `purged`, `committed` and `checkpoint`. Returns the problems.
fn check_metadata_files(disk: &dyn Disk, dir: &Path) -> Vec<LogProblem> {
    // The checkpoint is read before the other files, but is reported last.
    let path = checkpoint::path(dir);
    let checkpoint = match disk.open_read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
        Ok(_) => checkpoint::read(disk, dir).map(|checkpoint| checkpoint.is_some()),
    };

    let mut problems = Vec::new();
    for name in ["vote", "purged", "committed"] {
        let file = dir.join(name);
        let is_intact = read_metadata_file(disk, &file)
            .map(|opened| matches!(opened, OpenedMetadata::Value(_)));
        problems.extend(metadata_problem(file, is_intact));
    }
    problems.extend(metadata_problem(path, checkpoint));
    problems
}

/// Returns the problem with a metadata file, if it is not intact or could not be read.
fn metadata_problem(file: PathBuf, is_intact: io::Result<bool>) -> Option<LogProblem> {
    let kind = match is_intact {
        Ok(true) => return None,
        Ok(false) => LogProblemKind::MetadataFile,
        Err(error) => LogProblemKind::Unreadable(error.to_string()),
    };
    Some(LogProblem {
        kind,
        file,
        position: 0,
        bytes: 0,
        from: (RaftIndex(0), Offset(0)),
        resume: None,
    })
}
