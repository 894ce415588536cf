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

use serde::{Deserialize, Serialize};

use super::Container;
use super::book::CONTAINERS_MAX;
use crate::sample::Sample;

/// What a record under `info/docker/…` says about a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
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
pub struct Named {
    id: String,
    container: Container,
}

/// The known names of containers.
#[derive(Debug, Default)]
pub struct Names {
    /// The current name of each container. The key is the producer's name and the container's id.
    by_id: HashMap<(String, String), Container>,
    /// The old names of renamed containers. A name is removed from this set when a producer reports that a container
    /// has this name again.
    left: HashSet<Container>,
}

impl Names {
    /// Restores the names from the state file.
    #[must_use]
    pub fn known(names: Vec<Named>) -> Self {
        let by_id = names
            .into_iter()
            .map(|Named { id, container }| ((container.producer.clone(), id), container));
        Self { by_id: by_id.collect(), left: HashSet::new() }
    }

    /// Returns all known names, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = Named> {
        self.by_id
            .iter()
            .map(|((_, id), container)| Named { id: id.clone(), container: container.clone() })
    }

    /// Processes a record under `info/docker/…`, which describes a container.
    pub fn hear(&mut self, container: &Container, info: &Sample) -> Told {
        let id = (container.producer.clone(), info.word("id").unwrap_or_default().to_owned());
        self.left.remove(container);
        if info.value == 0.0 {
            let Some(name) = info.word("renamed") else {
                self.by_id.remove(&id);
                return Told::Removed;
            };
            let to = Container { name: name.to_owned(), ..container.clone() };
            self.by_id.insert(id, to.clone());
            return Told::Renamed(container.clone(), to);
        }
        if id.1.is_empty() || (self.by_id.len() >= CONTAINERS_MAX && !self.by_id.contains_key(&id))
        {
            return Told::Present;
        }
        match self.by_id.insert(id, container.clone()) {
            Some(before) if info.word("formerly") == Some(&before.name) => {
                self.left.insert(before.clone());
                Told::Renamed(before, container.clone())
            }
            _ => Told::Present,
        }
    }

    /// Whether `container` is the old name of a container that has been renamed.
    #[must_use]
    pub fn is_left(&self, container: &Container) -> bool {
        self.left.contains(container)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(name: &str) -> Container {
        Container { producer: "p".to_owned(), name: name.to_owned() }
    }

    fn hear(names: &mut Names, name: &str, info: &str) -> Told {
        names.hear(&container(name), &Sample::parse(info.as_bytes()).expect(info))
    }

    const WEB: &str = r#"{"value":1,"id":"a"}"#;
    const SHOP: &str = r#"{"value":1,"id":"a","formerly":"web"}"#;
    const LAST: &str = r#"{"value":0,"id":"a","renamed":"shop"}"#;

    #[test]
    fn a_new_name_is_heard_in_whatever_order_its_records_come() {
        let renamed = Told::Renamed(container("web"), container("shop"));
        let mut names = Names::default();
        assert_eq!(hear(&mut names, "web", WEB), Told::Present);
        assert_eq!(hear(&mut names, "web", LAST), renamed);
        assert_eq!(hear(&mut names, "shop", SHOP), Told::Present);
        assert!(!names.is_left(&container("web")));
        assert_eq!(hear(&mut names, "shop", SHOP), Told::Present, "repeated each minute");

        let mut names = Names::default();
        hear(&mut names, "web", WEB);
        assert_eq!(hear(&mut names, "shop", SHOP), renamed);
        assert!(names.is_left(&container("web")), "late samples are not judged");
        assert_eq!(hear(&mut names, "web", LAST), renamed);
        assert!(!names.is_left(&container("web")));
    }

    #[test]
    fn another_container_may_take_the_name() {
        let mut names = Names::default();
        hear(&mut names, "web", WEB);
        hear(&mut names, "shop", SHOP);
        assert_eq!(hear(&mut names, "web", r#"{"value":1,"id":"b"}"#), Told::Present);
        assert!(!names.is_left(&container("web")));
        assert_eq!(hear(&mut names, "shop", r#"{"value":0,"id":"a"}"#), Told::Removed);
        assert_eq!(hear(&mut names, "web", r#"{"value":1,"id":"b"}"#), Told::Present);
    }
}
