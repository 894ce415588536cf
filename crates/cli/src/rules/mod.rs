//! `aklight rules`: prints the built-in rules, and checks and tests a rule file. `aklight check-rules` is the old
//! name of `aklight rules check`.

mod replay;

use std::path::PathBuf;
use std::process::ExitCode;

use aklight_app::format::format_time;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::merge_reader::{self, StartPosition};
use aklight_cli_support::output::{Format, Output, OutputArgs, printable};
use aklight_client::ConnectionPool;
use aklight_common::Pattern;
use aklight_consumer::backtest::BacktestAlert;
use aklight_consumer::notify::render::format_line;
use clap::{Args, Subcommand};
use serde_json::json;

#[derive(Debug, Args)]
pub struct RulesArgs {
    #[command(subcommand)]
    command: RulesCommand,
}

#[derive(Debug, Subcommand)]
enum RulesCommand {
    /// Print the built-in rules, with an explanation of everything that a rule can contain
    Defaults,
    /// Check a rule file
    Check(CheckRulesArgs),
    /// Show when the rules of a file would have fired on stored records; no notifications are sent
    Test(BacktestArgs),
}

#[derive(Debug, Args)]
pub struct CheckRulesArgs {
    /// The rule file, or a directory of rule files
    pub file: PathBuf,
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
        RulesCommand::Defaults => {
            anstream::print!("{}", aklight_consumer::rules::DEFAULTS);
            Ok(ExitCode::SUCCESS)
        }
        RulesCommand::Check(args) => aklight_consumer::check_rules(&args.file),
        RulesCommand::Test(args) => run_backtest(args),
    }
}

fn run_backtest(args: &BacktestArgs) -> anyhow::Result<ExitCode> {
    let rules = aklight_consumer::load_rules(&args.file)?;
    let docker = Pattern::new("+/docker/#")?;
    let is_default_scope = rules
        .list
        .iter()
        .all(|it| docker.covers(&it.pattern) || it.has_built_in_pattern() || it.is_query());
    let pattern =
        args.pattern.clone().unwrap_or(if is_default_scope { docker } else { Pattern::all() });
    let report = block_on(async {
        let (client, pool) =
            (args.brokers.connect().await?, ConnectionPool::new(args.brokers.config().await?));
        replay::replay(client, &pool, rules, args.from, &pattern).await
    })?;
    let mut output = Output::new(&args.output);
    report.alerts.iter().try_for_each(|alert| print(&mut output, alert))?;
    for error in report.label_errors.iter().chain(&report.rule_errors) {
        anstream::eprintln!("{}", printable(error.as_bytes()));
    }
    if output.format() == Format::Table {
        let resolved = report.alerts.iter().filter(|it| it.alert.state() == "ok").count();
        let (records, fired) = (report.records, report.alerts.len() - resolved);
        anstream::eprintln!("{records} records: {fired} alerts fired and {resolved} ended");
    }
    Ok(if report.rule_errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(output: &mut Output, event: &BacktestAlert) -> anyhow::Result<()> {
    let BacktestAlert { alert, is_sent } = event;
    let time = format_time(alert.at_ms);
    match output.format() {
        Format::Table => {
            let suffix = if *is_sent { "" } else { " (nobody is notified)" };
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
