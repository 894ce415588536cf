//! Tests the blocking producer link with a broker that misbehaves. Whatever happens to the
//! connections, each record is stored once, in order, and gets exactly one result.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use aklight_client::ClientConfig;
use aklight_client::blocking::{ProducerEvent, ProducerLink, WindowFull};
use aklight_common::clock::{Clock, ManualClock, SystemClock};
use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_protocol::wire::ErrorCode;
use aklight_testkit::fake_broker::{FakeBroker, FaultPlan};

use crate::{SHORT_TIMEOUT, config};

fn link(brokers: &[String]) -> ProducerLink {
    ProducerLink::new(config(brokers), 1, SystemClock::shared())
}

/// Calls `drive` until a condition on all events so far holds.
#[track_caller]
fn drive_until(
    link: &mut ProducerLink,
    events: &mut Vec<ProducerEvent>,
    mut condition: impl FnMut(&[ProducerEvent], &ProducerLink) -> bool,
) {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        events.extend(link.drive());
        if condition(events, link) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "not in time: {link:?} {events:?}"
        );
        link.wait(100);
    }
}

fn stored(events: &[ProducerEvent]) -> BTreeMap<u64, (u32, u64)> {
    let mut positions = BTreeMap::new();
    for event in events {
        if let ProducerEvent::Stored {
            sequence,
            offset,
            partition,
        } = event
        {
            let before = positions.insert(*sequence, (partition.0, offset.0));
            assert_eq!(before, None, "sequence {sequence} was acknowledged twice");
        }
    }
    positions
}

fn rejected(events: &[ProducerEvent]) -> Vec<(u64, ErrorCode)> {
    let rejections = events.iter().filter_map(|event| match event {
        ProducerEvent::Rejected { sequence, error } => Some((*sequence, error.code)),
        _ => None,
    });
    rejections.collect()
}

/// Sends `count` records, and calls `drive` until all are acknowledged. Then checks the records that
/// the broker has stored.
fn send_all(broker: &FakeBroker, link: &mut ProducerLink, count: u64) -> Vec<ProducerEvent> {
    let mut events = Vec::new();
    for n in 1..=count {
        assert_eq!(
            link.send("metrics/a", b"", format!("r{n}").as_bytes()),
            Ok(n)
        );
    }

    drive_until(link, &mut events, |_, link| link.unacked() == 0);
    let payloads = broker.payloads();
    for (sequence, (partition, offset)) in stored(&events) {
        let payload = &payloads[partition as usize][usize::try_from(offset).expect("small")];
        assert_eq!(
            *payload,
            format!("r{sequence}"),
            "the ACK names the record's position"
        );
    }
    events
}

fn assert_stored_once_in_order(broker: &FakeBroker, count: u64) {
    let state = broker.lock();
    let mut all_sequences = Vec::new();
    for partition in &state.partitions {
        let sequences: Vec<u64> = partition.iter().map(|record| record.sequence).collect();
        assert!(sequences.is_sorted(), "{sequences:?}");
        all_sequences.extend(sequences);
    }
    all_sequences.sort_unstable();
    assert_eq!(all_sequences, (1..=count).collect::<Vec<_>>());
}

#[test]
fn a_dropped_connection_loses_and_duplicates_nothing() {
    for drop_last_reply in [false, true] {
        for drop_after in [1, 2, 7, 99, 100] {
            let faults = FaultPlan {
                drop_after: Some(drop_after),
                drop_last_reply,
                ..FaultPlan::default()
            };
            let broker = FakeBroker::start(vec![faults.clone(), faults]);
            let mut link = link(&[broker.name()]);
            let events = send_all(&broker, &mut link, 100);
            assert_eq!(stored(&events).len(), 100);
            assert_stored_once_in_order(&broker, 100);
        }
    }
}

