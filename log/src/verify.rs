//! Checks the files in a log's folder without changing them. This works even while a broker uses the
//! log.
//!
//! [`Entries`] reads every batch of every segment and does not use the index files (the sidecars). It returns an
//! `Entry` for each readable entry, and a [`Problem`] for each range that cannot be read. [`verify`] reads to the end
//! and also checks the small files, such as `vote`. To compare several replicas, read each one and compare entry by
//! entry: an [`Entry`] is small and is identical on every broker. (The checksum on disk differs between brokers,
//! because it also covers how much was synced when the batch was written.)
//!
//! A running broker may append, truncate and purge during the check. So the file `committed`, which says how far the
//! log was acknowledged, is read before the folder is listed. Entries that were acknowledged by then must be intact. A
//! half-written batch after these entries, at the end of the last segment, is not damage. Before a problem is reported,
//! the files `purged` and `committed` are read again, because data that was truncated or purged in the meantime is not
//! a problem. Concurrent changes can still look like damage, so [`verify`] repeats the check. Code that uses
//! [`Entries`] directly must repeat it too.
//!
//! Invariant: nothing is opened for writing, created, removed or locked. The sidecars are not checked,
//! because opening the log rebuilds them if necessary. The bodies of the batches are not interpreted.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use aklight_common::{Offset, RaftIndex, Term};

use crate::checkpoint;
use crate::compressed;
use crate::disk::{Disk, DiskFile};
use crate::errors::OpenError;
use crate::format::{Batch, BatchKind};
use crate::marks::{Hint, Point, decode_point};
use crate::scan::{Cursor, Next, READ_CHUNK_BYTES, Step, is_vouched_for, next_good, read_rest};
use crate::segment::SegmentName;
use crate::slots::{Opened, Slots};
use crate::state::Bounds;

/// The maximum number of times that a small file (such as `vote`) is read before it is reported as damaged. An intact
/// file can look damaged for a moment while a running broker writes to it.
const SLOT_READS_MAX: usize = 3;

/// The maximum number of attempts to check a folder. The check is repeated if it finds problems while a
/// broker writes to the log. Data that is truncated and rewritten during a check looks like damage, but
/// only real damage is found in every attempt.
const TRIES_MAX: usize = 3;

/// The data that identifies an entry. It is the same on every replica that holds the entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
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

impl Entry {
    fn of(batch: &Batch) -> Self {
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
pub enum ProblemKind {
    /// Bytes that differ from what was written.
    Damaged,
    /// Entries or offsets that are missing.
    Missing,
    /// Entries that occur twice or are out of order.
    OutOfOrder,
    /// A term that is lower than that of the previous entry.
    TermFalls,
    /// Acknowledged entries that are missing at the end of the log.
    LostEnd,
    /// A small file (`vote`, `purged`, `committed` or `checkpoint`) that cannot be decoded, or is missing.
    SmallFile,
    /// A file that cannot be read, with the error message of the system.
    Unreadable(String),
}

/// A problem, and where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The kind of the problem.
    pub kind: ProblemKind,
    /// The file, or the folder if a whole segment is missing.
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

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, file, position, bytes, from, resume } = self;
        let file = file.display();
        match kind {
            ProblemKind::SmallFile => return write!(f, "{file} is missing or damaged"),
            ProblemKind::Unreadable(why) => return write!(f, "{file} cannot be read: {why}"),
            ProblemKind::Damaged => {
                write!(f, "{file} is damaged at byte {position} for {bytes} bytes")?
            }
            ProblemKind::Missing => write!(f, "entries are missing in {file} at byte {position}")?,
            ProblemKind::OutOfOrder => write!(f, "{file} is out of order at byte {position}")?,
            ProblemKind::TermFalls => write!(f, "the term decreases in {file} at byte {position}")?,
            ProblemKind::LostEnd => {
                write!(f, "acknowledged entries are missing in {file} at byte {position}")?
            }
        }
        write!(f, ": from entry {} and offset {}", from.0, from.1)?;
        match resume {
            Some((index, offset)) => {
                write!(f, " up to entry {index} and offset {offset}, the last not included")
            }
            None => write!(f, " on"),
        }
    }
}

