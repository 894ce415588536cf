//! Restores a backup: unpacks it into a separate directory, checks it, and only then replaces the old data.
//!
//! A restored broker has lost all state since the backup, including its Raft votes and the entries that it
//! acknowledged. This is harmless for a single broker. But in a cluster the other brokers rely on these votes and
//! acknowledgements, so a restore is refused while another broker of the cluster runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use aklight_cli_support::connect::is_listening;
use aklight_log::{Disk, RealDisk};
use aklight_store::backup::{ClusterRestore, FIRST_PART};
use aklight_store::data_dir::{self, DataDirError, IDENTITY_FILE};
use anyhow::{Context, bail};
use flate2::read::GzDecoder;
use tar::Archive;

use super::RestoreArgs;
use super::cluster::{self, TargetArgs};
use super::dirs::{OFFSETS_DIR, broker_dirs, entry_names, read_identity};
use super::integrity::{IntegrityReport, inspect, read_accounts, restored_access};

/// The name of the temporary directory into which a backup is unpacked. It is created inside the target
/// directory.
const STAGING_DIR: &str = "restoring";

/// The subdirectory that holds the old data until the restored files have replaced it.
const REPLACED_DIR: &str = "replaced";

/// The contents of a restored backup.
#[derive(Debug)]
pub struct RestoreSummary {
    /// The size of the logs, and their corruption.
    pub report: IntegrityReport,
    /// The credentials that the restore makes valid, each with the command that revokes it.
    pub restored_access: BTreeSet<String>,
    /// The streams whose replication factor was higher than the number of brokers in the new cluster.
    pub reduced_streams: Vec<String>,
}

/// Restores the backup into `dir`. If `replace` is set, the backup replaces the existing data.
///
/// # Errors
/// When a broker runs in `dir`, when `dir` contains data and `replace` is not set, when the archive is corrupt or has
/// another directory layout, or when it would replace data and a broker may not start from it. Nothing is changed in
/// these cases.
pub fn unpack(file: impl Read, args: &RestoreArgs) -> anyhow::Result<RestoreSummary> {
    let dir = &args.data.dir;
    let write_error = || format!("{} cannot be written", dir.display());
    fs::create_dir_all(dir).with_context(write_error)?;
    let staging = dir.join(STAGING_DIR);
    let replaced = dir.join(REPLACED_DIR);
    if replaced.exists() {
        bail!(
            "an earlier restore was interrupted: {} holds the old data. Move it back, or delete it",
            replaced.display()
        );
    }

    let old = broker_dirs(dir).with_context(write_error)?;
    // The locks are held until the restore is complete, so that no broker can start in the meantime.
    let mut locks = Vec::new();
    for broker in &old {
        let broker_dir = dir.join(broker);
        let Ok(lock) = RealDisk.lock(&broker_dir.join("lock")) else {
            bail!(
                "a broker runs in {}: stop AKLight first",
                broker_dir.display()
            );
        };
        locks.push(lock);
    }

    let is_empty = old.is_empty()
        && entry_names(&dir.join(OFFSETS_DIR))
            .with_context(write_error)?
            .is_empty();
    if !is_empty && !args.replace {
        bail!(
            "{} already holds data: choose another directory with --dir, or replace the data with --replace",
            dir.display()
        );
    }

    let summary = unpack_to_staging(file, dir, &staging, args).and_then(|summary| {
        let new = broker_dirs(&staging)?;
        if !old.is_empty() && summary.report.has_corrupt_state {
            bail!(
                "a broker may not start from this backup, so nothing was changed. To get its intact records, restore \
                 it into an empty directory with --dir. Corrupt data:\n{}",
                summary.report.corruption.lines().collect::<Vec<_>>().join("\n")
            );
        }

        if !old.is_empty() && old != new {
            bail!(
                "the backup was made of a directory with another layout: {} holds {}, and the backup holds {}. Name a \
                 directory like the original one with --dir",
                dir.display(),
                format_brokers(&old),
                format_brokers(&new)
            );
        }
        swap_in(dir, &staging, &replaced, &new)?;
        Ok(summary)
    });

    // A failure to remove the staging directory is ignored, so that it cannot hide an error of the restore itself.
    let _ = fs::remove_dir_all(&staging);
    summary
}

fn format_brokers(brokers: &[PathBuf]) -> String {
    let dirs = brokers
        .iter()
        .map(|broker_dir| format!("{}/broker.json", broker_dir.display()));
    dirs.collect::<Vec<_>>().join(", ").replace("//", "/")
}

