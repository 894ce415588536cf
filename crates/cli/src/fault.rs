//! `aklight debug fault`: injects a fault into a broker, to see how the cluster reacts.
//!
//! The request may be sent to any broker, and it names the broker that is to fail. That broker simulates
//! the fault only if it was started with `--allow-faults`. A broker that simulates a crash still
//! accepts such requests, so that the simulation can be stopped.

use std::process::ExitCode;

use aklight_app::settings::{EXIT_USAGE, with_default_unit};
use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::AdminArgs;
use aklight_client::{BrokerId, Fault};
use clap::{Args, ValueEnum};

use crate::cluster::parse_broker_id;

#[derive(Debug, Args)]
pub struct FaultArgs {
    /// The id of the broker: 2, or broker2
    #[arg(value_parser = parse_broker_id)]
    broker: u64,
    /// The fault to inject
    #[arg(value_enum)]
    fault: FaultKind,
    /// With slow: the delay, as in 200ms; a number means milliseconds
    #[arg(value_name = "DELAY", required_if_eq("fault", "slow"), value_parser = parse_delay_ms)]
    delay_ms: Option<u64>,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FaultKind {
    /// The broker responds to neither brokers nor clients, as if its host were down.
    Dead,
    /// All faults of the broker end.
    Alive,
    /// The broker is partitioned from other brokers; clients still reach it.
    Isolate,
    /// Everything that the broker sends to other brokers is delayed by the given time.
    Slow,
}

fn parse_delay_ms(text: &str) -> Result<u64, &'static str> {
    let delay = humantime::parse_duration(&with_default_unit(text, "ms")).ok();
    let ms = delay.and_then(|delay| delay.as_millis().try_into().ok());
    ms.filter(|ms| (1..=60_000).contains(ms))
        .ok_or("write a duration from 1ms to 1m")
}

/// Instructs the broker to simulate the fault, or to end the simulation.
pub fn run(args: &FaultArgs) -> anyhow::Result<ExitCode> {
    let fault = match args.fault {
        FaultKind::Dead => Fault::Dead,
        FaultKind::Alive => Fault::Alive,
        FaultKind::Isolate => Fault::Isolate,
        // clap requires the delay for this fault.
        FaultKind::Slow => Fault::Slow {
            ms: args.delay_ms.unwrap_or_default(),
        },
    };
    if args.fault != FaultKind::Slow && args.delay_ms.is_some() {
        anstream::eprintln!("aklight: only the fault 'slow' takes a delay: leave it out");
        return Ok(ExitCode::from(EXIT_USAGE));
    }

    let response = block_on(async {
        let http = args.common.http.any_broker();
        http.call(|admin| admin.inject_fault(BrokerId(args.broker), fault))
            .await
    })?;
    args.common.output.done(&response.done)?;
    Ok(ExitCode::SUCCESS)
}
