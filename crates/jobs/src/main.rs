//! `aklight-jobs`: SQL and map-reduce over AKLight's topics, queues and files.
//!
//! | module | what it does |
//! |---|---|
//! | [`log`] | exposes topics to the engine as files and tables |
//! | [`engine`] | plans and runs SQL with DataFusion |
//! | [`decode`] | reads CSV and JSON without changing a value |
//! | [`programs`] | runs `map` and `reduce` |
//! | [`workers`] | runs plans on other processes with Ballista |
//! | [`worker`] | runs one worker process |
//! | [`runner`] | freezes, stages, commits and publishes the runs of one job |
//! | [`server`] | holds the lease, and executes the commands of clients |
//! | [`local`] | runs one job for the command `aklight` when no server is present |
//!
//! `aklight_protocol::jobs` defines the records through which clients and servers communicate.

mod args;
mod decode;
mod engine;
mod example_data;
mod failure;
mod local;
mod log;
mod output;
mod programs;
mod progress;
mod runner;
mod server;
mod worker;
mod workers;

use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings;
use clap::{Parser, Subcommand};
use tokio::runtime::Builder;

/// The default log filter of a server or worker. It silences Ballista, which would otherwise log every task and each
/// failure that it recovers from.
const SERVICE_LOG: &str =
    "info,ballista_core=error,ballista_scheduler=warn,ballista_executor=error";

/// The stack size of a thread, in bytes. It is large because DataFusion walks plans recursively.
const STACK_BYTES: usize = 16 << 20;

/// SQL and map-reduce over AKLight's topics, queues and files.
///
/// `aklight sql` and `aklight job` use this program. Start a server to keep jobs running, and workers to use more
/// hosts.
#[derive(Debug, Parser)]
#[command(name = "aklight-jobs", version, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the jobs and queries of a cluster; of several servers, one is active
    Server(args::ServerArgs),
    /// Run tasks for the active server
    Worker(args::WorkerArgs),
    /// Generate the data of the coffee shop example
    ShopData(example_data::ExampleDataArgs),
    /// Read a job from standard input and run it; `aklight` starts this command
    // The name stays, because `aklight` and this program may differ in version.
    #[command(hide = true, name = "beside")]
    Local(args::LocalArgs),
}

fn main() -> ExitCode {
    aklight_app::name_service::init();
    // A worker starts itself again as /proc/self/exe. Without this call, process lists would show it as `exe`.
    let _ = nix::sys::prctl::set_name(c"aklight-jobs");

    let Cli { mut log, command } = settings::parse();
    let is_service = matches!(command, Command::Server(_) | Command::Worker(_));
    #[expect(
        clippy::disallowed_methods,
        reason = "the variable of the logging library"
    )]
    if is_service && std::env::var_os("RUST_LOG").is_none() {
        log.log_level.get_or_insert_with(|| SERVICE_LOG.to_owned());
    }
    if is_service {
        log.init();
    } else {
        log.init_quiet();
    }

    let name = if matches!(command, Command::Local(_)) {
        "aklight"
    } else {
        "aklight-jobs"
    };
    let Err(error) = run(command) else {
        return ExitCode::SUCCESS;
    };
    let text = failure::error_text(&error).replace(&format!(" ({})", failure::TEMPORARY), "");
    eprintln!("{name}: {}", output::printable(&text));
    ExitCode::FAILURE
}

fn run(command: Command) -> anyhow::Result<()> {
    let runtime = || {
        Builder::new_multi_thread()
            .enable_all()
            .thread_stack_size(STACK_BYTES)
            .build()
    };
    let main_runtime = runtime()?;
    let result = match command {
        Command::Server(args) => {
            let compute = runtime()?;
            let result = main_runtime.block_on(server::run(&args, compute.handle()));
            compute.shutdown_background();
            result
        }
        Command::Worker(args) => main_runtime.block_on(worker::run(&args)),
        Command::ShopData(args) => example_data::run(&args),
        Command::Local(args) => main_runtime.block_on(local::run(args)),
    };
    main_runtime.shutdown_background();
    result
}
