//! The watcher: connects to the container engine, and forwards the events and the descriptions of the
//! containers.
//!
//! ```text
//!  get the version ──► open the event stream ──► list containers ──► forward events, list again
//!    ▲       │                  │                      │                       │
//!    └─ backoff ◄───────────────┴───── any error ──────┴───────────────────────┘
//! ```
//!
//! The event stream is opened before the list of containers is requested, so that no change is missed between the two.
//! After a lost connection, the stream resumes where it ended, as far as the engine retains its events. The engine then
//! replays the missed events. They are forwarded before the list, because they show more of what happened than the list
//! does. As a check, the list is requested again every half minute (with Podman, every three seconds). A container that
//! is missing from the list is treated as removed. If a container appears in the list without an event, the watcher
//! requests its details. The filter is applied to these details, because the list may give a different name for the
//! container or its image.
//!
//! A container that the engine cannot describe is skipped and logged once, so that one broken container does not hide
//! all others. The watcher requests the container's details again after the next list.
//!
//! Requests are sent one after the other, so that changes are forwarded in the order in which they happened. But a
//! request without a quick response continues in the background, and the watcher sends requests about other containers
//! in the meantime. Until that response arrives, the watcher defers the container's events, and does not treat the
//! container as removed even if a list omits it.
//!
//! The watcher only forwards messages. [`super::containers`] receives them and decides what to do.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use backon::{BackoffBuilder, ExponentialBuilder};
use bollard::models::{ContainerSummary, EventMessage};
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{info, warn};

use super::DockerConfig;
use super::client::{DockerClient, EventStream};
use super::containers::{CONTAINERS_MAX, DockerUpdate};
use super::details::{RUNNING, listed_name, state_name};
use super::engine::{EngineAddress, EngineError};
use super::events::{ContainerEvent, EngineEventKind, container_id, event_nanos};
use super::filter::ContainerFilter;
use super::request::{
    ContainerData, DockerRequest, DockerResponse, PAST_EVENTS_MAX, REPLAY_IDLE_TIMEOUT,
};
use crate::host::ClockReading;

/// How often the list of containers is requested even if no event arrives.
const LIST_INTERVAL: Duration = Duration::from_secs(30);

/// The interval at which the list of containers is requested from Podman. It is short because Podman often sends no
/// event for a stop, so the stop must be detected from the state `stopping` in the list. That state lasts until the
/// container has exited, which takes up to ten seconds if the container ignores SIGTERM.
const LIST_INTERVAL_PODMAN: Duration = Duration::from_secs(3);

/// The initial reconnect backoff. It doubles with each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// The maximum reconnect backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The number of consecutive requests without a response after which the watcher assumes that the whole container
/// engine hangs, not just one container.
const TIMEOUTS_MAX: u32 = 3;

/// How long the watcher waits for a response before it moves on to other containers. The wait is short because a
/// container engine usually responds within milliseconds, and the other containers must be measured every second.
const INLINE_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of requests that wait for a response in the background. The limit keeps requests from piling up
/// at a busy container engine.
const BACKGROUND_REQUESTS_MAX: usize = 8;

/// The maximum number of characters in the message that explains why the container engine cannot be queried.
const ERROR_CHARS_MAX: usize = 300;

/// The engines and ids of the containers that their engine must measure, because their cgroup files are not visible to
/// this process.
pub type StatsTargets = Rc<std::cell::RefCell<Vec<(Rc<str>, String)>>>;

/// Watches the containers of a container engine, and reports their events and descriptions through a channel.
pub struct EngineWatcher<'a> {
    address: EngineAddress,
    /// The address as text, which identifies the engine in updates.
    engine: Rc<str>,
    config: &'a DockerConfig,
    clock: &'a SharedClock,
    stats_interval: Duration,
    updates: Sender<(Rc<str>, DockerUpdate)>,
    stats_targets: StatsTargets,
    /// For each known container, the state (such as `running`) that the container engine last reported.
    states: HashMap<String, String>,
    /// The ids of the containers for which a request to the container engine failed. Only the first failure for each
    /// container is logged.
    skipped: HashSet<String>,
    /// The requests that wait for a response in the background.
    background: JoinSet<DockerResponse>,
    /// The containers that have a pending request in the background. Each entry holds the container's events that
    /// arrived after the request was sent.
    deferred: HashMap<String, Vec<ContainerEvent>>,
    /// How many requests about containers have timed out since the container engine last responded.
    timeouts: u32,
    /// How many requests about containers the container engine has completed.
    response_count: u64,
    /// The time of the newest event, in Unix nanoseconds of the container engine's clock.
    newest_event: Option<u64>,
    logged_state: ConnectionState,
}

