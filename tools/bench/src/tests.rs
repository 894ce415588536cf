//! Tests the bench with a real broker and few records. Each measurement must end, and must count
//! the records that were sent. A server that sends wrong acknowledgements must cause an error.
//!
//! The tests use the `aklight` program that `cargo test --workspace` builds. The crate of the bench
//! does not depend on that program, so the tests build it if it is missing.

use std::env::var_os;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::thread::spawn;

use anyhow::Result;

use crate::agents::MonitoringAgent;
use crate::plan::{RoundResult, SystemSet, run_row};
use crate::receiver::RecordReceiver;
use crate::record_generator::RecordGenerator;
use crate::rows;
use crate::sender::{RecordSender, SendStats, send_pipelined};
use crate::server::{ServerGroup, ServerTuning};
use crate::sizes::WorkloadSizes;
use crate::systems::aklight::{Aklight, AklightMode};
use crate::systems::listeners::{AklightListener, ListenerProtocol};
use crate::systems::{Durability, LoadShard, ReadSelection, SystemDriver};
use crate::tail_latency::{self, TailConfig};

/// The number of records in each test: several times the limit on unacknowledged records, and few enough for a debug
/// build of the broker.
const RECORDS: u64 = 3_000;

const SIZES: WorkloadSizes = WorkloadSizes {
    topics: 8,
    window: 256,
    ingest_records: RECORDS,
    seconds_max: 30.0,
    stored_records: RECORDS,
    slow_seconds: 0.3,
    agent_seconds: 1.0,
    single_seconds: 0.1,
    waiting_messages: RECORDS,
    sse_clients: 20,
    sse_seconds: 1,
    ..WorkloadSizes::QUICK
};

fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let target = var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        let program = repository.join(target).join("debug/aklight");
        if !program.is_file() {
            let mut cargo = Command::new(env!("CARGO"));
            cargo
                .args(["build", "--package", "aklight"])
                .current_dir(repository);
            assert!(
                cargo.status().expect("cargo starts").success(),
                "aklight does not build"
            );
        }
        program
    })
}

fn aklight(kind: AklightMode) -> Aklight {
    Aklight {
        kind,
        ..Aklight::new(program())
    }
}

/// Runs the benchmark `key` (a row of the report) once against AKLight, and returns the results.
fn run_once(key: &str) -> Vec<RoundResult> {
    let row = rows::all()
        .find(|row| row.key == key)
        .expect("a row of that name");
    let per_record = aklight(AklightMode::PerRecord);
    let cumulative = aklight(AklightMode::Cumulative);
    let agent = MonitoringAgent::Producer(aklight(AklightMode::PerRecord));
    let mqtt = AklightListener::new(program(), ListenerProtocol::Mqtt);
    let kafka = AklightListener::new(program(), ListenerProtocol::Kafka);
    let systems = SystemSet {
        drivers: vec![&per_record, &cumulative, &mqtt, &kafka],
        agents: vec![&agent],
    };
    let mut outcomes = Vec::new();
    run_row(row, &systems, &SIZES, 1, &mut |outcome| {
        outcomes.push(outcome)
    })
    .expect("it runs");
    assert!(!outcomes.is_empty(), "{key} does not measure AKLight");

    for outcome in &outcomes {
        assert_eq!(outcome.error, None, "{key}, {}", outcome.system);
    }
    outcomes
}

fn value(outcome: &RoundResult, name: &str) -> f64 {
    let found = outcome
        .measurements
        .iter()
        .find(|measure| measure.name == name);
    found
        .unwrap_or_else(|| panic!("no {name} of {}", outcome.system))
        .value
}

#[test]
fn sent_records_are_acknowledged_and_read_back() {
    for kind in [AklightMode::PerRecord, AklightMode::Cumulative] {
        let driver = aklight(kind);
        let load = Arc::new(RecordGenerator::new(8, 100).expect("a load"));
        let servers = ServerGroup::start(&driver, Durability::Synced, ServerTuning::Throughput, 1)
            .expect("a broker");
        let publisher = driver.publisher(&load, LoadShard::ALL);
        let sender = RecordSender::connect(servers.address(0), publisher).expect("connected");
        let sent =
            send_pipelined(&mut [sender], RECORDS, 256, f64::INFINITY).expect("acknowledged");
        assert_eq!(sent.records, RECORDS);

        let codec = driver
            .read_codec(&load, ReadSelection::All)
            .expect("a codec");
        let mut receiver = RecordReceiver::connect(servers.address(0), codec).expect("connected");
        receiver.read_to_end(&mut |_, _| {}).expect("read");
        assert_eq!(receiver.records, RECORDS, "{kind:?}");
        assert_eq!(receiver.sum, RECORDS * (RECORDS - 1) / 2, "{kind:?}");
    }
}

