//! The settings of a producer: its flags, their environment variables, and the values that result from them.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use aklight_common::client::{BrokersError, Login, LoginArgs, parse_brokers};
use aklight_common::settings::state_dir;
use aklight_common::wire::command::check_client_id;
use anyhow::{Context, bail};
use sysinfo::System;

use crate::apps::{Given, Sources, Target};
use crate::docker::Watch;
use crate::docker::engine::Said;
use crate::docker::filter::{Filter, Pattern};
use crate::readings::Root;
use crate::readings::file_systems::{self, Choice, Disks};
use crate::spool::SPOOL_BYTES_MIN;

/// The minimum interval between two measurements. With a shorter one, the producer would mostly measure the CPU time
/// that it uses itself.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The maximum interval between two measurements. A producer that measures less than once a day is of no use for
/// monitoring.
const INTERVAL_MAX: Duration = Duration::from_secs(86_400);

/// The settings of `aklight-producer` and `aklight producer`.
#[derive(Debug, Clone, clap::Args)]
pub struct ProducerArgs {
    /// The brokers, separated by commas; the first that answers is used
    #[arg(
        long,
        env = "AKLIGHT_BROKERS",
        value_name = "HOST:PORT,…",
        default_value = "127.0.0.1:7000",
        value_parser = brokers
    )]
    pub brokers: Brokers,

    /// The name of this producer in topics: one level of a topic [default: the host's name; in a container that of
    /// /etc/hostname below --host-root]
    #[arg(long, env = "AKLIGHT_ID", value_name = "NAME", value_parser = id)]
    pub id: Option<String>,

    /// How often to measure, as in 500ms, 1s or 1m
    #[arg(long, env = "AKLIGHT_INTERVAL", value_name = "TIME", default_value = "1s", value_parser = interval)]
    pub interval: Duration,

    /// Where samples are kept while no broker accepts them [default: spool/NAME in /var/lib/aklight for root, in
    /// ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_SPOOL_DIR", value_name = "DIR")]
    pub spool_dir: Option<PathBuf>,

    /// Maximum size of the samples kept in --spool-dir, in bytes; the oldest are deleted first
    #[arg(long, env = "AKLIGHT_SPOOL_BYTES", value_name = "BYTES", default_value_t = SPOOL_BYTES_DEFAULT, value_parser = clap::value_parser!(u64).range(SPOOL_BYTES_MIN..))]
    pub spool_bytes: u64,

    /// Whether to watch the containers of a Docker or Podman engine; auto watches them if there is an engine
    #[arg(long, env = "AKLIGHT_DOCKER", value_name = "WHEN", default_value = "auto")]
    pub docker: WatchWhen,

    /// The address of the engine: unix:///PATH or tcp://HOST:PORT [default: the first usual socket]
    #[arg(long, env = "DOCKER_HOST", value_name = "URL")]
    pub docker_host: Option<Said>,

    /// Watch only containers that match: web-*, image=nginx*, label=KEY[=VALUE]; may be repeated
    #[arg(long, env = "AKLIGHT_INCLUDE", value_name = "PATTERN", value_delimiter = ',')]
    pub include: Vec<Pattern>,

    /// Do not watch containers that match; may be repeated
    #[arg(long, env = "AKLIGHT_EXCLUDE", value_name = "PATTERN", value_delimiter = ',')]
    pub exclude: Vec<Pattern>,

    /// Whether to send the last lines that a container wrote before it failed; they may hold secrets
    #[arg(long, env = "AKLIGHT_CONTAINER_OUTPUT", value_name = "true|false", default_value_t = true,
          action = clap::ArgAction::Set)]
    pub container_output: bool,

    /// Measure only file systems that match: /data, /mnt/*, type=nfs4; may be repeated [default: all that can be
    /// written to and are on disks of this machine]
    #[arg(long, env = "AKLIGHT_DISK_INCLUDE", value_name = "PATTERN", value_delimiter = ',')]
    pub disk_include: Vec<file_systems::Pattern>,

    /// Do not measure file systems that match; may be repeated
    #[arg(long, env = "AKLIGHT_DISK_EXCLUDE", value_name = "PATTERN", value_delimiter = ',')]
    pub disk_exclude: Vec<file_systems::Pattern>,

    /// Where the host's /proc and /sys/fs/cgroup are mounted, for a producer in a container; if the host's / is mounted
    /// there, its disks are measured, too
    #[arg(long, env = "AKLIGHT_HOST_ROOT", value_name = "DIR", default_value = "/")]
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
    pub scrape: Vec<Given>,

    /// How often exporters are scraped
    #[arg(long, env = "AKLIGHT_SCRAPE_INTERVAL", value_name = "TIME", default_value = "15s", value_parser = interval)]
    pub scrape_interval: Duration,

    /// Receive StatsD over UDP, as in 127.0.0.1:8125; it has no login
    #[arg(long, env = "AKLIGHT_STATSD", value_name = "ADDRESS:PORT")]
    pub statsd: Option<SocketAddr>,

    /// The key and the certificate authorities.
    #[command(flatten)]
    pub login: LoginArgs,
}

