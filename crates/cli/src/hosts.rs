//! `aklight hosts`: lists the monitored hosts, and creates the join token of a new one.

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, elements, format_local_time, printable_str};
use aklight_client::Method;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::forget::{self, ForgetArgs};

const EXAMPLES: &str = "\
Examples:
  aklight hosts list
  aklight hosts add web2 --address 192.168.1.10:7000     prints the token for `aklight producer --join`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct HostsArgs {
    #[command(subcommand)]
    command: HostsCommand,
}

#[derive(Debug, Subcommand)]
enum HostsCommand {
    /// List the hosts, those with problems first
    List(AdminArgs),
    /// Print a single-use token with which a new host gets its key
    Add {
        /// The name of the host
        name: String,
        /// Where the host reaches the brokers: host:port, separated by commas
        #[arg(long, value_name = "HOST:PORT,…")]
        address: String,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Remove a decommissioned host from all views, and end its alerts
    Remove(ForgetArgs),
}

pub async fn run(args: &HostsArgs) -> anyhow::Result<()> {
    match &args.command {
        HostsCommand::List(args) => list(args).await,
        HostsCommand::Add {
            name,
            address,
            common,
        } => {
            let request = json!({ "host": name, "brokers": address });
            let response = common
                .http
                .any_broker()
                .mutate(Method::POST, "/auth/join-tokens", Some(&request))
                .await?;
            let hours = response["expires_in"].as_u64().unwrap_or_default() / 3600;
            anstream::eprintln!(
                "Start the producer on {name} with AKLIGHT_JOIN set to this token. It works once, within {hours} hours."
            );
            common
                .output
                .print(&response, &printable_str(&response["token"]))
        }
        HostsCommand::Remove(args) => forget::run(args).await,
    }
}

async fn list(args: &AdminArgs) -> anyhow::Result<()> {
    let overview = args
        .http
        .any_broker()
        .get("/api/overview?hosts=1000&containers=0")
        .await?;
    let (hosts, total) = (
        &overview["hosts"]["items"],
        overview["hosts"]["total"].as_u64(),
    );
    let row = |host: &Value| {
        let mut cells = ["host", "level", "state"]
            .map(|field| printable_str(&host[field]))
            .to_vec();
        cells.extend([
            elements(&host["alerts"]).len().to_string(),
            host["running"].to_string(),
        ]);
        cells.push(
            host["last_seen"]
                .as_u64()
                .and_then(format_local_time)
                .unwrap_or_default(),
        );
        cells
    };

    let rows: Vec<_> = elements(hosts).iter().map(row).collect();
    let header = [
        "HOST",
        "STATUS",
        "STATE",
        "ALERTS",
        "CONTAINERS",
        "LAST SEEN",
    ];
    Output::new(&args.output).table(&header, &rows, hosts)?;
    anyhow::ensure!(
        total <= Some(rows.len() as u64),
        "only the first {} hosts are listed",
        rows.len()
    );
    Ok(())
}
