//! PromQL rules: their groups, and how the result of a query becomes alerts or recorded samples.
//!
//! Each series in the result of an alerting rule is an alert instance. Its topic is
//! `promql/{rule id}/{job}/{instance}/{hash of the labels}`, so silences, acknowledgements and the records under
//! `alerts/` work as for threshold rules. Several rules may have one name, as in Prometheus; the id tells them apart.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aklight_client::QuerySample;
use aklight_common::budget::{Budget, BudgetError};
use aklight_common::labels::{DUPLICATE_SERIES_PHRASE, Labels, NAME};
use aklight_common::sample::{Value, format_float};
use aklight_common::{Pattern, Topic, series};
use aklight_promql::Query;
use aklight_protocol::rule_groups::{
    ALERT_TOPIC_PREFIX, GroupDefinition, RuleDefinition, rule_name,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::template::{QueryFunction, Template, TemplateExpander, number_of};
use crate::{Comparison, Condition, Predicate, Rule, RuleSet, Severity, Threshold, ValueCondition};

/// The maximum number of alerts of one rule, whatever the `limit` of its group. Each is in the state file.
pub(crate) const ALERTS_MAX: usize = 10_000;

/// The memory for parsing the expression of a rule, and for the alerts of one evaluation, in bytes.
pub const RULE_BYTES_MAX: usize = 128 << 20;

/// The shortest time between two evaluations of a group, in milliseconds.
pub(super) const INTERVAL_MS_MIN: u64 = 1_000;

/// Rules that are evaluated in order, for the same time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RuleGroup {
    /// The name, which is unique in its file.
    pub name: String,
    /// The file that defines the group.
    pub file: String,
    /// The time between two evaluations, in milliseconds.
    pub interval_ms: u64,
    /// How far the evaluations are behind the clock, in milliseconds, so that they include slow senders.
    pub query_offset_ms: u64,
    /// The maximum number of alerts or series of one rule; 0 for no limit.
    pub limit: usize,
    /// The rules.
    pub rules: Vec<QueryRule>,
}

/// An alerting or recording rule.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueryRule {
    /// The rule as the file defines it. Its id is assigned when its group is added to a `RuleSet`.
    pub definition: RuleDefinition,
    /// The names of the metrics that the expression selects.
    pub metric_names: BTreeSet<String>,
    /// Whether the expression calls `absent` or `absent_over_time`.
    pub calls_absent: bool,
    labels: Vec<(String, Template)>,
    annotations: Vec<(String, Template)>,
}

/// The labels and annotations of an alert of a PromQL rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertDetails {
    /// The labels of the series and of the rule, and `alertname`.
    pub labels: Labels,
    /// The expanded annotations.
    pub annotations: Labels,
    /// `NaN`, `+Inf` or `-Inf` if that is the value. The alert's number is then 0, because JSON has no such numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub non_finite_value: Option<String>,
}

/// The result of one evaluation of an alerting rule.
#[derive(Debug, Clone, PartialEq)]
pub struct RuleEvaluation {
    /// The id of the rule.
    pub rule_id: String,
    /// The time for which the query was evaluated, in Unix milliseconds of the broker's clock.
    pub at_ms: u64,
    /// The time until the next evaluation, in milliseconds.
    pub interval_ms: u64,
    /// The value and the details of each alert whose condition holds.
    pub active: BTreeMap<Topic, (f64, Arc<AlertDetails>)>,
}

impl AlertDetails {
    /// Returns the severity for the label `severity`. Rule files have no fixed set of values.
    pub fn severity(&self) -> Severity {
        severity_of(self.labels.get("severity"))
    }

    /// Returns the labels that tell this alert from the others of its rule, as in `{instance="a"}`.
    pub fn identity(&self) -> String {
        self.labels
            .filter(|name| name != "alertname" && name != "severity")
            .to_string()
    }
}

fn severity_of(label: &str) -> Severity {
    match &*label.to_ascii_lowercase() {
        "critical" | "page" | "error" | "emergency" | "fatal" | "high" => Severity::Critical,
        "info" | "notice" | "low" => Severity::Info,
        "none" => Severity::None,
        _ => Severity::Warning,
    }
}

/// Returns the topic of the alert with these labels.
fn alert_topic(rule_id: &str, labels: &Labels) -> String {
    let series_topic = series::series_topic(labels);
    let [job, instance, _, hash] = series::parts(&series_topic).unwrap_or_default();
    format!("{ALERT_TOPIC_PREFIX}{rule_id}/{job}/{instance}/{hash}")
}

