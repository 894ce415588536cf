//! Tests of the delivery to a broker: which records arrive, and that each of them arrives once.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use aklight_producer::record::OutgoingRecord;
use aklight_producer::spool::Spool;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::Signal;
use nix::sys::time::TimeValLike;

use crate::support::{FakeBroker, ProducerProcess, StoredRecord, dir_and_broker, wait_until};

const METRICS: [&str; 4] = ["cpu", "memory", "disk", "network"];

/// The interval at which the producers in these tests measure.
const INTERVAL_MS: u64 = 200;

/// If the time between two consecutive samples reaches this limit, the tests assume that samples
/// were lost. The limit corresponds to three missing samples in a row. A smaller gap can occur
/// when a busy host wakes the collector late.
const GAP_MS: u64 = 4 * INTERVAL_MS;

fn now_ms() -> u64 {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .expect("after 1970");
    u64::try_from(now.as_millis()).expect("before the year 500000")
}

fn wait_for_each(broker: &FakeBroker, count: usize) {
    for metric in METRICS {
        wait_until(metric, || broker.records_of(metric).len() >= count);
    }
}

/// Waits until the broker has, for each metric, a sample that was measured after `ts`.
fn wait_for_after(broker: &FakeBroker, ts: u64) {
    for metric in METRICS {
        wait_until(metric, || {
            broker
                .records_of(metric)
                .pop()
                .filter(|last| last.ts() > ts)
        });
    }
}

/// Returns the number of samples of a metric in the spool.
fn count_spooled(dir: &Path, metric: &str) -> usize {
    // In a segment, the length of the key follows the topic. Its first byte is 0.
    let topic = format!("metrics/docker/p1/{metric}\0");
    let files = std::fs::read_dir(dir).expect("listed").flatten();
    let segments = files.filter_map(|file| std::fs::read(file.path()).ok());
    segments
        .map(|bytes| String::from_utf8_lossy(&bytes).matches(&topic).count())
        .sum()
}

/// Waits until the spool has gained `count` samples of each metric.
fn wait_for_spooled(dir: &Path, count: usize) {
    let spooled = |metric: &str| count_spooled(dir, metric);

    for (metric, before) in METRICS.into_iter().zip(METRICS.map(spooled)) {
        wait_until("samples are spooled", || spooled(metric) >= before + count);
    }
}

/// Checks the records of producer processes that ran one after the other. `processes` is the
/// number of these processes. Every sample must have arrived exactly once, and the sequence
/// numbers of each process must have no gaps.
fn check_exactly_once(records: &[StoredRecord], processes: usize) {
    let mut sequences = BTreeMap::<&str, Vec<u64>>::new();
    for record in records {
        sequences
            .entry(&record.producer)
            .or_default()
            .push(record.sequence);
    }

    assert_eq!(
        sequences.len(),
        processes,
        "each process has its own producer id"
    );

    for sequences in sequences.values_mut() {
        sequences.sort_unstable();
        let is_consecutive = sequences.windows(2).all(|pair| pair[1] == pair[0] + 1);
        assert!(is_consecutive, "a sequence is missing: {sequences:?}");
    }

    let samples = || {
        records
            .iter()
            .filter(|record| record.topic.starts_with("metrics/"))
    };
    let measured: HashSet<_> = samples().map(|r| (r.topic.clone(), r.ts())).collect();
    assert_eq!(
        measured.len(),
        samples().count(),
        "a sample has two sequence numbers"
    );
}

/// Checks that the samples of each metric are in time order, and that there is no gap between the
/// first sample and the time `until`.
fn check_no_gap(broker: &FakeBroker, until: u64) {
    for metric in METRICS {
        let times: Vec<u64> = broker
            .records_of(metric)
            .iter()
            .map(StoredRecord::ts)
            .collect();
        for pair in times.windows(2).take_while(|pair| pair[0] < until) {
            assert!(
                pair[0] < pair[1],
                "{metric}: {} before {}",
                pair[0],
                pair[1]
            );
            assert!(
                pair[1] - pair[0] < GAP_MS,
                "{metric}: gap of {} ms",
                pair[1] - pair[0]
            );
        }

        let last = times
            .iter()
            .filter(|ts| **ts <= until)
            .max()
            .copied()
            .unwrap_or(0);
        assert!(
            until - last < GAP_MS,
            "{metric}: nothing in the last {} ms",
            until - last
        );
    }
}

