//! Acknowledges alerts, mutes them, and removes mutes.
//!
//! The broker stores each action as a record under `actions/alerts`, which every consumer reads. It refuses an action
//! that names an unknown rule, topic or mute.

use std::time::Duration;

use aklight_app::format::format_time;
use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::AdminArgs;
use aklight_common::Pattern;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_protocol::monitoring::{ALL_RULES, ActionKind, ActionRecord, MonitoringTopic};
use anyhow::ensure;
use clap::Args;

/// Which alerts to act on, and the name of the user.
#[derive(Debug, Args)]
pub struct ActionArgs {
    /// The name of the rule; + for all rules
    rule: Option<String>,
    /// The topics of the samples: + stands for one level, # for all below
    #[arg(default_value = "#", hide_default_value = true, value_parser = Pattern::new)]
    pattern: Pattern,
    /// The name of a container, instead of topics
    #[arg(long, value_name = "NAME", conflicts_with = "pattern")]
    container: Option<String>,
    /// Your name; if authentication is required, your account name is stored instead
    #[arg(long, env = "USER", default_value = "somebody")]
    by: String,
    #[command(flatten)]
    admin: AdminArgs,
}

impl ActionArgs {
    fn rule_or_all(&self) -> &str {
        self.rule.as_deref().unwrap_or(ALL_RULES)
    }

    /// Fails if neither a rule nor a container is named, so that a forgotten argument does not suppress every
    /// notification. `subcommand` is used in the error.
    fn check_selection(&self, subcommand: &str) -> anyhow::Result<()> {
        ensure!(
            self.rule.is_some() || self.container.is_some(),
            "name a rule, or a container with --container. For all alerts, run: aklight alerts {subcommand} +"
        );
        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct MuteArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// How long to mute
    #[arg(long = "for", default_value = "1h", value_name = "DURATION",
          value_parser = parse_mute_duration)]
    duration: Duration,
    /// The reason for the mute
    #[arg(long, default_value = "")]
    reason: String,
}

/// The longest duration of a mute. A user who wants to silence a rule forever should switch the rule off
/// instead.
const MUTE_DURATION_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

fn parse_mute_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time <= MUTE_DURATION_MAX => Ok(time),
        Ok(_) => {
            Err("must be at most ten years: to silence a rule permanently, disable it".to_owned())
        }
        Err(error) => Err(format!("{error}: write 30m or 2h")),
    }
}

/// Notifies the consumers that a user is handling the matching alerts.
pub fn acknowledge(args: &ActionArgs) -> anyhow::Result<()> {
    args.check_selection("ack")?;
    block_on(submit(args, ActionKind::Acknowledge, None, "acknowledged"))
}

/// Suppresses notifications for the matching alerts for some time.
pub fn mute(args: &MuteArgs) -> anyhow::Result<()> {
    args.action.check_selection("mute")?;

    let for_ms = u64::try_from(args.duration.as_millis()).unwrap_or(u64::MAX);
    let until = SystemClock::new().wall_ms().saturating_add(for_ms);
    let terms = MuteTerms {
        until,
        reason: &args.reason,
    };
    let confirmation = format!("muted until {}", format_time(until));
    block_on(submit(
        &args.action,
        ActionKind::Mute,
        Some(terms),
        &confirmation,
    ))
}

pub fn unmute(args: &ActionArgs) -> anyhow::Result<()> {
    block_on(submit(args, ActionKind::Unmute, None, "no longer muted"))
}

/// The fields that only a mute has.
struct MuteTerms<'a> {
    until: u64,
    reason: &'a str,
}

/// Stores an action, and prints `confirmation`.
async fn submit(
    args: &ActionArgs,
    kind: ActionKind,
    mute: Option<MuteTerms<'_>>,
    confirmation: &str,
) -> anyhow::Result<()> {
    let pattern = resolve_pattern(args)?;
    let now_ms = SystemClock::new().wall_ms();
    let mut action =
        ActionRecord::new(kind, args.rule_or_all(), pattern.as_str(), &args.by, now_ms);
    if let Some(MuteTerms { until, reason }) = mute {
        action.until = Some(until);
        action.reason = Some(reason.to_owned());
    }

    let http = args.admin.http.any_broker();
    http.call(|admin| admin.submit_strict_action(&action))
        .await?;

    let rule = match args.rule_or_all() {
        ALL_RULES => "every rule".to_owned(),
        rule => format!("the rule {rule}"),
    };
    args.admin
        .output
        .done(&format!("{confirmation}: {rule} for {pattern}"))
}

/// Returns the pattern for the topics or the container that the user named.
fn resolve_pattern(args: &ActionArgs) -> anyhow::Result<Pattern> {
    let Some(name) = &args.container else {
        return Ok(args.pattern.clone());
    };
    // These characters would make the pattern match other topics.
    ensure!(
        !name.contains(['/', '+', '#']),
        "no container is named '{name}'"
    );

    let samples = MonitoringTopic::ContainerSample {
        host: "+",
        container: name,
        metric: "#",
    };
    Ok(samples.pattern()?)
}
