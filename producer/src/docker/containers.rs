//! The known containers, and the records that are written about them.
//!
//! The input is messages from the container engine ([`DockerUpdate`]). The output is records: the description of
//! a container (`info`), its events (`events`), and its samples at each measurement. This code reads the
//! kernel's files, but it never waits and never sends requests to the engine. All requests are sent by
//! `super::watcher`.
//!
//! An event is written before the first sample that shows its effect. This is possible because the event
//! and the container's new state come in the same message. If an event was missed because the engine was
//! not available, it is derived from the container's changed state and written once. If the engine's own
//! event arrives later, it is ignored.
//!
//! While the engine is not available, containers whose files can be read are still measured, because readable files
//! show that a container runs. Nothing is written about the other containers, because their state is not known.
//!
//! Invariants: there are at most `CONTAINERS_MAX` containers, and a container that has exited never displaces a running
//! one; no samples are written for a container that was removed or is filtered out; files are open only for running
//! containers.

use std::collections::{BTreeMap, HashSet};

use bollard::models::ContainerStatsResponse;
use tracing::warn;

use super::DockerConfig;
use super::cgroup::CgroupHierarchies;
use super::container::{Container, MetricSource, TickContext, host_oom_kills};
use super::details::{ContainerDetails, presence};
use super::events::{ContainerEvent, EngineEventKind};
use super::filter::ContainerFilter;
use super::networks::resolve_networks;
use super::reading::ContainerReading;
use super::state_file::{SavedContainer, StateFile};
use super::topics::ContainerTopics;
use crate::apps::{SCRAPE_LABEL, ScrapeTarget};
use crate::host::cpu::HostCpuTimes;
use crate::host::{ClockReading, memory};
use crate::pipe::PipeBuffer;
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

/// All containers that the producer watches, and whether their container engine is available.
#[derive(Debug)]
pub struct ContainerRegistry {
    producer: String,
    filter: ContainerFilter,
    hierarchies: CgroupHierarchies,
    containers: BTreeMap<String, Container>,
    state_file: StateFile,
    engine_connected: bool,
    engine_error: String,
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
            hierarchies,
            containers: BTreeMap::new(),
            state_file: StateFile::open(&config.state_dir),
            engine_connected: false,
            engine_error: String::new(),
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

    /// Returns why the container engine is not available, or an empty string if it is.
    pub(crate) fn engine_error(&self) -> &str {
        &self.engine_error
    }

    /// Returns the ids of the containers that the container engine must measure, because their files are not visible to
    /// this process.
    pub(crate) fn stats_targets(&self) -> impl Iterator<Item = &String> {
        let containers = self.containers.iter();
        containers.filter(|(_, it)| matches!(it.source, MetricSource::Engine)).map(|(id, _)| id)
    }

    /// Returns the exporters of the running containers that have the label `aklight.scrape`.
    pub(crate) fn scrape_targets(&self) -> impl Iterator<Item = ScrapeTarget> {
        self.containers.values().filter_map(|Container { details, .. }| {
            let label = details.labels.get(SCRAPE_LABEL).filter(|_| details.is_running())?;
            let owner = details.joined_network().and_then(|id| self.containers.get(id));
            let address = owner.map_or(details.address, |owner| owner.details.address)?;
            let job = details.labels.get("com.docker.compose.service").unwrap_or(&details.name);
            ScrapeTarget::from_container(label, address, job, &details.name, &self.producer)
        })
    }

    /// Processes a message from the container engine.
    pub fn apply(&mut self, update: DockerUpdate, now: ClockReading, out: &mut PipeBuffer) {
        self.engine_connected = !matches!(update, DockerUpdate::Disconnected(_));
        self.engine_error.clear();
        self.changed |= !matches!(update, DockerUpdate::Stats(..));
        match update {
            DockerUpdate::Inspected(details, cause) => self.on_inspected(*details, cause, now, out),
            DockerUpdate::Event(id, event) => self.on_event(&id, &event, now, out),
            DockerUpdate::Listed(ids) => {
                let removed = self.containers.keys().filter(|id| !ids.contains(*id));
                for id in removed.cloned().collect::<Vec<_>>() {
                    let destroyed =
                        ContainerEvent { action: EngineEventKind::Destroy, ts_ms: now.wall_ms };
                    self.on_event(&id, &destroyed, now, out);
                }
                for (id, saved) in self.state_file.take_missing(&ids) {
                    self.report_removed(&id, &saved, now, out);
                }
            }
            DockerUpdate::Stats(id, stats, time) => {
                if let Some(container) = self.containers.get_mut(&id)
                    && matches!(container.source, MetricSource::Engine)
                {
                    let limit_cpus = container.details.limit_cpus;
                    let limit_cpus = Some(limit_cpus).filter(|limit| *limit > 0.0);
                    let reading = ContainerReading::from_stats(*stats, time, limit_cpus);
                    container.write_samples(reading, None, out);
                }
            }
            DockerUpdate::Disconnected(reason) => self.engine_error = reason,
        }
    }