/// The result of checking a log's folder.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// Where the log begins and ends; `bounds.flushed` is the last acknowledged entry, as recorded in the log's file
    /// named `committed`.
    pub bounds: Bounds,
    /// The committed position that was last passed to `Log::save_committed`. The log does not interpret these bytes.
    pub committed: Option<Vec<u8>>,
    /// How many segments there are.
    pub segments: usize,
    /// The number of undamaged entries in the log.
    pub entries: u64,
    /// The number of records in the undamaged entries.
    pub records: u64,
    /// The problems, in the order of the log.
    pub problems: Vec<Problem>,
}

/// Checks a log's folder. Reads every batch, and the small files such as `vote`.
///
/// # Errors
/// When there is no log, or its folder cannot be listed. Everything else that is wrong is returned as a [`Problem`].
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<Verified, OpenError> {
    let mut tries = 0;
    loop {
        let (verified, marks) = look_through(disk, dir)?;
        tries += 1;
        let is_still = marks == Marks::read(disk, dir);
        if verified.problems.is_empty() || is_still || tries == TRIES_MAX {
            return Ok(verified);
        }
    }
}

fn look_through(disk: &dyn Disk, dir: &Path) -> Result<(Verified, Marks), OpenError> {
    let mut walk = Entries::open(disk, dir)?;
    let mut verified = Verified { segments: walk.segments.len(), ..Verified::default() };
    let mut first = None;
    for found in &mut walk {
        match found {
            Ok(entry) => {
                verified.entries += 1;
                verified.records += u64::from(entry.records);
                first.get_or_insert(entry);
            }
            Err(problem) => verified.problems.push(problem),
        }
    }
    verified.problems.extend(small_files(disk, dir));
    verified.committed = walk.marks.hint.committed.clone();
    let (purged, end) = (walk.marks.purged, walk.end());
    let start = purged.map_or(Offset(0), |point| point.end_offset);
    verified.bounds = Bounds {
        purged: purged.map(|point| (point.term, point.index)),
        first: purged.map_or(first.map_or(RaftIndex(0), |entry| entry.index), |p| p.index.next()),
        last: walk.last,
        start_offset: start,
        end_offset: end.offset.max(start),
        flushed: walk.marks.hint.acknowledged.map(|point| point.index),
        written: walk.last.map(|last| last.1),
        bytes: walk.bytes,
        stored_bytes: walk.bytes,
    };
    Ok((verified, walk.marks))
}

/// The last purged entry, and how far the log was acknowledged, according to the files `purged` and `committed`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Marks {
    purged: Option<Point>,
    hint: Hint,
}

impl Marks {
    fn read(disk: &dyn Disk, dir: &Path) -> Self {
        let value = |name| match read_slots(disk, &dir.join(name)) {
            Ok(Opened::Value(slots)) => slots.value().to_vec(),
            // An unreadable file gives an empty value, which means "unknown". The file is reported elsewhere, by the
            // function `small_files`.
            _ => Vec::new(),
        };
        Self { purged: decode_point(&value("purged")), hint: Hint::decode(&value("committed")) }
    }
}

/// An iterator over the entries in a log's folder, in order. Where entries cannot be read, it returns the problem.
pub struct Entries<'a> {
    disk: &'a dyn Disk,
    dir: PathBuf,
    /// The last purged and the last acknowledged entry. Both were read before the segment files were listed.
    marks: Marks,
    segments: VecDeque<SegmentName>,
    /// The entries and problems of the segment that was read last. Segments are read one at a time.
    found: VecDeque<Result<Entry, Problem>>,
    /// The entry and the offset that must come next, or `None` if they are not known.
    next: Option<Next>,
    last: Option<(Term, RaftIndex)>,
    bytes: u64,
    /// The file and the position at which the last segment ended. They are needed to report a problem at the
    /// end of the log.
    ended: (PathBuf, u64),
    is_over: bool,
}

