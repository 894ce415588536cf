//! The settings of a server, of a worker, and of a process that runs one job.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use aklight_app::settings::state_dir;
use aklight_client::{ClientConfig, LoginArgs, parse_brokers};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

use crate::engine::FileAccess;
use crate::programs::ProgramDir;
use crate::workers::BalancePolicy;

/// The settings that a server and a worker share.
#[derive(Debug, Args)]
pub struct SharedArgs {
    /// The brokers to try: host:port, separated by commas
    #[arg(long, visible_alias = "join", env = "AKLIGHT_BROKERS", default_value = "127.0.0.1:7000",
          value_name = "HOST:PORT,…", value_parser = parse_addresses)]
    brokers: BrokerAddresses,
    /// The name under which this process is shown [default: the host name]
    #[arg(long, env = "AKLIGHT_ID", value_name = "NAME")]
    id: Option<String>,
    /// The directory of the programs that jobs may run [default: none]
    #[arg(long, env = "AKLIGHT_PROGRAMS", value_name = "DIR", value_parser = existing_dir)]
    programs: Option<PathBuf>,
    #[command(flatten)]
    login: LoginArgs,
}

/// The settings of `aklight-jobs server`.
#[derive(Debug, Args)]
pub struct ServerArgs {
    /// The settings that workers have too.
    #[command(flatten)]
    pub shared: SharedArgs,
    /// The directory in which jobs may read and write files; workers must have it at the same path [default: none]
    #[arg(long, env = "AKLIGHT_FILES", value_name = "DIR", value_parser = existing_dir)]
    pub files: Option<PathBuf>,
    /// Accept workers at this address, as in 10.0.0.5:7060
    #[arg(long, env = "AKLIGHT_JOBS_LISTEN", value_name = "ADDRESS:PORT")]
    pub listen: Option<SocketAddr>,
    /// The name or address at which workers reach this host [default: that of --listen, or the host name]
    #[arg(long, env = "AKLIGHT_ADVERTISE", value_name = "HOST")]
    advertise: Option<String>,
    /// Which of the free workers gets a task
    #[arg(long, env = "AKLIGHT_BALANCE", value_enum, default_value = "score")]
    pub balance: BalancePolicy,
}

/// The settings of `aklight-jobs worker`.
#[derive(Debug, Args)]
pub struct WorkerArgs {
    /// The settings that servers have too.
    #[command(flatten)]
    pub shared: SharedArgs,
    /// How many tasks run at a time [default: the number of processors]
    #[arg(long, env = "AKLIGHT_SLOTS", value_name = "N")]
    pub slots: Option<NonZeroU16>,
    /// The first of the two ports at which the server and other workers connect [default: any]
    #[arg(long, env = "AKLIGHT_WORKER_PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    pub port: Option<u16>,
    /// The directory for the shuffle files between stages [default: jobs in /var/lib/aklight for root, in
    /// ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_WORK_DIR", value_name = "DIR", hide_default_value = true,
          default_value_os_t = state_dir().join("jobs"))]
    pub work_dir: PathBuf,
}

/// The settings of `aklight-jobs beside`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// A further directory in which the stored definitions of tables may name files
    #[arg(long, env = "AKLIGHT_FILES", value_name = "DIR", value_parser = existing_dir)]
    pub files: Option<PathBuf>,
}

#[derive(Debug, Clone)]
struct BrokerAddresses(Vec<String>);

fn parse_addresses(list: &str) -> Result<BrokerAddresses, String> {
    parse_brokers(list)
        .map(BrokerAddresses)
        .map_err(|error| error.to_string())
}

fn existing_dir(text: &str) -> Result<PathBuf, String> {
    let path = std::fs::canonicalize(text)
        .ok()
        .filter(|path| path.is_dir());
    path.ok_or_else(|| "this directory does not exist".to_owned())
}

fn host_name() -> String {
    nix::unistd::gethostname()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

impl SharedArgs {
    pub fn config(&self) -> ClientConfig {
        ClientConfig {
            login: self.login.login(),
            ..ClientConfig::new(self.brokers.0.clone(), "jobs")
        }
    }

    pub fn name(&self) -> String {
        self.id.clone().unwrap_or_else(host_name)
    }

    pub fn programs(&self) -> ProgramDir {
        ProgramDir(self.programs.clone())
    }
}

impl ServerArgs {
    pub fn files(&self) -> FileAccess {
        self.files
            .clone()
            .map_or(FileAccess::Denied, FileAccess::Within)
    }

    /// Returns the host at which workers reach a server that listens at `address`.
    pub fn advertised(&self, address: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| match address {
            _ if address.ip().is_unspecified() => host_name(),
            SocketAddr::V4(address) => address.ip().to_string(),
            SocketAddr::V6(address) => format!("[{}]", address.ip()),
        })
    }
}

/// Waits for SIGTERM or SIGINT.
pub async fn shutdown_signal() -> anyhow::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminated.recv() => Ok(()),
        _ = interrupted.recv() => Ok(()),
    }
}
