//! The servers that are measured: child processes on the loopback interface, each in a directory of its own.
//!
//! A server listens on a reserved port. It counts as started when it responds to its first request. To stop a server,
//! the bench sends a signal to its process id. If the bench dies, the kernel kills its servers.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::clock::{now_ns, seconds_since};
use crate::connection::Connection;
use crate::port_reservation::ReservedPort;
use crate::systems::{Durability, ServerAddresses, ServerConfig, SystemDriver};
use crate::usage::{CpuTime, MemoryUsage, disk_bytes};

/// How long to wait between two attempts to reach a starting server. The pause is short enough to distinguish a
/// startup time of 5 ms from one of 6 ms.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// The maximum time that a server may take to start. It is long, because a server may read its whole log
/// before it responds.
const START_SECONDS_MAX: f64 = 60.0;

/// What a server's configuration favours, if the system has such a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerTuning {
    Throughput,
    LowLatency,
}

/// A single server, or the servers of one cluster.
pub struct ServerGroup<'a> {
    driver: &'a dyn SystemDriver,
    program: PathBuf,
    durability: Durability,
    tuning: ServerTuning,
    /// How long the first start of all servers took, in seconds.
    pub startup_seconds: f64,
    dir: TempDir,
    members: Vec<ServerAddresses>,
    children: Vec<Option<Child>>,
    sidecars: Vec<Child>,
    _ports: Vec<ReservedPort>,
}

impl<'a> ServerGroup<'a> {
    /// Starts `count` servers with empty directories. Then prepares them to receive records, for example by
    /// creating a stream.
    ///
    /// # Errors
    /// When the program is missing or does not start.
    pub fn start(
        driver: &'a dyn SystemDriver,
        durability: Durability,
        tuning: ServerTuning,
        count: usize,
    ) -> Result<Self> {
        let program = driver
            .program()
            .with_context(|| format!("{}: its server is not installed", driver.name()))?;
        let dir = TempDir::with_prefix("aklight-bench-").context("creating a directory")?;
        let ports = (0..3 * count)
            .map(|_| ReservedPort::reserve())
            .collect::<Result<Vec<_>, _>>()?;
        let member = |ports: &[ReservedPort]| ServerAddresses {
            clients: ports[0].address,
            peers: ports[1].address,
            service: ports[2].address,
        };
        let members = ports.chunks(3).map(member).collect();
        let children = (0..count).map(|_| None).collect();
        let mut servers = Self {
            driver,
            program,
            durability,
            tuning,
            startup_seconds: 0.0,
            dir,
            members,
            children,
            sidecars: Vec::new(),
            _ports: ports,
        };

        let begin_ns = now_ns();
        for number in 0..count {
            if let Some(command) = driver.sidecar(servers.members[number]) {
                let log = File::create(servers.dir.path().join(format!("companion-{number}.log")))?;
                servers
                    .sidecars
                    .push(spawn(command, log).context("starting a sidecar")?);
            }
            servers.spawn(number)?;
        }

        for number in 0..count {
            servers.await_ready(number)?;
        }
        servers.startup_seconds = seconds_since(begin_ns);
        driver
            .prepare(servers.address(0), count)
            .with_context(|| format!("preparing {}", driver.name()))?;
        Ok(servers)
    }

    /// Starts a killed server again with the same directory and address, and waits until it is ready. Returns how many
    /// seconds that took.
    pub fn restart(&mut self, number: usize) -> Result<f64> {
        let begin_ns = now_ns();
        self.spawn(number)?;
        self.await_ready(number)?;
        Ok(seconds_since(begin_ns))
    }

    /// Kills a server with SIGKILL.
    ///
    /// # Errors
    /// When it was not running.
    pub fn kill(&mut self, number: usize) -> Result<()> {
        let mut child = self.children[number]
            .take()
            .context("the server is not running")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Returns the address on which a server listens for clients.
    pub fn address(&self, number: usize) -> SocketAddr {
        self.members[number].clients
    }

    /// Returns the address on which a broker of AKLight serves HTTP.
    pub fn http_address(&self, number: usize) -> SocketAddr {
        self.members[number].service
    }

    /// Returns the CPU time that all servers have used so far.
    pub fn cpu(&self) -> CpuTime {
        CpuTime::from_pids(&self.pids())
    }

    /// Returns the memory of all servers together.
    pub fn memory(&self) -> MemoryUsage {
        MemoryUsage::from_pids(&self.pids())
    }

    /// Returns the number of bytes that all servers together use on the disk.
    pub fn disk_bytes(&self) -> u64 {
        (0..self.members.len())
            .map(|number| disk_bytes(&self.data_dir(number)))
            .sum()
    }

    pub fn pid(&self, number: usize) -> Option<u32> {
        self.children[number].as_ref().map(Child::id)
    }

    fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().map(Child::id).collect()
    }

    /// Returns the directory in which a server stores its records.
    pub fn data_dir(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("server-{number}"))
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("server-{number}.log"))
    }

    fn spawn(&mut self, number: usize) -> Result<()> {
        let dir = self.data_dir(number);
        fs::create_dir_all(&dir)?;
        let members = if self.members.len() > 1 {
            self.members.as_slice()
        } else {
            &[]
        };
        let config = ServerConfig {
            dir: &dir,
            own: self.members[number],
            durability: self.durability,
            low_latency: self.tuning == ServerTuning::LowLatency,
            members,
            number,
        };
        let mut command = self.driver.command(&self.program, &config)?;
        let log = File::create(self.log_path(number))?;
        command.current_dir(&dir);

        let child =
            spawn(command, log).with_context(|| format!("starting {}", self.program.display()))?;
        self.children[number] = Some(child);
        Ok(())
    }

    fn await_ready(&mut self, number: usize) -> Result<()> {
        let begin_ns = now_ns();
        loop {
            let result = Connection::connect(self.address(number))
                .and_then(|mut conn| self.driver.handshake(&mut conn));
            let Err(error) = result else { return Ok(()) };
            let child = self.children[number]
                .as_mut()
                .context("the server was not started")?;
            if let Some(status) = child.try_wait()? {
                let log = fs::read_to_string(self.log_path(number)).unwrap_or_default();
                bail!(
                    "{} ended with {status}; its log:\n{log}",
                    self.driver.name()
                );
            }
            if seconds_since(begin_ns) > START_SECONDS_MAX {
                return Err(error)
                    .with_context(|| format!("{} does not respond", self.driver.name()));
            }
            sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for ServerGroup<'_> {
    fn drop(&mut self) {
        // SIGKILL is safe here, because the data is deleted with its directory anyway.
        for mut child in self
            .children
            .drain(..)
            .flatten()
            .chain(self.sidecars.drain(..))
        {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Starts a process that writes its output to `log`. The kernel kills it when the bench ends.
pub fn spawn(mut command: Command, log: File) -> std::io::Result<Child> {
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    // SAFETY: prctl is a system call. It needs no lock that another thread could hold during the fork.
    unsafe {
        command.pre_exec(|| set_pdeathsig(Signal::SIGKILL).map_err(Into::into));
    }
    command.spawn()
}
