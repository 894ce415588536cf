//! Kills the broker with `kill -9` fifty times under load. Every acknowledged record is still
//! stored, once and in order, and the offsets have no gaps.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::support::{BrokerProcess, Nc, TIMEOUT};

/// The number of times that the broker is killed.
const KILLS: usize = 50;

/// The minimum number of acknowledgements that each client gets between two kills.
const ACKS_PER_ROUND: u64 = 100;

/// The number of records that a client sends before it waits for acknowledgements.
const WINDOW: u64 = 64;

/// The current address of the broker, and whether the clients must end.
struct SharedState {
    address: Mutex<SocketAddr>,
    ended: AtomicBool,
}

/// The acknowledgements that a client got: the offset of each of its numbered records.
#[derive(Default)]
struct AckLog {
    acks: Mutex<BTreeMap<u64, u64>>,
    count: AtomicU64,
}

impl AckLog {
    fn ack(&self, number: u64, line: &str) {
        let offset = line.split('|').nth(2).and_then(|o| o.parse().ok()).expect(line);
        let before = self.acks.lock().expect("not poisoned").insert(number, offset);
        assert!(before.is_none_or(|before| before == offset), "{number} got two offsets");
        self.count.fetch_add(1, Ordering::SeqCst);
    }
}

/// Sends numbered records, without waiting for each acknowledgement, until the test ends. When a connection breaks,
/// some records may be unacknowledged. If `once` is true, the broker drops duplicates (PRODUCE_ONCE), so these records
/// are sent again. Otherwise they are not, because they may already be stored.
fn produce(state: &SharedState, ack_log: &AckLog, name: &str, once: bool) {
    let mut next = 1;
    let mut first_unacked = 1;
    while !state.ended.load(Ordering::SeqCst) {
        let address = *state.address.lock().expect("not poisoned");
        let Ok(socket) = std::net::TcpStream::connect(address) else {
            std::thread::yield_now();
            continue;
        };
        drop(socket);
        if once {
            next = first_unacked;
        } else {
            first_unacked = next;
        }
        let broken = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            produce_on_connection(
                state,
                ack_log,
                name,
                once,
                &mut next,
                &mut first_unacked,
                address,
            );
        }));
        // The connection broke, or the test is over. Both are expected.
        let _ = broken;
    }
}

fn produce_on_connection(
    state: &SharedState,
    ack_log: &AckLog,
    name: &str,
    once: bool,
    next: &mut u64,
    first_unacked: &mut u64,
    address: SocketAddr,
) {
    let mut nc = Nc::connect(address);
    assert_eq!(nc.request(&format!("REGISTER_PRODUCER|{name}")), "OK");
    while !state.ended.load(Ordering::SeqCst) {
        let mut lines = String::new();
        while *next < *first_unacked + WINDOW {
            lines += &if once {
                format!("PRODUCE_ONCE|{next}|load/{name}|{name}|{next}\n")
            } else {
                format!("PRODUCE|load/{name}|{name}|{next}\n")
            };
            *next += 1;
        }
        nc.send_bytes(lines.as_bytes());
        let line = nc.line().expect("the broker replies while it runs");
        if line.starts_with("ERR|unavailable|") {
            return;
        }
        ack_log.ack(*first_unacked, &line);
        *first_unacked += 1;
    }
}

#[test]
fn nothing_acknowledged_is_lost_doubled_or_out_of_order_over_fifty_kills() {
    // A client thread panics when a kill of the broker breaks its connection. This is expected, so these panics are not
    // printed.
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if std::thread::current().name().is_none_or(|name| !name.starts_with("client")) {
            default_hook(info);
        }
    }));
    let dir = tempfile::tempdir().expect("a directory");
    let started = Instant::now();
    let mut broker = BrokerProcess::start(dir.path());
    let state = Arc::new(SharedState {
        address: Mutex::new(broker.address),
        ended: AtomicBool::new(false),
    });
    let ack_log: Vec<Arc<AckLog>> = (0..2).map(|_| Arc::default()).collect();
    let clients: Vec<_> = ack_log
        .iter()
        .zip([("plain", false), ("once", true)])
        .map(|(ack_log, (name, once))| {
            let (state, ack_log) = (state.clone(), ack_log.clone());
            std::thread::Builder::new()
                .name(format!("client {name}"))
                .spawn(move || produce(&state, &ack_log, name, once))
                .expect("a thread")
        })
        .collect();
    for _ in 0..KILLS {
        wait_for_acks(&ack_log);
        broker.kill();
        broker = BrokerProcess::start(dir.path());
        *state.address.lock().expect("not poisoned") = broker.address;
    }
    wait_for_acks(&ack_log);
    state.ended.store(true, Ordering::SeqCst);
    for client in clients {
        client.join().expect("a client ends");
    }
    let stored = read_all(&broker);
    let plain = check(&stored, "plain", &ack_log[0]);
    let once = check(&stored, "once", &ack_log[1]);
    println!(
        "{KILLS} kills in {:.1} s: {plain} plain and {once} once records acknowledged, {} stored; none lost, doubled, or out of order",
        started.elapsed().as_secs_f64(),
        stored.len()
    );
}

fn wait_for_acks(ack_log: &[Arc<AckLog>]) {
    let goals: Vec<_> = ack_log
        .iter()
        .map(|ack_log| ack_log.count.load(Ordering::SeqCst) + ACKS_PER_ROUND)
        .collect();
    let deadline = Instant::now() + TIMEOUT;
    while ack_log
        .iter()
        .zip(&goals)
        .any(|(ack_log, goal)| ack_log.count.load(Ordering::SeqCst) < *goal)
    {
        assert!(Instant::now() < deadline, "the clients get no acknowledgements");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns every stored record as (partition, offset, topic, the number in its payload), sorted by partition.
fn read_all(broker: &BrokerProcess) -> Vec<(u32, u64, String, u64)> {
    let mut nc = broker.connect();
    let mut all = Vec::new();
    for partition in 0..2 {
        let mut next = 0;
        loop {
            let listing = nc.listing(&format!("FETCH|#|{next}|{partition}|1000|0"));
            let (end, messages) = listing.split_last().expect("an END");
            for message in messages {
                let fields: Vec<_> = message.split('|').collect();
                let offset: u64 = fields[2].parse().expect("an offset");
                let number = fields[5].parse().expect("a number");
                assert_eq!(offset, next, "offsets have no gap");
                next += 1;
                all.push((partition, offset, fields[1].to_owned(), number));
            }
            assert!(end.starts_with("END|"), "{end}");
            if messages.is_empty() {
                break;
            }
        }
    }
    all
}

fn check(stored: &[(u32, u64, String, u64)], name: &str, ack_log: &AckLog) -> usize {
    let topic = format!("load/{name}");
    let own: Vec<_> = stored.iter().filter(|record| record.2 == topic).collect();
    let ascending = own.windows(2).all(|pair| pair[0].3 < pair[1].3);
    assert!(ascending, "{name}: each once, in the order in which they were sent");
    let by_number: BTreeMap<_, _> = own.iter().map(|record| (record.3, record.1)).collect();
    let acks = ack_log.acks.lock().expect("not poisoned");
    for (number, offset) in acks.iter() {
        assert_eq!(by_number.get(number), Some(offset), "{name}: record {number}");
    }
    assert!(acks.len() as u64 >= KILLS as u64 * ACKS_PER_ROUND);
    acks.len()
}
