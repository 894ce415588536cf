//! Learns the containers from the events and the lists of their engines, and keeps a follower for each.
//!
//! Unlike the container collector, this does not inspect a container when it starts. An event has its name and its
//! labels, and a container with `--rm` may be gone before a further response arrives.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerSummary, EventMessage, EventMessageTypeEnum};
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{interval, sleep};
use tracing::{debug, warn};

use super::container_log::ContainerLogs;
use super::follower::{FollowedContainer, FollowerContext, LogFollower};
use super::unfinished::UnfinishedContainer;
use crate::docker::client::DockerClient;
use crate::docker::containers::CONTAINERS_MAX;
use crate::docker::details::{RUNNING, listed_name, state_name};
use crate::docker::discovery::short_name;
use crate::docker::engine::{EngineAddress, EngineError};
use crate::docker::events::container_id;
use crate::docker::filter::{allows_output, has_label};
use crate::docker::state_file::StateFile;
use crate::docker::{DockerConfig, ENGINES_MAX};

/// Log rules ignore a container if this label is `off`. AKLight's images have it.
const RULES_LABEL: &str = "aklight.alert.log";

/// How often the list of containers is requested, in case an event was missed.
const LIST_INTERVAL: Duration = Duration::from_secs(30);

/// The container collector reports an engine that is unavailable, so these attempts are silent.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of followers, with those of exited containers, and of removed ones that wait for a broker. Each
/// needs up to a connection and its buffer.
const FOLLOWERS_MAX: usize = 4 * CONTAINERS_MAX;

/// What an event or a list says about a container.
#[derive(Debug)]
struct ContainerIdentity {
    id: String,
    name: String,
    image: String,
    labels: BTreeMap<String, String>,
}

impl ContainerIdentity {
    fn from_event(event: &EventMessage) -> Self {
        let attributes = event
            .actor
            .as_ref()
            .and_then(|actor| actor.attributes.clone());
        let mut labels: BTreeMap<_, _> = attributes.into_iter().flatten().collect();
        Self {
            id: container_id(event).to_owned(),
            name: labels.remove("name").unwrap_or_default(),
            image: labels.remove("image").unwrap_or_default(),
            labels,
        }
    }

    fn from_summary(summary: ContainerSummary) -> Self {
        Self {
            name: listed_name(&summary).to_owned(),
            id: summary.id.unwrap_or_default(),
            image: summary.image.unwrap_or_default(),
            labels: summary.labels.into_iter().flatten().collect(),
        }
    }
}

struct ListedContainer {
    identity: ContainerIdentity,
    /// The engine's name for its state.
    state: String,
}

/// What has happened to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContainerChange {
    /// It was created, so it has no lines yet.
    Created,
    /// It was started, or may have been started unnoticed.
    Started,
    /// It still runs, and may have been renamed.
    Running,
    /// It has stopped, and may have been renamed.
    Stopped,
}

struct RegisteredContainer {
    engine: EngineAddress,
    /// The name that the engine gives it. That of its log may have a suffix.
    name: String,
    is_running: bool,
    follower: watch::Sender<FollowedContainer>,
}

/// The containers whose lines are stored.
pub(super) struct FollowerRegistry {
    config: DockerConfig,
    /// Each follower holds a reference, so this also counts them.
    context: Rc<FollowerContext>,
    engines: Vec<EngineAddress>,
    containers: HashMap<String, RegisteredContainer>,
    pub logs: ContainerLogs,
    has_overflowed: bool,
}

impl FollowerRegistry {
    pub(super) fn new(config: &DockerConfig, context: FollowerContext) -> Self {
        Self {
            config: config.clone(),
            context: Rc::new(context),
            engines: Vec::new(),
            containers: HashMap::new(),
            logs: ContainerLogs::new(&config.producer),
            has_overflowed: false,
        }
    }

    /// Returns whether the engine is new, and must be watched.
    pub(super) fn add_engine(&mut self, address: &EngineAddress) -> bool {
        let is_added = self.engines.len() < ENGINES_MAX && !self.engines.contains(address);
        if is_added {
            self.engines.push(address.clone());
        }
        is_added
    }

