//! Keeps track of the names of containers.
//!
//! A container keeps its id, but its name, which is part of its topics, may change. Two records report a change: the
//! last `info` record under the old name (`renamed`), and the first one under the new name (`formerly`, with the same
//! id). These two records may be in different partitions and arrive in either order, so the consumer applies the
//! change as soon as either record arrives. If the record under the new name arrives first, samples under the old
//! name are ignored until the other record arrives.
//!
//! This module does no I/O. It tracks at most [`CONTAINERS_MAX`] containers. If an untracked container is renamed,
//! the change is detected only from the last `info` record under its old name.

use std::collections::{HashMap, HashSet};

use aklight_common::labels::Labels;
use aklight_protocol::monitoring::ContainerDescription;
use serde::{Deserialize, Serialize};

use crate::Container;
use crate::evaluator::CONTAINERS_MAX;
use crate::sample::{Sample, is_name};

/// What a record under `info/docker/…` says about a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerUpdate {
    /// The container exists.
    Present,
    /// The container was removed.
    Removed,
    /// The container was renamed from the first name to the second.
    Renamed(Container, Container),
}

/// A container's id and its last known name, for the state file. The consumer uses them to recognize a container that
/// was renamed while no consumer was running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedContainer {
    id: String,
    container: Container,
    /// Its Compose project and service.
    compose_labels: Labels,
}

/// Tracks the names of containers by their ids, to recognize a renamed container.
#[derive(Debug, Default)]
pub struct ContainerNames {
    /// The current name of each container. The key is the producer's name and the container's id.
    by_id: HashMap<(String, String), Container>,
    /// The old names of renamed containers. A name is removed from this set when a producer reports that a container
    /// has this name again.
    former_names: HashSet<Container>,
    /// The labels `project` and `service` of the containers that Compose has created.
    compose_labels: HashMap<Container, Labels>,
}

impl ContainerNames {
    /// Restores the names from the state file.
    pub fn from_saved(names: Vec<NamedContainer>) -> Self {
        let mut restored = Self::default();
        for NamedContainer {
            id,
            container,
            compose_labels,
        } in names
        {
            restored
                .compose_labels
                .insert(container.clone(), compose_labels);
            restored
                .by_id
                .insert((container.producer.clone(), id), container);
        }
        restored
    }

    /// Adds `project` and `service` to the labels of an alert about a container, unless it has labels of these names.
    #[must_use]
    pub fn with_compose_labels(&self, labels: &Labels) -> Labels {
        let container = Container::new(labels.get("host"), labels.get("container"));
        let compose_labels = self
            .compose_labels
            .get(&container)
            .into_iter()
            .flat_map(Labels::iter);
        Labels::new(compose_labels.chain(labels.iter()))
    }

    /// Returns all known names, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = NamedContainer> {
        self.by_id
            .iter()
            .map(|((_, id), container)| NamedContainer {
                id: id.clone(),
                container: container.clone(),
                compose_labels: self
                    .compose_labels
                    .get(container)
                    .cloned()
                    .unwrap_or_default(),
            })
    }

    /// Processes a record under `info/docker/…`, which describes a container.
    pub fn on_info(&mut self, container: &Container, info: &Sample) -> ContainerUpdate {
        let description: ContainerDescription = info.to_payload();
        let id = if is_name(&description.id) {
            description.id.as_str()
        } else {
            ""
        };
        let key = (container.producer.clone(), id.to_owned());
        let is_tracked =
            !id.is_empty() && (self.by_id.len() < CONTAINERS_MAX || self.by_id.contains_key(&key));
        self.former_names.remove(container);
        self.compose_labels.remove(container);

        if info.value == 0.0 {
            let Some(name) = description.renamed.as_deref().filter(|name| is_name(name)) else {
                self.by_id.remove(&key);
                return ContainerUpdate::Removed;
            };
            let to = Container {
                name: name.to_owned(),
                ..container.clone()
            };
            if is_tracked {
                self.by_id.insert(key, to.clone());
            }
            return ContainerUpdate::Renamed(container.clone(), to);
        }

        if !is_tracked {
            return ContainerUpdate::Present;
        }
        if self.compose_labels.len() < CONTAINERS_MAX {
            let labels = [
                ("project", &description.project),
                ("service", &description.service),
            ];
            let labels = labels.into_iter().filter_map(|(name, value)| {
                Some((name, value.as_deref().filter(|value| is_name(value))?))
            });
            self.compose_labels
                .insert(container.clone(), Labels::new(labels));
        }
        match self.by_id.insert(key, container.clone()) {
            Some(before) if description.formerly.as_ref() == Some(&before.name) => {
                if self.former_names.len() < CONTAINERS_MAX {
                    self.former_names.insert(before.clone());
                }
                ContainerUpdate::Renamed(before, container.clone())
            }
            _ => ContainerUpdate::Present,
        }
    }

    /// Whether `container` is the old name of a container that has been renamed.
    pub fn is_former_name(&self, container: &Container) -> bool {
        self.former_names.contains(container)
    }
}

