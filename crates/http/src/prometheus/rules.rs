//! `/api/v1/rules` and `/api/v1/alerts`: the rules of the active consumers, and their alerts.
//!
//! A threshold rule is not PromQL. It is listed in the group `AKLight`, and its `query` is the selector of `ALERTS`
//! that shows when it has fired.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use aklight_common::json::value_bytes;
use aklight_common::labels::Labels;
use aklight_common::sample::format_float;
use aklight_promql::Error;
use aklight_protocol::api::Severity;
use aklight_protocol::monitoring::{AlertState, LeaseState, MonitoringTopic, or_default, topics};
use aklight_protocol::rule_groups::{
    ALERT_TOPIC_PREFIX, GroupDefinition, GroupStatus, RuleDefinition, rule_name,
};
use aklight_store::{StoreError, StoreHandle};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::params::QueryParams;
#[cfg(test)]
use super::params::RulesParams;
use super::put;
use crate::api::readable_pattern;

/// The maximum memory of the records that one request reads for a pattern. It suffices for about 50,000 PromQL rules.
const BYTES_MAX: usize = 32 << 20;

/// The maximum size of the labels or the annotations of an alert, as JSON. Parsing takes about ten times as much.
const LABELS_JSON_BYTES_MAX: usize = 2 << 20;

/// A consumer writes its status every four seconds. After this time without one, it no longer counts as active.
const STATUS_TTL_US: u64 = 60_000_000;

endpoint!(
    /// Returns the rules of all active consumers, each with its alerts that are pending or firing.
    rules,
    rules_form,
    "/api/v1/rules",
    RulesParams,
    respond_with_records(put_rules)
);

/// Returns the alerts that are pending or firing.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/alerts",
    responses((status = 200, description = "The result", body = super::SuccessResponse),
        (status = 422, description = "There are too many alerts", body = super::ErrorResponse))))]
pub(crate) async fn alerts(request: super::PrometheusRequest) -> axum::response::Response {
    request.respond_with_records(put_alerts).await
}

/// A type into which a request parses the payloads of records.
trait ListedPayload: DeserializeOwned {
    /// Returns the most memory that parsing a payload can take.
    fn parsing_bytes(json: &[u8]) -> usize {
        value_bytes(json)
    }

    /// Returns the memory of the payload's lists. A list of short items takes many times the size of its JSON.
    fn list_bytes(&self) -> usize;
}

impl ListedPayload for ConsumerRecord {
    fn list_bytes(&self) -> usize {
        size_of_val(self.rule_names.as_slice())
    }
}

impl ListedPayload for GroupDefinition {
    fn list_bytes(&self) -> usize {
        size_of_val(self.rules.as_slice())
    }
}

impl ListedPayload for GroupStatus {
    fn list_bytes(&self) -> usize {
        size_of_val(self.seconds.as_slice()) + self.errors.len() * size_of::<(usize, String)>()
    }
}

impl ListedPayload for ListedAlert {
    /// An alert has no lists, and [`bounded_labels`] limits the parsing of its labels.
    fn parsing_bytes(json: &[u8]) -> usize {
        json.len()
    }

    fn list_bytes(&self) -> usize {
        0
    }
}

/// The part of a consumer's record that a request reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerRecord {
    state: LeaseState,
    rule_names: Vec<String>,
    rules_version: u32,
}

/// The part of an alert's record that a request reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedAlert {
    #[serde(deserialize_with = "or_default")]
    state: Option<AlertState>,
    #[serde(deserialize_with = "or_default")]
    rule: String,
    #[serde(deserialize_with = "or_default")]
    topic: String,
    #[serde(deserialize_with = "or_default")]
    severity: Option<Severity>,
    #[serde(deserialize_with = "or_default")]
    consumer: String,
    #[serde(deserialize_with = "or_default")]
    text: String,
    #[serde(deserialize_with = "or_default")]
    since: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    value: Option<f64>,
    #[serde(deserialize_with = "or_default")]
    non_finite_value: Option<String>,
    #[serde(deserialize_with = "bounded_labels")]
    labels: Labels,
    #[serde(deserialize_with = "bounded_labels")]
    annotations: Labels,
}

