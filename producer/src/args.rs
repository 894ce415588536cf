//! The settings of a producer: its flags, their environment variables, and the values that result from them.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use aklight_app::settings::state_dir;
use aklight_client::{ClientConfig, ClientError, Login, LoginArgs, parse_brokers};
use aklight_protocol::api::JoinToken;
use aklight_protocol::wire::command::check_client_id;
use anyhow::{Context, anyhow, bail};
use bytesize::ByteSize;
use sysinfo::System;

use crate::apps::{AppsConfig, ScrapeArg, ScrapeTarget, config_file};
use crate::docker::DockerConfig;
use crate::docker::engine::DockerHostArg;
use crate::docker::filter::{ContainerFilter, ContainerPattern};
use crate::host::FsRoot;
use crate::host::file_systems::{self, DiskConfig, MountFilter};
use crate::logs::LogsConfig;
use crate::spool::{self, SPOOL_BYTES_MIN};
use crate::ticker::parse_interval;

const DEFAULT_BROKER: &str = "127.0.0.1:7000";

/// The settings of `aklight-agent` and `aklight producer`.
#[derive(Debug, Clone, clap::Args)]
pub struct ProducerArgs {
    /// The brokers, separated by commas; the first that responds is used [default: those of --join, or 127.0.0.1:7000]
    #[arg(
        long,
        env = "AKLIGHT_BROKERS",
        value_name = "HOST:PORT,…",
        value_parser = parse_broker_list
    )]
    pub brokers: Option<BrokerList>,

    /// The token that `aklight hosts add NAME --token` prints. It gives the name, the brokers and their
    /// certificate authority, and is exchanged once for a key, which is kept in --spool-dir. It replaces --key and --ca
    #[arg(
        long,
        env = "AKLIGHT_JOIN",
        value_name = "TOKEN",
        hide_env_values = true
    )]
    pub join: Option<String>,

    /// Check the settings, exchange a new --join token, log in to a broker, and exit
    #[arg(long)]
    pub check: bool,

    /// The name of this producer in topics: one level of a topic [default: the hostname; in a container that of
    /// /etc/hostname below --host-root]
    #[arg(long, env = "AKLIGHT_ID", value_name = "NAME", value_parser = parse_id)]
    pub id: Option<String>,

    /// How often to measure, as in 500ms, 1s or 1m
    #[arg(long, env = "AKLIGHT_INTERVAL", value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    pub interval: Duration,

    /// Where samples are kept while no broker accepts them [default: spool/NAME in /var/lib/aklight for root, in
    /// ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_SPOOL_DIR", value_name = "DIR")]
    pub spool_dir: Option<PathBuf>,

    /// Maximum size of the samples kept in --spool-dir; the oldest are deleted first
    #[arg(long, env = "AKLIGHT_SPOOL_SIZE", value_name = "SIZE",
          default_value_t = SPOOL_SIZE_DEFAULT, value_parser = parse_spool_size)]
    pub spool_size: ByteSize,

    /// Whether to watch the containers of a Docker or Podman engine; auto watches them if there is an engine
    #[arg(
        long,
        env = "AKLIGHT_DOCKER",
        value_name = "WHEN",
        default_value = "auto"
    )]
    pub docker: DockerMode,

    /// The addresses of the engines: `unix:///PATH` or `tcp://HOST:PORT`; may be repeated [default: the sockets of
    /// Docker and Podman, of root and of all users]
    #[arg(long, env = "DOCKER_HOST", value_name = "URL", value_delimiter = ',')]
    pub docker_host: Vec<DockerHostArg>,

    /// Watch only containers that match: web-*, image=nginx*, label=KEY[=VALUE]; may be repeated
    #[arg(
        long,
        env = "AKLIGHT_INCLUDE",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub include: Vec<ContainerPattern>,

    /// Do not watch containers that match; may be repeated
    #[arg(
        long,
        env = "AKLIGHT_EXCLUDE",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub exclude: Vec<ContainerPattern>,

    /// Whether to store the lines that containers print, and the output of failed health checks; they may contain
    /// secrets
    #[arg(long, env = "AKLIGHT_CONTAINER_OUTPUT", value_name = "true|false", default_value_t = true,
          action = clap::ArgAction::Set)]
    pub container_output: bool,

    /// How many lines of one container are stored a second, after a burst of ten times as many. A line counts once for
    /// each KiB. Further lines are skipped, counted and marked
    #[arg(long, env = "AKLIGHT_LOG_RATE_LIMIT", value_name = "LINES", default_value_t = 1000,
          value_parser = clap::value_parser!(u32).range(1..))]
    pub log_rate_limit: u32,

    /// The labels of containers that PromQL shows as container_label_…, as in com.docker.*; may be repeated. Whoever
    /// may read a container's metrics sees them
    #[arg(
        long,
        env = "AKLIGHT_CONTAINER_LABELS",
        value_name = "PATTERN",
        value_delimiter = ',',
        default_value = "*"
    )]
    pub container_labels: Vec<String>,

    /// Measure only file systems that match: /data, /mnt/*, type=nfs4; may be repeated [default: all that can be
    /// written to and are on local disks]
    #[arg(
        long,
        env = "AKLIGHT_DISK_INCLUDE",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub disk_include: Vec<file_systems::MountPattern>,

    /// Do not measure file systems that match; may be repeated
    #[arg(
        long,
        env = "AKLIGHT_DISK_EXCLUDE",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub disk_exclude: Vec<file_systems::MountPattern>,

    /// Where the host's /proc and /sys/fs/cgroup are mounted, for a producer in a container; if the host's / is mounted
    /// there, its disks are measured, too
    #[arg(
        long,
        env = "AKLIGHT_HOST_ROOT",
        value_name = "DIR",
        default_value = "/"
    )]
    pub host_root: PathBuf,

    /// Scrape a Prometheus exporter, as in node=http://127.0.0.1:9100/metrics; may be repeated. A container is scraped
    /// if it has a label such as aklight.scrape=9100
    #[arg(
        long,
        env = "AKLIGHT_SCRAPE",
        value_name = "[JOB=]URL",
        value_delimiter = ',',
        value_parser = ScrapeParser,
        hide_env_values = true
    )]
    pub scrape: Vec<ScrapeArg>,

    /// Scrape the targets in the scrape_configs of a Prometheus configuration file, with its discovery and relabeling.
    /// SIGHUP reads the file again
    #[arg(long, env = "AKLIGHT_SCRAPE_CONFIG", value_name = "FILE")]
    pub scrape_config: Option<PathBuf>,

    /// The largest response of an exporter, unless its job has a body_size_limit
    #[arg(
        long,
        env = "AKLIGHT_SCRAPE_SIZE_LIMIT",
        value_name = "SIZE",
        default_value = "64MiB"
    )]
    pub scrape_size_limit: ByteSize,

    /// How often exporters are scraped, except for those of --scrape-config
    #[arg(long, env = "AKLIGHT_SCRAPE_INTERVAL", value_name = "DURATION", default_value = "15s", value_parser = parse_interval)]
    pub scrape_interval: Duration,

    /// Receive StatsD over UDP, as in 127.0.0.1:8125; it has no authentication
    #[arg(long, env = "AKLIGHT_STATSD", value_name = "ADDRESS:PORT")]
    pub statsd: Option<SocketAddr>,

    /// The key and the certificate authorities.
    #[command(flatten)]
    pub login: LoginArgs,
}

