//! The known containers, and the records that are written about them.
//!
//! The input is messages from the container engine ([`DockerUpdate`]). The output is records: the description of
//! a container (`info`), its events (`events`), and its samples at each measurement. This code reads the
//! kernel's files, but it never waits and never sends requests to the engine. All requests are sent by
//! `super::watcher`.
//!
//! An event is written before the first sample that shows its effect. This is possible because the event
//! and the container's new state come in the same message. If that state already shows a later exit, samples wait for
//! the event of the exit. If an event was missed because the engine was not available, it is derived from the
//! container's changed state and written once. If the engine's own event arrives later, it is ignored.
//!
//! While the engine is not available, containers whose files can be read are still measured, because readable files
//! show that a container runs. Nothing is written about the other containers, because their state is not known.
//!
//! Names are unique only within one engine. A container whose name another engine's container already has is reported
//! as `NAME@ENGINE`, and keeps that name.
//!
//! Invariants: there are at most `CONTAINERS_MAX` containers, and a container that has exited never displaces a running
//! one; no samples are written for a container that was removed or is filtered out; files are open only for running
//! containers.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use aklight_checks::probe::CHECK_LABEL;
use bollard::models::ContainerStatsResponse;
use tracing::warn;

use super::DockerConfig;
use super::NO_ENGINE;
use super::cgroup::CgroupHierarchies;
use super::container::{Container, MetricSource, TickContext, host_oom_kills};
use super::details::{ContainerDetails, ContainerExit, removal};
use super::discovery::short_name;
use super::events::{ContainerEvent, EngineEventKind};
use super::filter::ContainerFilter;
use super::networks::resolve_networks;
use super::reading::ContainerReading;
use super::state_file::{SavedContainer, StateFile};
use super::topics::ContainerTopics;
use crate::apps::{CheckTarget, SCRAPE_LABEL, ScrapeTarget};
use crate::host::cpu::HostCpuTimes;
use crate::host::{ClockReading, memory};
use crate::pipe::PipeBuffer;
use crate::sample::Sample;
use crate::ticker::round_up_to_ticks;

/// The maximum number of containers that are watched. A host usually runs about fifty.
pub(crate) const CONTAINERS_MAX: usize = 1024;

/// The interval, in microseconds, for five of a container's ten metrics: process count, throttling,
/// pressure, swap use and restarts. These metrics are not needed every second.
const SLOW_INTERVAL_US: u64 = 5_000_000;

/// A message with information from the container engine.
#[derive(Debug)]
pub enum DockerUpdate {
    /// The current details of a container. If an event caused the request for these details, that event is
    /// included.
    Inspected(Box<ContainerDetails>, Option<ContainerEvent>),
    /// A container's id and an event. The container's details were not requested or are not available.
    Event(String, ContainerEvent),
    /// The ids of all existing containers.
    Listed(HashSet<String>),
    /// A container's id, its measurements from the container engine, and the time at which they arrived.
    Stats(String, Box<ContainerStatsResponse>, ClockReading),
    /// The container engine is not available. The string gives the reason.
    Disconnected(String),
}

#[derive(Debug, PartialEq, Eq)]
enum EngineStatus {
    /// The engine has not listed its containers yet.
    Connecting,
    Connected,
    /// The engine is not available, for this reason.
    Disconnected(String),
}

/// A container that is watched, or that an earlier run of the producer saved.
struct KnownContainer<'a> {
    id: &'a str,
    engine: &'a str,
    name: &'a str,
}