fn unpack_to_staging(
    file: impl Read,
    dir: &Path,
    staging: &Path,
    args: &RestoreArgs,
) -> anyhow::Result<RestoreSummary> {
    if staging.exists() {
        fs::remove_dir_all(staging)
            .with_context(|| format!("{} cannot be removed", staging.display()))?;
    }
    fs::create_dir(staging).with_context(|| format!("{} cannot be created", staging.display()))?;

    let cluster = extract(file, dir, staging, &args.target)
        .context("the backup cannot be unpacked; nothing was changed")?;
    let brokers = broker_dirs(staging)?;
    if brokers.is_empty() {
        bail!("the file holds no records of a broker: name a file that `aklight backup` wrote");
    }

    for broker in &brokers {
        // The error's own message would name the staging directory.
        if let Err(DataDirError::Format { cause, .. }) =
            data_dir::check_format(&RealDisk, &staging.join(broker))
        {
            bail!("the backup cannot be restored; nothing was changed: {cause}");
        }
    }

    let mut summary = RestoreSummary {
        report: inspect(staging, &brokers)?,
        restored_access: BTreeSet::new(),
        reduced_streams: Vec::new(),
    };
    if let Some(cluster) = cluster {
        summary.reduced_streams = cluster.reduced_streams;
        if !cluster.missing.is_empty() && !broker_dirs(dir)?.is_empty() {
            bail!(
                "the backup lacks partitions of which {} may have the only copy, so nothing was changed: restore it into an empty directory with --dir",
                dir.display()
            );
        }

        for partition in cluster.missing {
            summary.report.corruption.add(format!(
                "{partition} is not in the backup, and its readers get an error"
            ));
        }
    } else {
        for broker in &brokers {
            data_dir::set_restored(&RealDisk, &staging.join(broker), !args.take_over_objects)?;
        }
    }

    for broker in &brokers {
        let broker_dir = staging.join(broker);
        ensure_no_live_peers(&broker_dir)?;
        match read_accounts(&broker_dir) {
            Ok(restored) => summary
                .restored_access
                .extend(restored_access(&restored, &dir.join(broker))),
            Err(error) => {
                summary.report.has_corrupt_state = true;
                summary.report.corruption.add(format!("{error:#}"));
            }
        }
    }

    chown_like(dir, staging)?;
    sync_dir_all(staging).context("the backup cannot be written to the disk")?;
    Ok(summary)
}