#[test]
fn unacked_sequences_are_resent_in_order_after_a_disconnect() {
    let faults = FaultPlan {
        drop_after: Some(3),
        drop_last_reply: true,
        ..FaultPlan::default()
    };
    let broker = FakeBroker::start(vec![faults]);
    let mut link = link(&[broker.name()]);
    let events = send_all(&broker, &mut link, 10);
    let resent: Vec<u64> = broker
        .lock()
        .received_sequences
        .iter()
        .filter(|(conn, _)| *conn == 2)
        .map(|(_, s)| *s)
        .collect();

    // The third record was stored but not acknowledged, so the client normally resends from that record on. Resending
    // may start earlier if the connection was reset, because a reset discards replies that were not read yet.
    let first = resent.first().copied().expect("a record was resent");
    assert!(first <= 3, "{resent:?}");
    assert_eq!(resent, (first..=10).collect::<Vec<_>>());

    let connections = |e: &&ProducerEvent| matches!(e, ProducerEvent::Connected { .. });
    assert_eq!(events.iter().filter(connections).count(), 2);
    assert_stored_once_in_order(&broker, 10);
}

#[test]
fn a_partial_reply_is_discarded_with_its_connection() {
    let faults = FaultPlan {
        drop_after: Some(3),
        truncate_last_reply: true,
        ..FaultPlan::default()
    };
    let broker = FakeBroker::start(vec![faults]);
    let mut link = link(&[broker.name()]);
    assert_eq!(stored(&send_all(&broker, &mut link, 3)).len(), 3);
    assert_eq!(
        broker.lock().connections,
        2,
        "the client connected once again"
    );
}

#[test]
fn replies_may_be_split_at_any_byte() {
    for chunk in 1..8 {
        let faults = FaultPlan {
            chunk: Some(chunk),
            ..FaultPlan::default()
        };
        let broker = FakeBroker::start(vec![faults]);
        let mut link = link(&[broker.name()]);
        assert_eq!(stored(&send_all(&broker, &mut link, 20)).len(), 20);
    }
}

#[test]
fn retryable_errors_are_retried_and_permanent_ones_reported() {
    let rejections = vec![
        (2, ErrorCode::Busy),
        (3, ErrorCode::Unavailable),
        (5, ErrorCode::TooLarge),
        (9, ErrorCode::Forbidden),
    ];
    let broker = FakeBroker::start(vec![FaultPlan {
        rejections,
        ..FaultPlan::default()
    }]);
    let mut link = link(&[broker.name()]);
    let events = send_all(&broker, &mut link, 10);
    let stored_sequences: Vec<u64> = stored(&events).into_keys().collect();
    assert_eq!(stored_sequences, [1, 2, 3, 4, 6, 7, 8, 10]);
    assert_eq!(
        rejected(&events),
        [(5, ErrorCode::TooLarge), (9, ErrorCode::Forbidden)]
    );
    assert_eq!(broker.lock().connections, 1, "an error ends no connection");
}

#[test]
fn an_invalid_record_is_rejected_locally() {
    let broker = FakeBroker::start(vec![]);
    let mut link = link(&[broker.name()]);
    link.send("a|b\nQUIT", b"", b"x").expect("capacity");
    link.send("a", b"", &vec![b'|'; 600_000]).expect("capacity");
    link.send("a", b"k|\n", b"y\r\n|\\").expect("capacity");

    let mut events = Vec::new();
    drive_until(&mut link, &mut events, |events, link| {
        link.unacked() == 0 && !stored(events).is_empty()
    });
    assert_eq!(
        rejected(&events),
        [(1, ErrorCode::BadTopic), (2, ErrorCode::TooLarge)]
    );

    let state = broker.lock();
    let record = state.partitions.iter().flatten().next().expect("the third");
    assert_eq!(
        (record.key.as_slice(), record.payload.as_slice()),
        (&b"k|\n"[..], &b"y\r\n|\\"[..])
    );
}

