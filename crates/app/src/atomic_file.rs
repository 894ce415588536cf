//! Replaces small files atomically: writes a temporary file, syncs it, renames it, and syncs the directory.
//!
//! After [`write()`] has succeeded, the new content survives a power loss. If it fails, or the host crashes during the
//! call, the file has either its old content or the new one. Readers never see a partly written file.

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
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    let temp_path = Path::new(&temp_path);
    let result = (|| {
        let mut file = File::create(temp_path)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(temp_path, path)
    })();
    if result.is_err() {
        // Remove the partly written temporary file.
        let _ = fs::remove_file(temp_path);
        return result;
    }
    sync_parent_dir(path)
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
    }
}
