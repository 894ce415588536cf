//! `/api/v1/rules` and `/api/v1/alerts`: the rules of the active consumers, and their alerts.
//!
//! A threshold rule is not PromQL. It is listed in the group `AKLight`, and its `query` is the selector of `ALERTS` that
//! shows when it has fired.

use std::collections::BTreeMap;

use aklight_common::labels::Labels;
use aklight_common::sample::format_float;
use aklight_promql::Error;
use aklight_protocol::api::Severity;
use aklight_protocol::monitoring::{AlertRecord, AlertState, LeaseState, MonitoringTopic, topics};
use aklight_protocol::rule_groups::{
    ALERT_TOPIC_PREFIX, GroupDefinition, GroupStatus, RuleDefinition,
};
use aklight_store::{StoreError, StoreHandle};
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::params::QueryParams;
#[cfg(test)]
use super::params::RulesParams;
use super::put;
use crate::api::readable_pattern;

/// The maximum size of the records that one request reads for a pattern.
const BYTES_MAX: usize = 32 << 20;

/// A consumer writes its status every four seconds. After this time without one, it no longer counts as active.
const STATUS_TTL_US: u64 = 60_000_000;

endpoint!(
    /// Returns the rules of all active consumers, each with its alerts that are pending or firing.
    rules, rules_form, "/api/v1/rules", RulesParams, respond_with_records(put_rules)
);

/// Returns the alerts that are pending or firing.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/alerts",
    responses((status = 200, description = "The result", body = super::SuccessResponse),
        (status = 422, description = "There are too many alerts", body = super::ErrorResponse))))]
pub(crate) async fn alerts(request: super::PrometheusRequest) -> axum::response::Response {
    request.respond_with_records(put_alerts).await
}

/// A part of a consumer's record. The other lists in its status could take far more memory than `BYTES_MAX` counts.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerRecord {
    state: LeaseState,
    rule_names: Vec<String>,
    rules_version: u32,
}

/// The part of an [`AlertRecord`] that a request keeps in memory.
#[derive(Deserialize)]
#[serde(from = "AlertRecord")]
struct ListedAlert {
    state: Option<AlertState>,
    rule: String,
    topic: String,
    severity: Option<Severity>,
    consumer: String,
    text: String,
    since: Option<u64>,
    value: Option<f64>,
    non_finite_value: Option<String>,
    labels: Labels,
    annotations: Labels,
}

impl From<AlertRecord> for ListedAlert {
    fn from(record: AlertRecord) -> Self {
        Self {
            state: record.state,
            rule: record.rule,
            topic: record.topic,
            severity: record.severity,
            consumer: record.consumer,
            text: record.text,
            since: record.since,
            value: record.value,
            non_finite_value: record.non_finite_value,
            labels: record.labels.unwrap_or_default(),
            annotations: record.annotations.unwrap_or_default(),
        }
    }
}

/// Returns the newest payload of each readable topic of a pattern, if it was stored since `from_us` and passes `filter`.
fn latest<T: DeserializeOwned>(
    store: &StoreHandle,
    pattern: &str,
    from_us: u64,
    filter: fn(&T) -> bool,
) -> Result<BTreeMap<String, T>, Error> {
    let mut payloads = BTreeMap::new();
    let mut bytes = 0;
    if let Some(pattern) =
        readable_pattern(&store.principal().acl().map_err(StoreError::from)?, pattern)
    {
        store.blocking_read_latest(&store.blocking_latest(&[pattern])?, &mut |_, _, record| {
            if let Some(payload) = serde_json::from_slice(record.payload)
                .ok()
                .filter(|it| record.time_us >= from_us && filter(it))
            {
                bytes += record.payload.len() + record.topic.len() + size_of::<T>();
                payloads.extend((bytes <= BYTES_MAX).then(|| (record.topic.to_owned(), payload)));
            }
        })?;
    }

    if bytes > BYTES_MAX {
        return Err(Error::Failed(format!(
            "there are too many records for {pattern}: query ALERTS instead"
        )));
    }
    Ok(payloads)
}

