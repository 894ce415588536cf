//! Rules for the files of the repository.

use std::path::Path;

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
fn the_tests_that_the_documents_cite_exist() {
    for page in ["docs/guarantees.md", "docs/reference/features.md"] {
        let directory = Path::new(page).parent().expect("a directory");
        let text = read(page);

        let mut count = 0;
        for link in text.split("[`").skip(1) {
            let Some((name, rest)) = link.split_once("`](") else {
                continue;
            };
            let (target, _) = rest.split_once(')').expect("the end of the link");
            let keyword = match target.rsplit_once('.') {
                Some((_, "rs")) => "fn",
                Some((_, "py")) => "def",
                _ => continue,
            };

            let source = read(&directory.join(target).to_string_lossy());
            assert!(
                source.contains(&format!("{keyword} {name}(")),
                "{page} cites {name}, which is not in {target}"
            );
            count += 1;
        }
        assert!(count > 0, "{page} cites no test");
    }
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
