//! Replays stored records to find out when rules would have fired. Nobody is notified.
//!
//! The replay uses the same state machines as a running consumer, but takes its time from the log: the caller says when
//! each record arrived. Between records the clock advances in steps, so that missing samples are detected at the time
//! at which a running consumer would have detected them. This module does no I/O.
//!
//! The replay ignores grouping, mutes and acknowledgements, because they affect messages and not rules.

use aklight_common::Topic;

use crate::alerts::Alert;
use crate::engine::FORGOTTEN;
use crate::engine::context::Context;
use crate::notify::message::mark;
use crate::rules::book::{Judged, Labels};
use crate::rules::names::{Names, Told};
use crate::rules::{About, Audience, Book, Quiet, Rules, Verdict, labels};
use crate::sample::Sample;

/// Between two records, the simulated clock advances in steps of this many milliseconds. The steps are larger if the
/// records are far apart.
const STEP_MS: u64 = 1_000;

/// The maximum number of steps in which the simulated clock advances between two records. This limit
/// keeps a replay fast even if the log has a gap of a year.
const STEPS_MAX: u64 = 3_600;

/// An alert about which people would have been notified.
#[derive(Debug, Clone, PartialEq)]
pub struct Rung {
    /// The alert.
    pub alert: Alert,
    /// Whether messages about the alert would have been sent. If false, the alert would only have been
    /// printed on the console. That happens in quiet hours, and for alerts that are caused by late samples
    /// (samples that could not be sent when they were measured).
    pub loud: bool,
}

/// The state of a replay of stored records.
#[derive(Debug)]
pub struct Replay {
    book: Book,
    quiet: Option<Quiet>,
    context: Context,
    names: Names,
    now_ms: u64,
    mistakes: Vec<String>,
}

