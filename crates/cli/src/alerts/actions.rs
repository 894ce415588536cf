//! Acknowledges alerts, mutes them, and removes mutes.
//!
//! Each action is a record under `actions/alerts`, which every consumer reads. An action that names an unknown rule,
//! topic or mute would have no effect, so it is refused. The error lists the rules, topics or mutes that exist.

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_app::format::format_time;
use aklight_app::settings::nearest;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::consumer_status::{ConsumerInfo, fetch_consumers};
use aklight_cli_support::output::{OutputArgs, printable};
use aklight_client::{Client, ErrorCode};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, AlertRecord, MonitoringTopic, MuteStatus, Payload as _,
    topics,
};
use anyhow::{bail, ensure};
use clap::Args;

/// Which alerts to act on, and the name of the user.
#[derive(Debug, Args)]
pub struct ActionArgs {
    /// The name of the rule; + for all rules
    #[arg(default_value = ALL_RULES, hide_default_value = true)]
    rule: String,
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
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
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
    block_on(submit(args, ActionKind::Acknowledge, None, "acknowledged"))
}

/// Suppresses notifications for the matching alerts for some time.
pub fn mute(args: &MuteArgs) -> anyhow::Result<()> {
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
    let mut client = args.brokers.connect().await?;
    let pattern = resolve_pattern(&mut client, args).await?;
    let consumers = fetch_consumers(&mut client).await?;
    match kind {
        ActionKind::Unmute if is_mute_stored(&mut client, &args.rule, &pattern).await? => {}
        ActionKind::Unmute => check_mute(&consumers, &args.rule, &pattern)?,
        _ => check_rule(&mut client, &consumers, &args.rule).await?,
    }

    if kind == ActionKind::Acknowledge && !is_firing(&mut client, &args.rule, &pattern).await? {
        bail!("no matching alert is firing: `aklight alerts list` shows the alerts that are");
    }

    let now_ms = SystemClock::new().wall_ms();
    let mut action = ActionRecord::new(kind, &args.rule, pattern.as_str(), &args.by, now_ms);
    if let Some(MuteTerms { until, reason }) = mute {
        action.until = Some(until);
        action.reason = Some(reason.to_owned());
    }
    client
        .produce(
            topics::ACTIONS,
            topics::ACTIONS_KEY,
            action.to_json().as_bytes(),
        )
        .await?;
    client.quit().await?;

    let rule = match args.rule.as_str() {
        ALL_RULES => "every rule".to_owned(),
        rule => format!("the rule {rule}"),
    };
    args.output
        .done(&format!("{confirmation}: {rule} for {pattern}"))
}

/// Returns the pattern for the topics or the container that the user named. Fails if they do not exist.
async fn resolve_pattern(client: &mut Client, args: &ActionArgs) -> anyhow::Result<Pattern> {
    let Some(name) = &args.container else {
        if fetch_topics(client, &args.pattern).await?.is_empty() {
            bail!(
                "no topic matches {}: `aklight topics` lists all topics",
                args.pattern
            );
        }
        return Ok(args.pattern.clone());
    };
    let names = fetch_container_names(client).await?;
    if !names.contains(name) {
        let escaped = printable(name.as_bytes());
        bail!(
            "no container is named '{escaped}'{}",
            suggestion(name, &names)
        );
    }
    let samples = MonitoringTopic::ContainerSample {
        host: "+",
        container: name,
        metric: "#",
    };
    Ok(samples.pattern()?)
}

/// Returns the matching topics that have records or alerts. An alert outlives the samples of its topic.
async fn fetch_topics(client: &mut Client, pattern: &Pattern) -> anyhow::Result<Vec<Topic>> {
    let mut topics: Vec<_> = client
        .topics(pattern)
        .await?
        .into_iter()
        .map(|info| info.topic)
        .collect();

    // If this pattern is too long, so is the topic of every such alert.
    let alerts = MonitoringTopic::Alert {
        rule: "+",
        topic: pattern.as_str(),
    };
    if let Ok(alerts) = alerts.pattern() {
        let alerts = match client.topics(&alerts).await {
            Err(error) if error.code() == Some(ErrorCode::Forbidden) => Vec::new(),
            alerts => alerts?,
        };
        for alert in alerts {
            if let Some(MonitoringTopic::Alert { topic, .. }) =
                MonitoringTopic::parse(alert.topic.as_str())
            {
                topics.extend(Topic::new(topic).ok());
            }
        }
    }
    Ok(topics)
}

