//! The agents that the bench compares: AKLight's producer, collectd, node_exporter, `docker stats` and netdata. An
//! agent is a program that measures its own host once a second. Some also measure the host's containers.
//!
//! The producer sends its values to a dedicated broker. collectd writes CSV files. node_exporter is scraped each
//! second. The measured cost of an agent covers all its processes, but not the broker or the scraper.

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
use crate::server::{ServerGroup, ServerTuning, spawn};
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
    /// `aklight producer`, which measures only the host and sends to a broker.
    Producer(Aklight),
    /// The smaller program `aklight-agent`, from the directory of `aklight`. It also measures containers.
    StandaloneProducer(Aklight),
    /// collectd, which writes files.
    Collectd,
    /// Prometheus's node_exporter, which is scraped.
    NodeExporter,
    /// `docker stats`, which measures only containers and prints its values.
    DockerStats,
    /// netdata, which also measures containers and has its own database.
    Netdata,
}

/// Returns the monitoring programs (agents) that the bench compares. AKLight's producer comes first.
pub fn all(aklight: &Path) -> [MonitoringAgent; 6] {
    [
        MonitoringAgent::Producer(Aklight::new(aklight)),
        MonitoringAgent::StandaloneProducer(Aklight::new(aklight)),
        MonitoringAgent::Collectd,
        MonitoringAgent::NodeExporter,
        MonitoringAgent::DockerStats,
        MonitoringAgent::Netdata,
    ]
}

impl MonitoringAgent {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Producer(_) => "aklight producer",
            Self::StandaloneProducer(_) => "aklight standalone producer",
            Self::Collectd => "collectd",
            Self::NodeExporter => "node exporter",
            Self::DockerStats => "docker stats",
            Self::Netdata => "netdata",
        }
    }

    /// Returns the path of the agent's program, if it is found.
    pub fn program(&self) -> Option<PathBuf> {
        match self {
            Self::Producer(aklight) => aklight.program(),
            Self::StandaloneProducer(aklight) => {
                let program = aklight.program.with_file_name("aklight-agent");
                program.is_file().then_some(program)
            }
            Self::Collectd => find_in_path("collectd"),
            Self::NodeExporter => find_in_path("prometheus-node-exporter"),
            Self::DockerStats => find_in_path("docker"),
            Self::Netdata => find_in_path("netdata"),
        }
    }

    /// Starts the monitoring agent, and the broker or client that receives its values.
    pub fn start(&self) -> Result<RunningAgent<'_>> {
        let program = self.program().context("its program is not installed")?;
        let dir = TempDir::with_prefix("aklight-bench-agent-").context("creating a directory")?;
        let mut command = Command::new(program);
        let port = ReservedPort::reserve()?;
        let log_path = dir.path().join("agent.log");
        let output = match self {
            Self::Producer(aklight) => {
                command.args(["producer", "--docker", "off"]);
                AgentOutput::Broker(start_producer_broker(aklight, &mut command, dir.path())?)
            }
            Self::StandaloneProducer(aklight) => {
                AgentOutput::Broker(start_producer_broker(aklight, &mut command, dir.path())?)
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
            Self::DockerStats => {
                command.arg("stats");
                AgentOutput::File(log_path.clone())
            }
            Self::Netdata => {
                let config = write_netdata_config(dir.path(), port.address)?;
                command.arg("-D").arg("-c").arg(config);
                AgentOutput::Directory(dir.path().join("cache"))
            }
        };

        let log = File::create(log_path)?;
        let child = spawn(command, log).with_context(|| format!("starting {}", self.name()))?;
        Ok(RunningAgent {
            child,
            output,
            dir,
            _port: port,
        })
    }
}

/// Starts a broker, and adds the flags to `producer` with which it sends to that broker.
fn start_producer_broker<'a>(
    aklight: &'a Aklight,
    producer: &mut Command,
    dir: &Path,
) -> Result<ServerGroup<'a>> {
    let broker = ServerGroup::start(aklight, Durability::Synced, ServerTuning::Throughput, 1)?;
    clear_aklight_env(producer);
    producer.args(["--id", "bench", "--interval", "1s"]);
    producer.arg("--brokers").arg(broker.address(0).to_string());
    producer.arg("--spool-dir").arg(dir.join("spool"));
    Ok(broker)
}

/// Creates netdata's directories and its configuration file in `dir`, and returns the path of the file.
fn write_netdata_config(dir: &Path, address: SocketAddr) -> Result<PathBuf> {
    let mut config = format!(
        "[global]\nrun as user = root\n[db]\nupdate every = {}\n\
         [web]\nbind to = {address}\n[directories]\n",
        SAMPLE_INTERVAL.as_secs()
    );
    for name in ["cache", "lib", "log"] {
        let subdir = dir.join(name);
        fs::create_dir(&subdir)?;
        config += &format!("{name} = {}\n", subdir.display());
    }

    let path = dir.join("netdata.conf");
    fs::write(&path, config)?;
    Ok(path)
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
    File(PathBuf),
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
            AgentOutput::File(path) => fs::metadata(path)?.len() > 0,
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
