//! An untrusted client that can connect to a broker's ports may send nothing, or send expensive
//! requests. Other clients must not be affected.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::support::{
    BrokerProcess, LineClient, get, if_accepted, send_raw, start_broker, wait_until,
};

/// Connects from the loopback address `127.0.0.{last}`, so that the broker sees a client with another address.
fn connect_from(last: u8, to: SocketAddr) -> LineClient {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let local = SocketAddr::from((Ipv4Addr::new(127, 0, 0, last), 0));
    socket
        .bind(&local.into())
        .expect("all of 127.0.0.0/8 is this host");
    socket.connect(&to.into()).expect("it listens");
    LineClient::from_socket(socket.into()).expect("a connection")
}

/// Reconnects until the broker accepts the client.
fn connect_until_accepted(broker: &BrokerProcess) -> LineClient {
    wait_until("a permit becomes free", || if_accepted(broker.connect()))
}

#[test]
fn http_is_served_however_many_connections_are_stalled() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let payload = "x".repeat(900_000);
    for n in 0..16 {
        client.acked(&format!("PRODUCE|large/{n}|k|{payload}"));
    }

    // Each of these clients requests 14 MB and deliberately reads nothing, so that the broker cannot finish its
    // response. The broker must still serve other clients.
    let request = "GET /api/last?match=large/%23 HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut not_reading = Vec::new();
    for _ in 0..4 {
        let socket = send_raw(broker.http, request);
        // An unoptimized broker needs seconds to build the response, and the connection is stalled only after that.
        socket.peek(&mut [0]).expect("the response begins");
        not_reading.push(socket);
    }

    let post_head = "Host: x\r\nContent-Type: application/json\r\nContent-Length: 99\r\n\r\n{";
    let kinds = [
        String::new(),
        "GET /livez HTTP/1.1\r\nHost: x\r\nSlow".to_owned(),
        format!("POST /api/alerts/actions HTTP/1.1\r\n{post_head}"),
        format!("POST /cluster/add HTTP/1.1\r\n{post_head}"),
        "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
    ];
    let idle: Vec<_> = kinds
        .iter()
        .cycle()
        .take(200)
        .map(|text| send_raw(broker.http, text))
        .collect();

    for path in [
        "/livez",
        "/readyz",
        "/metrics",
        "/",
        "/cluster",
        "/api/last?match=t",
    ] {
        assert_eq!(get(broker.http, path).0, 200, "{path}");
    }
    drop((idle, not_reading));
}