/// Returns the names of all containers that are measured or have alerts.
async fn fetch_container_names(client: &mut Client) -> anyhow::Result<BTreeSet<String>> {
    let topics = fetch_topics(client, &Pattern::new(topics::CONTAINER_SAMPLES)?).await?;
    let name = |topic: &Topic| match MonitoringTopic::parse(topic.as_str())? {
        MonitoringTopic::ContainerSample { container, .. } => Some(container.to_owned()),
        _ => None,
    };
    Ok(topics.iter().filter_map(name).collect())
}

/// Fails if the rule is unknown. A rule is known if a consumer has it, or if an alert was recorded under
/// its name.
async fn check_rule(
    client: &mut Client,
    consumers: &[ConsumerInfo],
    rule: &str,
) -> anyhow::Result<()> {
    if rule == ALL_RULES {
        return Ok(());
    }
    let mut rules: BTreeSet<_> = consumers
        .iter()
        .flat_map(|consumer| consumer.status.rule_names.clone())
        .collect();
    for info in client.topics(&Pattern::new(topics::ALL_ALERTS)?).await? {
        if let Some(MonitoringTopic::Alert { rule, .. }) =
            MonitoringTopic::parse(info.topic.as_str())
        {
            rules.insert(rule.to_owned());
        }
    }

    if rules.contains(rule) {
        return Ok(());
    }
    let escaped = printable(rule.as_bytes());
    if fetch_container_names(client).await?.contains(rule) {
        bail!("no rule is named '{escaped}', but a container is: write --container {escaped}");
    }
    bail!("no rule is named '{escaped}'{}", suggestion(rule, &rules));
}

/// Whether a matching alert is firing.
async fn is_firing(client: &mut Client, rule: &str, pattern: &Pattern) -> anyhow::Result<bool> {
    let alerts = MonitoringTopic::Alert { rule, topic: "#" };
    let messages = client.last(&alerts.pattern()?).await?;
    Ok(messages
        .iter()
        .filter_map(|message| AlertRecord::from_json(&message.payload))
        .any(|alert| alert.is_firing() && pattern.matches(&alert.topic)))
}

/// Whether the log holds this mute, and nothing has ended it. Consumers list a mute only after they have read it.
async fn is_mute_stored(
    client: &mut Client,
    rule: &str,
    pattern: &Pattern,
) -> anyhow::Result<bool> {
    let messages = client.fetch_all(&Pattern::new(topics::ACTIONS)?).await?;
    let newest = messages
        .iter()
        .filter_map(|message| ActionRecord::from_json(&message.payload))
        .rfind(|record| {
            record.action != ActionKind::Acknowledge
                && record.rule == rule
                && record.pattern == pattern.as_str()
        });
    let now_ms = SystemClock::new().wall_ms();
    Ok(newest
        .is_some_and(|record| record.action == ActionKind::Mute && record.until > Some(now_ms)))
}

/// Fails if no consumer lists a mute with exactly this rule and this pattern.
fn check_mute(consumers: &[ConsumerInfo], rule: &str, pattern: &Pattern) -> anyhow::Result<()> {
    let mutes: Vec<_> = consumers.iter().flat_map(ConsumerInfo::mutes).collect();
    if mutes
        .iter()
        .any(|mute| mute.rule == rule && mute.r#match == pattern.as_str())
    {
        return Ok(());
    }

    let commands = |mute: &&MuteStatus| {
        let rule = printable(&mute.rule);
        let pattern = printable(&mute.r#match);
        format!("\n  aklight alerts unmute {rule} '{pattern}'")
    };
    let commands: BTreeSet<_> = mutes.iter().map(commands).collect();
    ensure!(!commands.is_empty(), "nothing is muted");
    bail!(
        "there is no such mute. To remove another one, use:{}",
        String::from_iter(commands)
    )
}

fn suggestion(given: &str, candidates: &BTreeSet<String>) -> String {
    let candidates: Vec<&str> = candidates.iter().map(String::as_str).collect();
    match nearest(given, &candidates) {
        Some(name) => format!(": did you mean '{}'?", printable(name.as_bytes())),
        None if candidates.is_empty() => String::new(),
        None => format!(
            ". The known names are: {}",
            printable(candidates.join(", ").as_bytes())
        ),
    }
}