/// Reads labels. The result is empty if they are invalid or too large.
fn bounded_labels<'de, D: Deserializer<'de>>(field: D) -> Result<Labels, D::Error> {
    let json = Box::<RawValue>::deserialize(field)?;
    if json.get().len() > LABELS_JSON_BYTES_MAX {
        return Ok(Labels::default());
    }
    Ok(serde_json::from_str(json.get()).unwrap_or_default())
}

#[derive(Serialize)]
struct AlertsResponse<'a> {
    alerts: Vec<AlertView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AlertView<'a> {
    active_at: String,
    annotations: AlertAnnotations<'a>,
    labels: Cow<'a, Labels>,
    state: Option<AlertState>,
    value: String,
}

#[derive(Serialize)]
#[serde(untagged)]
enum AlertAnnotations<'a> {
    Promql(&'a Labels),
    Threshold { summary: &'a str },
}

#[derive(Serialize)]
struct RulesResponse<'a> {
    groups: Vec<GroupView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupView<'a> {
    evaluation_time: f64,
    file: &'a str,
    interval: f64,
    last_evaluation: String,
    limit: usize,
    name: &'a str,
    rules: Vec<RuleView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RuleView<'a> {
    evaluation_time: f64,
    health: RuleHealth,
    labels: &'a Labels,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a str>,
    last_evaluation: String,
    name: &'a str,
    query: &'a str,
    #[serde(flatten)]
    details: RuleDetails<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum RuleHealth {
    Ok,
    Err,
    Unknown,
}

/// The type of a rule, with the fields that only this type has.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum RuleDetails<'a> {
    Recording,
    Alerting {
        alerts: Vec<AlertView<'a>>,
        annotations: &'a Labels,
        duration: f64,
        #[serde(rename = "keepFiringFor")]
        keep_firing_for: f64,
        state: &'a str,
    },
}

