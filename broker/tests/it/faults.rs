//! Tests faults that occur on users' hosts. Each of them gives an error that says what to do,
//! and the broker continues or ends cleanly.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use aklight_testkit::process::RunningProcess;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::support::in_process::InProcessBroker;
use crate::support::tmpfs::Tmpfs;
use crate::support::{
    BrokerProcess, LineClient, command, corrupt, edit_file, get, if_accepted, now_ms, partition_of,
    send_raw, start_broker, wait_until,
};

#[track_caller]
fn assert_start_fails(data_dir: &Path, flags: &[&str], texts: &[&str]) {
    BrokerProcess::spawn(data_dir, flags).expect_failure(texts);
}

#[test]
fn a_second_broker_on_the_same_directory_is_refused() {
    let (dir, broker) = start_broker(&[]);
    let process = format!("process {}", broker.pid());
    assert_start_fails(dir.path(), &[], &["in use by another broker", &process]);
    assert_eq!(broker.connect().request("PING|x"), "PONG|x");
}

#[test]
fn a_port_in_use_is_named_with_its_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    let occupied = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = occupied.local_addr().expect("bound").to_string();
    let texts = ["--listen", "another program has this port"];
    assert_start_fails(dir.path(), &["--listen", &address], &texts);
    assert_start_fails(dir.path(), &["--listen-http", &address], &["--listen-http"]);
}

#[test]
fn a_directory_without_permission_is_named() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "not a directory").expect("written");
    assert_start_fails(&file.join("data"), &[], &["cannot be used as --data-dir"]);

    let locked = dir.path().join("locked");
    fs::create_dir(&locked).expect("made");
    fs::set_permissions(&locked, fs::Permissions::from_mode(0o555)).expect("set");
    if nix::unistd::geteuid().is_root() {
        // Root may write to every directory, so the broker is run as another user.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("set");
        // The program is copied, because it may be in a directory that only root can open, such as one
        // under /root. If this process wrote the copy, a child of another test could inherit the open file, and
        // the copy could not be run (ETXTBSY).
        let command = command(&locked.join("data"), &[]);
        let program = dir.path().join("broker");
        let copied = Command::new("cp")
            .arg(command.get_program())
            .arg(&program)
            .status();
        assert!(copied.expect("cp is installed").success());

        let mut as_nobody = Command::new(program);
        as_nobody.args(command.get_args());
        std::os::unix::process::CommandExt::uid(&mut as_nobody, 65534);
        as_nobody.stderr(Stdio::piped());
        RunningProcess::start(as_nobody).expect_failure(&["this user may write to"]);
    } else {
        assert_start_fails(&locked.join("data"), &[], &["this user may write to"]);
    }
}

#[test]
fn a_directory_of_another_broker_or_another_number_of_partitions_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    BrokerProcess::start_with(dir.path(), &["--partitions", "3"]).terminate();
    assert_start_fails(dir.path(), &["--node-id", "2"], &["belongs to broker 1"]);
    assert_start_fails(
        dir.path(),
        &["--partitions", "2"],
        &["created with 3 partitions"],
    );
    let broker = BrokerProcess::start(dir.path());
    assert_eq!(broker.connect().listing("CLUSTER").len(), 5);
}

#[test]
fn one_connection_too_many_gets_a_retryable_error() {
    let (_dir, broker) = start_broker(&["--max-connections", "3"]);
    let mut accepted: Vec<_> = (0..3).map(|_| broker.connect()).collect();
    for client in &mut accepted {
        assert_eq!(client.request("PING|in"), "PONG|in");
    }
    let mut refused = broker.connect();
    assert!(refused.line().expect("a line").starts_with("ERR|busy|"));
    assert_eq!(refused.line(), None);
    drop(accepted.pop());
    wait_until("a permit becomes free", || if_accepted(broker.connect()));
}

