//! Makes files and directories accessible to their owner only.
//!
//! The files of AKLight are private because they show which programs run on a host, and contain contact details.
//! [`set_private_umask`] sets the umask, so that new files get mode 0600 and new directories get mode 0700.
//! [`restrict`] restricts existing files that other users can access, such as a copy or a new volume.
//!
//! The permissions of a directory itself are changed only if it holds nothing but AKLight's files, because other
//! programs may need the directory, as with `--offsets-dir /var/lib`. Files and directories of other users are skipped,
//! because this process may not be allowed to change their permissions. For example, a producer in a container may run
//! as root and be able to write into another user's directory, but not be allowed to change its permissions.
#![expect(clippy::disallowed_methods, reason = "sets the modes of real files")]

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::sys::stat::{Mode, umask};
use nix::unistd::geteuid;
use tracing::{debug, warn};

/// The permission bits of the group and of other users.
const GROUP_OTHER_BITS: u32 = 0o077;

/// The sticky bit. In a directory such as `/tmp`, everybody may create files but nobody may remove those of other
/// users.
const STICKY: u32 = 0o1000;

/// Sets the umask so that other users cannot read files and directories created after this call. Child
/// processes inherit the umask.
pub fn set_private_umask() {
    umask(Mode::from_bits_truncate(GROUP_OTHER_BITS));
}

/// Makes AKLight's entries in `dir` inaccessible to other users. `is_ours` recognizes them by name. If the directory
/// holds no other entries, the directory itself is made inaccessible too. An error is only logged, because it should
/// not prevent the program from starting.
pub fn restrict(dir: &Path, is_ours: impl Fn(&str) -> bool) {
    match restrict_owned(dir, is_ours) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            let dir = dir.display();
            warn!(%error, "other users may be able to read the files in {dir}: run `chmod -R go= {dir}`");
        }
    }
}

fn restrict_owned(dir: &Path, is_ours: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut is_all_ours = true;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_ours) {
            restrict_recursive(&entry.path())?;
        } else {
            is_all_ours = false;
        }
    }

    if is_all_ours {
        restrict_path(dir, &fs::metadata(dir)?)?;
    }
    Ok(())
}

/// Removes the permissions of other users from a file, or from a directory and everything in it. Links are not
/// followed.
fn restrict_recursive(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            restrict_recursive(&entry?.path())?;
        }
    }
    if metadata.is_symlink() {
        Ok(())
    } else {
        restrict_path(path, &metadata)
    }
}

fn restrict_path(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.mode();
    let is_exposed = mode & GROUP_OTHER_BITS != 0 && mode & STICKY == 0;
    if !is_exposed || metadata.uid() != geteuid().as_raw() {
        return Ok(());
    }
    debug!(
        "removing the permissions of other users from {}",
        path.display()
    );
    fs::set_permissions(path, Permissions::from_mode(mode & 0o700))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).expect("metadata").mode() & 0o7777
    }

    fn create_public_dir(path: &Path) {
        fs::create_dir(path).expect("made");
        fs::set_permissions(path, Permissions::from_mode(0o755)).expect("mode set");
    }

    fn create_public_file(path: &Path) {
        fs::write(path, "x").expect("written");
        fs::set_permissions(path, Permissions::from_mode(0o644)).expect("mode set");
    }

    #[test]
    fn own_files_are_restricted_and_foreign_files_are_not() {
        let home = tempfile::tempdir().expect("a directory");
        let dir = home.path().join("data");
        let log = dir.join("partition_0.log");
        let segment = dir.join("partition_0.log/0.log");
        let lock = dir.join("lock");
        let other = dir.join("foreign");
        create_public_dir(&dir);
        create_public_dir(&log);
        [&segment, &lock, &other]
            .into_iter()
            .for_each(|path| create_public_file(path));
        std::os::unix::fs::symlink(&other, log.join("link")).expect("linked");

        let is_ours = |name: &str| name != "foreign";
        restrict(&dir, is_ours);
        assert_eq!(
            [&log, &segment, &lock].map(|path| mode(path)),
            [0o700, 0o600, 0o600]
        );
        assert_eq!(
            [&dir, &other].map(|path| mode(path)),
            [0o755, 0o644],
            "another program needs it"
        );

        fs::remove_file(&other).expect("removed");
        fs::remove_file(log.join("link")).expect("removed");
        restrict(&dir, is_ours);
        assert_eq!(mode(&dir), 0o700);
        restrict(&home.path().join("none"), is_ours);
    }

    #[test]
    fn a_sticky_directory_is_not_restricted() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).expect("mode set");
        restrict(dir.path(), |_| true);
        assert_eq!(mode(dir.path()), 0o1777);
    }
}