impl fmt::Debug for Entries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entries").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl<'a> Entries<'a> {
    /// Opens a log's folder to read its entries one after another.
    ///
    /// # Errors
    /// When there is no log, or its folder cannot be listed.
    pub fn open(disk: &'a dyn Disk, dir: &Path) -> Result<Self, OpenError> {
        let marks = Marks::read(disk, dir);
        let refused =
            |source| OpenError::Io { what: "find a log in", path: dir.to_owned(), source };
        let names = disk.list(dir).map_err(refused)?;
        let mut segments: Vec<SegmentName> = names.iter().filter_map(|n| n.parse().ok()).collect();
        segments.sort_unstable();
        if segments.is_empty() && !names.iter().any(|name| name == "vote") {
            return Err(refused(io::ErrorKind::NotFound.into()));
        }
        let purged = marks.purged.map(|p| Next { index: p.index.next(), offset: p.end_offset });
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            segments: segments.into(),
            found: VecDeque::new(),
            next: purged,
            last: marks.purged.map(|point| (point.term, point.index)),
            marks,
            bytes: 0,
            ended: (dir.to_owned(), 0),
            is_over: false,
        })
    }

    /// Returns the index and the offset that the next entry of the log would have.
    fn end(&self) -> Next {
        self.next.unwrap_or(Next { index: RaftIndex(0), offset: Offset(0) })
    }

    /// Reads the next segment from start to end.
    fn read_segment(&mut self, name: SegmentName) {
        let path = self.dir.join(name.file());
        let is_last = self.segments.is_empty();
        let scanned = compressed::open_read(self.disk, &path)
            .and_then(|segment| self.scan(name, &path, &*segment.file, is_last));
        if let Err(error) = scanned {
            // A missing file is not reported here, because the segment may have been purged or truncated in the
            // meantime. If it is missing for another reason, its entries are reported as a gap.
            if error.kind() != io::ErrorKind::NotFound {
                let next = self.end();
                let problem = ProblemKind::Unreadable(error.to_string());
                self.report(problem, &path, (0, 0), next, None);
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
        let start = self.next.filter(|next| next.offset >= name.offset);
        let start = start.unwrap_or(Next { index: self.end().index, offset: name.offset });
        let mut cursor = Cursor::new(file, 0, size, None, READ_CHUNK_BYTES);
        loop {
            match cursor.step()? {
                Step::Batch(position, batch) => {
                    self.take(path, position, &batch);
                    self.bytes += batch.header.stored_len();
                    continue;
                }
                Step::End => break,
                Step::Broken => {}
            }
            let position = cursor.position();
            let rest = read_rest(file, position, size)?;
            let content = rest.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
            let rest = &rest[..content];
            let next = cursor.next().unwrap_or(start);
            if content == 0 || (is_last && self.may_be_unfinished(rest, next)) {
                break;
            }
            let Some(found) = next_good(rest, 0, next) else {
                self.report(ProblemKind::Damaged, path, (position, content as u64), next, None);
                // No good batch follows in this segment, so it is not known yet where the damage ends. The end is
                // determined later, from the beginning of the next segment or from the last acknowledged entry.
                break;
            };
            let stretch = (position, found.at as u64);
            self.report(ProblemKind::Damaged, path, stretch, next, Some(found.next));
            self.next = Some(found.next);
            cursor.jump(position + found.at as u64, found.next);
        }
        self.ended = (path.to_owned(), cursor.position());
        Ok(())
    }

    /// Returns whether the bytes at the end of the last segment may be a write that was not acknowledged.
    fn may_be_unfinished(&self, rest: &[u8], next: Next) -> bool {
        let acknowledged = self.marks.hint.acknowledged;
        acknowledged.is_none_or(|point| point.index < next.index) && !is_vouched_for(rest, next)
    }

    /// Records an undamaged batch, and checks that it has the expected index and offset.
    fn take(&mut self, path: &Path, position: u64, batch: &Batch) {
        let entry = Entry::of(batch);
        let begins = Next { index: entry.index, offset: entry.base_offset };
        // Purged entries are not checked, because any of them may already have been deleted.
        let is_purged = self.marks.purged.is_some_and(|point| entry.index <= point.index);
        if is_purged {
            return;
        }
        let expected = match (self.next, self.last) {
            // A log that was never purged must begin at offset 0. The file name `SegmentName::BEGIN` does not state a
            // Raft index, so any first index is accepted in that file. In any other file, the first index must be 0.
            (None, None) if self.found.is_empty() => {
                let name = path.file_name().and_then(|name| name.to_str()?.parse().ok());
                let is_begin = name == Some(SegmentName::BEGIN);
                let index = if is_begin { begins.index } else { RaftIndex(0) };
                Some(Next { index, offset: Offset(0) })
            }
            (next, _) => next,
        };
        if let Some(next) = expected.filter(|next| *next != begins) {
            let is_ahead = begins.index >= next.index && begins.offset >= next.offset;
            let kind = if is_ahead { ProblemKind::Missing } else { ProblemKind::OutOfOrder };
            self.report(kind, path, (position, 0), next, Some(begins));
        }
        if self.last.is_some_and(|(term, _)| entry.term < term) {
            self.report(ProblemKind::TermFalls, path, (position, 0), begins, None);
        }
        self.next = Some(Next { index: entry.index.next(), offset: entry.end_offset() });
        self.last = Some((entry.term, entry.index));
        self.found.push_back(Ok(entry));
    }

    /// Adds a problem, unless the affected entries were truncated or purged in the meantime.
    fn report(
        &mut self,
        kind: ProblemKind,
        path: &Path,
        (position, bytes): (u64, u64),
        from: Next,
        resume: Option<Next>,
    ) {
        let now = Marks::read(self.disk, &self.dir);
        let upto = resume.map_or(from.index, |resume| RaftIndex(resume.index.0.max(1) - 1));
        let is_purged = now.purged.is_some_and(|point| upto <= point.index);
        let (then, since) = (self.marks.hint.acknowledged, now.hint.acknowledged);
        let is_truncated = since < then && since.is_none_or(|point| point.index < from.index);
        if is_purged || is_truncated {
            self.is_over |= is_truncated;
            return;
        }
        self.found.push_back(Err(Problem {
            kind,
            file: path.to_owned(),
            position,
            bytes,
            from: (from.index, from.offset),
            resume: resume.map(|resume| (resume.index, resume.offset)),
        }));
    }

    /// Compares the end of the log with the last acknowledged entry.
    fn check_end(&mut self) {
        let Some(point) = self.marks.hint.acknowledged else { return };
        if self.last.is_some_and(|last| last >= (point.term, point.index)) {
            return;
        }
        let (path, position) = self.ended.clone();
        let resume = Next { index: point.index.next(), offset: point.end_offset };
        let from = self.end();
        self.report(ProblemKind::LostEnd, &path, (position, 0), from, Some(resume));
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<Entry, Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(found) = self.found.pop_front() {
                return Some(found);
            }
            if self.is_over {
                return None;
            }
            match self.segments.pop_front() {
                Some(name) => self.read_segment(name),
                None => {
                    self.is_over = true;
                    self.check_end();
                }
            }
        }
    }
}