impl Replay {
    /// Creates a replay with these rules. Containers may define further rules in labels. These are added when the
    /// record that describes the container is replayed.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        let Rules { list, quiet, .. } = rules;
        Self {
            book: Book::new(list),
            quiet,
            context: Context::default(),
            names: Names::default(),
            now_ms: 0,
            mistakes: Vec::new(),
        }
    }

    /// Replays a record that arrived at `at_ms`, and returns the alerts about which people would have been notified.
    /// Records must be replayed in the order of their arrival.
    pub fn play(&mut self, topic: &Topic, payload: &[u8], at_ms: u64) -> Vec<Rung> {
        let Ok(sample) = Sample::from_record(topic, payload) else { return Vec::new() };
        let mut rung = self.pass_time(at_ms);
        let now_ms = self.now_ms;
        let verdicts = match About::of(topic) {
            Some(About::Sample(container, _)) if self.names.is_left(&container) => Vec::new(),
            Some(About::Info(container)) => {
                let ended = match self.names.hear(&container, &sample) {
                    Told::Removed => {
                        self.context.forget(|known| *known == container);
                        self.book.remove(&container, now_ms)
                    }
                    Told::Renamed(from, to) => {
                        self.context.rename(&from, &to);
                        self.book.rename(&from, &to, now_ms)
                    }
                    Told::Present => Vec::new(),
                };
                rung.extend(ended.iter().filter_map(|verdict| self.rung(verdict, "")));
                if sample.value == 0.0 {
                    return rung;
                }
                let words = sample.words().filter(|(name, _)| name.starts_with(labels::PREFIX));
                let labels = words.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
                let (verdicts, mistakes) = self.book.label(Labels { container, labels }, now_ms);
                self.mistakes.extend(mistakes);
                verdicts
            }
            Some(About::Event(container)) => {
                self.context.event(container, &sample, now_ms);
                return rung;
            }
            Some(About::Machine(producer)) if sample.value == 0.0 => {
                self.context.forget(|known| known.producer == producer);
                self.book.forget_machine(producer, now_ms)
            }
            Some(About::Consumer(_)) if sample.word("state") == Some(FORGOTTEN) => {
                self.book.forget_consumer(topic, now_ms)
            }
            about => {
                if let Some(About::Sample(container, metric)) = about {
                    self.context.sample(container, metric, &sample);
                }
                let mut verdicts = match self.book.judge(topic, &sample, now_ms) {
                    Judged::Changes(verdicts) => verdicts,
                    Judged::NoRule | Judged::TooManyTopics => Vec::new(),
                };
                verdicts.extend(self.book.end_stopped(topic, now_ms));
                verdicts
            }
        };
        rung.extend(verdicts.iter().filter_map(|verdict| self.rung(verdict, &sample.unit)));
        rung
    }

    /// Returns the mistakes found in container labels.
    #[must_use]
    pub fn mistakes(&self) -> &[String] {
        &self.mistakes
    }

    /// Advances the simulated clock to `at_ms`. Returns the alerts that fire, repeat or end on the way.
    fn pass_time(&mut self, at_ms: u64) -> Vec<Rung> {
        if self.now_ms == 0 {
            self.now_ms = at_ms;
        }
        let step_ms = (at_ms.saturating_sub(self.now_ms) / STEPS_MAX).max(STEP_MS);
        let mut rung = Vec::new();
        while self.now_ms < at_ms {
            self.now_ms = self.now_ms.saturating_add(step_ms).min(at_ms);
            let verdicts = self.book.tick(self.now_ms, 0);
            rung.extend(verdicts.iter().filter_map(|verdict| self.rung(verdict, "")));
        }
        rung
    }

    fn rung(&self, verdict: &Verdict, unit: &str) -> Option<Rung> {
        let mut alert = Alert::new(verdict, unit);
        mark(alert.kind)?;
        self.context.tell(&mut alert, self.now_ms);
        let quiet = self.quiet.as_ref();
        let waits = quiet.is_some_and(|quiet| quiet.holds(alert.severity, self.now_ms));
        let loud = verdict.change.audience != Audience::Quiet && !waits;
        Some(Rung { alert, loud })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Kind, defaults};

    #[test]
    fn what_is_stored_rings_as_it_would_have_rung_with_labels_and_silence() {
        let mut replay = Replay::new(defaults());
        let mut rung = Vec::new();
        let mut play = |topic: &str, payload: &str| {
            let topic = Topic::new(topic).expect(topic);
            let at_ms = Sample::parse(payload.as_bytes()).ok().and_then(|sample| sample.at_ms);
            rung.extend(replay.play(&topic, payload.as_bytes(), at_ms.expect("a time")));
        };
        let t0 = 1_795_229_527_000_u64;
        let labels = format!(r#"{{"ts":{t0},"value":1,"aklight.alert.memory":"> 50 for 2s"}}"#);
        play("info/docker/p/web", &labels);
        for second in 0..5 {
            let ts = t0 + second * 1000;
            play("metrics/docker/p/cpu", &format!(r#"{{"ts":{ts},"value":1}}"#));
            let memory = format!(r#"{{"ts":{ts},"value":60,"unit":"percent"}}"#);
            play("metrics/docker/p/web/memory", &memory);
        }
        // The producer sends nothing for five minutes, so that the alert `producer-silent` fires. The next sample ends
        // that alert. The producer then reports that the container `web` was removed.
        let ts = t0 + 305_000;
        play("metrics/docker/p/cpu", &format!(r#"{{"ts":{ts},"value":1}}"#));
        play("info/docker/p/web", &format!(r#"{{"ts":{ts},"value":0}}"#));
        let told: Vec<_> = rung
            .iter()
            .map(|rung| {
                let Alert { kind, rule, at_ms, .. } = &rung.alert;
                (*kind, rule.as_str(), (at_ms - t0) / 1000)
            })
            .collect();
        assert_eq!(
            told,
            [
                (Kind::Fired, "label-memory", 2),
                (Kind::Fired, "producer-silent", 184),
                // The alert about memory ends when samples are missing, because it is then unknown whether the memory
                // use is still high.
                (Kind::Resolved, "label-memory", 184),
                (Kind::Resolved, "producer-silent", 305),
            ]
        );
        assert!(rung.iter().all(|rung| rung.loud));
    }
}
