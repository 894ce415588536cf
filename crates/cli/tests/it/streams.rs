//! Tests of `aklight stream`, and of backups of streams, with a broker that requires authentication.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{
    BrokerProcess, aklight, error_of, flip_bit, free_port, run, stdout_of, stdout_with_input,
    temp_dir, wait_until,
};

/// Runs commands against one broker. A command is written as one line, without quotes.
struct Cli {
    data_dir: PathBuf,
    port: u16,
    /// The key to log in with. Without one, commands find the cluster's secret and log in as root.
    key: Option<String>,
}

fn start_broker(data_dir: &Path) -> (BrokerProcess, Cli) {
    let port = free_port();
    let broker = BrokerProcess::start_on(port, data_dir, &["--require-auth"]);
    (
        broker,
        Cli {
            data_dir: data_dir.to_owned(),
            port,
            key: None,
        },
    )
}

impl Cli {
    fn command(&self, line: &str) -> Command {
        let mut command = aklight(&line.split(' ').collect::<Vec<_>>());
        command.env("AKLIGHT_DATA_DIR", &self.data_dir);
        command.env("AKLIGHT_BROKERS", format!("127.0.0.1:{}", self.port));
        command.envs(self.key.iter().map(|key| ("AKLIGHT_KEY", key)));
        command
    }

    /// Returns the output of a command that must succeed, with single blanks between the columns.
    #[track_caller]
    fn text(&self, line: &str) -> String {
        let output = self.command(line).output().expect("ran");
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let text = String::from_utf8(output.stdout).expect("text");
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n")
            .collect()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --output=json"))).expect("JSON")
    }

    #[track_caller]
    fn assert_refused(&self, line: &str, reason: &str) {
        let output = self.command(line).output().expect("ran");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && error.contains(reason),
            "{line}: {error}"
        );
    }

    /// Returns the records of a topic, each as in `p4@17 payload`.
    fn fetch(&self, topic: &str) -> Vec<String> {
        let describe = |line: &str| {
            let record: Value = serde_json::from_str(line).expect("JSON");
            let payload = record["payload"].as_str().expect("text");
            format!("p{}@{} {payload}", record["partition"], record["offset"])
        };
        self.text(&format!("fetch {topic} --max=1000 --output=json"))
            .lines()
            .map(describe)
            .collect()
    }

    fn stream_names(&self) -> Vec<String> {
        let streams = self.json("stream list");
        let name = |stream: &Value| stream["name"].as_str().expect("a name").to_owned();
        streams
            .as_array()
            .expect("a list")
            .iter()
            .map(name)
            .collect()
    }

    fn with_new_key(&self, id: &str, permission: &str) -> Self {
        let mut command = self.command(&format!("keys add {id} --permission"));
        let key =
            String::from_utf8(command.arg(permission).output().expect("ran").stdout).expect("text");
        Self {
            data_dir: self.data_dir.clone(),
            port: self.port,
            key: Some(key.trim().to_owned()),
        }
    }

    fn back_up(&self, file: &Path) {
        stdout_of(&[
            "backup",
            path_text(file),
            "--dir",
            path_text(&self.data_dir),
        ]);
    }
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("text")
}

fn files_with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir)
        .expect("listed")
        .map(|entry| entry.expect("listed").path());
    paths
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