fn active_alerts(store: &StoreHandle) -> Result<Vec<ListedAlert>, Error> {
    Ok(latest(store, topics::ALL_ALERTS, 0, |it: &ListedAlert| {
        matches!(it.state, Some(AlertState::Firing | AlertState::Pending))
    })?
    .into_values()
    .collect())
}

impl ListedAlert {
    /// Returns the id of the alert's rule if that is a PromQL rule.
    fn rule_id(&self) -> Option<&str> {
        self.topic
            .strip_prefix(ALERT_TOPIC_PREFIX)?
            .split('/')
            .next()
            .filter(|_| !self.labels.get("alertname").is_empty())
    }

    fn to_json(&self) -> Value {
        let (labels, annotations) = match self.rule_id() {
            Some(_) => (json!(self.labels), json!(self.annotations)),
            None => (
                json!({ "alertname": self.rule, "severity": self.severity.map_or("", Severity::as_str), "topic": self.topic }),
                json!({ "summary": self.text }),
            ),
        };
        let since = format_time(self.since.unwrap_or_default().cast_signed());
        let value = self
            .non_finite_value
            .clone()
            .unwrap_or_else(|| format_float(self.value.unwrap_or(f64::NAN)));
        json!({ "labels": labels, "annotations": annotations, "state": self.state, "activeAt": since, "value": value })
    }
}

fn put_alerts(store: &StoreHandle, _: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    put(
        out,
        &json!({ "alerts": active_alerts(store)?.iter().map(ListedAlert::to_json).collect::<Value>() }),
    );
    Ok(())
}

