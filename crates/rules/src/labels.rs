//! Reads rules from containers' labels: `aklight.alert.memory = "> 90 for 2m clear < 80"`.
//!
//! The name of a label selects the aspect of its container that the rule is about: a metric, `state`, `health`,
//! `restarts` or `absent`. The value of the label is an inline rule:
//!
//! ```text
//! aklight.alert.memory              "> 90 for 2m clear < 80 repeat 30m"
//! aklight.alert.cpu.limit_percent   "> 90 for 1m"        (metric.field)
//! aklight.alert.state               "failed"             (or a state: "exited for 1m")
//! aklight.alert.health              "unhealthy for 1m"
//! aklight.alert.restarts            "> 3 in 10m"
//! aklight.alert.absent              "30s"
//! aklight.alert.log                 "(?i)panic"          (a regular expression for its lines)
//! aklight.alert.severity            "critical"           (of all alerts of this container)
//! aklight.alert.notify              "phone,email"        (of all alerts of this container)
//! ```
//!
//! General rules are the rules that are not defined in labels. For its container, a label's rule replaces all general
//! rules on the same aspect. A label with the text `off` disables the general rules on its aspect. A label's rule is
//! named after the label, with `label-` in place of `aklight.alert.` and with dots changed to hyphens. The labels
//! `severity` and `notify` also apply to the general rules that stay in effect, because a container may be important
//! and have no limits of its own. The rule of the label `log` replaces no general rule, because it is about other
//! lines.
//!
//! This module does no I/O: it turns labels into rules, aspects and errors. An invalid label is reported with a
//! suggested correction, and the general rules stay in effect.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::metrics::Metric;
use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::log::ContainerSource;

use crate::condition::{Condition, Predicate, ValueCondition, WindowFunction};
use crate::container::{Container, TopicSubject};
use crate::error::suggest;
use crate::inline_rule::InlineRule;
use crate::log_rule::LogCondition;
use crate::sample::VALUE;
use crate::threshold::{Comparison, Threshold};
use crate::values::{by_name, parse_channel_name};
use crate::{Rule, Severity};

/// The prefix of the labels that define rules.
pub const PREFIX: &str = "aklight.alert.";

/// How long a container must be free of the problem before the alert of a `state` or `health` label
/// ends. With this delay, a container that fails repeatedly causes a single alert. The built-in rules
/// use the same delay.
pub(crate) const FLAPPING_CLEAR_MS: u64 = 720_000;

/// The time window in which restarts are counted if a `restarts` label specifies no window. The built-in
/// rules use the same window.
const RESTARTS_WINDOW_MS: u64 = 600_000;

/// A container label `aklight.alert.NAME` defines a rule. NAME is the name of a metric, or one of the following words.
const STATE: &str = "state";
const HEALTH: &str = "health";
const RESTARTS: &str = "restarts";
const ABSENT: &str = "absent";
pub(crate) const LOG: &str = "log";

/// The name of the rule of the label `absent`. For it, only the samples of a running container count.
pub const ABSENT_RULE: &str = "label-absent";

/// The name of the rule of the label `log`.
pub const LOG_RULE: &str = "label-log";

/// The name of the rule of the label `state`.
pub(crate) const STATE_RULE: &str = "label-state";

/// The valid words of a `state` label: `failed`, or a state of the container engine.
const STATES: [&str; 7] = [
    "failed",
    "created",
    "running",
    "paused",
    "restarting",
    "exited",
    "dead",
];

/// The health states that a container's `health` label may name.
const HEALTH_STATES: [&str; 4] = ["healthy", "unhealthy", "starting", "none"];

/// The rules and settings that a container's labels define.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LabelRules {
    pub rules: Vec<Rule>,
    /// The metrics and other properties, such as `memory` or `health`, that have a label with a rule or with `off`. For
    /// this container, all other rules on these properties are ignored, such as those in the rules file.
    pub overridden: BTreeSet<String>,
    /// The severity of all alerts of this container, which overrides that of the rules.
    pub severity: Option<Severity>,
    /// The channels for all alerts of this container, which override those of the rules.
    pub notify: Option<Vec<String>>,
    /// An error message for each invalid label.
    pub errors: Vec<String>,
}

