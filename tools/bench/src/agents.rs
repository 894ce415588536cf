//! The agents that the bench compares: AKLight's producer, collectd and node_exporter. An agent is a
//! program that measures its own host once a second.
//!
//! Each agent measures only the host, so the producer does not use a container engine. The producer sends its values to
//! a dedicated broker. collectd writes CSV files. node_exporter is scraped each second. The measured cost of an agent
//! covers all its processes, but not the broker or the scraper.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use memchr::memmem;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::connection::Connection;
use crate::port_reservation::ReservedPort;
use crate::programs::find_in_path;
use crate::server::{ServerGroup, spawn};
use crate::systems::aklight::{Aklight, clear_aklight_env};
use crate::systems::{Durability, SystemDriver as _};
use crate::usage::{disk_bytes, process_tree};

/// How often each agent measures the host.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The plugins that collectd loads. `csv` writes the values, and the others measure them. AKLight's
/// producer has equivalents of `cpu`, `memory`, `disk`, `interface` and `df`, but not of `load` and
/// `processes`.
const PLUGINS: [&str; 8] = [
    "cpu",
    "memory",
    "load",
    "disk",
    "interface",
    "df",
    "processes",
    "csv",
];

/// A monitoring program that measures the host: AKLight's producer, or a program that it is compared with.
#[derive(Debug, Clone)]
pub enum MonitoringAgent {
    /// `aklight producer`, which sends to a broker.
    Producer(Aklight),
    /// collectd, which writes files.
    Collectd,
    /// Prometheus's node_exporter, which is scraped.
    NodeExporter,
}

/// Returns the monitoring programs (agents) that the bench compares. AKLight's producer comes first.
pub fn all(aklight: &Path) -> [MonitoringAgent; 3] {
    [
        MonitoringAgent::Producer(Aklight::new(aklight)),
        MonitoringAgent::Collectd,
        MonitoringAgent::NodeExporter,
    ]
}

impl MonitoringAgent {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Producer(_) => "aklight producer",
            Self::Collectd => "collectd",
            Self::NodeExporter => "node exporter",
        }
    }

    /// Returns the path of the agent's program, if it is found.
    pub fn program(&self) -> Option<PathBuf> {
        match self {
            Self::Producer(aklight) => aklight.program(),
            Self::Collectd => find_in_path("collectd"),
            Self::NodeExporter => find_in_path("prometheus-node-exporter"),
        }
    }

    /// Starts the monitoring agent, and the broker or client that receives its values.
    pub fn start(&self) -> Result<RunningAgent<'_>> {
        let program = self.program().context("its program is not installed")?;
        let dir = TempDir::with_prefix("aklight-bench-agent-").context("creating a directory")?;
        let mut command = Command::new(program);
        let port = ReservedPort::reserve()?;
        let output = match self {
            Self::Producer(aklight) => {
                let broker = ServerGroup::start(aklight, Durability::Synced, false, 1)?;
                clear_aklight_env(&mut command);
                command.args([
                    "producer",
                    "--id",
                    "bench",
                    "--docker",
                    "off",
                    "--interval",
                    "1s",
                ]);
                command.arg("--brokers").arg(broker.address(0).to_string());
                command.arg("--spool-dir").arg(dir.path().join("spool"));
                AgentOutput::Broker(broker)
            }
            Self::Collectd => {
                let config = dir.path().join("collectd.conf");
                fs::write(&config, collectd_config(dir.path()))?;
                command.arg("-f").arg("-C").arg(config);
                AgentOutput::Directory(dir.path().join("csv"))
            }
            Self::NodeExporter => {
                let address = port.address;
                command.arg(format!("--web.listen-address={address}"));
                AgentOutput::Scraped(Scraper::start(address))
            }
        };

        let log = File::create(dir.path().join("agent.log"))?;
        let child = spawn(command, log).with_context(|| format!("starting {}", self.name()))?;
        Ok(RunningAgent {
            child,
            output,
            dir,
            _port: port,
        })
    }
}

fn collectd_config(dir: &Path) -> String {
    let dir = dir.display();
    let plugins = PLUGINS
        .map(|plugin| format!("LoadPlugin {plugin}\n"))
        .concat();
    format!(
        "Hostname \"bench\"\nFQDNLookup false\nBaseDir \"{dir}\"\nPIDFile \"{dir}/pid\"\n\
         TypesDB \"/usr/share/collectd/types.db\"\nInterval {}\n{plugins}\
         <Plugin csv>\n  DataDir \"{dir}/csv\"\n</Plugin>\n",
        SAMPLE_INTERVAL.as_secs()
    )
}

pub struct RunningAgent<'a> {
    child: Child,
    output: AgentOutput<'a>,
    dir: TempDir,
    _port: ReservedPort,
}

/// Where an agent's measurements go.
enum AgentOutput<'a> {
    Broker(ServerGroup<'a>),
    Directory(PathBuf),
    Scraped(Scraper),
}

impl RunningAgent<'_> {
    pub fn pids(&self) -> Vec<u32> {
        process_tree(self.child.id())
    }

    /// Checks that the monitoring agent runs and has produced output. A failed agent would seem to use no resources.
    ///
    /// # Errors
    /// When the agent has ended or has produced no output.
    pub fn check(&mut self) -> Result<()> {
        let log = || fs::read_to_string(self.dir.path().join("agent.log")).unwrap_or_default();
        let status = self.child.try_wait()?;
        ensure!(
            status.is_none(),
            "it ended with {status:?}; its log:\n{}",
            log()
        );

        let has_output = match &self.output {
            AgentOutput::Broker(broker) => {
                let mut is_empty = true;
                let mut conn = Connection::connect(broker.address(0))?;
                conn.round_trip(b"TOPICS|metrics/#\n", |bytes| {
                    let Some(end) = memmem::rfind(bytes, b"END|") else {
                        return Ok(None);
                    };
                    is_empty = bytes[end..] == *b"END|0\n";
                    Ok(bytes.ends_with(b"\n").then_some(bytes.len()))
                })?;
                !is_empty
            }
            AgentOutput::Directory(dir) => disk_bytes(dir) > 0,
            AgentOutput::Scraped(scraper) => scraper.bytes.load(Ordering::Relaxed) > 0,
        };
        ensure!(has_output, "it produced no output; its log:\n{}", log());
        Ok(())
    }
}

impl Drop for RunningAgent<'_> {
    fn drop(&mut self) {
        for pid in self.pids() {
            if let Ok(pid) = i32::try_from(pid) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let _ = self.child.wait();
    }
}

/// Scrapes the agent each second, as Prometheus would.
struct Scraper {
    bytes: Arc<AtomicU64>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Scraper {
    fn start(address: SocketAddr) -> Self {
        let bytes = Arc::new(AtomicU64::new(0));
        let (stop, stopped) = channel();
        let received_bytes = Arc::clone(&bytes);
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Errors are ignored here: `RunningAgent::check` fails if no bytes were received.
                if let Ok(length) = scrape(address) {
                    received_bytes.fetch_add(length, Ordering::Relaxed);
                }
            }
        });
        Self {
            bytes,
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Scraper {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn scrape(address: SocketAddr) -> std::io::Result<u64> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(SAMPLE_INTERVAL))?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut response = Vec::new();
    socket.read_to_end(&mut response)?;
    Ok(response.len() as u64)
}
