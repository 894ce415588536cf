//! Tests of `aklight backup` and `aklight restore` with running brokers.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::{
    BrokerProcess, aklight, find_payload, flip_bit, free_port, run, stdout_of, stdout_with_input,
    temp_dir,
};

/// A broker whose data directory has the layout that `aklight serve` uses.
struct ServeBroker {
    process: BrokerProcess,
    brokers: String,
}

impl ServeBroker {
    fn start(dir: &Path) -> Self {
        let process = BrokerProcess::start_on(free_port(), &dir.join("data"), &[]);
        Self {
            brokers: format!("--brokers={}", process.address),
            process,
        }
    }

    fn stop(self) {
        assert_eq!(self.process.terminate().code(), Some(0));
    }

    fn produce(&self, lines: &str) {
        produce(&self.brokers, lines);
    }

    fn fetch_all(&self) -> Vec<String> {
        let output = stdout_of(&[
            "fetch",
            "a/b",
            "--from=2020-01-01T00:00",
            "--output=json",
            &self.brokers,
        ]);
        output.lines().map(str::to_owned).collect()
    }
}

/// Appends these lines, and waits until they are stored.
fn produce(brokers: &str, lines: &str) {
    stdout_with_input(aklight(&["produce", "a/b", "k", "-", brokers]), lines);
}

fn dir_flag(dir: &Path) -> String {
    format!("--dir={}", dir.display())
}

fn stderr_of(args: &[&str]) -> String {
    let output = run(args);
    assert!(!output.status.success(), "{args:?} succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A restore brings back all records that were stored before the backup began, with the same
/// offsets and times. More records are stored during the backup.
#[test]
fn an_online_backup_restores_all_earlier_records() {
    let from = temp_dir();
    let to = temp_dir();
    fs::create_dir(from.path().join("offsets")).expect("made");
    fs::write(from.path().join("offsets/consumer1.offsets"), "as it was").expect("written");
    let broker = ServeBroker::start(from.path());
    let lines: String = (0..2_000).map(|n| format!("record {n}\n")).collect();
    broker.produce(&lines);

    let before = broker.fetch_all();
    assert_eq!(before.len(), 2_000);

    let file = to.path().join("backup.tar.gz");
    let brokers = broker.brokers.clone();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                produce(&brokers, &lines);
            }
        });
        for _ in 0..3 {
            stdout_of(&[
                "backup",
                &file.display().to_string(),
                &dir_flag(from.path()),
            ]);
        }
        is_done.store(true, Ordering::Relaxed);
    });

    let target = to.path().join("new");
    let restored = stdout_of(&["restore", &file.display().to_string(), &dir_flag(&target)]);
    assert!(restored.contains("records in 9 logs"), "{restored}");
    let offsets = fs::read_to_string(target.join("offsets/consumer1.offsets")).expect("back");
    assert_eq!(offsets, "as it was");

    broker.stop();
    let broker = ServeBroker::start(&target);
    let after = broker.fetch_all();
    assert_eq!(after[..2_000], before[..]);

    broker.produce("one more");
    assert_eq!(broker.fetch_all().len(), after.len() + 1);
    let in_use = [
        "restore",
        &file.display().to_string(),
        &dir_flag(&target),
        "--replace",
    ];
    assert!(stderr_of(&in_use).contains("stop AKLight first"));
    broker.stop();
}

