//! Collects details about containers that are added to an alert: how the container exited, and its CPU and memory use
//! in the last minute.
//!
//! Every sample and event is recorded, and the details are read when users are notified of an alert. In a partition,
//! the event of a container comes before the `state` sample of the same time, so the event is known when the rule
//! fires. The details are kept in memory only: after a restart, an alert contains only the details that arrived since.
//! If no event is known, the `state` sample itself says how the container exited.
//!
//! Limits: `CONTAINERS_MAX` containers, with a minute of samples each.

use std::collections::{HashMap, VecDeque};

use aklight_common::Topic;
use aklight_common::metrics::Metric;
use aklight_common::text::shorten;
use aklight_protocol::api::QuotedLine;
use aklight_protocol::monitoring::{
    ContainerEventKind, ContainerEventRecord, ContainerStateSample, UNHEALTHY,
};

use crate::alert::Alert;
use crate::evaluator::CONTAINERS_MAX;
use crate::fields::FAILED;
use crate::log_rule::LogEvaluation;
use crate::sample::Sample;
use crate::{ChangeKind, Container, Rule, TopicSubject};

/// The metrics of a container that the details are taken from.
pub const METRICS: [Metric; 3] = [Metric::Cpu, Metric::Memory, Metric::State];

/// The maximum number of samples that are kept of a container's CPU or memory use: a minute, at one sample a second.
const SAMPLES_MAX: usize = 60;

/// The maximum number of lines and of characters of a container's output that are included in a notification. The web
/// UI shows the whole output.
const OUTPUT_LINES_MAX: usize = 3;
const OUTPUT_CHARS_MAX: usize = 240;

/// The percentage that a container's CPU or memory use must reach before an alert mentions it. Lower values do not
/// help to explain the alert.
const USAGE_PERCENT_MIN: f64 = 10.0;

/// The maximum age of an event that is added to an alert. Older events have nothing to do with the alert.
const EVENT_AGE_MS_MAX: u64 = 600_000;

/// The maximum length of a sample's error, in characters. The longest error of a scrape has about 220.
const ERROR_CHARS_MAX: usize = 300;

/// The details that are known about containers, and the errors that other sources report.
#[derive(Debug, Default)]
pub struct AlertContext {
    containers: HashMap<Container, ContainerHistory>,
    /// The field `error` of each topic's newest sample, such as the reason why a scrape has failed.
    errors: HashMap<Topic, String>,
    /// The newest matching line of each source, by the name of the log rule.
    lines: HashMap<String, HashMap<Topic, QuotedLine>>,
}

#[derive(Debug, Default)]
struct ContainerHistory {
    cpu: VecDeque<f64>,
    memory: VecDeque<f64>,
    event: Option<ExitEvent>,
    /// The failure that the last `state` sample reported, if any.
    failed: Option<ExitEvent>,
    /// The last exit, if it was a failure. It explains the failure alert however long ago it was.
    failed_exit: Option<ExitEvent>,
    /// The output of the health check when the container was last unhealthy.
    health_output: String,
}

/// The parts of a container's event that are shown to users.
#[derive(Debug, Default, Clone)]
struct ExitEvent {
    at_ms: u64,
    exit_code: Option<i64>,
    oom_killed: bool,
    restarts: Option<u64>,
    /// The time of the exit by the host's clock, unless its code was 0.
    error_exit_ms: Option<u64>,
    cpu: Vec<f64>,
    memory: Vec<f64>,
}

/// What is known about a container, as text to add to an alert.
#[derive(Debug, Default, PartialEq)]
struct ContainerDetails {
    /// How the container exited.
    exit: Option<String>,
    /// As in [`Alert`].
    exit_ms: Option<u64>,
    /// The restarts of the container, and its CPU and memory use in the last minute.
    extra: Vec<String>,
}