#[test]
fn five_thousand_connections_leave_the_broker_serving() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("known");
    assert!(
        hard >= 6000,
        "this test needs 6,000 file handles, the system allows {hard}"
    );

    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("raised");
    let broker = BrokerProcess::start(dir.path());
    let mut first = broker.connect();
    let mut sockets = Vec::new();
    for _ in 0..50 {
        // If `first` were the connection that has been idle for longest, a slow host would evict it.
        assert_eq!(first.request("PING|1"), "PONG|1");
        let connect =
            |_| std::net::TcpStream::connect(broker.address).expect("accepted or refused");
        sockets.extend((0..100).map(connect));
    }

    // The 5,000 connections deliberately exceed the default limit of 4,096. A surplus client gets an error. On a slow
    // host it may instead evict an earlier one, which has sent nothing and is closed without a message.
    sockets
        .iter()
        .for_each(|socket| socket.set_nonblocking(true).expect("set"));
    wait_until("clients beyond the limit are disconnected", || {
        let rejected = sockets.iter().filter(|socket| {
            let mut text = [0; 9];
            socket
                .peek(&mut text)
                .is_ok_and(|len| len == 0 || &text == b"ERR|busy|")
        });
        rejected.count() > 5000 - 4096
    });
    assert_eq!(first.request("PING|2"), "PONG|2");

    drop(sockets);
    let response = first.request("PRODUCE|t|k|v");
    assert!(response.starts_with("ACK|t|0|"), "{response}");
}

#[test]
fn a_client_that_never_reads_is_disconnected_and_blocks_nobody() {
    let (_dir, broker) = start_broker(&["--slow-client-timeout", "1s"]);
    let mut stalled = broker.connect();
    assert_eq!(stalled.request("SUBSCRIBE|#"), "OK");
    let mut fast = broker.connect();
    let mut producer = broker.connect();
    assert_eq!(fast.request("SUBSCRIBE|#"), "OK");

    let payload = "x".repeat(100_000);
    // The broker notices that the client `stalled` never reads only when the kernel's buffers for that connection are
    // full. The test sends 30 MB of records to fill them.
    for n in 0..300 {
        producer.acked(&format!("PRODUCE|t|k|{payload}"));
        assert!(
            fast.line()
                .expect("pushed")
                .starts_with(&format!("MESSAGE|t|{n}|"))
        );
    }

    broker.wait_for_log("was disconnected: it read nothing");
    let rss = resident_bytes(broker.pid());
    assert!(rss < 200 << 20, "a slow reader costs no memory: {rss}");

    // The disconnected client now reads what was sent to it. The last complete line must be a record or the reason for
    // the disconnection.
    let mut last = String::new();
    while let Ok(Some(line)) = stalled.try_line() {
        last = line;
    }

    assert!(
        last.starts_with("MESSAGE|") || last.starts_with("ERR|busy|cut off"),
        "{last:.40}"
    );
    assert_eq!(fast.request("PING|x"), "PONG|x");
}

#[test]
fn a_client_that_reads_slowly_is_not_disconnected() {
    let (_dir, broker) = start_broker(&["--slow-client-timeout", "4s"]);
    let mut slow = broker.connect();
    let mut producer = broker.connect();
    assert_eq!(slow.request("SUBSCRIBE|t"), "OK");

    let line = format!("PRODUCE|t|k|{}", "x".repeat(50_000));
    std::thread::scope(|scope| {
        scope.spawn(|| (0..200).for_each(|_| producer.acked(&line)));
        for n in 0..200 {
            let line = slow.line().expect("pushed");
            assert!(line.starts_with(&format!("MESSAGE|t|{n}|")), "{line:.100}");
            // These pauses make the client slow. In 4 s it reads less than a third of a send buffer of 4 MiB.
            if n < 32 {
                std::thread::sleep(Duration::from_millis(250));
            }
        }
    });
}

fn resident_bytes(pid: u32) -> u64 {
    let statm = fs::read_to_string(format!("/proc/{pid}/statm")).expect("it runs");
    let pages: u64 = statm
        .split(' ')
        .nth(1)
        .and_then(|p| p.parse().ok())
        .expect("a number");
    pages * 4096
}

