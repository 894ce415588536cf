//! `aklight debug verify`: checks whether the stored data is intact, and the same on all brokers.
//!
//! [`log_check`] reads data directories and compares the replicas in them, and [`brokers`] compares what running
//! brokers serve. The exit code is 0 if nothing is wrong, 1 if something is wrong or the check failed (standard error
//! then has a message), and 2 if the arguments are invalid.

mod brokers;

use std::path::PathBuf;
use std::process::ExitCode;

use aklight_cli_support::connect::{self, AddressList, block_on};
use aklight_cli_support::login::CommandLoginArgs;
use aklight_cli_support::output::OutputArgs;
use aklight_common::clock::{Clock, SystemClock};
use aklight_verify::findings::Findings;
use aklight_verify::log_check;
use clap::Args;
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The data directories of brokers, running or not; each is checked, and several are compared with each other
    #[arg(value_name = "DIR", required_unless_present = "brokers")]
    dirs: Vec<PathBuf>,
    /// Compare the records that these running brokers serve: host:port, separated by commas
    #[arg(long, value_name = "HOST:PORT,…", value_parser = AddressList::parse, conflicts_with = "dirs")]
    brokers: Option<AddressList>,
    #[command(flatten)]
    login: CommandLoginArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the check and prints the findings.
pub fn run(args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::new();
    let mut findings = Findings::default();
    let progress = crate::progress::start("{spinner} verifying  {elapsed}", 0)?;
    let CheckSummary { counts, summary } = match &args.brokers {
        Some(AddressList(brokers)) => verify_brokers(brokers, &args.login, &mut findings)?,
        None => verify_dirs(&args.dirs, &mut findings)?,
    };
    drop(progress);

    let seconds = clock.monotonic_ms() as f64 / 1000.0;
    let mut report = findings.json();
    report["checked"] = counts;
    report["seconds"] = json!(seconds);
    let mut lines: Vec<_> = findings.lines().collect();
    lines.push(format!(
        "{summary} in {seconds:.1} s: {} findings",
        findings.count()
    ));
    args.output.print(&report, &lines.join("\n"))?;
    Ok(if findings.count() == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// A summary of how much data was checked, once as JSON and once as text.
struct CheckSummary {
    counts: Value,
    summary: String,
}

fn verify_brokers(
    brokers: &[String],
    login: &CommandLoginArgs,
    findings: &mut Findings,
) -> anyhow::Result<CheckSummary> {
    let brokers::CompareStats {
        partitions,
        records,
        bytes,
        samples,
    } = block_on(async {
        brokers::verify(&connect::config(brokers, login).await?, findings).await
    })?;
    let count = brokers.len();
    let summary = format!(
        "{count} brokers, {partitions} partitions, {records} records \
         ({bytes} bytes of keys and payloads) and {samples} samples compared, without the topics that begin with $,"
    );
    let counts = json!({
        "brokers": brokers, "partitions": partitions, "records": records, "bytes": bytes, "samples": samples,
    });
    Ok(CheckSummary { counts, summary })
}

fn verify_dirs(dirs: &[PathBuf], findings: &mut Findings) -> anyhow::Result<CheckSummary> {
    let log_check::CheckStats {
        logs,
        batches,
        records,
        samples,
        bytes,
        compared,
    } = log_check::check(dirs, findings)?;
    let count = dirs.len();
    let summary = format!(
        "{count} directories, {logs} logs, {batches} batches, {records} records, {samples} samples ({bytes} bytes) \
         checked, {compared} entries compared"
    );
    let counts = json!({
        "directories": count, "logs": logs, "batches": batches, "records": records,
        "samples": samples, "bytes": bytes, "compared": compared,
    });
    Ok(CheckSummary { counts, summary })
}