/// Whether to watch containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WatchWhen {
    /// If a container engine is found, now or later
    Auto,
    /// Never.
    Off,
}

/// The default maximum size of the spool, the folder for samples that are not sent yet. This is enough
/// for one day of the producer's own samples (four a second, about 190 bytes each). With fifty watched
/// containers, it is enough for ten minutes, and with one node_exporter for 45 minutes.
const SPOOL_BYTES_DEFAULT: u64 = 64 << 20;

/// A list of brokers, as one value of one flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Brokers(pub Vec<String>);

fn brokers(list: &str) -> Result<Brokers, BrokersError> {
    parse_brokers(list).map(Brokers)
}

/// Parses `--scrape`. Unlike clap's own parsers, it does not repeat an invalid value, which may contain a password.
#[derive(Clone)]
struct ScrapeParser;

impl clap::builder::TypedValueParser for ScrapeParser {
    type Value = Given;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Given, clap::Error> {
        value.to_string_lossy().parse().map_err(|advice| {
            let text = format!("invalid value for --scrape (AKLIGHT_SCRAPE): {advice}\n");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, text).with_cmd(command)
        })
    }
}

fn id(text: &str) -> Result<String, String> {
    check_client_id(text.as_bytes()).map(str::to_owned)
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if interval < INTERVAL_MIN {
        return Err("the shortest interval is 100ms".to_owned());
    }
    if interval > INTERVAL_MAX {
        return Err("the longest interval is 1d".to_owned());
    }
    Ok(interval)
}

/// The settings, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The brokers, each `host:port`.
    pub brokers: Vec<String>,
    /// The key for logging in to the brokers, and the trusted certificate authorities.
    pub login: Login,
    /// The producer's name.
    pub id: String,
    /// Microseconds between measurements.
    pub interval_us: u64,
    /// The folder for samples that no broker has accepted yet (the spool).
    pub spool_dir: PathBuf,
    /// The maximum size of the samples in `spool_dir`, in bytes.
    pub spool_bytes: u64,
    /// Which file systems to measure.
    pub disks: Disks,
    /// Which containers to watch, if any.
    pub docker: Option<Watch>,
    /// Which metrics of applications to collect, if any.
    pub apps: Option<Sources>,
}