impl AlertContext {
    /// Keeps a sample of a container, to be added to later alerts.
    pub fn record_sample(&mut self, container: Container, metric: &str, sample: &Sample) {
        if metric == "state" {
            if let Some(history) = self.history_mut(container) {
                let state: ContainerStateSample = sample.to_payload();
                history.failed = state.failed.then(|| ExitEvent {
                    exit_code: state.exit_code,
                    oom_killed: state.oom_killed,
                    ..ExitEvent::default()
                });
                if state.health.as_deref() == Some(UNHEALTHY) {
                    history.health_output = last_lines(&state.health_output.unwrap_or_default());
                }
            }
            return;
        }

        if !matches!(metric, "cpu" | "memory") {
            return;
        }
        let Some(history) = self.history_mut(container) else {
            return;
        };
        let series = if metric == "cpu" {
            &mut history.cpu
        } else {
            &mut history.memory
        };
        if series.len() == SAMPLES_MAX {
            series.pop_front();
        }
        series.push_back(sample.value);
    }

    /// Keeps the field `error` of a topic's newest record, to be added to later alerts. `sample` is `None` if the
    /// record is not a sample.
    pub fn record_error(&mut self, topic: &Topic, sample: Option<&Sample>) {
        if !self.errors.is_empty() {
            self.errors.remove(topic);
        }
        if let Some(error) =
            sample.and_then(|sample| sample.text("error").or(sample.text("engine_error")))
            && self.errors.len() < CONTAINERS_MAX
        {
            self.errors.insert(
                topic.clone(),
                shorten(error, ERROR_CHARS_MAX, |_| 1).into_owned(),
            );
        }
    }

    /// Keeps the newest lines of an evaluation of a log rule, to be quoted in its alerts.
    pub fn record_lines(&mut self, rule: &Rule, evaluation: &LogEvaluation) {
        let lines = self.lines.entry(rule.name.clone()).or_default();
        // The labels of all containers have rules of the same name.
        lines.retain(|source, _| !rule.counts_lines_of(source.as_str()));
        for (source, counted) in &evaluation.sources {
            lines.insert(source.clone(), counted.newest.clone());
        }
        if lines.is_empty() {
            self.lines.remove(&rule.name);
        }
    }

    /// Keeps an event of a container, to be added to later alerts. An event that does not say how a container exited
    /// (`start`, for example) does not change what is known about its exit.
    pub fn record_event(&mut self, container: Container, event: &Sample, now_ms: u64) {
        use ContainerEventKind::{Die, Health, Oom, Restart};

        let record: ContainerEventRecord = event.to_payload();
        let Some(kind @ (Die | Oom | Restart | Health)) = record.kind else {
            return;
        };
        let Some(history) = self.history_mut(container) else {
            return;
        };

        // The event's own timestamp is used only if the event reached this consumer with a delay (`delayed`). Otherwise
        // the current time is used, because the sender's clock may be wrong.
        let at_ms = match event.at_ms {
            Some(event_ms) if event.delayed => event_ms.min(now_ms),
            _ => now_ms,
        };
        let mut merged = history.event.take().unwrap_or_default();
        if at_ms.saturating_sub(merged.at_ms) > EVENT_AGE_MS_MAX {
            merged = ExitEvent::default();
        }

        merged.at_ms = at_ms;
        if kind == Die {
            merged.exit_code = record.exit_code;
            merged.oom_killed = false;
            merged.error_exit_ms = if record.exit_code == Some(0) {
                None
            } else {
                event.at_ms
            };
        }

        if kind == Oom || record.oom_killed == Some(true) {
            merged.oom_killed = true;
        }
        merged.restarts = record.restarts.or(merged.restarts);
        for (last, series) in [
            (record.last_cpu, &mut merged.cpu),
            (record.last_memory, &mut merged.memory),
        ] {
            if let Some(last) = last
                && !last.is_empty()
            {
                *series = last.iter().copied().take(SAMPLES_MAX).collect();
            }
        }

        if kind == Die {
            history.failed_exit = (record.failed == Some(true)).then(|| merged.clone());
        }
        history.event = Some(merged);
    }

    /// Keeps the recent samples and events of a renamed container under its new name.
    pub fn rename(&mut self, from: &Container, to: &Container) {
        if let Some(history) = self.containers.remove(from) {
            self.containers.insert(to.clone(), history);
        }
    }

    /// Removes the details about the containers for which `is_removed` returns true.
    pub fn remove(&mut self, is_removed: impl Fn(&Container) -> bool) {
        self.containers
            .retain(|container, _| !is_removed(container));
    }