/// What a PromQL rule does with the result of its query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryRuleKind {
    Alerting,
    Recording,
}

impl QueryRule {
    /// Creates a rule without labels.
    pub(super) fn new(name: &str, kind: QueryRuleKind, expr: &str) -> Result<Self, String> {
        let query = Query::parse(expr, &Budget::from_bytes(RULE_BYTES_MAX))
            .map_err(|error| error.to_string())?;
        if !query.has_values_over_time() {
            return Err("the expression must return an instant vector or a number".to_owned());
        }

        let definition = RuleDefinition {
            name: name.to_owned(),
            alert_id: (kind == QueryRuleKind::Alerting).then(String::new),
            expr: expr.trim().to_owned(),
            ..RuleDefinition::default()
        };
        Ok(Self {
            definition,
            metric_names: query.metric_names(),
            calls_absent: query.calls_absent(),
            ..Self::default()
        })
    }

    /// Sets a label. Its value is a template only in an alerting rule.
    pub(super) fn set_label(&mut self, name: &str, text: &str) -> Result<(), String> {
        if name.is_empty() || name == NAME || name.len() + text.len() > series::LABELS_BYTES_MAX {
            return Err(format!(
                "a label needs a name other than {NAME}, and must have at most {} bytes",
                series::LABELS_BYTES_MAX
            ));
        }

        let is_alerting = self.definition.alert_id.is_some();
        let template = Template::parse(if is_alerting { text } else { "" })?;
        self.labels.retain(|(other, _)| other != name);
        self.labels.push((name.to_owned(), template));
        self.definition.labels = self.definition.labels.with(name, text);
        Ok(())
    }

    pub(super) fn set_annotation(&mut self, name: &str, text: &str) -> Result<(), String> {
        const BYTES_MAX: usize = 64 << 10;
        if name.is_empty() || name.len() + text.len() > BYTES_MAX {
            return Err(format!(
                "an annotation needs a name, and must have at most {BYTES_MAX} bytes"
            ));
        }
        let template = Template::parse(text)?;
        self.definition.annotations = self.definition.annotations.with(name, template.source());
        self.annotations.push((name.to_owned(), template));
        Ok(())
    }