#[test]
fn a_stream_is_added_changed_emptied_and_removed() {
    let dir = temp_dir();
    let (_broker, cli) = start_broker(dir.path());
    cli.text("stream add logs logs/# traces/+ --retention=1d --retention-size=2GiB --replicas=1");
    assert_eq!(
        cli.stream_names(),
        [
            "default",
            "audit",
            "state",
            "history",
            "containers",
            "series",
            "log-lines",
            "logs"
        ]
    );

    let listed = cli.text("streams");
    assert!(
        listed.contains("\ndefault # 0-1 delete 7 days 4.0 GiB "),
        "{listed}"
    );
    assert!(
        listed.contains("\nlogs logs/# traces/+ 8 delete 1 day 2.0 GiB "),
        "{listed}"
    );

    let status = cli.text("cluster");
    assert!(status.contains("\npartition 8 logs "), "{status}");

    let changed = cli.json("stream set logs --retention=default --cleanup=compact,delete");
    assert_eq!(
        changed["settings"],
        json!({ "cleanup": "compact,delete", "replicas": 1, "retention_bytes": 2_u64 << 30 })
    );

    let shown = cli.text("stream show logs");
    assert!(
        shown.contains("\nretention 7 days (default)\nretention-size 2.0 GiB\n"),
        "{shown}"
    );
    assert_eq!(
        cli.json("stream set logs --cleanup=default")["settings"]["cleanup"],
        "delete"
    );

    for payload in ["one", "two", "three"] {
        cli.text(&format!("produce logs/web k {payload}"));
    }
    let shortened = cli.json("stream delete-records logs --partition=8 --before=2");
    assert_eq!(shortened["partitions"][0]["start"], 2);
    assert_eq!(
        cli.fetch("logs/web --partition=8 --offset=2"),
        ["p8@2 three"]
    );
    assert_eq!(
        cli.json("stream set logs --partitions=3")["partitions"][2]["id"],
        10
    );
    assert_eq!(cli.json("stream purge logs")["partitions"][0]["start"], 3);

    cli.text("stream remove logs");
    cli.assert_refused("stream show logs", "there is no stream logs");
    wait_until("the disk space is free", || {
        !dir.path().join("partition_8.log").exists()
    });
    assert!(
        cli.text("produce logs/web key four").starts_with("p0@0 "),
        "default has the topic again"
    );
}

#[test]
fn a_refused_change_names_its_cause_and_changes_nothing() {
    let dir = temp_dir();
    let (_broker, cli) = start_broker(dir.path());
    let before = cli.json("stream add web logs/web/+ --partitions=2");
    for (line, reason) in [
        ("add web other", "the stream web exists"),
        (
            "add debug logs/+/debug",
            "overlaps logs/web/+ of the stream web",
        ),
        ("add safe safe --replicas=3", "the number of brokers"),
        (
            "set web --retention=1h --segment-size=1KiB",
            "the segment size must be at least",
        ),
        ("set web --partitions=1", "can only be raised"),
        ("delete-records web --partition=0", "has no partition 0"),
        ("remove audit", "is built in"),
        ("remove web/records", "is not the name of a stream"),
    ] {
        cli.assert_refused(&format!("stream {line}"), reason);
    }

    assert_eq!(
        cli.stream_names(),
        [
            "default",
            "audit",
            "state",
            "history",
            "containers",
            "series",
            "log-lines",
            "web"
        ]
    );
    assert_eq!(
        cli.json("stream show web")["effective"],
        before["effective"]
    );
}

#[test]
fn a_value_that_would_be_rounded_or_ignored_is_a_usage_error() {
    for line in [
        "add a",
        "add a a --retention=500us",
        "add a a --retention=24",
        "add a a --retention-size=0.5",
        "add a a --cleanup=never",
        "set a",
        "set a --partitions=2 --retention=1d",
        "delete-records a --before=7",
    ] {
        let args: Vec<_> = ["stream"].into_iter().chain(line.split(' ')).collect();
        assert_eq!(run(&args).status.code(), Some(2), "{line}");
    }
}

#[test]
fn a_key_manages_only_the_streams_of_its_own_topics() {
    let dir = temp_dir();
    let (_broker, root) = start_broker(dir.path());
    let shop = root.with_new_key("shop", "write shop/#");
    let reader = root.with_new_key("reader", "read shop/#");
    root.text("stream add logs logs/#");
    assert_eq!(shop.json("stream add orders shop/orders")["owner"], "shop");
    assert_eq!(shop.stream_names(), ["default", "orders"]);
    shop.assert_refused("stream add other other/#", "write other/#");
    shop.assert_refused("stream remove logs", "there is no stream logs");
    reader.assert_refused("stream remove orders", "reader may not DELETE");
    shop.assert_refused("stream remove orders", "read shop/orders");
    root.with_new_key("manager", "admin shop/#")
        .text("stream remove orders");
}

