//! `aklight rules`: manages stored rules, and checks and tests a rule file.

mod replay;

use std::path::PathBuf;
use std::process::ExitCode;

use aklight_app::format::format_time;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::merge_reader::{self, StartPosition};
use aklight_cli_support::output::{Format, Output, OutputArgs, printable};
use aklight_client::ConnectionPool;
use aklight_common::Pattern;
use aklight_notify::render::format_line;
use aklight_protocol::api::RuleSetting;
use aklight_protocol::api::SettingKind::Rules;
use aklight_protocol::monitoring::AlertState;
use aklight_rules::DEFAULTS;
use aklight_rules::backtest::BacktestAlert;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::settings::{self, NameArgs, NewNameArgs};

#[derive(Debug, Args)]
pub struct RulesArgs {
    #[command(subcommand)]
    command: RulesCommand,
}

#[derive(Debug, Subcommand)]
enum RulesCommand {
    /// List the rules that apply: built-in ones, those of files, and stored ones
    List(AdminArgs),
    /// Store a rule; consumers apply it within seconds
    Add(Box<AddArgs>),
    /// Delete a stored rule; a built-in rule of that name applies again
    Remove(NameArgs),
    /// Print the built-in rules, with an explanation of everything that a rule can contain
    Defaults(OutputArgs),
    /// Check a rule file
    Check(CheckRulesArgs),
    /// Show when the rules of a file would have fired on stored records; no notifications are sent
    Test(BacktestArgs),
}

/// The flags have the names of the keys in a rule file.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("kind").args(["fire", "absent", "expr", "inhibit", "disabled"]))]
#[command(group = ArgGroup::new("condition").required(true).multiple(true)
    .args(["fire", "absent", "lines", "expr", "inhibit", "disabled"]))]
struct AddArgs {
    #[command(flatten)]
    name: NewNameArgs,
    /// The topics to check: + stands for one level, # for all below
    #[arg(long, value_name = "PATTERN")]
    r#match: Option<String>,
    /// The field of a record to compare; value by default
    #[arg(long)]
    field: Option<String>,
    /// The condition that fires the alert, as in '> 80'
    #[arg(long, value_name = "CONDITION")]
    fire: Option<String>,
    /// The condition that ends it; by default the opposite of --fire
    #[arg(long, value_name = "CONDITION")]
    clear: Option<String>,
    /// Fire when a topic gets no record for this long
    #[arg(long, value_name = "DURATION")]
    absent: Option<String>,
    /// Fire when a container prints a line that matches this regular expression
    #[arg(long, value_name = "REGEX")]
    lines: Option<String>,
    /// With --lines: the time in which --fire counts them; 5m by default
    #[arg(long, value_name = "DURATION")]
    window: Option<String>,
    /// Fire for each series that this PromQL expression returns
    #[arg(long, value_name = "PROMQL")]
    expr: Option<String>,
    /// How long the condition must hold
    #[arg(long, value_name = "DURATION")]
    r#for: Option<String>,
    /// none, info, warning or critical; warning by default
    #[arg(long)]
    severity: Option<String>,
    /// The text of the notification
    #[arg(long, value_name = "TEXT")]
    summary: Option<String>,
    /// The names of the channels to notify, whatever their selectors
    #[arg(long, value_name = "CHANNELS", value_delimiter = ',')]
    notify: Option<Vec<String>>,
    /// The time between two reminders
    #[arg(long, value_name = "DURATION")]
    repeat: Option<String>,
    /// A further label of the alerts; may be given several times
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Option<Vec<String>>,
    /// Send no notification for the alerts with these labels, as in '{severity="warning"}'
    #[arg(long, value_name = "SELECTOR", requires = "while")]
    inhibit: Option<String>,
    /// With --inhibit: do so while an alert with these labels fires
    #[arg(long, id = "while", value_name = "SELECTOR", requires = "inhibit")]
    r#while: Option<String>,
    /// With --inhibit: the labels in which both alerts must be equal
    #[arg(
        long,
        value_name = "LABELS",
        value_delimiter = ',',
        requires = "inhibit"
    )]
    equal: Option<Vec<String>>,
    /// Turn off the built-in rule, or the rule of a file, that has this name
    #[arg(long)]
    disabled: bool,
}

impl AddArgs {
    fn to_setting(&self) -> RuleSetting {
        RuleSetting {
            r#match: self.r#match.clone(),
            field: self.field.clone(),
            fire: self.fire.clone(),
            clear: self.clear.clone(),
            absent: self.absent.clone(),
            lines: self.lines.clone(),
            window: self.window.clone(),
            expr: self.expr.clone(),
            r#for: self.r#for.clone(),
            severity: self.severity.clone(),
            summary: self.summary.clone(),
            notify: self.notify.clone(),
            repeat: self.repeat.clone(),
            labels: self.labels.clone(),
            inhibit: self.inhibit.clone(),
            r#while: self.r#while.clone(),
            equal: self.equal.clone(),
            enabled: self.disabled.then_some(false),
        }
    }
}

