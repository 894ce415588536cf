//! `aklight tail`: prints records as they arrive. Stored records, if requested, are printed first.
//!
//! No record is missed or printed twice when the output changes from stored to live records. The subscription is opened
//! first and reports the offset at which it begins in each partition. The records before these offsets are fetched and
//! printed. The live records wait until this is finished. The subscription is ephemeral, so the broker keeps no
//! offsets for it. If the connection breaks, the client reconnects by itself.

use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::merge_reader::{MergeReader, StartPosition, parse_time};
use aklight_cli_support::output::{Output, OutputArgs};
use aklight_client::{Client, Consumer, ConsumerEvent, ConsumerMode};
use aklight_common::limits::FETCH_RECORDS_MAX;
use aklight_common::{Offset, PartitionOffsets, Pattern};
use anyhow::bail;
use clap::Args;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::signal::unix::{SignalKind, signal};

/// How often to check whether standard output still has a reader. Without this check, a closed pipe
/// would be noticed only when the next record arrives and the write fails.
const STDOUT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct TailArgs {
    /// Which topics: + stands for one level, # for all below
    #[arg(value_parser = Pattern::new)]
    pattern: Pattern,
    /// Begin with the oldest stored record
    #[arg(long)]
    from_start: bool,
    /// Begin at this offset, in each partition
    #[arg(long, conflicts_with = "from_start")]
    offset: Option<u64>,
    /// Begin at a time (2026-12-17T22:00, 22:00), or this long ago (2h)
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["from_start", "offset"])]
    from: Option<u64>,
    /// Begin with the newest N records
    #[arg(long, value_name = "N", conflicts_with_all = ["from_start", "offset", "from"],
          value_parser = clap::value_parser!(u64).range(1..=FETCH_RECORDS_MAX))]
    last: Option<u64>,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints records until the user ends the program.
pub fn run(args: &TailArgs) -> anyhow::Result<ExitCode> {
    print_until_stopped(print_records(args))
}

/// Runs `print` until it returns an exit code, a signal arrives, or standard output has no reader any more.
pub fn print_until_stopped(
    print: impl Future<Output = anyhow::Result<u8>>,
) -> anyhow::Result<ExitCode> {
    let exit_code = block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = print => result,
            Some(()) = interrupt.recv() => Ok(EXIT_INTERRUPTED),
            Some(()) = terminate.recv() => Ok(EXIT_SUCCESS),
            () = stdout_closed() => Ok(EXIT_SUCCESS),
        }
    })?;
    Ok(ExitCode::from(exit_code))
}

/// Prints records until an error occurs.
async fn print_records(args: &TailArgs) -> anyhow::Result<u8> {
    // A plain connection is opened first, because it fails at once if the address is wrong. The subscription
    // would keep trying to connect instead of reporting the error.
    let config = args.brokers.config_with_headers().await?;
    let client = Client::connect(config.clone()).await?;
    let mut output = Output::new(&args.output);
    let patterns = vec![args.pattern.clone()];
    let mut live = Consumer::open(config, ConsumerMode::Ephemeral, patterns);
    let history = if args.from_start {
        Some(StartPosition::Offset(0))
    } else if let Some(offset) = args.offset {
        Some(StartPosition::Offset(offset))
    } else if let Some(from) = args.from {
        Some(StartPosition::Time(from))
    } else {
        args.last.map(StartPosition::Newest)
    };

    if let Some(from) = history {
        let ends = start_offsets(&mut live).await?;
        let mut reader = MergeReader::open(client, &args.pattern, from, Some(&ends)).await?;
        while let Some(record) = reader.next().await? {
            output.record(&record.message)?;
        }
    } else {
        client.quit().await?;
    }

    let first = Offset(args.offset.unwrap_or_default());
    while let Some(event) = live.next().await {
        match event {
            ConsumerEvent::Message(message) => {
                if message.offset >= first {
                    output.record(&message)?;
                }
            }
            ConsumerEvent::Disconnected { reason, retry_in } => {
                tracing::debug!(%reason, ?retry_in, "connection lost; reconnecting");
            }
            ConsumerEvent::Connected { broker, .. } => {
                tracing::debug!(broker, "connected");
            }
            ConsumerEvent::Stalled(Some(reason)) => {
                anstream::eprintln!("warning: some records are delayed: {reason}")
            }
            ConsumerEvent::Stalled(None) => {}
            ConsumerEvent::Rejected(error) => bail!("refused: {error}"),
        }
    }
    Ok(EXIT_SUCCESS)
}

/// Returns the offset at which the subscription begins in each partition.
async fn start_offsets(live: &mut Consumer) -> anyhow::Result<PartitionOffsets> {
    while let Some(event) = live.next().await {
        match event {
            ConsumerEvent::Connected { positions, .. } => {
                return Ok(positions.into_iter().collect());
            }
            ConsumerEvent::Stalled(_) => {}
            ConsumerEvent::Rejected(error) => bail!("refused: {error}"),
            ConsumerEvent::Message(_) | ConsumerEvent::Disconnected { .. } => {}
        }
    }
    bail!("the subscription ended before it began")
}

/// Returns when standard output has no reader any more.
async fn stdout_closed() {
    let stdout = std::io::stdout();
    let mut check = tokio::time::interval(STDOUT_CHECK_INTERVAL);
    loop {
        check.tick().await;
        // A pipe without a reader causes `POLLERR`. `poll` reports that event unconditionally, so no events are
        // requested.
        let mut fds = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
        let ready = poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0);
        if ready
            && fds[0]
                .revents()
                .is_some_and(|events| events.contains(PollFlags::POLLERR))
        {
            return;
        }
    }
}
