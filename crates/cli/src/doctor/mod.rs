//! `aklight doctor`: checks everything that alerts depend on, and suggests fixes.
//!
//! The command asks a broker for its findings. If no broker responds, it checks what may
//! prevent a broker from starting on this host. Exit codes: 0 if there is no problem, 1 if there is one.

mod readiness;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::state_dir;
use aklight_cli_support::connect::{block_on, is_listening};
use aklight_cli_support::http::{HttpArgs, HttpSession};
use aklight_cli_support::login;
use aklight_cli_support::output::{OutputArgs, printable};
use aklight_client::ClientError;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_protocol::api::{DiagnosticsView, Finding, FindingLevel};
use clap::Args;
use nix::unistd::{AccessFlags, access};
use reqwest::StatusCode;
use serde_json::json;

/// How often the command asks whether a consumer that has just started has evaluated its first record, and the time
/// between two such requests. A consumer reports its status every four seconds.
const CONSUMER_POLLS_MAX: u32 = 12;
const CONSUMER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request that takes this long can make a correct clock appear wrong.
const CLOCK_LATENCY_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The directory of `aklight serve`, checked if no broker responds [default: /var/lib/aklight for root,
    /// ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_DIR", default_value_os_t = state_dir(), hide_default_value = true,
          value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the checks and prints the findings.
pub fn run(args: &DoctorArgs) -> anyhow::Result<ExitCode> {
    let findings = block_on(async {
        let mut http = args.http.any_broker();
        Ok(match collect(&mut http).await {
            Ok(findings) => findings,
            Err(error) if login::is_login_error(&error) => {
                vec![
                    Finding::problem("login", format!("{error:#}")),
                    Finding::problem("login", login::LOGIN_HINT.to_owned()),
                ]
            }
            Err(error) if is_forbidden(&error) => {
                vec![Finding::problem("login", format!("{error:#}"))]
            }
            Err(error) => diagnose_unreachable(args, &error),
        })
    })?;

    let is_success = findings
        .iter()
        .all(|finding| finding.level != FindingLevel::Problem);
    let lines: Vec<_> = findings.iter().map(format_finding).collect();
    args.output.print(&json!(findings), &lines.join("\n"))?;
    Ok(if is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Whether a broker has responded that the account lacks a permission.
fn is_forbidden(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(ClientError::Http { status, .. }) => *status == StatusCode::FORBIDDEN,
        _ => false,
    }
}

fn format_finding(finding: &Finding) -> String {
    let Finding {
        level,
        subject,
        text,
    } = finding;
    let label = match level {
        FindingLevel::Ok => "ok",
        FindingLevel::Note => "note",
        FindingLevel::Problem => "PROBLEM",
    };
    printable(format!("{label:<8} {subject:<10} {text}"))
}

async fn collect(http: &mut HttpSession) -> anyhow::Result<Vec<Finding>> {
    let cluster = http.query(|admin| admin.cluster()).await?;
    let mut view = fetch_diagnostics(http).await?;
    for _ in 0..CONSUMER_POLLS_MAX {
        if !view.is_consumer_starting {
            break;
        }
        tokio::time::sleep(CONSUMER_POLL_INTERVAL).await;
        view = fetch_diagnostics(http).await?;
    }

    let mut findings = readiness::check_other_brokers(&cluster).await;
    findings.extend(view.findings);
    Ok(findings)
}

async fn fetch_diagnostics(http: &mut HttpSession) -> anyhow::Result<DiagnosticsView> {
    let now_ms = SystemClock::new().wall_ms();
    let version = env!("CARGO_PKG_VERSION");
    let started = tokio::time::Instant::now();
    let mut view = http
        .query(|admin| admin.diagnostics(now_ms, version))
        .await?;
    discount_latency(&mut view.findings, started.elapsed());
    Ok(view)
}

/// Replaces a problem with the clock by a note if the request was slow, because the broker counts its delay as a
/// difference.
fn discount_latency(findings: &mut [Finding], latency: Duration) {
    let is_skew = |finding: &&mut Finding| {
        finding.subject == "clock" && finding.level == FindingLevel::Problem
    };
    if latency >= CLOCK_LATENCY_MAX
        && let Some(finding) = findings.iter_mut().find(is_skew)
    {
        let seconds = latency.as_secs();
        let text = format!(
            "the clocks cannot be compared, because the broker took {seconds} s to respond"
        );
        *finding = Finding::note("clock", text);
    }
}

/// Returns findings about why no broker responds.
fn diagnose_unreachable(args: &DoctorArgs, error: &anyhow::Error) -> Vec<Finding> {
    let mut findings = vec![Finding::problem("broker", format!("{error:#}"))];
    let addresses = args.http.brokers.line_addresses();
    let in_use = addresses.iter().find(|address| is_listening(address));
    findings.push(match in_use {
        Some(address) => Finding::problem(
            "port",
            format!(
                "a program listens at {address}. If it is a broker, name its HTTP port with --http; if it is \
                 another program, start AKLight with another --listen"
            ),
        ),
        None => Finding::problem("port", "nothing listens there: start `aklight serve`".into()),
    });
    findings.extend(check_writable(&args.dir));
    findings
}

fn check_writable(dir: &Path) -> Option<Finding> {
    // If the directory does not exist yet, it will be created in the nearest parent that exists.
    let existing = dir.ancestors().find(|dir| dir.exists())?;
    let error = access(existing, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    let text = format!(
        "this user cannot write to {}: {}; name another directory with --dir",
        existing.display(),
        error.desc()
    );
    Some(Finding::problem("directory", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_is_not_reported_as_a_wrong_clock() {
        let level = |seconds| {
            let mut findings = [Finding::problem("clock", "10 s behind".to_owned())];
            discount_latency(&mut findings, Duration::from_secs(seconds));
            findings[0].level
        };
        assert_eq!(
            [0, 10].map(level),
            [FindingLevel::Problem, FindingLevel::Note]
        );
    }
}