#[test]
fn samples_of_all_metrics_arrive_with_their_fields() {
    let (dir, broker) = dir_and_broker();
    let started = now_ms();
    let _producer = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_each(&broker, 5);
    let fields: [(&str, &str, &[&str]); 4] = [
        (
            "cpu",
            "percent",
            &["cpus", "limit_cpus", "limit_percent", "usage_us"],
        ),
        ("memory", "percent", &["bytes", "limit_bytes", "rss_bytes"]),
        (
            "disk",
            "bytes/s",
            &[
                "read_bytes_s",
                "written_bytes_s",
                "read_bytes",
                "written_bytes",
                "fs_used_percent",
            ],
        ),
        (
            "network",
            "bytes/s",
            &[
                "rx_bytes_s",
                "tx_bytes_s",
                "rx_bytes",
                "tx_bytes",
                "rx_errors",
                "rx_dropped",
            ],
        ),
    ];
    for (metric, unit, names) in fields {
        for record in broker.records_of(metric) {
            assert_eq!(record.topic, format!("metrics/docker/p1/{metric}"));
            assert_eq!(record.key, b"p1");
            assert_eq!(record.sample["unit"], unit);
            assert!((started..=now_ms()).contains(&record.ts()), "{record:?}");

            let value = record.sample["value"].as_f64().expect("a number");
            assert!(value >= 0.0, "{record:?}");
            for name in names {
                assert!(
                    record.sample[name].as_f64().is_some_and(|n| n >= 0.0),
                    "{name}: {record:?}"
                );
            }
        }
    }

    let cpus = std::thread::available_parallelism()
        .expect("processors")
        .get();
    let cpu = broker.records_of("cpu").pop().expect("a sample").sample;
    assert!(
        cpu["cpus"].as_u64().is_some_and(|n| n >= cpus as u64),
        "{cpu}"
    );

    let memory = broker.records_of("memory").pop().expect("a sample").sample;
    let share =
        memory["bytes"].as_f64().expect("bytes") / memory["limit_bytes"].as_f64().expect("limit");
    assert!(
        (share * 100.0 - memory["value"].as_f64().expect("percent")).abs() < 0.01,
        "{memory}"
    );
    check_exactly_once(&broker.records(), 1);
}

#[test]
fn self_usage_is_sent_too() {
    let (dir, broker) = dir_and_broker();
    let mut producer = ProducerProcess::start(&broker.name(), dir.path());
    wait_until("a cost sample", || broker.records_of("cost").pop());
    producer.signal(Signal::SIGTERM);
    producer.wait();

    let cost = broker
        .records_of("cost")
        .pop()
        .expect("a cost sample")
        .sample;
    assert_eq!(cost["unit"], "percent");
    assert!(
        cost["value"].as_f64().is_some_and(|value| value < 100.0),
        "{cost}"
    );
    assert!(
        cost["bytes"].as_u64().is_some_and(|bytes| bytes > 1 << 20),
        "{cost}"
    );
    assert_eq!(
        (&cost["containers"], &cost["dropped"]),
        (&0.into(), &0.into())
    );
}

#[test]
fn a_busy_cpu_is_measured() {
    let (dir, broker) = dir_and_broker();
    let _producer = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_each(&broker, 1);

    // The test counts CPU time, because a busy host gives this thread only a part of a processor.
    let used_ms = || {
        let usage = getrusage(UsageWho::RUSAGE_THREAD).expect("known");
        (usage.user_time() + usage.system_time()).num_milliseconds()
    };
    let before_ms = used_ms();
    while used_ms() < before_ms + 500 {
        std::hint::spin_loop();
    }

    wait_for_after(&broker, now_ms());

    let mut measured_ms = 0.0;
    for pair in broker.records_of("cpu").windows(2) {
        let percent = pair[1].sample["value"].as_f64().expect("a number");
        measured_ms += percent / 100.0 * (pair[1].ts() - pair[0].ts()) as f64;
    }

    assert!(
        measured_ms > 250.0,
        "500 ms of CPU time were used, {measured_ms} were measured"
    );
}

