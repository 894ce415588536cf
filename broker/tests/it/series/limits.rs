//! One client's queries cannot take the broker's memory, or its time from other clients.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::auth::{create_key, root_key};
use crate::support::{BrokerProcess, TIMEOUT, read_status, send_raw, start_broker, wait_until};

/// A broker that requires a login, with the keys of `root` and of an account that may read no existing topic.
struct QueryFixture {
    broker: BrokerProcess,
    root: String,
    viewer: String,
    _dir: TempDir,
}

impl QueryFixture {
    fn start() -> Self {
        let (dir, broker) = start_broker(&["--require-auth"]);
        let root = root_key(dir.path());
        let account = r#"{"id": "viewer", "permissions": ["read nothing"]}"#;
        let viewer = create_key(broker.http, &root, account);
        Self {
            broker,
            root,
            viewer,
            _dir: dir,
        }
    }

    /// Sends an instant query, and does not read the response.
    fn send(&self, key: &str, query: &str) -> TcpStream {
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let request = format!(
            "POST /api/v1/query HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Bearer {key}\r\nContent-Length: {}\r\n\r\nquery={query}",
            query.len() + "query=".len()
        );
        let socket = send_raw(self.broker.http, request);
        socket.set_read_timeout(Some(2 * TIMEOUT)).expect("set");
        socket
    }

    /// Sends queries that run until their time limit, and waits until the broker works on them.
    fn start_slow_queries(&self, count: usize) -> Vec<TcpStream> {
        let series = labelled_series(2000, &"a".repeat(4000));
        // Without a group, a deterministic automaton would match in no time.
        let regex = format!("({})", "a*".repeat(500));
        let query = format!("label_replace({series}, 'b', '', 'a', '{regex}')");
        let before = self.broker.cpu_ticks();
        let sockets = (0..count)
            .map(|_| self.send(&self.viewer, &query))
            .collect();
        wait_until("the queries run", || self.broker.cpu_ticks() > before + 50);
        sockets
    }
}

/// Returns a query for about `count` series with the label `a`. It reads no stored series.
fn labelled_series(count: usize, value: &str) -> String {
    let series = format!("last_over_time(count_values('v', vector(time()))[{count}s:1s])");
    format!("label_replace({series}, 'a', '{value}', '', '')")
}

/// Returns a query whose response has about `megabytes`. JSON takes six bytes for each character of its labels.
fn large_query(megabytes: usize) -> String {
    labelled_series(megabytes * 11, &"\u{1}".repeat(15_000))
}

#[test]
fn a_response_beyond_the_size_limit_is_an_error() {
    let fixture = QueryFixture::start();
    let mut socket = fixture.send(&fixture.viewer, &large_query(80));
    assert_eq!(read_status(&socket), 422);
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("a body");
    assert!(text.contains("the response has over 64 MiB"), "{text}");
}

#[test]
fn unread_responses_share_a_memory_limit() {
    let fixture = QueryFixture::start();
    let sockets = [(); 5].map(|()| {
        let socket = fixture.send(&fixture.viewer, &large_query(60));
        assert_eq!(read_status(&socket), 200);
        socket
    });
    let is_complete = |mut socket: &TcpStream| {
        let mut body = Vec::new();
        socket.read_to_end(&mut body).is_ok() && body.ends_with(b"]}}")
    };
    assert_eq!([&sockets[0], &sockets[4]].map(is_complete), [false, true]);
}

#[test]
fn one_account_cannot_hold_all_permits_for_queries() {
    let fixture = QueryFixture::start();
    let _slow = fixture.start_slow_queries(40);
    assert_eq!(read_status(&fixture.send(&fixture.root, "1")), 200);
}

#[test]
fn a_query_is_cancelled_when_its_client_disconnects() {
    let fixture = QueryFixture::start();
    drop(fixture.start_slow_queries(2));
    let socket = fixture.send(&fixture.viewer, "1");
    // The slow queries would end by themselves after 30 seconds.
    socket
        .set_read_timeout(Some(Duration::from_secs(20)))
        .expect("set");
    assert_eq!(read_status(&socket), 200);
}
