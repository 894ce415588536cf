//! Refuses the actions on alerts that would have no effect, because they name an unknown rule, topic or silence. The
//! error lists the rules, containers or silences that exist.

use std::collections::BTreeSet;
use std::sync::Arc;

use aklight_app::format::format_time;
use aklight_app::settings::nearest;
use aklight_common::Pattern;
use aklight_common::limits::{ACTION_BYTES_MAX, TOPIC_BYTES_MAX};
use aklight_protocol::monitoring::log::selects_alert;
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, AlertState, ConsumerStatus, MonitoringTopic, Payload as _,
    SilenceStatus, topics,
};
use aklight_store::StoreHandle;
use aklight_store::account_semaphore::AccountPermit;
use axum::http::StatusCode;

use super::latest::read_json;
use super::lookup::{AlertSummary, find_alerts, list_names, read_with_permit, topic_names};
use crate::problem::Problem;

/// How much of each partition's log is searched for a silence, in bytes.
const READ_BYTES_MAX: usize = 64 << 20;

/// The maximum number of names that are compared with a misspelled one.
const COMPARED_NAMES_MAX: usize = 1_000;

fn not_found(text: impl ToString) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, text)
}

/// Fails if the action would have no effect.
pub(super) async fn check(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    action: &ActionRecord,
) -> Result<(), Problem> {
    // A silence can be ended even if its rule or its topics no longer exist.
    if action.action == ActionKind::Unsilence {
        return check_silence(store, permit, action).await;
    }

    let pattern = Pattern::new(&action.pattern).map_err(Problem::bad_request)?;
    check_topics(store, &pattern).await?;
    check_rule(store, permit, &action.rule).await?;
    if action.action == ActionKind::Acknowledge {
        check_firing(store, permit, &action.rule, pattern).await?;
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
    let mut names = topic_names(store, pattern).await?;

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
                names.push(topic.to_owned());
            }
        }
    }
    Ok(names)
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

/// Returns the names that `names_of` finds in the statuses of the consumers. They are collected on a blocking thread,
/// because a status may have very long lists.
async fn names_in_statuses(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    names_of: fn(ConsumerStatus) -> Vec<String>,
) -> Result<BTreeSet<String>, Problem> {
    let statuses = Pattern::new(topics::CONSUMER_STATUSES).map_err(Problem::bad_request)?;
    read_with_permit(store, permit, statuses, move |store, patterns| {
        let latest = store.blocking_latest(patterns)?;
        let records = read_json(store, &latest, usize::MAX, &store.request_budget())?;
        let names: BTreeSet<String> = records
            .into_iter()
            .filter_map(|record| ConsumerStatus::from_value(&record.payload))
            .flat_map(names_of)
            .collect();
        Ok(names)
    })
    .await
}

/// Fails if the rule is unknown. A rule is known if a consumer has it, or if an alert was recorded under its name.
async fn check_rule(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    rule: &str,
) -> Result<(), Problem> {
    if rule == ALL_RULES {
        return Ok(());
    }

    let mut rules = names_in_statuses(store, permit, |status| status.rule_names).await?;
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
async fn check_firing(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    rule: &str,
    pattern: Pattern,
) -> Result<(), Problem> {
    let alerts = MonitoringTopic::Alert { rule, topic: "#" };
    let alerts = alerts.pattern().map_err(Problem::bad_request)?;
    let is_match = move |alert: &AlertSummary| {
        alert.state == Some(AlertState::Firing) && selects_alert(&pattern, &alert.topic)
    };
    if find_alerts(store, permit, alerts, is_match)
        .await?
        .is_empty()
    {
        return Err(not_found(
            "no matching alert is firing: `aklight alerts list` shows the alerts that are",
        ));
    }
    Ok(())
}

/// Fails if there is no silence with exactly the rule and the pattern of the action.
async fn check_silence(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    action: &ActionRecord,
) -> Result<(), Problem> {
    let commands = names_in_statuses(store, permit, |status| {
        status.silences.iter().map(unsilence_command).collect()
    })
    .await?;
    let is_listed = commands.contains(&unsilence_command(&action.to_silence()));
    if is_listed || may_have_stored_silence(store, permit, action).await? {
        return Ok(());
    }
    if commands.is_empty() {
        return Err(not_found("nothing is silenced"));
    }

    Err(not_found(format!(
        "there is no such silence. To remove another one, use:\n  {}",
        list_names(&commands, "\n  ")
    )))
}

fn unsilence_command(silence: &SilenceStatus) -> String {
    let mut command = format!(
        "aklight alerts unsilence {} '{}'",
        silence.rule, silence.r#match
    );
    if let Some(selector) = &silence.scope.selector {
        command += &format!(" --selector '{selector}'");
    }
    if let Some(from) = silence.scope.from {
        command += &format!(" --from {}", format_time(from));
    }
    if let Some(schedule) = &silence.scope.schedule {
        command += &format!(
            " --schedule '{}' --window '{}'",
            schedule.cron, schedule.duration
        );
        command.extend(schedule.zone.iter().map(|zone| format!(" --zone {zone}")));
    }
    command
}

/// Whether the log holds a silence with the rule and the pattern of the action, and nothing has ended it. Consumers
/// list a silence only after they have read it. Also true if the log is too large to be searched, or partly lost.
async fn may_have_stored_silence(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    action: &ActionRecord,
) -> Result<bool, Problem> {
    let action = action.clone();
    let actions = Pattern::new(topics::ACTIONS).map_err(Problem::bad_request)?;
    read_with_permit(store, permit, actions, move |store, patterns| {
        let now_ms = store.now_ms();
        let mut is_silenced = false;
        let mut reader = store.time_range_reader(patterns, 0, READ_BYTES_MAX)?;
        let is_complete = reader.read(&(0..u64::MAX), &mut |_, _, record| {
            // Consumers ignore a longer action.
            if record.payload.len() <= ACTION_BYTES_MAX
                && let Some(stored) = ActionRecord::from_json(record.payload)
                && matches!(stored.action, ActionKind::Silence | ActionKind::Unsilence)
                && stored.to_silence().is_same(&action.to_silence())
            {
                is_silenced = stored.action == ActionKind::Silence
                    && stored.until.is_none_or(|until| until > now_ms);
            }
        })?;
        Ok(is_silenced || !is_complete)
    })
    .await
}

fn suggestion(given: &str, names: &BTreeSet<String>) -> String {
    // The cost of an edit distance is the product of the two lengths.
    let candidates: Vec<&str> = names
        .iter()
        .map(String::as_str)
        .filter(|name| name.len() <= TOPIC_BYTES_MAX)
        .take(COMPARED_NAMES_MAX)
        .collect();
    match nearest(given, &candidates) {
        Some(name) => format!(": did you mean '{name}'?"),
        None if candidates.is_empty() => String::new(),
        None => format!(". The known names are: {}", list_names(names, ", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_too_long_is_not_compared() {
        let names = BTreeSet::from(["a".repeat(TOPIC_BYTES_MAX + 1)]);
        assert_eq!(suggestion(&"a".repeat(TOPIC_BYTES_MAX), &names), "");
    }
}