#[test]
fn every_sample_of_an_outage_arrives_once_in_order_and_late() {
    let (dir, broker) = dir_and_broker();
    let producer = ProducerProcess::start(&broker.name(), dir.path());
    // Samples that were measured before the first connection are late too.
    wait_for_each(&broker, 1);
    let connected = now_ms();
    wait_for_after(&broker, connected + 2 * INTERVAL_MS);
    assert!(
        broker
            .records()
            .iter()
            .all(|record| record.ts() <= connected || !record.is_late())
    );

    broker.stop();
    let gap_from = now_ms();
    wait_for_spooled(dir.path(), 20);
    let gap_until = now_ms();
    broker.restart();

    let caught_up = wait_until("a sample that is not late", || {
        broker
            .records_of("cpu")
            .pop()
            .filter(|last| last.ts() > gap_until && !last.is_late())
    })
    .ts();
    wait_for_after(&broker, caught_up + 5 * INTERVAL_MS);
    check_exactly_once(&broker.records(), 1);
    check_no_gap(&broker, caught_up + 5 * INTERVAL_MS);

    // The first samples after the broker stopped are not checked. They may have been sent before the producer noticed
    // that the connection was lost, and are then not marked as late.
    let gap = gap_from + INTERVAL_MS..gap_until;
    let outage_records: Vec<_> = broker
        .records()
        .into_iter()
        .filter(|r| gap.contains(&r.ts()))
        .collect();
    assert!(
        outage_records.len() > 60,
        "{} samples",
        outage_records.len()
    );
    assert!(outage_records.iter().all(StoredRecord::is_late));

    let after: Vec<_> = broker
        .records()
        .into_iter()
        .filter(|r| r.ts() > caught_up)
        .collect();
    assert!(
        after.iter().all(|record| !record.is_late()),
        "no longer late"
    );

    for line in [
        "connected to",
        "no broker is",
        "connected again to",
        "late samples to send",
    ] {
        assert_eq!(producer.wait_and_count_in_log(line), 1, "{line}");
    }

    // The producer deletes its spool only after the acknowledgements have arrived.
    wait_until("the spool is deleted", || {
        let mut files = std::fs::read_dir(dir.path()).expect("listed").flatten();
        files.all(|file| file.file_name() != "spool" && file.path().extension().is_none())
    });
}

#[test]
fn a_producer_killed_in_an_outage_loses_nothing_it_had_spooled() {
    let (dir, broker) = dir_and_broker();
    broker.stop();
    let mut first = ProducerProcess::start(&broker.name(), dir.path());
    first.collectors();
    wait_for_spooled(dir.path(), 8);

    let killed = now_ms();
    first.kill();
    let mut second = ProducerProcess::start(&broker.name(), dir.path());
    let restarted = now_ms();
    second.collectors();
    wait_for_spooled(dir.path(), 8);
    second.signal(Signal::SIGTERM);
    assert_eq!(second.wait().code(), Some(0));

    let _third = ProducerProcess::start(&broker.name(), dir.path());
    let third_from = now_ms();
    broker.restart();
    wait_for_after(&broker, third_from + 2000);
    check_exactly_once(&broker.records(), 3);
    check_no_gap(&broker, killed);

    for metric in METRICS {
        let records = broker.records_of(metric);
        assert!(
            records.iter().filter(|r| r.ts() < killed).count() >= 7,
            "{metric}: {records:?}"
        );

        let second = records
            .iter()
            .filter(|r| (restarted..third_from).contains(&r.ts()))
            .count();
        assert!(second >= 7, "{metric}: {second}");
        assert!(
            records
                .iter()
                .filter(|r| r.ts() < third_from)
                .all(StoredRecord::is_late)
        );
        assert!(records.is_sorted_by_key(StoredRecord::ts), "{metric}");
    }
    assert_eq!(broker.lock().below_window, 0);
}

/// A file system in an image, which is unmounted when this is dropped.
struct LoopMount(tempfile::TempDir);

impl LoopMount {
    /// The file system does not commit its journal by itself while a test runs.
    fn new(image: &Path) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let status = Command::new("mount")
            .args(["-o", "loop,commit=3600"])
            .args([image, directory.path()])
            .status();
        assert!(status.expect("started").success());
        Self(directory)
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.0.path())
            .status();
    }
}

