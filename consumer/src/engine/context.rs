//! Collects facts about containers that are added to an alert: how the container ended, and its CPU and memory use in
//! the last minute.
//!
//! Every sample and event is noted, and the facts are read when people are notified of an alert. In a partition, the
//! event of a container comes before the `state` sample of the same moment, so the event is known when the rule fires.
//! The facts are kept in memory only: after a restart, an alert contains only the facts that arrived since. If no event
//! is known, the `state` sample itself says how the container ended.
//!
//! Limits: [`CONTAINERS_MAX`] containers, with a minute of samples each.

use std::collections::{HashMap, VecDeque};

use aklight_common::Topic;
use aklight_common::text::shorten;

use crate::alerts::Alert;
use crate::notify::fields::FAILED;
use crate::notify::sparkline::sparkline;
use crate::rules::{About, Container, Kind};
use crate::sample::Sample;

/// The maximum number of containers about which facts are kept. Each takes a kilobyte of memory.
const CONTAINERS_MAX: usize = 10_000;

/// The maximum number of samples that are kept of a container's CPU or memory use: a minute, at one sample a second.
const SAMPLES_MAX: usize = 60;

/// The maximum number of lines and of characters of a container's output that are included in a message.
/// The web page shows the whole output.
const OUTPUT_LINES_MAX: usize = 3;
const OUTPUT_CHARS_MAX: usize = 240;

/// The percentage that a container's CPU or memory use must reach before an alert shows a small graph of that use.
/// Lower values do not help to explain the alert.
const DRAWN_FROM: f64 = 10.0;

/// The maximum age of an event that is added to an alert. Older events have nothing to do with the alert.
const EVENT_AGE_MS_MAX: u64 = 600_000;

/// The maximum length of a sample's error, in characters. The longest error of a scrape has about 220.
const ERROR_CHARS_MAX: usize = 300;

/// The health status of a container whose health check fails.
const UNHEALTHY: &str = "unhealthy";

/// The facts that are known about containers, and the errors that other sources report.
#[derive(Debug, Default)]
pub struct Context {
    containers: HashMap<Container, Recent>,
    /// The field `error` of each topic's newest sample, such as the reason why a scrape has failed.
    errors: HashMap<Topic, String>,
}

#[derive(Debug, Default)]
struct Recent {
    cpu: VecDeque<f64>,
    memory: VecDeque<f64>,
    event: Option<Event>,
    /// The failure that the last `state` sample reported, if any.
    failed: Option<Event>,
    /// The last exit, if it was a failure. It explains the failure alert however long ago it was.
    failed_exit: Option<Event>,
    /// The output of the health check when the container was last unhealthy.
    health_output: String,
}

/// The parts of a container's event that are shown to people.
#[derive(Debug, Default, Clone)]
struct Event {
    at_ms: u64,
    exit_code: Option<f64>,
    oom_killed: bool,
    restarts: Option<f64>,
    /// The last lines that the container wrote, joined into one.
    output: String,
    cpu: Vec<f64>,
    memory: Vec<f64>,
}

/// What is known about a container, as text to add to an alert.
#[derive(Debug, Default, PartialEq)]
struct Known {
    /// How the container ended.
    end: Option<String>,
    /// The restarts of the container, and its CPU and memory use in the last minute.
    further: Vec<String>,
}

impl Context {
    /// Keeps a sample of a container, to be added to later alerts.
    pub fn sample(&mut self, container: Container, metric: &str, sample: &Sample) {
        if metric == "state" {
            if let Some(recent) = self.recent(container) {
                recent.failed = (sample.flag("failed") == Some(true)).then(|| Event {
                    exit_code: sample.number("exit_code"),
                    oom_killed: sample.flag("oom_killed") == Some(true),
                    ..Event::default()
                });
                if sample.word("health") == Some(UNHEALTHY) {
                    recent.health_output = last_words(sample.word("health_output").unwrap_or(""));
                }
            }
            return;
        }
        if !matches!(metric, "cpu" | "memory") {
            return;
        }
        let Some(recent) = self.recent(container) else { return };
        let series = if metric == "cpu" { &mut recent.cpu } else { &mut recent.memory };
        if series.len() == SAMPLES_MAX {
            series.pop_front();
        }
        series.push_back(sample.value);
    }

    /// Keeps the field `error` of a topic's newest record, to be added to later alerts. `sample` is `None` if the
    /// record is not a sample.
    pub fn keep_error(&mut self, topic: &Topic, sample: Option<&Sample>) {
        if !self.errors.is_empty() {
            self.errors.remove(topic);
        }
        if let Some(error) =
            sample.and_then(|sample| sample.word("error").or(sample.word("engine_error")))
            && self.errors.len() < CONTAINERS_MAX
        {
            self.errors.insert(topic.clone(), shorten(error, ERROR_CHARS_MAX, |_| 1).into_owned());
        }
    }

