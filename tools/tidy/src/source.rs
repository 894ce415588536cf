//! Finds and parses the Rust files of the repository.

use std::fs;
use std::path::{Path, PathBuf};

/// A Rust file.
pub struct SourceFile {
    /// The path, relative to the root of the repository.
    pub path: String,
    pub text: String,
}

impl SourceFile {
    pub fn parse(&self) -> syn::File {
        syn::parse_file(&self.text).unwrap_or_else(|error| panic!("{}: {error}", self.path))
    }

    /// Whether the file is compiled into a program, as opposed to a test or an example.
    pub fn is_product(&self) -> bool {
        self.path.contains("/src/") && !self.path.ends_with("/tests.rs")
    }
}

/// Returns the root directory of the repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the root").to_owned()
}

/// Returns all Rust files, sorted by path.
pub fn source_files() -> Vec<SourceFile> {
    let mut files = Vec::new();
    let mut dirs = vec![root()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("a readable directory") {
            let path = entry.expect("a directory entry").path();
            let name = path.file_name().expect("a name").to_string_lossy();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                dirs.push(path);
            } else if name.ends_with(".rs") {
                let text = fs::read_to_string(&path).expect("a readable file");
                let path = path.strip_prefix(root()).expect("inside").display().to_string();
                files.push(SourceFile { path, text });
            }
        }
    }
    // With no files, every check would pass.
    assert!(files.iter().any(|file| file.path == "common/src/clock.rs"));
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

/// Whether an item has the attribute `#[cfg(test)]`.
pub fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}