#[test]
fn the_link_fails_over_when_a_broker_stops() {
    let first = FakeBroker::start(vec![]);
    let second = FakeBroker::start(vec![]);
    let mut link = link(&[first.name(), second.name()]);
    let mut events = Vec::new();
    link.send("a", b"", b"1").expect("capacity");
    drive_until(&mut link, &mut events, |_, link| link.unacked() == 0);
    first.stop();
    link.send("a", b"", b"2").expect("capacity");
    drive_until(&mut link, &mut events, |_, link| link.unacked() == 0);

    let brokers: Vec<_> = events
        .iter()
        .filter_map(|event| match event {
            ProducerEvent::Connected { broker } => Some(broker.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(brokers, [first.name(), second.name()]);
    assert_eq!(
        second.lock().received_sequences,
        [(1, 2)],
        "only what was unacknowledged"
    );
}

#[test]
fn the_link_fails_over_after_the_request_timeout() {
    let unresponsive = FakeBroker::start(vec![FaultPlan {
        ignores_records: true,
        ..FaultPlan::default()
    }]);
    let other = FakeBroker::start(vec![]);
    let mut config = config(&[unresponsive.name(), other.name()]);
    config.request_timeout = SHORT_TIMEOUT;

    let clock = SystemClock::shared();
    let mut link = ProducerLink::new(config, 1, clock);
    link.send("a", b"", b"1").expect("capacity");
    let mut events = Vec::new();
    let started = Instant::now();
    drive_until(&mut link, &mut events, |_, link| link.unacked() == 0);
    assert!(started.elapsed() >= SHORT_TIMEOUT);

    let timed_out = |event: &ProducerEvent| matches!(event, ProducerEvent::Disconnected { reason, .. } if reason.to_string().contains("did not respond"));
    assert!(events.iter().any(timed_out), "{events:?}");
    assert_eq!(other.lock().received_sequences.len(), 1);
}

#[test]
fn the_link_fails_over_after_the_handshake_timeout() {
    let unresponsive = FakeBroker::start(vec![FaultPlan {
        unresponsive: true,
        ..FaultPlan::default()
    }]);
    let other = FakeBroker::start(vec![]);
    let mut config = config(&[unresponsive.name(), other.name()]);
    config.handshake_timeout = SHORT_TIMEOUT;
    config.request_timeout = Duration::from_secs(3600);

    let mut link = ProducerLink::new(config, 1, SystemClock::shared());
    link.send("a", b"", b"1").expect("capacity");
    drive_until(&mut link, &mut Vec::new(), |_, link| link.unacked() == 0);
    assert_eq!(other.lock().received_sequences.len(), 1);
}

/// Calls `drive`, and advances the clock of the link, until a condition holds.
#[track_caller]
fn advance_until(
    link: &mut ProducerLink,
    clock: &ManualClock,
    mut condition: impl FnMut(&ProducerLink) -> bool,
) -> Vec<ProducerEvent> {
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut events = Vec::new();
    while !condition(link) {
        assert!(
            Instant::now() < deadline,
            "not in time: {link:?} {events:?}"
        );
        clock.advance_us(10_000);
        events.extend(link.drive());
        link.wait(1);
    }
    events
}

#[test]
fn a_leaderless_broker_is_retried_before_failover() {
    let partitioned = FakeBroker::start(vec![FaultPlan {
        leaderless: true,
        ..FaultPlan::default()
    }]);
    let other = FakeBroker::start(vec![]);
    let clock = ManualClock::at(0);
    let config = config(&[partitioned.name(), other.name()]);
    let mut link = ProducerLink::new(config, 1, clock.clone());
    for _ in 0..20 {
        link.send("a", b"", b"x").expect("capacity");
    }

    let events = advance_until(&mut link, &clock, |link| link.unacked() == 0);
    let reason = events.iter().find_map(|event| match event {
        ProducerEvent::Disconnected { reason, .. } => Some(reason),
        _ => None,
    });
    let reason = reason.expect("a disconnect");
    assert!(
        reason.to_string().contains("unavailable: no leader"),
        "{reason}"
    );

    let first = partitioned
        .lock()
        .received_sequences
        .iter()
        .filter(|(_, sequence)| *sequence == 1)
        .count();
    assert!(first > 5, "retried meanwhile, {first} times");
    assert!(clock.monotonic_ms() >= 3000, "an election has enough time");
    assert_stored_once_in_order(&other, 20);
}

/// Returns the lines that are logged while `f` runs in this thread, without their times.
fn capture_logs(f: impl FnOnce()) -> Vec<String> {
    #[derive(Clone, Default)]
    struct LogBuffer(std::sync::Arc<std::sync::Mutex<Vec<u8>>>);
    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("one thread").extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let written = LogBuffer::default();
    let writer = written.clone();
    let subscriber = tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .with_ansi(false)
        .with_max_level(tracing::Level::INFO)
        .with_writer(move || writer.clone())
        .finish();

    // A second `tracing` subscriber is created, so that other tests cannot disable log statements.
    // With only one subscriber, the first thread that reaches a log statement decides for all
    // threads whether it is enabled. That thread may run another test and have no subscriber. With
    // two subscribers, `tracing` consults both, whichever thread comes first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    tracing::subscriber::with_default(subscriber, f);
    let text = String::from_utf8(written.0.lock().expect("one thread").clone()).expect("text");
    text.lines().map(|line| line.trim().to_owned()).collect()
}

#[test]
fn failover_outage_and_recovery_log_one_line_each() {
    let mut brokers: Vec<_> = (0..3).map(|_| FakeBroker::start(vec![])).collect();
    let names: Vec<_> = brokers.iter().map(FakeBroker::name).collect();
    let clock = ManualClock::at(0);
    let mut link = ProducerLink::new(config(&names), 1, clock.clone());
    let lines = capture_logs(|| {
        let send = |link: &mut ProducerLink| {
            link.send("a", b"", b"x").expect("capacity");
            advance_until(link, &clock, |link| link.unacked() == 0);
        };
        send(&mut link);
        brokers[0].stop();
        send(&mut link);
        send(&mut link);
        for broker in &brokers {
            broker.lock().isolated = true;
        }

        brokers[2].stop();
        link.send("a", b"", b"x").expect("capacity");
        let until_ms = clock.monotonic_ms() + 60_000;
        advance_until(&mut link, &clock, |_| clock.monotonic_ms() > until_ms);
        brokers[1].lock().isolated = false;
        send(&mut link);
    });

    brokers.clear();
    let [a, b, c] = names.as_slice() else {
        panic!("three")
    };
    assert_eq!(lines[0], format!("INFO connected to {a}"));
    assert!(
        lines[1].starts_with(&format!("WARN connected to {b}, because {a} failed: ")),
        "{lines:?}"
    );

    let outage = &lines[2];
    assert!(
        outage.starts_with("WARN no broker is available (") && outage.contains("no leader"),
        "{lines:?}"
    );
    assert!(
        [a, b, c].iter().all(|name| outage.contains(*name)),
        "{lines:?}"
    );
    assert_eq!(
        lines[3..],
        [format!("INFO connected again to {b}")],
        "{lines:?}"
    );
}

#[test]
fn unacked_records_never_exceed_the_window() {
    let mut link = link(&["127.0.0.1:1".to_owned()]);
    for n in 0..SEQUENCE_WINDOW {
        assert_eq!(link.send("a", b"", b"x"), Ok(n + 1));
    }
    assert_eq!(link.send("a", b"", b"x"), Err(WindowFull));
    assert_eq!(
        link.send_with_sequence(7, "a", b"", b"x"),
        Ok(()),
        "record 7 is in flight already"
    );
    assert_eq!(link.unacked() as u64, SEQUENCE_WINDOW);
    assert_eq!(link.next_sequence(), SEQUENCE_WINDOW + 1);

    // Unacknowledged records are limited both in total size and in number. With long records, the size
    // limit is reached first.
    let mut link = self::link(&["127.0.0.1:1".to_owned()]);
    let sent = (0..200)
        .take_while(|_| link.send("a", b"", &vec![b'x'; 1 << 19]).is_ok())
        .count();
    assert!((100..=128).contains(&sent), "{sent}");
}

#[test]
fn a_full_window_drains_despite_repeated_disconnects() {
    let faults = |n: usize| FaultPlan {
        drop_after: Some(n * 300),
        ..FaultPlan::default()
    };
    let broker = FakeBroker::start((1..6).map(faults).collect());
    let mut link = link(&[broker.name()]);
    send_all(&broker, &mut link, SEQUENCE_WINDOW);
    assert_stored_once_in_order(&broker, SEQUENCE_WINDOW);
}

#[test]
fn spooled_records_go_first_and_keep_their_sequences() {
    let broker = FakeBroker::start(vec![]);
    let mut link = ProducerLink::new(config(&[broker.name()]), 8, SystemClock::shared());
    assert_eq!(link.send("a", b"", b"new"), Ok(8));
    for sequence in [5, 7] {
        link.send_with_sequence(sequence, "a", b"", b"old")
            .expect("capacity");
    }

    let mut events = Vec::new();
    drive_until(&mut link, &mut events, |_, link| link.unacked() == 0);
    assert_eq!(stored(&events).into_keys().collect::<Vec<_>>(), [5, 7, 8]);
    assert_eq!(broker.lock().received_sequences, [(1, 5), (1, 7), (1, 8)]);
    assert_eq!(link.next_sequence(), 9);
}

#[test]
fn reconnect_backoff_grows_and_uses_the_injected_clock() {
    // The test needs every connection attempt to fail, so it reserves a port on which no server listens.
    let address = aklight_app::port_reservation::reserve(0).expect("a port");
    let clock = ManualClock::at(0);
    let mut config = ClientConfig::new(vec![address.to_string()], "p");
    config.backoff.initial = Duration::from_millis(100);

    let mut link = ProducerLink::new(config, 1, clock.clone());
    let mut waits = Vec::new();
    while waits.len() < 40 {
        let wake_ms = link
            .next_wake_ms()
            .expect("an idle link has a time to dial");
        let early = wake_ms.saturating_sub(clock.monotonic_ms() + 1);
        clock.advance_us(early * 1000);
        assert!(
            clock.monotonic_ms() >= wake_ms || link.drive().is_empty(),
            "no attempt during the backoff"
        );

        clock.advance_us(wake_ms.saturating_sub(clock.monotonic_ms()) * 1000);
        // The test waits in real time, because the manual clock does not control when the kernel
        // reports the rejected connection.
        aklight_testkit::wait_within(Duration::from_secs(10), "refused", || {
            let rejected = link.drive().into_iter().find_map(|event| match event {
                ProducerEvent::Disconnected { retry_in_ms, .. } => Some(retry_in_ms),
                _ => None,
            });
            waits.extend(rejected);
            rejected.is_some()
        });
    }

    assert!(waits[0] <= 100, "{waits:?}");
    assert!(waits.iter().all(|w| *w <= 5000), "{waits:?}");
    let late: Vec<u64> = waits[10..].to_vec();
    assert!(
        late.iter().any(|w| *w > 1000) && late.iter().max() != late.iter().min(),
        "{waits:?}"
    );
}

#[test]
fn a_server_of_another_protocol_is_recognized() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        std::io::Write::write_all(&mut stream, b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("sent");
        stream
    });
    let mut link = link(&[address]);
    let mut events = Vec::new();
    drive_until(&mut link, &mut events, |events, _| !events.is_empty());

    let ProducerEvent::Disconnected { reason, .. } = &events[0] else {
        panic!("{events:?}")
    };
    assert!(
        reason
            .to_string()
            .contains("not a line of the AKLight protocol"),
        "{reason}"
    );
    server.join().expect("the server responded");
}

/// The broker rejects the sequence number 0 with the code that otherwise means "already stored".
#[tokio::test]
async fn the_pool_rejects_the_sequence_number_zero() {
    let broker = FakeBroker::start(vec![]);
    let pool = aklight_client::ConnectionPool::new(config(&[broker.name()]));
    let result = pool.produce_once("p", 0, "a/b", b"", &[b"1"]).await;
    assert_matches!(result, Err(aklight_client::ClientError::InvalidInput(_)));
}
