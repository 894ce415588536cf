//! `aklight fetch`: prints stored records. The user selects them by start offset, by time range, or as the newest N.

use std::time::Duration;

use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::merge_reader::{
    EndTime, MergeReader, MergedRecord, StartPosition, parse_end, parse_time,
};
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_client::{Client, FetchRequest, FetchResponse};
use aklight_common::limits::{FETCH_RECORDS_DEFAULT, FETCH_RECORDS_MAX, FETCH_WAIT_MS_MAX};
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use anyhow::{Context, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::topics::check_kafka_name;

/// The flags that choose records by their time.
const TIME_RANGE_FLAGS: [&str; 3] = ["from", "to", "last"];

/// How often `--wait` looks for records if the partitions have different offsets, which one FETCH cannot express.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct FetchArgs {
    /// Which topics: + stands for one level, # for all below
    #[arg(value_parser = Pattern::new)]
    pattern: Pattern,
    /// Begin at a time (2026-12-17T22:00, 22:00), or this long ago (2h); prints all records of that time range
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    from: Option<u64>,
    /// End at a time, written as for --from [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_end)]
    to: Option<EndTime>,
    /// Show only the newest N records
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "to"],
          value_parser = clap::value_parser!(u64).range(1..=FETCH_RECORDS_MAX))]
    last: Option<u64>,
    /// The first offset to show, in each partition [default: the oldest that is stored]
    #[arg(long, conflicts_with_all = TIME_RANGE_FLAGS)]
    offset: Option<u64>,
    /// Show only this partition [default: all]
    #[arg(long, conflicts_with_all = TIME_RANGE_FLAGS)]
    partition: Option<u32>,
    /// Maximum number of records
    #[arg(long, default_value_t = FETCH_RECORDS_DEFAULT, conflicts_with_all = TIME_RANGE_FLAGS,
          value_parser = clap::value_parser!(u64).range(1..=FETCH_RECORDS_MAX))]
    max: u64,
    /// How long to wait for a first record if nothing matches yet, as in 500ms or 10s
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = parse_wait,
          conflicts_with_all = TIME_RANGE_FLAGS)]
    wait: Duration,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Parses the flag `--wait`, the timeout of a long poll.
pub fn parse_wait(text: &str) -> Result<Duration, String> {
    let wait_max = Duration::from_millis(FETCH_WAIT_MS_MAX);
    match humantime::parse_duration(text) {
        Ok(wait) if wait <= wait_max => Ok(wait),
        Ok(_) => Err(format!(
            "must be at most {}",
            humantime::format_duration(wait_max)
        )),
        Err(error) => Err(format!("{error}: write 500ms or 10s")),
    }
}

pub fn run(args: &FetchArgs) -> anyhow::Result<()> {
    match (args.last, args.from, args.to) {
        (Some(last), ..) => block_on(print_range(args, StartPosition::Newest(last))),
        (None, Some(from), _) => block_on(print_range(args, StartPosition::Time(from))),
        (None, None, Some(_)) => block_on(print_range(args, StartPosition::Offset(0))),
        (None, None, None) => block_on(fetch_once(args)),
    }
}

/// Prints the records that were stored in a time range, the oldest first.
async fn print_range(args: &FetchArgs, from: StartPosition) -> anyhow::Result<()> {
    let to = match (from, args.to) {
        (StartPosition::Time(from), Some(end)) => {
            let reversed =
                "--to is before --from: give both with their day, as in 2026-12-17T22:00";
            Some(end.after(from).context(reversed)?)
        }
        (_, end) => end.and_then(|end| end.after(0)),
    };

    let client = Client::connect(args.brokers.config_with_headers().await?).await?;
    let mut reader = MergeReader::open(client, &args.pattern, from, None).await?;
    let mut output = Output::new(&args.output);
    let mut records = 0;
    while let Some(MergedRecord {
        arrival_ms,
        message,
    }) = reader.next().await?
    {
        if to.is_some_and(|to| arrival_ms > to) {
            break;
        }
        output.record(&message)?;
        records += 1;
    }

    if records == 0 {
        check_topic_exists(&mut args.brokers.connect().await?, &args.pattern).await?;
    }
    if output.format() == Format::Table {
        anstream::eprintln!("{}", count_records(records));
    }
    Ok(())
}

async fn fetch_once(args: &FetchArgs) -> anyhow::Result<()> {
    let mut request = FetchRequest {
        pattern: args.pattern.clone(),
        offset: Offset(args.offset.unwrap_or_default()),
        partition: args.partition.map(PartitionId),
        max: args.max,
        wait_ms: u64::try_from(args.wait.as_millis()).unwrap_or(FETCH_WAIT_MS_MAX),
    };
    let mut client = Client::connect(args.brokers.config_with_headers().await?).await?;
    client.request_timestamps().await?;

    let response = match (args.offset, request.partition) {
        (Some(_), _) => client.fetch(&request).await?,
        (None, Some(id)) => {
            let partitions = client.cluster().await?.partitions;
            let partition = partitions.iter().find(|partition| partition.id == id);
            request.offset = partition.map_or(Offset(0), |partition| partition.start);
            client.fetch(&request).await?
        }
        (None, None) => fetch_oldest(&mut client, args).await?,
    };
    if response.messages.is_empty() {
        check_topic_exists(&mut client, &args.pattern).await?;
    }

    client.quit().await?;
    let mut output = Output::new(&args.output);
    for message in &response.messages {
        output.record(message)?;
    }

    if output.format() == Format::Table {
        let next: Vec<_> = response
            .next
            .iter()
            .map(|(partition, offset)| format!("{partition}:{offset}"))
            .collect();
        let records = count_records(response.messages.len());
        anstream::eprintln!("{records}; next offsets: {}", next.join(", "));
    }
    Ok(())
}

/// Fails if `pattern` names one topic that has no records at all, because the name is then probably mistyped. A pattern
/// with wildcards may match nothing.
async fn check_topic_exists(client: &mut Client, pattern: &Pattern) -> anyhow::Result<()> {
    check_kafka_name(client, pattern).await?;
    ensure!(
        pattern.as_literal().is_none() || !client.topics(pattern).await?.is_empty(),
        "there is no topic {pattern}, or it is empty: `aklight topics list` shows the topics that have messages"
    );
    Ok(())
}

fn count_records(count: usize) -> String {
    format!("{count} record{}", if count == 1 { "" } else { "s" })
}

/// Fetches the records of all partitions, each from its log start offset on.
async fn fetch_oldest(client: &mut Client, args: &FetchArgs) -> anyhow::Result<FetchResponse> {
    let deadline = Instant::now() + args.wait;
    let mut messages = Vec::new();
    let mut positions = PartitionOffsets::default();
    loop {
        for partition in client.partitions_for(&args.pattern).await? {
            let offset = positions.get(partition.id).max(partition.start);
            let (page, next) = match args.max.saturating_sub(messages.len() as u64) {
                0 => (Vec::new(), offset),
                max => {
                    client
                        .fetch_page(&args.pattern, partition.id, offset, max)
                        .await?
                }
            };
            messages.extend(page);
            positions.set(partition.id, next);
        }

        if !messages.is_empty() || Instant::now() >= deadline {
            return Ok(FetchResponse {
                messages,
                next: positions.iter().collect(),
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}
