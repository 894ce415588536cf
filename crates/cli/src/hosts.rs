//! `aklight hosts`: lists the monitored hosts, and creates the join token of a new one.

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, format_local_time, printable};
use aklight_protocol::api::MonitoredEntity;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::forget::{self, ForgetArgs};

/// The most hosts that a broker lists.
const HOSTS_MAX: usize = 1000;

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
            let response = common
                .http
                .any_broker()
                .call(|admin| admin.create_join_token(name, address))
                .await?;
            let hours = response.expires_in / 3600;
            anstream::eprintln!(
                "Start the producer on {name} with AKLIGHT_JOIN set to this token. It works once, within {hours} hours."
            );
            common
                .output
                .print(&json!(response), &printable(&response.token))
        }
        HostsCommand::Remove(args) => forget::run(args).await,
    }
}

async fn list(args: &AdminArgs) -> anyhow::Result<()> {
    let mut http = args.http.any_broker();
    let hosts = http
        .query(|admin| admin.overview(HOSTS_MAX, 0))
        .await?
        .hosts;

    let rows: Vec<_> = hosts.items.iter().map(host_row).collect();
    let header = [
        "HOST",
        "STATUS",
        "STATE",
        "ALERTS",
        "CONTAINERS",
        "LAST SEEN",
    ];
    Output::new(&args.output).table(&header, &rows, &json!(hosts.items))?;
    anyhow::ensure!(
        hosts.total <= rows.len(),
        "only the first {} hosts are listed",
        rows.len()
    );
    Ok(())
}

fn host_row(host: &MonitoredEntity) -> Vec<String> {
    vec![
        printable(&host.host),
        host.level.as_str().to_owned(),
        printable(&host.state),
        host.alerts.len().to_string(),
        host.running.to_string(),
        format_local_time(host.last_seen).unwrap_or_default(),
    ]
}
