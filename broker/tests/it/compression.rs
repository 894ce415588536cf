//! Tests that closed segments are compressed automatically. Readers must get the same records as
//! before the compression, even after a restart.

use std::path::Path;

use crate::support::{BrokerProcess, Nc, wait_until};

const FLAGS: [&str; 4] = ["--partitions", "1", "--segment-size", "1048576"];

/// Returns a payload that is about as large as one of the samples that a producer sends each second.
fn payload(n: u64) -> String {
    format!(
        r#"{{"ts":{},"v":{}.{},"unit":"percent","host":"web{}","cores":4}}"#,
        1_790_000_000_000 + n,
        n % 97,
        n % 10,
        n % 5
    )
}

fn produce(nc: &mut Nc, numbers: std::ops::Range<u64>) {
    let lines = numbers.clone().map(|n| {
        format!("PRODUCE|metrics/docker/web{}/cpu|web{}|{}\n", n % 50, n % 50, payload(n))
    });
    nc.send(&lines.collect::<String>());
    for n in numbers {
        assert_eq!(nc.line(), Some(format!("ACK|metrics/docker/web{}/cpu|{n}|0", n % 50)));
    }
}

/// Returns the offset, topic and payload of every record that matches a pattern, in order.
fn records(nc: &mut Nc, pattern: &str) -> Vec<(u64, String, String)> {
    let (mut found, mut next) = (Vec::new(), 0);
    loop {
        let listing = nc.listing(&format!("FETCH|{pattern}|{next}|0|10000|0"));
        let (end, messages) = listing.split_last().expect("an END");
        for message in messages {
            let fields: Vec<&str> = message.splitn(6, '|').collect();
            let offset = fields[2].parse().expect("an offset");
            found.push((offset, fields[1].to_owned(), fields[5].to_owned()));
        }
        let upto = end.rsplit(':').next().and_then(|n| n.parse().ok()).expect(end);
        if upto == next {
            return found;
        }
        next = upto;
    }
}

/// Returns the size of all segments in bytes.
fn bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("partition_0.log")).expect("a log");
    let files = files.map(|file| file.expect("a file"));
    let segments = files.filter(|file| file.path().extension().is_some_and(|e| e == "log"));
    segments.map(|file| file.metadata().map_or(0, |metadata| metadata.len())).sum()
}

#[test]
fn history_takes_less_space_and_reads_as_before_across_kills() {
    const COUNT: u64 = 60_000;
    let dir = tempfile::tempdir().expect("a directory");
    let broker = BrokerProcess::start_with(dir.path(), &FLAGS);
    let mut nc = broker.connect();
    for from in (0..COUNT).step_by(2000) {
        produce(&mut nc, from..from + 2000);
    }
    let stored = records(&mut nc, "#");
    assert_eq!(stored.len() as u64, COUNT);
    for (n, (offset, _, text)) in (0..).zip(&stored) {
        assert_eq!((*offset, text.as_str()), (n, payload(n).as_str()));
    }
    let before = bytes(dir.path());
    assert!(before > 80 * COUNT, "{before}: nothing is compressed while it is written");
    wait_until("segments are compressed", || bytes(dir.path()) * 2 < before);
    let is_web7 = |(_, topic, _): &&(u64, String, String)| topic.ends_with("/web7/cpu");
    let web7_records: Vec<_> = stored.iter().filter(is_web7).cloned().collect();
    assert_eq!(web7_records.len() as u64, COUNT / 50);

    assert_eq!(records(&mut nc, "#"), stored);
    assert_eq!(records(&mut nc, "metrics/docker/web7/cpu"), web7_records);
    broker.kill();
    // Compressed segments can still be read after compression was turned off.
    let flags = [&FLAGS[..], &["--compression", "none"]].concat();
    let broker = BrokerProcess::start_with(dir.path(), &flags);
    let mut nc = broker.connect();
    assert_eq!(records(&mut nc, "#"), stored);
    assert_eq!(records(&mut nc, "+/docker/web7/#"), web7_records);
    produce(&mut nc, COUNT..COUNT + 10);
    broker.terminate();
}
