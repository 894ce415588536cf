//! The servers that are measured: child processes on the loopback interface, each in a folder of its own.
//!
//! A server listens on a reserved port. It counts as started when it answers its first request. To end a server, the
//! bench sends a signal to its process id. If the bench dies, the kernel kills its servers.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::clock::{now_ns, seconds_since};
use crate::peers::{Member, Safety, Setup, Way};
use crate::port::Port;
use crate::usage::{Cpu, Memory, disk_bytes};
use crate::wire::Wire;

/// How long to wait between two attempts to reach a starting server. The pause is short enough to distinguish a
/// startup time of 5 ms from one of 6 ms.
const ASK_EVERY: Duration = Duration::from_micros(200);

/// The maximum time that a server may take to start. It is long, because a server may read its whole log
/// before it answers.
const START_SECONDS_MAX: f64 = 60.0;

/// The maximum time that a server may take to shut down. It is long, because AKLight gives its clients five
/// seconds to read their replies, and everything takes longer under valgrind.
const END_SECONDS_MAX: f64 = 60.0;

/// A single server, or the servers of one cluster.
pub struct Fleet<'a> {
    way: &'a dyn Way,
    program: PathBuf,
    safety: Safety,
    is_prompt: bool,
    /// How long the first start of all servers took, in seconds.
    pub started_seconds: f64,
    dir: TempDir,
    members: Vec<Member>,
    children: Vec<Option<Child>>,
    companions: Vec<Child>,
    _ports: Vec<Port>,
}

impl<'a> Fleet<'a> {
    /// Starts `count` servers with empty folders. Then prepares them to receive records, for example by
    /// creating a stream.
    ///
    /// # Errors
    /// When the program is missing or does not start.
    pub fn start(
        way: &'a dyn Way,
        safety: Safety,
        is_prompt: bool,
        count: usize,
    ) -> anyhow::Result<Self> {
        let program = way
            .program()
            .with_context(|| format!("{}: its server is not installed", way.name()))?;
        let dir = TempDir::with_prefix("aklight-bench-").context("creating a folder")?;
        let ports = (0..3 * count).map(|_| Port::reserve()).collect::<Result<Vec<_>, _>>()?;
        let member = |of: &[Port]| Member {
            clients: of[0].address,
            peers: of[1].address,
            service: of[2].address,
        };
        let members = ports.chunks(3).map(member).collect();
        let children = (0..count).map(|_| None).collect();
        let started_seconds = 0.0;
        let mut fleet = Self {
            way,
            program,
            safety,
            is_prompt,
            started_seconds,
            dir,
            members,
            children,
            companions: Vec::new(),
            _ports: ports,
        };
        let begin_ns = now_ns();
        for number in 0..count {
            if let Some(command) = way.companion(fleet.members[number]) {
                let log = File::create(fleet.dir.path().join(format!("companion-{number}.log")))?;
                fleet.companions.push(spawn(command, log).context("starting a companion")?);
            }
            fleet.spawn(number)?;
        }
        for number in 0..count {
            fleet.await_greeting(number)?;
        }
        fleet.started_seconds = seconds_since(begin_ns);
        way.prepare(fleet.address(0), count)
            .with_context(|| format!("preparing {}", way.name()))?;
        Ok(fleet)
    }

    /// Starts a killed server again with the same folder and address, and waits until it is ready. Returns how many
    /// seconds that took.
    ///
    /// # Errors
    /// When it does not start.
    pub fn restart(&mut self, number: usize) -> anyhow::Result<f64> {
        let begin_ns = now_ns();
        self.spawn(number)?;
        self.await_greeting(number)?;
        Ok(seconds_since(begin_ns))
    }

