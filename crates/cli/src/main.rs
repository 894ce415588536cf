//! The `aklight` command: runs every part of AKLight as a subcommand.
//!
//! No runtime and no thread is started before the subcommand is known. The producer forks, and `up` starts processes
//! that die with it. Both need a process with only one thread. Subcommands that talk to a broker create a runtime of
//! their own ([`connect`]).
//!
//! Exit codes: 0 for success, 1 for a failure, 2 for wrong usage, 130 after Ctrl-C. The code is also 0 after an orderly
//! shutdown on SIGTERM, and after the reader has closed the output (`| head`).

mod accounts;
mod alerts;
mod backup;
mod client_keys;
mod cluster;
mod debug;
mod doctor;
mod fault;
mod fetch;
mod forget;
mod generate;
mod job;
mod login_link;
mod produce;
mod queue;
mod rules;
mod secret;
mod tail;
mod topics;
mod up;
mod verify;
mod work;

use std::io::IsTerminal;
use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings;
use aklight_app::settings::{EXIT_FAILED, EXIT_SUCCESS};
use aklight_broker::BrokerArgs;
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
#[command(name = "aklight", version, max_term_width = 100)]
struct Cli<C: Subcommand> {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: C,
}

#[derive(Debug, Subcommand)]
enum Daemon {
    /// Run a broker
    Broker(Box<BrokerArgs>),
    /// Collect metrics of this host or container, and send them to a broker
    Producer(Box<ProducerArgs>),
    /// Read metrics, check them against rules, and send alerts
    Consumer(Box<ConsumerArgs>),
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Monitor this host permanently: run a broker, a producer and a consumer as one service
    Serve(up::serve::ServeArgs),
    /// Try AKLight: run three brokers, two producers and a consumer on this host
    Up(up::UpArgs),
    #[command(flatten)]
    Daemon(Daemon),
    /// Run a command for each message of a queue, with retries
    Work(work::WorkArgs),
    /// Generate load on this host, to see alerts fire
    Stress(StressArgs),
    /// Watch hosts and containers, live, in a terminal
    Top(top::TopArgs),
    /// Show records as they arrive
    Tail(tail::TailArgs),
    /// Append records, from the command line or standard input
    Produce(produce::ProduceArgs),
    /// Show stored records, from an offset on
    Fetch(fetch::FetchArgs),
    /// Send and receive the messages of queues, and manage queues
    Queue(queue::QueueArgs),
    /// Run a SQL query over metrics, topics and files
    Sql(job::sql::SqlArgs),
    /// Run SQL or programs over topics and files, once or continuously
    Job(job::JobArgs),
    /// List topics
    Topics(topics::TopicsArgs),
    /// Show brokers, leaders and replica lag; add, remove or replace brokers
    Cluster(cluster::ClusterArgs),
    /// Print a login link for the web UI
    LoginLink(login_link::LoginLinkArgs),
    /// List, add and change users, and end their sessions
    Users(accounts::users::UsersArgs),
    /// List, add and change the keys with which programs log in
    Keys(accounts::keys::KeysArgs),
    /// Create or replace the cluster's secret, and print what is derived from it
    Secret(secret::SecretArgs),
    /// Inject a fault into a broker, to see how the others react
    Fault(fault::FaultArgs),
    /// Check that the stored records are intact, and the same on all brokers
    Verify(verify::VerifyArgs),
    /// Copy the brokers' data and the consumers' offsets and alerts into one file; a single broker may keep running
    /// meanwhile
    Backup(backup::BackupArgs),
    /// Restore a backup that `aklight backup` wrote
    Restore(backup::RestoreArgs),
    /// Diagnose why records or alerts do not arrive, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Show recent events of a broker
    Debug(debug::DebugArgs),
    /// Check rules, and test them on stored records
    Rules(rules::RulesArgs),
    /// Check a file of rules; the old name of `rules check`
    CheckRules(rules::CheckRulesArgs),
    /// List, acknowledge and mute alerts, and test whether they arrive
    Alerts(alerts::AlertsArgs),
    /// Remove a host or a consumer that was decommissioned from all views, and end its alerts
    Forget(forget::ForgetArgs),
    /// Print the completion script for a shell
    Completions(generate::CompletionsArgs),
    /// Print the manual page, or write the pages of all commands into a directory
    Man(generate::ManArgs),
}

