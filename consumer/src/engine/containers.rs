//! Handles containers and machines that appear, get another name, or disappear, and the labels of containers.
//!
//! When a container gets another name, its alerts continue under the new one, with their mutes and acknowledgements. No
//! message is sent about it.

use aklight_common::{Pattern, Topic};
use tracing::{info, warn};

use super::Engine;
use crate::alerts::actions::EVERY_RULE;
use crate::rules::book::{CONTAINERS_MAX, Labels};
use crate::rules::container::is_of_machine;
use crate::rules::names::Told;
use crate::rules::{About, Container, labels};
use crate::sample::Sample;

impl Engine {
    /// Handles a record that describes a container (`info/docker/…`). The record either holds the container's labels,
    /// which may define rules, or says that the container was removed or renamed.
    pub(super) fn on_info(&mut self, container: Container, info: &Sample, now_ms: u64) {
        match self.names.hear(&container, info) {
            Told::Removed => {
                let verdicts = self.parts.book.remove(&container, now_ms);
                self.context.forget(|known| *known == container);
                self.forget_topics(|topic| match About::of(topic) {
                    Some(About::Sample(of, _) | About::Info(of) | About::Event(of)) => {
                        of == container
                    }
                    _ => false,
                });
                self.follow_all(&verdicts, now_ms);
            }
            Told::Renamed(from, to) => self.rename(&from, &to, now_ms),
            Told::Present => {}
        }
        if info.value == 0.0 {
            return;
        }
        let words = info.words().filter(|(name, _)| name.starts_with(labels::PREFIX));
        let labels = words.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        let (verdicts, mistakes) = self.parts.book.label(Labels { container, labels }, now_ms);
        for mistake in mistakes {
            warn!("{mistake}");
        }
        self.follow_all(&verdicts, now_ms);
    }

    /// Moves everything that is known about a container to its new name, and records its alerts under that name.
    fn rename(&mut self, from: &Container, to: &Container, now_ms: u64) {
        let verdicts = self.parts.book.rename(from, to, now_ms);
        self.context.rename(from, to);
        self.parts.memory.rename(from, to);
        let units = std::mem::take(&mut self.units).into_iter();
        self.units =
            units.map(|(topic, unit)| (from.renamed(&topic, to).unwrap_or(topic), unit)).collect();
        self.follow_all(&verdicts, now_ms);
        if let Ok(pattern) = Pattern::new(&to.topic_of("#")) {
            self.restate(EVERY_RULE, &pattern, now_ms);
        }
        self.unwritten.soon();
    }

    /// Removes a machine from monitoring at a user's request. Its alerts end, and its missing samples cause
    /// no alert. If the machine sends another sample, the engine treats it as a new machine.
    pub(super) fn forget_machine(&mut self, producer: &str, now_ms: u64) {
        info!(producer, "this machine was forgotten");
        let verdicts = self.parts.book.forget_machine(producer, now_ms);
        self.context.forget(|known| known.producer == producer);
        self.follow_all(&verdicts, now_ms);
        self.forget_topics(|topic| is_of_machine(topic, producer));
        if self.forgotten.len() < CONTAINERS_MAX {
            self.forgotten.insert(producer.to_owned());
        }
    }

    fn forget_topics(&mut self, is_gone: impl Fn(&Topic) -> bool) {
        self.units.retain(|topic, _| !is_gone(topic));
        self.parts.memory.processed.retain(|(topic, _), _| !is_gone(topic));
    }
}
