//! Tests that sealed segments are compressed automatically. Readers must get the same records as
//! before the compression, even after a restart.

use std::path::Path;

use aklight_testkit::{FetchedRecord, LONG_TIMEOUT, wait_within};

use crate::support::{BrokerProcess, LineClient, start_broker};

const FLAGS: [&str; 4] = ["--partitions", "1", "--segment-size", "1048576"];

/// Returns a payload that is about as large as one of the samples that a producer sends each second.
fn payload(n: u64) -> String {
    let ts = 1_790_000_000_000 + n;
    let whole = n % 97;
    let tenths = n % 10;
    let host = n % 5;
    format!(r#"{{"ts":{ts},"v":{whole}.{tenths},"unit":"percent","host":"web{host}","cores":4}}"#)
}

fn produce(client: &mut LineClient, numbers: std::ops::Range<u64>) {
    let lines = numbers.clone().map(|n| {
        format!(
            "PRODUCE|metrics/servers/web{}/cpu|web{}|{}\n",
            n % 50,
            n % 50,
            payload(n)
        )
    });
    client.send(&lines.collect::<String>());
    for n in numbers {
        assert_eq!(
            client.line(),
            Some(format!("ACK|metrics/servers/web{}/cpu|{n}|0", n % 50))
        );
    }
}

fn records(client: &mut LineClient, pattern: &str) -> Vec<FetchedRecord> {
    client.fetch_all(pattern, 0, 0, 10_000)
}

/// Returns the size of all segments in bytes.
fn bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("partition_0.log")).expect("a log");
    let files = files.map(|file| file.expect("a file"));
    let segments = files.filter(|file| file.path().extension().is_some_and(|e| e == "log"));
    segments
        .map(|file| file.metadata().map_or(0, |metadata| metadata.len()))
        .sum()
}

#[test]
fn history_takes_less_space_and_reads_as_before_across_kills() {
    const COUNT: u64 = 60_000;

    // Compression is off at first, because on a slow host it would begin before the records are measured.
    let uncompressed = [&FLAGS[..], &["--compression", "none"]].concat();
    let (dir, broker) = start_broker(&uncompressed);
    let mut client = broker.connect();
    for from in (0..COUNT).step_by(2000) {
        produce(&mut client, from..from + 2000);
    }

    let stored = records(&mut client, "#");
    assert_eq!(stored.len() as u64, COUNT);
    for (n, record) in (0..).zip(&stored) {
        assert_eq!((record.offset, &record.payload), (n, &payload(n)));
    }

    let before = bytes(dir.path());
    assert!(before > 80 * COUNT, "{before}: nothing is compressed yet");
    broker.kill();
    let broker = BrokerProcess::start_with(dir.path(), &FLAGS);
    let mut client = broker.connect();
    wait_within(LONG_TIMEOUT, "segments are compressed", || {
        bytes(dir.path()) * 2 < before
    });

    let is_web7 = |record: &&FetchedRecord| record.topic.ends_with("/web7/cpu");
    let web7_records: Vec<_> = stored.iter().filter(is_web7).cloned().collect();
    assert_eq!(web7_records.len() as u64, COUNT / 50);

    assert_eq!(records(&mut client, "#"), stored);
    assert_eq!(
        records(&mut client, "metrics/servers/web7/cpu"),
        web7_records
    );

    broker.kill();
    // Compressed segments can still be read after compression was turned off.
    let broker = BrokerProcess::start_with(dir.path(), &uncompressed);
    let mut client = broker.connect();
    assert_eq!(records(&mut client, "#"), stored);
    assert_eq!(records(&mut client, "+/servers/web7/#"), web7_records);
    produce(&mut client, COUNT..COUNT + 10);
    broker.terminate();
}