    /// Kills a server with SIGKILL.
    ///
    /// # Errors
    /// When it was not running.
    pub fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        let mut child = self.children[number].take().context("the server is not running")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM to a server and waits until it has ended.
    ///
    /// # Errors
    /// When it was not running, or does not end.
    pub fn end(&mut self, number: usize) -> anyhow::Result<ExitStatus> {
        let child = self.children[number].as_mut().context("the server is not running")?;
        kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
        let begin_ns = now_ns();
        loop {
            if let Some(status) = child.try_wait()? {
                self.children[number] = None;
                return Ok(status);
            }
            ensure!(seconds_since(begin_ns) < END_SECONDS_MAX, "{} does not end", self.way.name());
            sleep(ASK_EVERY);
        }
    }

    /// Returns the address on which a server listens for clients.
    pub fn address(&self, number: usize) -> SocketAddr {
        self.members[number].clients
    }

    /// Returns the address on which a broker of AKLight serves HTTP.
    pub fn http_address(&self, number: usize) -> SocketAddr {
        self.members[number].service
    }

    /// Returns the processor time that all servers have used so far.
    pub fn cpu(&self) -> Cpu {
        Cpu::of(&self.pids())
    }

    /// Returns the memory of all servers together.
    pub fn memory(&self) -> Memory {
        Memory::of(&self.pids())
    }

    /// Returns the number of bytes that all servers together use on the disk.
    pub fn disk_bytes(&self) -> u64 {
        (0..self.members.len()).map(|number| disk_bytes(&self.data_dir(number))).sum()
    }

    /// Returns the process id of a server, if it is running.
    pub fn pid(&self, number: usize) -> Option<u32> {
        self.children[number].as_ref().map(Child::id)
    }

    fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().map(Child::id).collect()
    }

    /// Returns the folder in which a server stores its records.
    pub fn data_dir(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("server-{number}"))
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("server-{number}.log"))
    }

    fn spawn(&mut self, number: usize) -> anyhow::Result<()> {
        let dir = self.data_dir(number);
        fs::create_dir_all(&dir)?;
        let members = if self.members.len() > 1 { self.members.as_slice() } else { &[] };
        let setup = Setup {
            dir: &dir,
            own: self.members[number],
            safety: self.safety,
            is_prompt: self.is_prompt,
            members,
            number,
        };
        let mut command = self.way.command(&self.program, &setup)?;
        let log = File::create(self.log_path(number))?;
        command.current_dir(&dir);
        let child =
            spawn(command, log).with_context(|| format!("starting {}", self.program.display()))?;
        self.children[number] = Some(child);
        Ok(())
    }

    fn await_greeting(&mut self, number: usize) -> anyhow::Result<()> {
        let begin_ns = now_ns();
        loop {
            let said =
                Wire::connect(self.address(number)).and_then(|mut wire| self.way.greet(&mut wire));
            let Err(error) = said else { return Ok(()) };
            let child = self.children[number].as_mut().context("the server was not started")?;
            if let Some(status) = child.try_wait()? {
                let log = fs::read_to_string(self.log_path(number)).unwrap_or_default();
                bail!("{} ended with {status}; its log:\n{log}", self.way.name());
            }
            if seconds_since(begin_ns) > START_SECONDS_MAX {
                return Err(error).with_context(|| format!("{} does not answer", self.way.name()));
            }
            sleep(ASK_EVERY);
        }
    }
}

impl Drop for Fleet<'_> {
    fn drop(&mut self) {
        // SIGKILL is safe here, because the data is deleted with its folder anyway.
        for mut child in self.children.drain(..).flatten().chain(self.companions.drain(..)) {
            if let Ok(pid) = i32::try_from(child.id()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            let _ = child.wait();
        }
    }
}

/// Starts a process that writes its output to `log`. The kernel kills it when the bench ends.
///
/// # Errors
/// When it does not start.
pub fn spawn(mut command: Command, log: File) -> std::io::Result<Child> {
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // SAFETY: prctl is a system call. It needs no lock that another thread could hold during the fork.
    unsafe {
        command.pre_exec(|| set_pdeathsig(Signal::SIGKILL).map_err(Into::into));
    }
    command.spawn()
}
