//! One watched container: its state, and the records that are written about it.
//!
//! The kernel's files of a container are kept open while the container runs. The end of a container is
//! reported only once, normally when the container engine's event arrives. If that event was missed, the
//! end is reported when the engine's description shows that the container no longer runs.

use aklight_common::metrics::Metric;
use tracing::debug;

use super::details::{Details, EXIT_CODE_UNKNOWN, KILLED};
use super::events::{Action, Happening, LastMinute, Told};
use super::group::{ContainerFiles, Hierarchies};
use super::reading::{Gauges, Reading};
use super::requests::Requests;
use super::topics::Topics;
use crate::pipe::Lines;
use crate::readings::cpu::Machine;
use crate::readings::{Moment, Root, value_of};
use crate::sample::Sample;

/// How often the description of a container (its `info` record) is written if nothing has changed.
const INFO_EVERY_US: u64 = 60_000_000;

/// The number of consecutive failed readings after which the producer looks up and reopens a container's
/// files. This is done only if the container engine has not reported the end of the container.
const FAILED_READS_MAX: u32 = 5;

/// The producer may notice and report a container's start or end before the container engine's event arrives. For this
/// many microseconds after such a report, events with an earlier timestamp are ignored as duplicates. The period is
/// limited because new events also have earlier timestamps if the wall clock is set back.
const EVENT_LATE_US: u64 = 30_000_000;

/// The memory use, in percent of the limit, from which a container counts as nearly out of memory. Such
/// a container may reach its limit within a second.
const NEARLY_FULL: f64 = 75.0;

/// The data that all containers share in one round of measurements (a tick).
#[derive(Debug)]
pub(super) struct Tick {
    pub(super) now: Moment,
    /// The CPU times of the machine; `None` if the machine's files cannot be read.
    pub(super) machine: Option<Machine>,
    /// Some metrics are written only every few seconds. This says whether they are due now.
    pub(super) is_seldom: bool,
    /// Whether the machine has swap space.
    pub(super) has_swap: bool,
}

/// A watched container: its details, its open files, and what was already reported about it.
#[derive(Debug)]
pub struct Container {
    pub(super) details: Details,
    pub(super) topics: Topics,
    /// The container's previous name, as it was written in topics.
    formerly: Option<String>,
    pub(super) source: Source,
    /// The name of the source of the container's measurements, such as `cgroup v2` or `engine`.
    source_name: &'static str,
    network: Network,
    gauges: Gauges,
    last: LastMinute,
    /// Whether the kernel has killed a process of the container for lack of memory since the container was started.
    oom_seen: bool,
    oom_kills: Option<u64>,
    /// The machine-wide number of out-of-memory kills at the time when this container was last measured.
    pub(super) machine_kills: Option<u64>,
    /// Whether the container last ended because the kernel killed it for lack of memory.
    pub(super) oom_ended: bool,
    /// The requests to stop or kill the container since it was started.
    requests: Requests,
    /// The number of automatic restarts of this container that have already been reported.
    restarts_told: u64,
    /// Some metrics, such as the restart count, are written only every few seconds. This is their interval.
    seldom_us: u64,
    /// The number of restarts that was last written as a sample.
    restarts_measured: Option<u64>,
    /// When the producer last inferred missed events from the container's state. If the container engine later delivers
    /// an event from before this time, the event counts as already reported.
    caught_up: Option<Moment>,
    /// The time of the newest state sample.
    state_ms: u64,
    pub(super) info_due_us: u64,
    failed_reads: u32,
}

/// The network that a container uses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Network {
    /// The container's own network, which other containers may have joined.
    #[default]
    Own,
    /// The machine's network.
    Machine,
    /// The network of the container with this name.
    Of(String),
}

impl Network {
    /// Returns the network as it is written after `docker run --network`, or `None` if the container has a network of
    /// its own. The text is published in the container's `info` record.
    #[must_use]
    pub fn words(&self) -> Option<String> {
        match self {
            Self::Own => None,
            Self::Machine => Some("host".to_owned()),
            Self::Of(name) => Some(format!("container:{name}")),
        }
    }
}