    /// Adds to an alert the details about its container: how it ended, and its CPU and memory use in the last minute
    /// (`3 restarts; cpu 12.0 %, memory 98.0 %`).
    pub fn enrich(&self, alert: &mut Alert, now_ms: u64) {
        let Ok(topic) = Topic::new(&alert.topic) else {
            return;
        };
        if alert.kind == ChangeKind::Resolved {
            return;
        }

        if let Some(newest) = self
            .lines
            .get(&alert.rule)
            .and_then(|lines| lines.get(&topic))
        {
            alert.line = Some(newest.position);
            alert.log_context = format!("newest: {}", newest.text);
        }
        if let Some(error) = self.errors.get(&topic) {
            alert.context.clone_from(error);
        }
        let Some(TopicSubject::Sample(container, _)) = TopicSubject::from_topic(&topic) else {
            return;
        };
        let ContainerDetails {
            mut exit,
            exit_ms,
            extra,
        } = self.details(&container, alert, now_ms);
        alert.exit_ms = exit_ms;
        if alert.measure == FAILED
            && let Some(exit) = exit.take()
        {
            alert.measure = exit;
        }
        alert.context = exit.into_iter().chain(extra).collect::<Vec<_>>().join("; ");
    }

    fn details(&self, container: &Container, alert: &Alert, now_ms: u64) -> ContainerDetails {
        let Some(history) = self.containers.get(container) else {
            return ContainerDetails::default();
        };
        let is_recent = |event: &&ExitEvent| now_ms.saturating_sub(event.at_ms) <= EVENT_AGE_MS_MAX;
        // There is no event if the container exited before this consumer began to watch it. In that case, its last
        // `state` sample (`history.failed`) says how it exited.
        let event = history
            .event
            .as_ref()
            .filter(is_recent)
            .or(history.failed.as_ref());
        let event = match &history.failed_exit {
            Some(failed_exit) if alert.measure == FAILED => Some(failed_exit),
            _ => event,
        };

        let mut exit = None;
        let mut restarts = None;
        let mut cpu = Vec::new();
        let mut memory = Vec::new();
        if let Some(event) = event {
            // An `oom` event has no exit code. The `die` event has one, but may not have arrived yet. In that case the
            // exit code is taken from the failure that the container's last `state` sample reported (`failed`).
            let failed = history.failed.as_ref();
            let exit_code = event
                .exit_code
                .or(failed.and_then(|failed| failed.exit_code));
            let oom_killed = event.oom_killed || failed.is_some_and(|failed| failed.oom_killed);
            exit = match (exit_code, oom_killed) {
                (_, true) => Some("was OOM-killed".to_owned()),
                (Some(code), false) => Some(format!("stopped with exit code {code}")),
                (None, false) => None,
            };
            restarts =
                event
                    .restarts
                    .filter(|restarts| *restarts > 0)
                    .map(|restarts| match restarts {
                        1 => "1 restart".to_owned(),
                        restarts => format!("{restarts} restarts"),
                    });
            cpu.clone_from(&event.cpu);
            memory.clone_from(&event.memory);
        }

        if cpu.is_empty() {
            cpu = history.cpu.iter().copied().collect();
        }
        if memory.is_empty() {
            memory = history.memory.iter().copied().collect();
        }

        // The last measurement may have been taken after the exit had freed the memory.
        let memory_value = if exit.is_some() {
            UsageValue::Peak
        } else {
            UsageValue::Latest
        };
        let usage = [
            format_usage("cpu", &cpu, UsageValue::Latest),
            format_usage("memory", &memory, memory_value),
        ];
        let usage: Vec<_> = usage.into_iter().flatten().collect();
        let usage = (!usage.is_empty()).then(|| usage.join(", "));
        let health = (alert.limit == UNHEALTHY && !history.health_output.is_empty())
            .then(|| format!("health check: {}", history.health_output));
        ContainerDetails {
            exit,
            exit_ms: event.and_then(|event| event.error_exit_ms),
            extra: [health, restarts, usage].into_iter().flatten().collect(),
        }
    }

    fn history_mut(&mut self, container: Container) -> Option<&mut ContainerHistory> {
        if self.containers.len() >= CONTAINERS_MAX && !self.containers.contains_key(&container) {
            return None;
        }
        Some(self.containers.entry(container).or_default())
    }
}

