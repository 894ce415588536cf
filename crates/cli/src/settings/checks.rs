//! `aklight checks`: manages checks and heartbeats, and shows their states.

use std::path::PathBuf;

use aklight_app::format::format_time;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_protocol::api::SettingKind::Checks;
use aklight_protocol::api::{CheckSetting, CheckStatus, CheckType};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use super::{NameArgs, NewNameArgs, read_secret};

const EXAMPLES: &str = "\
Examples:
  aklight checks add shop --url https://shop.example.org/health --host web1
  aklight checks add mail --tls mail.example.org:993 --host web1,web2
  aklight checks add backup --schedule '30 2 * * *' --zone Europe/Berlin --grace 2h
  aklight checks list";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ChecksArgs {
    #[command(subcommand)]
    command: ChecksCommand,
}

#[derive(Debug, Subcommand)]
enum ChecksCommand {
    /// List the checks with their states, and the paths that jobs call
    List(AdminArgs),
    /// Add a check that agents run, or a heartbeat that a job sends
    Add(Box<AddArgs>),
    /// Remove a check; its history is kept
    Remove(NameArgs),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true)))]
struct AddArgs {
    #[command(flatten)]
    name: NewNameArgs,
    /// Request this URL
    #[arg(long, group = "target")]
    url: Option<String>,
    /// Connect to this port
    #[arg(long, group = "target", value_name = "HOST:PORT")]
    tcp: Option<String>,
    /// Connect to this port, and verify its certificate
    #[arg(
        long = "tls",
        id = "tls_address",
        group = "target",
        value_name = "HOST:PORT"
    )]
    tls: Option<String>,
    /// Ping this name or address
    #[arg(long, group = "target", value_name = "HOST")]
    ping: Option<String>,
    /// Expect a job to report this often
    #[arg(long, group = "target", value_name = "DURATION")]
    period: Option<String>,
    /// Expect a job to report at the times of this cron expression
    #[arg(long, group = "target", value_name = "CRON")]
    schedule: Option<String>,
    /// The hosts whose agents run the check, separated by commas
    #[arg(long, value_delimiter = ',')]
    host: Option<Vec<String>>,
    /// The time between two probes [default: 30s]
    #[arg(long, value_name = "DURATION")]
    interval: Option<String>,
    /// The time for one probe [default: 10s]
    #[arg(long, value_name = "DURATION")]
    probe_timeout: Option<String>,
    /// The method of the request [default: GET]
    #[arg(long)]
    method: Option<String>,
    /// A file with the headers of the request, one on each line
    #[arg(long, value_name = "FILE")]
    headers_file: Option<PathBuf>,
    /// A file with the body of the request
    #[arg(long, value_name = "FILE")]
    body_file: Option<PathBuf>,
    /// The accepted statuses, as in 200-299,401 [default: 200-299]
    #[arg(long)]
    statuses: Option<String>,
    /// A regular expression that the response must contain
    #[arg(long)]
    regex: Option<String>,
    /// Do not follow redirects
    #[arg(long)]
    no_redirects: bool,
    /// A file with the certificates to trust for the checked server, in PEM
    #[arg(long, value_name = "FILE")]
    trust_file: Option<PathBuf>,
    /// Accept any certificate of the checked server
    #[arg(long)]
    insecure_skip_verify: bool,
    /// The time zone of --schedule [default: UTC]
    #[arg(long)]
    zone: Option<String>,
    /// How long a run of the job may take, or be late [default: 1h]
    #[arg(long, value_name = "DURATION")]
    grace: Option<String>,
}

pub async fn run(args: ChecksArgs) -> anyhow::Result<()> {
    match args.command {
        ChecksCommand::List(args) => {
            let checks = fetch(&args).await?;
            let rows: Vec<_> = checks.iter().map(check_row).collect();
            let header = ["NAME", "TYPE", "TARGET", "STATE", "DETAILS"];
            Ok(Output::new(&args.output).table(&header, &rows, &json!(checks))?)
        }
        ChecksCommand::Add(args) => add(&args).await,
        ChecksCommand::Remove(name) => name.remove(Checks).await,
    }
}

async fn fetch(args: &AdminArgs) -> anyhow::Result<Vec<CheckStatus>> {
    args.http.any_broker().query(|admin| admin.checks()).await
}

async fn add(args: &AddArgs) -> anyhow::Result<()> {
    let setting = args.to_setting()?;
    if setting.r#type != CheckType::Heartbeat {
        return args.name.add(Checks, &setting).await;
    }

    args.name.store(Checks, &setting).await?;
    let NameArgs { name, common } = &args.name.name;
    let path = fetch(common)
        .await?
        .into_iter()
        .find(|check| check.name == *name)
        .and_then(|check| check.heartbeat?.ping_path);
    let path = path
        .as_deref()
        .unwrap_or("the path that `aklight checks list` shows");
    common.output.done(&format!(
        "The heartbeat {name} is saved. At the address of the web UI, let the job request {path}"
    ))
}

impl AddArgs {
    fn to_setting(&self) -> anyhow::Result<CheckSetting> {
        let targets = [
            (CheckType::Http, &self.url),
            (CheckType::Tcp, &self.tcp),
            (CheckType::Tls, &self.tls),
            (CheckType::Ping, &self.ping),
        ];
        let r#type = targets
            .into_iter()
            .find(|(_, target)| target.is_some())
            .map_or(CheckType::Heartbeat, |(found, _)| found);

        Ok(CheckSetting {
            r#type,
            hosts: self.host.clone(),
            interval: self.interval.clone(),
            timeout: self.probe_timeout.clone(),
            address: self.tcp.clone().or(self.tls.clone()).or(self.ping.clone()),
            url: self.url.clone(),
            method: self.method.clone(),
            headers: read_secret(self.headers_file.as_deref())?,
            body: read_secret(self.body_file.as_deref())?,
            statuses: self.statuses.clone(),
            regex: self.regex.clone(),
            follow_redirects: self.no_redirects.then_some(false),
            ca: read_secret(self.trust_file.as_deref())?,
            insecure_skip_verify: self.insecure_skip_verify.then_some(true),
            period: self.period.clone(),
            schedule: self.schedule.clone(),
            zone: self.zone.clone(),
            grace: self.grace.clone(),
            token: None,
            created_ms: None,
        })
    }
}

fn check_row(check: &CheckStatus) -> Vec<String> {
    let mut details = Vec::from_iter(check.reason.clone());
    if let Some(certificate) = check.certificate {
        details.push(format!(
            "certificate valid until {}",
            format_time(certificate.expires_ms)
        ));
    }
    if let Some(heartbeat) = &check.heartbeat {
        details.extend(
            heartbeat
                .finished_ms
                .map(|ms| format!("last run {}", format_time(ms))),
        );
        details.extend(heartbeat.ping_path.clone());
    }

    let details = details.join("; ");
    let cells = [
        &check.name,
        check.r#type.as_str(),
        &check.target,
        check.state.as_str(),
        &details,
    ];
    cells.map(|cell| printable(cell.as_bytes())).to_vec()
}
