//! Restores a backup: unpacks it into a separate folder, checks it, and only then replaces the old data.
//!
//! A restored broker has forgotten everything since the backup, including its votes in elections and the
//! entries that it confirmed. This is harmless for a single broker. But in a cluster the other brokers
//! rely on these votes and confirmations, so a restore is refused while another broker of the cluster
//! runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aklight_log::{Disk, RealDisk};
use aklight_store::data_dir;
use anyhow::{Context, bail};
use flate2::read::GzDecoder;
use nix::unistd::syncfs;
use tar::Archive;

use super::folders::{OFFSETS, brokers, identity, names};
use super::inspection::{IntegrityReport, accounts, inspect, restored_access};

/// The name of the temporary folder into which a backup is unpacked. It is created inside the target
/// folder.
const BESIDE: &str = "restoring";

/// The subfolder that holds the old data until the restored files have replaced it.
const REPLACED: &str = "replaced";

/// How long the command waits for a connection to another broker of the cluster.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// The contents of a restored backup.
#[derive(Debug)]
pub struct Unpacked {
    /// The size of the logs, and their damage.
    pub inspection: IntegrityReport,
    /// The credentials that the restore makes valid, each with the command that revokes it.
    pub restored_access: BTreeSet<String>,
}

/// Restores the backup into `dir`. If `replace` is set, the backup replaces the existing data.
///
/// # Errors
/// When a broker runs in `dir`, when `dir` contains data and `replace` is not set, when the archive is corrupt or was
/// made of a folder with another layout, or when it would replace data and a broker may not start from it. Nothing
/// is changed in these cases.
pub fn unpack(file: impl Read, dir: &Path, replace: bool) -> anyhow::Result<Unpacked> {
    let unwritable = || format!("{} cannot be written", dir.display());
    fs::create_dir_all(dir).with_context(unwritable)?;
    let (beside, replaced) = (dir.join(BESIDE), dir.join(REPLACED));
    if replaced.exists() {
        bail!(
            "an earlier restore was interrupted: {} holds the old data. Move it back, or delete it",
            replaced.display()
        );
    }
    let old = brokers(dir).with_context(unwritable)?;
    // The locks are held until the restore is complete, so that no broker can start in the meantime.
    let mut locks = Vec::new();
    for broker in &old {
        let folder = dir.join(broker);
        let Ok(lock) = RealDisk.lock(&folder.join("lock")) else {
            bail!("a broker runs in {}: stop AKLight first", folder.display());
        };
        locks.push(lock);
    }
    let is_empty = old.is_empty() && names(&dir.join(OFFSETS)).with_context(unwritable)?.is_empty();
    if !is_empty && !replace {
        bail!(
            "{} already holds data: choose another folder with --dir, or replace the data with --replace",
            dir.display()
        );
    }
    let unpacked = unpack_beside(file, dir, &beside).and_then(|unpacked| {
        let new = brokers(&beside)?;
        if !old.is_empty() && unpacked.inspection.has_damaged_state {
            bail!(
                "a broker may not start from this backup, so nothing was changed. To get its intact records, restore \
                 it into an empty folder with --dir. The damage:\n{}",
                unpacked.inspection.damage.lines().collect::<Vec<_>>().join("\n")
            );
        }
        if !old.is_empty() && old != new {
            bail!(
                "the backup was made of a folder with another layout: {} holds {}, and the backup holds {}. Name a \
                 folder like the original one with --dir",
                dir.display(),
                told(&old),
                told(&new)
            );
        }
        exchange(dir, &beside, &replaced, &new)?;
        Ok(unpacked)
    });
    // Removes `beside`, the temporary folder into which the backup was unpacked. A failure to remove it is ignored, so
    // that it cannot hide an error of the restore itself.
    let _ = fs::remove_dir_all(&beside);
    unpacked
}

fn told(brokers: &[PathBuf]) -> String {
    let folders = brokers.iter().map(|folder| format!("{}/broker.json", folder.display()));
    folders.collect::<Vec<_>>().join(", ").replace("//", "/")
}

fn unpack_beside(file: impl Read, dir: &Path, beside: &Path) -> anyhow::Result<Unpacked> {
    if beside.exists() {
        fs::remove_dir_all(beside)
            .with_context(|| format!("{} cannot be removed", beside.display()))?;
    }
    fs::create_dir(beside).with_context(|| format!("{} cannot be created", beside.display()))?;
    let mut archive = Archive::new(GzDecoder::new(file));
    archive
        .unpack(beside)
        // The checksum of gzip follows the end of the tar archive. It distinguishes a corrupt file from an intact
        // copy of a damaged log.
        .and_then(|()| io::copy(&mut archive.into_inner(), &mut io::sink()))
        .context("the backup cannot be unpacked; nothing was changed")?;
    let brokers = brokers(beside)?;
    if brokers.is_empty() {
        bail!("the file holds no records of a broker: name a file that `aklight backup` wrote");
    }
    let mut unpacked =
        Unpacked { inspection: inspect(beside, &brokers)?, restored_access: BTreeSet::new() };
    for broker in &brokers {
        let folder = beside.join(broker);
        refuse_beside_others(&folder)?;
        match accounts(&folder) {
            Ok(restored) => {
                unpacked.restored_access.extend(restored_access(&restored, &dir.join(broker)))
            }
            Err(error) => {
                unpacked.inspection.has_damaged_state = true;
                unpacked.inspection.damage.add(format!("{error:#}"));
            }
        }
    }
    give_to_owner_of(dir, beside)?;
    syncfs(File::open(beside)?).context("the backup cannot be written to the disk")?;
    Ok(unpacked)
}

