//! Streams on a small disk: what is deleted, what is refused, and that the broker can always free space.

use aklight_testkit::{LONG_TIMEOUT, wait_within};
use serde_json::{Value, json};

use super::{KEYS, SMALL_SEGMENTS, create, large_record, offsets, partition_files, request};
use crate::support::tmpfs::Tmpfs;
use crate::support::{BrokerProcess, LineClient, get, wait_until};

/// Sends a record until it is refused. Returns how often it was stored, and the refusal.
fn fill(client: &mut LineClient, command: &str) -> (u64, String) {
    let mut replies = (0..1000).map(|stored| (stored, client.request(command)));
    replies
        .find(|(_, reply)| !reply.starts_with("ACK|"))
        .expect("the disk is smaller")
}

/// Repeats a command while it is answered with `busy`.
#[track_caller]
fn wait_for_ack(client: &mut LineClient, command: &str) {
    let reply = wait_until("there is space for the record", || {
        Some(client.request(command)).filter(|reply| !reply.starts_with("ERR|busy|"))
    });
    assert!(reply.starts_with("ACK|"), "{reply}");
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn retained_and_unfinished_messages_do_not_keep_a_full_disk_full() {
    let dir = tempfile::tempdir().expect("a directory");
    let mounted = Tmpfs::mount(dir.path(), "48m");
    let data = dir.path().join("data");
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    let mut client = broker.connect();
    for key in KEYS {
        client.acked(&format!("PRODUCE_WITH|aklight.retain=|lamp/{key}|{key}|on"));
    }

    client.acked("PRODUCE|$queue/jobs||unfinished");
    for key in KEYS {
        (0..160).for_each(|_| client.acked(&large_record("logs", key)));
    }
    mounted.leave_free(1 << 20);
    for key in KEYS {
        let (_, refusal) = fill(&mut client, &large_record("logs", key));
        assert!(
            refusal.starts_with("ERR|busy|") && refusal.contains("free"),
            "{refusal}"
        );
    }

    assert_eq!(get(broker.http, "/readyz").0, 503);

    // A running broker waits five minutes for the space to come back. A starting one knows that the disk has shrunk.
    broker.kill();
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    wait_until("both partitions start after these messages", || {
        offsets(broker.http, "default")
            .iter()
            .all(|offsets| offsets.start > 2)
    });
    wait_until("the broker is ready", || {
        get(broker.http, "/readyz").0 == 200
    });

    let mut client = broker.connect();
    KEYS.iter()
        .for_each(|key| wait_for_ack(&mut client, &large_record("logs", key)));
    let retained = [
        "MESSAGE|lamp/a|0|0|a|on",
        "MESSAGE|lamp/d|0|1|d|on",
        "END|2",
    ];
    assert_eq!(client.listing("LAST|lamp/#"), retained);
    assert_eq!(
        client.listing("RECEIVE|jobs|10"),
        ["TASK|jobs|1.1|1||unfinished", "END|1"]
    );
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn logs_are_deleted_before_other_records_even_if_they_take_less_space() {
    let dir = tempfile::tempdir().expect("a directory");
    let _mounted = Tmpfs::mount(dir.path(), "48m");
    let broker = BrokerProcess::start_with(&dir.path().join("data"), &SMALL_SEGMENTS);
    wait_until("the stream of logs exists", || {
        get(broker.http, "/streams/log-lines").0 == 200
    });
    let mut client = broker.connect();
    for key in KEYS {
        (0..120).for_each(|_| client.acked(&large_record("orders", key)));
    }

    wait_within(LONG_TIMEOUT, "the oldest lines are deleted", || {
        wait_for_ack(
            &mut client,
            &large_record("$logs/docker/nas/web/stdout", "a"),
        );
        offsets(broker.http, "log-lines")[0].start > 0
    });
    let others = offsets(broker.http, "default");
    assert!(others.iter().all(|offsets| offsets.start == 0));
    assert!(offsets(broker.http, "log-lines")[0].end < 240);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn retained_messages_have_a_quota_that_clearing_frees() {
    let dir = tempfile::tempdir().expect("a directory");
    let _mounted = Tmpfs::mount(dir.path(), "32m");
    let data = dir.path().join("data");
    let picture = "x".repeat(500_000);
    let retain =
        |n: u32, payload: &str| format!("PRODUCE_WITH|aklight.retain=|cam/{n}|k|{payload}");
    let broker = BrokerProcess::start(&data);
    let mut client = broker.connect();

    // The quota is a tenth of four fifths of the disk, which is 2.7 MB.
    (0..5).for_each(|n| client.acked(&retain(n, &picture)));
    assert!(
        client
            .refused(&retain(5, &picture), "forbidden")
            .contains("quota")
    );

    client.acked(&format!("PRODUCE|cam/5|k|{picture}"));
    broker.kill();

    let broker = BrokerProcess::start(&data);
    let mut client = broker.connect();
    client.refused(&retain(5, &picture), "forbidden");
    client.acked(&retain(0, &picture));
    client.acked(&retain(1, ""));
    client.acked(&retain(5, &picture));
    client.refused(&retain(6, &picture), "forbidden");
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_stream_without_limits_refuses_records_until_another_is_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    let _mounted = Tmpfs::mount(dir.path(), "32m");
    let data = dir.path().join("data");
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    for name in ["archive", "ledger"] {
        create(broker.http, name, 1, json!({"retention_ms": 0}));
    }

    let mut client = broker.connect();
    (0..100).for_each(|_| client.acked(&large_record("archive/a", "")));
    // Quotas are set when the broker starts and then once a second, in which a test can fill a disk of this size.
    broker.kill();
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    let http = broker.http;
    let mut client = broker.connect();
    let entry = large_record("ledger/a", "");
    let (stored, refusal) = fill(&mut client, &entry);
    assert!(
        refusal.starts_with("ERR|busy|") && refusal.contains("never deletes"),
        "{refusal}"
    );

    // Both streams together may take nine tenths of four fifths of the disk, which is 24 MB.
    assert!((130..150).contains(&stored), "{stored}");

    // These records exceed the rest of the disk, so `default` has to delete its own.
    (0..100).for_each(|_| wait_for_ack(&mut client, &large_record("logs", "a")));
    assert!(offsets(http, "default")[0].start > 0);
    wait_for_ack(&mut client, r#"PRODUCE|alerts/disk||{"state":"firing"}"#);
    client.refused(&entry, "busy");
    assert_eq!(
        ["archive", "ledger"].map(|name| offsets(http, name).remove(0)),
        [0..100, 0..stored]
    );

    request(http, "DELETE /streams/archive", Value::Null);
    (0..20).for_each(|_| wait_for_ack(&mut client, &entry));
    assert_eq!(offsets(http, "ledger").remove(0), 0..stored + 20);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_full_compacted_stream_leaves_others_their_share_and_shrinks_by_tombstones() {
    let dir = tempfile::tempdir().expect("a directory");
    let _mounted = Tmpfs::mount(dir.path(), "32m");
    let data = dir.path().join("data");
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    create(broker.http, "ledger", 1, json!({"retention_ms": 0}));

    let table = create(broker.http, "table", 1, json!({"cleanup": "compact"}))[0];
    broker.kill();
    let broker = BrokerProcess::start_with(&data, &SMALL_SEGMENTS);
    let mut client = broker.connect();

    // Compaction also compresses, which must not free the space.
    let value: String = (0..100_000)
        .map(|_| rand::random_range('0'..='Z'))
        .collect();
    let entry = |key: u64| format!("PRODUCE|table/a|{key}|{value}");
    let fill_from = |client: &mut LineClient, first: u64| {
        (first..)
            .find(|key| !client.request(&entry(*key)).starts_with("ACK|"))
            .expect("full")
    };
    let keys = fill_from(&mut client, 0);

    // Each stream is guaranteed a quarter of four fifths of the disk, which is 6.7 MB.
    (0..50).for_each(|_| wait_for_ack(&mut client, &large_record("ledger/a", "")));

    wait_within(LONG_TIMEOUT, "the records are in the base", || {
        partition_files(&data, table)
            .iter()
            .any(|(path, _)| path.extension() == Some("base".as_ref()))
    });

    let keys = fill_from(&mut client, keys);
    (0..keys).for_each(|key| client.acked(&format!("PRODUCE_WITH||table/a|{key}|\\0")));
    // Without the lack of space, so few new bytes would wait an hour for their compaction.
    for key in keys..keys + 50 {
        wait_within(LONG_TIMEOUT, "there is space", || {
            client.request(&entry(key)).starts_with("ACK|")
        });
    }
}
