//! The brokers of an `aklight-chaos` run. Each is a child process that runs this same program and listens on the
//! loopback interface.
//!
//! Each broker has a directory for its data. Its ports are reserved, so that no other socket gets them while the broker
//! is dead.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use aklight_app::port_reservation;
use aklight_common::BrokerId;
use aklight_protocol::HTTP_PORT_OFFSET;
use anyhow::Context;

use super::process::ChildProcess;

/// The size of a log segment. It is the smallest size that brokers accept, so that they start many new
/// segments within minutes. Each new segment needs disk space, so a broker soon notices that its disk is
/// full.
const SEGMENT_BYTES: u64 = 1 << 20;

/// A broker of the test cluster. Its process may be running or stopped.
pub struct TestBroker {
    pub id: BrokerId,
    /// The directory of the broker. If the broker has a disk of its own, the disk is mounted here.
    pub dir: PathBuf,
    /// The directory for the data of the broker, inside `dir`.
    pub data_dir: PathBuf,
    pub line_address: SocketAddr,
    pub http_address: SocketAddr,
    pub process: ChildProcess,
}

/// Prepares `count` brokers with their data in `dir`. Does not start them.
///
/// # Errors
/// When there are not enough free ports, or a directory cannot be created.
pub fn prepare(dir: &Path, count: usize) -> anyhow::Result<Vec<TestBroker>> {
    let peer_addresses: io::Result<Vec<_>> =
        (0..count).map(|_| port_reservation::reserve(0)).collect();
    let peer_addresses = peer_addresses.context("no port is free")?;
    let peers: Vec<String> = (1..)
        .zip(&peer_addresses)
        .map(|(id, peer)| format!("{id}@{peer}"))
        .collect();

    let mut brokers = Vec::new();
    for (id, peer) in (1_u64..).zip(&peer_addresses) {
        let broker_dir = dir.join(format!("broker{id}"));
        fs::create_dir_all(&broker_dir)
            .with_context(|| format!("{} cannot be created", broker_dir.display()))?;
        let data_dir = broker_dir.join("data");
        let port = port_reservation::reserve_with_offsets(&[HTTP_PORT_OFFSET])
            .context("no port is free")?;
        let local = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let line = local(port);
        let http = local(port + HTTP_PORT_OFFSET);
        let mut args = vec![
            "broker".to_owned(),
            format!("--node-id={id}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen={line}"),
            format!("--listen-http={http}"),
            format!("--segment-size={SEGMENT_BYTES}"),
        ];

        if count > 1 {
            args.push(format!("--listen-peer={peer}"));
            args.push(format!("--peers={}", peers.join(",")));
            args.push("--allow-faults".to_owned());
        }

        let process = ChildProcess::new(dir, format!("broker{id}"), None, args);
        brokers.push(TestBroker {
            id: BrokerId(id),
            dir: broker_dir,
            data_dir,
            line_address: line,
            http_address: http,
            process,
        });
    }
    Ok(brokers)
}

impl TestBroker {
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.data_dir)
    }
}

fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            // `blocks()` always counts units of 512 bytes, whatever the block size of the disk is.
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}
