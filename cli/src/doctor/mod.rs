//! `aklight doctor`: checks everything that alerts depend on, and says what to do about problems.
//!
//! The command asks a broker and evaluates the answers ([`findings`]). If no broker answers, it checks what may prevent
//! a broker from starting on this machine. Exit codes: 0 if there is no problem, 1 if there is one.

mod findings;
mod readiness;

use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::settings::state_dir;
use clap::Args;
use nix::unistd::{AccessFlags, access};
use serde_json::{Value, json};

use self::findings::{Answers, Finding, Level, examine, is_consumer_starting};
use crate::connect::block_on;
use crate::http::{Http, HttpArgs};
use crate::login;
use crate::output::{Format, Output, OutputArgs};

/// How long the command waits for a connection to a port.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// How many seconds the command waits for a consumer that has just started to evaluate its first record. A consumer
/// reports its status every four seconds.
const CONSUMER_START_SECONDS: u32 = 12;

/// The arguments of `aklight doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The folder of `aklight serve`, checked if no broker answers [default: /var/lib/aklight for root,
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
        let mut http = args.http.any()?;
        Ok(match ask(&mut http).await {
            Ok(answers) => {
                let refusals = readiness::findings(&answers.cluster, http.address()).await;
                [refusals, examine(&answers, env!("CARGO_PKG_VERSION"))].concat()
            }
            Err(error) if login::has_failed(&error) => {
                vec![
                    Finding::bad("login", format!("{error:#}")),
                    Finding::bad("login", login::ADVICE.to_owned()),
                ]
            }
            Err(error) => without_broker(args, &error),
        })
    })?;
    let is_well = findings.iter().all(|finding| finding.level != Level::Bad);
    let mut output = Output::new(&args.output);
    match output.format() {
        Format::Json => output.line(&format!("{:#}", json!(findings)))?,
        Format::Table => {
            for Finding { level, about, text } in &findings {
                output.line(&format!("{:<8} {about:<10} {text}", level.word()))?;
            }
        }
    }
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn ask(http: &mut Http) -> anyhow::Result<Answers> {
    let cluster = http.get("/cluster").await?;
    let me = http.get("/auth/me").await.unwrap_or_default();
    for _ in 0..CONSUMER_START_SECONDS {
        if !is_consumer_starting(&http.get("/api/last?match=consumers/%2B").await?) {
            break;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let asked_ms = SystemClock::new().wall_ms();
    let mut last = async |pattern: &str| -> anyhow::Result<Value> {
        http.get(&format!("/api/last?match={pattern}")).await
    };
    Ok(Answers {
        cluster,
        me,
        asked_ms,
        costs: last("metrics/docker/%2B/cost").await?,
        infos: last("info/docker/%2B").await?,
        disks: last("metrics/docker/%2B/disk|metrics/docker/%2B/disk/fs/%2B").await?,
        consumers: last("consumers/%2B").await?,
        deliveries: last("deliveries/%2B/%2B").await?,
    })
}

/// Returns findings about why no broker answers.
fn without_broker(args: &DoctorArgs, error: &anyhow::Error) -> Vec<Finding> {
    let mut findings = vec![Finding::bad("broker", format!("{error:#}"))];
    let lines = args.http.brokers.lines();
    let taken = lines.iter().find(|address| {
        let mut addresses = address.to_socket_addrs().into_iter().flatten();
        addresses.any(|address| TcpStream::connect_timeout(&address, ANSWERS_WITHIN).is_ok())
    });
    findings.push(match taken {
        Some(address) => Finding::bad(
            "port",
            format!(
                "a program listens at {address}. If it is a broker, name its HTTP port with --http; if it is \
                 another program, start AKLight with another --listen"
            ),
        ),
        None => Finding::bad("port", "nothing listens there: start `aklight serve`".into()),
    });
    findings.extend(unwritable(&args.dir));
    findings
}

fn unwritable(dir: &Path) -> Option<Finding> {
    // If the folder does not exist yet, it will be created in the nearest parent that exists.
    let there = dir.ancestors().find(|dir| dir.exists())?;
    let error = access(there, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    let text = format!(
        "this user cannot write to {}: {}; name another folder with --dir",
        there.display(),
        error.desc()
    );
    Some(Finding::bad("folder", text))
}
