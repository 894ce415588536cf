//! The `aklight` command: runs every part of AKLight as a subcommand.
//!
//! No runtime and no thread is started before the subcommand is known. The producer forks, and `up` starts processes
//! that die with it. Both need a process with only one thread. Subcommands that talk to a broker create a runtime
//! (`aklight_cli_support::connect`).
//!
//! Exit codes: 0 for success, 1 for a failure, 2 for a usage error, 130 after Ctrl-C. The code is also 0 after an
//! orderly shutdown on SIGTERM, and after the reader has closed the output (`| head`).
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

mod accounts;
mod alerts;
mod backup;
mod client_keys;
mod cluster;
mod common_options;
mod completions_and_man;
mod confirmation;
mod consumers;
mod containers;
mod context;
mod debug;
mod doctor;
mod fault;
mod fetch;
mod forget;
mod hosts;
mod job;
mod logs;
mod produce;
mod progress;
mod query;
mod queue;
#[cfg(test)]
mod reference;
mod rules;
mod secret;
mod secret_settings;
mod series;
mod settings;
mod status;
mod stream;
mod tail;
mod topics;
mod transactions;
mod up;
mod verify;
mod work;

use std::io::IsTerminal;
use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings::{EXIT_FAILED, EXIT_SUCCESS, parse_with, with_config_flag};
use aklight_broker::BrokerArgs;
use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::login;
use aklight_cli_support::output::OutputError;
use aklight_consumer::ConsumerArgs;
use aklight_producer::ProducerArgs;
use aklight_stress::StressArgs;
use aklight_tui as top;
use clap::{CommandFactory, Parser, Subcommand};