#[test]
#[ignore = "needs root and a loop device"]
fn the_spool_survives_a_power_loss() {
    let (dir, broker) = dir_and_broker();
    broker.stop();
    let image = dir.path().join("image");
    let status = Command::new("mkfs.ext4")
        .arg("-q")
        .arg(&image)
        .arg("16M")
        .status();
    assert!(status.expect("started").success());
    let disk = LoopMount::new(&image);
    let producer = ProducerProcess::start(&broker.name(), disk.0.path());
    producer.collectors();
    wait_for_spooled(disk.0.path(), 8);

    // The image has only what was written to the device. The producer is paused, so that the copy is consistent.
    let copy = dir.path().join("copy");
    wait_until("the samples are on the device", || {
        producer.signal(Signal::SIGSTOP);
        std::fs::copy(&image, &copy).expect("copied");
        producer.signal(Signal::SIGCONT);
        count_spooled(LoopMount::new(&copy).0.path(), "cpu") >= 8
    });
}

#[test]
fn lost_acks_cause_no_duplicates_across_a_restart() {
    let (dir, broker) = dir_and_broker();
    let mut first = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_each(&broker, 2);
    broker.lock().stop_acking_after = Some(0);
    let acknowledged = broker.records().len();
    wait_until("unacknowledged samples", || {
        broker.records().len() >= acknowledged + 16
    });
    broker.stop();
    wait_until("the disconnect", || {
        first.log().contains("no broker is available")
    });
    wait_for_spooled(dir.path(), 5);

    let killed = now_ms();
    first.kill();
    broker.restart();
    let _second = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_after(&broker, killed + 2000);

    let duplicates = broker.lock().duplicates;
    assert!(
        duplicates >= 16,
        "unacknowledged records are sent again: {duplicates}"
    );

    check_exactly_once(&broker.records(), 2);
    check_no_gap(&broker, killed);
    assert_eq!(broker.lock().below_window, 0);
}

#[test]
fn the_last_samples_are_sent_or_spooled_at_shutdown() {
    let (dir, broker) = dir_and_broker();
    let mut first = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_each(&broker, 2);
    broker.lock().stop_acking_after = Some(0);
    let acknowledged = broker.records().len();
    wait_until("unacknowledged samples", || {
        broker.records().len() >= acknowledged + 8
    });
    first.signal(Signal::SIGTERM);
    assert_eq!(first.wait().code(), Some(0));

    let ended = broker
        .records()
        .iter()
        .map(StoredRecord::ts)
        .max()
        .expect("samples");
    broker.stop();
    broker.restart();

    let _second = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_after(&broker, ended + 1000);
    let duplicates = broker.lock().duplicates;
    assert!(duplicates >= 8, "{duplicates}");
    check_exactly_once(&broker.records(), 2);
}

#[test]
fn without_a_spool_a_short_outage_is_buffered_in_memory() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    std::fs::write(&file, "").expect("written");
    let broker = FakeBroker::start_ordered();
    let producer = ProducerProcess::start(&broker.name(), &file.join("spool"));
    wait_for_each(&broker, 2);
    assert_eq!(
        producer.wait_and_count_in_log("specify a writable directory"),
        1
    );

    broker.stop();
    let gap_from = now_ms();
    wait_until("the end of the gap", || now_ms() >= gap_from + 1000);
    let gap_until = now_ms();
    broker.restart();
    wait_for_after(&broker, gap_until + 1000);
    check_exactly_once(&broker.records(), 1);
    check_no_gap(&broker, gap_until);
}

#[test]
fn a_long_backlog_is_sent_once_in_order_despite_crashes() {
    const SPOOLED: usize = 20_000;

    let dir = tempfile::tempdir().expect("a directory");
    write_spool(dir.path(), SPOOLED);
    let broker = FakeBroker::start_ordered();
    for limit in [5_000, 12_000] {
        broker.lock().stop_acking_after = Some(limit);
        let mut producer = ProducerProcess::start(&broker.name(), dir.path());
        wait_until("a part of the backlog", || {
            broker.lock().partitions[0].len() > limit
        });
        producer.kill();
        broker.stop();
        broker.restart();
    }

    let _producer = ProducerProcess::start(&broker.name(), dir.path());
    let started = now_ms();
    wait_for_after(&broker, started);
    assert!(
        broker.lock().duplicates > 0,
        "unacknowledged records are sent again"
    );
    assert_eq!(broker.lock().below_window, 0);
    check_spooled(&broker, SPOOLED);
}

