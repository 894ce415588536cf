//! Starts a broker as a separate process.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use aklight_app::port_reservation;
use nix::sys::signal::Signal;

use crate::process::{RunningProcess, program};
use crate::{LineClient, TIMEOUT};

/// The text that a broker logs when it serves clients.
pub(crate) const READY_LOG_TEXT: &str = "serves clients on ";

/// A running broker. It is killed when this value is dropped.
pub struct BrokerProcess {
    process: RunningProcess,
    /// The address for the line protocol. [`Self::spawn`] leaves it unspecified.
    pub address: SocketAddr,
    /// The address for HTTP. [`Self::spawn`] leaves it unspecified.
    pub http: SocketAddr,
}

impl BrokerProcess {
    /// Starts a broker on ephemeral ports, and waits until it serves clients.
    pub fn start(data_dir: &Path) -> Self {
        Self::start_with(data_dir, &[])
    }

    /// Like [`Self::start`], with more flags.
    pub fn start_with(data_dir: &Path, flags: &[&str]) -> Self {
        Self::start_command(broker_command(data_dir, flags))
    }

    /// Like [`Self::start_with`], with a limit on open files that the broker cannot raise.
    pub fn start_with_fd_limit(data_dir: &Path, flags: &[&str], limit: u64) -> Self {
        let broker = broker_command(data_dir, flags);
        let mut command = Command::new("prlimit");
        command
            .arg(format!("--nofile={limit}"))
            .arg(broker.get_program())
            .args(broker.get_args())
            .stdin(Stdio::null());
        for (name, value) in broker.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        Self::start_command(command)
    }

    fn start_command(command: Command) -> Self {
        let mut broker = Self::spawn_command(command);
        let line = broker.wait_for_log(READY_LOG_TEXT);
        (broker.address, broker.http) = parse_addresses(&line).expect("both addresses");
        broker
    }

    /// Like [`Self::start_with`], on a port from [`free_port`]. Commands can then derive the HTTP port from it, and a
    /// restarted broker can have the same one.
    pub fn start_on(port: u16, data_dir: &Path, flags: &[&str]) -> Self {
        Self::start_with(
            data_dir,
            &[&["--listen", &format!("127.0.0.1:{port}")], flags].concat(),
        )
    }

    /// Starts the process, and does not wait until it serves clients.
    pub fn spawn(data_dir: &Path, flags: &[&str]) -> Self {
        Self::spawn_command(broker_command(data_dir, flags))
    }

    fn spawn_command(mut command: Command) -> Self {
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        command.stderr(Stdio::piped());
        let process = RunningProcess::start_with_timeout(command, TIMEOUT);
        Self {
            process,
            address: unspecified,
            http: unspecified,
        }
    }

    /// Opens a connection for the line protocol.
    pub fn connect(&self) -> LineClient {
        LineClient::connect(self.address)
    }

    /// Kills the broker with SIGKILL, and waits until it has exited.
    pub fn kill(mut self) {
        self.process.kill();
    }

    /// Stops the broker with SIGTERM, and waits until it has exited.
    pub fn terminate(mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait()
    }
}

impl Deref for BrokerProcess {
    type Target = RunningProcess;

    fn deref(&self) -> &RunningProcess {
        &self.process
    }
}

impl DerefMut for BrokerProcess {
    fn deref_mut(&mut self) -> &mut RunningProcess {
        &mut self.process
    }
}

/// Returns the command that starts a broker. Without `--listen` in `flags`, the ports are ephemeral.
pub fn broker_command(data_dir: &Path, flags: &[&str]) -> Command {
    // Cargo builds only the programs of the package under test. So the broker's tests cannot run `aklight broker`.
    let is_broker_test = std::env::var("CARGO_PKG_NAME").is_ok_and(|name| name == "aklight-broker");
    let mut command = program(if is_broker_test {
        "aklight-broker"
    } else {
        "aklight"
    });
    command
        .args((!is_broker_test).then_some("broker"))
        .arg("--data-dir")
        .arg(data_dir);
    if !flags.contains(&"--listen") {
        command.args(["--listen", "127.0.0.1:0"]);
    }

    // Its own metrics would keep a broker from being idle. A flag overrides the variable.
    command.env("AKLIGHT_SELF_SCRAPE_INTERVAL", "0");
    command
        .args(flags)
        .env_remove("RUST_LOG")
        .env("NO_COLOR", "1");
    command
}

/// Reserves consecutive client ports, one for each broker, and returns the first. Also reserves each broker's default
/// HTTP port (client port + 70) and peer port (client port + 90).
pub fn free_ports(brokers: u16) -> u16 {
    let offsets: Vec<u16> = (0..brokers)
        .flat_map(|n| [n, n + 70, n + 90])
        .skip(1)
        .collect();
    port_reservation::reserve_with_offsets(&offsets).expect("free ports")
}

/// Reserves the ports of one broker, and returns its client port.
pub fn free_port() -> u16 {
    free_ports(1)
}

fn parse_addresses(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let (_, rest) = line.split_once(READY_LOG_TEXT)?;
    let (address, rest) = rest.split_once(" and HTTP on ")?;
    let (http, _) = rest.split_once(',')?;
    Some((address.parse().ok()?, http.parse().ok()?))
}