    /// Returns whether the event has updated or removed the container.
    fn on_event(&mut self, client: &Arc<DockerClient>, event: &EventMessage) -> bool {
        if event.typ == Some(EventMessageTypeEnum::NETWORK) {
            self.on_network_event(event);
            return false;
        }

        let id = container_id(event);
        let known = self.containers.get(id);
        let is_running = known.is_some_and(|known| known.is_running);
        let is_new = known.is_some_and(|known| known.follower.borrow().starts == 0);
        let change = match event.action.as_deref().unwrap_or_default() {
            "create" => ContainerChange::Created,
            "start" => ContainerChange::Started,
            // Compose renames a stopped container before it removes it. Its last lines belong to the former name, so
            // only the next list has an effect on such a container.
            "rename" if is_running => ContainerChange::Running,
            "rename" if is_new => ContainerChange::Created,
            "die" | "died" => {
                self.set_running(id, false);
                return false;
            }
            "destroy" | "remove" => {
                self.containers.remove(id);
                return true;
            }
            _ => return false,
        };

        self.update(client, &ContainerIdentity::from_event(event), change);
        self.set_running(id, change != ContainerChange::Created);
        true
    }

    /// Docker connects a container to its networks while it starts it. This event is the only sign of a start that is
    /// early enough to request the log of a container that exits at once.
    fn on_network_event(&self, event: &EventMessage) {
        let actor = event.actor.as_ref();
        let id = actor.and_then(|actor| actor.attributes.as_ref()?.get("container"));
        let Some(container) = id.and_then(|id| self.containers.get(id)) else {
            return;
        };

        container.follower.send_if_modified(|followed| {
            let is_first = followed.starts == 0 && !followed.is_starting;
            followed.is_starting |= is_first;
            is_first
        });
    }

    /// Applies a list, except to the containers in `changed`. Before the first list of a connection, any container may
    /// have run unnoticed.
    fn on_list(
        &mut self,
        client: &Arc<DockerClient>,
        listed: Vec<ListedContainer>,
        changed: &HashSet<String>,
        is_first: bool,
    ) {
        let ids: HashSet<_> = listed
            .iter()
            .map(|container| &container.identity.id)
            .collect();
        self.containers.retain(|id, container| {
            container.engine != client.address || ids.contains(id) || changed.contains(id)
        });

        let engine = client.address.to_string();
        for removed in self.context.unfinished.take_removed(&engine, &ids) {
            self.follow_removed(client, removed);
        }

        for ListedContainer { identity, state } in &listed {
            if changed.contains(&identity.id) {
                continue;
            }
            let change = match state.as_str() {
                "created" => ContainerChange::Created,
                _ if is_first => ContainerChange::Started,
                RUNNING => ContainerChange::Running,
                _ => ContainerChange::Stopped,
            };
            self.update(client, identity, change);
            self.set_running(&identity.id, state == RUNNING);
        }
    }

    /// Starts a follower that marks the end of the lines of a container which was removed while no collector ran.
    fn follow_removed(&mut self, client: &Arc<DockerClient>, container: UnfinishedContainer) {
        let (_, receiver) = watch::channel(FollowedContainer {
            client: client.clone(),
            log: self.logs.get_or_create(&container.name, &container.id),
            starts: 1,
            is_starting: false,
            is_exempt: false,
            is_excluded: false,
        });
        let context = self.context.clone();
        spawn_local(LogFollower::run(container.id, false, receiver, context));
    }

    fn set_running(&mut self, id: &str, is_running: bool) {
        if let Some(container) = self.containers.get_mut(id) {
            container.is_running = is_running;
        }
    }

