//! `aklight-consumer`: the consumer as a separate program, for use in containers. The related commands
//! (`rules check`, `alerts retry`) belong to the program `aklight`.

use std::process::ExitCode;

use aklight_app::logging::LogArgs;
use aklight_app::settings;
use aklight_consumer::ConsumerArgs;
use clap::Parser;

/// Subscribes to topics, evaluates alert rules, and sends notifications.
#[derive(Debug, Parser)]
#[command(name = "aklight-consumer", version)]
struct Args {
    #[command(flatten)]
    consumer: ConsumerArgs,
    #[command(flatten)]
    log: LogArgs,
}

fn main() -> anyhow::Result<ExitCode> {
    let args: Args = settings::parse();
    args.log.init();
    aklight_consumer::run(args.consumer)
}
