//! Refuses the actions on alerts that would have no effect, because they name an unknown rule, topic or mute. The error
//! lists the rules, containers or mutes that exist.

use std::collections::BTreeSet;

use aklight_app::settings::nearest;
use aklight_common::Pattern;
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, AlertRecord, ConsumerStatus, MonitoringTopic, MuteStatus,
    Payload as _, topics,
};
use aklight_store::StoreHandle;
use aklight_store::reading::ReadScope;
use axum::http::StatusCode;

use super::latest::{latest_json, parse_patterns};
use super::lookup::{find_alerts, topic_names};
use crate::problem::Problem;

/// How much of each partition's log is searched for a mute, in bytes.
const READ_BYTES_MAX: usize = 64 << 20;

fn not_found(text: impl ToString) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, text)
}

/// Fails if the action would have no effect.
pub(super) async fn check(store: &StoreHandle, action: &ActionRecord) -> Result<(), Problem> {
    // A mute can be ended even if its rule or its topics no longer exist.
    if action.action == ActionKind::Unmute {
        return check_mute(store, action).await;
    }

    let pattern = Pattern::new(&action.pattern).map_err(Problem::bad_request)?;
    check_topics(store, &pattern).await?;
    check_rule(store, &action.rule).await?;
    if action.action == ActionKind::Acknowledge {
        check_firing(store, &action.rule, pattern).await?;
    }
    Ok(())
}

/// Fails if no topic matches the pattern, or if it names a container that does not exist.
async fn check_topics(store: &StoreHandle, pattern: &Pattern) -> Result<(), Problem> {
    if let Some(MonitoringTopic::ContainerSample {
        host: "+",
        container,
        metric: "#",
    }) = MonitoringTopic::parse(pattern.as_str())
        && container != "+"
    {
        let names = container_names(store).await?;
        if names.contains(container) {
            return Ok(());
        }
        let hint = suggestion(container, &names);
        return Err(not_found(format!(
            "no container is named '{container}'{hint}"
        )));
    }

    if known_topics(store, pattern).await?.is_empty() {
        return Err(not_found(format!(
            "no topic matches {pattern}: `aklight topics` lists all topics"
        )));
    }
    Ok(())
}

/// Returns the matching topics that have records or alerts. An alert outlives the samples of its topic.
async fn known_topics(store: &StoreHandle, pattern: &Pattern) -> Result<Vec<String>, Problem> {
    let mut known = topic_names(store, pattern).await?;

    // If this pattern is too long, so is the topic of every such alert.
    let alerts = MonitoringTopic::Alert {
        rule: "+",
        topic: pattern.as_str(),
    };
    if let Ok(alerts) = alerts.pattern()
        && store.may_read_any(&alerts)
    {
        for alert in topic_names(store, &alerts).await? {
            if let Some(MonitoringTopic::Alert { topic, .. }) = MonitoringTopic::parse(&alert) {
                known.push(topic.to_owned());
            }
        }
    }
    Ok(known)
}

/// Returns the names of all containers that are measured or have alerts.
async fn container_names(store: &StoreHandle) -> Result<BTreeSet<String>, Problem> {
    let samples = Pattern::new(topics::CONTAINER_SAMPLES).map_err(Problem::bad_request)?;
    let mut names = BTreeSet::new();
    for topic in known_topics(store, &samples).await? {
        if let Some(MonitoringTopic::ContainerSample { container, .. }) =
            MonitoringTopic::parse(&topic)
        {
            names.insert(container.to_owned());
        }
    }
    Ok(names)
}

/// Returns the status of each consumer.
async fn consumer_statuses(store: &StoreHandle) -> Result<Vec<ConsumerStatus>, Problem> {
    let records = latest_json(store, &[topics::CONSUMER_STATUSES], &store.request_budget()).await?;
    Ok(records
        .iter()
        .filter_map(|record| ConsumerStatus::from_value(&record.payload))
        .collect())
}