/// Formats the last or the highest of some percentages of the container's limit or of one CPU. Returns `None` if they
/// stay near zero, because that does not help to explain an alert.
fn format_usage(name: &str, series: &[f64], shown: UsageValue) -> Option<String> {
    let peak = series
        .iter()
        .copied()
        .reduce(f64::max)
        .filter(|peak| *peak >= USAGE_PERCENT_MIN)?;
    let (value, suffix) = match shown {
        UsageValue::Peak => (peak, " (peak)"),
        UsageValue::Latest => (*series.last()?, ""),
    };
    Some(format!("{name} {value:.1} %{suffix}"))
}

/// Which measurement of the last minute an alert mentions.
#[derive(Clone, Copy)]
enum UsageValue {
    Latest,
    Peak,
}

/// Returns the last lines of a text, joined into one line. Takes only as many lines as fit into a notification.
pub fn last_lines(lines: &str) -> String {
    let mut tail = Vec::new();
    let mut chars = 0;
    for line in lines.lines().rev().take(OUTPUT_LINES_MAX) {
        chars += line.chars().count();
        if chars > OUTPUT_CHARS_MAX && !tail.is_empty() {
            break;
        }
        tail.push(shorten(line, OUTPUT_CHARS_MAX, |_| 1));
    }
    tail.reverse();
    tail.join(" / ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(text: &str) -> Sample {
        Sample::parse(text.as_bytes()).expect(text)
    }

    fn web() -> Container {
        Container::new("p", "web")
    }

    /// Creates an alert about the container `web`, and lets `AlertContext::enrich` add what is known about that
    /// container. Returns the alert's fields `measure` and `context`.
    fn enriched(context: &AlertContext, measure: &str, now_ms: u64) -> (String, String) {
        let topic = web().topic_of("state");
        let mut alert = Alert {
            topic,
            measure: measure.to_owned(),
            ..Alert::example()
        };
        context.enrich(&mut alert, now_ms);
        (alert.measure, alert.context)
    }

    #[test]
    fn an_exit_is_described_with_code_reason_and_recent_usage() {
        let mut context = AlertContext::default();
        let pair = |measure: &str, context: &str| (measure.to_owned(), context.to_owned());
        assert_eq!(enriched(&context, FAILED, 0), pair(FAILED, ""));
        context.record_sample(web(), "cpu", &sample(r#"{"value":50}"#));
        assert_eq!(enriched(&context, FAILED, 0), pair(FAILED, "cpu 50.0 %"));

        let die = r#"{"ts":2,"value":1,"event":"die","exit_code":7,"restarts":3,
            "last_cpu":[0,100],"last_memory":[50.5,98]}"#;
        context.record_event(web(), &sample(die), 9);
        let start = r#"{"ts":3,"value":1,"event":"start","restarts":3}"#;
        context.record_event(web(), &sample(start), 9);

        let details = "3 restarts; cpu 100.0 %, memory 98.0 % (peak)";
        let exit = "stopped with exit code 7";
        assert_eq!(enriched(&context, FAILED, 9), pair(exit, details));
        assert_eq!(
            enriched(&context, "CPU use", 9),
            pair("CPU use", &format!("{exit}; {details}"))
        );
        assert_eq!(
            enriched(&context, FAILED, 700_000),
            pair(FAILED, "cpu 50.0 %"),
            "too long ago"
        );
        context.remove(|container| *container == web());
        assert_eq!(enriched(&context, FAILED, 9), pair(FAILED, ""));
    }

    #[test]
    fn a_state_sample_gives_the_exit_code_before_the_event_arrives() {
        let mut context = AlertContext::default();
        let state = r#"{"ts":2,"value":0,"state":"exited","failed":1,"exit_code":137}"#;
        context.record_sample(web(), "state", &sample(state));
        assert_eq!(
            enriched(&context, FAILED, 9).0,
            "stopped with exit code 137"
        );

        context.record_event(
            web(),
            &sample(r#"{"ts":1,"value":1,"event":"oom","restarts":0}"#),
            9,
        );
        assert_eq!(enriched(&context, FAILED, 9).0, "was OOM-killed");
    }
}