#[derive(Debug, Args)]
pub struct CheckRulesArgs {
    /// The rule file, or a directory of rule files
    file: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub struct BacktestArgs {
    /// The rule file, or a directory of rule files
    file: PathBuf,
    /// Where to begin: an offset (in each partition), a time (2026-11-26T02:00, 22:00), or how
    /// long ago (2h)
    #[arg(long, default_value = "7d", value_name = "OFFSET|TIME", value_parser = merge_reader::parse_start)]
    from: StartPosition,
    /// The topics that threshold rules read. The default is +/docker/#, or # if your rules match other topics
    #[arg(long, value_parser = Pattern::new)]
    pattern: Option<Pattern>,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: &RulesArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        RulesCommand::List(args) => block_on(settings::list(args, Rules))?,
        RulesCommand::Add(args) => block_on(add(args))?,
        RulesCommand::Remove(name) => block_on(name.remove(Rules))?,
        RulesCommand::Defaults(output) => {
            output.print(&toml::from_str(DEFAULTS)?, DEFAULTS.trim_end())?;
        }
        RulesCommand::Check(args) => return check(args),
        RulesCommand::Test(args) => return run_backtest(args),
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(args: &AddArgs) -> anyhow::Result<()> {
    if !args.disabled {
        args.name.check_is_free(Rules).await?;
    }
    args.name.add(Rules, &args.to_setting()).await
}

pub fn check(CheckRulesArgs { file, output }: &CheckRulesArgs) -> anyhow::Result<ExitCode> {
    match aklight_consumer::check_rules(file)? {
        Ok(count) => {
            let text = format!(
                "{}: no errors; {count} rules, including the built-in ones",
                file.display()
            );
            output.print(&json!({ "rules": count, "errors": [] }), &text)?;
            return Ok(ExitCode::SUCCESS);
        }
        Err(errors) if output.output == Format::Json => {
            output.print(&json!({ "errors": errors.lines().collect::<Vec<_>>() }), "")?;
        }
        Err(errors) => anstream::eprintln!("{errors}"),
    }
    Ok(ExitCode::FAILURE)
}

fn run_backtest(args: &BacktestArgs) -> anyhow::Result<ExitCode> {
    let rules = aklight_consumer::load_rules(&args.file)?;
    let docker = Pattern::new("+/docker/#")?;
    let is_default_scope = rules.list.iter().all(|rule| {
        docker.covers(&rule.pattern) || rule.has_built_in_pattern() || !rule.reads_records()
    });
    for rule in rules
        .list
        .iter()
        .filter(|rule| rule.log_condition().is_some())
    {
        anstream::eprintln!(
            "the log rule {} is not tested: preview it in the web UI",
            rule.name
        );
    }
    let pattern = match &args.pattern {
        Some(pattern) => pattern.clone(),
        None if is_default_scope => docker,
        None => Pattern::all(),
    };

    let report = block_on(async {
        let client = args.brokers.connect().await?;
        let pool = ConnectionPool::new(args.brokers.config().await?);
        replay::replay(client, &pool, rules, args.from, &pattern).await
    })?;

    let mut output = Output::new(&args.output);
    for alert in &report.alerts {
        print(&mut output, alert)?;
    }
    for error in report.label_errors.iter().chain(&report.rule_errors) {
        anstream::eprintln!("{}", printable(error.as_bytes()));
    }

    if output.format() == Format::Table {
        let resolved = report
            .alerts
            .iter()
            .filter(|event| event.alert.state() == AlertState::Ok)
            .count();
        let records = report.records;
        let fired = report.alerts.len() - resolved;
        anstream::eprintln!("{records} records: {fired} alerts fired and {resolved} ended");
    }

    Ok(if report.rule_errors.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn print(output: &mut Output, event: &BacktestAlert) -> anyhow::Result<()> {
    let BacktestAlert { alert, is_sent } = event;
    let time = format_time(alert.at_ms);
    match output.format() {
        Format::Table => {
            let suffix = if *is_sent {
                ""
            } else {
                " (nobody is notified)"
            };
            let line = printable(format_line(alert).as_bytes());
            output.line(&format!("{time}  {line}{suffix}"))?;
        }
        Format::Json => {
            let text = format_line(alert);
            let json = json!({
                "ts": alert.at_ms, "state": alert.state(), "rule": alert.rule,
                "topic": alert.topic, "severity": alert.severity, "value": alert.value,
                "limit": alert.limit, "loud": is_sent, "text": text,
            });
            output.line(&json.to_string())?;
        }
    }
    Ok(())
}
