//! Writes a backup. A broker may write to its logs at the same time. The copy of a log then looks like a
//! log after a power failure.
//!
//! Such a log can be opened if the order of writes was kept. The small state files (such as `vote` and
//! `checkpoint`) refer to log entries, and all these entries must be in the segments. Segments only
//! grow, so the small files are read first and the segments afterwards. If retention or a checkpoint
//! changes the log during the read, the log is read again. The `.base` files and the blocks never change, and are
//! deleted only after a checkpoint that no longer names them.
//!
//! All logs must belong to one version of the table of streams. With a later fence a partition would refuse all
//! records, and the log of a later partition would be taken for that of the next new stream. So the files of all logs
//! are first opened and measured, which is quick, and that is repeated if a stream has changed in the meantime. The
//! metadata comes first, so that no offset in it lies past the end of a log. No transaction ends in any partition
//! during that step ([`BACKUP_LOCK_FILE`]), so the backup has each one completely or not at all.
//!
//! A running broker is copied only if it is not part of a cluster. The brokers of a running cluster
//! would be copied at different times, so the last copy could hold entries that are missing in the other
//! copies.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use aklight_log::RealDisk;
use aklight_store::data_dir::{self, BACKUP_LOCK_FILE, IDENTITY_FILE, METADATA_DIR, STREAMS_FILE};
use aklight_verify::log_check::{list_logs, read_inventory};
use anyhow::{Context, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tar::{Builder, Header};

use super::dirs::{OFFSETS_DIR, broker_dirs, entry_names, is_running, read_identity};

/// The name of the file that records which log entries were acknowledged. If a log ends before the last acknowledged
/// entry, it is treated as having lost entries.
const COMMITTED_FILE: &str = "committed";

/// The names of a log's small state files. Their copies must be consistent with the segments and with each other.
const STATE_FILES: [&str; 3] = ["vote", "purged", "checkpoint"];

/// The number of bytes that are read at once when a file is searched backwards for its last non-zero byte.
const CHUNK_BYTES: u64 = 64 << 10;

/// The maximum number of attempts to read a log, or a set of logs, that changes during the read.
const ATTEMPTS_MAX: usize = 100;

/// The size of a backup.
#[derive(Debug, Default, Clone)]
pub struct BackupSummary {
    /// The number of logs: one for each partition, and one for the metadata.
    pub logs: u64,
    /// The number of bytes before compression.
    pub bytes: u64,
    /// The partitions of a cluster that could not be read, each with the reason.
    pub missing: Vec<String>,
}

/// Writes a backup of `dir` to the writer, and returns the writer.
pub fn pack<W: Write>(dir: &Path, writer: W) -> anyhow::Result<(BackupSummary, W)> {
    let read_error = || format!("{} cannot be read", dir.display());
    let brokers = broker_dirs(dir).with_context(read_error)?;
    if brokers.is_empty() {
        bail!(
            "{} holds no records of a broker: name with --dir the directory that `aklight serve` or `aklight broker \
             --data-dir` uses",
            dir.display()
        );
    }

    for broker in &brokers {
        let broker_dir = dir.join(broker);
        data_dir::check_format(&RealDisk, &broker_dir)?;
        if is_running(&broker_dir) && !read_identity(&broker_dir)?.peers.is_empty() {
            bail!(
                "the broker in {} belongs to a cluster: use --cluster, or stop all of its brokers before you copy their directories. A \
                 broker that is lost needs no backup, because the others send its records to a new one",
                broker_dir.display()
            );
        }
    }

    // All files of a broker are open at the same time. If the limit stays too low, opening them reports that.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));

    // Fast compression is enough: sealed segments are already compressed, and the rest is mostly preallocated space.
    let archive = Builder::new(GzEncoder::new(writer, Compression::fast()));
    let mut backup = BackupWriter {
        dir,
        archive,
        summary: BackupSummary::default(),
    };

    // Consumer offsets are copied before the logs, so that no offset lies past the end of a log.
    backup.add_dir(Path::new(OFFSETS_DIR), |name| {
        !name.contains(aklight_consumer::CHANNELS_SUFFIX)
    })?;
    for broker in brokers {
        backup.add_broker(&broker)?;
    }

    let BackupWriter {
        archive, summary, ..
    } = backup;
    let mut writer = archive.into_inner().and_then(GzEncoder::finish)?;
    writer.flush()?;
    Ok((summary, writer))
}

struct BackupWriter<'a, W: Write> {
    dir: &'a Path,
    archive: Builder<GzEncoder<W>>,
    summary: BackupSummary,
}

