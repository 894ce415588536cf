//! Helpers of the broker's tests. Those that other crates use too are in `aklight_testkit`.

pub mod auth;
pub mod in_process;
pub mod load;
pub mod peer_client;
pub mod tmpfs;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use aklight_common::clock::{Clock, SystemClock};
pub use aklight_testkit::http::{get, json, post, try_http};
pub use aklight_testkit::{
    BrokerProcess, LineClient, TIMEOUT, broker_command as command, cluster, wait_until,
};
use serde_json::Value;
use tempfile::TempDir;

pub const TWO_PARTITIONS: &[&str] = &["--partitions", "2"];

/// The flags for a broker with one partition, which keeps two segments of 1 MiB each. The segments are
/// not compressed, so their size on the disk matches the number of bytes that were sent.
pub const TWO_SEGMENTS: [&str; 4] = [
    "--partitions=1",
    "--segment-size=1MiB",
    "--retention-size=2MiB",
    "--compression=none",
];

/// Starts a broker in a new data directory.
pub fn start_broker(flags: &[&str]) -> (TempDir, BrokerProcess) {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = BrokerProcess::start_with(dir.path(), flags);
    (dir, broker)
}

pub fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}

/// Returns the partition of a key: its DJB2 hash modulo 2. It is computed here, so that the tests do not rely on the
/// tested code.
pub fn partition_of(key: &str) -> u32 {
    key.bytes().fold(5381_u32, |h, b| {
        h.wrapping_mul(33).wrapping_add(u32::from(b))
    }) % 2
}

/// Stores a record with the key `k`.
#[track_caller]
pub fn produce(client: &mut LineClient, topic: &str, payload: &Value) {
    let payload = payload.to_string().replace('\\', r"\\");
    client.acked(&format!("PRODUCE|{topic}|k|{payload}"));
}

/// Creates a stream with one partition that claims a pattern, at a broker that requires no login.
#[track_caller]
pub fn create_stream(broker: &BrokerProcess, name: &str, pattern: &str) {
    let stream = serde_json::json!({"name": name, "topics": [pattern]});
    let (status, body) = post(broker.http, "/streams", &stream.to_string());
    assert_eq!(status, 201, "{body}");
}

#[track_caller]
pub fn delete_stream(broker: &BrokerProcess, name: &str) {
    let head = format!("DELETE /streams/{name} HTTP/1.1\r\n");
    let (status, body) = try_http(broker.http, &head, "").expect("HTTP is served");
    assert_eq!(status, 204, "{body}");
}

/// Returns the start offset and the end offset of partition 0.
pub fn log_range(client: &mut LineClient) -> std::ops::Range<u64> {
    let lines = client.listing("CLUSTER");
    let line = lines
        .iter()
        .find(|line| line.starts_with("PARTITION|"))
        .expect("a partition");
    let field = |nth| {
        line.split('|')
            .nth(nth)
            .and_then(|text| text.parse::<u64>().ok())
            .expect(line)
    };
    field(3)..field(4)
}

/// Returns the connection if the broker has accepted it.
pub fn if_accepted(mut client: LineClient) -> Option<LineClient> {
    client.try_send("PING|in").ok()?;
    (client.try_line().ok()?? == "PONG|in").then_some(client)
}

/// Connects, and sends these bytes. A read from the socket fails after [`TIMEOUT`].
pub fn send_raw(address: SocketAddr, bytes: impl AsRef<[u8]>) -> TcpStream {
    let mut socket = open_socket(address);
    socket.write_all(bytes.as_ref()).expect("sent");
    socket
}

/// Connects. A read from the socket fails after [`TIMEOUT`].
pub fn open_socket(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).expect("the broker listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set");
    socket
}

/// Reads an HTTP response up to the end of its status code, and returns that code.
pub fn read_status(mut socket: &TcpStream) -> u16 {
    let mut start = [0; 12];
    socket.read_exact(&mut start).expect("a response");
    let start = String::from_utf8_lossy(&start);
    start
        .strip_prefix("HTTP/1.1 ")
        .and_then(|code| code.parse().ok())
        .expect(&start)
}

/// Returns the content of a broker's `broker.json`.
pub fn read_identity(data_dir: &Path) -> Value {
    let text = std::fs::read_to_string(data_dir.join("broker.json")).expect("its identity");
    serde_json::from_str(&text).expect("JSON")
}

/// Returns whether a file contains a text.
pub fn file_contains(path: &Path, text: &[u8]) -> bool {
    find_bytes(&std::fs::read(path).expect("there"), text).is_some()
}

/// Flips a bit in the first occurrence of `text` in a file.
pub fn corrupt(path: &Path, text: &[u8]) {
    edit_file(path, |bytes| {
        let position = find_bytes(bytes, text).expect("stored");
        bytes[position] ^= 0x10;
    });
}

pub fn edit_file(path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).expect("there");
    edit(&mut bytes);
    std::fs::write(path, &bytes).expect("written");
}

fn find_bytes(bytes: &[u8], text: &[u8]) -> Option<usize> {
    // The search skips the megabytes of preallocated zeros at the end of a segment. Searching them is slow in a debug
    // build on a busy host. If the test has isolated a leader, that leader would lose its leadership during the
    // search.
    const ZEROS: [u8; 4096] = [0; 4096];
    let empty = bytes
        .rchunks(ZEROS.len())
        .take_while(|chunk| *chunk == ZEROS)
        .count();
    bytes[..bytes.len() - empty * ZEROS.len()]
        .windows(text.len())
        .position(|window| window == text)
}