/// The connection state that was logged last, so that it is not logged again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Unknown,
    Connected,
    Disconnected,
}

impl<'a> EngineWatcher<'a> {
    pub fn new(
        address: EngineAddress,
        config: &'a DockerConfig,
        clock: &'a SharedClock,
        stats_interval: Duration,
        updates: Sender<(Rc<str>, DockerUpdate)>,
        stats_targets: StatsTargets,
    ) -> Self {
        Self {
            engine: address.to_string().into(),
            address,
            config,
            clock,
            stats_interval,
            updates,
            stats_targets,
            states: HashMap::new(),
            skipped: HashSet::new(),
            background: JoinSet::new(),
            deferred: HashMap::new(),
            timeouts: 0,
            response_count: 0,
            newest_event: None,
            logged_state: ConnectionState::Unknown,
        }
    }

    /// Runs forever. Connects again when the connection to the container engine is lost.
    pub async fn run(mut self) -> ! {
        let backoff = ExponentialBuilder::new()
            .with_min_delay(BACKOFF_MIN)
            .with_max_delay(BACKOFF_MAX)
            .without_max_times();
        let mut delays = backoff.build();
        loop {
            let Err(error) = self.watch_engine().await;
            self.background = JoinSet::new();
            for (id, events) in std::mem::take(&mut self.deferred) {
                for event in events {
                    self.send_update(DockerUpdate::Event(id.clone(), event))
                        .await;
                }
            }

            // The error text is shortened because it is sent to the parent process in a line of limited length.
            let reason = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
            self.send_update(DockerUpdate::Disconnected(reason)).await;
            if self.logged_state == ConnectionState::Connected {
                delays = backoff.build();
            }
            if self.logged_state != ConnectionState::Disconnected {
                warn!("the container engine is unavailable: {error}; retrying with backoff");
                self.logged_state = ConnectionState::Disconnected;
            }
            sleep(delays.next().unwrap_or(BACKOFF_MAX)).await;
        }
    }

    /// Watches one container engine until the connection fails.
    async fn watch_engine(&mut self) -> Result<!, EngineError> {
        let client = Arc::new(DockerClient::connect(&self.address).await?);
        let mut events = client.events(self.newest_event, None).await?;
        if self.newest_event.is_some() {
            self.replay_missed_events(&client, &mut events).await?;
        }

        self.states.clear();
        self.timeouts = 0;
        let listed = self.list(&client).await?;
        info!("watching {listed} containers of {}", client.description());
        self.logged_state = ConnectionState::Connected;

        let list_interval = if client.is_podman {
            LIST_INTERVAL_PODMAN
        } else {
            LIST_INTERVAL
        };
        let mut list_ticks = interval(list_interval);
        let mut stats_ticks = interval(self.stats_interval);
        stats_ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        list_ticks.tick().await;

        loop {
            tokio::select! {
                event = events.next() => self.on_message(&client, &event?).await?,
                Some(Ok(response)) = self.background.join_next() => self.on_background_response(&client, response).await?,
                _ = list_ticks.tick() => {
                    self.list(&client).await?;
                }
                _ = stats_ticks.tick() => self.request_container_stats(&client).await?,
            }
        }
    }

    async fn replay_missed_events(
        &mut self,
        client: &Arc<DockerClient>,
        events: &mut EventStream,
    ) -> Result<(), EngineError> {
        let newest = self.newest_event;
        for _ in 0..PAST_EVENTS_MAX {
            let Ok(event) = timeout(REPLAY_IDLE_TIMEOUT, events.next()).await else {
                break;
            };
            let event = event?;
            // A reopened event stream repeats the last handled event, so events up to its time (`newest`) are skipped.
            // Live events are not filtered like this, because the container engine reports simultaneous events in any
            // order, and its clock may be set back.
            if Some(event_nanos(&event)) > newest {
                self.on_message(client, &event).await?;
            }
        }
        Ok(())
    }

