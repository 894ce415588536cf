//! The known containers, and the records that are written about them.
//!
//! The input is messages from the container engine ([`News`]). The output is records: the description of
//! a container (`info`), its events (`events`), and its samples at each measurement. This code reads the
//! kernel's files, but it never waits and never sends requests to the engine. All requests are sent by
//! [`super::watcher`].
//!
//! An event is written before the first sample that shows its effect. This is possible because the event
//! and the container's new state come in the same message. If an event was missed because the engine was
//! not available, it is derived from the container's changed state and written once. If the engine's own
//! event arrives later, it is ignored.
//!
//! While the engine is not available, containers whose files can be read are still measured, because readable files
//! show that a container runs. Nothing is written about the other containers, because their state is not known.
//!
//! Invariants: there are at most [`CONTAINERS_MAX`] containers, and a container that has ended never displaces a
//! running one; no samples are written for a container that was removed or is filtered out; files are open only for
//! running containers.

use std::collections::{BTreeMap, HashSet};

use tracing::warn;

use super::Watch;
use super::container::{Container, Source, Tick, machine_kills};
use super::details::{Details, presence};
use super::events::{Action, Happening};
use super::filter::Filter;
use super::group::Hierarchies;
use super::networks::networks;
use super::reading::Reading;
use super::roster::{Kept, Roster};
use super::shapes::Stats;
use super::topics::Topics;
use crate::apps::{LABEL, Target};
use crate::pipe::Lines;
use crate::readings::Moment;
use crate::readings::cpu::Machine;
use crate::readings::memory;
use crate::ticker::whole_ticks;

/// The maximum number of containers that are watched. A machine usually runs about fifty.
pub const CONTAINERS_MAX: usize = 1024;

/// The interval, in microseconds, for five of a container's ten metrics: process count, throttling,
/// pressure, swap use and restarts. These metrics are not needed every second.
const SELDOM_US: u64 = 5_000_000;

/// A message with information from the container engine.
#[derive(Debug)]
pub enum News {
    /// The current details of a container. If an event caused the request for these details, that event is
    /// included.
    Seen(Box<Details>, Option<Happening>),
    /// A container's id and an event. The container's details were not requested or are not available.
    Happened(String, Happening),
    /// The ids of all existing containers.
    Listed(HashSet<String>),
    /// A container's id, its measurements from the container engine, and the time at which they arrived.
    Measured(String, Box<Stats>, Moment),
    /// The container engine is not available. The string gives the reason.
    Lost(String),
}

/// All containers that the producer watches, and whether their container engine is available.
#[derive(Debug)]
pub struct Containers {
    producer: String,
    filter: Filter,
    hierarchies: Hierarchies,
    known: BTreeMap<String, Container>,
    roster: Roster,
    engine_there: bool,
    engine_error: String,
    /// Whether containers may have been added, removed or renamed, or may have joined another container's network,
    /// since the last measurement.
    changed: bool,
    overflowed: bool,
    /// A tick is one round of measurements. Most metrics are written at every tick. The less important ones are written
    /// only once in this many ticks (see `SELDOM_US`).
    seldom_ticks: u64,
    seldom_us: u64,
    ticks: u64,
    buffer: Vec<u8>,
}

impl Containers {
    /// Creates an instance that knows no container yet.
    #[must_use]
    pub fn new(watch: &Watch, hierarchies: Hierarchies, tick_us: u64) -> Self {
        let seldom_us = whole_ticks(SELDOM_US, tick_us);
        Self {
            producer: watch.producer.clone(),
            filter: watch.filter.clone(),
            hierarchies,
            known: BTreeMap::new(),
            roster: Roster::open(&watch.folder),
            engine_there: false,
            engine_error: String::new(),
            changed: false,
            overflowed: false,
            seldom_ticks: seldom_us / tick_us,
            seldom_us,
            ticks: 0,
            buffer: Vec::new(),
        }
    }