/// The source of a container's measurements.
#[derive(Debug)]
pub(super) enum Source {
    /// The container does not run.
    Nothing,
    Files(Box<ContainerFiles>),
    Engine,
}

impl Container {
    pub(super) fn new(
        details: Details,
        topics: Topics,
        source_name: &'static str,
        seldom_us: u64,
    ) -> Self {
        Self {
            restarts_told: details.restarts,
            details,
            topics,
            formerly: None,
            source: Source::Nothing,
            source_name,
            network: Network::Own,
            gauges: Gauges::default(),
            last: LastMinute::default(),
            oom_seen: false,
            oom_kills: None,
            machine_kills: None,
            oom_ended: false,
            seldom_us,
            restarts_measured: None,
            requests: Requests::default(),
            caught_up: None,
            state_ms: 0,
            info_due_us: 0,
            failed_reads: 0,
        }
    }

    /// Replaces the container's details with newer ones and returns the old ones. Facts about how the container last
    /// ended are kept, even if the container engine has forgotten them.
    pub(super) fn replace(&mut self, details: Details, cause: Option<&Happening>) -> Details {
        let before = std::mem::replace(&mut self.details, details);
        if self.details.is_running() {
            self.oom_ended = false;
        }
        // Until the container starts again, keep some of its old details (`before`), such as whether a stop was
        // requested (`on_purpose`).
        let is_started = cause.is_some_and(|cause| cause.action == Action::Start)
            || (self.details.is_running() && !before.is_running());
        if !is_started && before.started_ms == self.details.started_ms {
            let details = &mut self.details;
            details.on_purpose = details.on_purpose.max(before.on_purpose);
            if !details.is_running() {
                // Keep the CPU and memory limits that were last read from the kernel, not those in the container's
                // configuration.
                (details.limit_cpus, details.limit_bytes) = (before.limit_cpus, before.limit_bytes);
            }
        }
        self.details.oom_killed |= self.oom_ended;
        before
    }

    /// Writes an event record, unless the event was already reported.
    pub(super) fn tell(&mut self, happening: &Happening, now: Moment, out: &mut Lines) {
        self.requests.note(happening, self.details.stop_signal);
        let told = self.caught_up.is_some_and(|caught_up| {
            let since_us = now.monotonic_us.saturating_sub(caught_up.monotonic_us);
            happening.ts_ms <= caught_up.wall_ms && since_us < EVENT_LATE_US
        });
        if told {
            if let Action::Die(code) = happening.action {
                self.settle(code, happening.ts_ms);
            }
            return;
        }
        let health;
        let told = match &happening.action {
            Action::Start => self.started(),
            Action::Stop => {
                // A `stop` event shows that someone asked the container to stop. This may be the first sign of the
                // request, in two cases: the container had already failed and was waiting for a restart, or it ended
                // very long after the stop signal.
                if !self.details.is_running() {
                    self.details.on_purpose = Some(true);
                }
                Told::Stop
            }
            Action::Die(code) => return self.tell_end(*code, happening.ts_ms, out),
            Action::Oom => {
                self.oom_seen = true;
                Told::Oom
            }
            Action::Restart => {
                // For an automatic restart, Podman sends a `restart` event and then a `start` event. The restart is
                // marked as reported here, so that the `start` event is not reported as another restart.
                self.restarts_told = self.details.restarts;
                Told::Restart
            }
            Action::Destroy => Told::Destroy,
            Action::Health(word) => {
                health = word.clone().unwrap_or_else(|| self.details.health.clone());
                Told::Health(&health)
            }
            Action::Kill(_) | Action::Change => return,
        };
        let record = told.record(happening.ts_ms, &self.details, &self.last);
        out.keep(&self.topics.events(), &record);
    }

