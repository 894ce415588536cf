//! `aklight rules`: prints the built-in rules, and checks and tests a rule file. `aklight check-rules` is the old
//! name of `aklight rules check`.

use std::path::PathBuf;
use std::process::ExitCode;

use aklight_app::format::format_time;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::merge_reader::{self, MergeReader, StartPosition};
use aklight_cli_support::output::{Format, Output, OutputArgs, printable};
use aklight_common::Pattern;
use aklight_consumer::backtest::{Backtest, BacktestAlert};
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
    /// The rule file
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct BacktestArgs {
    /// The rule file
    file: PathBuf,
    /// Where to begin: an offset (in each partition), a time (2026-11-26T02:00, 22:00), or how
    /// long ago (2h)
    #[arg(long, default_value = "0", value_name = "OFFSET|TIME", value_parser = merge_reader::parse_start)]
    from: StartPosition,
    /// The topics to read; the rules choose among them. The default is +/docker/#, or # if your rules match other topics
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
    let is_default_scope =
        rules.list.iter().all(|it| docker.covers(&it.pattern) || it.has_built_in_pattern());
    let pattern =
        args.pattern.clone().unwrap_or(if is_default_scope { docker } else { Pattern::all() });
    let mut backtest = Backtest::new(rules);
    let mut output = Output::new(&args.output);
    let (mut records, mut fired, mut resolved) = (0_u64, 0, 0);
    block_on(async {
        let client = args.brokers.connect().await?;
        let mut reader = MergeReader::open(client, &pattern, args.from, None).await?;
        while let Some((at_ms, message)) = reader.next().await? {
            records += 1;
            for event in backtest.process_record(&message.topic, &message.payload, at_ms) {
                match event.alert.state() {
                    "ok" => resolved += 1,
                    _ => fired += 1,
                }
                print(&mut output, &event)?;
            }
        }
        Ok(())
    })?;
    for error in backtest.label_errors() {
        anstream::eprintln!("{}", printable(error.as_bytes()));
    }
    if output.format() == Format::Table {
        anstream::eprintln!("{records} records: {fired} alerts fired and {resolved} ended");
    }
    Ok(ExitCode::SUCCESS)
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