/// All containers that the producer watches, and whether their engines are available.
#[derive(Debug)]
pub struct ContainerRegistry {
    producer: String,
    filter: ContainerFilter,
    /// As in [`DockerConfig`].
    series_labels: Vec<String>,
    hierarchies: CgroupHierarchies,
    containers: BTreeMap<String, Container>,
    state_file: StateFile,
    /// The engines, by address.
    engines: BTreeMap<Rc<str>, EngineStatus>,
    has_configured_engines: bool,
    /// Whether containers may have been added, removed or renamed, or may have joined another container's network,
    /// since the last measurement.
    changed: bool,
    overflowed: bool,
    /// The number of ticks between two samples of a low-frequency metric (see `SLOW_INTERVAL_US`).
    slow_ticks: u64,
    slow_interval_us: u64,
    ticks: u64,
    buffer: Vec<u8>,
}

impl ContainerRegistry {
    /// Creates an empty registry.
    #[must_use]
    pub fn new(config: &DockerConfig, hierarchies: CgroupHierarchies, tick_us: u64) -> Self {
        let slow_interval_us = round_up_to_ticks(SLOW_INTERVAL_US, tick_us);
        Self {
            producer: config.producer.clone(),
            filter: config.filter.clone(),
            series_labels: config.series_labels.clone(),
            hierarchies,
            containers: BTreeMap::new(),
            state_file: StateFile::open(&config.state_dir),
            engines: BTreeMap::new(),
            has_configured_engines: !config.addresses.is_empty(),
            changed: false,
            overflowed: false,
            slow_ticks: slow_interval_us / tick_us,
            slow_interval_us,
            ticks: 0,
            buffer: Vec::new(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.containers.len()
    }

    /// Adds the engine at an address. Returns whether it is new.
    pub(crate) fn add_engine(&mut self, engine: &str) -> bool {
        let is_new = !self.engines.contains_key(engine);
        self.engines
            .entry(engine.into())
            .or_insert(EngineStatus::Connecting);
        is_new
    }

    /// Returns why an engine is not available, or an empty string. While one engine works, an error of another counts
    /// only if that one was configured or has containers: the sockets of other users may refuse this process.
    pub(crate) fn engine_error(&self) -> &str {
        if self.engines.is_empty() {
            return NO_ENGINE;
        }

        let is_disconnected =
            |status: &EngineStatus| matches!(status, EngineStatus::Disconnected(_));
        let every_error_counts =
            self.has_configured_engines || self.engines.values().all(is_disconnected);
        for (engine, status) in &self.engines {
            if let EngineStatus::Disconnected(error) = status
                && (every_error_counts || self.has_containers(engine))
            {
                return error;
            }
        }
        ""
    }

    fn has_containers(&self, engine: &str) -> bool {
        self.containers
            .values()
            .any(|container| *container.engine == *engine)
    }

    /// Returns the engines and ids of the containers that their engine must measure, because their files are not
    /// visible to this process.
    pub(crate) fn stats_targets(&self) -> impl Iterator<Item = (Rc<str>, String)> {
        self.containers
            .iter()
            .filter(|(_, container)| matches!(container.source, MetricSource::Engine))
            .map(|(id, container)| (container.engine.clone(), id.clone()))
    }

    /// Returns the exporters of the running containers that have the label `aklight.scrape`.
    pub(crate) fn scrape_targets(&self, interval: Duration) -> impl Iterator<Item = ScrapeTarget> {
        self.containers
            .values()
            .filter_map(move |Container { details, .. }| {
                if !details.is_running() {
                    return None;
                }
                let label = details.labels.get(SCRAPE_LABEL)?;
                let address = self.address_of(details)?;
                let job = details
                    .labels
                    .get("com.docker.compose.service")
                    .unwrap_or(&details.name);
                ScrapeTarget::from_container(
                    label,
                    address,
                    job,
                    &details.name,
                    &self.producer,
                    interval,
                )
            })
    }

    /// Returns the checks of the running containers that have the label `aklight.check`.
    pub(crate) fn check_targets(&self) -> impl Iterator<Item = CheckTarget> {
        self.containers
            .values()
            .filter(|container| container.details.is_running())
            .filter_map(|Container { details, .. }| {
                let label = details.labels.get(CHECK_LABEL)?;
                let address = self.address_of(details);
                Some(CheckTarget::from_container(
                    label,
                    address,
                    &details.name,
                    &self.producer,
                ))
            })
    }

    /// Returns the address of a container, or that of the container whose network it has joined.
    fn address_of(&self, details: &ContainerDetails) -> Option<IpAddr> {
        let owner = details
            .joined_network()
            .and_then(|id| self.containers.get(id));
        owner.map_or(details.address, |owner| owner.details.address)
    }

    /// Processes a message from the engine at the address `engine`.
    pub fn apply(
        &mut self,
        engine: &str,
        update: DockerUpdate,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let status = match &update {
            DockerUpdate::Disconnected(reason) => EngineStatus::Disconnected(reason.clone()),
            _ => EngineStatus::Connected,
        };
        self.engines.insert(engine.into(), status);
        if !matches!(update, DockerUpdate::Stats(..)) {
            self.changed = true;
        }

        match update {
            DockerUpdate::Inspected(details, _) if !self.claim(engine, &details.id) => {}
            DockerUpdate::Event(id, _) if !self.claim(engine, &id) => {}
            DockerUpdate::Inspected(details, cause) => {
                self.on_inspected(engine, *details, cause, now, out)
            }
            DockerUpdate::Event(id, event) => self.on_event(&id, &event, now, out),
            DockerUpdate::Listed(ids) => self.on_listed(engine, &ids, now, out),
            DockerUpdate::Stats(id, stats, time) => {
                if let Some(container) = self.containers.get_mut(&id)
                    && matches!(container.source, MetricSource::Engine)
                {
                    let limit_cpus =
                        Some(container.details.limit_cpus).filter(|limit| *limit > 0.0);
                    let reading = ContainerReading::from_stats(*stats, time, limit_cpus);
                    container.write_samples(reading, None, out);
                }
            }
            DockerUpdate::Disconnected(_) => {}
        }
    }

    /// Reports the containers of `engine` that are missing from its list `ids` as removed.
    fn on_listed(
        &mut self,
        engine: &str,
        ids: &HashSet<String>,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let removed: Vec<String> = self
            .containers
            .iter()
            .filter(|(id, container)| *container.engine == *engine && !ids.contains(*id))
            .map(|(id, _)| id.clone())
            .collect();
        for id in removed {
            let destroyed = ContainerEvent {
                action: EngineEventKind::Destroy,
                ts_ms: now.wall_ms,
            };
            self.on_event(&id, &destroyed, now, out);
        }

        // An engine's address may have changed since the last run, so any engine may have its containers.
        let all_responded = self
            .engines
            .values()
            .all(|status| *status != EngineStatus::Connecting);
        let is_complete = |address: &str| {
            address == engine || (all_responded && !self.engines.contains_key(address))
        };
        for (id, saved) in self.state_file.take_missing(engine, ids, is_complete) {
            self.report_removed(&id, &saved, now, out);
        }
    }

    /// Returns whether `engine` reports a container. If two addresses lead to one engine, the first to describe a
    /// container reports it as long as it is connected.
    fn claim(&mut self, engine: &str, id: &str) -> bool {
        let Some(container) = self.containers.get_mut(id) else {
            return true;
        };
        if self.engines.get(&container.engine) != Some(&EngineStatus::Connected) {
            container.engine = engine.into();
        }
        *container.engine == *engine
    }

    /// Returns the watched containers, and the saved ones whose engine is known.
    fn known_containers(&self) -> impl Iterator<Item = KnownContainer<'_>> {
        let watched = self
            .containers
            .iter()
            .map(|(id, container)| KnownContainer {
                id,
                engine: &container.engine,
                name: &container.details.name,
            });
        let saved = self
            .state_file
            .previous()
            .iter()
            .filter(|(_, saved)| self.engines.contains_key(saved.engine.as_str()))
            .map(|(id, saved)| KnownContainer {
                id,
                engine: &saved.engine,
                name: &saved.name,
            });
        watched.chain(saved)
    }

    /// Returns the name under which a container of `engine` is reported.
    fn unique_name(&self, engine: &str, details: &ContainerDetails) -> String {
        let id = details.id.as_str();
        let prefix = format!("{}@", details.name);
        let former = self
            .known_containers()
            .find(|other| other.id == id && other.name.starts_with(&prefix));
        if let Some(former) = former {
            return former.name.to_owned();
        }

        let is_taken = |name: &str| {
            self.known_containers()
                .any(|other| other.id != id && other.engine != engine && other.name == name)
        };
        if !is_taken(&details.name) {
            return details.name.clone();
        }
        let qualified = format!("{prefix}{}", short_name(engine));
        if !is_taken(&qualified) {
            return qualified;
        }
        format!("{prefix}{id:.12}")
    }

    /// Measures all running containers, and writes the state of each container.
    pub fn tick(&mut self, now: ClockReading, out: &mut PipeBuffer) {
        // A read error is ignored. The containers' states can still be reported, because they come from the container
        // engine and not from these files.
        let host_cpu = HostCpuTimes::read(self.hierarchies.root()).ok();
        let is_slow_tick = self.ticks.is_multiple_of(self.slow_ticks);
        self.ticks += 1;

        let has_swap = is_slow_tick && memory::has_swap(self.hierarchies.root());
        let tick = TickContext {
            now,
            host_cpu,
            is_slow_tick,
            has_swap,
        };
        let kills = host_oom_kills(self.hierarchies.root());

        if std::mem::take(&mut self.changed) {
            self.state_file.write(self.containers.values());
            for (id, network) in resolve_networks(&self.containers) {
                if let Some(container) = self.containers.get_mut(&id) {
                    container.set_network(network, now, out);
                }
            }
        }

        for container in self.containers.values_mut() {
            let alive = container.read(&self.hierarchies, &mut self.buffer, &tick, out);
            if alive {
                container.host_oom_kills = kills;
            }
            let is_connected =
                self.engines.get(&container.engine) == Some(&EngineStatus::Connected);
            if is_connected || alive {
                container.report_state(&tick, out);
            }
            if now.monotonic_us >= container.next_info_us && is_connected {
                container.read_limits(&self.hierarchies);
                container.report_info(now, out);
            }
        }
    }

    fn on_inspected(
        &mut self,
        engine: &str,
        mut details: ContainerDetails,
        cause: Option<ContainerEvent>,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let id = details.id.clone();
        if !self
            .filter
            .matches(&details.name, &details.image, &details.labels)
        {
            // The filter excludes the container now, but the container may have been watched earlier under another
            // name. If so, it is reported as removed.
            if let Some(mut container) = self.containers.remove(&id) {
                container.report_removal(now, out);
            } else if let Some(saved) = self.state_file.take(&id) {
                self.report_removed(&id, &saved, now, out);
            }
            return;
        }

        details.name = self.unique_name(engine, &details);
        details.select_series_labels(&self.series_labels);
        let topics = ContainerTopics::new(&self.producer, &details.name, &id);
        if let Some(container) = self.containers.get_mut(&id) {
            let before = container.replace_details(details, cause.as_ref());
            match cause {
                Some(event) => {
                    if before.is_running() || event.action == EngineEventKind::Start {
                        container.detect_early_exit(now);
                    }
                    container.infer_oom_kill(&event, self.hierarchies.root());
                    container.report_event(&event, now, out);
                }
                None => container.report_missed_events(&before, now, out),
            }

            let renamed = container.topics != topics;
            if renamed {
                container.rename(topics, now, out);
            }
            let after = &container.details;
            let is_other_run = after.pid != before.pid
                || after.started_ms != before.started_ms
                || after.is_running() != before.is_running();
            if is_other_run {
                container.open(&self.hierarchies, now, &mut self.buffer);
            }

            container.read_limits(&self.hierarchies);
            if renamed || container.details.info_differs_from(&before) {
                container.report_info(now, out);
            }
        } else {
            details.warn_of_omitted_labels();
            self.add_container(engine, details, topics, cause, now, out);
        }
    }

    /// Begins to watch a container, if there is room for it.
    fn add_container(
        &mut self,
        engine: &str,
        mut details: ContainerDetails,
        topics: ContainerTopics,
        cause: Option<ContainerEvent>,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        if self.containers.len() >= CONTAINERS_MAX {
            if !std::mem::replace(&mut self.overflowed, true) {
                warn!(
                    "there are more than {CONTAINERS_MAX} containers: only as many are \
                     measured, running ones first; choose them with --include and --exclude"
                );
            }
            if !details.is_running() || !self.evict_oldest_exited(now, out) {
                return;
            }
        }

        let id = details.id.clone();
        let has_missed_exit = cause.is_none() && self.state_file.has_missed_exit(&details);
        let mut before = topics.clone();
        if let Some(saved) = self.state_file.take(&id) {
            before = ContainerTopics::new(&self.producer, &saved.name, &id);
            saved.apply_to(&mut details);
        }

        let mut container = Container::new(
            engine.into(),
            details,
            before,
            self.hierarchies.name(),
            self.slow_interval_us,
        );
        if container.topics != topics {
            container.rename(topics, now, out);
        }

        if let Some(event) = cause {
            if event.action == EngineEventKind::Start {
                container.detect_early_exit(now);
            }
            container.report_event(&event, now, out);
        } else if has_missed_exit {
            container.report_missed_exit(now, out);
        }

        container.open(&self.hierarchies, now, &mut self.buffer);
        container.report_info(now, out);

        let ContainerDetails { name, labels, .. } = &container.details;
        let label = labels.get(SCRAPE_LABEL);
        if label.is_some_and(|label| !ScrapeTarget::is_valid_label(label)) {
            warn!(
                "the label {SCRAPE_LABEL} of {name} is ignored: write a port, as in 9100 or 9100/metrics"
            );
        }
        self.containers.insert(id, container);
    }

    /// Writes an `info` record which reports that a container is no longer watched. Used for a container that the
    /// producer knows only from an earlier run.
    fn report_removed(
        &self,
        id: &str,
        saved: &SavedContainer,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let topics = ContainerTopics::new(&self.producer, &saved.name, id);
        let last_info = removal(id, now.wall_ms);
        out.push_retained(&topics.info(), &Sample::from_payload(&last_info));
    }

    /// Frees a slot for a new container by removing the container that exited first. Returns whether a container was
    /// removed.
    fn evict_oldest_exited(&mut self, now: ClockReading, out: &mut PipeBuffer) -> bool {
        let oldest = self
            .containers
            .iter()
            .filter(|(_, container)| !container.details.is_running())
            .min_by_key(|(_, container)| container.details.finished_ms);
        let Some(id) = oldest.map(|(id, _)| id.clone()) else {
            return false;
        };

        if let Some(mut container) = self.containers.remove(&id) {
            container.report_removal(now, out);
        }
        true
    }

    fn on_event(
        &mut self,
        id: &str,
        event: &ContainerEvent,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        container.infer_oom_kill(event, self.hierarchies.root());
        if let EngineEventKind::Die(code) = event.action {
            let details = &mut container.details;
            let code = code.unwrap_or(details.exit_code);
            if details.is_running() {
                details.finished_ms = Some(event.ts_ms);
            }
            *details = details.as_exited(ContainerExit {
                code,
                oom_killed: false,
                stop_requested: details.stop_requested,
            });
            container.source = MetricSource::Stopped;
        }

        container.report_event(event, now, out);
        if event.action == EngineEventKind::Destroy {
            container.report_removal(now, out);
            self.containers.remove(id);
        }
    }
}

#[cfg(test)]
mod tests;
