//! `aklight debug`: commands that inspect and test brokers.

use std::process::ExitCode;

use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Output, OutputArgs, printable};
use aklight_protocol::api::EventResponse;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::{fault, verify};

#[derive(Debug, Args)]
pub struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// Show recent events of one broker, the first of --http
    Events(EventsArgs),
    /// Inject a fault into a broker, to see how the others react
    Fault(fault::FaultArgs),
    /// Check that the stored records are intact, and the same on all brokers
    Verify(verify::VerifyArgs),
}

#[derive(Debug, Args)]
struct EventsArgs {
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: &DebugArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        DebugCommand::Events(args) => print_events(args),
        DebugCommand::Fault(args) => fault::run(args),
        DebugCommand::Verify(args) => verify::run(args),
    }
}

/// Prints the latest events of a broker, which keeps them in a ring buffer.
fn print_events(args: &EventsArgs) -> anyhow::Result<ExitCode> {
    let events = block_on(async { args.http.first_broker().query(|admin| admin.events()).await })?;
    let row = |event: &EventResponse| {
        [&event.at, &event.level, &event.kind, &event.text]
            .map(printable)
            .to_vec()
    };
    let rows: Vec<_> = events.iter().map(row).collect();
    Output::new(&args.output).table(&["AT", "LEVEL", "KIND", "TEXT"], &rows, &json!(events))?;
    Ok(ExitCode::SUCCESS)
}