#[test]
fn a_compacted_stream_is_backed_up_restored_and_verified() {
    let dir = temp_dir();
    let [old, new, file] = ["old", "new", "backup.tar.gz"].map(|name| dir.path().join(name));
    let (_broker, cli) = start_broker(&old);
    // The deleted stream leaves a gap in the ids of the partitions.
    cli.text("stream add gone gone");
    cli.text("stream add prices prices --cleanup=compact --max-compaction-lag=1ms");
    cli.text("stream remove gone");

    let lines: String = (0..100).map(|n| format!("price {n}\n")).collect();
    for key in ["apples", "pears"] {
        stdout_with_input(cli.command(&format!("produce prices {key} -")), &lines);
    }
    let log = old.join("partition_9.log");
    wait_until("the records are only in the base", || {
        let has_records = |segment: &PathBuf| {
            fs::read(segment).is_ok_and(|bytes| bytes.windows(6).any(|part| part == b"price "))
        };
        !files_with_extension(&log, "log").iter().any(has_records)
    });

    let survivors = ["p9@99 price 99", "p9@199 price 99"];
    assert_eq!(cli.fetch("prices"), survivors);
    fs::write(log.join("unfinished.partial"), "not a part of the base").expect("written");
    cli.back_up(&file);

    stdout_of(&["restore", path_text(&file), "--dir", path_text(&new)]);
    let log = new.join("partition_9.log");
    assert!(new.join("streams.json").exists() && files_with_extension(&log, "partial").is_empty());
    let (broker, restored) = start_broker(&new);
    assert_eq!(restored.fetch("prices"), survivors);
    assert_eq!(
        restored.json("stream show prices")["settings"],
        cli.json("stream show prices")["settings"]
    );
    assert_eq!(
        restored.json("stream add next next")["partitions"][0]["id"],
        10
    );
    assert_eq!(broker.terminate().code(), Some(0));

    let verify = ["debug", "verify", path_text(&new)];
    stdout_of(&verify);
    let base = files_with_extension(&log, "base").pop().expect("a file");
    flip_bit(&base, 10);
    let findings = String::from_utf8(run(&verify).stdout).expect("text");
    assert!(
        findings.contains(&format!("{} is corrupt", base.display())),
        "{findings}"
    );
    assert_eq!(
        run(&["backup", path_text(&file), "--dir", path_text(&new)])
            .status
            .code(),
        Some(3)
    );
    fs::remove_file(&base).expect("removed");
    error_of(&verify);
}

/// A backup with logs of different versions of the table of streams would refuse all records, or would give the records
/// of one stream to the next new one.
#[test]
fn a_backup_is_consistent_while_streams_are_created_and_deleted() {
    let dir = temp_dir();
    let (_broker, cli) = start_broker(&dir.path().join("old"));
    let files = [0, 1, 2].map(|n| dir.path().join(format!("{n}.tar.gz")));
    std::thread::scope(|scope| {
        let backups = scope.spawn(|| files.iter().for_each(|file| cli.back_up(file)));
        while !backups.is_finished() {
            cli.text("stream add brief brief");
            cli.text("produce brief k old");
            cli.text("stream remove brief");
        }
    });

    for file in &files {
        let new = temp_dir();
        stdout_of(&["restore", path_text(file), "--dir", path_text(new.path())]);
        let (_broker, restored) = start_broker(new.path());
        for topic in ["brief", "unclaimed"] {
            // The restored broker may first have to finish creating the stream.
            let mut produce = restored.command(&format!("produce {topic} k new"));
            wait_until("a record is accepted", || {
                produce.output().expect("ran").status.success()
            });
        }

        assert_eq!(
            restored.json("stream add next next")["partitions"][0]["end"],
            0
        );
    }
}
