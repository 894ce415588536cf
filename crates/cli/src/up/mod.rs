//! `aklight up`: runs brokers, two producers and a consumer on this host with one command, for a demonstration.
//! [`serve`] is for permanent use.
//!
//! Each broker, producer and consumer is a separate process that runs this same program with another subcommand. A
//! demonstration therefore runs the same code as containers do. The output of the processes is printed with their
//! names, and a process that dies or hangs is restarted. Ctrl-C ends the processes in an order in which no data is
//! lost: the consumer, the producers, the brokers.
//!
//! [`layout`] decides which brokers run and where, [`service`] manages one process, [`console`] prints the output of
//! all of them, and [`supervisor`] is the loop that keeps them running. [`key_provisioner`] gives clients their keys if
//! authentication is required. Unlike docker-compose, `up` does not support features such as resource limits and
//! networks. It cannot add brokers to a cluster either. `aklight cluster add` adds a broker that was started manually.
#![expect(clippy::disallowed_methods, reason = "creates its data directory")]

mod console;
mod key_provisioner;
mod layout;
mod published;
pub mod serve;
mod service;
mod supervisor;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use aklight_app::logging::{LogArgs, LogFormat};
use aklight_app::settings::state_dir;
use aklight_app::{atomic_file, file_mode};
use aklight_auth::{CONSUMER_KEY, ClusterSecrets, PRODUCER_KEY, ROOT, SECRET_FILE};
use aklight_cli_support::jobs_executable::JobsExecutableArgs;
use aklight_producer::apps::ScrapeArg;
use anyhow::Context;
use clap::Args;
use key_provisioner::KeyProvisioner;
use layout::{ClusterLayout, PORT_DEFAULT, PORT_MAX};
use service::ChildService;
use supervisor::{Supervisor, SupervisorArgs};

/// The order in which the kinds of processes are ended, lower numbers first.
const STAGE_CONSUMERS: u8 = 0;
const STAGE_PRODUCERS: u8 = 1;
const STAGE_BROKERS: u8 = 2;

/// The upper limit of `--workers`. It is low, because each worker can use all processors of the host.
const WORKERS_MAX: i64 = 32;

#[derive(Debug, Args)]
pub struct UpArgs {
    /// How many brokers: 1, 3 or 5 [default: 3, or as many as the directory holds]
    #[arg(long, env = "AKLIGHT_UP_BROKERS", value_name = "N", value_parser = layout::parse_count)]
    brokers: Option<usize>,
    /// The first broker's port; the other brokers use the next ports. HTTP is 70 ports above, and connections between
    /// brokers are 90 above
    #[arg(long, env = "AKLIGHT_UP_PORT", default_value_t = PORT_DEFAULT,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    port: u16,
    /// The first broker's port for Kafka clients [default: 9092, or none with another --port]
    #[arg(long, env = "AKLIGHT_UP_KAFKA_PORT", value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    kafka_port: Option<u16>,
    /// The first broker's port for MQTT clients [default: 1883, or none with another --port]
    #[arg(long, env = "AKLIGHT_UP_MQTT_PORT", value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    mqtt_port: Option<u16>,
    /// Allow `aklight debug fault` to inject faults into the brokers
    #[arg(long, env = "AKLIGHT_ALLOW_FAULTS", default_value_t = false)]
    allow_faults: bool,
    /// Require authentication, for hosts that several users share; the secret is DIR/cluster.secret
    #[arg(long, env = "AKLIGHT_REQUIRE_AUTH", default_value_t = false)]
    require_auth: bool,
    /// The directory for the logs, the offsets and samples that are not sent yet [default: up in /var/lib/aklight for
    /// root, in ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_UP_DIR", default_value_os_t = state_dir().join("up"),
          hide_default_value = true, value_name = "DIR")]
    dir: PathBuf,
    /// The consumer's rules, in addition to the built-in ones [default: DIR/demo.toml, by which high CPU and
    /// memory fire within seconds]
    #[arg(long, env = "AKLIGHT_RULES", value_name = "FILE")]
    rules: Option<PathBuf>,
    /// Print every sample, not only alerts
    #[arg(long, env = "AKLIGHT_SAMPLES", value_parser = clap::builder::FalseyValueParser::new(),
          action = clap::ArgAction::SetTrue)]
    samples: bool,
    /// Scrape a Prometheus exporter, as in node=http://127.0.0.1:9100/metrics; may be repeated
    #[arg(long, env = "AKLIGHT_SCRAPE", value_name = "[JOB=]URL", value_delimiter = ',',
          hide_env_values = true, value_parser = |text: &str| text.parse::<ScrapeArg>().map(|_| text.to_owned()))]
    scrape: Vec<String>,
    /// Also run a jobs server with this many workers; with 0 the server computes everything itself
    #[arg(long, env = "AKLIGHT_UP_WORKERS", value_name = "N",
          value_parser = clap::value_parser!(u8).range(..=WORKERS_MAX))]
    workers: Option<u8>,
    /// The directory of the programs that jobs may run [default: none]
    #[arg(long, value_name = "DIR", requires = "workers")]
    programs: Option<PathBuf>,
    /// The directory in which jobs may read and write files [default: none]
    #[arg(long, value_name = "DIR", requires = "workers")]
    files: Option<PathBuf>,
    #[command(flatten)]
    supervisor: SupervisorArgs,
    #[command(flatten)]
    program: JobsExecutableArgs,
}