/// Monitor hosts and containers: live metrics, stored in a log, with alerts.
///
/// Begin with `aklight up`, and in another terminal `aklight tail 'metrics/docker/#'`.
#[derive(Debug, Parser)]
#[command(name = "aklight", version, max_term_width = 100, help_template = help_template())]
struct Cli {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Monitor this host permanently: a broker, a producer and a consumer as one service
    Serve(up::serve::ServeArgs),
    /// Try AKLight: run three brokers, two producers and a consumer on this host
    Up(up::UpArgs),
    /// Run a broker
    Broker(Box<BrokerArgs>),
    /// Collect metrics of this host or container, and send them to a broker
    Producer(Box<ProducerArgs>),
    /// Read metrics, check them against rules, and send alerts
    Consumer(Box<ConsumerArgs>),
    /// Show what has problems, and whether alerting works
    Status(AdminArgs),
    /// Watch hosts and containers, live, in a terminal
    Top(top::TopArgs),
    /// List hosts, and add or remove one
    #[command(alias = "host")]
    Hosts(hosts::HostsArgs),
    /// List containers, with their state and their use of CPU and memory
    #[command(aliases = ["container", "ps"])]
    Containers(containers::ContainersArgs),
    /// Show and search what containers have printed
    #[command(alias = "log")]
    Logs(Box<logs::LogsArgs>),
    /// Evaluate a PromQL expression
    Query(query::QueryArgs),
    /// List, acknowledge and silence alerts, and test whether they arrive
    #[command(alias = "alert")]
    Alerts(alerts::AlertsArgs),
    /// List and add alert rules, and test them on stored records
    #[command(alias = "rule")]
    Rules(rules::RulesArgs),
    /// List, add and test notification channels
    #[command(alias = "channel")]
    Channels(settings::channels::ChannelsArgs),
    /// List and add the Prometheus exporters that are scraped
    #[command(alias = "target")]
    Targets(settings::targets::TargetsArgs),
    /// Import the history of a Prometheus, find the metrics with most series, and delete series
    Series(series::SeriesArgs),
    /// List and add checks of URLs, ports and certificates, and heartbeats of jobs
    #[command(alias = "check")]
    Checks(settings::checks::ChecksArgs),
    /// Remove a decommissioned host or consumer from all views, and end its alerts
    Forget(forget::ForgetArgs),
    /// List, describe, create and delete topics
    #[command(alias = "topic")]
    Topics(topics::TopicsArgs),
    /// Append records, from the command line or standard input
    Produce(produce::ProduceArgs),
    /// Show records as they arrive
    Tail(tail::TailArgs),
    /// Show stored records, from an offset on
    Fetch(fetch::FetchArgs),
    /// Give topics their own partitions, retention or compaction
    #[command(alias = "streams")]
    Stream(Box<stream::StreamArgs>),
    /// Show the lag of consumers, Kafka groups and MQTT sessions, and reset their offsets
    #[command(aliases = ["group", "groups"])]
    Consumers(Box<consumers::ConsumersArgs>),
    /// Show the open transactions of Kafka producers, and abort them
    #[command(alias = "transaction")]
    Transactions(Box<transactions::TransactionsArgs>),
    /// Send and receive the messages of queues, and manage queues
    #[command(alias = "queues")]
    Queue(queue::QueueArgs),
    /// Run a command for each message of a queue, with retries
    Work(work::WorkArgs),
    /// Run a SQL query over metrics, topics and files
    Sql(job::sql::SqlArgs),
    /// Run SQL or programs over topics and files, once or continuously
    #[command(alias = "jobs")]
    Job(job::JobArgs),
    /// Show brokers, leaders and replica lag; add, remove or replace brokers
    Cluster(cluster::ClusterArgs),
    /// Save the brokers and the login of a cluster under a name
    Context(context::ContextArgs),
    /// Show the disk use, and change how long data is kept
    Retention(settings::retention::RetentionArgs),
    /// List, add and change users, print login links, and end sessions
    Users(accounts::users::UsersArgs),
    /// List, add and change the keys with which programs log in
    Keys(accounts::keys::KeysArgs),
    /// Create or replace the cluster's secret, and print what is derived from it
    Secret(secret::SecretArgs),
    /// Copy the brokers' data and the consumers' offsets and alerts into one file
    ///
    /// A single broker may keep running meanwhile.
    Backup(backup::BackupArgs),
    /// Restore a backup that `aklight backup` wrote
    Restore(backup::RestoreArgs),
    /// Diagnose why records or alerts do not arrive, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Show a broker's recent events, inject faults, and verify stored records
    Debug(debug::DebugArgs),
    /// Generate load on this host, to see alerts fire
    Stress(StressArgs),
    /// Describe the options that select a cluster, log in, and control the log
    #[command(hide = true)]
    Options,
    /// Print the version
    #[command(hide = true)]
    Version,
    /// Print the completion script for a shell
    #[command(hide = true)]
    Completions(completions_and_man::CompletionsArgs),
    /// Print the manual page, or write the pages of all commands into a directory
    #[command(hide = true)]
    Man(completions_and_man::ManArgs),
}

/// The headings of `--help`, each with the first variant of [`Command`] below it.
const HEADINGS: [(&str, &str); 6] = [
    ("serve", "Services"),
    ("status", "Monitoring"),
    ("topics", "Topics"),
    ("queue", "Queues and jobs"),
    ("cluster", "Administration"),
    ("doctor", "Troubleshooting"),
];

/// Returns the layout of `--help`, with the commands in groups. clap itself offers only one heading for commands.
fn help_template() -> String {
    let subcommands = Command::augment_subcommands(clap::Command::new("aklight"));
    let header = subcommands.get_styles().get_header();
    let literal = subcommands.get_styles().get_literal();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for command in subcommands
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = command.get_name();
        let about = command.get_about().cloned().unwrap_or_default();
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
            text += &format!("\n{header}{heading}:{header:#}\n");
        }
        text += &format!("  {literal}{name:<14}{literal:#}{about}\n");
    }
    text + &format!("\n{header}Options:{header:#}\n{{options}}")
}

impl Command {
    /// Whether the command runs as a service, so that its log is its main output. Other commands print a result and
    /// exit.
    fn is_service(&self) -> bool {
        matches!(
            self,
            Self::Serve(_)
                | Self::Up(_)
                | Self::Broker(_)
                | Self::Producer(_)
                | Self::Consumer(_)
                | Self::Work(_)
        )
    }