/// Whether to watch containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DockerMode {
    /// If a container engine is found, now or later
    Auto,
    /// Never.
    Off,
}

/// The default maximum size of the spool. This is enough
/// for one day of the producer's own samples (four a second, about 190 bytes each). With fifty watched
/// containers, it is enough for ten minutes, and with one node_exporter for 45 minutes.
const SPOOL_SIZE_DEFAULT: ByteSize = ByteSize::mib(64);

/// A list of brokers, as one value of one flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerList(pub Vec<String>);

fn parse_broker_list(list: &str) -> Result<BrokerList, ClientError> {
    parse_brokers(list).map(BrokerList)
}

/// Parses `--scrape`. Unlike clap's own parsers, it does not repeat an invalid value, which may contain a password.
#[derive(Clone)]
struct ScrapeParser;

impl clap::builder::TypedValueParser for ScrapeParser {
    type Value = ScrapeArg;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<ScrapeArg, clap::Error> {
        value.to_string_lossy().parse().map_err(|hint| {
            let text = format!("invalid value for --scrape (AKLIGHT_SCRAPE): {hint}\n");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, text).with_cmd(command)
        })
    }
}

fn parse_id(text: &str) -> Result<String, String> {
    check_client_id(text.as_bytes()).map(str::to_owned)
}

fn parse_spool_size(text: &str) -> Result<ByteSize, String> {
    let size = text.parse()?;
    let min = ByteSize(SPOOL_BYTES_MIN);
    if size < min {
        Err(format!("the size must be at least {min}"))
    } else {
        Ok(size)
    }
}