/// Refuses to restore a broker while another broker of its cluster is running.
fn refuse_beside_others(folder: &Path) -> anyhow::Result<()> {
    let identity = identity(folder)?;
    for (other, address) in &identity.others {
        let mut addresses = address.to_socket_addrs().into_iter().flatten();
        if addresses.any(|address| TcpStream::connect_timeout(&address, ANSWERS_WITHIN).is_ok()) {
            bail!(
                "broker {other} of the same cluster runs at {address}. It relies on records that broker {0} \
                 acknowledged after this backup. To bring one broker back, let the others send it their \
                 records: aklight cluster replace {0} NEW@HOST:7090. To bring the whole cluster back, stop \
                 all brokers, restore each one from its own backup, and then start them",
                identity.broker
            );
        }
    }
    Ok(())
}

/// Moves the old data to the folder `replaced`, and moves the unpacked backup into its place. Files are
/// moved one by one, because a folder may be a mount point or a link, and may hold files of other
/// programs. If a step fails, all files are moved back.
fn exchange(dir: &Path, beside: &Path, replaced: &Path, brokers: &[PathBuf]) -> anyhow::Result<()> {
    let mut moved = Vec::new();
    let done = move_all(dir, beside, replaced, brokers, &mut moved);
    let stuck = if done.is_ok() { 0 } else { move_back(&moved) };
    if stuck == 0 {
        // An error is ignored here, because the next restore reports any files that remain in this folder.
        let _ = fs::remove_dir_all(replaced);
    }
    done.with_context(|| match stuck {
        0 => format!("{} cannot be replaced; nothing was changed", dir.display()),
        _ => format!(
            "{} cannot be replaced, and {stuck} files could not be moved back. If there are files in {}, move them back before you start AKLight, and then delete that folder",
            dir.display(),
            replaced.display()
        ),
    })
}

/// Moves files back to where they were, in reverse order. Returns the number of files that could not be moved.
fn move_back(moved: &[(PathBuf, PathBuf)]) -> usize {
    moved.iter().rev().filter(|(from, to)| fs::rename(to, from).is_err()).count()
}

/// Creates a folder if it does not exist, with the same owner as `dir`.
fn make(dir: &Path, folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        fs::create_dir_all(folder)?;
        let owner = fs::metadata(dir)?;
        // `chown` may fail if this process is not root, as in a container. The error is ignored: a container has only
        // one user, so there the folder already has the right owner.
        let _ = chown(folder, Some(owner.uid()), Some(owner.gid()));
    }
    Ok(())
}

fn move_all(
    dir: &Path,
    beside: &Path,
    replaced: &Path,
    brokers: &[PathBuf],
    moved: &mut Vec<(PathBuf, PathBuf)>,
) -> io::Result<()> {
    fs::create_dir(replaced)?;
    let mut go = |from: PathBuf, to: PathBuf| {
        fs::rename(&from, &to)?;
        moved.push((from, to));
        Ok::<_, io::Error>(())
    };
    let folders = brokers.iter().map(PathBuf::as_path).chain([Path::new(OFFSETS)]);
    for folder in folders.filter(|folder| beside.join(folder).is_dir()) {
        let (here, aside) = (dir.join(folder), replaced.join(folder));
        make(dir, &here)?;
        fs::create_dir_all(&aside)?;
        let is_broker = folder != Path::new(OFFSETS);
        // `lock` is not replaced, because this process holds the lock. `lost+found` is not replaced, because it belongs
        // to the file system. The cluster's secret stays, because no backup holds it.
        let is_replaced = |name: &str| {
            !is_broker
                || data_dir::is_ours(name)
                    && !matches!(name, "lock" | "lost+found" | aklight_auth::SECRET_FILE)
        };
        for name in names(&here)?.into_iter().filter(|name| is_replaced(name)) {
            go(here.join(&name), aside.join(&name))?;
        }
        let new = beside.join(folder);
        for name in names(&new)?.into_iter().filter(|name| is_replaced(name)) {
            go(new.join(&name), here.join(&name))?;
        }
        File::open(&here)?.sync_all()?;
    }
    Ok(())
}

/// Changes the owner of the restored files to the owner of `dir`, because root may restore data for a service that runs
/// as another user. Does nothing if the process lacks the permission. That is harmless in a container, where one user
/// both restores the data and runs the service.
fn give_to_owner_of(dir: &Path, path: &Path) -> anyhow::Result<()> {
    let owner = fs::metadata(dir)?;
    let is_ours = |path: &Path| {
        fs::symlink_metadata(path)
            .is_ok_and(|here| (here.uid(), here.gid()) == (owner.uid(), owner.gid()))
    };
    if !is_ours(path) && chown(path, Some(owner.uid()), Some(owner.gid())).is_err() {
        return Ok(());
    }
    for name in names(path)? {
        let inner = path.join(name);
        if inner.is_dir() {
            give_to_owner_of(dir, &inner)?;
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
    fn a_file_that_cannot_be_moved_back_does_not_keep_the_others_away() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name);
        fs::write(path("aside"), "old").expect("a file");
        let moved = [(path("here"), path("aside")), (path("other"), path("missing"))];
        assert_eq!(move_back(&moved), 1);
        assert!(path("here").exists() && !path("aside").exists());
    }
}