fn put_rules(store: &StoreHandle, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    let kind = params.get_all("type").next();
    if kind.is_some_and(|kind| kind != "alert" && kind != "record") {
        return Err(Error::Invalid(
            "the parameter type must be alert or record".to_owned(),
        ));
    }

    let is_selected = |name, text: &str| {
        params.get_all(name).next().is_none() || params.get_all(name).any(|it| it == text)
    };
    let consumers = latest(
        store,
        topics::CONSUMER_STATUSES,
        store.now_us().saturating_sub(STATUS_TTL_US),
        |it: &ConsumerRecord| it.state == LeaseState::Working,
    )?;
    let alerts = active_alerts(store)?;
    let pattern = MonitoringTopic::RuleGroupStatus {
        consumer: "+",
        group: "+",
    }
    .to_string();
    let statuses = latest::<GroupStatus>(store, &pattern, 0, |_| true)?;

    // The alerts by the id of a PromQL rule and its consumer, or else by the name of their rule.
    let mut by_rule = BTreeMap::<_, Vec<_>>::new();
    for alert in &alerts {
        by_rule
            .entry(
                alert
                    .rule_id()
                    .map_or((&*alert.rule, ""), |id| (id, &*alert.consumer)),
            )
            .or_default()
            .push(alert);
    }

    let mut groups = Vec::new();
    let unknown = GroupStatus::default();
    let pattern = MonitoringTopic::RuleGroup {
        consumer: "+",
        group: "+",
    }
    .to_string();
    for (topic, group) in latest::<GroupDefinition>(store, &pattern, 0, |_| true)? {
        let Some(MonitoringTopic::RuleGroup {
            consumer,
            group: index,
        }) = MonitoringTopic::parse(&topic)
        else {
            continue;
        };
        if consumers
            .get(&MonitoringTopic::ConsumerStatus { consumer }.to_string())
            .is_some_and(|it| it.rules_version == group.version)
        {
            let status = statuses
                .get(
                    &MonitoringTopic::RuleGroupStatus {
                        consumer,
                        group: index,
                    }
                    .to_string(),
                )
                .filter(|it| it.version == group.version)
                .unwrap_or(&unknown);
            groups.push((consumer.to_owned(), group, status));
        }
    }

    let with_promql: Vec<_> = groups
        .iter()
        .flat_map(|(_, group, _)| &group.rules)
        .map(|rule| aklight_protocol::rule_groups::rule_name(&rule.name))
        .collect();
    let names = consumers
        .values()
        .flat_map(|it| &it.rule_names)
        .filter(|name| !with_promql.contains(name))
        .map(String::as_str);
    let names: std::collections::BTreeSet<_> = names
        .chain(
            by_rule
                .keys()
                .filter(|key| key.1.is_empty())
                .map(|key| key.0),
        )
        .collect();

    let rules = names.into_iter().map(|name| RuleDefinition {
        name: name.to_owned(),
        alert_id: Some(name.to_owned()),
        expr: format!("ALERTS{{alertname={}}}", json!(name)),
        ..RuleDefinition::default()
    });
    let name = "AKLight".to_owned();
    let file = "AKLight".to_owned();
    let thresholds = GroupDefinition {
        name,
        file,
        interval_ms: 1000,
        rules: rules.collect(),
        ..GroupDefinition::default()
    };

    let status = GroupStatus {
        ts: store.now_us() / 1000,
        ..GroupStatus::default()
    };
    groups.insert(0, (String::new(), thresholds, &status));

    let groups = groups.iter().filter(|(_, group, _)| {
        is_selected("rule_group[]", &group.name) && is_selected("file[]", &group.file)
    });
    let groups = groups.filter_map(|(consumer, group, status)| {
        let rules = group.rules.iter().enumerate().filter(|(_, rule)| {
            is_selected("rule_name[]", &rule.name) && kind.is_none_or(|kind| (kind == "alert") == rule.alert_id.is_some())
        });
        let rules = rules.map(|(index, rule)| {
            let alerts = rule.alert_id.as_ref().and_then(|id| by_rule.get(&(id, consumer)));
            rule_json(rule, (status, index), alerts.map_or(&[], Vec::as_slice))
        });
        let rules = Some(rules.collect::<Vec<_>>()).filter(|rules| !rules.is_empty())?;
        Some(json!({
            "name": group.name, "file": group.file, "rules": rules, "interval": group.interval_ms as f64 / 1000.0, "limit": group.limit,
            "evaluationTime": status.seconds.iter().fold(0.0, |sum, it| sum + it), "lastEvaluation": format_time(status.ts.cast_signed()),
        }))
    });
    put(out, &json!({ "groups": groups.collect::<Value>() }));
    Ok(())
}

fn rule_json(
    rule: &RuleDefinition,
    (status, index): (&GroupStatus, usize),
    alerts: &[&ListedAlert],
) -> Value {
    let error = status.errors.get(&index);
    let health = if error.is_some() {
        "err"
    } else if status.ts == 0 {
        "unknown"
    } else {
        "ok"
    };
    let mut json = json!({
        "type": "recording", "name": rule.name, "query": rule.expr, "labels": rule.labels, "health": health,
        "evaluationTime": status.seconds.get(index).unwrap_or(&0.0), "lastEvaluation": format_time(status.ts.cast_signed()),
    });
    error.inspect(|error| json["lastError"] = json!(error));

    if rule.alert_id.is_some() {
        let state = [AlertState::Firing, AlertState::Pending]
            .into_iter()
            .find(|state| alerts.iter().any(|it| it.state == Some(*state)));
        json["type"] = json!("alerting");
        json["state"] = json!(state.map_or("inactive", AlertState::as_str));
        json["annotations"] = json!(rule.annotations);
        json["duration"] = json!(rule.for_ms as f64 / 1000.0);
        json["keepFiringFor"] = json!(rule.keep_firing_for_ms as f64 / 1000.0);
        json["alerts"] = alerts.iter().map(|alert| alert.to_json()).collect();
    }
    json
}

fn format_time(ms: i64) -> String {
    Timestamp::from_millisecond(ms)
        .unwrap_or_default()
        .to_string()
}
