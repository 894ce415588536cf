//! The `stress` command: load for the host or container it runs in.

use std::process::ExitCode;

use aklight_app::settings::EXIT_FAILED;
use clap::Parser;

/// Load this host for some seconds, to see AKLight's alerts fire.
#[derive(Debug, Parser)]
#[command(name = "stress", version)]
struct Cli {
    #[command(flatten)]
    args: aklight_stress::StressArgs,
}

fn main() -> ExitCode {
    // There is no `--config`, because all settings are given on the command line.
    aklight_stress::run(Cli::parse().args).unwrap_or_else(|error| {
        eprintln!("stress: {error:#}");
        ExitCode::from(EXIT_FAILED)
    })
}