    async fn on_message(
        &mut self,
        client: &Arc<DockerClient>,
        event: &EventMessage,
    ) -> Result<(), EngineError> {
        self.newest_event = self.newest_event.max(Some(event_nanos(event)));
        self.on_event(client, container_id(event), ContainerEvent::new(event))
            .await
    }

    async fn on_event(
        &mut self,
        client: &Arc<DockerClient>,
        id: &str,
        event: ContainerEvent,
    ) -> Result<(), EngineError> {
        if let Some(events) = self.deferred.get_mut(id) {
            events.push(event);
            return Ok(());
        }

        match event.action {
            // The container no longer exists, so its details cannot be requested.
            EngineEventKind::Destroy => self.forward_event(id, event).await,
            // A signal alone does not change the container, so its details are not requested.
            EngineEventKind::Kill(_) => {
                self.send_update(DockerUpdate::Event(id.to_owned(), event))
                    .await
            }
            _ => {
                return self
                    .send_request(client, id, DockerRequest::Inspect(Some(event)))
                    .await;
            }
        }
        Ok(())
    }

    /// Forwards a container's event without first requesting the container's details from the engine.
    async fn forward_event(&mut self, id: &str, event: ContainerEvent) {
        self.states.remove(id);
        self.send_update(DockerUpdate::Event(id.to_owned(), event))
            .await;
    }

    /// Requests information about a container, unless another request about it still waits for a response.
    async fn send_request(
        &mut self,
        client: &Arc<DockerClient>,
        id: &str,
        request: DockerRequest,
    ) -> Result<(), EngineError> {
        if self.deferred.contains_key(id) {
            return Ok(());
        }

        let wait = if self.deferred.len() >= BACKGROUND_REQUESTS_MAX {
            Duration::MAX
        } else if self.skipped.contains(id) {
            // An earlier request about this container failed. So the new request runs in the background, and this
            // function does not wait for its response.
            Duration::ZERO
        } else {
            INLINE_TIMEOUT
        };

        let count = self.response_count;
        let with_output = self.config.send_logs;
        let mut pending = Box::pin(request.send(client.clone(), id.to_owned(), count, with_output));
        match timeout(wait, &mut pending).await {
            Ok(response) => self.on_response(response).await,
            Err(_) => {
                self.deferred.insert(id.to_owned(), Vec::new());
                self.background.spawn(pending);
                Ok(())
            }
        }
    }

    /// Handles the container engine's response to a background request about a container. Then handles the container's
    /// events that were deferred during the request.
    async fn on_background_response(
        &mut self,
        client: &Arc<DockerClient>,
        response: DockerResponse,
    ) -> Result<(), EngineError> {
        let id = response.id.clone();
        let events = self.deferred.remove(&id).unwrap_or_default();
        let timed_out = matches!(response.result, Err(EngineError::Timeout(_)));
        self.on_response(response).await?;
        for event in events {
            if timed_out {
                self.forward_event(&id, event).await;
            } else {
                self.on_event(client, &id, event).await?;
            }
        }
        Ok(())
    }

    async fn on_response(&mut self, response: DockerResponse) -> Result<(), EngineError> {
        let DockerResponse {
            id,
            request,
            result,
            response_count,
        } = response;
        match (self.classify_result(&id, result, response_count)?, request) {
            (Some(ContainerData::Details(Some(details))), DockerRequest::Inspect(cause)) => {
                self.states.insert(id, details.state.clone());
                self.send_update(DockerUpdate::Inspected(details, cause))
                    .await;
            }
            (Some(ContainerData::Stats(Some(stats))), _) => {
                let now = ClockReading::now(self.clock);
                self.send_update(DockerUpdate::Stats(id, stats, now)).await;
            }
            (_, DockerRequest::Inspect(Some(event))) => self.forward_event(&id, event).await,
            _ => {}
        }
        Ok(())
    }