impl ProducerArgs {
    /// Fills in the defaults.
    ///
    /// # Errors
    /// When no id is given and the host's name is not a valid id, or two exporters would have the same series.
    pub fn resolve(self) -> Result<Settings, anyhow::Error> {
        let host = Root::at(&self.host_root);
        let id = match self.id {
            Some(id) => id,
            None => host
                .host_name()
                .map_or_else(|| System::host_name().map_err(anyhow::Error::from), Ok)
                .and_then(|name| id(&name).map_err(anyhow::Error::msg))
                .context("the host's name cannot be the producer's name: set one with --id")?,
        };
        let spool_dir = self.spool_dir.unwrap_or_else(|| state_dir().join("spool").join(&id));
        let interval_us = u64::try_from(self.interval.as_micros()).unwrap_or(u64::MAX);
        let Brokers(brokers) = self.brokers;
        let choice = Choice { include: self.disk_include, exclude: self.disk_exclude };
        let disks = Disks { producer: id.clone(), host: host.clone(), choice };
        let docker = (self.docker == WatchWhen::Auto).then(|| Watch {
            producer: id.clone(),
            address: self.docker_host.and_then(|Said(address)| address),
            filter: Filter { include: self.include, exclude: self.exclude },
            host,
            folder: spool_dir.clone(),
            output: self.container_output,
            scrape_every: self.scrape_interval,
        });
        let targets: Vec<_> = self.scrape.into_iter().map(|given| given.target(&id)).collect();
        if let Some(source) = Target::ambiguous(&targets) {
            bail!(
                "two times --scrape is {source}: give each a job of its own, as in --scrape JOB=URL"
            );
        }
        let (producer, every, statsd) = (id.clone(), self.scrape_interval, self.statsd);
        let apps = (!targets.is_empty() || statsd.is_some()).then_some(Sources {
            producer,
            targets,
            every,
            statsd,
        });
        let spool_bytes = self.spool_bytes;
        let login = self.login.login();
        Ok(Settings {
            brokers,
            login,
            id,
            interval_us,
            spool_dir,
            spool_bytes,
            disks,
            docker,
            apps,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::docker::engine::Address;

    #[derive(Debug, Parser)]
    struct Typed {
        #[command(flatten)]
        args: ProducerArgs,
    }

    fn typed(flags: &[&str]) -> Result<Settings, String> {
        let flags = std::iter::once(&"producer").chain(flags);
        let typed = Typed::try_parse_from(flags).map_err(|error| error.to_string())?;
        typed.args.resolve().map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_are_put_in() {
        let settings = typed(&["--id", "web"]).expect("settings");
        assert_eq!(settings.brokers, ["127.0.0.1:7000"]);
        assert_eq!(settings.interval_us, 1_000_000);
        assert!(
            settings.spool_dir.is_absolute() && settings.spool_dir.ends_with("aklight/spool/web")
        );
        assert_eq!(settings.spool_bytes, 64 << 20);
        assert_eq!(typed(&[]).expect("settings").id, System::host_name().expect("a name"));
        // In a container, the container's own host name has no meaning. So the name is read from the host's file tree,
        // which is mounted at `--host-root`.
        let host = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(host.path().join("etc")).expect("made");
        std::fs::write(host.path().join("etc/hostname"), "nas\n").expect("written");
        let root = host.path().to_str().expect("text");
        assert_eq!(typed(&["--host-root", root]).expect("settings").id, "nas");
    }

    #[test]
    fn what_is_no_name_or_no_broker_is_refused() {
        let error = typed(&["--id", "a/b"]).expect_err("no id");
        assert!(error.contains("a/b") && error.contains("one topic level"), "{error}");
        let error = typed(&["--brokers", "ok:7000,x:y"]).expect_err("no broker");
        assert!(error.contains("'x:y' is not a broker address"), "{error}");
    }

    #[test]
    fn containers_are_chosen_by_flags() {
        let watch = typed(&["--id", "web"]).expect("settings").docker.expect("a watch");
        assert_eq!((watch.producer.as_str(), watch.address), ("web", None));
        assert_eq!((watch.filter, watch.host), (Filter::default(), Root::system()));
        assert_eq!(typed(&["--docker=off"]).expect("settings").docker, None);
        let flags = ["--docker-host=tcp://proxy:2375", "--include=a,image=b", "--include=label=c"];
        let watch = typed(&flags).expect("settings").docker.expect("a watch");
        assert_eq!(watch.address, Some(Address::Tcp("proxy:2375".to_owned())));
        assert_eq!(watch.filter.include.len(), 3);
        let error = typed(&["--exclude=colour=red"]).expect_err("no pattern");
        assert!(error.contains("name=…, image=… or label="), "{error}");
    }

    #[test]
    fn what_is_too_small_or_too_large_is_refused() {
        assert!(typed(&["--interval", "1ms"]).expect_err("short").contains("100ms"));
        assert!(typed(&["--interval", "soon"]).is_err());
        assert!(typed(&["--interval", "500000000000y"]).expect_err("long").contains("1d"));
        assert!(typed(&["--spool-bytes", "1"]).is_err());
    }
}
