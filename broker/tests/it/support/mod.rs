//! Helpers of the broker's tests. Those that other crates use too are in `aklight_testkit`.

pub mod in_process;
pub mod load;
pub mod peer_client;
pub mod tmpfs;
pub mod tokens;

use std::path::Path;

pub use aklight_testkit::http::{get, json, post, try_http};
pub use aklight_testkit::{
    BrokerProcess, Nc, TIMEOUT, broker_command as command, cluster, wait_until,
};

/// The flags for a broker with one partition, which keeps two segments of 1 MiB each. The segments are
/// not compressed, so their size on the disk matches the number of bytes that were sent.
pub const TWO_SEGMENTS: [&str; 8] = [
    "--partitions",
    "1",
    "--segment-size",
    "1048576",
    "--retention-size",
    "2097152",
    "--compression",
    "none",
];

/// Returns whether a file contains a text.
pub fn file_contains(path: &Path, text: &[u8]) -> bool {
    find_bytes(&std::fs::read(path).expect("there"), text).is_some()
}

/// Flips a bit in the first occurrence of `text` in a file.
pub fn corrupt(path: &Path, text: &[u8]) {
    let mut bytes = std::fs::read(path).expect("there");
    let at = find_bytes(&bytes, text).expect("stored");
    bytes[at] ^= 0x10;
    std::fs::write(path, &bytes).expect("written");
}

fn find_bytes(bytes: &[u8], text: &[u8]) -> Option<usize> {
    // The search skips the megabytes of preallocated zeros at the end of a segment. Searching them is slow in a debug
    // build on a busy host. If the test has isolated a leader, that leader would lose its leadership during the
    // search.
    const ZEROS: [u8; 4096] = [0; 4096];
    let empty = bytes.rchunks(ZEROS.len()).take_while(|chunk| *chunk == ZEROS).count();
    bytes[..bytes.len() - empty * ZEROS.len()].windows(text.len()).position(|window| window == text)
}