impl<W: Write> BackupWriter<'_, W> {
    fn add_broker(&mut self, relative: &Path) -> anyhow::Result<()> {
        self.add_dir(relative, |name| name == IDENTITY_FILE)?;
        let BrokerSnapshot { streams, logs } = take_broker_snapshot(&self.dir.join(relative))?;
        self.add_bytes(&relative.join(STREAMS_FILE), &streams)?;
        for (name, LogSnapshot { state_files, files }) in logs {
            let log = relative.join(name);
            for (name, bytes) in state_files {
                self.add_bytes(&log.join(name), &bytes)?;
            }
            for (name, file) in files {
                self.add(&log.join(name), file)?;
            }
            self.summary.logs += 1;
        }
        Ok(())
    }

    /// Adds the files of a directory to the backup, if `filter` accepts their names. No file is copied
    /// half-written, because brokers and consumers always replace these files atomically.
    fn add_dir(&mut self, relative: &Path, filter: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        for name in entry_names(&self.dir.join(relative))? {
            let path = relative.join(&name);
            let full_path = self.dir.join(&path);
            if filter(&name) && is_included(&name) && full_path.is_file() {
                let read_error = || format!("{} cannot be read", full_path.display());
                let file = FileSnapshot::open(&full_path).with_context(read_error)?;
                self.add(&path, file)?;
            }
        }
        Ok(())
    }

    /// Adds a small file, unless it has no bytes, which means that it does not exist.
    fn add_bytes(&mut self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let mut header = Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(bytes.len() as u64);
        self.archive.append_data(&mut header, path, bytes)
    }

    fn add(&mut self, path: &Path, snapshot: FileSnapshot) -> anyhow::Result<()> {
        let FileSnapshot {
            file,
            metadata,
            data_len,
        } = snapshot;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        header.set_size(metadata.len());

        let bytes = file
            .take(data_len)
            .chain(io::repeat(0))
            .take(metadata.len());
        self.archive
            .append_data(&mut header, path, bytes)
            .with_context(|| format!("{} cannot be copied", path.display()))?;
        self.summary.bytes += metadata.len();
        Ok(())
    }
}

/// A file as it was at one moment. It is kept open, so that it remains readable even if the broker deletes it.
struct FileSnapshot {
    file: File,
    metadata: Metadata,
    /// The size without the trailing zeros. A segment may end with preallocated zeros, which the broker may overwrite
    /// with new batches during the copy. The backup stores zeros there anyway. Otherwise it could have a gap: it might
    /// get a later batch but miss an earlier one.
    data_len: u64,
}

impl FileSnapshot {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        Ok(Self {
            data_len: data_end(&file, metadata.len())?,
            file,
            metadata,
        })
    }
}

