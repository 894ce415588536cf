//! The settings of `aklight work`.

use std::ffi::OsString;
use std::time::Duration;

use aklight_cli_support::connect::BrokerListArgs;
use aklight_common::queue::{QueueName, VISIBILITY_TIMEOUT_MS_MAX};
use clap::{Args, value_parser};

/// The maximum backoff of a failed message, before the jitter: one hour. In a queue without a limit of attempts, a
/// message would otherwise wait for weeks after the cause of its failures is fixed.
pub const DELAY_MS_MAX: u32 = 3_600_000;

/// The maximum value of `--jobs`, the number of commands that run at a time. Each job needs up to four file
/// descriptors, and a process is often limited to 1,024.
const JOBS_MAX: i64 = 200;

/// The shortest visibility timeout. The worker must be able to extend the timeout before it expires, and an extension
/// needs a disk write on a majority of brokers.
const VISIBILITY_TIMEOUT_MS_MIN: u32 = 1000;

#[derive(Debug, Args)]
pub struct WorkArgs {
    /// The queue; it need not exist yet
    pub queue: QueueName,
    /// The program and its arguments. It gets the payload on standard input, and the attributes as AKLIGHT_ATTR_NAME.
    /// Exit code 0 means done
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
    /// How many commands run at a time
    #[arg(long, env = "AKLIGHT_JOBS", default_value = "1", value_name = "N",
          value_parser = value_parser!(u32).range(1..=JOBS_MAX))]
    pub jobs: u32,
    /// The visibility timeout, which is extended while the command runs: how long a message waits if this host fails
    #[arg(long = "visibility-timeout", env = "AKLIGHT_VISIBILITY_TIMEOUT", default_value = "30s",
          value_name = "DURATION",
          value_parser = |text: &str| parse_ms(text, VISIBILITY_TIMEOUT_MS_MIN, VISIBILITY_TIMEOUT_MS_MAX))]
    pub visibility_timeout_ms: u32,
    /// The delay of a message after its first failure; it doubles with each attempt
    #[arg(long = "backoff", env = "AKLIGHT_BACKOFF", default_value = "1s", value_name = "DURATION",
          value_parser = |text: &str| parse_ms(text, 0, DELAY_MS_MAX))]
    pub backoff_ms: u32,
    /// Terminate a command that runs longer, and count it as failed [default: no limit]
    #[arg(long, env = "AKLIGHT_TIMEOUT", value_name = "DURATION",
          value_parser = |text: &str| parse_ms(text, 1, u32::MAX).map(|ms| Duration::from_millis(ms.into())))]
    pub timeout: Option<Duration>,
    /// Open the circuit breaker, which pauses receiving, after this many consecutive failures; 0 disables it
    #[arg(
        long,
        env = "AKLIGHT_BREAKER_FAILURES",
        default_value = "5",
        value_name = "N"
    )]
    pub breaker_failures: u32,
    /// How long the circuit breaker stays open
    #[arg(long = "breaker-pause", env = "AKLIGHT_BREAKER_PAUSE", default_value = "60s", value_name = "DURATION",
          value_parser = |text: &str| parse_ms(text, 0, VISIBILITY_TIMEOUT_MS_MAX))]
    pub breaker_pause_ms: u32,
    /// The worker's name in the web UI and in metrics [default: the host's name]
    #[arg(long, env = "AKLIGHT_NAME", value_parser = parse_name)]
    pub name: Option<String>,
    /// Run as the guard of the worker that has started this process
    #[arg(long, hide = true)]
    pub guard: bool,
    /// The brokers and the login.
    #[command(flatten)]
    pub brokers: BrokerListArgs,
}

/// Parses a duration into milliseconds.
fn parse_ms(text: &str, min: u32, max: u32) -> Result<u32, String> {
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}: write 500ms, 30s or 2h"))?;
    if let Ok(ms) = u32::try_from(time.as_millis())
        && (min..=max).contains(&ms)
    {
        return Ok(ms);
    }

    let format_ms = |ms: u32| humantime::format_duration(Duration::from_millis(ms.into()));
    Err(format!(
        "must be from {} to {}",
        format_ms(min),
        format_ms(max)
    ))
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    if text.contains('/') {
        Err("a name must not contain '/'")
    } else {
        Ok(text.to_owned())
    }
}