    /// Returns the alerts for the result of an alerting rule's query at one time.
    ///
    /// # Errors
    /// When there are too many, two have the same labels, or the templates exceed the budget. The evaluation then
    /// counts as failed.
    pub fn evaluate(
        &self,
        group: &RuleGroup,
        at_ms: u64,
        result: &[QuerySample],
        budget: &Budget,
        query: &QueryFunction,
    ) -> Result<RuleEvaluation, String> {
        let limit = if group.limit > 0 {
            group.limit.min(ALERTS_MAX)
        } else {
            ALERTS_MAX
        };
        check_limit(result.len(), limit)?;

        let rule_id = self.definition.alert_id.clone().unwrap_or_default();
        let mut active = BTreeMap::new();
        let label_templates = LazyCell::new(|| expanders(&self.labels, budget, query, at_ms));
        let annotation_templates =
            LazyCell::new(|| expanders(&self.annotations, budget, query, at_ms));
        for sample in result {
            let value = number_of(sample);
            let expand = |mut labels: Labels, templates: &[(&str, TemplateExpander<'_>)]| {
                for (name, template) in templates {
                    labels = labels.with(name, &template.expand(&sample.labels, value)?);
                }
                budget.charge(labels.encoded().len())?;
                Ok::<_, BudgetError>(labels)
            };
            let labels =
                expand(sample.labels.with(NAME, ""), &label_templates).map_err(template_error)?;
            let labels = labels.with("alertname", &self.definition.name);
            let annotations =
                expand(Labels::default(), &annotation_templates).map_err(template_error)?;

            let topic =
                Topic::new(&alert_topic(&rule_id, &labels)).map_err(|error| error.to_string())?;
            let non_finite_value = (!value.is_finite()).then(|| format_float(value));
            let value = if value.is_finite() { value } else { 0.0 };
            let details = Arc::new(AlertDetails {
                labels,
                annotations,
                non_finite_value,
            });
            if let Some((_, duplicate)) = active.insert(topic, (value, details)) {
                return Err(duplicate_error(&duplicate.labels));
            }
        }

        Ok(RuleEvaluation {
            rule_id,
            at_ms,
            interval_ms: group.interval_ms,
            active,
        })
    }

    /// Returns the samples that a recording rule stores for the result of its query, by the name of their field.
    ///
    /// # Errors
    /// When there are too many, two have the same labels, or a broker would not store one.
    pub fn record(
        &self,
        group: &RuleGroup,
        result: Vec<QuerySample>,
    ) -> Result<BTreeMap<String, Value>, String> {
        if group.limit > 0 {
            check_limit(result.len(), group.limit)?;
        }

        let mut samples = BTreeMap::new();
        for QuerySample { labels, value, .. } in result {
            let mut labels = labels.with(NAME, &self.definition.name);
            for (name, _) in &self.labels {
                labels = labels.with(name, self.definition.labels.get(name));
            }
            series::normalize(&mut labels.iter().collect()).map_err(|error| error.to_string())?;
            if samples
                .insert(series::recorded_field(&labels), value)
                .is_some()
            {
                return Err(duplicate_error(&labels));
            }
        }
        Ok(samples)
    }

    /// Returns the keys of the stored rule that is closest to this alerting rule, for the editor. It lacks the other
    /// annotations than the summary.
    pub fn to_fields(&self, group: &RuleGroup) -> serde_json::Value {
        let RuleDefinition {
            expr,
            labels,
            annotations,
            ..
        } = &self.definition;
        let duration = |ms: u64| (ms > 0).then(|| format!("{}s", ms.div_ceil(1000)));
        let other_labels: Vec<_> = labels
            .iter()
            .filter(|(name, _)| *name != "severity")
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let texts = ["summary", "description", "message"].map(|name| annotations.get(name));

        let mut fields = json!({
            "expr": expr,
            "for": duration(self.definition.for_ms),
            "clear_for": duration(self.definition.keep_firing_for_ms),
            "interval": duration(group.interval_ms),
            "severity": severity_of(labels.get("severity")),
            "labels": (!other_labels.is_empty()).then_some(other_labels),
            "summary": texts.into_iter().find(|text| !text.is_empty()),
        });
        if let Some(fields) = fields.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        fields
    }

    /// Whether the state machines of `rule` get the results of this rule.
    pub fn is_evaluated_for(&self, rule: &Rule) -> bool {
        rule.is_query()
            && rule.pattern.as_str().split('/').nth(1) == self.definition.alert_id.as_deref()
    }

    /// Returns the rule whose state machines get the results of an alerting rule.
    #[must_use]
    pub fn alerting_rule(&self) -> Option<Rule> {
        let RuleDefinition {
            name,
            alert_id,
            for_ms,
            keep_firing_for_ms,
            labels,
            ..
        } = &self.definition;
        let fire = Predicate::Number(Threshold {
            comparison: Comparison::Equal,
            limit: 1.0,
        });
        let clear = fire.negate();
        let pattern =
            Pattern::new(&format!("{ALERT_TOPIC_PREFIX}{}/#", alert_id.as_ref()?)).ok()?;
        let condition = Condition::Query(ValueCondition {
            field: String::new(),
            fire,
            clear,
            for_ms: *for_ms,
            clear_for_ms: *keep_firing_for_ms,
            window: None,
        });
        Some(Rule {
            severity: severity_of(labels.get("severity")),
            ..Rule::new(rule_name(name), pattern, condition)
        })
    }
}

fn expanders<'a>(
    templates: &'a [(String, Template)],
    budget: &Budget,
    query: &QueryFunction,
    at_ms: u64,
) -> Vec<(&'a str, TemplateExpander<'a>)> {
    templates
        .iter()
        .map(|(name, template)| (name.as_str(), template.expander(budget, query, at_ms)))
        .collect()
}

fn template_error(error: BudgetError) -> String {
    format!(
        "a template was stopped, because {error}: simplify the summary, the labels or the annotations"
    )
}