    /// Reports the end of the container: writes the event and a state sample for it.
    fn tell_end(&mut self, code: Option<i64>, ts_ms: u64, out: &mut Lines) {
        let end = self.ended(code, ts_ms);
        out.keep(&self.topics.events(), &Told::Die.record(ts_ms, &end, &self.last));
        // Write an extra state sample, so that the end is visible even if the container restarts at once. Its timestamp
        // must come after the previous sample's (`state_ms`), or readers would skip it as outdated. The time of the end
        // (`ts_ms`) may be too early for that, because the container engine reports ends with a delay.
        self.state_ms = ts_ms.max(self.state_ms + 1);
        out.keep(&self.topics.metric(Metric::State), &end.state_sample(self.state_ms));
    }

    /// Reports a start or an end of the container for which the container engine sent no event. Such a
    /// change is detected by comparing the container's current state with `before`.
    pub(super) fn catch_up(&mut self, before: &Details, now: Moment, out: &mut Lines) {
        let has_exited = before.finished_ms != self.details.finished_ms;
        match (before.is_running(), self.details.is_running()) {
            (_, true) if has_exited && self.details.was_restarted() => {
                self.report_missed_exit(now, out);
            }
            (true, false) => {
                self.requests.miss();
                self.tell_end(None, now.wall_ms, out);
            }
            (_, true) if before.started_ms != self.details.started_ms => {
                self.tell(&Happening { action: Action::Start, ts_ms: now.wall_ms }, now, out);
            }
            _ => return,
        }
        self.caught_up = Some(now);
    }

    /// Reports the last exit of the container, which happened while the producer was stopped or had no connection to
    /// the container engine. If the engine has restarted the container, also reports that restart.
    pub(super) fn report_missed_exit(&mut self, now: Moment, out: &mut Lines) {
        let details = &self.details;
        let end = match details.previous_exit {
            _ if !details.is_running() => details.clone(),
            // A user has started the container since, and so knows of the exit.
            _ if !details.was_restarted() => return,
            Some((code, oom_killed)) => details.ended(code, oom_killed, Some(false)),
            // The container engine restarts only containers that nobody has stopped.
            None => details.ended(EXIT_CODE_UNKNOWN, false, Some(false)),
        };
        let finished_ms = details.finished_ms.unwrap_or(now.wall_ms);
        out.keep(&self.topics.events(), &Told::Die.record(finished_ms, &end, &self.last));
        // The sample has the current time, because readers take an old timestamp for a wrong clock.
        self.state_ms = now.wall_ms.max(self.state_ms + 1);
        out.keep(&self.topics.metric(Metric::State), &end.state_sample(self.state_ms));
        if let Some(started_ms) = details.started_ms.filter(|_| details.is_running()) {
            out.keep(&self.topics.events(), &Told::Restart.record(started_ms, details, &self.last));
            self.restarts_told = details.restarts;
            (self.requests, self.oom_seen) = (Requests::default(), false);
        }
        self.caught_up = Some(now);
    }

    /// Processes a `die` event that arrives after the producer has already reported the end of the
    /// container. The event may still show whether the end was requested.
    fn settle(&mut self, code: Option<i64>, ts_ms: u64) {
        let details = &mut self.details;
        if !details.is_running() {
            let code = code.unwrap_or(details.exit_code);
            details.on_purpose = details.on_purpose.max(self.requests.explain(code, ts_ms));
        }
    }

