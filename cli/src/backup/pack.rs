//! Writes a backup. A broker may write to its logs at the same time. The copy of a log then looks like a
//! log after a power failure.
//!
//! Such a log can be opened if the order of writes was kept. The small state files (such as `vote` and
//! `checkpoint`) refer to log entries, and all these entries must be in the segments. Segments only
//! grow, so the small files are read first and the segments afterwards. If retention or a checkpoint
//! changes the log during the read, the log is read again.
//!
//! A running broker is copied only if it is not part of a cluster. The brokers of a running cluster
//! would be copied at different times, so the last copy could hold entries that are missing in the other
//! copies.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use aklight_store::data_dir::{self, IDENTITY};
use anyhow::{Context, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, Header};

use super::folders::{OFFSETS, brokers, identity, is_running, names};

/// The name of the file that records which log entries were acknowledged. If a log ends before the last acknowledged
/// entry, it is treated as having lost entries.
const COMMITTED: &str = "committed";

/// The names of a log's small state files. Their copies must be consistent with the segments and with each other.
const MARKS: [&str; 3] = ["vote", "purged", "checkpoint"];

/// The number of bytes that are read at once when a file is searched backwards for its last non-zero byte.
const PIECE_BYTES: u64 = 64 << 10;

/// The maximum number of attempts to read a log that changes during the read.
const TRIES_MAX: usize = 100;

/// The size of a backup.
#[derive(Debug, Default, Clone, Copy)]
pub struct Packed {
    /// The number of logs: one for each partition, and one for the metadata.
    pub logs: u64,
    /// The number of bytes before compression.
    pub bytes: u64,
}

/// Writes a backup of `dir` to the writer, and returns the writer.
pub fn pack<W: Write>(dir: &Path, writer: W) -> anyhow::Result<(Packed, W)> {
    let unreadable = || format!("{} cannot be read", dir.display());
    let brokers = brokers(dir).with_context(unreadable)?;
    if brokers.is_empty() {
        bail!(
            "{} holds no records of a broker: name with --dir the folder that `aklight serve` or `aklight broker \
             --data-dir` uses",
            dir.display()
        );
    }
    for broker in &brokers {
        let folder = dir.join(broker);
        if is_running(&folder) && !identity(&folder)?.others.is_empty() {
            bail!(
                "the broker in {} belongs to a cluster: stop all of its brokers before you copy their folders. A \
                 broker that is lost needs no backup, because the others send its records to a new one",
                folder.display()
            );
        }
    }
    // Fast compression is enough: sealed segments are already compressed, and the rest is mostly preallocated space.
    let archive = Builder::new(GzEncoder::new(writer, Compression::fast()));
    let mut packing = Packing { dir, archive, packed: Packed::default() };
    // The positions of consumers are copied before the logs, so that no position lies past the end of a log.
    packing.folder(Path::new(OFFSETS), |_| true)?;
    for broker in brokers {
        packing.broker(&broker)?;
    }
    let Packing { archive, packed, .. } = packing;
    let mut writer = archive.into_inner().and_then(GzEncoder::finish)?;
    writer.flush()?;
    Ok((packed, writer))
}

struct Packing<'a, W: Write> {
    dir: &'a Path,
    archive: Builder<GzEncoder<W>>,
    packed: Packed,
}