/// Many clients each send many requests at once, so most requests are queued. While a request waits, the
/// broker reads nothing more from its connection. Even with so many stalled connections, the broker must respond to a
/// new client's health check soon.
#[test]
fn http_is_served_however_many_requests_are_queued() {
    /// The time limit for the health check. It is deliberately shorter than the broker's timeout for queued requests.
    /// Otherwise the test would pass even if the broker responded only after the queued requests had timed out.
    const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..500 {
        client.send(&format!(
            "PRODUCE|metrics/docker/host/{n}/cpu|k|{{\"value\":1}}"
        ));
    }

    client.expect_acks(500);
    let scrapes = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(30);
    let _waiting: Vec<_> = (0..200).map(|_| send_raw(broker.http, &scrapes)).collect();
    let request = "GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let mut probe = send_raw(broker.http, request);
    probe.set_read_timeout(Some(PROBE_TIMEOUT)).expect("set");

    let mut response = String::new();
    probe
        .read_to_string(&mut response)
        .expect("a prompt response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn an_idle_connection_is_evicted_and_one_in_use_is_not() {
    let (_dir, broker) = start_broker(&["--max-connections", "4"]);
    let mut subscriber = broker.connect();
    assert_eq!(subscriber.request("SUBSCRIBE|t"), "OK");
    let mut waiting = broker.connect();
    waiting.send("FETCH|t|0|*|1|60000");

    let mut producer = broker.connect();
    producer.acked("PRODUCE|other|k|v");
    let mut unused = send_raw(broker.address, "");

    // For a new client, the broker first evicts the connection that never sent anything.
    let second = connect_until_accepted(&broker);
    let mut reply = String::new();
    unused.read_to_string(&mut reply).expect("it ends");
    assert!(
        reply.starts_with("ERR|busy|") && reply.contains("connect again"),
        "{reply}"
    );

    producer.acked("PRODUCE|other|k|v");
    // For another client, the broker evicts `second`, which has sent only a PING.
    let mut third = connect_until_accepted(&broker);
    drop(second);
    assert!(third.request("PRODUCE|t|k|v").starts_with("ACK|t|"));

    // Connections whose clients wait for records stay open.
    assert!(subscriber.line().expect("pushed").starts_with("MESSAGE|t|"));
    assert!(waiting.line().expect("found").starts_with("MESSAGE|t|"));
}

#[test]
fn one_address_cannot_take_all_connections() {
    let (_dir, broker) = start_broker(&["--max-connections", "8"]);
    let subscribed = |mut client: LineClient| {
        assert_eq!(client.request("SUBSCRIBE|#"), "OK");
        client
    };
    let _greedy: Vec<_> = (0..8)
        .map(|_| subscribed(connect_from(2, broker.address)))
        .collect();
    let mut refused = connect_from(2, broker.address);
    assert!(refused.line().expect("a reply").starts_with("ERR|busy|"));

    for _ in 0..4 {
        subscribed(connect_from(3, broker.address));
    }
}

#[test]
fn unfinished_long_lines_are_evicted_for_others() {
    // These limits are chosen so that the broker can receive only two long lines at a time. Three clients then each
    // begin a long line, so the broker must disconnect one of them.
    let flags = ["--max-line", "67108864", "--max-inflight", "268435456"];
    let (_dir, broker) = start_broker(&flags);
    let partial_line = format!("PRODUCE|t|k|{}", "x".repeat(100_000));
    let mut partial_senders: Vec<_> = (0..3)
        .map(|_| send_raw(broker.address, &partial_line))
        .collect();

    // Each client in `partial_senders` has sent an unfinished line. The clients continue to send single bytes, so that
    // none of them is idle. The broker must still disconnect one, in favour of other long lines.
    wait_until("one of them is disconnected", || {
        partial_senders
            .iter_mut()
            .any(|partial_line| partial_line.write_all(b"x").is_err())
    });
    assert!(
        broker
            .connect()
            .request(&partial_line)
            .starts_with("ACK|t|")
    );

    drop(partial_senders);
    // These limits allow a line whose record does not fit into a batch.
    let mut client = broker.connect();
    let response = client.request(&format!("PRODUCE|t|k|{}", "x".repeat(33 << 20)));
    assert!(
        response.contains("a record must have at most"),
        "{response}"
    );
    assert!(client.request(&partial_line).starts_with("ACK|t|"));
}

/// Expensive subscriptions must not delay other clients. In this test, each topic must be compared
/// with thousands of patterns to find that none matches.
#[test]
fn expensive_patterns_delay_only_their_subscribers() {
    const LEVELS: u32 = 13;

    let (_dir, broker) = start_broker(&[]);
    let mut subscribes = String::new();
    for n in 0..1 << LEVELS {
        let level = |index: u32| {
            if n >> index & 1 == 0 {
                "+".to_owned()
            } else {
                index.to_string()
            }
        };
        let levels: Vec<_> = (0..LEVELS - 1).map(level).collect();
        let last = if n >> (LEVELS - 1) == 0 {
            "end"
        } else {
            "other"
        };
        subscribes += &format!("SUBSCRIBE|{}/{last}\n", levels.join("/"));
    }

    let mut subscribers: Vec<_> = (0..4).map(|_| broker.connect()).collect();
    for client in &mut subscribers {
        client.send_bytes(subscribes.as_bytes());
        (0..1 << LEVELS).for_each(|_| assert_eq!(client.line().as_deref(), Some("OK")));
    }

    let parents: Vec<_> = (0..LEVELS - 1).map(|index| index.to_string()).collect();
    let parents = parents.join("/");
    let mut outsider = broker.connect();
    let mut lines: String = (0..3000)
        .map(|n| format!("PRODUCE|{parents}/{n}|k|v\n"))
        .collect();
    lines += &format!("PRODUCE|{parents}/end|k|v\n");
    outsider.send_bytes(lines.as_bytes());

    let mut producer = broker.connect();
    for _ in 0..5 {
        assert!(producer.request("PRODUCE|t|k|v").starts_with("ACK|t|"));
        assert_eq!(producer.listing("LAST|t").len(), 2);
    }

    // The subscribers must not have received a record yet. This proves that the producer got its replies while the
    // broker was still busy with their patterns.
    for client in &mut subscribers {
        client.socket.set_nonblocking(true).expect("set");
        assert!(client.try_line().is_err(), "nothing was pushed yet");
    }
}

#[test]
fn a_broker_that_advertises_an_unreachable_address_warns() {
    let (_dir, broker) = start_broker(&["--advertise", "mon.example.com"]);
    let events = get(broker.http, "/debug/events").1;
    assert!(events.contains("add --listen 0.0.0.0:"), "{events}");
}

/// Ports must be published on 127.0.0.1 only, because a container engine bypasses the host's
/// firewall when it publishes a port.
#[test]
fn compose_publishes_ports_on_loopback_only() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = std::fs::read_to_string(root.join("docker-compose.yml")).expect("there");
    let published: Vec<_> = text
        .lines()
        .filter(|line| line.trim().starts_with("- \"") && line.contains("_PORT:-"))
        .collect();
    assert_eq!(published.len(), 12, "{published:#?}");
    assert!(
        published.iter().all(|line| line.contains("\"127.0.0.1:")),
        "{published:#?}"
    );
}
