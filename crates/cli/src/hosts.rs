//! `aklight hosts`: lists the monitored hosts, and prints the commands that install and upgrade their agents.

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, format_local_time, printable};
use aklight_protocol::api::MonitoredEntity;
use aklight_protocol::monitoring::SystemSample;
use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::forget::{self, ForgetArgs};

/// The most hosts that a broker lists.
const HOSTS_MAX: usize = 1000;

const EXAMPLES: &str = "\
Examples:
  aklight hosts list
  aklight hosts add web2                          prints the command that installs the agent on web2
  aklight hosts add web2 | ssh root@web2 sh       runs it there
  aklight hosts upgrade                           prints the command that upgrades any agent";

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
    /// Print the command that installs the agent on a new host. It works once
    Add(AddArgs),
    /// Print the command that replaces the agent of a host with that of the server
    Upgrade(DownloadArgs),
    /// Remove a decommissioned host from all views, and end its alerts; `keys remove` revokes its key
    Remove(ForgetArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    /// The name of the host
    name: String,
    /// Run the agent in a Docker container, not as a systemd service
    #[arg(long)]
    docker: bool,
    /// Print only the token, for AKLIGHT_JOIN of an agent that is installed in another way
    #[arg(long, conflicts_with = "docker")]
    token: bool,
    /// Where the host reaches the brokers [default: the host of --server-url; in a cluster, the advertised addresses]
    #[arg(long, value_name = "HOST:PORT,…")]
    address: Option<String>,
    #[command(flatten)]
    download: DownloadArgs,
}

#[derive(Debug, Args)]
struct DownloadArgs {
    /// Where the host reaches the web UI, to download the agent [default: the server's public URL]
    #[arg(long, value_name = "URL")]
    server_url: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub async fn run(args: &HostsArgs) -> anyhow::Result<()> {
    match &args.command {
        HostsCommand::List(args) => list(args).await,
        HostsCommand::Add(args) => add(args).await,
        HostsCommand::Upgrade(args) => upgrade(args).await,
        HostsCommand::Remove(args) => forget::run(args).await,
    }
}

async fn add(args: &AddArgs) -> anyhow::Result<()> {
    let DownloadArgs { server_url, admin } = &args.download;
    let name = &args.name;
    let http = admin.http.any_broker();
    let response = http
        .call(|client| {
            client.create_join_token(name, server_url.as_deref(), args.address.as_deref())
        })
        .await?;

    let command = if args.docker {
        &response.docker_command
    } else {
        &response.service_command
    };
    let hours = response.expires_in / 3600;
    let text = if args.token {
        anstream::eprintln!(
            "Start the agent on {name} with AKLIGHT_JOIN set to this token. It works once, within {hours} hours."
        );
        &response.token
    } else {
        let command = command.as_ref().context(
            "this server has no agents to hand out: add --token, and start `aklight producer` with that token",
        )?;
        anstream::eprintln!("Run this command on {name}. It works once, within {hours} hours.");
        command
    };

    print_warning(response.warning.as_deref());
    admin.output.print(&json!(response), &printable(text))
}

async fn upgrade(args: &DownloadArgs) -> anyhow::Result<()> {
    let mut http = args.admin.http.any_broker();
    let response = http
        .query(|client| client.agent_upgrade_command(args.server_url.as_deref()))
        .await?;

    anstream::eprintln!("Run this command on each host. It keeps the agent's key and settings.");
    print_warning(response.warning.as_deref());
    args.admin
        .output
        .print(&json!(response), &printable(&response.command))
}

fn print_warning(warning: Option<&str>) {
    if let Some(warning) = warning {
        anstream::eprintln!("Warning: {}", printable(warning));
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
        "AGENT",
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
    let system: SystemSample = host.payload("system").unwrap_or_default();
    vec![
        printable(&host.host),
        host.level.as_str().to_owned(),
        printable(&host.state),
        host.alerts.len().to_string(),
        host.running.to_string(),
        printable(&system.version),
        format_local_time(host.last_seen).unwrap_or_default(),
    ]
}