    /// Measures all running containers, and writes the state of each container.
    pub fn tick(&mut self, now: ClockReading, out: &mut PipeBuffer) {
        // A read error is ignored. The containers' states can still be reported, because they come from the container
        // engine and not from these files.
        let host_cpu = HostCpuTimes::read(self.hierarchies.root()).ok();
        let is_slow_tick = self.ticks.is_multiple_of(self.slow_ticks);
        self.ticks += 1;
        let has_swap = is_slow_tick && memory::has_swap(self.hierarchies.root());
        let tick = TickContext { now, host_cpu, is_slow_tick, has_swap };
        let kills = host_oom_kills(self.hierarchies.root());
        if std::mem::take(&mut self.changed) {
            self.state_file.write(self.containers.values().map(|container| &container.details));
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
            if self.engine_connected || alive {
                container.report_state(&tick, out);
            }
            if now.monotonic_us >= container.next_info_us && self.engine_connected {
                container.read_limits(&self.hierarchies);
                container.report_info(now, true, out);
            }
        }
    }

    fn on_inspected(
        &mut self,
        mut details: ContainerDetails,
        cause: Option<ContainerEvent>,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let id = details.id.clone();
        if !self.filter.matches(&details.name, &details.image, &details.labels) {
            // The filter excludes the container now, but the container may have been watched earlier under another
            // name. If so, it is reported as removed.
            if let Some(mut container) = self.containers.remove(&id) {
                container.report_info(now, false, out);
            } else if let Some(saved) = self.state_file.take(&id) {
                self.report_removed(&id, &saved, now, out);
            }
            return;
        }
        let topics = ContainerTopics::new(&self.producer, &details.name, &id);
        if let Some(container) = self.containers.get_mut(&id) {
            let before = container.replace_details(details, cause.as_ref());
            match cause {
                Some(event) => {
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
            if (after.pid, after.started_ms, after.is_running())
                != (before.pid, before.started_ms, before.is_running())
            {
                container.open(&self.hierarchies, now, &mut self.buffer);
            }
            container.read_limits(&self.hierarchies);
            if renamed || container.details.info_differs_from(&before) {
                container.report_info(now, true, out);
            }
            return;
        }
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
        let has_missed_exit = cause.is_none() && self.state_file.has_missed_exit(&details);
        let mut before = topics.clone();
        if let Some(saved) = self.state_file.take(&id) {
            before = ContainerTopics::new(&self.producer, &saved.name, &id);
            saved.apply_to(&mut details);
        }
        let mut container =
            Container::new(details, before, self.hierarchies.name(), self.slow_interval_us);
        if container.topics != topics {
            container.rename(topics, now, out);
        }
        if let Some(event) = cause {
            container.report_event(&event, now, out);
        } else if has_missed_exit {
            container.report_missed_exit(now, out);
        }
        container.open(&self.hierarchies, now, &mut self.buffer);
        container.report_info(now, true, out);
        let ContainerDetails { name, labels, .. } = &container.details;
        let label = labels.get(SCRAPE_LABEL);
        if label.is_some_and(|label| ScrapeTarget::port_and_path(label).is_none()) {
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
        out.push_retained(&topics.info(), &presence(id, now.wall_ms, false));
    }

    /// Frees a slot for a new container by removing the container that exited first. Returns whether a container was
    /// removed.
    fn evict_oldest_exited(&mut self, now: ClockReading, out: &mut PipeBuffer) -> bool {
        let exited =
            self.containers.iter().filter(|(_, container)| !container.details.is_running());
        let first = exited.min_by_key(|(_, container)| container.details.finished_ms);
        let Some(id) = first.map(|(id, _)| id.clone()) else { return false };
        if let Some(mut container) = self.containers.remove(&id) {
            container.report_info(now, false, out);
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
        let Some(container) = self.containers.get_mut(id) else { return };
        container.infer_oom_kill(event, self.hierarchies.root());
        if let EngineEventKind::Die(code) = event.action {
            let details = &mut container.details;
            let code = code.unwrap_or(details.exit_code);
            *details = details.as_exited(code, false, details.stop_requested);
            container.source = MetricSource::Stopped;
        }
        container.report_event(event, now, out);
        if event.action == EngineEventKind::Destroy {
            container.report_info(now, false, out);
            self.containers.remove(id);
        }
    }
}

#[cfg(test)]
mod tests;
