//! `aklight cluster`: shows the members and the state of the cluster, and changes its members.
//!
//! All requests go to a broker over HTTP. Any broker can be used, because it forwards the requests that it cannot
//! handle itself. [`status`] prints the state that a broker reports.

mod decommission;
mod status;

use aklight_cli_support::http::AdminArgs;
use aklight_common::BrokerId;
use clap::{Args, Subcommand};
use status::StatusArgs;

use crate::confirmation::ConfirmationArgs;

/// The arguments of `aklight cluster`. Without a subcommand, it shows the status.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: Option<ClusterCommand>,
    #[command(flatten)]
    status: StatusArgs,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show brokers, leaders, and replica lag
    Status(StatusArgs),
    /// Add a broker to the cluster; then start it with --node-id ID, an empty directory, and --peers with a member and
    /// itself
    Add {
        /// The broker's id and the address where other brokers reach it, as in 4@broker4:7090
        #[arg(value_name = "ID@HOST:PORT", value_parser = parse_new_member)]
        broker: NewMember,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Move all replicas away from a broker while showing the progress, and then remove it permanently
    Decommission(decommission::DecommissionArgs),
    /// Remove a broker from the cluster at once and permanently; its id is never reused
    Remove {
        /// The broker's id
        #[arg(value_name = "ID", value_parser = parse_broker_id)]
        broker: u64,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Replace a dead broker with a new one that has a new id and an empty directory
    Replace {
        /// The id of the dead broker
        #[arg(value_name = "DEAD_ID", value_parser = parse_broker_id)]
        dead: u64,
        /// The new broker's id and the address where other brokers reach it, as in 4@broker4:7090
        #[arg(value_name = "ID@HOST:PORT", value_parser = parse_new_member)]
        broker: NewMember,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Make another broker the leader of a partition or of the metadata
    TransferLeader {
        /// The Raft group: metadata, or the number of a partition (0, or 'partition 0')
        #[arg(value_parser = parse_group)]
        group: String,
        /// The id of the new leader
        #[arg(value_name = "ID", value_parser = parse_broker_id)]
        to: u64,
        #[command(flatten)]
        common: AdminArgs,
    },
}

/// A broker that is to be added to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NewMember {
    id: u64,
    peer: String,
}

pub async fn run(args: &ClusterArgs) -> anyhow::Result<()> {
    match &args.command {
        None => status::run(&args.status).await,
        Some(ClusterCommand::Status(args)) => status::run(args).await,
        Some(ClusterCommand::Decommission(args)) => decommission::run(args).await,
        Some(ClusterCommand::Add { broker, common }) => {
            let http = common.http.any_broker();
            let response = http
                .call(|admin| admin.add_broker(BrokerId(broker.id), &broker.peer))
                .await?;
            common.output.done(&response.done)
        }
        Some(ClusterCommand::Remove {
            broker,
            confirmation,
            common,
        }) => {
            let prompt = format!("Remove broker {broker} and its replicas permanently?");
            confirmation.ask(async { Ok(prompt) }).await?;
            let http = common.http.any_broker();
            let response = http
                .call(|admin| admin.remove_broker(BrokerId(*broker)))
                .await?;
            common.output.done(&response.done)
        }
        Some(ClusterCommand::Replace {
            dead,
            broker,
            common,
        }) => {
            let http = common.http.any_broker();
            let response = http
                .call(|admin| {
                    admin.replace_broker(BrokerId(*dead), BrokerId(broker.id), &broker.peer)
                })
                .await?;
            common.output.done(&response.done)
        }
        Some(ClusterCommand::TransferLeader { group, to, common }) => {
            let http = common.http.any_broker();
            let response = http
                .call(|admin| admin.transfer_leader(group, BrokerId(*to)))
                .await?;
            common.output.done(&response.done)
        }
    }
}

/// Parses a broker id, written as `2` or as `broker2`. The second form is the broker's name in containers and in
/// `aklight up`.
pub fn parse_broker_id(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix("broker").unwrap_or(text);
    match digits.parse() {
        Ok(id) if id > 0 => Ok(id),
        _ => Err("a broker id must be a positive integer: write 2 or broker2".to_owned()),
    }
}

fn parse_new_member(text: &str) -> Result<NewMember, String> {
    let invalid =
        || "write the id and the address for other brokers, as in 4@broker4:7090".to_owned();
    let (id, peer) = text.split_once('@').ok_or_else(invalid)?;
    let (host, port) = peer.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid())?;
    if host.is_empty() || port == 0 {
        return Err(invalid());
    }

    Ok(NewMember {
        id: parse_broker_id(id)?,
        peer: peer.to_owned(),
    })
}

fn parse_group(text: &str) -> Result<String, String> {
    let number = text
        .strip_prefix("partition")
        .map_or(text, |rest| rest.trim_matches([' ', '-']));
    match (text, number.parse::<u32>()) {
        ("metadata", _) => Ok("metadata".to_owned()),
        (_, Ok(number)) => Ok(format!("partition {number}")),
        (_, Err(_)) => Err("write metadata, or the number of a partition".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_id_may_have_the_broker_prefix() {
        assert_eq!(
            (parse_broker_id("2"), parse_broker_id("broker12")),
            (Ok(2), Ok(12))
        );
        assert!(
            ["0", "", "broker", "two", "-1"]
                .iter()
                .all(|text| parse_broker_id(text).is_err())
        );
    }

    #[test]
    fn a_new_member_is_an_id_and_an_address() {
        let member = |id, peer: &str| {
            Ok(NewMember {
                id,
                peer: peer.to_owned(),
            })
        };
        assert_eq!(
            parse_new_member("4@broker4:7090"),
            member(4, "broker4:7090")
        );
        assert_eq!(
            parse_new_member("broker4@[::1]:7090"),
            member(4, "[::1]:7090")
        );

        for invalid in [
            "4",
            "4@",
            "4@host",
            "4@host:0",
            "4@host:x",
            "4@:7090",
            "0@host:7090",
        ] {
            assert!(parse_new_member(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_group_is_the_metadata_or_a_partition() {
        for text in ["0", "partition 0", "partition-0", "partition0"] {
            assert_eq!(parse_group(text).as_deref(), Ok("partition 0"));
        }
        assert_eq!(parse_group("metadata").as_deref(), Ok("metadata"));
        assert!(
            parse_group("partition").is_err()
                && parse_group("meta").is_err()
                && parse_group("").is_err()
        );
    }
}