impl LabelRules {
    /// Whether the container's labels override the severity or the channels of other rules, such as those in the rules
    /// file.
    pub fn changes_rules(&self) -> bool {
        self.severity.is_some() || self.notify.is_some()
    }

    /// Returns a copy of `rule` in which the labels override the severity and the channels.
    #[must_use]
    pub fn applied_to(&self, rule: &Rule) -> Rule {
        Rule {
            severity: self.severity.unwrap_or(rule.severity),
            notify: self.notify.clone().or_else(|| rule.notify.clone()),
            ..rule.clone()
        }
    }
}

/// Returns the aspect of a container that a rule evaluates, such as `memory` or `health`. Aspects have the same names
/// as in labels. Returns `None` if the topic does not belong to a container.
pub fn aspect<'a>(rule: &'a Rule, topic: &'a Topic) -> Option<&'a str> {
    let Some(TopicSubject::Sample(_, metric)) = TopicSubject::from_topic(topic) else {
        return None;
    };
    match &rule.condition {
        Condition::Absent { .. } => Some(ABSENT),
        Condition::Value(condition) if metric == STATE && condition.field == HEALTH => Some(HEALTH),
        Condition::Value(_) => Some(metric),
        Condition::Query(_) | Condition::Log(_) => None,
    }
}

/// Returns the name of a rule as notifications show it. The rule of a label has no name that a user chose, so it is
/// described. `ruleTitle` in `web/components/alert_list.js` does the same.
#[must_use]
pub fn rule_title(rule: &str) -> String {
    let Some(label) = rule.strip_prefix("label-") else {
        return rule.to_owned();
    };
    match label.split('-').next().unwrap_or_default() {
        HEALTH => "Container unhealthy".to_owned(),
        ABSENT => "Container without data".to_owned(),
        "cpu" => "Container CPU".to_owned(),
        aspect => format!("Container {aspect}"),
    }
}

/// Reads a container's labels. Labels that define no rules are ignored.
pub fn parse(container: &Container, labels: &BTreeMap<String, String>) -> LabelRules {
    let mut parsed = LabelRules::default();
    let mut errors = Vec::new();
    let mut add_error = |label: &str, error: String| {
        errors.push(format!(
            "container {container}, label {PREFIX}{label}: {error}"
        ));
    };
    let label_value = |name: &str| labels.get(&format!("{PREFIX}{name}")).map(String::as_str);

    if let Some(text) = label_value("severity") {
        match by_name(&Severity::BY_NAME, "severity", text.trim()) {
            Ok(severity) => parsed.severity = Some(severity),
            Err(error) => add_error("severity", error),
        }
    }
    if let Some(text) = label_value("notify") {
        match parse_channels(text) {
            Ok(channels) => parsed.notify = Some(channels),
            Err(error) => add_error("notify", error),
        }
    }

    for (label, text) in labels {
        let Some(label) = label.strip_prefix(PREFIX) else {
            continue;
        };
        if matches!(label, "severity" | "notify") {
            continue;
        }

        let aspect = label.split('.').next().unwrap_or_default();
        match parse_rule(container, label, text) {
            Ok(rule) => {
                if aspect != LOG || rule.is_none() {
                    parsed.overridden.insert(aspect.to_owned());
                }
                if let Some(rule) = rule {
                    let rule = parsed.applied_to(&rule);
                    parsed.rules.push(rule);
                }
            }
            Err(error) => add_error(label, error),
        }
    }
    LabelRules { errors, ..parsed }
}

/// Returns the fields that the samples of `aspect` have besides `value`. `aspect` names a metric or another property of
/// a container, such as `health`. Returns `None` if the name is unknown.
fn fields_of(aspect: &str) -> Option<&'static [&'static str]> {
    if [STATE, HEALTH, RESTARTS, ABSENT, LOG].contains(&aspect) {
        return Some(&[]);
    }
    let metric = Metric::CONTAINER_METRICS
        .into_iter()
        .find(|metric| metric.name() == aspect)?;
    Some(metric.descriptor().fields)
}