    /// Starts, wakes or ends the follower of a container.
    fn update(
        &mut self,
        client: &Arc<DockerClient>,
        container: &ContainerIdentity,
        change: ContainerChange,
    ) {
        let ContainerIdentity {
            id,
            name,
            image,
            labels,
        } = container;
        if !self.config.filter.matches(name, image, labels) || !allows_output(labels) {
            if let Some(excluded) = self.containers.remove(id) {
                excluded
                    .follower
                    .send_modify(|followed| followed.is_excluded = true);
            }
            return;
        }

        let known = self.containers.get(id);
        let is_renamed = known.is_some_and(|known| known.name != *name);
        let has_no_new_lines =
            matches!(change, ContainerChange::Created | ContainerChange::Stopped);
        if known.is_some() && !is_renamed && has_no_new_lines {
            return;
        }
        if known.is_none() && Rc::strong_count(&self.context) > FOLLOWERS_MAX {
            if !std::mem::replace(&mut self.has_overflowed, true) {
                warn!(
                    "there are more than {FOLLOWERS_MAX} containers, so the lines of {name} and others are not stored: \
                     remove exited containers, or use --exclude"
                );
            }
            return;
        }

        let known_starts = known.map_or(0, |known| known.follower.borrow().starts);
        let starts = match change {
            ContainerChange::Created => known_starts,
            ContainerChange::Started => known_starts + 1,
            ContainerChange::Running | ContainerChange::Stopped => known_starts.max(1),
        };
        let log = match known {
            Some(known) if !is_renamed => known.follower.borrow().log.clone(),
            _ => {
                let unique_name = self.unique_name(&client.address, container);
                self.logs.get_or_create(&unique_name, id)
            }
        };
        let followed = FollowedContainer {
            client: client.clone(),
            log,
            starts,
            is_starting: false,
            is_exempt: has_label(labels, RULES_LABEL, "off"),
            is_excluded: false,
        };

        if let Some(known) = self.containers.get_mut(id) {
            known.name.clone_from(name);
            known.follower.send_replace(followed);
            return;
        }
        let (follower, receiver) = watch::channel(followed);
        let is_new = change == ContainerChange::Created;
        spawn_local(LogFollower::run(
            id.clone(),
            is_new,
            receiver,
            self.context.clone(),
        ));
        let registered = RegisteredContainer {
            engine: client.address.clone(),
            name: name.clone(),
            is_running: false,
            follower,
        };
        self.containers.insert(id.clone(), registered);
    }

    /// Returns the name of a container's log. Names are unique only within one engine, so this is the name that the
    /// container collector has chosen, or will choose.
    fn unique_name(&self, engine: &EngineAddress, container: &ContainerIdentity) -> String {
        let name = &container.name;
        if self.engines.len() == 1 {
            return name.clone();
        }

        let saved = StateFile::open(&self.config.state_dir);
        if let Some(saved) = saved.previous().get(&container.id)
            && saved.name.split('@').next() == Some(name)
        {
            return saved.name.clone();
        }

        let mut others = self.containers.values();
        if others.any(|other| other.engine != *engine && other.follower.borrow().log.name == *name)
        {
            format!("{name}@{}", short_name(&engine.to_string()))
        } else {
            name.clone()
        }
    }
}

/// Passes the events and the lists of an engine to the registry, and connects again whenever that fails.
pub(super) async fn watch_engine(address: EngineAddress, registry: Rc<RefCell<FollowerRegistry>>) {
    loop {
        let Err(error) = watch_connection(&address, &registry).await;
        debug!(%error, "the containers whose logs are stored cannot be watched");
        sleep(RECONNECT_DELAY).await;
    }
}

async fn watch_connection(
    address: &EngineAddress,
    registry: &RefCell<FollowerRegistry>,
) -> Result<!, EngineError> {
    // The events are requested before the list, so that no change is missed between the two.
    let client = Arc::new(DockerClient::connect(address).await?);
    let mut events = client.events_with_connections().await?;
    let mut list_ticks = interval(LIST_INTERVAL);
    let mut is_first_list = true;

    // A list can take seconds, and the start of a short-lived container cannot wait for it. So events are processed
    // meanwhile, and the list is not believed about the containers that they have changed.
    let mut listing = None;
    let mut changed = HashSet::new();
    loop {
        tokio::select! {
            event = events.next() => {
                let event = event?;
                if registry.borrow_mut().on_event(&client, &event) && listing.is_some() {
                    changed.insert(container_id(&event).to_owned());
                }
            }
            _ = list_ticks.tick(), if listing.is_none() => listing = Some(Box::pin(list_containers(&client))),
            Some(listed) = OptionFuture::from(listing.as_mut()) => {
                registry.borrow_mut().on_list(&client, listed?, &changed, is_first_list);
                is_first_list = false;
                listing = None;
                changed.clear();
            }
        }
    }
}

async fn list_containers(client: &DockerClient) -> Result<Vec<ListedContainer>, EngineError> {
    let mut listed = Vec::new();
    for summary in client.list().await? {
        let state = state_name(summary.state);
        let mut identity = ContainerIdentity::from_summary(summary);
        // The list has the id of an image whose name now belongs to another. Filters need the name.
        if identity.image.starts_with("sha256:")
            && let Ok(Some(details)) = client.inspect(&identity.id).await
            && let Some(image) = details.config.and_then(|config| config.image)
        {
            identity.image = image;
        }
        listed.push(ListedContainer { identity, state });
    }
    Ok(listed)
}