#[test]
fn a_refused_restore_changes_nothing() {
    let root = temp_dir();
    let one = root.path().join("one");
    let other = root.path().join("other");
    let file = root.path().join("backup.tar.gz");
    let name = file.display().to_string();
    let flag = dir_flag(&other);
    assert!(
        stderr_of(&["backup", &name, &dir_flag(&one)]).contains("name with --dir the directory")
    );

    for (dir, line) in [(&one, "first"), (&other, "second")] {
        let broker = ServeBroker::start(dir);
        broker.produce(line);
        broker.stop();
    }

    stdout_of(&["backup", &name, &dir_flag(&one)]);
    assert!(stderr_of(&["restore", &name, &flag]).contains("--replace"));

    let intact = fs::read(&file).expect("read");
    fs::write(&file, &intact[..intact.len() / 2]).expect("cut");
    assert!(stderr_of(&["restore", &name, &flag, "--replace"]).contains("nothing was changed"));
    fs::write(&file, "no archive").expect("written");
    assert!(stderr_of(&["restore", &name, &flag, "--replace"]).contains("nothing was changed"));

    let broker = ServeBroker::start(&other);
    assert!(broker.fetch_all()[0].contains("second"));
    broker.stop();

    // The user mistakenly names the subdirectory `other/data` as the target, instead of `other`. The restore must
    // refuse this. Otherwise the records in `other/data` would be lost, and the restored records would end up in
    // `other/data/data`.
    fs::write(&file, &intact).expect("written");
    let deeper = dir_flag(&other.join("data"));
    let refused = stderr_of(&["restore", &name, &deeper, "--replace"]);
    assert!(refused.contains("another layout"), "{refused}");

    fs::write(other.join("data/unrelated"), "somebody else's").expect("written");
    let broker = ServeBroker::start(&other);
    assert!(broker.fetch_all()[0].contains("second"));
    broker.stop();

    stdout_of(&["restore", &name, &flag, "--replace"]);
    assert_eq!(
        fs::read(other.join("data/unrelated")).expect("kept"),
        b"somebody else's"
    );
    assert!(!other.join("replaced").exists() && !other.join("restoring").exists());

    let broker = ServeBroker::start(&other);
    assert!(broker.fetch_all()[0].contains("first"));
    broker.stop();
}

#[test]
fn logs_count_as_data_even_if_other_files_are_lost() {
    let dir = temp_dir();
    let flag = dir_flag(dir.path());
    let backup = dir.path().join("backup.tar.gz").display().to_string();
    ServeBroker::start(dir.path()).stop();
    stdout_of(&["backup", &backup, &flag]);

    fs::remove_file(dir.path().join("data/broker.json")).expect("removed");
    assert!(stderr_of(&["restore", &backup, &flag]).contains("already holds data"));

    fs::remove_dir_all(dir.path().join("data/metadata.log")).expect("removed");
    assert!(stderr_of(&["restore", &backup, &flag]).contains("already holds data"));
}

#[test]
fn a_corrupt_record_is_reported_and_all_others_are_restored() {
    let root = temp_dir();
    let dir = root.path().join("one");
    let file = root.path().join("backup.tar.gz");
    let name = file.display().to_string();
    let flag = dir_flag(&dir);
    let broker = ServeBroker::start(&dir);
    ["first", "second", "third"]
        .iter()
        .for_each(|line| broker.produce(line));
    broker.stop();
    for partition in [0, 1] {
        if let Some((segment, position)) = find_payload(&dir.join("data"), partition, "second") {
            flip_bit(&segment, position);
        }
    }

    for command in [
        &["backup", &name, &flag][..],
        &["restore", &name, &flag, "--replace"],
    ] {
        let output = run(command);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{errors}");
        assert!(
            errors.contains("is corrupt at byte") && errors.contains("offset 1 "),
            "{errors}"
        );
    }

    let broker = ServeBroker::start(&dir);
    for (offset, value) in [("--offset=0", "first"), ("--offset=2", "third")] {
        let output = stdout_of(&["fetch", "a/b", "--partition=0", offset, &broker.brokers]);
        assert!(output.contains(value), "{output}");
    }

    broker.stop();

    // A corrupt archive is still refused. The checksum of gzip begins eight bytes before its end.
    flip_bit(&file, fs::read(&file).expect("read").len() - 8);
    assert!(stderr_of(&["restore", &name, &flag, "--replace"]).contains("nothing was changed"));

    // A backup from which no broker starts replaces no data.
    fs::write(dir.join("data/metadata.log/vote"), "damaged").expect("written");
    assert!(stderr_of(&["backup", &name, &flag]).contains("vote is missing or corrupt"));
    assert!(stderr_of(&["restore", &name, &flag, "--replace"]).contains("into an empty directory"));
    assert!(stderr_of(&["backup", &name, &flag]).contains("only into an empty directory"));
    fs::write(dir.join("data/broker.json"), "damaged").expect("written");
    assert!(stderr_of(&["backup", &name, &flag]).contains("a restore would refuse it"));
}