/// The settings, with all defaults filled in.
#[derive(Debug, Clone)]
pub struct ProducerSettings {
    /// The brokers, each `host:port`.
    pub brokers: Vec<String>,
    /// The key for authenticating with the brokers, and the trusted certificate authorities.
    pub login: Login,
    pub id: String,
    /// Microseconds between measurements.
    pub interval_us: u64,
    /// The spool directory, for samples that no broker has accepted yet.
    pub spool_dir: PathBuf,
    /// The maximum size of the samples in `spool_dir`, in bytes.
    pub spool_bytes: u64,
    pub disks: DiskConfig,
    pub docker: Option<DockerConfig>,
    pub apps: AppsConfig,
    pub logs: Option<LogsConfig>,
}

impl ProducerArgs {
    /// Fills in the defaults, and exchanges a new join token.
    ///
    /// # Errors
    /// When no id is given and the host's name is not a valid id, or two exporters would have the same series,
    /// the spool has the format of another version, or the token is refused.
    pub(crate) fn resolve(self) -> Result<ProducerSettings, anyhow::Error> {
        let host = FsRoot::new(&self.host_root);
        let token = match self.join.as_deref() {
            None | Some("") => None,
            Some(text) => {
                let token = text
                    .parse::<JoinToken>()
                    .map_err(|hint| anyhow!("--join (AKLIGHT_JOIN): {hint}"))?;
                Some(token)
            }
        };
        let id = match (self.id, &token) {
            (Some(id), Some(JoinToken { host, .. })) if id != *host => {
                bail!("--id is {id}, but the join token is for {host}: remove --id (AKLIGHT_ID)")
            }
            (Some(id), _) => id,
            (None, Some(token)) => parse_id(&token.host).map_err(anyhow::Error::msg)?,
            (None, None) => default_id(&host)
                .context("the host's name cannot be the producer's name: set one with --id")?,
        };

        let spool_dir = self
            .spool_dir
            .unwrap_or_else(|| state_dir().join("spool").join(&id));
        let interval_us = u64::try_from(self.interval.as_micros()).unwrap_or(u64::MAX);
        let brokers = match (self.brokers, &token) {
            (Some(BrokerList(brokers)), _) => brokers,
            (None, Some(token)) => parse_brokers(&token.brokers)?,
            (None, None) => parse_brokers(DEFAULT_BROKER)?,
        };

        let mount_filter = MountFilter {
            include: self.disk_include,
            exclude: self.disk_exclude,
        };
        let disks = DiskConfig {
            producer: id.clone(),
            host: host.clone(),
            filter: mount_filter,
        };
        let docker = (self.docker == DockerMode::Auto).then(|| DockerConfig {
            producer: id.clone(),
            addresses: self
                .docker_host
                .into_iter()
                .filter_map(|DockerHostArg(address)| address)
                .collect(),
            filter: ContainerFilter {
                include: self.include,
                exclude: self.exclude,
            },
            host,
            state_dir: spool_dir.clone(),
            send_logs: self.container_output,
            scrape_interval: self.scrape_interval,
            scrape_bytes_max: self.scrape_size_limit.as_u64() as usize,
            series_labels: self.container_labels,
        });

        let interval = self.scrape_interval;
        let targets = scrape_targets(self.scrape, &id, interval)?;
        if let Some(path) = &self.scrape_config {
            let file = config_file::load(path)
                .with_context(|| format!("--scrape-config {}", path.display()))?;
            // A running producer reports these itself.
            if self.check {
                for problem in file.warnings.iter().cloned().chain(file.refusals()) {
                    tracing::warn!("{problem}");
                }
            }
        }

        if let Some(path) = spool::find_other_format(&spool_dir) {
            bail!(
                "{} was written by another version of AKLight: run that version, move the file away, or choose another \
                 directory with --spool-dir",
                path.display()
            );
        }

        // This comes last, so that a wrong setting does not use up the token.
        let login = match &token {
            Some(token) => crate::join::login(token, &brokers, &spool_dir)?,
            None => self.login.login(),
        };
        let config = ClientConfig {
            login: login.clone(),
            ..ClientConfig::new(brokers.clone(), &id)
        };
        let logs = match &docker {
            Some(docker) if self.container_output => Some(LogsConfig {
                docker: docker.clone(),
                brokers: config.clone(),
                lines_per_second: self.log_rate_limit,
            }),
            _ => None,
        };
        let apps = AppsConfig {
            scrape_config: self.scrape_config,
            body_bytes_max: self.scrape_size_limit.as_u64() as usize,
            producer: id.clone(),
            targets,
            brokers: config,
            interval,
            statsd: self.statsd,
        };

        Ok(ProducerSettings {
            brokers,
            login,
            id,
            interval_us,
            spool_dir,
            spool_bytes: self.spool_size.0,
            disks,
            docker,
            apps,
            logs,
        })
    }
}

