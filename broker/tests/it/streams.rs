//! Tests what streams do with their records and their files: retention, compaction, disk space, and their replicas.
//!
//! Retention runs when a broker starts and then every ten seconds. So each test checks several things after one wait.

mod claims;
mod compaction;
mod disk_space;
mod replicas;
mod retention;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::support::{LineClient, try_http, wait_until};

/// The flags for segments of 1 MiB, whose size on the disk matches the number of bytes that were sent.
const SMALL_SEGMENTS: [&str; 2] = ["--segment-size=1MiB", "--compression=none"];

/// These keys select the first and the second of two partitions.
const KEYS: [&str; 2] = ["a", "d"];

/// Sends a request such as `GET /streams`, and checks that it succeeds. A body of null stands for none.
#[track_caller]
pub fn request(http: SocketAddr, request: &str, body: Value) -> Value {
    let head = format!("{request} HTTP/1.1\r\nContent-Type: application/json\r\n");
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let (status, response) = try_http(http, &head, &body).expect("HTTP is served");
    assert!(status < 300, "{request}: {status} {response}");
    serde_json::from_str(&response).unwrap_or_default()
}

/// Creates a stream that claims `name/#`. Returns the ids of its partitions.
#[track_caller]
pub fn create(http: SocketAddr, name: &str, partitions: u32, settings: Value) -> Vec<u64> {
    let topics = [format!("{name}/#")];
    let new =
        json!({"name": name, "topics": topics, "partitions": partitions, "settings": settings});
    partition_field(&request(http, "POST /streams", new), "id")
}

/// Returns a number of each partition of a stream.
fn partition_field(stream: &Value, field: &str) -> Vec<u64> {
    let partitions = stream["partitions"].as_array().expect("a list");
    partitions
        .iter()
        .map(|partition| partition[field].as_u64().expect("a number"))
        .collect()
}

/// Returns the start offset and the end offset of each partition of a stream.
#[track_caller]
pub fn offsets(http: SocketAddr, name: &str) -> Vec<Range<u64>> {
    let stream = request(http, &format!("GET /streams/{name}"), Value::Null);
    let [starts, ends] = ["start", "end"].map(|field| partition_field(&stream, field));
    starts
        .into_iter()
        .zip(ends)
        .map(|(start, end)| start..end)
        .collect()
}

/// Returns a command that stores 100 kB.
fn large_record(topic: &str, key: &str) -> String {
    format!("PRODUCE|{topic}|{key}|{}", "x".repeat(100_000))
}

/// Repeats a command while it is answered with `unavailable`. Returns its ACK.
#[track_caller]
fn ack_with_retry(client: &mut LineClient, command: &str) -> String {
    let ack = wait_until("the record is accepted", || {
        Some(client.request(command)).filter(|reply| !reply.starts_with("ERR|unavailable|"))
    });
    assert!(ack.starts_with("ACK|"), "{ack}");
    ack
}

/// Returns the MESSAGE lines of a partition from an offset on, or else the ERR line.
fn fetch(client: &mut LineClient, pattern: &str, partition: u64, from: u64) -> Vec<String> {
    let mut lines = client.listing(&format!("FETCH|{pattern}|{from}|{partition}|100000|0"));
    lines.retain(|line| !line.starts_with("END|"));
    lines
}

fn partition_dir(data_dir: &Path, partition: u64) -> PathBuf {
    data_dir.join(format!("partition_{partition}.log"))
}

/// Returns the files of a partition, each with its size in bytes.
fn partition_files(data_dir: &Path, partition: u64) -> Vec<(PathBuf, u64)> {
    let files = std::fs::read_dir(partition_dir(data_dir, partition)).expect("a directory");
    // A file may be deleted while the directory is listed.
    files
        .flatten()
        .filter_map(|file| Some((file.path(), file.metadata().ok()?.len())))
        .collect()
}