/// Returns the newest payload of each readable topic of a pattern, if it was stored since `from_us` and passes
/// `filter`. A payload that alone exceeds `BYTES_MAX` is left out, so that it cannot hide the others.
fn latest<T: ListedPayload>(
    store: &StoreHandle,
    pattern: &str,
    from_us: u64,
    filter: fn(&T) -> bool,
) -> Result<BTreeMap<String, T>, Error> {
    let mut payloads = BTreeMap::new();
    let mut bytes = 0;
    let acl = store.principal().acl().map_err(StoreError::from)?;
    if let Some(pattern) = readable_pattern(&acl, pattern) {
        let newest = store.blocking_latest(&[pattern])?;
        store.blocking_read_latest(&newest, &mut |_, _, record| {
            if record.time_us >= from_us
                && let Some(parsed) = parse_bounded::<T>(record.payload)
                && filter(&parsed.payload)
            {
                bytes += parsed.memory_bytes + record.topic.len() + size_of::<T>();
                if bytes <= BYTES_MAX {
                    payloads.insert(record.topic.to_owned(), parsed.payload);
                }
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

struct ParsedPayload<T> {
    payload: T,
    memory_bytes: usize,
}

/// Parses a payload, unless it is invalid or could take more than `BYTES_MAX`.
fn parse_bounded<T: ListedPayload>(json: &[u8]) -> Option<ParsedPayload<T>> {
    if T::parsing_bytes(json) > BYTES_MAX {
        return None;
    }

    let payload: T = serde_json::from_slice(json).ok()?;
    let memory_bytes = json.len() + payload.list_bytes();
    Some(ParsedPayload {
        payload,
        memory_bytes,
    })
}

fn active_alerts(store: &StoreHandle) -> Result<Vec<ListedAlert>, Error> {
    let alerts = latest(store, topics::ALL_ALERTS, 0, |alert: &ListedAlert| {
        matches!(alert.state, Some(AlertState::Firing | AlertState::Pending))
    })?;
    Ok(alerts.into_values().collect())
}

impl ListedAlert {
    /// Returns the id of the alert's rule if that is a PromQL rule.
    fn rule_id(&self) -> Option<&str> {
        if self.labels.get("alertname").is_empty() {
            return None;
        }
        self.topic
            .strip_prefix(ALERT_TOPIC_PREFIX)?
            .split('/')
            .next()
    }

    fn threshold_labels(&self) -> Labels {
        self.labels
            .with("alertname", &self.rule)
            .with("severity", self.severity.map_or("", Severity::as_str))
            .with("topic", &self.topic)
    }

    fn view(&self) -> AlertView<'_> {
        let (labels, annotations) = match self.rule_id() {
            Some(_) => (
                Cow::Borrowed(&self.labels),
                AlertAnnotations::Promql(&self.annotations),
            ),
            None => (
                Cow::Owned(self.threshold_labels()),
                AlertAnnotations::Threshold {
                    summary: &self.text,
                },
            ),
        };
        let active_at = format_time(self.since.unwrap_or_default().cast_signed());
        let value = self
            .non_finite_value
            .clone()
            .unwrap_or_else(|| format_float(self.value.unwrap_or(f64::NAN)));
        AlertView {
            active_at,
            annotations,
            labels,
            state: self.state,
            value,
        }
    }
}

fn put_alerts(store: &StoreHandle, _: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    let active = active_alerts(store)?;
    let alerts = active.iter().map(ListedAlert::view).collect();
    put(out, &AlertsResponse { alerts });
    Ok(())
}

/// Identifies the rule of an alert.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RuleKey<'a> {
    Promql { id: &'a str, consumer: &'a str },
    Threshold { name: &'a str },
}

type AlertsByRule<'a> = BTreeMap<RuleKey<'a>, Vec<&'a ListedAlert>>;

/// The parameter `type`.
#[derive(Clone, Copy)]
enum RuleType {
    Alert,
    Record,
}

impl RuleType {
    fn parse(name: &str) -> Result<Self, Error> {
        match name {
            "alert" => Ok(Self::Alert),
            "record" => Ok(Self::Record),
            _ => Err(Error::Invalid(
                "the parameter type must be alert or record".to_owned(),
            )),
        }
    }

    fn matches(self, rule: &RuleDefinition) -> bool {
        match self {
            Self::Alert => rule.alert_id.is_some(),
            Self::Record => rule.alert_id.is_none(),
        }
    }
}

/// A group of rules with the result of its last evaluation.
struct ListedGroup {
    /// `None` for the group of the threshold rules.
    consumer: Option<String>,
    definition: GroupDefinition,
    status: GroupStatus,
}

fn put_rules(store: &StoreHandle, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    params.refuse(&[
        "match[]",
        "exclude_alerts",
        "group_limit",
        "group_next_token",
    ])?;
    let rule_type = params
        .get_all("type")
        .next()
        .map(RuleType::parse)
        .transpose()?;

    let consumers = latest(
        store,
        topics::CONSUMER_STATUSES,
        store.now_us().saturating_sub(STATUS_TTL_US),
        |consumer: &ConsumerRecord| consumer.state == LeaseState::Working,
    )?;
    let alerts = active_alerts(store)?;
    let mut by_rule = AlertsByRule::new();
    for alert in &alerts {
        let key = match alert.rule_id() {
            Some(id) => RuleKey::Promql {
                id,
                consumer: &alert.consumer,
            },
            None => RuleKey::Threshold { name: &alert.rule },
        };
        by_rule.entry(key).or_default().push(alert);
    }

    let mut groups = promql_groups(store, &consumers)?;
    let thresholds = threshold_group(&consumers, &groups, &by_rule, store.now_ms());
    groups.insert(0, thresholds);

    let groups = groups
        .iter()
        .filter_map(|group| group_view(group, &by_rule, params, rule_type))
        .collect();
    put(out, &RulesResponse { groups });
    Ok(())
}

/// Returns the groups of PromQL rules that these consumers evaluate now.
fn promql_groups(
    store: &StoreHandle,
    consumers: &BTreeMap<String, ConsumerRecord>,
) -> Result<Vec<ListedGroup>, Error> {
    let status_pattern = MonitoringTopic::RuleGroupStatus {
        consumer: "+",
        group: "+",
    };
    let mut statuses = latest::<GroupStatus>(store, &status_pattern.to_string(), 0, |_| true)?;
    let group_pattern = MonitoringTopic::RuleGroup {
        consumer: "+",
        group: "+",
    };
    let definitions = latest::<GroupDefinition>(store, &group_pattern.to_string(), 0, |_| true)?;

    let mut groups = Vec::new();
    for (topic, definition) in definitions {
        let Some(MonitoringTopic::RuleGroup { consumer, group }) = MonitoringTopic::parse(&topic)
        else {
            continue;
        };
        let consumer_topic = MonitoringTopic::ConsumerStatus { consumer }.to_string();
        let is_current = consumers
            .get(&consumer_topic)
            .is_some_and(|record| record.rules_version == definition.version);
        if !is_current {
            continue;
        }

        let status_topic = MonitoringTopic::RuleGroupStatus { consumer, group }.to_string();
        let status = statuses
            .remove(&status_topic)
            .filter(|status| status.version == definition.version)
            .unwrap_or_default();
        groups.push(ListedGroup {
            consumer: Some(consumer.to_owned()),
            definition,
            status,
        });
    }
    Ok(groups)
}

/// Returns the group `AKLight`, which has the rules that are not in `promql_groups`.
fn threshold_group(
    consumers: &BTreeMap<String, ConsumerRecord>,
    promql_groups: &[ListedGroup],
    by_rule: &AlertsByRule<'_>,
    now_ms: u64,
) -> ListedGroup {
    let promql_names: Vec<_> = promql_groups
        .iter()
        .flat_map(|group| &group.definition.rules)
        .map(|rule| rule_name(&rule.name))
        .collect();
    let mut names: BTreeSet<&str> = consumers
        .values()
        .flat_map(|consumer| &consumer.rule_names)
        .filter(|name| !promql_names.contains(name))
        .map(String::as_str)
        .collect();
    for key in by_rule.keys() {
        if let RuleKey::Threshold { name } = *key {
            names.insert(name);
        }
    }

    let rules = names.into_iter().map(|name| RuleDefinition {
        name: name.to_owned(),
        alert_id: Some(name.to_owned()),
        expr: format!("ALERTS{{alertname={}}}", json!(name)),
        ..RuleDefinition::default()
    });
    ListedGroup {
        consumer: None,
        definition: GroupDefinition {
            name: "AKLight".to_owned(),
            file: "AKLight".to_owned(),
            interval_ms: 1000,
            rules: rules.collect(),
            ..GroupDefinition::default()
        },
        status: GroupStatus {
            ts: now_ms,
            ..GroupStatus::default()
        },
    }
}

/// Returns a group with the rules that the parameters select, unless there are none.
fn group_view<'a>(
    group: &'a ListedGroup,
    by_rule: &'a AlertsByRule<'a>,
    params: &QueryParams,
    rule_type: Option<RuleType>,
) -> Option<GroupView<'a>> {
    let ListedGroup {
        consumer,
        definition,
        status,
    } = group;
    let is_selected = |name: &str, text: &str| {
        params.get_all(name).next().is_none() || params.get_all(name).any(|wanted| wanted == text)
    };
    if !is_selected("rule_group[]", &definition.name) || !is_selected("file[]", &definition.file) {
        return None;
    }

    let mut rules = Vec::new();
    for (index, rule) in definition.rules.iter().enumerate() {
        let is_of_type = rule_type.is_none_or(|rule_type| rule_type.matches(rule));
        if is_of_type && is_selected("rule_name[]", &rule.name) {
            let alerts = rule.alert_id.as_deref().and_then(|id| {
                let key = match consumer.as_deref() {
                    Some(consumer) => RuleKey::Promql { id, consumer },
                    None => RuleKey::Threshold { name: id },
                };
                by_rule.get(&key)
            });
            rules.push(rule_view(
                rule,
                status,
                index,
                alerts.map_or(&[], Vec::as_slice),
            ));
        }
    }
    if rules.is_empty() {
        return None;
    }

    // Unlike this fold, `sum` returns -0.0 for an empty list.
    let evaluation_seconds = status
        .seconds
        .iter()
        .fold(0.0, |sum, seconds| sum + seconds);
    Some(GroupView {
        evaluation_time: evaluation_seconds,
        file: &definition.file,
        interval: definition.interval_ms as f64 / 1000.0,
        last_evaluation: format_time(status.ts.cast_signed()),
        limit: definition.limit,
        name: &definition.name,
        rules,
    })
}

/// Returns the rule at `index` in the group that has this status.
fn rule_view<'a>(
    rule: &'a RuleDefinition,
    status: &'a GroupStatus,
    index: usize,
    alerts: &[&'a ListedAlert],
) -> RuleView<'a> {
    let last_error = status.errors.get(&index).map(String::as_str);
    let health = if last_error.is_some() {
        RuleHealth::Err
    } else if status.ts == 0 {
        RuleHealth::Unknown
    } else {
        RuleHealth::Ok
    };

    let details = if rule.alert_id.is_some() {
        let state = [AlertState::Firing, AlertState::Pending]
            .into_iter()
            .find(|state| alerts.iter().any(|alert| alert.state == Some(*state)));
        RuleDetails::Alerting {
            alerts: alerts.iter().copied().map(ListedAlert::view).collect(),
            annotations: &rule.annotations,
            duration: rule.for_ms as f64 / 1000.0,
            keep_firing_for: rule.keep_firing_for_ms as f64 / 1000.0,
            state: state.map_or("inactive", AlertState::as_str),
        }
    } else {
        RuleDetails::Recording
    };

    RuleView {
        evaluation_time: status.seconds.get(index).copied().unwrap_or(0.0),
        health,
        labels: &rule.labels,
        last_error,
        last_evaluation: format_time(status.ts.cast_signed()),
        name: &rule.name,
        query: &rule.expr,
        details,
    }
}

fn format_time(ms: i64) -> String {
    Timestamp::from_millisecond(ms)
        .unwrap_or_default()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an object whose only field is a list of equal items.
    fn list(field: &str, item: &str, count: usize) -> Vec<u8> {
        let items = vec![item; count].join(",");
        format!(r#"{{"{field}":[{items}]}}"#).into_bytes()
    }

    #[test]
    fn a_record_that_could_exceed_the_limit_is_not_parsed() {
        let names = list("rule_names", r#""a""#, 1_000_000);
        assert!(names.len() < BYTES_MAX / 4);
        assert!(parse_bounded::<ConsumerRecord>(&names).is_none());

        let rules = list("rules", "{}", 1_000_000);
        assert!(parse_bounded::<GroupDefinition>(&rules).is_none());
    }

    #[test]
    fn a_record_counts_with_its_memory_and_not_with_its_length() {
        let json = list("rules", "{}", 1_000);
        let parsed = parse_bounded::<GroupDefinition>(&json).expect("within the limit");
        assert_eq!(parsed.payload.rules.len(), 1_000);
        assert!(parsed.memory_bytes >= 1_000 * size_of::<RuleDefinition>());
    }

    #[test]
    fn an_ignored_field_counts_only_with_its_length() {
        let json = list("unknown", "{}", 20_000);
        let parsed = parse_bounded::<GroupDefinition>(&json).expect("within the limit");
        assert_eq!(parsed.memory_bytes, json.len());
    }
}