/// Removes series from the result of an alerting rule until it has as many as a rule may have. They are taken from the
/// sources that have most, so that one source cannot keep the others from alerting.
///
/// # Errors
/// If any were removed. The rest can still be evaluated.
pub fn limit_alerts(result: &mut Vec<QuerySample>) -> Result<(), String> {
    let Err(error) = check_limit(result.len(), ALERTS_MAX) else {
        return Ok(());
    };

    // A key is limited to a host or to a job. So the instances take turns within a job, and the jobs among each other.
    let mut ranked: Vec<_> = result.drain(..).map(|sample| (0, sample)).collect();
    for label in ["instance", "job"] {
        let mut counts = BTreeMap::<String, usize>::new();
        for (rank, sample) in &mut ranked {
            let count = counts
                .entry(sample.labels.get(label).to_owned())
                .or_default();
            *count += 1;
            *rank = (*count).max(*rank);
        }
        ranked.sort_by_key(|(rank, _)| *rank);
    }

    result.extend(
        ranked
            .into_iter()
            .take(ALERTS_MAX)
            .map(|(_, sample)| sample),
    );
    Err(format!(
        "{error}: the sources with the most series get only some of their alerts"
    ))
}

fn check_limit(count: usize, limit: usize) -> Result<(), String> {
    if count > limit {
        Err(format!(
            "the result has {count} series, and the limit is {limit}"
        ))
    } else {
        Ok(())
    }
}

fn duplicate_error(labels: &Labels) -> String {
    format!(
        "two series of the result{DUPLICATE_SERIES_PHRASE}{labels} after those of the rule are applied"
    )
}

impl RuleGroup {
    /// Returns the description of the group for the HTTP API.
    pub fn definition(&self, version: u32) -> GroupDefinition {
        GroupDefinition {
            version,
            name: self.name.clone(),
            file: self.file.clone(),
            interval_ms: self.interval_ms,
            limit: self.limit,
            rules: self
                .rules
                .iter()
                .map(|rule| rule.definition.clone())
                .collect(),
        }
    }
}

impl RuleSet {
    /// Adds a group, and a [`Rule`] for each of its alerting rules.
    ///
    /// The id of a rule depends on its name, its labels, and the number of earlier rules that have both in common with
    /// it. So its alerts keep their state when its expression is edited, or when other rules are added.
    pub(super) fn add_group(&mut self, mut group: RuleGroup) {
        for rule in group
            .rules
            .iter_mut()
            .filter(|rule| rule.definition.alert_id.is_some())
        {
            for ordinal in 0_u32.. {
                let identity = rule
                    .definition
                    .labels
                    .with(NAME, &format!("{ordinal} {}", rule.definition.name));
                rule.definition.alert_id = series::parts(&series::series_topic(&identity))
                    .map(|[.., hash]| hash.to_owned());

                let Some(new) = rule.alerting_rule() else {
                    break;
                };
                if self.list.iter().all(|other| other.pattern != new.pattern) {
                    self.list.push(new);
                    break;
                }
            }
        }
        self.groups.push(group);
    }
}

/// Where a rule is in a list of groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RulePosition {
    /// The index of the rule's group.
    pub group: usize,
    /// The index of the rule in its group.
    pub rule: usize,
}

/// Returns the recording rules whose results `rule` reads, directly or through other recording rules.
pub fn recording_dependencies(groups: &[RuleGroup], rule: &QueryRule) -> BTreeSet<RulePosition> {
    let mut dependencies = BTreeSet::new();
    let mut unvisited = vec![rule];
    while let Some(reader) = unvisited.pop() {
        for (group_index, group) in groups.iter().enumerate() {
            for (index, other) in group.rules.iter().enumerate() {
                let is_read = other.definition.alert_id.is_none()
                    && reader.metric_names.contains(&other.definition.name);
                let position = RulePosition {
                    group: group_index,
                    rule: index,
                };
                if is_read && dependencies.insert(position) {
                    unvisited.push(other);
                }
            }
        }
    }
    dependencies
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_with_too_many_series_displaces_no_alert_of_another() {
        let sample = |job: &str, instance: &str| QuerySample {
            labels: Labels::new([("job", job), ("instance", instance)]),
            ms: 0,
            value: 1.0.into(),
        };
        let floods: [&dyn Fn(String) -> QuerySample; 3] = [
            &|_| sample("node", "web1"),
            &|job| sample(&job, "web1"),
            &|instance| sample("shop", &instance),
        ];
        for flood in floods {
            let mut result: Vec<_> = (0..2 * ALERTS_MAX)
                .map(|index| flood(index.to_string()))
                .collect();
            result.extend((0..20).map(|_| sample("node", "db1")));
            assert!(limit_alerts(&mut result).is_err());
            assert_eq!(result.len(), ALERTS_MAX);
            assert_eq!(
                result
                    .iter()
                    .filter(|sample| sample.labels.get("instance") == "db1")
                    .count(),
                20
            );
        }
    }
}