    fn started(&mut self) -> Told<'static> {
        let by_engine = self.details.restarts > self.restarts_told;
        self.restarts_told = self.details.restarts;
        self.oom_seen = false;
        if by_engine { Told::Restart } else { Told::Start }
    }

    /// Detects an out-of-memory kill that the container engine does not report. This happens when Podman restarts the
    /// killed container at once: Podman reports no kill, and the control group files that would show the kill no longer
    /// exist. A kill is assumed if the container was close to its memory limit and the kernel has killed a process on
    /// this machine since the last measurement.
    pub(super) fn look_for_kill(&mut self, happening: &Happening, root: &Root) {
        let is_end = matches!(happening.action, Action::Die(_));
        if is_end && self.last.memory().is_some_and(|percent| percent >= NEARLY_FULL) {
            let kills = machine_kills(root).zip(self.machine_kills);
            self.oom_seen |= kills.is_some_and(|(now, before)| now > before);
        }
    }

    /// Returns the details of a container that has exited. If someone asked it to stop, the exit is not a failure.
    /// Otherwise, exit code 137 may mean that the kernel killed it for lack of memory.
    fn ended(&mut self, code: Option<i64>, ts_ms: u64) -> Details {
        let is_over = !self.details.is_running();
        let code = code.unwrap_or(self.details.exit_code);
        let on_purpose = self.requests.explain(code, ts_ms).max(self.details.on_purpose);
        let by_engine = is_over && self.details.oom_killed;
        let for_memory =
            on_purpose != Some(true) && (by_engine || (self.oom_seen && code == KILLED));
        self.oom_seen = false;
        let end = self.details.ended(code, for_memory, on_purpose);
        if is_over {
            self.oom_ended = for_memory;
            self.details.oom_killed = for_memory;
            self.details.on_purpose = on_purpose;
        }
        end
    }

    /// If the container is running, opens its files in the kernel and takes a first reading. That reading is
    /// the baseline for rates.
    pub(super) fn open(&mut self, hierarchies: &Hierarchies, now: Moment, buffer: &mut Vec<u8>) {
        self.source = Source::Nothing;
        self.gauges = Gauges::default();
        self.oom_kills = None;
        self.failed_reads = 0;
        if !self.details.is_running() {
            return;
        }
        let pid = self.details.pid.unwrap_or(0);
        let files = hierarchies.open(&self.details.id, pid);
        let Some(files) = files else {
            self.source_name = "engine";
            self.source = Source::Engine;
            return;
        };
        self.source_name = files.source();
        let root = hierarchies.root();
        if let Ok(machine) = Machine::read(root)
            && let Ok(baseline) = files.read(root, buffer, now, &machine, true)
        {
            self.oom_kills = baseline.oom_kills;
            // This reading is only the baseline for rates, so its samples are discarded.
            self.gauges.samples(baseline);
        }
        self.source = Source::Files(Box::new(files));
        self.read_limits(hierarchies);
    }

    /// Reads the container's limits from the kernel. They may differ from what the container engine reports,
    /// because other programs can set limits too, and a parent control group may have its own limits.
    pub(super) fn read_limits(&mut self, hierarchies: &Hierarchies) {
        if let Source::Files(files) = &mut self.source {
            let details = &mut self.details;
            (details.limit_cpus, details.limit_bytes) = hierarchies.read_limits(files);
        }
    }

    /// Reads the kernel's files of the container and writes its samples. Returns whether the files could be read.
    pub(super) fn read(
        &mut self,
        hierarchies: &Hierarchies,
        buffer: &mut Vec<u8>,
        tick: &Tick,
        out: &mut Lines,
    ) -> bool {
        let (Source::Files(files), Some(machine)) = (&self.source, &tick.machine) else {
            return false;
        };
        match files.read(hierarchies.root(), buffer, tick.now, machine, tick.is_seldom) {
            Ok(mut reading) => {
                self.failed_reads = 0;
                // A swap use of 0 is left out on a machine without swap. Otherwise, each container would have an empty
                // chart.
                reading.swap = reading.swap.filter(|bytes| tick.has_swap || *bytes > 0);
                // New out-of-memory kills are detected by comparing the counter with its previous value. Without a
                // previous value, the counted kills are ignored, because they may have happened long ago.
                let kills = reading.oom_kills.zip(self.oom_kills);
                self.oom_seen |= kills.is_some_and(|(now, before)| now > before);
                self.oom_kills = reading.oom_kills.or(self.oom_kills);
                self.measured(reading, Some(self.seldom_us), out);
                true
            }
            Err(error) => {
                // A read usually fails because the container has just ended, which the container engine is about to
                // report.
                debug!("{}: {error}", self.details.name);
                self.failed_reads += 1;
                if self.failed_reads >= FAILED_READS_MAX {
                    self.open(hierarchies, tick.now, buffer);
                }
                false
            }
        }
    }

    /// Returns the inodes that identify the container's network namespace and the machine's network
    /// namespace. Returns `None` if they are not visible to this process.
    pub(super) fn network_inodes(&self) -> Option<(u64, u64)> {
        let Source::Files(files) = &self.source else { return None };
        files.network_inodes
    }

    /// Sets the network that the container uses. If the network has changed, writes a new description of the container
    /// (an `info` record).
    pub(super) fn set_network(&mut self, network: Network, now: Moment, out: &mut Lines) {
        if let Source::Files(files) = &mut self.source {
            files.has_own_network = network == Network::Own;
        }
        if self.network != network {
            self.network = network;
            self.tell_info(now, true, out);
        }
    }

    /// Writes the samples of a reading. `seldom_us` is the interval of the metrics that are read less often than the
    /// others, or `None` if all metrics are read equally often.
    pub(super) fn measured(
        &mut self,
        mut reading: Reading,
        seldom_us: Option<u64>,
        out: &mut Lines,
    ) {
        // The container engine reports network counters even if the container uses the network of another container or
        // of the machine. They are then left out, because the traffic is not this container's alone.
        reading.network = reading.network.filter(|_| self.network == Network::Own);
        let ts_ms = reading.moment.wall_ms;
        let samples = self.gauges.samples(reading);
        let find = |metric| samples.iter().find(|(m, _)| *m == metric).map(|(_, sample)| sample);
        if let (Some(cpu), Some(memory)) = (find(Metric::Cpu), find(Metric::Memory)) {
            self.last.note(ts_ms, cpu, memory);
        }
        for (metric, sample) in samples {
            let sample = match seldom_us.filter(|_| metric.about().is_seldom) {
                Some(every_us) => sample.every(every_us),
                None => sample,
            };
            out.sample(&self.topics.metric(metric), &sample);
        }
    }

    /// Writes a state sample. Also writes the restart count if the count has changed or its periodic sample is due.
    pub(super) fn tell_state(&mut self, tick: &Tick, out: &mut Lines) {
        let ts_ms = tick.now.wall_ms;
        self.state_ms = ts_ms;
        out.sample(&self.topics.metric(Metric::State), &self.details.state_sample(ts_ms));
        let restarts = self.details.restarts;
        let is_new = self.restarts_measured.replace(restarts) != Some(restarts);
        if is_new || tick.is_seldom {
            let restarts = Sample::new(ts_ms, restarts, "count").every(self.seldom_us);
            out.sample(&self.topics.metric(Metric::Restarts), &restarts);
        }
    }

    /// Writes an `info` record, which describes the container or says that it is no longer present.
    pub(super) fn tell_info(&mut self, now: Moment, present: bool, out: &mut Lines) {
        self.info_due_us = now.monotonic_us + INFO_EVERY_US;
        out.keep(&self.topics.info(), &self.info(now, present));
    }

    /// Switches to the topics of the container's new name. The last `info` record under the old name contains the new
    /// name, and the `info` records under the new name contain the old one.
    pub(super) fn rename(&mut self, topics: Topics, now: Moment, out: &mut Lines) {
        let last = self.info(now, false).with("renamed", topics.name());
        out.keep(&self.topics.info(), &last);
        self.formerly = Some(self.topics.name().to_owned());
        self.topics = topics;
        self.restarts_measured = None;
    }

    fn info(&self, now: Moment, present: bool) -> Sample {
        self.details
            .info(now.wall_ms, present)
            .with("source", self.source_name)
            .with_some("network", self.network.words().as_deref())
            .with_some("formerly", self.formerly.as_deref())
    }
}

/// Returns the number of out-of-memory kills on the whole machine, inside and outside of containers.
pub(super) fn machine_kills(root: &Root) -> Option<u64> {
    value_of(&root.read("/proc/vmstat").ok()?, "oom_kill")
}
