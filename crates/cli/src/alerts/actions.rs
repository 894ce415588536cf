//! Acknowledges alerts, silences them, and removes silences.
//!
//! The broker stores each action as a record under `actions/alerts`, which every consumer reads. It refuses an action
//! that names an unknown rule, topic or silence.

use std::time::Duration;

use aklight_cli_support::connect::block_on;
use aklight_cli_support::consumer_status::format_silence_times;
use aklight_cli_support::http::AdminArgs;
use aklight_common::Pattern;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, MonitoringTopic, SilenceSchedule, SilenceScope,
};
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
    /// The labels of the alerts, as in '{project="shop", severity!="critical"}'
    #[arg(long)]
    selector: Option<String>,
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
            self.rule.is_some() || self.container.is_some() || self.selector.is_some(),
            "name a rule, a container with --container, or labels with --selector. For all alerts, run: aklight alerts {subcommand} +"
        );
        Ok(())
    }
}

/// When a silence is in effect.
#[derive(Debug, Default, Args)]
struct TimeArgs {
    /// When the silence begins, as in 2027-03-01T22:00:00Z [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_start)]
    from: Option<u64>,
    /// Silence only in windows that begin at the times of this cron expression, as in '0 2 * * SUN'
    #[arg(long, value_name = "CRON", requires = "window")]
    schedule: Option<String>,
    /// The length of each window
    #[arg(long, value_name = "DURATION", requires = "schedule")]
    window: Option<String>,
    /// The time zone of the schedule, as in Europe/Berlin [default: UTC]
    #[arg(long, requires = "schedule")]
    zone: Option<String>,
}

fn parse_start(text: &str) -> Result<u64, String> {
    let time: jiff::Timestamp = text
        .parse()
        .map_err(|_| "write a date, a time and its offset, as in 2027-03-01T22:00:00+01:00")?;
    u64::try_from(time.as_millisecond()).map_err(|_| "the time is before 1970".to_owned())
}

#[derive(Debug, Args)]
pub struct SilenceArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// How long to silence [default: 1h; with --schedule, until it is removed]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_silence_duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    times: TimeArgs,
    /// The reason for the silence
    #[arg(long, default_value = "")]
    reason: String,
}

#[derive(Debug, Args)]
pub struct UnsilenceArgs {
    #[command(flatten)]
    action: ActionArgs,
    #[command(flatten)]
    times: TimeArgs,
}

#[derive(Debug, Args)]
pub struct RetryArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

const SILENCE_DURATION_DEFAULT: Duration = Duration::from_hours(1);

/// The longest duration of a silence. A rule that is never wanted should be disabled instead.
const SILENCE_DURATION_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

fn parse_silence_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time <= SILENCE_DURATION_MAX => Ok(time),
        Ok(_) => {
            Err("must be at most ten years: to silence a rule permanently, disable it".to_owned())
        }
        Err(error) => Err(format!("{error}: write 30m or 2h")),
    }
}

/// Notifies the consumers that a user is handling the matching alerts.
pub fn acknowledge(args: &ActionArgs) -> anyhow::Result<()> {
    args.check_selection("ack")?;
    let action = build_action(args, ActionKind::Acknowledge, &TimeArgs::default())?;
    block_on(submit(args, &action, "acknowledged"))
}

/// Suppresses notifications for the matching alerts for some time.
pub fn silence(args: &SilenceArgs) -> anyhow::Result<()> {
    args.action.check_selection("silence")?;

    let mut action = build_action(&args.action, ActionKind::Silence, &args.times)?;
    let default = args
        .times
        .schedule
        .is_none()
        .then_some(SILENCE_DURATION_DEFAULT);
    if let Some(duration) = args.duration.or(default) {
        let start_ms = args.times.from.or(action.ts).unwrap_or_default();
        action.until = Some(start_ms.saturating_add(u64::try_from(duration.as_millis())?));
    }
    action.reason = Some(args.reason.clone());

    let confirmation = format!("silenced {}", format_silence_times(&action.to_silence()));
    block_on(submit(&args.action, &action, &confirmation))
}

pub fn unsilence(args: &UnsilenceArgs) -> anyhow::Result<()> {
    let action = build_action(&args.action, ActionKind::Unsilence, &args.times)?;
    block_on(submit(&args.action, &action, "no longer silenced"))
}

/// Asks the consumers to try their failing channels at once.
pub async fn retry(args: &RetryArgs) -> anyhow::Result<()> {
    let action = ActionRecord::new(
        ActionKind::Retry,
        ALL_RULES,
        "#",
        "",
        SystemClock::new().wall_ms(),
    );
    let http = args.admin.http.any_broker();
    http.call(|admin| admin.submit_action(&action)).await?;
    args.admin
        .output
        .done("retry requested: `aklight alerts deliveries` shows the results")
}

fn build_action(
    args: &ActionArgs,
    kind: ActionKind,
    times: &TimeArgs,
) -> anyhow::Result<ActionRecord> {
    let pattern = resolve_pattern(args)?;
    let schedule = times.schedule.clone().map(|cron| SilenceSchedule {
        cron,
        duration: times.window.clone().unwrap_or_default(),
        zone: times.zone.clone(),
    });
    let now_ms = SystemClock::new().wall_ms();
    Ok(ActionRecord {
        scope: SilenceScope {
            selector: args.selector.clone(),
            from: times.from,
            schedule,
        },
        ..ActionRecord::new(kind, args.rule_or_all(), pattern.as_str(), &args.by, now_ms)
    })
}

/// Stores an action, and prints `confirmation`.
async fn submit(
    args: &ActionArgs,
    action: &ActionRecord,
    confirmation: &str,
) -> anyhow::Result<()> {
    let http = args.admin.http.any_broker();
    http.call(|admin| admin.submit_strict_action(action))
        .await?;

    let rule = match args.rule_or_all() {
        ALL_RULES => "every rule".to_owned(),
        rule => format!("the rule {rule}"),
    };
    let mut text = format!("{confirmation}: {rule} for {}", action.pattern);
    text.extend(
        args.selector
            .iter()
            .map(|selector| format!(" with {selector}")),
    );
    args.admin.output.done(&text)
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
