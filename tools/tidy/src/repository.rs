//! Rules for the files of the repository.

use crate::source::{production_files, read};

/// The maximum number of lines of a file before its tests. A longer file usually has two responsibilities.
const FILE_LINES_MAX: usize = 1000;

#[test]
fn modules_are_documented_and_not_too_long() {
    for file in production_files() {
        assert!(
            file.text.starts_with("//!"),
            "{} has no module documentation",
            file.path
        );
        let lines = file.before_tests().lines().count();
        assert!(
            lines <= FILE_LINES_MAX,
            "{} has {lines} lines before its tests",
            file.path
        );
    }
}

#[test]
fn the_documents_exist_and_name_the_version_and_the_test_command() {
    for path in ["ARCHITECTURE.md", "CONTRIBUTING.md", "LICENSE"] {
        assert!(!read(path).is_empty(), "{path}");
    }
    assert!(read("README.md").contains("cargo test --workspace"));
    assert!(read("CHANGELOG.md").contains(concat!("[", env!("CARGO_PKG_VERSION"), "]")));
}

#[test]
fn images_are_built_with_the_pinned_toolchain() {
    let version = env!("CARGO_PKG_RUST_VERSION");
    assert!(read("rust-toolchain.toml").contains(&format!("channel = \"{version}")));
    for path in ["Dockerfile", "crates/jobs/Dockerfile"] {
        assert!(
            read(path).contains(&format!("\nFROM rust:{version}-")),
            "{path}"
        );
    }
}
