//! `aklight cluster status`: prints the state of the cluster, once or every second.
//!
//! With `--watch`, the command prints a list of the changes and then the new state. Earlier output is
//! not erased, so the user can scroll back to an election and its effects. If no broker responds, the
//! command prints one line and continues, because users need the command most while brokers fail.

use std::time::Duration;

use aklight_cli_support::cluster_view::{
    brokers_table, changes_since, groups_table, placement_summary,
};
use aklight_cli_support::http::{HttpArgs, HttpSession};
use aklight_cli_support::login;
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_protocol::api::ClusterView;
use clap::Args;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

/// How often `--watch` polls the state. The interval matches the duration of an election, which is
/// about a second.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Show the status again every second, until interrupted
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints the state of the cluster.
pub async fn run(args: &StatusArgs) -> anyhow::Result<()> {
    let mut http = args.http.any_broker();
    let mut output = Output::new(&args.output);
    if args.watch {
        return watch(&mut http, &mut output).await;
    }
    let view = fetch_status(&mut http).await?;
    match output.format() {
        Format::Json => Ok(output.line(&format!("{:#}", json!(view)))?),
        Format::Table => print_tables(&view, &mut output),
    }
}

async fn watch(http: &mut HttpSession, output: &mut Output) -> anyhow::Result<()> {
    let mut ticks = interval(WATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before: Option<ClusterView> = None;
    loop {
        ticks.tick().await;
        let view = match fetch_status(http).await {
            Ok(status) => status,
            Err(error) if login::is_login_error(&error) => return Err(error),
            Err(error) => {
                anstream::eprintln!("{error:#}");
                continue;
            }
        };
        match output.format() {
            // Each snapshot of the cluster is printed as one line, so that programs can read the output line by line.
            Format::Json => output.line(&json!(view).to_string())?,
            Format::Table => {
                if let Some(before) = &before {
                    output.line("")?;
                    for change in changes_since(&view, before) {
                        output.line(&format!("* {change}"))?;
                    }
                }
                print_tables(&view, output)?;
            }
        }
        before = Some(view);
    }
}

pub(super) async fn fetch_status(http: &mut HttpSession) -> anyhow::Result<ClusterView> {
    http.query(|admin| admin.cluster()).await
}

fn print_tables(view: &ClusterView, output: &mut Output) -> anyhow::Result<()> {
    for (header, rows) in [brokers_table(view), groups_table(view)] {
        let header: Vec<&str> = header.iter().map(String::as_str).collect();
        output.table(&header, &rows, &Value::Null)?;
    }
    for line in placement_summary(view) {
        output.line(&line)?;
    }
    Ok(())
}