/// Fills a spool directory with records of the producer id `p1`.
fn write_spool(dir: &Path, records: usize) {
    let mut spool = Spool::open(dir, 64 << 20).expect("a spool");
    for n in 1..=records as u64 {
        let record = OutgoingRecord {
            producer_id: "p1".into(),
            sequence: n,
            topic: "metrics/docker/p1/cpu".to_owned(),
            key: "p1".to_owned(),
            payload: format!("{{\"ts\":{n},\"value\":1,\"unit\":\"percent\",\"late\":true}}")
                .into_bytes(),
        };
        spool.append(&record).expect("written");
    }
}

/// Checks that the records that [`write_spool`] wrote have arrived, once and in order.
fn check_spooled(broker: &FakeBroker, records: usize) {
    let cpu = broker.records_of("cpu");
    let spooled: Vec<u64> = cpu
        .iter()
        .map(StoredRecord::ts)
        .take_while(|ts| *ts <= 20_000)
        .collect();
    assert_eq!(spooled, (1..=records as u64).collect::<Vec<_>>());
}

#[test]
fn a_spool_of_another_version_is_refused_and_left_unchanged() {
    let containers = r#"{"aaaa":{"name":"web","started_ms":1,"on_purpose":true}}"#;
    for (name, content) in [
        ("00000000000000000001.spool", "AKSPOOL1"),
        ("containers", containers),
    ] {
        let (dir, broker) = dir_and_broker();
        let path = dir.path().join(name);
        std::fs::write(&path, content).expect("written");

        let mut producer = ProducerProcess::start(&broker.name(), dir.path());

        assert_eq!(producer.wait().code(), Some(1));
        let error = format!("{name} was written by another version");
        wait_until(&error, || producer.log().contains(&error));
        assert_eq!(std::fs::read_to_string(&path).expect("read"), content);
    }
}

#[test]
fn producers_with_the_same_name_lose_no_records() {
    let (dir, broker) = dir_and_broker();
    let first = ProducerProcess::start(&broker.name(), &dir.path().join("1"));
    wait_for_each(&broker, 2);
    let second = ProducerProcess::start(&broker.name(), &dir.path().join("2"));
    let started = now_ms();
    wait_until("both", || {
        let after = broker
            .records_of("cpu")
            .into_iter()
            .filter(|record| record.ts() > started);
        after
            .map(|record| record.producer)
            .collect::<HashSet<_>>()
            .len()
            == 2
    });
    wait_for_after(&broker, started + 1000);
    assert_eq!(broker.lock().below_window, 0);
    assert_eq!(broker.lock().duplicates, 0);
    drop((first, second));
    check_exactly_once(&broker.records(), 2);
}

#[test]
fn a_cloned_spool_is_stored_once_and_both_hosts_continue() {
    const SPOOLED: usize = 5_000;

    let (dir, broker) = dir_and_broker();
    let producers: Vec<_> = ["1", "2"]
        .into_iter()
        .map(|name| {
            let dir = dir.path().join(name);
            std::fs::create_dir(&dir).expect("made");
            write_spool(&dir, SPOOLED);
            ProducerProcess::start(&broker.name(), &dir)
        })
        .collect();

    wait_until("both", || {
        let names: HashSet<_> = broker.records().into_iter().map(|r| r.producer).collect();
        names.len() == 3
    });
    wait_until("both copies are sent", || {
        broker.lock().duplicates >= SPOOLED
    });
    assert_eq!(broker.lock().duplicates, SPOOLED);
    assert_eq!(broker.lock().below_window, 0);
    check_spooled(&broker, SPOOLED);
    drop(producers);
}

#[test]
fn records_rejected_for_a_duplicate_id_are_resent_under_a_new_one() {
    const SPOOLED: usize = 5_000;

    let dir = tempfile::tempdir().expect("a directory");
    write_spool(dir.path(), SPOOLED);
    let broker = FakeBroker::start_ordered();
    broker.lock().highest.insert("p1".to_owned(), u64::MAX);
    let producer = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_after(&broker, now_ms());
    assert!(
        broker.lock().below_window > 0,
        "the broker rejected some records"
    );
    assert_eq!(
        producer.wait_and_count_in_log("producer id 'p1' is used by another producer"),
        1
    );
    check_spooled(&broker, SPOOLED);
    check_exactly_once(&broker.records(), 2);
}
