//! `aklight targets`: manages the Prometheus exporters that producers scrape.

use std::path::PathBuf;

use aklight_cli_support::http::AdminArgs;
use aklight_protocol::api::SettingKind::Targets;
use aklight_protocol::api::TargetSetting;
use clap::{Args, Subcommand};

use super::{NameArgs, NewNameArgs, list, read_secret};

const EXAMPLES: &str = "\
Examples:
  aklight targets add postgres --host db1 --url http://192.168.1.20:9187/metrics
  aklight query 'up{job=\"postgres\"}'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TargetsArgs {
    #[command(subcommand)]
    command: TargetsCommand,
}

#[derive(Debug, Subcommand)]
enum TargetsCommand {
    /// List the stored targets
    List(AdminArgs),
    /// Add a target; it is scraped within seconds
    Add(Box<AddArgs>),
    /// Stop scraping a target; its history is kept
    Remove(NameArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    #[command(flatten)]
    name: NewNameArgs,
    /// The host whose producer scrapes the exporter
    #[arg(long)]
    host: String,
    /// The URL as that producer reaches it
    #[arg(long)]
    url: String,
    /// The label job; by default the name of the target
    #[arg(long)]
    job: Option<String>,
    /// The user for basic authentication
    #[arg(long)]
    username: Option<String>,
    /// A file that holds the user's password
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

pub async fn run(args: TargetsArgs) -> anyhow::Result<()> {
    match args.command {
        TargetsCommand::List(args) => list(&args, Targets).await,
        TargetsCommand::Add(args) => {
            let AddArgs {
                name,
                host,
                url,
                job,
                username,
                password_file,
            } = *args;
            let password = read_secret(password_file.as_deref())?;
            let setting = TargetSetting {
                host,
                url,
                job,
                username,
                password,
            };
            name.add(Targets, &setting).await
        }
        TargetsCommand::Remove(name) => name.remove(Targets).await,
    }
}