#[test]
fn records_are_ingested() {
    for outcome in run_once("ingest-cached") {
        assert!(value(&outcome, "records") > 0.0);
    }
}

#[test]
fn the_read_back_workloads_complete() {
    for row in ["read-all", "read-quarter", "read-topic"] {
        run_once(row);
    }
}

#[test]
fn delivery_latency_is_measured() {
    let live = &run_once("live")[0];
    assert!(value(live, "p50") > 0.0 && value(live, "max") >= value(live, "p99"));
}

#[test]
fn no_acknowledged_record_is_lost_after_sigkill() {
    for row in ["kill-synced", "kill-cached"] {
        for outcome in run_once(row) {
            let value_of = |name| value(&outcome, name);
            assert!(
                value_of("lost") == 0.0,
                "{row}, {}: {} lost",
                outcome.system,
                value_of("lost")
            );

            // The server is killed three times, and at least 750 more records (a quarter of 3,000) are acknowledged
            // before each kill.
            assert!(
                value_of("acknowledged") >= 2_250.0,
                "{}",
                value_of("acknowledged")
            );
            assert!(
                value_of("found") >= value_of("acknowledged")
                    && value_of("sent") >= value_of("found")
            );
        }
    }
}

#[test]
fn a_slow_subscriber_catches_up() {
    let slow = &run_once("slow-reader")[0];
    assert!(
        value(slow, "slow subscriber missed") == 0.0
            && value(slow, "slow subscriber disconnected") == 0.0
    );
    assert!(value(slow, "deliveries") > 0.0);
}

#[test]
fn the_producer_is_measured_as_an_agent() {
    let agent = &run_once("agent")[0];
    assert!(value(agent, "memory, PSS") > 0.1 && value(agent, "CPU") > 0.0);
}

#[test]
fn the_queue_workloads_complete() {
    for (row, name) in [
        ("queue-send", "messages"),
        ("queue-receive", "messages"),
        ("queue-cluster-follower", "acked"),
        ("queue-single", "p50"),
        ("queue-memory-groups", "memory"),
    ] {
        assert!(value(&run_once(row)[0], name) > 0.0, "{row}");
    }
}

#[test]
fn the_sse_workload_completes() {
    assert!(value(&run_once("sse")[0], "latency, p50") > 0.0);
}

#[test]
fn the_sqs_workload_completes() {
    assert!(value(&run_once("sqs")[0], "requests per core") > 0.0);
}

#[test]
fn the_tail_latency_run_receives_every_record() {
    let config = TailConfig {
        seconds: 5,
        rate: Some(2_000),
        durability: Durability::Synced,
        retention_bytes: Some(1 << 30),
        topics: 8,
        payload_bytes: 100,
        window: 256,
    };
    let tail = tail_latency::run(program(), config).expect("the run completes");
    assert_eq!(
        (tail.records, tail.acks.len(), tail.deliveries.len()),
        (10_000, 10_000, 10_000)
    );
    assert!(tail.pause_seconds == 1 && tail.lag > 0 && !tail.seconds.is_empty());
}

/// Starts a fake server that acknowledges each PRODUCE. Request `n`, counted from 0, is acknowledged with the offset
/// `offset(n)`.
fn fake_server(offset: fn(u64) -> u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    spawn(move || {
        let (mut socket, _) = listener.accept().expect("a client connects");
        let lines = BufReader::new(socket.try_clone().expect("a clone")).lines();
        for (index, line) in (0..).zip(lines.map_while(std::io::Result::ok)) {
            let topic = line.split('|').nth(1).expect("a topic");
            if writeln!(socket, "ACK|{topic}|{}|0", offset(index)).is_err() {
                return;
            }
        }
    });
    address
}

fn send_to(server: SocketAddr) -> Result<SendStats> {
    let load = Arc::new(RecordGenerator::new(8, 100)?);
    let publisher = Aklight::new(Path::new("none")).publisher(&load, LoadShard::ALL);
    send_pipelined(
        &mut [RecordSender::connect(server, publisher)?],
        1_000,
        64,
        f64::INFINITY,
    )
}

#[test]
fn one_wrong_offset_is_an_error() {
    let valid = send_to(fake_server(|index| index)).expect("nothing is wrong");
    assert_eq!(valid.records, 1_000);
    let invalid = send_to(fake_server(|index| if index == 700 { 7 } else { index }));
    let message = format!("{:#}", invalid.expect_err("offset 7 is a duplicate"));
    assert!(
        message.contains("offset 7 of partition 0, but 700 was expected"),
        "{message}"
    );
}