/// Fails if the rule is unknown. A rule is known if a consumer has it, or if an alert was recorded under its name.
async fn check_rule(store: &StoreHandle, rule: &str) -> Result<(), Problem> {
    if rule == ALL_RULES {
        return Ok(());
    }

    let mut rules = BTreeSet::<String>::new();
    for status in consumer_statuses(store).await? {
        rules.extend(status.rule_names);
    }
    let alerts = Pattern::new(topics::ALL_ALERTS).map_err(Problem::bad_request)?;
    for alert in topic_names(store, &alerts).await? {
        if let Some(MonitoringTopic::Alert { rule, .. }) = MonitoringTopic::parse(&alert) {
            rules.insert(rule.to_owned());
        }
    }
    if rules.contains(rule) {
        return Ok(());
    }

    let hint = if container_names(store).await?.contains(rule) {
        format!(", but a container is: write --container {rule}")
    } else {
        suggestion(rule, &rules)
    };
    Err(not_found(format!("no rule is named '{rule}'{hint}")))
}

/// Fails if no alert of the rule is firing for a topic that matches the pattern.
async fn check_firing(store: &StoreHandle, rule: &str, pattern: Pattern) -> Result<(), Problem> {
    let alerts = MonitoringTopic::Alert { rule, topic: "#" };
    let alerts = alerts.pattern().map_err(Problem::bad_request)?;
    let is_match = move |alert: &AlertRecord| alert.is_firing() && pattern.matches(&alert.topic);
    if find_alerts(store, alerts, is_match).await?.is_empty() {
        return Err(not_found(
            "no matching alert is firing: `aklight alerts list` shows the alerts that are",
        ));
    }
    Ok(())
}

/// Fails if there is no mute with exactly the rule and the pattern of the action.
async fn check_mute(store: &StoreHandle, action: &ActionRecord) -> Result<(), Problem> {
    let mut mutes = Vec::<MuteStatus>::new();
    for status in consumer_statuses(store).await? {
        mutes.extend(status.mutes);
    }
    let is_listed = mutes
        .iter()
        .any(|mute| mute.rule == action.rule && mute.r#match == action.pattern);
    if is_listed || may_have_stored_mute(store, action).await? {
        return Ok(());
    }
    if mutes.is_empty() {
        return Err(not_found("nothing is muted"));
    }

    let commands: BTreeSet<String> = mutes
        .iter()
        .map(|mute| format!("\n  aklight alerts unmute {} '{}'", mute.rule, mute.r#match))
        .collect();
    Err(not_found(format!(
        "there is no such mute. To remove another one, use:{}",
        String::from_iter(commands)
    )))
}

/// Whether the log holds a mute with the rule and the pattern of the action, and nothing has ended it. Consumers list a
/// mute only after they have read it. Also true if the log is too large to be searched.
async fn may_have_stored_mute(store: &StoreHandle, action: &ActionRecord) -> Result<bool, Problem> {
    let store = store.clone();
    let action = action.clone();
    let patterns = parse_patterns(&[topics::ACTIONS])?;
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;

    let read = aklight_store::spawn_blocking(move || -> Result<bool, Problem> {
        let now_ms = store.now_ms();
        let mut is_muted = false;
        let mut reader = store.time_range_reader(&patterns, 0, READ_BYTES_MAX)?;
        let is_complete = reader.read(&(0..u64::MAX), &mut |_, _, record| {
            if let Some(stored) = ActionRecord::from_json(record.payload)
                && stored.action != ActionKind::Acknowledge
                && stored.rule == action.rule
                && stored.pattern == action.pattern
            {
                is_muted = stored.action == ActionKind::Mute && stored.until > Some(now_ms);
            }
        })?;
        Ok(is_muted || !is_complete)
    });
    read.await.map_err(|_| Problem::shutting_down())?
}

fn suggestion(given: &str, candidates: &BTreeSet<String>) -> String {
    let candidates: Vec<&str> = candidates.iter().map(String::as_str).collect();
    match nearest(given, &candidates) {
        Some(name) => format!(": did you mean '{name}'?"),
        None if candidates.is_empty() => String::new(),
        None => format!(". The known names are: {}", candidates.join(", ")),
    }
}