fn read_slots(disk: &dyn Disk, path: &Path) -> io::Result<Opened> {
    let mut opened = Opened::Damaged;
    for _ in 0..SLOT_READS_MAX {
        opened = Slots::read(disk, path)?;
        if !matches!(opened, Opened::Damaged) {
            break;
        }
    }
    Ok(opened)
}

/// Checks the files `vote`, `purged`, `committed` and `checkpoint`. Returns the problems.
fn small_files(disk: &dyn Disk, dir: &Path) -> Vec<Problem> {
    let slots = ["vote", "purged", "committed"].into_iter().map(|name| {
        let path = dir.join(name);
        let read = read_slots(disk, &path).map(|opened| matches!(opened, Opened::Value(_)));
        (path, read)
    });
    let path = checkpoint::path(dir);
    let checkpoint = match disk.open_read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
        Ok(_) => checkpoint::read(disk, dir).map(|checkpoint| checkpoint.is_some()),
    };
    let problem = |(file, read): (PathBuf, io::Result<bool>)| {
        let kind = match read {
            Ok(true) => return None,
            Ok(false) => ProblemKind::SmallFile,
            Err(error) => ProblemKind::Unreadable(error.to_string()),
        };
        let from = (RaftIndex(0), Offset(0));
        Some(Problem { kind, file, position: 0, bytes: 0, from, resume: None })
    };
    slots.chain([(path, checkpoint)]).filter_map(problem).collect()
}