#[cfg(test)]
mod tests {
    use super::ContainerUpdate::{Present, Removed, Renamed};
    use super::*;

    fn container(name: &str) -> Container {
        Container::new("p", name)
    }

    fn on_info(names: &mut ContainerNames, name: &str, info: &str) -> ContainerUpdate {
        names.on_info(
            &container(name),
            &Sample::parse(info.as_bytes()).expect(info),
        )
    }

    const WEB: &str = r#"{"value":1,"id":"a"}"#;
    const SHOP: &str = r#"{"value":1,"id":"a","formerly":"web"}"#;
    const LAST: &str = r#"{"value":0,"id":"a","renamed":"shop"}"#;

    #[test]
    fn the_length_and_the_number_of_the_kept_names_are_limited() {
        let mut names = ContainerNames::default();
        let long = "x".repeat(1000);
        on_info(
            &mut names,
            "web",
            &format!(r#"{{"value":1,"id":"{long}"}}"#),
        );
        on_info(
            &mut names,
            "web",
            &format!(r#"{{"value":0,"id":"a","renamed":"{long}"}}"#),
        );
        assert_eq!(names.iter().count(), 0);

        for id in 0..=CONTAINERS_MAX {
            on_info(
                &mut names,
                "web",
                &format!(r#"{{"value":0,"id":"{id}","renamed":"shop"}}"#),
            );
        }
        assert_eq!(names.iter().count(), CONTAINERS_MAX);
    }

    #[test]
    fn a_rename_is_detected_in_either_record_order() {
        let renamed = Renamed(container("web"), container("shop"));
        let mut names = ContainerNames::default();
        assert_eq!(on_info(&mut names, "web", WEB), Present);
        assert_eq!(on_info(&mut names, "web", LAST), renamed);
        assert_eq!(on_info(&mut names, "shop", SHOP), Present);
        assert!(!names.is_former_name(&container("web")));
        assert_eq!(
            on_info(&mut names, "shop", SHOP),
            Present,
            "repeated each minute"
        );

        let mut names = ContainerNames::default();
        on_info(&mut names, "web", WEB);
        assert_eq!(on_info(&mut names, "shop", SHOP), renamed);
        assert!(
            names.is_former_name(&container("web")),
            "late samples are not evaluated"
        );
        assert_eq!(on_info(&mut names, "web", LAST), renamed);
        assert!(!names.is_former_name(&container("web")));
    }

    #[test]
    fn another_container_may_reuse_the_name() {
        let mut names = ContainerNames::default();
        on_info(&mut names, "web", WEB);
        on_info(&mut names, "shop", SHOP);
        assert_eq!(
            on_info(&mut names, "web", r#"{"value":1,"id":"b"}"#),
            Present
        );
        assert!(!names.is_former_name(&container("web")));
        assert_eq!(
            on_info(&mut names, "shop", r#"{"value":0,"id":"a"}"#),
            Removed
        );
        assert_eq!(
            on_info(&mut names, "web", r#"{"value":1,"id":"b"}"#),
            Present
        );
    }
}
