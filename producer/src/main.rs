//! The program `aklight-producer`: the producer without the rest of AKLight, for use in containers. The command
//! `aklight producer` does the same.

use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings;
use aklight_producer::ProducerArgs;
use clap::Parser;

/// Measures the container or host that it runs in and sends the samples to a broker.
#[derive(Debug, Parser)]
#[command(name = "aklight-producer", version)]
struct Arguments {
    #[command(flatten)]
    producer: ProducerArgs,
    #[command(flatten)]
    log: LogArgs,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments: Arguments = settings::parse();
    arguments.log.init();
    aklight_producer::run(arguments.producer)
}
