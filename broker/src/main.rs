//! `aklight-broker`: the standalone broker, for containers. The same as `aklight broker`.

use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings;
use aklight_broker::BrokerArgs;
use clap::Parser;

/// The AKLight broker: a replicated, partitioned log of records with a line-based protocol
#[derive(Parser)]
#[command(name = "aklight-broker", version)]
struct Cli {
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(flatten)]
    log: LogArgs,
}

fn main() -> ExitCode {
    let cli: Cli = settings::parse();
    cli.log.init();
    match aklight_broker::run(cli.broker) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(settings::EXIT_FAILED)
        }
    }
}
