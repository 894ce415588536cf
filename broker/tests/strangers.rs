//! An untrusted client that can connect to a broker's ports may send nothing, or send expensive
//! requests. Other clients must not be affected.

mod support;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use support::{BrokerProcess, Nc, PATIENCE, get, wait_for};

fn started_with(flags: &[&str]) -> (tempfile::TempDir, BrokerProcess) {
    let folder = tempfile::tempdir().expect("a folder");
    let broker = BrokerProcess::start_with(folder.path(), flags);
    (folder, broker)
}

/// Connects, and sends this text.
fn begin(address: SocketAddr, text: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(PATIENCE)).expect("set");
    socket.write_all(text.as_bytes()).expect("sent");
    socket
}

/// Connects from the loopback address `127.0.0.{last}`, so that the broker sees a client with another address.
fn from_elsewhere(last: u8, to: SocketAddr) -> Nc {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let here = SocketAddr::from((Ipv4Addr::new(127, 0, 0, last), 0));
    socket.bind(&here.into()).expect("all of 127.0.0.0/8 is this machine");
    socket.connect(&to.into()).expect("it listens");
    Nc::over(socket.into()).expect("a connection")
}

/// Connects again and again until the broker accepts the client.
fn let_in(connect: impl Fn() -> Nc) -> Nc {
    let mut inside = None;
    wait_for("a place becomes free", || {
        let mut nc = connect();
        let is_in = nc.try_send("PING|in").is_ok() && {
            nc.try_line().is_ok_and(|line| line.as_deref() == Some("PONG|in"))
        };
        inside = is_in.then_some(nc);
        is_in
    });
    inside.expect("let in")
}

#[test]
fn http_is_answered_however_many_connections_wait_for_their_clients() {
    let (_folder, broker) = started_with(&[]);
    let mut nc = broker.connect();
    let payload = "x".repeat(900_000);
    for n in 0..16 {
        assert!(nc.ask(&format!("PRODUCE|large/{n}|k|{payload}")).starts_with("ACK|"));
    }
    // Each of these clients requests 14 MB and deliberately reads nothing, so that the broker cannot finish its answer.
    // The broker must still serve other clients.
    let question = "GET /api/last?match=large/%23 HTTP/1.1\r\nHost: x\r\n\r\n";
    let not_reading: Vec<_> = (0..4).map(|_| begin(broker.http, question)).collect();
    let order = "Host: x\r\nContent-Type: application/json\r\nContent-Length: 99\r\n\r\n{";
    let kinds = [
        String::new(),
        "GET /livez HTTP/1.1\r\nHost: x\r\nSlow".to_owned(),
        format!("POST /api/alerts/actions HTTP/1.1\r\n{order}"),
        format!("POST /cluster/add HTTP/1.1\r\n{order}"),
        "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
    ];
    let idle: Vec<_> =
        kinds.iter().cycle().take(200).map(|text| begin(broker.http, text)).collect();
    for path in ["/livez", "/readyz", "/metrics", "/", "/cluster", "/api/last?match=t"] {
        assert_eq!(get(broker.http, path).0, 200, "{path}");
    }
    drop((idle, not_reading));
}