    /// Keeps an event of a container, to be added to later alerts. An event that does not say how a container ended
    /// (`start`, for example) does not change what is known about its end.
    pub fn event(&mut self, container: Container, event: &Sample, now_ms: u64) {
        let kind = event.word("event").unwrap_or_default();
        if !matches!(kind, "die" | "oom" | "restart" | "health") {
            return;
        }
        let Some(recent) = self.recent(container) else { return };
        // The event's own timestamp is used only if the event reached this consumer with a delay (`waited`). Otherwise
        // the current time is used, because the sender's clock may be wrong.
        let at_ms = event.at_ms.filter(|_| event.waited).map_or(now_ms, |ms| ms.min(now_ms));
        let mut known = recent.event.take().unwrap_or_default();
        if at_ms.saturating_sub(known.at_ms) > EVENT_AGE_MS_MAX {
            known = Event::default();
        }
        known.at_ms = at_ms;
        if kind == "die" {
            known.exit_code = event.number("exit_code");
            known.oom_killed = false;
            known.output = last_words(event.word("last_output").unwrap_or_default());
        }
        known.oom_killed |= kind == "oom" || event.flag("oom_killed") == Some(true);
        known.restarts = event.number("restarts").or(known.restarts);
        for (field, series) in [("last_cpu", &mut known.cpu), ("last_memory", &mut known.memory)] {
            let last: Vec<f64> = event.numbers(field).take(SAMPLES_MAX).collect();
            if !last.is_empty() {
                *series = last;
            }
        }
        if kind == "die" {
            recent.failed_exit = (event.flag("failed") == Some(true)).then(|| known.clone());
        }
        recent.event = Some(known);
    }

    /// Keeps the recent samples and events of a renamed container under its new name.
    pub fn rename(&mut self, from: &Container, to: &Container) {
        if let Some(recent) = self.containers.remove(from) {
            self.containers.insert(to.clone(), recent);
        }
    }

    /// Removes the facts about the containers for which `is_gone` returns true.
    pub fn forget(&mut self, is_gone: impl Fn(&Container) -> bool) {
        self.containers.retain(|container, _| !is_gone(container));
    }

    /// Adds to an alert the facts about its container: how it ended, and its CPU and memory use in the last minute (`3
    /// restarts; cpu ▁▂ 12.0 %, memory ▅█ 98.0 %`).
    pub fn tell(&self, alert: &mut Alert, now_ms: u64) {
        let Ok(topic) = Topic::new(&alert.topic) else { return };
        if alert.kind == Kind::Resolved {
            return;
        }
        if let Some(error) = self.errors.get(&topic) {
            alert.context.clone_from(error);
        }
        let Some(About::Sample(container, _)) = About::of(&topic) else { return };
        let Known { mut end, further } = self.of(&container, alert, now_ms);
        if alert.measure == FAILED
            && let Some(end) = end.take()
        {
            alert.measure = end;
        }
        alert.context = end.into_iter().chain(further).collect::<Vec<_>>().join("; ");
    }

    fn of(&self, container: &Container, alert: &Alert, now_ms: u64) -> Known {
        let Some(recent) = self.containers.get(container) else { return Known::default() };
        let fresh = |event: &&Event| now_ms.saturating_sub(event.at_ms) <= EVENT_AGE_MS_MAX;
        // There is no event if the container exited before this consumer began to watch it. In that case, its last
        // `state` sample (`recent.failed`) says how it exited.
        let event = recent.event.as_ref().filter(fresh).or(recent.failed.as_ref());
        let event = recent.failed_exit.as_ref().filter(|_| alert.measure == FAILED).or(event);
        let (mut end, mut restarts, mut output) = (None, None, None);
        let (mut cpu, mut memory) = (Vec::new(), Vec::new());
        if let Some(event) = event {
            // An `oom` event has no exit code. The `die` event has one, but may not have arrived yet. In that case the
            // exit code is taken from the failure that the container's last `state` sample reported (`failed`).
            let failed = recent.failed.as_ref();
            let exit_code = event.exit_code.or(failed.and_then(|failed| failed.exit_code));
            let oom_killed = event.oom_killed || failed.is_some_and(|failed| failed.oom_killed);
            end = match (exit_code, oom_killed) {
                (_, true) => Some("was killed because its memory was used up".to_owned()),
                (Some(code), false) => Some(format!("stopped with exit code {code}")),
                (None, false) => None,
            };
            restarts =
                event.restarts.filter(|restarts| *restarts > 0.0).map(|restarts| match restarts {
                    1.0 => "1 restart".to_owned(),
                    restarts => format!("{restarts} restarts"),
                });
            output = Some(event.output.clone()).filter(|output| !output.is_empty());
            cpu.clone_from(&event.cpu);
            memory.clone_from(&event.memory);
        }
        if cpu.is_empty() {
            cpu = recent.cpu.iter().copied().collect();
        }
        if memory.is_empty() {
            memory = recent.memory.iter().copied().collect();
        }
        // The last measurement may have been taken after the exit had freed the memory.
        let minute = [graph("cpu", &cpu, false), graph("memory", &memory, end.is_some())];
        let minute: Vec<_> = minute.into_iter().flatten().collect();
        let minute = (!minute.is_empty()).then(|| minute.join(", "));
        let output = output.map(|output| format!("it wrote: {output}"));
        let health = (alert.limit == UNHEALTHY && !recent.health_output.is_empty())
            .then(|| format!("health check: {}", recent.health_output));
        Known { end, further: [health, restarts, output, minute].into_iter().flatten().collect() }
    }