/// Runs all processes until the program is ended.
pub fn run(args: &UpArgs, log: &LogArgs) -> anyhow::Result<ExitCode> {
    crate::backup::dirs::check_formats(&args.dir)?;
    let mut layout = ClusterLayout::new(&args.dir, args.port, args.brokers)?;
    layout.check_ports_are_free()?;

    // Kafka and MQTT get their standard ports only if `--port` has its default value. So a second cluster on this
    // host, which needs another `--port`, does not take these ports from the first.
    let default_port = |port| (args.port == PORT_DEFAULT).then_some(port);
    layout.enable_listener("Kafka", args.kafka_port.or(default_port(9092)));
    layout.enable_listener("MQTT", args.mqtt_port.or(default_port(1883)));
    file_mode::set_private_umask();
    file_mode::restrict(&args.dir, |name| {
        matches!(name, "data" | "spool" | "offsets" | "jobs" | "demo.toml")
    });

    let rules = match &args.rules {
        Some(rules) => rules.clone(),
        None => demo_rules(&args.dir)?,
    };

    // The rules are checked now, because a consumer that cannot start would be restarted indefinitely.
    aklight_consumer::load_rules(&rules)?;
    let mut services = core_services(args, &layout, &rules);
    services.extend(job_services(args, &layout)?);
    add_log_flags(&mut services, log);

    let settings_secret = path_arg(&args.dir.join(aklight_auth::SETTINGS_SECRET_FILE));
    for broker in services
        .iter_mut()
        .filter(|service| service.stage == STAGE_BROKERS)
    {
        broker.add_args([format!("--settings-secret-file={settings_secret}")]);
    }

    let keys = if args.require_auth {
        let secret_file = args.dir.join(SECRET_FILE);
        ClusterSecrets::read_or_create(&secret_file)?;
        let mut keys = KeyProvisioner::new(secret_file, &args.dir);
        keys.has_jobs = args.workers.is_some();
        Some(keys)
    } else {
        None
    };
    add_auth_flags(&mut services, keys.as_ref());
    Supervisor::new(services, layout, keys, &args.dir, &args.supervisor)?.run()
}

/// Writes the rules of the demonstration, for users to read and change. An existing file is kept.
fn demo_rules(dir: &Path) -> anyhow::Result<PathBuf> {
    const DEMO: &str = include_str!("../../../../config/demo.toml");
    let file = dir.join("demo.toml");
    if !file.exists() {
        let write_error = || format!("cannot write {}", file.display());
        std::fs::create_dir_all(dir).with_context(write_error)?;
        atomic_file::write(&file, DEMO.as_bytes()).with_context(write_error)?;
    }
    Ok(file)
}

