//! Handles containers and hosts that appear, get another name, or disappear, and the labels of containers.
//!
//! When a container gets another name, its alerts continue under the new one, with their mutes and acknowledgements. No
//! message is sent about it.

use aklight_common::{Pattern, Topic};
use tracing::{info, warn};

use super::Engine;
use crate::alerts::actions::ALL_RULES;
use crate::rules::container::belongs_to_host;
use crate::rules::container_names::ContainerUpdate;
use crate::rules::evaluator::{CONTAINERS_MAX, ContainerLabels};
use crate::rules::{Container, Subject, labels};
use crate::sample::Sample;

impl Engine {
    /// Handles a record that describes a container (`info/docker/…`). The record either holds the container's labels,
    /// which may define rules, or indicates that the container was removed or renamed.
    pub(super) fn on_info(&mut self, container: Container, info: &Sample, now_ms: u64) {
        match self.names.on_info(&container, info) {
            ContainerUpdate::Removed => {
                let transitions = self.parts.evaluator.remove(&container, now_ms);
                self.context.remove(|other| *other == container);
                self.remove_topics(|topic| match Subject::from_topic(topic) {
                    Some(
                        Subject::Sample(owner, _) | Subject::Info(owner) | Subject::Event(owner),
                    ) => owner == container,
                    _ => false,
                });
                self.on_transitions(&transitions, now_ms);
            }
            ContainerUpdate::Renamed(from, to) => self.rename(&from, &to, now_ms),
            ContainerUpdate::Present => {}
        }
        if info.value == 0.0 {
            return;
        }
        let fields = info.text_fields().filter(|(name, _)| name.starts_with(labels::PREFIX));
        let labels = fields.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        let (transitions, errors) =
            self.parts.evaluator.set_labels(ContainerLabels { container, labels }, now_ms);
        for error in errors {
            warn!("{error}");
        }
        self.on_transitions(&transitions, now_ms);
    }

    /// Moves everything that is known about a container to its new name, and records its alerts under that name.
    fn rename(&mut self, from: &Container, to: &Container, now_ms: u64) {
        let transitions = self.parts.evaluator.rename(from, to, now_ms);
        self.context.rename(from, to);
        self.parts.state.rename(from, to);
        let units = std::mem::take(&mut self.units).into_iter();
        self.units =
            units.map(|(topic, unit)| (from.renamed(&topic, to).unwrap_or(topic), unit)).collect();
        self.on_transitions(&transitions, now_ms);
        if let Ok(pattern) = Pattern::new(&to.topic_of("#")) {
            self.republish(ALL_RULES, &pattern, now_ms);
        }
        self.dirty.mark_dirty();
    }

    /// Removes a host from monitoring at a user's request. Its alerts end, and its missing samples cause no alert. If
    /// the host sends another sample, the engine treats it as a new host.
    pub(super) fn remove_host(&mut self, producer: &str, now_ms: u64) {
        info!(producer, "host removed from monitoring");
        let transitions = self.parts.evaluator.remove_host(producer, now_ms);
        self.context.remove(|other| other.producer == producer);
        self.on_transitions(&transitions, now_ms);
        self.remove_topics(|topic| belongs_to_host(topic, producer));
        if self.removed_hosts.len() < CONTAINERS_MAX {
            self.removed_hosts.insert(producer.to_owned());
        }
    }

    fn remove_topics(&mut self, is_removed: impl Fn(&Topic) -> bool) {
        self.units.retain(|topic, _| !is_removed(topic));
        self.parts.state.processed.retain(|(topic, _), _| !is_removed(topic));
    }
}