/// Returns the position at which the trailing zeros of a file begin.
fn data_end(file: &File, size: u64) -> io::Result<u64> {
    let mut end = size;
    while end > 0 {
        let start = end.saturating_sub(CHUNK_BYTES);
        let mut chunk = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
        let mut filled = 0;
        while filled < chunk.len() {
            match file.read_at(&mut chunk[filled..], start + filled as u64)? {
                // The file has become shorter, because the broker sealed the segment and released its preallocated
                // space. The missing bytes count as zeros.
                0 => break,
                read => filled += read,
            }
        }

        if let Some(last) = chunk.iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

/// The logs of a broker, which all belong to one version of the table of streams.
struct BrokerSnapshot {
    /// The contents of `streams.json`.
    streams: Vec<u8>,
    logs: Vec<(String, LogSnapshot)>,
}

fn take_broker_snapshot(dir: &Path) -> anyhow::Result<BrokerSnapshot> {
    // In a cluster, a deletion at the end of the metadata's log may never be committed.
    let skips_deleted = !data_dir::has_peers(&RealDisk, dir);
    let read_error = |path: &Path| format!("{} cannot be read", path.display());
    let lock_path = dir.join(METADATA_DIR).join(BACKUP_LOCK_FILE);
    for _ in 0..ATTEMPTS_MAX {
        let lock = lock_if_exists(&lock_path)
            .with_context(|| format!("{} cannot be locked", lock_path.display()))?;
        let inventory = read_inventory(dir);
        let streams =
            read(dir, STREAMS_FILE).with_context(|| read_error(&dir.join(STREAMS_FILE)))?;
        let mut logs = Vec::new();
        for (name, log) in list_logs(dir, &inventory)? {
            // The directory may hold the files of other programs.
            if data_dir::is_expected_entry(&name) && !(skips_deleted && inventory.is_deleted(&name))
            {
                logs.push((name, take_snapshot(&log).with_context(|| read_error(&log))?));
            }
        }

        if read_inventory(dir) == inventory && lock.is_some() == lock_path.exists() {
            return Ok(BrokerSnapshot { streams, logs });
        }
    }

    bail!(
        "the streams in {} changed during each attempt to copy them: run the command again",
        dir.display()
    )
}

/// Waits for the lock. The file is not created, because the broker may then not be allowed to open it.
fn lock_if_exists(path: &Path) -> io::Result<Option<File>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    file.lock()?;
    Ok(Some(file))
}

/// A consistent set of the files of one log. A copy of these files can be opened as a log.
struct LogSnapshot {
    /// The names and contents of the log's small state files, such as `vote` and `committed`.
    state_files: Vec<(&'static str, Vec<u8>)>,
    /// The segments, their auxiliary files, the `.base` files and the blocks.
    files: Vec<(String, FileSnapshot)>,
}

fn take_snapshot(log: &Path) -> io::Result<LogSnapshot> {
    for _ in 0..ATTEMPTS_MAX {
        let mut state_files = vec![(COMMITTED_FILE, read(log, COMMITTED_FILE)?)];
        for name in STATE_FILES {
            state_files.push((name, read(log, name)?));
        }
        let Some(files) = open_segments(log)? else {
            continue;
        };

        let mut is_stable = true;
        for (name, bytes) in &state_files {
            if *name != COMMITTED_FILE && read(log, name)? != *bytes {
                is_stable = false;
            }
        }
        if is_stable {
            return Ok(LogSnapshot { state_files, files });
        }
    }
    Err(io::Error::other(
        "its files changed during each attempt to copy: run the command again",
    ))
}

/// Reads a small file. Returns no bytes if the file does not exist.
fn read(dir: &Path, name: &str) -> io::Result<Vec<u8>> {
    match fs::read(dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// Opens the files of a log, except its small state files. Returns `None` if a file was deleted before it could be
/// opened.
fn open_segments(log: &Path) -> io::Result<Option<Vec<(String, FileSnapshot)>>> {
    let mut files = Vec::new();
    for name in entry_names(log)? {
        if name == COMMITTED_FILE || STATE_FILES.contains(&name.as_str()) || !is_included(&name) {
            continue;
        }
        match FileSnapshot::open(&log.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => files.push((name, file?)),
        }
    }
    Ok(Some(files))
}

/// Whether a file belongs in a backup. Lock files and temporary files do not.
fn is_included(name: &str) -> bool {
    !matches!(name.rsplit('.').next(), Some("lock" | "new" | "partial"))
}
