//! Starts, kills and restarts the brokers of an `aklight chaos` run. Each broker is a child process that
//! runs this same program and listens on the loopback interface.
//!
//! Each broker has a folder for its data and a file for its output. Its ports are reserved, so that no other
//! socket gets them while the broker is dead.
//!
//! Invariant: no broker outlives this process. Dropping a [`Broker`] kills the broker's process. If this
//! process dies unexpectedly, the kernel kills all brokers, including paused ones.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use aklight_broker::config::HTTP_ABOVE;
use aklight_common::{BrokerId, ports};
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

use crate::child;

/// The size of a log segment. It is the smallest size that brokers accept, so that they start many new
/// segments within minutes. Each new segment needs disk space, so a broker soon notices that its disk is
/// full.
const SEGMENT_BYTES: u64 = 1 << 20;

/// How long a broker may take to shut down. `docker stop` allows the same time in the project's compose file.
const END_MAX: Duration = Duration::from_secs(20);

/// The interval between checks whether a process has ended.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// One broker, whether it runs or not.
pub struct Broker {
    /// The broker's id.
    pub id: BrokerId,
    /// The folder of the broker. If the broker has a disk of its own, the disk is mounted here.
    pub home: PathBuf,
    /// The folder for the data of the broker, inside `home`.
    pub data: PathBuf,
    /// The address for the line protocol.
    pub line: SocketAddr,
    /// The address for HTTP.
    pub http: SocketAddr,
    /// The file for the output of the process.
    pub said: PathBuf,
    args: Vec<String>,
    child: Option<Child>,
    /// Whether the process was asked to end and may still be running.
    is_ending: bool,
}

/// Prepares `count` brokers with their data in `dir`. Does not start them.
///
/// # Errors
/// When there are not enough free ports, or a folder cannot be created.
pub fn prepare(dir: &Path, count: usize) -> anyhow::Result<Vec<Broker>> {
    let peer_addresses: io::Result<Vec<_>> = (0..count).map(|_| ports::reserve(0)).collect();
    let peer_addresses = peer_addresses.context("no port is free")?;
    let peers: Vec<String> =
        (1..).zip(&peer_addresses).map(|(id, peer)| format!("{id}@{peer}")).collect();
    let mut brokers = Vec::new();
    for (id, peer) in (1_u64..).zip(&peer_addresses) {
        let home = dir.join(format!("broker{id}"));
        fs::create_dir_all(&home)
            .with_context(|| format!("{} cannot be created", home.display()))?;
        let data = home.join("data");
        let port = ports::reserve_with(&[HTTP_ABOVE]).context("no port is free")?;
        let local = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let (line, http) = (local(port), local(port + HTTP_ABOVE));
        let mut args = vec![
            "broker".to_owned(),
            format!("--node-id={id}"),
            format!("--data-dir={}", data.display()),
            format!("--listen={line}"),
            format!("--listen-http={http}"),
            format!("--segment-bytes={SEGMENT_BYTES}"),
        ];
        if count > 1 {
            args.push(format!("--listen-peer={peer}"));
            args.push(format!("--peers={}", peers.join(",")));
            args.push("--allow-faults".to_owned());
        }
        let said = dir.join(format!("broker{id}.log"));
        let id = BrokerId(id);
        let (child, is_ending) = (None, false);
        brokers.push(Broker { id, home, data, line, http, said, args, child, is_ending });
    }
    Ok(brokers)
}

impl Broker {
    /// Starts the broker. Does nothing if it is running.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn start(&mut self) -> anyhow::Result<()> {
        if self.is_ending {
            self.kill();
        }
        if self.child.is_some() {
            return Ok(());
        }
        let said = OpenOptions::new().create(true).append(true).open(&self.said);
        let said: File =
            said.with_context(|| format!("{} cannot be opened", self.said.display()))?;
        // If this process dies, the kernel sends the broker SIGKILL. That signal is used because a paused broker
        // reacts to no other. An orderly shutdown is not needed, because no process is left to wait for the
        // broker.
        let child = child::command(&self.args, Signal::SIGKILL)
            // The environment is cleared, because the user may have set variables for other brokers.
            .env_clear()
            .stdout(Stdio::from(said.try_clone()?))
            .stderr(Stdio::from(said))
            .spawn()
            .with_context(|| format!("broker{} cannot be started", self.id))?;
        self.child = Some(child);
        Ok(())
    }

    /// Returns the exit status if the process has ended without being asked to.
    pub fn ended_by_itself(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Kills the process with SIGKILL and waits until it has ended.
    pub fn kill(&mut self) {
        self.is_ending = false;
        if let Some(mut child) = self.child.take() {
            // Errors are ignored, because the process may already be dead.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal to the process if it is running.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child
            && let Ok(pid) = i32::try_from(child.id())
        {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Shuts the broker down with SIGTERM.
    ///
    /// # Errors
    /// When the broker did not end in time and was killed, or when it ended with an error.
    pub async fn end(&mut self) -> Result<(), String> {
        self.is_ending = true;
        self.signal(Signal::SIGCONT);
        self.signal(Signal::SIGTERM);
        let Some(child) = &mut self.child else { return Ok(()) };
        let ended = async {
            loop {
                if let Ok(Some(status)) = child.try_wait() {
                    return status;
                }
                sleep(LOOK_EVERY).await;
            }
        };
        let ended = timeout(END_MAX, ended).await;
        self.kill();
        match ended {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("broker{} ended with {status} after SIGTERM", self.id)),
            Err(_) => Err(format!("broker{} still runs {END_MAX:?} after SIGTERM", self.id)),
        }
    }

    /// Returns the lines of the broker's output that report a panic.
    pub fn panics(&self) -> Vec<String> {
        let said = fs::read(&self.said).unwrap_or_default();
        let said = String::from_utf8_lossy(&said);
        said.lines().filter(|line| line.contains("panicked at")).map(str::to_owned).collect()
    }

    /// Returns the number of bytes that the broker's data takes on the disk.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.data)
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.kill();
    }
}

fn disk_bytes(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            // `blocks()` always counts units of 512 bytes, whatever the block size of the disk is.
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}
