//! A procfs or cgroup file that is read repeatedly.
//!
//! The file is opened once and read from its start each time. This takes one system call per reading instead of four.
//! It also avoids the path lookup, which is most of the cost of reading a cgroup. When a group is removed, reading its
//! open files fails (ENODEV), so that no old values are returned.
//!
//! Files of `/proc/PID/net` are opened for each reading instead, because an open one would keep a dead container's
//! network alive.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{FsRoot, ReadError};

/// The number of bytes to read at a time. It is more than any file of a cgroup holds.
const CHUNK_BYTES: usize = 16 << 10;

/// Half a page. If a read of a `/proc` or cgroup file returns less than this, it has reached the end of the file. A
/// read that does not reach the end always returns more, because the kernel fills a page with as many whole lines as
/// fit (seq_file), and no line of these files is longer than half a page.
const SHORT_READ_BYTES: usize = 2 << 10;

/// The number of bytes after which reading stops. It is only a safeguard, because no file of a cgroup is longer.
const FILE_BYTES_MAX: usize = 1 << 20;

/// A procfs or cgroup file that stays open and is read repeatedly.
#[derive(Debug)]
pub struct KernelFile {
    path: PathBuf,
    file: File,
}

impl KernelFile {
    /// Opens a file. Returns `None` if that fails.
    pub fn open(root: &FsRoot, absolute: impl AsRef<Path>) -> Option<Self> {
        let path = root.path(absolute.as_ref());
        let file = File::open(&path).ok()?;
        Some(Self { path, file })
    }

    /// Reads the current content of the file into `buffer`.
    ///
    /// # Errors
    /// When the file no longer exists or does not contain text.
    pub fn read<'b>(&self, buffer: &'b mut Vec<u8>) -> Result<&'b str, ReadError> {
        let unreadable = |source| ReadError::Unreadable {
            path: self.path.clone(),
            source,
        };
        let length = self.fill(buffer).map_err(unreadable)?;
        std::str::from_utf8(&buffer[..length]).map_err(|_| ReadError::InvalidContent {
            path: self.path.clone(),
            expected: "text",
        })
    }

    fn fill(&self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        let mut length = 0;
        loop {
            if buffer.len() < length + CHUNK_BYTES {
                buffer.resize(length + CHUNK_BYTES, 0);
            }
            match self.file.read_at(&mut buffer[length..], length as u64) {
                Ok(0) => return Ok(length),
                Ok(read) => {
                    length += read;
                    if read < SHORT_READ_BYTES || length > FILE_BYTES_MAX {
                        return Ok(length);
                    }
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub fn invalid_content(&self, expected: &'static str) -> ReadError {
        ReadError::InvalidContent {
            path: self.path.clone(),
            expected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::FakeFs;
    use super::*;

    #[test]
    fn each_read_returns_the_current_content_of_any_length() {
        let tree = FakeFs::new(&[("/f", "1\n")]);
        let file = KernelFile::open(&tree.root(), "/f").expect("a file");
        let mut buffer = Vec::new();
        assert_eq!(file.read(&mut buffer).expect("read"), "1\n");

        for length in [0, 1, SHORT_READ_BYTES, CHUNK_BYTES, 3 * CHUNK_BYTES + 7] {
            let text = "x".repeat(length);
            tree.put("/f", &text);
            assert_eq!(
                file.read(&mut buffer).expect("read"),
                text,
                "{length} bytes"
            );
        }
    }

    #[test]
    fn opening_a_missing_file_returns_none() {
        assert!(KernelFile::open(&FakeFs::new(&[]).root(), "/f").is_none());
    }
}