    /// Classifies the result of a request about one container. Returns the response if there is one, `None` if the
    /// failure concerns only this container, and an error if the whole container engine has failed.
    fn classify_result(
        &mut self,
        id: &str,
        result: Result<ContainerData, EngineError>,
        response_count: u64,
    ) -> Result<Option<ContainerData>, EngineError> {
        let error = match result {
            Err(error @ EngineError::Timeout(_)) => {
                if response_count == self.response_count {
                    self.timeouts += 1;
                }
                if self.timeouts >= TIMEOUTS_MAX {
                    return Err(error);
                }
                error
            }
            Err(
                error @ (EngineError::ErrorStatus { .. } | EngineError::InvalidResponse { .. }),
            ) => error,
            Err(error) => return Err(error),
            Ok(result) => {
                self.timeouts = 0;
                self.response_count += 1;
                return Ok(Some(result));
            }
        };

        if self.skipped.insert(id.to_owned()) {
            warn!("a container is skipped until the engine responds to requests about it: {error}");
        }
        Ok(None)
    }

    /// Requests the list of containers, and the details of those that are new or have changed. Returns the number of
    /// containers to watch.
    async fn list(&mut self, client: &Arc<DockerClient>) -> Result<usize, EngineError> {
        let mut listed = Vec::new();
        for mut summary in client.list().await? {
            let id = summary.id.take().unwrap_or_default();
            let state = state_name(summary.state);
            if self.states.contains_key(&id) || may_match(summary, &self.config.filter) {
                listed.push((id, state));
            }
        }

        let mut ids: HashSet<String> = listed.iter().map(|(id, _)| id.clone()).collect();
        let is_exit_unreported = self
            .states
            .iter()
            .any(|(id, state)| state == RUNNING && !ids.contains(id));
        self.states.retain(|id, _| ids.contains(id));
        self.skipped.retain(|id| ids.contains(id));

        // A container with `--rm` can be gone before the event of its exit is read, and only that event has the exit
        // code. If there is none, the next list reports the removal.
        if is_exit_unreported {
            return Ok(listed.len());
        }

        // `deferred` holds the containers for which a request to the container engine is still pending. They are added
        // to `ids`, so that they are not treated as removed.
        ids.extend(self.deferred.keys().cloned());

        // `ids` shows the receiver which containers were removed. It is sent before the details of new containers,
        // because a new container may reuse the name of a removed one.
        self.send_update(DockerUpdate::Listed(ids)).await;

        // If there are too many containers, running ones have priority over those that have exited but were not
        // removed.
        let running = listed.iter().filter(|(_, state)| state == RUNNING).count();
        let mut capacity = (CONTAINERS_MAX + 1).saturating_sub(running);
        listed.retain(|(_, state)| {
            if state == RUNNING {
                return true;
            }
            if capacity == 0 {
                return false;
            }
            capacity -= 1;
            true
        });
        listed.truncate(CONTAINERS_MAX + 1);

        // `listed` begins with the newest container. It is reversed, so that the oldest container is described first.
        // An older container may have been renamed, and the producer must learn this before it can report a newer
        // container under the old name.
        for (id, state) in listed.iter().rev() {
            if self.states.get(id) != Some(state) {
                self.send_request(client, id, DockerRequest::Inspect(None))
                    .await?;
            }
        }
        Ok(listed.len())
    }

    /// Requests the stats of the containers whose cgroup files are not visible to this process.
    async fn request_container_stats(
        &mut self,
        client: &Arc<DockerClient>,
    ) -> Result<(), EngineError> {
        let stats_targets = self.stats_targets.borrow().clone();
        for (engine, id) in stats_targets {
            if engine == self.engine {
                self.send_request(client, &id, DockerRequest::Stats).await?;
            }
        }
        Ok(())
    }

    async fn send_update(&self, update: DockerUpdate) {
        // Sending fails only if the receiver is closed, which happens only when this process ends.
        let _ = self.updates.send((self.engine.clone(), update)).await;
    }
}

/// Returns whether a listed container may match the filter, so that its details are worth requesting. The result is
/// always true if the container's image is given only by id, because the filter cannot be applied without the
/// image's name.
fn may_match(summary: ContainerSummary, filter: &ContainerFilter) -> bool {
    let name = listed_name(&summary).to_owned();
    let image = summary.image.unwrap_or_default();
    let labels = summary.labels.into_iter().flatten().collect();
    image.starts_with("sha256:") || filter.matches(&name, &image, &labels)
}
