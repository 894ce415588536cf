//! Tests that data of an unsupported format is refused and left unchanged. `tests/fixtures/README.md` describes the
//! files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::support::{
    RunningProcess, TestBroker, aklight, free_port, serve_command, stdout_of, temp_dir,
};

const FIXTURES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/fixtures/older-format"
);

const OLDER_ADVICE: &str = "use the release that wrote it, or start a new cluster";

#[derive(PartialEq)]
struct Entry {
    mode: u32,
    /// `None` for a directory.
    bytes: Option<Vec<u8>>,
}

/// Reads everything below `dir`.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Entry> {
    let mut tree = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("listed") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            tree.extend(read_tree(&path));
        }

        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        let bytes = path.is_file().then(|| fs::read(&path).expect("read"));
        tree.insert(path, Entry { mode, bytes });
    }
    tree
}

/// Runs a command in `dir`. It must fail with `advice`, and change nothing there.
#[track_caller]
fn assert_refused(dir: &Path, mut command: Command, advice: &str) {
    let before = read_tree(dir);
    let name = format!("{command:?}");

    command.current_dir(dir).stderr(Stdio::piped());
    let (status, error) = RunningProcess::start(command).wait_for_exit();

    assert_eq!(status.code(), Some(1), "{name}: {error}");
    assert!(error.contains(advice), "{name}: {error}");
    assert!(read_tree(dir) == before, "{name} has changed the directory");
}

/// Returns a directory whose subdirectory `data` an older build has written.
fn older_directory() -> TempDir {
    let dir = temp_dir();
    let file = File::open(format!("{FIXTURES}/directory.tar.gz")).expect("opened");
    tar::Archive::new(flate2::read::GzDecoder::new(file))
        .unpack(&dir)
        .expect("unpacked");
    dir
}

fn broker_command() -> Command {
    let listen = format!("--listen=127.0.0.1:{}", free_port());
    // With authentication, a broker creates its secret before it opens the logs.
    aklight(&["broker", "--data-dir=data", "--require-auth", &listen])
}

fn assert_refused_by_all_commands(dir: &Path, advice: &str) {
    let mut current = TestBroker::start();
    current.kill();
    let backup = current.path("backup.tar.gz").display().to_string();
    stdout_of(&[
        "backup",
        &backup,
        &format!("--dir={}", current.dir.path().display()),
    ]);

    for command in [
        broker_command(),
        serve_command(dir, free_port(), &["--require-auth"]),
        aklight(&["up", "--dir=."]),
        aklight(&["debug", "verify", "data"]),
        aklight(&["backup", "backup.tar.gz", "--dir=."]),
        aklight(&["restore", &backup, "--dir=.", "--replace"]),
    ] {
        assert_refused(dir, command, advice);
    }
}

#[test]
fn an_older_directory_is_refused_and_not_changed() {
    assert_refused_by_all_commands(older_directory().path(), OLDER_ADVICE);
}

#[test]
fn a_newer_directory_is_refused_and_not_changed() {
    let dir = older_directory();
    fs::write(
        dir.path().join("data/broker.json"),
        r#"{"format_version":999}"#,
    )
    .expect("written");

    assert_refused_by_all_commands(dir.path(), "use that release or a later one");
}

#[test]
fn an_older_directory_is_recognized_without_its_identity_file() {
    let dir = older_directory();
    let identity = dir.path().join("data/broker.json");

    fs::write(&identity, "corrupt").expect("written");
    assert_refused(dir.path(), broker_command(), OLDER_ADVICE);

    fs::remove_file(&identity).expect("removed");
    assert_refused_by_all_commands(dir.path(), OLDER_ADVICE);
}

#[test]
fn an_older_backup_of_either_kind_is_refused_and_replaces_nothing() {
    let empty = temp_dir();
    let mut current = TestBroker::start();
    current.kill();

    for name in ["directory-backup", "cluster-backup"] {
        let backup = format!("{FIXTURES}/{name}.tar.gz");
        for dir in [empty.path(), current.dir.path()] {
            assert_refused(
                dir,
                aklight(&["restore", &backup, "--dir=.", "--replace"]),
                OLDER_ADVICE,
            );
        }
    }
}
