//! `aklight cluster decommission`: drains a broker. The cluster does the work, so it continues if the command is
//! interrupted.

use std::time::Duration;

use aklight_cli_support::http::{AdminArgs, HttpSession};
use aklight_cli_support::login;
use aklight_common::BrokerId;
use aklight_protocol::api::{ClusterView, RaftGroupView};
use anyhow::{Context, bail, ensure};
use clap::Args;
use tokio::time::Instant;

use super::parse_broker_id;
use super::status::fetch_status;
use crate::confirmation::ConfirmationArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A broker applies the change a moment after the one that has accepted it. After this many polls, it has been
/// cancelled.
const POLLS_UNTIL_CANCELLED: u32 = 10;

/// A removed broker leaves its last groups within seconds, unless one of them has no majority.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of partitions that fit into a line of progress.
const LISTED_MOVES_MAX: usize = 3;

#[derive(Debug, Args)]
pub struct DecommissionArgs {
    /// The broker's id
    #[arg(value_name = "ID", value_parser = parse_broker_id)]
    broker: u64,
    /// Return as soon as the replicas have begun to move
    #[arg(long)]
    no_wait: bool,
    /// Keep a broker that is being decommissioned
    #[arg(long, conflicts_with = "no_wait")]
    cancel: bool,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
    #[command(flatten)]
    common: AdminArgs,
}

pub async fn run(args: &DecommissionArgs) -> anyhow::Result<()> {
    let DecommissionArgs {
        broker,
        no_wait,
        cancel,
        confirmation,
        common,
    } = args;
    if !cancel {
        let prompt =
            format!("Move the replicas of broker {broker} away, and remove it permanently?");
        confirmation.ask(async { Ok(prompt) }).await?;
    }

    let mut http = common.http.any_broker();
    let before = fetch_status(&mut http).await?;
    let started = http
        .call(|admin| admin.decommission_broker(BrokerId(*broker), *cancel))
        .await?;
    if *no_wait || *cancel {
        return common.output.done(&started.done);
    }

    // The removed broker stops by itself, and may be the only one that the user has named.
    let others = before
        .brokers
        .into_iter()
        .filter(|member| member.id != *broker && !member.http.is_empty());
    let mut http = common.http.any_broker_or(others.map(|member| member.http));
    wait_until_removed(&mut http, &before.cluster, *broker).await?;
    wait_until_unused(&mut http, &before.cluster, *broker).await.with_context(|| {
        format!(
            "broker {broker} is removed, but groups may still depend on it: if it is running, keep it running until it stops by itself; to wait again, repeat this command and name another broker"
        )
    })?;
    common.output.done(&format!(
        "broker {broker} is decommissioned, and its --data-dir is no longer needed"
    ))
}

/// Shows the progress until the broker is no longer a member of the cluster.
async fn wait_until_removed(
    http: &mut HttpSession,
    cluster: &str,
    broker: u64,
) -> anyhow::Result<()> {
    let mut shown = String::new();
    let mut polls = 0;
    loop {
        let progress = match fetch_status(http).await {
            Err(error) if login::is_login_error(&error) => return Err(error),
            Err(error) => format!(
                "{error:#}. The cluster continues; if only broker {broker} is named, add another to --brokers"
            ),
            Ok(view) => {
                check_cluster(http, &view, cluster)?;
                let Some(member) = view.brokers.iter().find(|member| member.id == broker) else {
                    return Ok(());
                };
                polls = if member.decommissioning { 0 } else { polls + 1 };
                if polls == POLLS_UNTIL_CANCELLED {
                    bail!("the decommissioning of broker {broker} was cancelled");
                }
                describe_progress(&view, broker)
            }
        };

        if progress != shown {
            anstream::eprintln!("{progress}");
            shown = progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a removed broker has also left the groups that have a replica on every broker.
async fn wait_until_unused(
    http: &mut HttpSession,
    cluster: &str,
    broker: u64,
) -> anyhow::Result<()> {
    let is_member = |group: &&RaftGroupView| {
        group.leader == Some(broker)
            || group.voters.contains(&broker)
            || group.learners.contains(&broker)
    };
    let started = Instant::now();
    loop {
        let view = fetch_status(http).await?;
        check_cluster(http, &view, cluster)?;
        let Some(group) = view.groups.iter().find(is_member) else {
            return Ok(());
        };
        ensure!(
            started.elapsed() < REMOVAL_TIMEOUT,
            "{} still has it as a member: check that a majority of the group's brokers is running",
            group.group
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// An advertised address, such as one on loopback, can lead to another cluster from the user's host.
fn check_cluster(http: &HttpSession, view: &ClusterView, cluster: &str) -> anyhow::Result<()> {
    ensure!(
        view.cluster == cluster,
        "{} belongs to another cluster: repeat this command, and name a broker that stays in the cluster",
        http.address()
    );
    Ok(())
}

fn describe_progress(view: &ClusterView, broker: u64) -> String {
    let remaining: Vec<_> = view
        .groups
        .iter()
        .filter(|group| group.voters.contains(&broker))
        .collect();
    let moving: Vec<_> = remaining
        .iter()
        .filter_map(|group| {
            Some(format!(
                "{} ({} %)",
                group.group, group.reassignment_percent?
            ))
        })
        .take(LISTED_MOVES_MAX)
        .collect();
    let mut text = format!("replicas left on broker {broker}: {}", remaining.len());
    if !moving.is_empty() {
        text += &format!("; being copied: {}", moving.join(", "));
    }

    match remaining
        .iter()
        .filter(|group| group.leader.is_none())
        .count()
    {
        0 => text,
        count => format!("{text}; {count} wait for a leader"),
    }
}
