//! `aklight rules`: prints the built-in rules, and checks and tests a file of rules. `aklight check-rules` is the old
//! name of `aklight rules check`.

use std::path::PathBuf;
use std::process::ExitCode;

use aklight_common::Pattern;
use aklight_consumer::notify::figures::moment;
use aklight_consumer::notify::message::line;
use aklight_consumer::replay::{Replay, Rung};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::connect::{BrokerListArgs, block_on};
use crate::output::{Format, Output, OutputArgs, printable};
use crate::stored::{self, From, Stored};

/// The arguments of `aklight rules`.
#[derive(Debug, Args)]
pub struct RulesArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Print the built-in rules, with an explanation of everything that a rule can contain
    Defaults,
    /// Check a file of rules
    Check(CheckRulesArgs),
    /// Show when the rules of a file would have fired on stored records; no messages are sent
    Test(TestArgs),
}

/// The arguments of `aklight rules check`.
#[derive(Debug, Args)]
pub struct CheckRulesArgs {
    /// The file of rules
    file: PathBuf,
}

/// The arguments of `aklight rules test`.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// The file of rules
    file: PathBuf,
    /// Where to begin: an offset (in each partition), a time (2026-11-26T02:00, 22:00), or how
    /// long ago (2h)
    #[arg(long, default_value = "0", value_name = "OFFSET|TIME", value_parser = stored::from)]
    from: From,
    /// The topics to read; the rules choose among them. The default is +/docker/#, or # if your rules match other topics
    #[arg(long, value_parser = Pattern::new)]
    pattern: Option<Pattern>,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the subcommand.
pub fn run(args: &RulesArgs) -> anyhow::Result<ExitCode> {
    match &args.what {
        What::Defaults => {
            anstream::print!("{}", aklight_consumer::rules::DEFAULTS);
            Ok(ExitCode::SUCCESS)
        }
        What::Check(args) => check(args),
        What::Test(args) => test(args),
    }
}

/// Checks a file of rules and reports every mistake.
pub fn check(args: &CheckRulesArgs) -> anyhow::Result<ExitCode> {
    aklight_consumer::check_rules(&args.file)
}

fn test(args: &TestArgs) -> anyhow::Result<ExitCode> {
    let rules = aklight_consumer::load::load_rules(&args.file)?;
    let docker = Pattern::new("+/docker/#")?;
    let is_usual =
        rules.list.iter().all(|it| docker.covers(&it.pattern) || it.has_built_in_pattern());
    let pattern = args.pattern.clone().unwrap_or(if is_usual { docker } else { Pattern::all() });
    let mut replay = Replay::new(rules);
    let mut output = Output::new(&args.output);
    let (mut records, mut fired, mut resolved) = (0_u64, 0, 0);
    block_on(async {
        let client = args.brokers.connect().await?;
        let mut stored = Stored::open(client, &pattern, args.from, &[]).await?;
        while let Some((at_ms, message)) = stored.next().await? {
            records += 1;
            for rung in replay.play(&message.topic, &message.payload, at_ms) {
                match rung.alert.state() {
                    "ok" => resolved += 1,
                    _ => fired += 1,
                }
                print(&mut output, &rung)?;
            }
        }
        Ok(())
    })?;
    for mistake in replay.mistakes() {
        anstream::eprintln!("{}", printable(mistake.as_bytes()));
    }
    if output.format() == Format::Table {
        anstream::eprintln!("{records} records: {fired} alerts fired and {resolved} ended");
    }
    Ok(ExitCode::SUCCESS)
}

fn print(output: &mut Output, rung: &Rung) -> anyhow::Result<()> {
    let Rung { alert, loud } = rung;
    let at = moment(alert.at_ms);
    match output.format() {
        Format::Table => {
            let quiet = if *loud { "" } else { " (nobody is notified)" };
            let line = printable(line(alert).as_bytes());
            output.line(&format!("{at}  {line}{quiet}"))?;
        }
        Format::Json => {
            let text = line(alert);
            let json = json!({
                "ts": alert.at_ms, "state": alert.state(), "rule": alert.rule,
                "topic": alert.topic, "severity": alert.severity, "value": alert.value,
                "limit": alert.limit, "loud": loud, "text": text,
            });
            output.line(&json.to_string())?;
        }
    }
    Ok(())
}