/// Many clients each send many requests at once, so most requests wait for their turn. While a request waits, the
/// broker reads nothing more from its connection. Even with so many stalled connections, the broker must answer a new
/// client's health check soon.
#[test]
fn http_is_answered_however_many_requests_wait_for_their_turn() {
    /// The time limit for the health check. It is deliberately shorter than the broker's timeout for queued requests.
    /// Otherwise the test would pass even if the broker answered only after the queued requests had timed out.
    const SOON: Duration = Duration::from_secs(8);
    let (_folder, broker) = started_with(&[]);
    let mut nc = broker.connect();
    for n in 0..500 {
        nc.send(&format!("PRODUCE|metrics/docker/host/{n}/cpu|k|{{\"value\":1}}"));
    }
    (0..500).for_each(|_| assert!(nc.line().is_some_and(|line| line.starts_with("ACK|"))));
    let scrapes = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(30);
    let _waiting: Vec<_> = (0..200).map(|_| begin(broker.http, &scrapes)).collect();
    let question = "GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let mut asked = begin(broker.http, question);
    asked.set_read_timeout(Some(SOON)).expect("set");
    let mut answer = String::new();
    asked.read_to_string(&mut answer).expect("answered soon");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn a_quiet_connection_makes_room_and_one_in_use_does_not() {
    let (_folder, broker) = started_with(&["--max-connections", "4"]);
    let mut subscriber = broker.connect();
    assert_eq!(subscriber.ask("SUBSCRIBE|t"), "OK");
    let mut waiting = broker.connect();
    waiting.send("FETCH|t|0|*|1|60000");
    let mut producer = broker.connect();
    assert!(producer.ask("PRODUCE|other|k|v").starts_with("ACK|"));
    let mut silent = begin(broker.address, "");
    // To make room for a new client, the broker first closes the connection that never sent
    // anything.
    let second = let_in(|| broker.connect());
    let mut told = String::new();
    silent.read_to_string(&mut told).expect("it ends");
    assert!(told.starts_with("ERR|busy|") && told.contains("connect again"), "{told}");
    assert!(producer.ask("PRODUCE|other|k|v").starts_with("ACK|"));
    // To make room for another client, the broker closes `second`, which has sent only a PING.
    let mut third = let_in(|| broker.connect());
    drop(second);
    assert!(third.ask("PRODUCE|t|k|v").starts_with("ACK|t|"));
    // Connections whose clients wait for records stay open.
    assert!(subscriber.line().expect("pushed").starts_with("MESSAGE|t|"));
    assert!(waiting.line().expect("found").starts_with("MESSAGE|t|"));
}

#[test]
fn one_address_does_not_keep_the_others_out() {
    let (_folder, broker) = started_with(&["--max-connections", "8"]);
    let subscribed = |mut nc: Nc| {
        assert_eq!(nc.ask("SUBSCRIBE|#"), "OK");
        nc
    };
    let _greedy: Vec<_> = (0..8).map(|_| subscribed(from_elsewhere(2, broker.address))).collect();
    let mut refused = from_elsewhere(2, broker.address);
    assert!(refused.line().expect("told").starts_with("ERR|busy|"));
    for _ in 0..4 {
        subscribed(from_elsewhere(3, broker.address));
    }
}

#[test]
fn unfinished_long_lines_make_room_for_others() {
    // These limits are chosen so that the broker can receive only two long lines at a time. Three clients then each
    // begin a long line, so the broker must disconnect one of them.
    let flags = ["--max-line", "67108864", "--max-inflight", "268435456"];
    let (_folder, broker) = started_with(&flags);
    let half = format!("PRODUCE|t|k|{}", "x".repeat(100_000));
    let mut halves: Vec<_> = (0..3).map(|_| begin(broker.address, &half)).collect();
    // Each client in `halves` has sent an unfinished line. The clients continue to send single bytes, so that none of
    // them is idle. The broker must still disconnect one, to make room for other long lines.
    wait_for("one of them is cut off", || {
        halves.iter_mut().any(|half| half.write_all(b"x").is_err())
    });
    assert!(broker.connect().ask(&half).starts_with("ACK|t|"));
    drop(halves);
    // These limits allow a line whose record does not fit into a batch.
    let mut nc = broker.connect();
    let answer = nc.ask(&format!("PRODUCE|t|k|{}", "x".repeat(33 << 20)));
    assert!(answer.contains("a record has at most"), "{answer}");
    assert!(nc.ask(&half).starts_with("ACK|t|"));
}

/// Expensive subscriptions must not delay other clients. In this test, each topic must be compared
/// with thousands of patterns to find that none matches.
#[test]
fn patterns_that_cost_much_cost_only_who_subscribed_to_them() {
    const LEVELS: u32 = 13;
    let (_folder, broker) = started_with(&[]);
    let mut subscribes = String::new();
    for n in 0..1 << LEVELS {
        let level = |at: u32| if n >> at & 1 == 0 { "+".to_owned() } else { at.to_string() };
        let levels: Vec<_> = (0..LEVELS - 1).map(level).collect();
        let last = if n >> (LEVELS - 1) == 0 { "end" } else { "other" };
        subscribes += &format!("SUBSCRIBE|{}/{last}\n", levels.join("/"));
    }
    let mut subscribers: Vec<_> = (0..4).map(|_| broker.connect()).collect();
    for nc in &mut subscribers {
        nc.send_bytes(subscribes.as_bytes());
        (0..1 << LEVELS).for_each(|_| assert_eq!(nc.line().as_deref(), Some("OK")));
    }
    let parents: Vec<_> = (0..LEVELS - 1).map(|at| at.to_string()).collect();
    let parents = parents.join("/");
    let mut stranger = broker.connect();
    let mut lines: String = (0..3000).map(|n| format!("PRODUCE|{parents}/{n}|k|v\n")).collect();
    lines += &format!("PRODUCE|{parents}/end|k|v\n");
    stranger.send_bytes(lines.as_bytes());
    let mut producer = broker.connect();
    for _ in 0..5 {
        assert!(producer.ask("PRODUCE|t|k|v").starts_with("ACK|t|"));
        assert_eq!(producer.listing("LAST|t").len(), 2);
    }
    // The subscribers must not have received a record yet. This proves that the producer got its answers while the
    // broker was still busy with their patterns.
    for nc in &mut subscribers {
        nc.socket.set_nonblocking(true).expect("set");
        assert!(nc.try_line().is_err(), "nothing was pushed yet");
    }
}

#[test]
fn a_broker_that_advertises_what_nobody_can_reach_says_so() {
    let (_folder, broker) = started_with(&["--advertise", "mon.example.com"]);
    let events = get(broker.http, "/debug/events").1;
    assert!(events.contains("add --listen 0.0.0.0:"), "{events}");
}

/// Ports must be published on 127.0.0.1 only, because a container engine bypasses the host's
/// firewall when it publishes a port.
#[test]
fn compose_publishes_ports_to_this_machine_only() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = std::fs::read_to_string(root.join("docker-compose.yml")).expect("there");
    let published: Vec<_> = text
        .lines()
        .filter(|line| line.trim().starts_with("- \"") && line.contains("_PORT:-"))
        .collect();
    assert_eq!(published.len(), 12, "{published:#?}");
    assert!(published.iter().all(|line| line.contains("\"127.0.0.1:")), "{published:#?}");
}