    /// Whether the command draws a full-screen display on the terminal, so that log lines on stderr would garble it.
    fn is_full_screen(&self) -> bool {
        matches!(self, Self::Top(args) if args.is_full_screen()) && std::io::stderr().is_terminal()
    }
}

fn main() -> ExitCode {
    // `up` and `serve` start this program again as /proc/self/exe. Without this call, process lists would show it as
    // `exe`. A failure is ignored, because the program also runs without the right name.
    let _ = nix::sys::prctl::set_name(c"aklight");
    aklight_app::name_service::init();
    let Cli { log, command } = parse_with(common_options::hide(Cli::command()));
    if command.is_service() {
        log.init();
    } else if !command.is_full_screen() {
        log.init_quiet();
    }

    run(command, &log).unwrap_or_else(|error| match error.downcast_ref() {
        Some(OutputError::Closed) => ExitCode::from(EXIT_SUCCESS),
        _ => {
            anstream::eprintln!(
                "aklight: {}",
                aklight_common::text::escape_controls(&format!("{error:#}"))
            );
            if login::is_login_error(&error) {
                anstream::eprintln!("{}", login::LOGIN_HINT);
            }
            ExitCode::from(EXIT_FAILED)
        }
    })
}

fn run(command: Command, log: &LogArgs) -> anyhow::Result<ExitCode> {
    let full_command = || with_config_flag(Cli::command());
    match command {
        Command::Serve(args) => return up::serve::run(args, log),
        Command::Up(args) => return up::run(&args, log),
        Command::Broker(args) => return aklight_broker::run(*args),
        Command::Producer(args) => return aklight_producer::run(*args),
        Command::Consumer(args) => return aklight_consumer::run(*args),
        Command::Work(args) => return work::run(&args),
        Command::Stress(args) => return aklight_stress::run(args),
        Command::Top(args) => return top::run(&args),
        Command::Logs(args) => return logs::run(&args),
        Command::Tail(args) => return tail::run(&args),
        Command::Sql(args) => return job::sql::run(&args),
        Command::Job(args) => return job::run(&args),
        Command::Backup(args) => return backup::backup(&args),
        Command::Restore(args) => return backup::restore(&args),
        Command::Doctor(args) => return doctor::run(&args),
        Command::Debug(args) => return debug::run(&args),
        Command::Rules(args) => return rules::run(&args),
        Command::Alerts(args) => return alerts::run(&args),
        Command::Produce(args) => block_on(produce::run(&args))?,
        Command::Status(args) => block_on(status::run(&args))?,
        Command::Containers(args) => block_on(containers::run(&args))?,
        Command::Version => anstream::print!("{}", Cli::command().render_version()),
        Command::Options => common_options::print()?,
        Command::Hosts(args) => block_on(hosts::run(&args))?,
        Command::Query(args) => block_on(query::run(&args))?,
        Command::Channels(args) => block_on(settings::channels::run(args))?,
        Command::Targets(args) => block_on(settings::targets::run(args))?,
        Command::Checks(args) => block_on(settings::checks::run(args))?,
        Command::Retention(args) => block_on(settings::retention::run(&args))?,
        Command::Context(args) => context::run(&args)?,
        Command::Fetch(args) => fetch::run(&args)?,
        Command::Stream(args) => block_on(stream::run(&args))?,
        Command::Transactions(args) => block_on(transactions::run(&args))?,
        Command::Consumers(args) => block_on(consumers::run(&args))?,
        Command::Queue(args) => block_on(queue::run(&args))?,
        Command::Topics(args) => block_on(topics::run(&args))?,
        Command::Cluster(args) => block_on(cluster::run(&args))?,
        Command::Users(args) => block_on(accounts::users::run(&args))?,
        Command::Keys(args) => block_on(accounts::keys::run(&args))?,
        Command::Secret(args) => secret::run(&args)?,
        Command::Forget(args) => block_on(forget::run(&args))?,
        Command::Series(args) => block_on(series::run(&args))?,
        Command::Completions(args) => completions_and_man::completions(&args, full_command())?,
        Command::Man(args) => completions_and_man::man(&args, full_command())?,
    }
    Ok(ExitCode::SUCCESS)
}
