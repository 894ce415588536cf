//! Replaces small files atomically: writes a temporary file, syncs it, renames it, and syncs the directory.
//!
//! After [`write()`] has succeeded, the new content survives a power loss. If it fails, or the host crashes during the
//! call, the file has either its old content or the new one. Readers never see a partly written file.
#![expect(clippy::disallowed_methods, reason = "replaces real files")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Replaces the file at `path` by `content`, durably.
///
/// # Errors
/// Returns the error of the file system. The file then usually has its old content. The exception is a
/// failure of the last step, which syncs the directory. In that case the file already has the new content,
/// but a power loss may bring back the old content.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, &path.with_added_extension("new"), |temp_path| {
        let mut file = File::create(temp_path)?;
        file.write_all(content)?;
        file.sync_all()
    })?;
    sync_parent_dir(path)
}

/// Calls `create` to write the file `temp_path`, and renames it to `path`. The result is durable only if `create` syncs
/// the file and the caller then calls [`sync_parent_dir`].
///
/// # Errors
/// Returns the error of `create` or of the rename. The temporary file is then removed, and `path` is unchanged.
pub fn replace(
    path: &Path,
    temp_path: &Path,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    create(temp_path)
        .and_then(|()| fs::rename(temp_path, path))
        .inspect_err(|_| {
            // The first error is reported, so a failure to remove the unfinished file is ignored.
            let _ = fs::remove_file(temp_path);
        })
}

/// Makes a rename, a creation or a removal of `path` durable.
///
/// # Errors
/// Returns the error of the file system.
pub fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_replaces_the_content_and_leaves_no_temp_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("state");
        write(&path, b"one").expect("written");
        write(&path, b"two").expect("written");
        assert_eq!(fs::read(&path).expect("read"), b"two");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_the_old_content() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("missing").join("state");
        assert!(write(&path, b"x").is_err());
        assert!(!path.exists());
        let path = dir.path().join("state");
        let temp_path = dir.path().join("temp");
        write(&path, b"old").expect("written");
        let fail = |temp_path: &Path| fs::write(temp_path, "ne").and(Err(io::Error::other("full")));
        assert!(replace(&path, &temp_path, fail).is_err() && !temp_path.exists());
        assert_eq!(fs::read(&path).expect("read"), b"old");
    }
}