/// Returns the host's name, if it is a valid name of a producer.
fn default_id(host: &FsRoot) -> anyhow::Result<String> {
    let name = match host.host_name() {
        Some(name) => name,
        None => System::host_name()?,
    };
    parse_id(&name).map_err(anyhow::Error::msg)
}

/// Returns the targets of `--scrape`.
fn scrape_targets(
    args: Vec<ScrapeArg>,
    producer: &str,
    interval: Duration,
) -> anyhow::Result<Vec<ScrapeTarget>> {
    let targets: Vec<_> = args
        .into_iter()
        .map(|arg| arg.into_target(producer, interval))
        .collect();

    if let Some(source) = ScrapeTarget::find_duplicate(&targets) {
        bail!(
            "duplicate --scrape target {source}: give each a distinct job name, as in --scrape JOB=URL"
        );
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::docker::engine::EngineAddress;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: ProducerArgs,
    }

    fn parse_flags(flags: &[&str]) -> Result<ProducerSettings, String> {
        let flags = std::iter::once(&"producer").chain(flags);
        let cli = TestCli::try_parse_from(flags).map_err(|error| error.to_string())?;
        cli.args.resolve().map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_are_applied() {
        let settings = parse_flags(&["--id", "web"]).expect("settings");
        assert_eq!(settings.brokers, ["127.0.0.1:7000"]);
        assert_eq!(settings.interval_us, 1_000_000);
        assert!(
            settings.spool_dir.is_absolute() && settings.spool_dir.ends_with("aklight/spool/web")
        );
        assert_eq!(settings.spool_bytes, 64 << 20);
        assert_eq!(
            parse_flags(&[]).expect("settings").id,
            System::host_name().expect("a name")
        );

        // In a container, the container's own host name has no meaning. So the name is read from the host's file tree,
        // which is mounted at `--host-root`.
        let host = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(host.path().join("etc")).expect("made");
        std::fs::write(host.path().join("etc/hostname"), "nas\n").expect("written");

        let root = host.path().to_str().expect("text");
        assert_eq!(
            parse_flags(&["--host-root", root]).expect("settings").id,
            "nas"
        );
    }

    #[test]
    fn an_invalid_id_or_broker_is_rejected() {
        let error = parse_flags(&["--id", "a/b"]).expect_err("no id");
        assert!(
            error.contains("a/b") && error.contains("one topic level"),
            "{error}"
        );
        let error = parse_flags(&["--brokers", "ok:7000,x:y"]).expect_err("no broker");
        assert!(error.contains("'x:y' is not a broker address"), "{error}");
    }

    #[test]
    fn docker_flags_are_applied() {
        let config = parse_flags(&["--id", "web"])
            .expect("settings")
            .docker
            .expect("a Docker config");
        assert_eq!(
            (config.producer.as_str(), config.addresses),
            ("web", vec![])
        );
        assert_eq!(
            (config.filter, config.host),
            (ContainerFilter::default(), FsRoot::system())
        );
        assert_eq!(
            parse_flags(&["--docker=off"]).expect("settings").docker,
            None
        );

        let flags = [
            "--docker-host=tcp://proxy,unix:///a",
            "--include=a,image=b",
            "--include=label=c",
        ];
        let config = parse_flags(&flags)
            .expect("settings")
            .docker
            .expect("a Docker config");
        assert_eq!(
            config.addresses,
            [
                EngineAddress::Tcp("proxy:2375".to_owned()),
                EngineAddress::Unix("/a".into())
            ]
        );
        assert_eq!(config.filter.include.len(), 3);
        let error = parse_flags(&["--exclude=colour=red"]).expect_err("no pattern");
        assert!(error.contains("name=…, image=… or label="), "{error}");
    }

    #[test]
    fn values_out_of_range_are_rejected() {
        assert!(
            parse_flags(&["--interval", "1ms"])
                .expect_err("short")
                .contains("100ms")
        );
        assert!(parse_flags(&["--interval", "soon"]).is_err());
        assert!(
            parse_flags(&["--interval", "500000000000y"])
                .expect_err("long")
                .contains("1d")
        );
        assert!(parse_flags(&["--spool-size", "1"]).is_err());
    }
}