impl<W: Write> Packing<'_, W> {
    fn broker(&mut self, at: &Path) -> anyhow::Result<()> {
        self.folder(at, |name| name == IDENTITY)?;
        for name in names(&self.dir.join(at))? {
            let log = at.join(&name);
            // The name is checked so that only logs are copied. The broker's folder may hold other entries, such as
            // `lost+found` if the folder is the root of a file system.
            if data_dir::is_ours(&name) && name.ends_with(".log") {
                self.log(&log)?;
                self.packed.logs += 1;
            }
        }
        Ok(())
    }

    /// Adds the files of a folder to the backup, if `is_wanted` accepts their names. No file is copied
    /// half-written, because brokers and consumers always replace these files atomically.
    fn folder(&mut self, at: &Path, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        for name in names(&self.dir.join(at))? {
            let path = at.join(&name);
            if is_wanted(&name) && is_kept(&name) && self.dir.join(&path).is_file() {
                let file = self.open(&path)?;
                self.add(&path, file)?;
            }
        }
        Ok(())
    }

    fn log(&mut self, at: &Path) -> anyhow::Result<()> {
        let unreadable = || format!("{} cannot be read", self.dir.join(at).display());
        let Snapshot { small, files } = snapshot(&self.dir.join(at)).with_context(unreadable)?;
        for (name, bytes) in &small {
            let mut header = Header::new_gnu();
            header.set_mode(0o600);
            header.set_size(bytes.len() as u64);
            self.archive.append_data(&mut header, at.join(name), bytes.as_slice())?;
        }
        for (name, file) in files {
            self.add(&at.join(name), file)?;
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> anyhow::Result<File> {
        let path = self.dir.join(path);
        File::open(&path).with_context(|| format!("{} cannot be read", path.display()))
    }

    /// Adds the current contents of a file to the backup. A segment file may end with preallocated zeros, which the
    /// broker may overwrite with new batches during the copy. The backup stores zeros there anyway. Otherwise it could
    /// have a gap: it might get a later batch but miss an earlier one.
    fn add(&mut self, path: &Path, file: File) -> anyhow::Result<()> {
        let metadata = file.metadata()?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        header.set_size(metadata.len());
        let written = written(&file, metadata.len())?;
        let bytes = file.take(written).chain(io::repeat(0)).take(metadata.len());
        self.archive
            .append_data(&mut header, path, bytes)
            .with_context(|| format!("{} cannot be copied", path.display()))?;
        self.packed.bytes += metadata.len();
        Ok(())
    }
}

/// Returns the position at which the trailing zeros of a file begin.
fn written(file: &File, size: u64) -> io::Result<u64> {
    let mut end = size;
    while end > 0 {
        let begin = end.saturating_sub(PIECE_BYTES);
        let mut piece = vec![0; usize::try_from(end - begin).map_err(io::Error::other)?];
        let mut filled = 0;
        while filled < piece.len() {
            match file.read_at(&mut piece[filled..], begin + filled as u64)? {
                // The file has become shorter, because the broker sealed the segment and released its preallocated
                // space. The missing bytes count as zeros.
                0 => break,
                read => filled += read,
            }
        }
        if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
            return Ok(begin + last as u64 + 1);
        }
        end = begin;
    }
    Ok(0)
}

/// A consistent set of the files of one log. A copy of these files can be opened as a log.
struct Snapshot {
    /// The names and contents of the log's small state files, such as `vote` and `committed`.
    small: Vec<(&'static str, Vec<u8>)>,
    /// The segments and their auxiliary files. The files are kept open, so that they remain readable even if
    /// the broker deletes them.
    files: Vec<(String, File)>,
}

fn snapshot(log: &Path) -> io::Result<Snapshot> {
    for _ in 0..TRIES_MAX {
        let mut small = vec![(COMMITTED, read(log, COMMITTED)?)];
        for name in MARKS {
            small.push((name, read(log, name)?));
        }
        let Some(files) = open_all(log)? else { continue };
        let mut is_steady = true;
        for name in MARKS {
            is_steady &= read(log, name)? == small_file(&small, name);
        }
        if is_steady {
            small.retain(|(_, bytes)| !bytes.is_empty());
            return Ok(Snapshot { small, files });
        }
    }
    Err(io::Error::other("its files changed during each attempt to copy: run the command again"))
}

fn small_file(small: &[(&str, Vec<u8>)], name: &str) -> Vec<u8> {
    small.iter().find(|(known, _)| *known == name).map_or_else(Vec::new, |(_, bytes)| bytes.clone())
}

/// Reads a small file. Returns no bytes if the file does not exist.
fn read(log: &Path, name: &str) -> io::Result<Vec<u8>> {
    match fs::read(log.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// Opens the segments of a log and their auxiliary files. Returns `None` if a file was deleted before it
/// could be opened.
fn open_all(log: &Path) -> io::Result<Option<Vec<(String, File)>>> {
    let mut files = Vec::new();
    for name in names(log)? {
        if name == COMMITTED || MARKS.contains(&name.as_str()) || !is_kept(&name) {
            continue;
        }
        match File::open(log.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => files.push((name, file?)),
        }
    }
    Ok(Some(files))
}

/// Whether a file belongs in a backup. Lock files and unfinished files do not.
fn is_kept(name: &str) -> bool {
    !matches!(name.rsplit('.').next(), Some("lock" | "new"))
}
