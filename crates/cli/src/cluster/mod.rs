//! `aklight cluster`: shows the members and the state of the cluster, and changes its members.
//!
//! All requests go to a broker over HTTP. Any broker will do, because a broker that cannot handle a request itself
//! forwards it to the right broker. [`status`] prints the state that a broker reports.

mod status;

use aklight_cli_support::http::HttpArgs;
use clap::{Args, Subcommand};
use serde_json::json;
use status::StatusArgs;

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
        /// The broker's number and the address where other brokers reach it, as in 4@broker4:7090
        #[arg(value_name = "ID@HOST:PORT", value_parser = new_member)]
        broker: NewMember,
        #[command(flatten)]
        http: HttpArgs,
    },
    /// Remove a broker from the cluster permanently; its number is not used again
    Remove {
        /// The broker's number
        #[arg(value_name = "ID", value_parser = broker_id)]
        broker: u64,
        #[command(flatten)]
        http: HttpArgs,
    },
    /// Replace a dead broker with a new one that has a new number and an empty directory
    Replace {
        /// The number of the dead broker
        #[arg(value_name = "DEAD_ID", value_parser = broker_id)]
        dead: u64,
        /// The new broker's number and the address where other brokers reach it, as in 4@broker4:7090
        #[arg(value_name = "ID@HOST:PORT", value_parser = new_member)]
        broker: NewMember,
        #[command(flatten)]
        http: HttpArgs,
    },
    /// Make another broker the leader of a partition or of the metadata
    TransferLeader {
        /// What the broker is to lead: metadata, or the number of a partition (0, or 'partition 0')
        #[arg(value_parser = group)]
        group: String,
        /// The number of the new leader
        #[arg(value_name = "ID", value_parser = broker_id)]
        to: u64,
        #[command(flatten)]
        http: HttpArgs,
    },
}

/// A broker that is to be added to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NewMember {
    id: u64,
    peer: String,
}

pub async fn run(args: &ClusterArgs) -> anyhow::Result<()> {
    let (path, request, http) = match &args.command {
        None => return status::run(&args.status).await,
        Some(ClusterCommand::Status(args)) => return status::run(args).await,
        Some(ClusterCommand::Add { broker, http }) => {
            ("/cluster/add", json!({ "id": broker.id, "peer": broker.peer }), http)
        }
        Some(ClusterCommand::Remove { broker, http }) => {
            ("/cluster/remove", json!({ "id": broker }), http)
        }
        Some(ClusterCommand::Replace { dead, broker, http }) => {
            let request = json!({ "dead": dead, "id": broker.id, "peer": broker.peer });
            ("/cluster/replace", request, http)
        }
        Some(ClusterCommand::TransferLeader { group, to, http }) => {
            ("/cluster/transfer-leader", json!({ "group": group, "to": to }), http)
        }
    };
    let result = http.any().post(path, &request).await?;
    anstream::println!("{result}");
    Ok(())
}

/// Parses a broker id, written as `2` or as `broker2`. The second form is the broker's name in containers and in
/// `aklight up`.
pub fn broker_id(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix("broker").unwrap_or(text);
    match digits.parse() {
        Ok(id) if id > 0 => Ok(id),
        _ => Err("a broker has a number from 1: write 2 or broker2".to_owned()),
    }
}

fn new_member(text: &str) -> Result<NewMember, String> {
    let invalid =
        || "write the number and the address for other brokers, as in 4@broker4:7090".to_owned();
    let (id, peer) = text.split_once('@').ok_or_else(invalid)?;
    let (host, port) = peer.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid())?;
    if host.is_empty() || port == 0 {
        return Err(invalid());
    }
    Ok(NewMember { id: broker_id(id)?, peer: peer.to_owned() })
}

fn group(text: &str) -> Result<String, String> {
    let number = text.strip_prefix("partition").map_or(text, |rest| rest.trim_matches([' ', '-']));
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
        assert_eq!((broker_id("2"), broker_id("broker12")), (Ok(2), Ok(12)));
        assert!(["0", "", "broker", "two", "-1"].iter().all(|text| broker_id(text).is_err()));
    }

    #[test]
    fn a_new_member_is_a_number_and_an_address() {
        let member = |id, peer: &str| Ok(NewMember { id, peer: peer.to_owned() });
        assert_eq!(new_member("4@broker4:7090"), member(4, "broker4:7090"));
        assert_eq!(new_member("broker4@[::1]:7090"), member(4, "[::1]:7090"));
        for invalid in ["4", "4@", "4@host", "4@host:0", "4@host:x", "4@:7090", "0@host:7090"] {
            assert!(new_member(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_group_is_the_metadata_or_a_partition() {
        for text in ["0", "partition 0", "partition-0", "partition0"] {
            assert_eq!(group(text).as_deref(), Ok("partition 0"));
        }
        assert_eq!(group("metadata").as_deref(), Ok("metadata"));
        assert!(group("partition").is_err() && group("meta").is_err() && group("").is_err());
    }
}