impl Command {
    /// Whether the command runs as a service, so that its log is its main output. Other commands print a result and
    /// exit.
    fn is_service(&self) -> bool {
        matches!(self, Self::Serve(_) | Self::Up(_) | Self::Daemon(_) | Self::Work(_))
    }

    /// Whether the command draws a full-screen display on the terminal, so that log lines on stderr would garble it.
    fn is_full_screen(&self) -> bool {
        matches!(self, Self::Top(args) if args.is_full_screen()) && std::io::stderr().is_terminal()
    }
}

/// Parses the command line. For a daemon, clap does not build the definitions of the other commands. This is an
/// optimization: the definitions take over half a megabyte, which the daemon would keep for as long as it runs.
fn parse() -> Cli<Command> {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if !first.to_str().is_some_and(Daemon::has_subcommand) {
        return settings::parse();
    }
    let Cli { log, command } = settings::parse();
    Cli { log, command: Command::Daemon(command) }
}

fn main() -> ExitCode {
    // `up` and `serve` start this program again as /proc/self/exe. Without this call, process lists would show it as
    // `exe`. A failure is ignored, because the program also runs without the right name.
    let _ = nix::sys::prctl::set_name(c"aklight");
    let Cli { log, command } = parse();
    if command.is_service() {
        log.init();
    } else if !command.is_full_screen() {
        log.init_quiet();
    }
    run(command, &log).unwrap_or_else(|error| match error.downcast_ref() {
        Some(OutputError::Closed) => ExitCode::from(EXIT_SUCCESS),
        _ => {
            anstream::eprintln!("aklight: {error:#}");
            if login::is_login_error(&error) {
                anstream::eprintln!("{}", login::LOGIN_HINT);
            }
            ExitCode::from(EXIT_FAILED)
        }
    })
}

fn run(command: Command, log: &LogArgs) -> anyhow::Result<ExitCode> {
    let full_command = || settings::with_config_flag(Cli::<Command>::command());
    match command {
        Command::Serve(args) => up::serve::run(&args, log),
        Command::Up(args) => up::run(&args, log),
        Command::Daemon(Daemon::Broker(args)) => aklight_broker::run(*args),
        Command::Daemon(Daemon::Producer(args)) => aklight_producer::run(*args),
        Command::Daemon(Daemon::Consumer(args)) => aklight_consumer::run(*args),
        Command::Work(args) => work::run(&args),
        Command::Stress(args) => aklight_stress::run(args),
        Command::Top(args) => top::run(&args),
        Command::Tail(args) => tail::run(&args),
        Command::Produce(args) => produce::run(&args),
        Command::Fetch(args) => fetch::run(&args),
        Command::Queue(args) => queue::run(&args),
        Command::Sql(args) => job::sql::run(&args),
        Command::Job(args) => job::run(&args),
        Command::Topics(args) => topics::run(&args),
        Command::Cluster(args) => cluster::run(&args),
        Command::LoginLink(args) => login_link::run(&args),
        Command::Users(args) => accounts::users::run(&args),
        Command::Keys(args) => accounts::keys::run(&args),
        Command::Secret(args) => secret::run(&args),
        Command::Fault(args) => fault::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Backup(args) => backup::backup(&args),
        Command::Restore(args) => backup::restore(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Debug(args) => debug::run(&args),
        Command::CheckRules(args) => rules::check(&args),
        Command::Rules(args) => rules::run(&args),
        Command::Alerts(args) => alerts::run(&args),
        Command::Forget(args) => forget::run(&args),
        Command::Completions(args) => generate::completions(&args, full_command()),
        Command::Man(args) => generate::man(&args, full_command()),
    }
}
