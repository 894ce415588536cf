//! Supports `--require-auth`, which runs AKLight's brokers so that clients must authenticate.
//!
//! The bench does not derive access keys itself. It gives the brokers a fixed secret, and contains two keys that were
//! derived from that secret. The keys have the roles `producer` and `consumer`, so the brokers check permissions as
//! they do for real clients.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::ensure;
use memchr::memchr;

use super::excerpt;
use crate::connection::Connection;

/// The bytes 0 to 31 in Base64. A test in `crates/auth/src/secret.rs` checks that this secret gives the two keys below.
const SECRET: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

pub(super) const PRODUCER: &str = "producer.cSV0CV0pMW0Dlb_niL8aLt6_agRUj8UeZGv5De0b";
pub(super) const CONSUMER: &str = "consumer.4nDVIf6T4dwKzkA7BZEpPYXiu5zZSRiV_H_rfu-b";

/// Writes the secret into a broker's data directory.
pub(super) fn write_secret(dir: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    writeln!(options.open(dir.join("cluster.secret"))?, "{SECRET}")
}

/// Authenticates a new connection with `key`. Does nothing if `key` is `None`.
pub(super) fn authenticate(conn: &mut Connection, key: Option<&str>) -> anyhow::Result<()> {
    let Some(key) = key else { return Ok(()) };
    conn.round_trip(format!("AUTH|{key}\n").as_bytes(), |bytes| {
        let Some(end) = memchr(b'\n', bytes) else { return Ok(None) };
        ensure!(bytes.starts_with(b"OK\n"), "unexpected response: {}", excerpt(&bytes[..end]));
        Ok(Some(end + 1))
    })
}