/// Returns the path of the only log segment of the partition that the key `k` selects.
fn segment(dir: &Path) -> std::path::PathBuf {
    dir.join(format!(
        "partition_{}.log/00000000000000000000.log",
        partition_of("k")
    ))
}

/// Returns the length of a segment without the preallocated zeros at its end.
fn written_bytes(segment: &[u8]) -> usize {
    segment
        .iter()
        .rposition(|byte| *byte != 0)
        .expect("not empty")
        + 1
}

/// Returns a data directory in which a killed broker has stored `count` records, each in a batch of its own.
fn data_dir_after_kill(count: u32, payload_prefix: &str) -> tempfile::TempDir {
    let (dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    (0..count).for_each(|n| client.acked(&format!("PRODUCE|t|k|{payload_prefix}{n}")));
    broker.kill();
    dir
}

#[test]
fn a_corrupt_batch_is_reported_quarantined_and_skipped() {
    let dir = data_dir_after_kill(100, "payload number ");
    let path = segment(dir.path());
    corrupt(&path, b"payload number 50");
    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    let events = get(broker.http, "/debug/events").1;
    assert!(events.contains(r#""kind":"corruption""#), "{events}");

    let is_quarantined = fs::read_dir(path.parent().expect("a directory"))
        .expect("listed")
        .any(|entry| {
            entry
                .expect("read")
                .file_name()
                .to_string_lossy()
                .contains(".damaged-")
        });
    assert!(is_quarantined, "the corrupt bytes are quarantined");

    let partition = partition_of("k");
    let listing = client.listing(&format!("FETCH|t|0|{partition}|1000|0"));
    assert_eq!(
        listing.last().expect("an END"),
        &format!("END|50|{partition}:50")
    );

    let text = client.refused(
        &format!("FETCH|t|50|{partition}|1000|0"),
        "offset_out_of_range",
    );
    assert!(text.contains("51"), "{text}");
    assert_eq!(
        client
            .listing(&format!("FETCH|t|51|{partition}|1000|0"))
            .len(),
        50
    );
    assert!(
        client
            .request("PRODUCE|t|k|goes on")
            .starts_with("ACK|t|100|")
    );
}

#[test]
fn a_torn_tail_is_truncated_and_acknowledged_records_remain() {
    let dir = data_dir_after_kill(10, "");
    // Simulate an interrupted write by adding an incomplete batch to the log. The broker must discard it when it
    // starts, and keep the ten records before it.
    edit_file(&segment(dir.path()), |bytes| {
        let written = written_bytes(bytes);
        bytes.copy_within(..40, written);
    });

    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    assert_eq!(client.listing("FETCH|t|0").len(), 11);
    assert!(
        client
            .request("PRODUCE|t|k|goes on")
            .starts_with("ACK|t|10|")
    );
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_full_disk_refuses_records_and_accepts_them_again_when_there_is_space() {
    let dir = tempfile::tempdir().expect("a directory");
    let mounted = Tmpfs::mount(dir.path(), "16m");
    let broker = BrokerProcess::start(&dir.path().join("data"));
    let mut client = broker.connect();
    let payload = "x".repeat(100_000);
    let mut acknowledged = 0;
    let refused = loop {
        let response = client.request(&format!("PRODUCE|t|k|{payload}"));
        if response.starts_with("ACK|") {
            acknowledged += 1;
            assert!(acknowledged < 200, "16 MiB are full by now");
            continue;
        }
        break response;
    };
    assert!(
        refused.starts_with("ERR|busy|") && refused.contains("free"),
        "{refused}"
    );

    // The broker still serves reads, registrations of consumers, and PING.
    assert_eq!(
        client.listing("TOPICS|#")[0],
        format!("TOPIC|t|{acknowledged}")
    );
    assert!(client.request("REGISTER_CONSUMER|c|1").starts_with("OK|"));
    assert_eq!(client.request("PING|x"), "PONG|x");

    let (status, reasons) = get(broker.http, "/readyz");
    assert!(
        status == 503 && reasons.contains("disk is full"),
        "{status} {reasons}"
    );

    mounted.resize("64m");
    assert_eq!(get(broker.http, "/readyz").0, 200);
    let response = client.request(&format!("PRODUCE|t|k|{payload}"));
    assert!(
        response.starts_with(&format!("ACK|t|{acknowledged}|")),
        "{response}"
    );

    drop(client);
    broker.kill();
    let broker = BrokerProcess::start(&dir.path().join("data"));
    assert_eq!(
        broker.connect().listing("TOPICS|#")[0],
        format!("TOPIC|t|{}", acknowledged + 1)
    );
    broker.terminate();
}

#[test]
fn a_broker_is_not_ready_while_it_knows_consumers_and_none_of_them_works() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let status_after = |name: &str, state: &str| {
        let record = format!(r#"PRODUCE|consumers/{name}|k|{{"state":"{state}"}}"#);
        LineClient::connect(broker.address).acked(&record);
        get(broker.http, "/readyz").0
    };
    assert_eq!(
        get(broker.http, "/readyz").0,
        200,
        "there has never been a consumer"
    );
    assert_eq!(status_after("a", "ended"), 503);

    let starting = r#"PRODUCE|consumers/b|k|{"state":"working","evaluating":false}"#;
    LineClient::connect(broker.address).acked(starting);
    assert_eq!(get(broker.http, "/readyz").0, 503);
    assert_eq!(status_after("b", "working"), 200);

    broker.set_clock(now_ms() + 60_000);
    let (status, reasons) = get(broker.http, "/readyz");
    assert!(
        status == 503 && reasons.contains("alerting is down"),
        "{status} {reasons}"
    );
    assert_eq!(get(broker.http, "/readyz?exclude=alerting").0, 200);
    assert_eq!(get(broker.http, "/readyz?exclude=writes").0, 400);
    assert_eq!(status_after("a", "forgotten"), 503);
    assert_eq!(status_after("b", "forgotten"), 200);

    broker.shutdown();

    let expecting = BrokerProcess::start_with(dir.path(), &["--expect-consumer"]);
    assert_eq!(get(expecting.http, "/readyz").0, 503);
}

#[test]
fn sigterm_shuts_down_cleanly_while_clients_are_connected() {
    let (_dir, broker) = start_broker(&[]);
    let mut subscriber = broker.connect();
    subscriber.request("SUBSCRIBE|#");
    let mut waiting = broker.connect();
    waiting.send("FETCH|none|0|0|1|60000");

    let mut producer = broker.connect();
    producer.acked("PRODUCE|t|k|v");
    let pushed = subscriber.line().expect("pushed");
    assert!(pushed.starts_with("MESSAGE|t|0|"));

    // This wait fails before the FETCH would end.
    assert_eq!(broker.terminate().code(), Some(0));
    assert_eq!(subscriber.line(), None);
}

#[test]
fn sigterm_does_not_wait_for_a_partial_request() {
    let (_dir, broker) = start_broker(&[]);
    let _half = send_raw(broker.http, "GET /livez HT");
    broker.connect().acked("PRODUCE|t|k|v");
    assert_eq!(broker.terminate().code(), Some(0));
}

/// Waits until a checkpoint of the metadata holds consumer `c`.
fn wait_for_checkpoint_of_consumer(dir: &Path) {
    let checkpoint = dir.join("metadata.log").join("checkpoint");
    wait_until("the consumer is in a checkpoint", || {
        fs::read(&checkpoint).is_ok_and(|bytes| bytes.windows(4).any(|text| text == b"\"c\":"))
    });
}

#[test]
fn corruption_covered_by_a_checkpoint_changes_nothing() {
    let (dir, broker) = start_broker(&["--partitions", "5"]);
    let mut client = broker.connect();
    assert_eq!(
        client.request("REGISTER_CONSUMER|c|1"),
        "OK|0:0,1:0,2:0,3:0,4:0"
    );

    for n in 0..50 {
        client.acked(&format!("PRODUCE|t||{n}"));
    }
    wait_for_checkpoint_of_consumer(dir.path());
    broker.kill();

    let segment = "00000000000000000000.log";
    corrupt(&dir.path().join("metadata.log").join(segment), b"create");
    corrupt(
        &dir.path().join("metadata.log").join(segment),
        b"\"consumer\"",
    );

    // The text `configs` selects the log's first entry, which lists the members of the Raft group. The broker must work
    // despite the corruption, because a checkpoint also holds that list.
    corrupt(
        &dir.path().join("partition_0.log").join(segment),
        b"configs",
    );

    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    assert_eq!(client.listing("CLUSTER").len(), 7);
    assert_eq!(client.listing("TOPICS|t"), ["TOPIC|t|50", "END|1"]);
    assert_eq!(
        client.request("REGISTER_CONSUMER|c|1"),
        "OK|0:0,1:0,2:0,3:0,4:0"
    );
}

#[test]
fn corrupt_metadata_after_the_checkpoint_fails_the_start() {
    let (dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.request("REGISTER_CONSUMER|c|1");
    wait_for_checkpoint_of_consumer(dir.path());
    for n in 0..3 {
        let ack = client.request(&format!("PRODUCE|t|k|{n}"));
        client.send(&ack);
        assert_eq!(client.request("PING|x"), "PONG|x");
    }

    broker.kill();
    let metadata = dir.path().join("metadata.log");
    corrupt(&metadata.join("00000000000000000000.log"), b"acknowledged");
    assert_start_fails(
        dir.path(),
        &[],
        &["the metadata is corrupt", "move that directory away"],
    );

    fs::rename(&metadata, dir.path().join("aside")).expect("set aside");
    let broker = BrokerProcess::start(dir.path());
    assert_eq!(broker.connect().listing("TOPICS|t"), ["TOPIC|t|3", "END|1"]);
}

#[test]
fn a_zeroed_page_loses_only_its_own_records() {
    let dir = data_dir_after_kill(400, "");
    edit_file(&segment(dir.path()), |bytes| bytes[8192..16384].fill(0));
    for _ in 0..2 {
        let broker = BrokerProcess::start(dir.path());
        let mut client = broker.connect();
        let partition = partition_of("k");
        let before = client.listing(&format!("FETCH|t|0|{partition}|1000|0"));
        let lost_from = before.len() - 1;
        let request = format!("FETCH|t|{lost_from}|{partition}|1000|0");
        let text = client.refused(&request, "offset_out_of_range");
        let resume: usize = text
            .rsplit(' ')
            .next()
            .and_then(|n| n.parse().ok())
            .expect(&text);
        let after = client.listing(&format!("FETCH|t|{resume}|{partition}|1000|0"));
        assert!(
            after.len() > 400 - resume,
            "{} records after {resume}",
            after.len()
        );
        assert_eq!(
            after[0].split('|').nth(5),
            Some(resume.to_string().as_str())
        );
        assert!(client.request("PRODUCE|t|k|more").starts_with("ACK|t|40"));
        broker.kill();
    }
}

#[test]
fn a_lost_tail_is_reported_and_its_offsets_are_not_used_again() {
    let dir = data_dir_after_kill(100, "");
    edit_file(&segment(dir.path()), |bytes| {
        bytes.truncate(written_bytes(bytes) / 2)
    });
    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    let partition = partition_of("k");

    // The broker reports the lost records at once, even though no new record has been written yet.
    let text = client.refused(
        &format!("FETCH|t|99|{partition}|1000|0"),
        "offset_out_of_range",
    );
    assert!(text.contains("corrupt") && text.contains("100"), "{text}");
    assert!(
        client
            .request("PRODUCE|t|k|after")
            .starts_with("ACK|t|100|")
    );

    let retained = client
        .listing(&format!("FETCH|t|0|{partition}|1000|0"))
        .len()
        - 1;
    assert!((40..60).contains(&retained), "{retained}");

    client.refused(
        &format!("FETCH|t|{retained}|{partition}|1000|0"),
        "offset_out_of_range",
    );
    assert_eq!(
        client
            .listing(&format!("FETCH|t|100|{partition}|10|0"))
            .len(),
        2
    );
    assert_eq!(broker.terminate().code(), Some(0));
}
