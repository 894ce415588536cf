//! `aklight topics`: which topics there are, and how many records each has.

use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::output::{Output, OutputArgs, printable};
use aklight_common::Pattern;
use clap::Args;
use serde_json::json;

#[derive(Debug, Args)]
pub struct TopicsArgs {
    /// Which topics: + stands for one level, # for all below
    #[arg(default_value = "#", value_parser = Pattern::new)]
    pattern: Pattern,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: &TopicsArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let topics = client.topics(&args.pattern).await?;
    client.quit().await?;
    let rows: Vec<_> = topics
        .iter()
        .map(|t| vec![printable(t.topic.as_str().as_bytes()), t.records.to_string()])
        .collect();
    let json: Vec<_> =
        topics.iter().map(|t| json!({ "topic": t.topic.as_str(), "records": t.records })).collect();
    Ok(Output::new(&args.output).table(&["TOPIC", "RECORDS"], &rows, &json.into())?)
}
