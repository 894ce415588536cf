//! `aklight topics`: lists and describes topics, and creates and deletes those that have a stream of their own.

use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, OutputArgs, format_local_time, printable};
use aklight_client::Client;
use aklight_common::{Pattern, Topic};
use aklight_protocol::api::{NewStream, StreamView};
use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::confirmation::ConfirmationArgs;
use crate::stream::SettingsArgs;

/// The arguments of `aklight topics`. Without a subcommand, it lists the topics.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct TopicsArgs {
    #[command(subcommand)]
    command: Option<TopicsCommand>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, Subcommand)]
enum TopicsCommand {
    /// List topics with their numbers of records
    List(ListArgs),
    /// Show the stream, the number of records and the newest record of a topic
    #[command(visible_alias = "show")]
    Describe(NameArgs),
    /// Give a topic its own partitions and retention; other topics are created by their first record
    Create {
        #[command(flatten)]
        name: NameArgs,
        /// The number of partitions; 1 by default
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
        #[command(flatten)]
        settings: Box<SettingsArgs>,
    },
    /// Delete a topic that has its own partitions, with its records
    Delete {
        #[command(flatten)]
        name: NameArgs,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Which topics: + stands for one level, # for all below
    #[arg(default_value = "#", value_parser = Pattern::new)]
    pattern: Pattern,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
struct NameArgs {
    /// The topic
    #[arg(value_parser = Topic::new)]
    topic: Topic,
    #[command(flatten)]
    common: AdminArgs,
}

pub async fn run(args: &TopicsArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(&args.list).await,
        Some(TopicsCommand::List(args)) => list(args).await,
        Some(TopicsCommand::Describe(name)) => describe(name).await,
        Some(TopicsCommand::Create {
            name: NameArgs { topic, common },
            partitions,
            settings,
        }) => {
            let new = NewStream {
                name: topic.as_str().replace('/', "."),
                topics: vec![topic.to_string()],
                partitions: *partitions,
                replicas: None,
                mqtt_partition_levels: 0,
                settings: settings.for_new_stream(),
            };
            let view = common
                .http
                .any_broker()
                .call(|admin| admin.create_stream(&new))
                .await?;
            common.output.print(
                &json!(view),
                &format!("The topic {topic} is created, in the stream {}.", new.name),
            )
        }
        Some(TopicsCommand::Delete { name, confirmation }) => delete(name, confirmation).await,
    }
}

async fn list(args: &ListArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let topics = client.topics(&args.pattern).await?;
    if topics.is_empty() {
        check_kafka_name(&mut client, &args.pattern).await?;
    }

    client.quit().await?;
    let rows: Vec<_> = topics
        .iter()
        .map(|listed| {
            vec![
                printable(listed.topic.as_str().as_bytes()),
                listed.records.to_string(),
            ]
        })
        .collect();

    let json: Vec<_> = topics
        .iter()
        .map(|listed| json!({ "topic": listed.topic.as_str(), "records": listed.records }))
        .collect();
    Ok(Output::new(&args.output).table(&["TOPIC", "RECORDS"], &rows, &json.into())?)
}

/// Fails if `pattern` matches no topic, but is the name by which Kafka clients know one.
pub async fn check_kafka_name(client: &mut Client, pattern: &Pattern) -> anyhow::Result<()> {
    let meant = match Pattern::new(&pattern.as_str().replace('.', "/")) {
        Ok(meant) if meant != *pattern => meant,
        _ => return Ok(()),
    };

    // The user may lack the permission for the other name.
    let exists = client
        .topics(&meant)
        .await
        .is_ok_and(|topics| !topics.is_empty());
    ensure!(
        !exists || !client.topics(pattern).await?.is_empty(),
        "there is no topic {pattern}: did you mean {meant}? Only Kafka clients write a dot between levels"
    );
    Ok(())
}

impl NameArgs {
    /// Returns the stream that stores new records of the topic, and the topic's number of records.
    async fn find(&self) -> anyhow::Result<(StreamView, u64)> {
        let topic = &self.topic;
        let http = &self.common.http;
        let streams = http.any_broker().call(|admin| admin.streams()).await?;
        let claims = |pattern: &String| {
            Pattern::new(pattern).is_ok_and(|claimed| claimed.matches(topic.as_str()))
        };
        let claiming = streams
            .into_iter()
            .filter(|stream| stream.topics.iter().any(claims));

        // The stream `default` claims all topics, but stores only those that no other one claims.
        let stream = claiming.min_by_key(|stream| stream.topics == ["#"]);
        let stream = stream.with_context(|| format!("you may not see the stream of {topic}"))?;

        let mut client = http.brokers.connect().await?;
        let pattern = Pattern::new(topic.as_str())?;
        let records = client
            .topics(&pattern)
            .await?
            .first()
            .map(|listed| listed.records);
        if records.is_none() && stream.topics != [topic.as_str()] {
            check_kafka_name(&mut client, &pattern).await?;
            anyhow::bail!("there is no topic {topic}: `aklight topics list` shows all topics");
        }
        Ok((stream, records.unwrap_or_default()))
    }
}

async fn describe(name: &NameArgs) -> anyhow::Result<()> {
    let NameArgs { topic, common } = name;
    let (stream, records) = name.find().await?;
    let mut http = common.http.any_broker();
    let latest = http
        .query(|admin| admin.latest_records(topic.as_str()))
        .await?;
    let newest = latest.records.first();
    let mut rows = vec![
        ("topic", topic.to_string()),
        ("records", records.to_string()),
        ("stream", stream.name.clone()),
        ("partitions", stream.partitions.len().to_string()),
    ];
    if let Some(time) = newest.and_then(|record| format_local_time(record.time)) {
        rows.push(("newest record", time));
    }

    let row = |(name, value): (&str, String)| vec![name.to_owned(), printable(value.as_bytes())];
    let rows: Vec<_> = rows
        .into_iter()
        .chain(crate::stream::describe(&stream).into_iter().skip(1))
        .map(row)
        .collect();
    let json =
        json!({ "topic": topic.as_str(), "records": records, "newest": newest, "stream": stream });
    Ok(Output::new(&common.output).table(&["PROPERTY", "VALUE"], &rows, &json)?)
}

async fn delete(name: &NameArgs, confirmation: &ConfirmationArgs) -> anyhow::Result<()> {
    let NameArgs { topic, common } = name;
    let (stream, records) = name.find().await?;
    ensure!(
        stream.topics == [topic.as_str()],
        "{topic} shares the partitions of the stream {} with other topics, so it cannot be deleted alone. It disappears \
         when retention has deleted its records",
        stream.name
    );

    let prompt = format!("Delete the topic {topic} with all its records ({records})?");
    confirmation.ask(async { Ok(prompt) }).await?;
    common
        .http
        .any_broker()
        .call(|admin| admin.delete_stream(&stream.name))
        .await?;

    // Records from before the stream was created are in the stream `default`.
    let left = match name.find().await {
        Ok((other, records)) if other.name != stream.name => records,
        _ => 0,
    };
    let note = if left == 0 {
        String::new()
    } else {
        format!(" {left} older records remain in the stream default.")
    };
    common
        .output
        .done(&format!("The topic {topic} is deleted.{note}"))
}