    /// Returns the number of known containers.
    #[must_use]
    pub fn count(&self) -> usize {
        self.known.len()
    }

    /// Returns why the container engine is not available, or an empty string if it is.
    #[must_use]
    pub fn engine_error(&self) -> &str {
        &self.engine_error
    }

    /// Returns the ids of the containers that the container engine must measure, because their files are not visible to
    /// this process.
    pub fn without_files(&self) -> impl Iterator<Item = &String> {
        let asked = |container: &Container| matches!(container.source, Source::Engine);
        self.known.iter().filter(move |(_, container)| asked(container)).map(|(id, _)| id)
    }

    /// Returns the exporters of the running containers that have the label `aklight.scrape`.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        self.known.values().filter_map(|Container { details, .. }| {
            let label = details.labels.get(LABEL).filter(|_| details.is_running())?;
            let owner = details.joined_network().and_then(|id| self.known.get(id));
            let address = owner.map_or(details.address, |owner| owner.details.address)?;
            let job = details.labels.get("com.docker.compose.service").unwrap_or(&details.name);
            Target::of_container(label, address, job, &details.name, &self.producer)
        })
    }

    /// Processes a message from the container engine.
    pub fn take(&mut self, news: News, now: Moment, out: &mut Lines) {
        self.engine_there = !matches!(news, News::Lost(_));
        self.engine_error.clear();
        self.changed |= !matches!(news, News::Measured(..));
        match news {
            News::Seen(details, cause) => self.seen(*details, cause, now, out),
            News::Happened(id, happening) => self.happened(&id, &happening, now, out),
            News::Listed(ids) => {
                let gone = self.known.keys().filter(|id| !ids.contains(*id));
                for id in gone.cloned().collect::<Vec<_>>() {
                    let destroyed = Happening { action: Action::Destroy, ts_ms: now.wall_ms };
                    self.happened(&id, &destroyed, now, out);
                }
                for (id, kept) in self.roster.take_missing(&ids) {
                    self.tell_gone(&id, &kept, now, out);
                }
            }
            News::Measured(id, stats, moment) => {
                if let Some(container) = self.known.get_mut(&id)
                    && matches!(container.source, Source::Engine)
                {
                    let limit_cpus = container.details.limit_cpus;
                    let limit_cpus = Some(limit_cpus).filter(|limit| *limit > 0.0);
                    let reading = Reading::of_stats(*stats, moment, limit_cpus);
                    container.measured(reading, None, out);
                }
            }
            News::Lost(why) => self.engine_error = why,
        }
    }

    /// Measures all running containers, and writes the state of each container.
    pub fn tick(&mut self, now: Moment, out: &mut Lines) {
        // A read error is ignored. The containers' states can still be reported, because they come from the container
        // engine and not from these files.
        let machine = Machine::read(self.hierarchies.root()).ok();
        let is_seldom = self.ticks.is_multiple_of(self.seldom_ticks);
        self.ticks += 1;
        let has_swap = is_seldom && memory::has_swap(self.hierarchies.root());
        let tick = Tick { now, machine, is_seldom, has_swap };
        let kills = machine_kills(self.hierarchies.root());
        if std::mem::take(&mut self.changed) {
            self.roster.write(self.known.values().map(|known| &known.details));
            for (id, network) in networks(&self.known) {
                if let Some(container) = self.known.get_mut(&id) {
                    container.set_network(network, now, out);
                }
            }
        }
        for container in self.known.values_mut() {
            let alive = container.read(&self.hierarchies, &mut self.buffer, &tick, out);
            if alive {
                container.machine_kills = kills;
            }
            if self.engine_there || alive {
                container.tell_state(&tick, out);
            }
            if now.monotonic_us >= container.info_due_us && self.engine_there {
                container.read_limits(&self.hierarchies);
                container.tell_info(now, true, out);
            }
        }
    }

    fn seen(
        &mut self,
        mut details: Details,
        cause: Option<Happening>,
        now: Moment,
        out: &mut Lines,
    ) {
        let id = details.id.clone();
        if !self.filter.takes(&details.name, &details.image, &details.labels) {
            // The filter excludes the container now, but the container may have been watched earlier under another
            // name. If so, it is reported as gone.
            if let Some(mut container) = self.known.remove(&id) {
                container.tell_info(now, false, out);
            } else if let Some(kept) = self.roster.take(&id) {
                self.tell_gone(&id, &kept, now, out);
            }
            return;
        }
        let topics = Topics::new(&self.producer, &details.name, &id);
        if let Some(container) = self.known.get_mut(&id) {
            let before = container.replace(details, cause.as_ref());
            match cause {
                Some(happening) => {
                    container.look_for_kill(&happening, self.hierarchies.root());
                    container.tell(&happening, now, out);
                }
                None => container.catch_up(&before, now, out),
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
            if renamed || container.details.tells_more_than(&before) {
                container.tell_info(now, true, out);
            }
            return;
        }
        if self.known.len() >= CONTAINERS_MAX {
            if !std::mem::replace(&mut self.overflowed, true) {
                warn!(
                    "there are more than {CONTAINERS_MAX} containers: only as many are \
                     measured, running ones first; choose them with --include and --exclude"
                );
            }
            if !details.is_running() || !self.leave_out_one_that_ended(now, out) {
                return;
            }
        }
        let has_missed_exit = cause.is_none() && self.roster.has_missed_exit(&details);
        let mut before = topics.clone();
        if let Some(kept) = self.roster.take(&id) {
            before = Topics::new(&self.producer, &kept.name, &id);
            kept.add_to(&mut details);
        }
        let mut container =
            Container::new(details, before, self.hierarchies.name(), self.seldom_us);
        if container.topics != topics {
            container.rename(topics, now, out);
        }
        if let Some(happening) = cause {
            container.tell(&happening, now, out);
        } else if has_missed_exit {
            container.report_missed_exit(now, out);
        }
        container.open(&self.hierarchies, now, &mut self.buffer);
        container.tell_info(now, true, out);
        let Details { name, labels, .. } = &container.details;
        if labels.get(LABEL).is_some_and(|label| Target::port_and_path(label).is_none()) {
            warn!(
                "the label {LABEL} of {name} is ignored: write a port, as in 9100 or 9100/metrics"
            );
        }
        self.known.insert(id, container);
    }

    /// Writes an `info` record which says that a container is no longer watched. Used for a container that the producer
    /// knows only from an earlier run.
    fn tell_gone(&self, id: &str, kept: &Kept, now: Moment, out: &mut Lines) {
        let topics = Topics::new(&self.producer, &kept.name, id);
        out.keep(&topics.info(), &presence(id, now.wall_ms, false));
    }

    /// Makes room for a new container by removing the container that ended longest ago. Returns whether a
    /// container was removed.
    fn leave_out_one_that_ended(&mut self, now: Moment, out: &mut Lines) -> bool {
        let ended = self.known.iter().filter(|(_, container)| !container.details.is_running());
        let first = ended.min_by_key(|(_, container)| container.details.finished_ms);
        let Some(id) = first.map(|(id, _)| id.clone()) else { return false };
        if let Some(mut container) = self.known.remove(&id) {
            container.tell_info(now, false, out);
        }
        true
    }

    fn happened(&mut self, id: &str, happening: &Happening, now: Moment, out: &mut Lines) {
        let Some(container) = self.known.get_mut(id) else { return };
        container.look_for_kill(happening, self.hierarchies.root());
        if let Action::Die(code) = happening.action {
            let details = &mut container.details;
            let code = code.unwrap_or(details.exit_code);
            *details = details.ended(code, false, details.on_purpose);
            container.source = Source::Nothing;
        }
        container.tell(happening, now, out);
        if happening.action == Action::Destroy {
            container.tell_info(now, false, out);
            self.known.remove(id);
        }
    }
}

#[cfg(test)]
mod tests;
