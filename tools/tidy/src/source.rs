//! Finds and parses the source files of the repository.

use std::fs;
use std::path::{Path, PathBuf};

/// A file of the repository.
pub struct SourceFile {
    /// The path, relative to the root of the repository.
    pub path: String,
    pub text: String,
}

impl SourceFile {
    pub fn parse(&self) -> syn::File {
        syn::parse_file(&self.text).unwrap_or_else(|error| panic!("{}: {error}", self.path))
    }

    /// Returns the text before the unit tests.
    pub fn before_tests(&self) -> &str {
        self.text
            .split(
                "#[cfg(test)]
mod tests {",
            )
            .next()
            .unwrap_or_default()
    }

    /// Whether `fragment` occurs before the unit tests, outside comment lines. A space in it also matches a line break.
    pub fn has_code(&self, fragment: &str) -> bool {
        let lines: Vec<_> = self
            .before_tests()
            .lines()
            .map(str::trim)
            .filter(|line| !line.starts_with("//"))
            .collect();
        lines.join(" ").contains(fragment)
    }
}

/// Returns the root directory of the repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the root")
        .to_owned()
}

/// Returns the text of a file, whose path is relative to the root.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns all files with one of these extensions, sorted by path.
pub fn files_with_extensions(extensions: &[&str]) -> Vec<SourceFile> {
    let mut files = Vec::new();
    let mut dirs = vec![root()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("a readable directory") {
            let path = entry.expect("a directory entry").path();
            let name = path.file_name().expect("a name").to_string_lossy();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                dirs.push(path);
            } else if extensions.iter().any(|extension| name.ends_with(extension)) {
                let path = path
                    .strip_prefix(root())
                    .expect("inside")
                    .display()
                    .to_string();
                files.push(SourceFile {
                    text: read(&path),
                    path,
                });
            }
        }
    }

    assert!(!files.is_empty(), "with no files, every check would pass");
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

/// Returns the Rust files that are compiled into libraries and programs, as opposed to tests and examples.
pub fn production_files() -> Vec<SourceFile> {
    let mut files = files_with_extensions(&[".rs"]);
    files.retain(|file| file.path.contains("/src/") && !file.path.ends_with("/tests.rs"));
    files
}

/// Whether an item has the attribute `#[cfg(test)]`.
pub fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    let mut lists = attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}