/// Syncs a directory and everything in it. `syncfs` would also wait for the files of all other programs, and fail with
/// their errors.
fn sync_dir_all(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let file_type = entry.file_type()?;
        if file_type.is_dir() {
            sync_dir_all(&entry.path())?;
        } else if file_type.is_file() {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(dir)?.sync_all()
}

/// Writes the files of either kind of backup to `staging`. Returns the restore of a cluster, if it is that kind.
fn extract(
    file: impl Read,
    dir: &Path,
    staging: &Path,
    target: &TargetArgs,
) -> anyhow::Result<Option<ClusterRestore>> {
    let mut archive = Archive::new(GzDecoder::new(file));
    let mut restore = None;
    let mut entries = archive.entries()?.peekable();
    if matches!(entries.peek(), Some(Ok(first)) if *first.path_bytes() == *FIRST_PART.as_bytes()) {
        // `aklight serve` keeps its broker in a subdirectory.
        let is_serve = !target.is_given() && !dir.join(IDENTITY_FILE).exists();
        let broker_dir = staging.join(if is_serve { "data" } else { "" });
        restore = Some(cluster::unpack(entries, &broker_dir, target)?);
    } else {
        if target.is_given() {
            bail!(
                "it is a copy of directories, which keeps their brokers: omit --node-id and --peers"
            );
        }
        for entry in entries {
            entry?.unpack_in(staging)?;
        }
    }

    // The checksum of gzip follows the end of the tar archive. It distinguishes a corrupt archive from an intact copy
    // of a corrupt log.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(restore)
}

/// Refuses to restore a broker while another broker of its cluster is running.
fn ensure_no_live_peers(broker_dir: &Path) -> anyhow::Result<()> {
    let identity = read_identity(broker_dir)?;
    for peer in &identity.peers {
        let id = peer.id;
        let address = &peer.address;
        if is_listening(address) {
            bail!(
                "broker {id} of the same cluster runs at {address}. It relies on records that broker {0} \
                 acknowledged after this backup. To bring one broker back, let the others send it their \
                 records: aklight cluster replace {0} NEW@HOST:7090. To bring the whole cluster back, stop \
                 all brokers, restore each one from its own backup, and then start them",
                identity.broker
            );
        }
    }
    Ok(())
}

/// Moves the old data to the directory `replaced`, and moves the unpacked backup into its place. Files are
/// moved one by one, because a directory may be a mount point or a link, and may hold files of other
/// programs. If a step fails, all files are moved back.
fn swap_in(dir: &Path, staging: &Path, replaced: &Path, brokers: &[PathBuf]) -> anyhow::Result<()> {
    let mut moved = Vec::new();
    let result = move_all(dir, staging, replaced, brokers, &mut moved);
    let unmoved = if result.is_ok() { 0 } else { move_back(&moved) };
    if unmoved == 0 {
        // An error is ignored here, because the next restore reports any files that remain in this directory.
        let _ = fs::remove_dir_all(replaced);
    }

    result.with_context(|| match unmoved {
        0 => format!("{} cannot be replaced; nothing was changed", dir.display()),
        _ => format!(
            "{} cannot be replaced, and {unmoved} files could not be moved back. If there are files in {}, move them back before you start AKLight, and then delete that directory",
            dir.display(),
            replaced.display()
        ),
    })
}

/// A rename that a failed restore must undo.
struct MovedFile {
    from: PathBuf,
    to: PathBuf,
}

/// Moves files back to where they were, in reverse order. Returns the number of files that could not be moved.
fn move_back(moved: &[MovedFile]) -> usize {
    moved
        .iter()
        .rev()
        .filter(|file| fs::rename(&file.to, &file.from).is_err())
        .count()
}

/// Creates a directory if it does not exist, with the same owner as `dir`.
fn create_dir_like(dir: &Path, broker_dir: &Path) -> io::Result<()> {
    if !broker_dir.exists() {
        fs::create_dir_all(broker_dir)?;
        let owner = fs::metadata(dir)?;
        // `chown` may fail if this process is not root, as in a container. The error is ignored: a container has only
        // one user, so there the directory already has the right owner.
        let _ = chown(broker_dir, Some(owner.uid()), Some(owner.gid()));
    }
    Ok(())
}

/// Whether a restore replaces this entry of a broker's directory. `lock` is not replaced, because this process holds
/// the lock. `lost+found` belongs to the file system. The cluster's secret stays, because no backup holds it.
fn is_replaced_in_broker_dir(name: &str) -> bool {
    let is_kept = matches!(
        name,
        "lock" | "lost+found" | aklight_auth::SECRET_FILE | aklight_auth::SETTINGS_SECRET_FILE
    );
    data_dir::is_expected_entry(name) && !is_kept
}

fn move_all(
    dir: &Path,
    staging: &Path,
    replaced: &Path,
    brokers: &[PathBuf],
    moved: &mut Vec<MovedFile>,
) -> io::Result<()> {
    fs::create_dir(replaced)?;
    let mut move_file = |from: PathBuf, to: PathBuf| {
        fs::rename(&from, &to)?;
        moved.push(MovedFile { from, to });
        Ok::<_, io::Error>(())
    };
    let dirs = brokers
        .iter()
        .map(PathBuf::as_path)
        .chain([Path::new(OFFSETS_DIR)]);
    for broker_dir in dirs.filter(|broker_dir| staging.join(broker_dir).is_dir()) {
        let target = dir.join(broker_dir);
        let old_dir = replaced.join(broker_dir);
        create_dir_like(dir, &target)?;
        fs::create_dir_all(&old_dir)?;
        let is_broker = broker_dir != Path::new(OFFSETS_DIR);
        let is_replaced = |name: &str| !is_broker || is_replaced_in_broker_dir(name);

        for name in entry_names(&target)? {
            if is_replaced(&name) {
                move_file(target.join(&name), old_dir.join(&name))?;
            }
        }

        let new = staging.join(broker_dir);
        for name in entry_names(&new)? {
            if is_replaced(&name) {
                move_file(new.join(&name), target.join(&name))?;
            }
        }
        File::open(&target)?.sync_all()?;
    }
    Ok(())
}

/// Changes the owner of the restored files to the owner of `dir`, because root may restore data for a service that runs
/// as another user. Does nothing if the process lacks the permission. That is harmless in a container, where one user
/// both restores the data and runs the service.
fn chown_like(dir: &Path, path: &Path) -> anyhow::Result<()> {
    let owner = fs::metadata(dir)?;
    let is_ours = |path: &Path| {
        fs::symlink_metadata(path)
            .is_ok_and(|metadata| (metadata.uid(), metadata.gid()) == (owner.uid(), owner.gid()))
    };
    if !is_ours(path) && chown(path, Some(owner.uid()), Some(owner.gid())).is_err() {
        return Ok(());
    }

    for name in entry_names(path)? {
        let inner = path.join(name);
        if inner.is_dir() {
            chown_like(dir, &inner)?;
        } else if !is_ours(&inner) {
            chown(&inner, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_continues_after_a_failed_move() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        fs::write(path("aside"), "old").expect("a file");
        let moved = [
            MovedFile {
                from: path("here"),
                to: path("aside"),
            },
            MovedFile {
                from: path("other"),
                to: path("missing"),
            },
        ];
        assert_eq!(move_back(&moved), 1);
        assert!(path("here").exists() && !path("aside").exists());
    }
}
