//! `aklight forget`: hides a machine or a consumer in all views, and ends its alerts. It is meant for
//! machines and consumers that no longer exist.
//!
//! The command writes a record: `info/docker/{producer}` with the value 0, or `consumers/{id}` with the state
//! `forgotten`. Every program that shows or checks machines reads these records. Such a record applies until the
//! machine or consumer sends records again.

use std::collections::BTreeSet;
use std::process::ExitCode;

use aklight_common::Pattern;
use aklight_common::client::{Client, ClientError};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::wire::ErrorCode;
use aklight_consumer::rules::container::machine_of;
use anyhow::bail;
use clap::Args;
use serde_json::json;

use crate::connect::{BrokerListArgs, block_on};
use crate::output::printable;
use crate::watchers::watchers;

/// The arguments of `aklight forget`.
#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The name of the machine's producer, or of the consumer
    name: String,
    #[command(flatten)]
    brokers: BrokerListArgs,
}

/// Marks the machine with the given name as forgotten. If there is no such machine, marks the consumer
/// with that name instead.
pub fn run(args: &ForgetArgs) -> anyhow::Result<ExitCode> {
    let name = &args.name;
    let what = block_on(async {
        let mut client = args.brokers.connect().await?;
        let topics = client.topics(&Pattern::new("metrics/docker/#")?).await?;
        let machines: BTreeSet<_> =
            topics.iter().filter_map(|topic| machine_of(topic.topic.as_str())).collect();
        let consumers = watchers(&mut client).await?;
        let what = if machines.contains(name.as_str()) {
            forget_machine(&mut client, name).await?;
            "machine"
        } else if let Some(consumer) = consumers.iter().find(|it| it.id == *name) {
            if consumer.works {
                bail!("the consumer '{name}' is running: stop it first");
            }
            forget_positions(&mut client, name).await?;
            forget_consumer(&mut client, name).await?;
            "consumer"
        } else if forget_positions(&mut client, name).await? {
            "consumer"
        } else {
            let known = |names: Vec<&str>| printable(names.join(", ").as_bytes());
            bail!(
                "there is no machine and no consumer '{name}'; known machines are: {}; consumers: {}",
                known(machines.into_iter().collect()),
                known(consumers.iter().map(|it| it.id.as_str()).collect())
            );
        };
        client.quit().await?;
        Ok(what)
    })?;
    anstream::println!("The {what} {name} is forgotten. It is shown again when it is back.");
    Ok(ExitCode::SUCCESS)
}

async fn forget_machine(client: &mut Client, producer: &str) -> anyhow::Result<()> {
    let own = client.last(&Pattern::new(&format!("metrics/docker/{producer}/+"))?).await?;
    // The record produced below marks the machine as forgotten. It gets the same key as the machine's samples (`own`).
    // Later samples then go to the same partition and are stored after this record.
    let key = own.iter().map(|sample| &sample.key[..]).find(|key| !key.is_empty());
    let key = key.unwrap_or(producer.as_bytes());
    let word = json!({ "ts": SystemClock::new().wall_ms(), "value": 0, "unit": "present" });
    let topic = format!("info/docker/{producer}");
    client.produce(&topic, key, word.to_string().as_bytes()).await?;
    Ok(())
}

/// Deletes the offsets that the broker stores for a consumer. Returns whether there were any.
async fn forget_positions(client: &mut Client, id: &str) -> anyhow::Result<bool> {
    match client.forget_consumer(id).await {
        Ok(()) => Ok(true),
        // No consumer has this name, or the broker's release does not support this command.
        Err(ClientError::Refused(error))
            if matches!(error.code, ErrorCode::NotRegistered | ErrorCode::BadCommand) =>
        {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

async fn forget_consumer(client: &mut Client, id: &str) -> anyhow::Result<()> {
    let now_ms = SystemClock::new().wall_ms();
    let word = json!({ "ts": now_ms, "value": 0, "unit": "consumer", "state": "forgotten" });
    let topic = format!("consumers/{id}");
    // The consumer writes its status records to this topic. The `forgotten` record uses the same key as they do, so
    // that it is stored in the same partition, after them.
    client.produce(&topic, topic.as_bytes(), word.to_string().as_bytes()).await?;
    Ok(())
}
