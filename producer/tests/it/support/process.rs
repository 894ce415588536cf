//! Runs the real program as a process, and reads its state from `/proc`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The longest time that a test waits for anything. It is far more than needed, because the host
/// may be busy.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Calls `check` repeatedly until it returns a value, and returns that value.
pub fn wait_until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A running producer, which is killed when it is dropped.
pub struct ProducerProcess {
    child: Child,
    log: PathBuf,
    _dir: tempfile::TempDir,
}

impl ProducerProcess {
    /// Starts a producer that measures five times a second, and watches no containers.
    pub fn start(brokers: &str, spool: &Path) -> Self {
        Self::start_with(brokers, spool, &["--docker=off"])
    }

    /// Starts a producer with further flags.
    pub fn start_with(brokers: &str, spool: &Path, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let child = Command::new(env!("CARGO_BIN_EXE_aklight-producer"))
            .args(["--id", "p1", "--brokers", brokers, "--spool-dir"])
            .arg(spool)
            .args(flags)
            .env("AKLIGHT_INTERVAL", "200ms")
            .env_remove("DOCKER_HOST")
            .stdin(Stdio::null())
            .stderr(fs::File::create(&log).expect("a log"))
            .spawn()
            .expect("started");
        Self { child, log, _dir: dir }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns what the producer has logged.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    /// Returns the id of the child process called `name`. Both its short name (in `ps`) and its
    /// whole command line (in `ps aux`) must match `name`.
    pub fn collector(&self, name: &str) -> Option<u32> {
        // The kernel truncates the short name (`comm`) to 15 bytes, so only these are compared.
        let short = &name[..name.len().min(15)];
        children(self.pid()).into_iter().find(|pid| {
            let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let cmdline = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            comm.trim() == short && cmdline.trim_end_matches('\0') == name
        })
    }

    /// Returns the collector that watches containers.
    pub fn docker_collector(&self) -> Option<u32> {
        self.collector("docker_collector")
    }

    /// Waits until the three collectors that always run have set their process names. Returns
    /// their process ids.
    pub fn collectors(&self) -> [u32; 3] {
        ["cpu_collector", "mem_collector", "disk_collector"]
            .map(|name| wait_until(name, || self.collector(name)))
    }

    pub fn signal(&self, signal: Signal) {
        send(self.pid(), signal);
    }

    pub fn wait(&mut self) -> ExitStatus {
        wait_until("the producer's end", || self.child.try_wait().expect("a child"))
    }

    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        self.wait();
    }
}

impl Drop for ProducerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the producer's log:\n{}", self.log());
        }
    }
}

pub fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).expect("a process");
}

/// Returns the child processes of `parent`.
fn children(parent: u32) -> Vec<u32> {
    let processes = fs::read_dir("/proc").expect("proc");
    processes
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid| state_and_parent(*pid).is_some_and(|(_, ppid)| ppid == parent))
        .collect()
}

/// Returns whether a process is running. Returns false for a zombie, which is a process that has
/// ended but was not waited for.
pub fn alive(pid: u32) -> bool {
    state_and_parent(pid).is_some_and(|(state, _)| state != 'Z')
}

fn state_and_parent(pid: u32) -> Option<(char, u32)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}
