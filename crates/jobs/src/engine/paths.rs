//! Resolves local paths, so that they can be compared with the permitted directories.

use std::path::{Component, Path, PathBuf};

/// Returns a path without `..` and without symbolic links. Its last components need not exist.
pub(super) fn resolve_path(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => resolved.push(name),
            _ => {}
        }
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    resolved
}