fn parse_channels(text: &str) -> Result<Vec<String>, String> {
    text.split(',').map(parse_channel_name).collect()
}

/// Returns the rule that a label defines, or `None` if the label only disables other rules.
fn parse_rule(container: &Container, label: &str, text: &str) -> Result<Option<Rule>, String> {
    let (aspect, field) = label.split_once('.').unwrap_or((label, VALUE));
    let Some(fields) = fields_of(aspect) else {
        let mut valid = Metric::CONTAINER_METRICS.map(Metric::name).to_vec();
        valid.retain(|name| ![STATE, RESTARTS].contains(name));
        let valid = valid.join(", ");
        return Err(format!(
            "there is no '{aspect}': write one of {valid}, state, health, restarts, absent, log, severity, notify"
        ));
    };
    if field != VALUE && !fields.contains(&field) {
        let hint = match fields {
            [] => format!("write {PREFIX}{aspect}"),
            fields => suggest(field, fields),
        };
        return Err(format!("{aspect} has no field '{field}': {hint}"));
    }

    // These are the spellings of false in YAML 1.1. Some versions of Compose replace one with another.
    if ["off", "false", "no", "n"]
        .iter()
        .any(|word| text.trim().eq_ignore_ascii_case(word))
    {
        return Ok(None);
    }

    let with_label_text = |error: String| format!("'{text}': {error}");
    if aspect == LOG {
        let source = ContainerSource {
            host: &container.producer,
            container: &container.name,
        };
        let pattern = source.pattern().map_err(|error| error.to_string())?;
        let condition = Condition::Log(LogCondition::new(text).map_err(with_label_text)?);
        return Ok(Some(Rule::new(LOG_RULE.to_owned(), pattern, condition)));
    }

    let (condition, repeat_ms) = match aspect {
        ABSENT => {
            // A rule can detect missing samples only in a topic that has had samples before. So this rule watches the
            // container's `state` topic, which gets samples even if the container is not running.
            let inline = InlineRule::parse(&format!("for {text}")).map_err(with_label_text)?;
            let condition = inline
                .to_absence_condition("\"30s\"")
                .map_err(with_label_text)?;
            (condition, inline.repeat_ms)
        }
        STATE | HEALTH => {
            let inline = InlineRule::parse(text).map_err(with_label_text)?;
            let condition = state_condition(aspect, &inline).map_err(with_label_text)?;
            (condition, inline.repeat_ms)
        }
        _ => {
            let inline = InlineRule::parse(text).map_err(with_label_text)?;
            let condition = inline.to_value_condition(field).map_err(with_label_text)?;
            if aspect != RESTARTS && condition.window.is_some() {
                return Err(with_label_text(
                    "'in' applies only to restarts: leave it out".to_owned(),
                ));
            }

            let default_window = WindowFunction::Increase(RESTARTS_WINDOW_MS);
            let window = (aspect == RESTARTS).then(|| condition.window.unwrap_or(default_window));
            let condition = ValueCondition {
                window,
                ..condition
            };
            (Condition::Value(condition), inline.repeat_ms)
        }
    };

    let metric = if matches!(aspect, HEALTH | ABSENT) {
        STATE
    } else {
        aspect
    };
    let topic = container.topic_of(metric);
    let pattern = Pattern::new(&topic).map_err(|error| format!("{topic}: {error}"))?;
    let severity = match aspect {
        "memory" | STATE => Severity::Critical,
        _ => Severity::Warning,
    };
    let name = format!("label-{}", label.replace('.', "-"));
    Ok(Some(Rule {
        repeat_ms,
        severity,
        ..Rule::new(name, pattern, condition)
    }))
}

