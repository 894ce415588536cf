//! A small file system, which a test can really fill.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted tmpfs. It is unmounted when this value is dropped.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    pub fn mount(path: &Path, size: &str) -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "run this test as root: it mounts a tmpfs"
        );

        std::fs::create_dir_all(path).expect("a directory");
        let size = format!("size={size}");
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(path)
            .status();
        assert!(status.expect("mount is there").success());
        Self(path.to_owned())
    }

    pub fn resize(&self, size: &str) {
        let size = format!("remount,size={size}");
        let status = Command::new("mount")
            .args(["-o", &size])
            .arg(&self.0)
            .status();
        assert!(status.expect("mount is there").success());
    }

    /// Shrinks the file system, so that only this many bytes are free.
    pub fn leave_free(&self, bytes: u64) {
        let stats = nix::sys::statvfs::statvfs(&self.0).expect("a file system");
        let used = (stats.blocks() - stats.blocks_free()) * stats.fragment_size();
        self.resize(&(used + bytes).to_string());
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