    fn recent(&mut self, container: Container) -> Option<&mut Recent> {
        if self.containers.len() >= CONTAINERS_MAX && !self.containers.contains_key(&container) {
            return None;
        }
        Some(self.containers.entry(container).or_default())
    }
}

/// Draws percentages of the container's limit or of one CPU, followed by the last value or by the peak. Returns `None`
/// if they stay near zero, because that does not help to explain an alert.
fn graph(name: &str, series: &[f64], with_peak: bool) -> Option<String> {
    let peak = series.iter().copied().reduce(f64::max).filter(|peak| *peak >= DRAWN_FROM)?;
    let (value, remark) = if with_peak { (peak, " (peak)") } else { (*series.last()?, "") };
    Some(format!("{name} {} {value:.1} %{remark}", sparkline(series, 100.0)))
}

/// Returns the last lines of a text, joined into one line. Takes only as many lines as fit into a
/// message.
fn last_words(lines: &str) -> String {
    let mut kept = Vec::new();
    let mut chars = 0;
    for line in lines.lines().rev().take(OUTPUT_LINES_MAX) {
        chars += line.chars().count();
        if chars > OUTPUT_CHARS_MAX && !kept.is_empty() {
            break;
        }
        kept.push(shorten(line, OUTPUT_CHARS_MAX, |_| 1));
    }
    kept.reverse();
    kept.join(" / ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(text: &str) -> Sample {
        Sample::parse(text.as_bytes()).expect(text)
    }

    fn web() -> Container {
        Container { producer: "p".to_owned(), name: "web".to_owned() }
    }

    /// Creates an alert about the container `web`, and lets `Context::tell` add what is known about that container.
    /// Returns the alert's fields `measure` and `context`.
    fn told(context: &Context, measure: &str, now_ms: u64) -> (String, String) {
        let topic = web().topic_of("state");
        let mut alert = Alert { topic, measure: measure.to_owned(), ..Alert::example() };
        context.tell(&mut alert, now_ms);
        (alert.measure, alert.context)
    }

    #[test]
    fn an_end_is_told_with_its_code_its_reason_and_the_last_minute() {
        let mut context = Context::default();
        let said = |measure: &str, context: &str| (measure.to_owned(), context.to_owned());
        assert_eq!(told(&context, FAILED, 0), said(FAILED, ""));
        context.sample(web(), "cpu", &sample(r#"{"value":50}"#));
        assert_eq!(told(&context, FAILED, 0), said(FAILED, "cpu ▅ 50.0 %"));
        let die = r#"{"ts":2,"value":1,"event":"die","exit_code":7,"restarts":3,
            "last_cpu":[0,100],"last_memory":[50.5,98],"last_output":"a\nb\nloading\nno such file"}"#;
        context.event(web(), &sample(die), 9);
        context.event(web(), &sample(r#"{"ts":3,"value":1,"event":"start","restarts":3}"#), 9);
        let known = "3 restarts; it wrote: b / loading / no such file; cpu ▁█ 100.0 %, memory ▅█ 98.0 % (peak)";
        let end = "stopped with exit code 7";
        assert_eq!(told(&context, FAILED, 9), said(end, known));
        assert_eq!(told(&context, "CPU use", 9), said("CPU use", &format!("{end}; {known}")));
        assert_eq!(told(&context, FAILED, 700_000), said(FAILED, "cpu ▅ 50.0 %"), "too long ago");
        context.forget(|known| *known == web());
        assert_eq!(told(&context, FAILED, 9), said(FAILED, ""));
    }

    #[test]
    fn a_state_that_comes_before_the_word_of_an_end_gives_its_code() {
        let mut context = Context::default();
        let state = r#"{"ts":2,"value":0,"state":"exited","failed":1,"exit_code":137}"#;
        context.sample(web(), "state", &sample(state));
        assert_eq!(told(&context, FAILED, 9).0, "stopped with exit code 137");
        context.event(web(), &sample(r#"{"ts":1,"value":1,"event":"oom","restarts":0}"#), 9);
        assert_eq!(told(&context, FAILED, 9).0, "was killed because its memory was used up");
    }
}