/// Returns the condition that a `state` or `health` label defines. `inline` is the parsed text of the label, such as
/// `unhealthy for 1m`. In this example, the alert fires when the container has been `unhealthy` for one minute.
fn state_condition(aspect: &str, inline: &InlineRule) -> Result<Condition, String> {
    let example = if aspect == STATE {
        "\"failed\""
    } else {
        "\"unhealthy for 1m\""
    };
    let Some(word) = &inline.word else {
        return Err(format!("write a word, as in {example}"));
    };

    let valid: &[&str] = if aspect == STATE {
        &STATES
    } else {
        &HEALTH_STATES
    };
    if !valid.contains(&word.as_str()) {
        let hint = match (aspect, word.as_str()) {
            // Users often write "stopped", but the container engine calls that state "exited".
            (STATE, "stopped") => "did you mean 'exited'?".to_owned(),
            _ => suggest(word, valid),
        };
        return Err(format!("there is no {aspect} '{word}': {hint}"));
    }
    if inline.clear.is_some() || inline.window_ms.is_some() {
        return Err(format!(
            "'clear' and 'in' apply only to numbers: write {example}"
        ));
    }

    let number = |comparison, limit| Predicate::Number(Threshold { comparison, limit });
    let (field, fire) = match (aspect, word.as_str()) {
        (STATE, "failed") => ("failed", number(Comparison::Equal, 1.0)),
        _ => (
            aspect,
            Predicate::Text {
                is_equal: true,
                word: word.clone(),
            },
        ),
    };
    let clear = fire.negate();
    Ok(Condition::Value(ValueCondition {
        field: field.to_owned(),
        fire,
        clear,
        for_ms: inline.for_ms,
        clear_for_ms: FLAPPING_CLEAR_MS,
        window: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_one(label: &str, text: &str) -> LabelRules {
        let container = Container::new("p", "web");
        parse(
            &container,
            &BTreeMap::from([(format!("{PREFIX}{label}"), text.to_owned())]),
        )
    }

    fn render(label: &str, text: &str) -> String {
        let parsed = parse_one(label, text);
        assert_eq!(parsed.errors, [""; 0], "{label}: {text}");
        let Rule {
            name,
            pattern,
            condition,
            repeat_ms,
            ..
        } = &parsed.rules[0];
        let condition = match condition {
            Condition::Absent { after_ms } => format!("absent {after_ms}"),
            Condition::Log(log) => format!("lines {}", log.regex),
            Condition::Value(m) | Condition::Query(m) => format!(
                "{} {} for {} clear {} hold {} in {:?}",
                m.field, m.fire, m.for_ms, m.clear, m.clear_for_ms, m.window
            ),
        };
        format!("{name} | {pattern} | {condition} | {repeat_ms:?}")
    }

    #[test]
    fn every_form_of_a_label_is_a_rule() {
        let cases = [
            (
                "memory",
                "> 90 for 2m clear < 80",
                "label-memory | metrics/docker/p/web/memory | value > 90 for 120000 clear < 80 hold 0 in None | None",
            ),
            (
                "cpu.limit_percent",
                ">90 repeat 30m",
                "label-cpu-limit_percent | metrics/docker/p/web/cpu | limit_percent > 90 for 0 clear <= 90 hold 0 in None | Some(1800000)",
            ),
            (
                "state",
                "failed",
                "label-state | metrics/docker/p/web/state | failed == 1 for 0 clear != 1 hold 720000 in None | None",
            ),
            (
                "state",
                "exited for 1m",
                "label-state | metrics/docker/p/web/state | state == exited for 60000 clear != exited hold 720000 in None | None",
            ),
            (
                "health",
                "unhealthy for 1m",
                "label-health | metrics/docker/p/web/state | health == unhealthy for 60000 clear != unhealthy hold 720000 in None | None",
            ),
            (
                "restarts",
                "> 3 in 5m",
                "label-restarts | metrics/docker/p/web/restarts | value > 3 for 0 clear <= 3 hold 0 in Some(Increase(300000)) | None",
            ),
            (
                "restarts",
                "> 3",
                "label-restarts | metrics/docker/p/web/restarts | value > 3 for 0 clear <= 3 hold 0 in Some(Increase(600000)) | None",
            ),
            (
                "absent",
                "30s",
                "label-absent | metrics/docker/p/web/state | absent 30000 | None",
            ),
        ];
        for (label, text, expect) in cases {
            assert_eq!(render(label, text), expect);
        }
    }

    #[test]
    fn an_invalid_label_gets_a_suggestion() {
        let cases = [
            (
                "memory",
                "90",
                "'90': begin with a comparison, as in \"> 90 for 2m clear < 80\"",
            ),
            (
                "memory",
                "> 90 fro 2m",
                "'> 90 fro 2m': unknown word 'fro': did you mean 'for'?",
            ),
            (
                "memory",
                "> 90 clear < 95",
                "'> 90 clear < 95': at 92.5 the alert would fire (\"> 90\") and clear (\"< 95\") at once: clear on the other side, as in \"<= 90\"",
            ),
            (
                "memory",
                "> 90 for",
                "'> 90 for': 'for' needs a value: write for 2m",
            ),
            (
                "cpu",
                "> 90 in 5m",
                "'> 90 in 5m': 'in' applies only to restarts: leave it out",
            ),
            (
                "memroy",
                "> 90",
                "there is no 'memroy': write one of cpu, memory, disk, network, pids, throttling, pressure, swap, state, health, restarts, absent, log, severity, notify",
            ),
            (
                "severity",
                "critcal",
                "unknown severity 'critcal': did you mean 'critical'?",
            ),
            (
                "notify",
                "phone,",
                "write the name of a channel, or console, webhook, email or whatsapp",
            ),
            (
                "health",
                "unhealty",
                "'unhealty': there is no health 'unhealty': did you mean 'unhealthy'?",
            ),
            (
                "state",
                "stopped",
                "'stopped': there is no state 'stopped': did you mean 'exited'?",
            ),
            (
                "state",
                "failed clear < 1",
                "'failed clear < 1': 'clear' and 'in' apply only to numbers: write \"failed\"",
            ),
            (
                "health",
                "unhealthy in 5m",
                "'unhealthy in 5m': 'clear' and 'in' apply only to numbers: write \"unhealthy for 1m\"",
            ),
            (
                "absent",
                "30s for 1m",
                "'30s for 1m': 'for' appears twice: write it once",
            ),
            (
                "cpu.limit_percnt",
                "> 90",
                "cpu has no field 'limit_percnt': did you mean 'limit_percent'?",
            ),
            ("pids.", "off", "pids has no field '': write one of limit"),
            (
                "state.word",
                "failed",
                "state has no field 'word': write aklight.alert.state",
            ),
            (
                "health",
                "> 1",
                "'> 1': write a word, as in \"unhealthy for 1m\"",
            ),
            (
                "absent",
                "soon",
                "'soon': 'soon' is not a duration: write a number and a unit, as in \"10s\", \"5m\" or \"1h 30m\"",
            ),
        ];
        for (label, text, expect) in cases {
            let parsed = parse_one(label, text);
            assert_eq!(
                parsed.errors,
                [format!(
                    "container p/web, label aklight.alert.{label}: {expect}"
                )]
            );
            assert!(
                parsed.rules.is_empty() && parsed.overridden.is_empty(),
                "{label}: {text}"
            );
        }
    }

    #[test]
    fn off_disables_general_rules_and_severity_and_notify_apply_to_all() {
        let parsed = parse_one("health", "off");
        assert_eq!(
            (parsed.rules.len(), parsed.overridden.contains("health")),
            (0, true)
        );

        for text in [" OFF", "False", "false", "no", "N"] {
            let parsed = parse_one("pids", text);
            assert!(
                parsed.overridden.contains("pids") && parsed.rules.is_empty(),
                "{text}"
            );
        }

        let container = Container::new("p", "web");
        let labels = [
            ("memory", "> 90"),
            ("severity", "info"),
            ("notify", "webhook, email"),
        ];
        let labels = labels
            .map(|(label, text)| (format!("{PREFIX}{label}"), text.to_owned()))
            .into();
        let parsed = super::parse(&container, &labels);
        assert_eq!(parsed.rules[0].severity, Severity::Info);
        assert_eq!(
            parsed.rules[0].notify,
            Some(vec!["webhook".to_owned(), "email".to_owned()])
        );
    }
}
