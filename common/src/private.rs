//! Makes files and folders accessible to their owner only.
//!
//! The files of AKLight are private because they show which programs run on a machine and how people can
//! be reached. [`keep`] sets the umask, so that new files get mode 0600 and new folders get mode 0700.
//! [`close`] restricts existing files that an earlier version left accessible to other users.
//!
//! The permissions of a folder itself are changed only if it holds nothing but AKLight's files, because other programs
//! may need the folder, as with `--offsets-dir /var/lib`. Files and folders of other users are left alone, because this
//! process may not be allowed to change their permissions. For example, a producer in a container may run as root and
//! be able to write into another user's folder, but lack the right to change its permissions.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::sys::stat::{Mode, umask};
use nix::unistd::geteuid;
use tracing::{debug, warn};

/// The permission bits of the group and of other users.
const OTHERS: u32 = 0o077;

/// The sticky bit. In a folder such as `/tmp`, everybody may create files but nobody may remove those of other users.
const STICKY: u32 = 0o1000;

/// Sets the umask so that other users cannot read files and folders created after this call. Child
/// processes inherit the umask.
pub fn keep() {
    umask(Mode::from_bits_truncate(OTHERS));
}

/// Makes AKLight's entries in `folder` inaccessible to other users. `is_ours` recognizes them by name. If the folder
/// holds no other entries, the folder itself is made inaccessible too. An error is only logged, because it should not
/// prevent the program from starting.
pub fn close(folder: &Path, is_ours: impl Fn(&str) -> bool) {
    match close_ours(folder, is_ours) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            let folder = folder.display();
            warn!(%error, "other users may be able to read the files in {folder}: run `chmod -R go= {folder}`");
        }
    }
}

fn close_ours(folder: &Path, is_ours: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut is_all_ours = true;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_ours) {
            close_all(&entry.path())?;
        } else {
            is_all_ours = false;
        }
    }
    if is_all_ours {
        close_one(folder, &fs::metadata(folder)?)?;
    }
    Ok(())
}

/// Removes the permissions of other users from a file, or from a folder and everything in it. Links are not followed.
fn close_all(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            close_all(&entry?.path())?;
        }
    }
    if metadata.is_symlink() { Ok(()) } else { close_one(path, &metadata) }
}

fn close_one(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.mode();
    let is_open = mode & OTHERS != 0 && mode & STICKY == 0;
    if !is_open || metadata.uid() != geteuid().as_raw() {
        return Ok(());
    }
    debug!("removing the permissions of other users from {}", path.display());
    fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).expect("there").mode() & 0o7777
    }

    fn open_folder(path: &Path) {
        fs::create_dir(path).expect("made");
        fs::set_permissions(path, Permissions::from_mode(0o755)).expect("opened");
    }

    fn open_file(path: &Path) {
        fs::write(path, "x").expect("written");
        fs::set_permissions(path, Permissions::from_mode(0o644)).expect("opened");
    }

    #[test]
    fn what_was_open_is_closed_and_what_is_another_programs_is_not() {
        let home = tempfile::tempdir().expect("a folder");
        let folder = home.path().join("data");
        let (log, segment) = (folder.join("partition_0.log"), folder.join("partition_0.log/0.log"));
        let (lock, other) = (folder.join("lock"), folder.join("letters"));
        open_folder(&folder);
        open_folder(&log);
        [&segment, &lock, &other].into_iter().for_each(|path| open_file(path));
        std::os::unix::fs::symlink(&other, log.join("link")).expect("linked");
        let is_ours = |name: &str| name != "letters";
        close(&folder, is_ours);
        assert_eq!([&log, &segment, &lock].map(|path| mode(path)), [0o700, 0o600, 0o600]);
        assert_eq!(
            [&folder, &other].map(|path| mode(path)),
            [0o755, 0o644],
            "another program needs it"
        );
        fs::remove_file(&other).expect("removed");
        fs::remove_file(log.join("link")).expect("removed");
        close(&folder, is_ours);
        assert_eq!(mode(&folder), 0o700);
        close(&home.path().join("none"), is_ours);
    }

    #[test]
    fn a_folder_for_everybody_stays_one() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::set_permissions(folder.path(), Permissions::from_mode(0o1777)).expect("opened");
        close(folder.path(), |_| true);
        assert_eq!(mode(folder.path()), 0o1777);
    }
}
