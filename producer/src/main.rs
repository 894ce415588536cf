//! The program `aklight-agent`: the producer without the rest of AKLight, for the hosts that a server monitors. The
//! command `aklight producer` does the same.

use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::name_service;
use aklight_app::settings::{self, EXIT_FAILED};
use aklight_common::text::escape_controls;
use aklight_producer::ProducerArgs;
use clap::Parser;

/// Measures this host and its containers, and sends the samples to an AKLight server.
#[derive(Debug, Parser)]
#[command(name = "aklight-agent", version)]
struct Arguments {
    #[command(flatten)]
    producer: ProducerArgs,
    #[command(flatten)]
    log: LogArgs,
}

fn main() -> ExitCode {
    name_service::init();
    let arguments: Arguments = settings::parse();
    arguments.log.init();

    aklight_producer::run(arguments.producer).unwrap_or_else(|error| {
        eprintln!("aklight-agent: {}", escape_controls(&format!("{error:#}")));
        ExitCode::from(EXIT_FAILED)
    })
}