fn core_services(args: &UpArgs, layout: &ClusterLayout, rules: &Path) -> Vec<ChildService> {
    let in_dir = |name: &str| path_arg(&args.dir.join(name));
    let brokers = ["--brokers".to_owned(), layout.client_addresses()];
    let mut services = Vec::new();
    for broker in &layout.brokers {
        let mut command = layout.command_for(broker);
        // The samples go to the two partitions of `default`, as with the root Compose file.
        command.push("--container-stream=false".to_owned());
        if args.allow_faults {
            command.push("--allow-faults".to_owned());
        }
        if args.require_auth {
            command.push("--require-auth".to_owned());
        }
        let name = format!("broker{}", broker.id);
        services.push(ChildService::new(&name, STAGE_BROKERS, command));
    }

    for id in ["producer1", "producer2"] {
        let mut command = vec!["producer".to_owned(), format!("--id={id}")];
        command.push(format!("--spool-dir={}", in_dir(&format!("spool/{id}"))));
        // Both producers run on this host. Only the first one collects from containers and applications, because
        // each of these would otherwise be counted twice.
        let is_first = id == "producer1";
        if !is_first {
            command.push("--docker=off".to_owned());
        }
        command.extend(brokers.clone());

        let mut service = ChildService::new(id, STAGE_PRODUCERS, command);
        // A URL may contain a password, so it is not put on the command line.
        let scrape = (is_first && !args.scrape.is_empty()).then(|| args.scrape.join(","));
        service.env.push(("AKLIGHT_SCRAPE", scrape));
        if !is_first {
            service.env.push(("AKLIGHT_STATSD", None));
        }
        services.push(service);
    }

    let mut command = vec!["consumer".to_owned(), "--id=consumer1".to_owned()];
    command.push(format!("--offsets-dir={}", in_dir("offsets")));
    command.push(format!("--rules={}", path_arg(rules)));
    if args.samples {
        command.push("--samples".to_owned());
    }
    command.extend(brokers);
    services.push(ChildService::new("consumer1", STAGE_CONSUMERS, command));
    services
}

/// Returns the jobs server and its workers, if `--workers` is given.
fn job_services(args: &UpArgs, layout: &ClusterLayout) -> anyhow::Result<Vec<ChildService>> {
    let Some(workers) = args.workers else {
        return Ok(Vec::new());
    };
    let program = args.program.find()?;
    for dir in args.programs.iter().chain(&args.files) {
        anyhow::ensure!(dir.is_dir(), "{} is not a directory", dir.display());
    }

    let mut common_args = vec![format!("--brokers={}", layout.client_addresses())];
    if let Some(dir) = &args.programs {
        common_args.push(format!("--programs={}", path_arg(dir)));
    }

    let service = |role: &str, name: &str| {
        let command = vec![role.to_owned(), format!("--id={name}")];
        let mut service = ChildService::new(name, STAGE_CONSUMERS, command);
        service.add_args(common_args.clone());
        service.program = Some(program.clone());
        service
    };
    let mut server = service("server", "jobs1");
    if workers > 0 {
        server.add_args(["--listen=127.0.0.1:0".to_owned()]);
    }
    if let Some(dir) = &args.files {
        server.add_args([format!("--files={}", path_arg(dir))]);
    }

    let mut services = vec![server];
    for number in 1..=workers {
        let mut worker = service("worker", &format!("worker{number}"));
        worker.add_args([format!("--work-dir={}", path_arg(&args.dir.join("jobs")))]);
        services.push(worker);
    }
    Ok(services)
}

/// Adds the flags that locate the secret for the brokers, and the keys for the clients.
fn add_auth_flags(services: &mut [ChildService], keys: Option<&KeyProvisioner>) {
    let Some(keys) = keys else { return };
    for service in services {
        match service.stage {
            STAGE_BROKERS => service.add_args(keys.broker_flags()),
            STAGE_PRODUCERS => service.add_args(keys.client_flags(PRODUCER_KEY)),
            _ if service.program.is_some() => service.add_args(keys.client_flags(ROOT)),
            _ => service.add_args(keys.client_flags(CONSUMER_KEY)),
        }
    }
}

/// Passes the log settings of this command to all processes.
fn add_log_flags(services: &mut [ChildService], log: &LogArgs) {
    for service in services {
        if let Some(level) = &log.log_level {
            service.add_args([format!("--log-level={level}")]);
        }
        if log.log_format == LogFormat::Json {
            service.add_args(["--log-format=json".to_owned()]);
        }
    }
}

/// Returns a path as text for the command line of a child process. Directory names that are not UTF-8 are not expected.
fn path_arg(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
