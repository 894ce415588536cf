//! `aklight forget`: hides a host or a consumer in all views, and ends its alerts. It is meant for
//! hosts and consumers that no longer exist.
//!
//! The command writes a tombstone: `info/docker/{producer}` with the value 0, or `consumers/{id}` with the state
//! `forgotten`. Every program that shows or checks hosts reads these records. Such a record applies until the
//! host or consumer sends records again.
//!
//! Brokers keep the newest record of an alert until the alert ends. The consumers end the alerts of a forgotten host.
//! Nobody would end those of a forgotten consumer, so the command clears them with empty records.

use std::collections::BTreeSet;

use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::consumer_status::fetch_consumers;
use aklight_cli_support::output::{OutputArgs, printable};
use aklight_client::{Client, ClientError, Message};
use aklight_common::Pattern;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, MonitoringTopic, Payload as _, Tombstone, topics,
};
use aklight_protocol::wire::ErrorCode;
use aklight_rules::container::host_of;
use anyhow::{Context, bail};
use clap::Args;

#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The name of the host's producer, or of the consumer
    name: String,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Marks the host with the given name as forgotten. If there is no such host, marks the consumer
/// with that name instead.
pub async fn run(args: &ForgetArgs) -> anyhow::Result<()> {
    let name = &args.name;
    let mut client = args.brokers.connect().await?;
    let topics = client.topics(&Pattern::new(topics::ALL_SAMPLES)?).await?;
    let alerts = unresolved_alerts(&mut client).await?;

    // Retention may have deleted all samples of a host whose alert still fires.
    let topics = topics
        .iter()
        .map(|info| &info.topic)
        .chain(alerts.iter().map(|(message, _)| &message.topic));
    let hosts: BTreeSet<_> = topics.filter_map(|topic| host_of(topic.as_str())).collect();
    let own_alerts: Vec<_> = alerts
        .iter()
        .filter(|(_, record)| record.consumer == *name)
        .map(|(message, _)| message)
        .collect();
    let consumers = fetch_consumers(&mut client).await?;

    let kind = if hosts.contains(name.as_str()) {
        forget_host(&mut client, name).await?;
        "host"
    } else if let Some(consumer) = consumers.iter().find(|consumer| consumer.id == *name) {
        if consumer.is_active {
            bail!("the consumer '{name}' is running: stop it first");
        }
        delete_offsets(&mut client, name).await?;
        forget_consumer(&mut client, name).await?;
        clear_alerts(&mut client, &own_alerts).await?;
        "consumer"
    } else if delete_offsets(&mut client, name).await? || !own_alerts.is_empty() {
        clear_alerts(&mut client, &own_alerts).await?;
        "consumer"
    } else {
        let list_names = |names: Vec<&str>| printable(names.join(", ").as_bytes());
        bail!(
            "there is no host or consumer '{name}'; known hosts: {}; consumers: {}",
            list_names(hosts.into_iter().collect()),
            list_names(
                consumers
                    .iter()
                    .map(|consumer| consumer.id.as_str())
                    .collect()
            )
        );
    };

    client.quit().await?;
    args.output.done(&format!(
        "The {kind} {name} is forgotten. It is shown again when it reports again."
    ))
}

/// Returns the newest record of each pending or firing alert that the account may read, with its parsed payload.
async fn unresolved_alerts(client: &mut Client) -> anyhow::Result<Vec<(Message, AlertRecord)>> {
    let messages = match client.last(&Pattern::new(topics::ALL_ALERTS)?).await {
        Err(error) if error.code() == Some(ErrorCode::Forbidden) => Vec::new(),
        messages => messages?,
    };
    let parse = |message: Message| {
        let record = AlertRecord::from_json(&message.payload)?;
        (record.state != Some(AlertState::Ok)).then_some((message, record))
    };
    Ok(messages.into_iter().filter_map(parse).collect())
}

async fn clear_alerts(client: &mut Client, alerts: &[&Message]) -> anyhow::Result<()> {
    let records: Vec<_> = alerts
        .iter()
        .map(|alert| (alert.topic.as_str(), &alert.key[..], &b""[..]))
        .collect();
    for result in client.produce_all(&records).await? {
        result.context("the consumer's alerts cannot be ended")?;
    }
    Ok(())
}

async fn forget_host(client: &mut Client, producer: &str) -> anyhow::Result<()> {
    let samples = MonitoringTopic::HostSample {
        host: producer,
        metric: "+",
    };
    let samples = client.last(&samples.pattern()?).await?;

    // The tombstone gets the key of the host's samples, so that later samples follow it in the same partition.
    let key = samples
        .iter()
        .map(|sample| &sample.key[..])
        .find(|key| !key.is_empty());
    let key = key.unwrap_or(producer.as_bytes());
    let tombstone = Tombstone::host(SystemClock::new().wall_ms());
    let topic = MonitoringTopic::HostInfo { host: producer }.to_string();
    client
        .produce(&topic, key, tombstone.to_json().as_bytes())
        .await?;
    Ok(())
}

/// Deletes the offsets that the broker stores for a consumer. Returns whether there were any.
async fn delete_offsets(client: &mut Client, id: &str) -> anyhow::Result<bool> {
    match client.forget_consumer(id).await {
        Ok(()) => Ok(true),
        // No consumer has this name.
        Err(ClientError::Rejected(error)) if error.code == ErrorCode::NotRegistered => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn forget_consumer(client: &mut Client, id: &str) -> anyhow::Result<()> {
    let now_ms = SystemClock::new().wall_ms();
    let tombstone = Tombstone::consumer(now_ms);
    let topic = MonitoringTopic::ConsumerStatus { consumer: id }.to_string();
    // The tombstone gets the key of the consumer's status records, so that it follows them in the same partition.
    client
        .produce(&topic, topic.as_bytes(), tombstone.to_json().as_bytes())
        .await?;
    Ok(())
}
