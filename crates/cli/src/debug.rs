//! `aklight debug`: commands that inspect and test brokers.

use std::process::ExitCode;

use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Output, OutputArgs, printable_str};
use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::Value;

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
    let response = block_on(async { args.http.first_broker().get("/debug/events").await })?;
    let Value::Array(events) = response else {
        bail!("the response is not a list of events: is this the HTTP port of a broker?")
    };
    let fields = ["at", "level", "kind", "text"];
    let row = |event: &Value| fields.map(|name| printable_str(&event[name])).to_vec();
    let rows: Vec<_> = events.iter().map(row).collect();
    Output::new(&args.output).table(&["AT", "LEVEL", "KIND", "TEXT"], &rows, &events.into())?;
    Ok(ExitCode::SUCCESS)
}
