//! One watched container: its state, and the records that are written about it.
//!
//! The kernel's files of a container are kept open while the container runs. The exit of a container is reported only
//! once, normally when the container engine's event arrives. If that event was missed, the exit is reported when the
//! engine's description shows that the container no longer runs.

use std::rc::Rc;

use aklight_common::metrics::Metric;
use aklight_protocol::monitoring::ContainerDescription;
use aklight_protocol::monitoring::topics::HISTORY_PREFIX;
use tracing::debug;

use super::cgroup::{CgroupHierarchies, ContainerFiles, NetworkInodes, ReadScope};
use super::details::{ContainerDetails, ContainerExit, EXIT_CODE_SIGKILL, EXIT_CODE_UNKNOWN};
use super::events::{
    ContainerEvent, EngineEventKind, RecentMeasurement, RecentUsage, ReportedEvent,
};
use super::reading::{ContainerReading, ContainerSampler};
use super::stop_reason::StopRequests;
use super::topics::ContainerTopics;
use crate::host::cpu::HostCpuTimes;
use crate::host::{ClockReading, FsRoot, parse_value};
use crate::pipe::PipeBuffer;
use crate::sample::Sample;

/// How often the description of a container (its `info` record) is written if nothing has changed.
const INFO_INTERVAL_US: u64 = 60_000_000;

/// The number of consecutive failed readings after which the producer looks up and reopens a container's files. This is
/// done only if the container engine has not reported the exit of the container.
const FAILED_READS_MAX: u32 = 5;

/// The producer may notice and report a container's start or exit before the container engine's event arrives. For this
/// many microseconds after such a report, events with an earlier timestamp are ignored as duplicates. The period is
/// limited because new events also have earlier timestamps if the wall clock is set back.
const DUPLICATE_EVENT_WINDOW_US: u64 = 30_000_000;

/// How long state samples wait for the event of an exit, in microseconds. The event usually follows within
/// milliseconds.
const EXIT_EVENT_TIMEOUT_US: u64 = 5_000_000;

/// The memory use, in percent of the limit, from which a container counts as nearly out of memory. Such
/// a container may reach its limit within a second.
const NEAR_LIMIT_PERCENT: f64 = 75.0;

/// The data that all containers share in one tick.
#[derive(Debug)]
pub(super) struct TickContext {
    pub(super) now: ClockReading,
    /// The CPU times of the host; `None` if the host's files cannot be read.
    pub(super) host_cpu: Option<HostCpuTimes>,
    /// Whether the low-frequency metrics are written in this tick.
    pub(super) is_slow_tick: bool,
    pub(super) has_swap: bool,
}

/// A watched container: its details, its open files, and what was already reported about it.
#[derive(Debug)]
pub struct Container {
    /// The address of the container's engine.
    pub(super) engine: Rc<str>,
    pub(super) details: ContainerDetails,
    pub(super) topics: ContainerTopics,
    /// The container's previous name, as it was written in topics.
    former_name: Option<String>,
    pub(super) source: MetricSource,
    /// The name of the source of the container's measurements, such as `cgroup v2` or `engine`.
    source_name: &'static str,
    network: NetworkMode,
    sampler: ContainerSampler,
    recent: RecentUsage,
    /// Whether a process of the container was OOM-killed since the container was started.
    oom_detected: bool,
    oom_kills: Option<u64>,
    /// The host-wide number of OOM kills at the time when this container was last measured.
    pub(super) host_oom_kills: Option<u64>,
    /// Whether the container's last exit was an OOM kill.
    pub(super) exited_by_oom: bool,
    /// The requests to stop or kill the container since it was started.
    stop_requests: StopRequests,
    /// The number of automatic restarts of this container that have already been reported.
    restarts_reported: u64,
    /// The interval of the low-frequency metrics, such as the restart count.
    slow_interval_us: u64,
    /// The number of restarts that was last written as a sample.
    restarts_measured: Option<u64>,
    /// Whether the last exit has completed a job, so that the restart after it is no problem.
    has_completed_job: bool,
    /// When the producer last inferred missed events from the container's state. If the container engine later delivers
    /// an event from before this time, the event counts as already reported.
    reconciled_at: Option<ClockReading>,
    /// Until this time of the monotonic clock, no state is sampled, because the details show an exit whose event has
    /// not arrived. Only that event tells whether the exit is a failure.
    exit_event_deadline_us: Option<u64>,
    /// The time of the newest state sample.
    state_ms: u64,
    pub(super) next_info_us: u64,
    failed_reads: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum NetworkMode {
    /// The container's own network, which other containers may have joined.
    #[default]
    Own,
    Host,
    /// The network of the container with this name.
    Container(String),
}

impl NetworkMode {
    /// Returns the network as it is written after `docker run --network`, or `None` if the container has a network of
    /// its own. The text is published in the container's `info` record.
    pub fn mode_label(&self) -> Option<String> {
        match self {
            Self::Own => None,
            Self::Host => Some("host".to_owned()),
            Self::Container(name) => Some(format!("container:{name}")),
        }
    }
}

#[derive(Debug)]
pub(super) enum MetricSource {
    Stopped,
    Files(Box<ContainerFiles>),
    Engine,
}

impl Container {
    pub(super) fn new(
        engine: Rc<str>,
        details: ContainerDetails,
        topics: ContainerTopics,
        source_name: &'static str,
        slow_interval_us: u64,
    ) -> Self {
        Self {
            engine,
            restarts_reported: details.restarts,
            details,
            topics,
            former_name: None,
            source: MetricSource::Stopped,
            source_name,
            network: NetworkMode::Own,
            sampler: ContainerSampler::default(),
            recent: RecentUsage::default(),
            oom_detected: false,
            oom_kills: None,
            host_oom_kills: None,
            exited_by_oom: false,
            slow_interval_us,
            restarts_measured: None,
            has_completed_job: false,
            stop_requests: StopRequests::default(),
            reconciled_at: None,
            exit_event_deadline_us: None,
            state_ms: 0,
            next_info_us: 0,
            failed_reads: 0,
        }
    }

    /// Replaces the container's details with newer ones and returns the old ones. The details of how the container last
    /// exited are kept, even if the container engine has forgotten them.
    pub(super) fn replace_details(
        &mut self,
        details: ContainerDetails,
        cause: Option<&ContainerEvent>,
    ) -> ContainerDetails {
        let before = std::mem::replace(&mut self.details, details);
        if self.details.is_running() {
            self.exited_by_oom = false;
        }

        // Until the container starts again, keep some of its old details (`before`), such as whether a stop was
        // requested (`stop_requested`).
        let is_started = cause.is_some_and(|cause| cause.action == EngineEventKind::Start)
            || (self.details.is_running() && !before.is_running());
        if !is_started && before.started_ms == self.details.started_ms {
            let details = &mut self.details;
            details.stop_requested = details.stop_requested.max(before.stop_requested);
            if !details.is_running() {
                // Keep the CPU and memory limits that were last read from the kernel, not those in the container's
                // configuration.
                details.limit_cpus = before.limit_cpus;
                details.limit_bytes = before.limit_bytes;
            }
        }
        if self.exited_by_oom {
            self.details.oom_killed = true;
        }
        before
    }

    /// Checks whether the details, which were requested after an event of a running container, already show a later
    /// exit.
    pub(super) fn detect_early_exit(&mut self, now: ClockReading) {
        if !self.details.is_running() {
            self.exit_event_deadline_us = Some(now.monotonic_us + EXIT_EVENT_TIMEOUT_US);
        }
    }

    /// Writes an event record, unless the event was already reported.
    pub(super) fn report_event(
        &mut self,
        event: &ContainerEvent,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let is_cause_unknown = self.stop_requests.is_missed();
        self.stop_requests.observe(event, self.details.stop_signal);
        let is_reported = self.reconciled_at.is_some_and(|reconciled_at| {
            let since_us = now.monotonic_us.saturating_sub(reconciled_at.monotonic_us);
            event.ts_ms <= reconciled_at.wall_ms && since_us < DUPLICATE_EVENT_WINDOW_US
        });
        if is_reported {
            if let EngineEventKind::Die(code) = event.action {
                let exited = self.apply_late_exit(code, event.ts_ms);
                // The container may be restarted or removed before the next sample.
                if is_cause_unknown && (exited.is_failed() || exited.has_ended()) {
                    self.write_exit_state(&exited, event.ts_ms, out);
                }
            }
            return;
        }

        let health;
        let kind = match &event.action {
            EngineEventKind::Start => self.start_event_kind(),
            EngineEventKind::Stop => {
                // A `stop` event shows that a stop was requested. This may be the first sign of the request, in two
                // cases: the container had already failed and was waiting for a restart, or it exited very long after
                // the stop signal.
                if !self.details.is_running() {
                    self.details.stop_requested = Some(true);
                }
                ReportedEvent::Stop
            }
            EngineEventKind::Die(code) => return self.report_exit(*code, event.ts_ms, out),
            EngineEventKind::Oom => {
                self.oom_detected = true;
                ReportedEvent::Oom
            }
            EngineEventKind::Restart => {
                // For an automatic restart, Podman sends a `restart` event and then a `start` event. The restart is
                // marked as reported here, so that the `start` event is not reported as another restart.
                self.restarts_reported = self.details.restarts;
                ReportedEvent::Restart
            }
            EngineEventKind::Destroy => ReportedEvent::Destroy,
            EngineEventKind::Health(status) => {
                health = status
                    .clone()
                    .unwrap_or_else(|| self.details.health.clone());
                ReportedEvent::Health(&health)
            }
            EngineEventKind::Kill(_) | EngineEventKind::Change => return,
        };
        self.write_event(kind, event.ts_ms, &self.details, out);
    }

    fn write_event(
        &self,
        kind: ReportedEvent<'_>,
        ts_ms: u64,
        details: &ContainerDetails,
        out: &mut PipeBuffer,
    ) {
        let topic = self.topics.events();
        let event = kind.to_sample(ts_ms, details, &self.recent);
        out.push_retained(&topic, &event);
        out.push_retained(&format!("{HISTORY_PREFIX}{topic}"), &event);
    }

    /// Reports the exit of the container: writes the event and a state sample for it.
    fn report_exit(&mut self, code: Option<i64>, ts_ms: u64, out: &mut PipeBuffer) {
        self.exit_event_deadline_us = None;
        let exited = self.exit_details(code, ts_ms);
        self.has_completed_job = exited.is_completed_job(ts_ms);
        self.write_event(ReportedEvent::Die, ts_ms, &exited, out);
        self.write_exit_state(&exited, ts_ms, out);
    }

    /// Writes an extra state sample, so that an exit is visible even if the container restarts at once.
    fn write_exit_state(&mut self, exited: &ContainerDetails, ts_ms: u64, out: &mut PipeBuffer) {
        // Readers would skip a sample that is not later than the previous one. The time of the exit may be too early
        // for that, because the container engine reports exits with a delay.
        self.state_ms = ts_ms.max(self.state_ms + 1);
        out.push_retained(
            &self.topics.metric(Metric::State),
            &exited.state_sample(self.state_ms),
        );
    }

    /// Reports a start or an exit of the container for which the container engine sent no event. Such a change is
    /// detected by comparing the container's current state with `before`.
    pub(super) fn report_missed_events(
        &mut self,
        before: &ContainerDetails,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let has_exited = before.finished_ms != self.details.finished_ms;
        match (before.is_running(), self.details.is_running()) {
            (_, true) if has_exited && self.details.was_restarted() => {
                self.report_missed_exit(now, out);
            }
            (true, false) => {
                self.stop_requests.mark_missed();
                self.report_exit(None, now.wall_ms, out);
            }
            (_, true) if before.started_ms != self.details.started_ms => {
                let start = ContainerEvent {
                    action: EngineEventKind::Start,
                    ts_ms: now.wall_ms,
                };
                self.report_event(&start, now, out);
            }
            _ => return,
        }
        self.reconciled_at = Some(now);
    }

    /// Reports the last exit of the container, which happened while the producer was stopped or had no connection to
    /// the container engine. If the engine has restarted the container, also reports that restart.
    pub(super) fn report_missed_exit(&mut self, now: ClockReading, out: &mut PipeBuffer) {
        let details = &self.details;
        let exited = if !details.is_running() {
            details.clone()
        } else if !details.was_restarted() {
            // A user has started the container since, and so knows of the exit.
            return;
        } else if let Some(exit) = details.previous_exit {
            details.as_exited(ContainerExit {
                code: exit.code,
                oom_killed: exit.oom_killed,
                stop_requested: Some(false),
            })
        } else {
            // The container engine restarts only containers that were not stopped on request.
            details.as_exited(ContainerExit {
                code: EXIT_CODE_UNKNOWN,
                oom_killed: false,
                stop_requested: Some(false),
            })
        };
        let finished_ms = details.finished_ms.unwrap_or(now.wall_ms);
        self.write_event(ReportedEvent::Die, finished_ms, &exited, out);

        // The sample has the current time, because readers mistake an old timestamp for clock skew.
        self.write_exit_state(&exited, now.wall_ms, out);

        let details = &self.details;
        if details.is_running()
            && let Some(started_ms) = details.started_ms
        {
            self.write_event(ReportedEvent::Restart, started_ms, details, out);
            self.restarts_reported = details.restarts;
            self.stop_requests = StopRequests::default();
            self.oom_detected = false;
        }
        self.reconciled_at = Some(now);
    }

    /// Processes a `die` event that arrives after the producer has already reported the exit of the container. The
    /// event may still show whether the exit was requested. Returns the details right after the exit.
    fn apply_late_exit(&mut self, code: Option<i64>, ts_ms: u64) -> ContainerDetails {
        let details = &mut self.details;
        let code = code.unwrap_or(details.exit_code);
        let stop_requested = details
            .stop_requested
            .max(self.stop_requests.was_requested(code, ts_ms));
        if !details.is_running() {
            details.stop_requested = stop_requested;
        }
        details.as_exited(ContainerExit {
            code,
            oom_killed: details.oom_killed,
            stop_requested,
        })
    }

    fn start_event_kind(&mut self) -> ReportedEvent<'static> {
        let by_engine = self.details.restarts > self.restarts_reported;
        self.restarts_reported = self.details.restarts;
        self.oom_detected = false;
        if by_engine {
            ReportedEvent::Restart
        } else {
            ReportedEvent::Start
        }
    }

    /// Detects an OOM kill that the container engine does not report. This happens when Podman restarts the killed
    /// container at once: Podman reports no kill, and the cgroup files that would show the kill no longer exist. A kill
    /// is assumed if the container was close to its memory limit and the kernel has killed a process on this host since
    /// the last measurement.
    pub(super) fn infer_oom_kill(&mut self, event: &ContainerEvent, root: &FsRoot) {
        let is_exit = matches!(event.action, EngineEventKind::Die(_));
        let was_near_limit = self
            .recent
            .memory()
            .is_some_and(|percent| percent >= NEAR_LIMIT_PERCENT);
        if is_exit
            && was_near_limit
            && let Some(kills) = host_oom_kills(root)
            && let Some(kills_before) = self.host_oom_kills
            && kills > kills_before
        {
            self.oom_detected = true;
        }
    }

    /// Returns the details of a container that has exited. If a stop was requested, the exit is not a failure.
    /// Otherwise, exit code 137 may mean that the kernel OOM-killed it.
    fn exit_details(&mut self, code: Option<i64>, ts_ms: u64) -> ContainerDetails {
        let has_exited = !self.details.is_running();
        let code = code.unwrap_or(self.details.exit_code);
        let stop_requested = self
            .stop_requests
            .was_requested(code, ts_ms)
            .max(self.details.stop_requested);
        let by_engine = has_exited && self.details.oom_killed;
        let oom_killed = stop_requested != Some(true)
            && (by_engine || (self.oom_detected && code == EXIT_CODE_SIGKILL));
        self.oom_detected = false;

        let exited = self.details.as_exited(ContainerExit {
            code,
            oom_killed,
            stop_requested,
        });
        if has_exited {
            self.exited_by_oom = oom_killed;
            self.details.oom_killed = oom_killed;
            self.details.stop_requested = stop_requested;
        }
        exited
    }

    /// If the container is running, opens its files in the kernel and takes a first reading. That reading is
    /// the baseline for rates.
    pub(super) fn open(
        &mut self,
        hierarchies: &CgroupHierarchies,
        now: ClockReading,
        buffer: &mut Vec<u8>,
    ) {
        self.source = MetricSource::Stopped;
        self.sampler = ContainerSampler::default();
        self.oom_kills = None;
        self.failed_reads = 0;
        if !self.details.is_running() {
            return;
        }

        let pid = self.details.pid.unwrap_or(0);
        let Some(mut files) = hierarchies.open(&self.details.id, pid) else {
            self.source_name = "engine";
            self.source = MetricSource::Engine;
            return;
        };

        self.source_name = files.source();
        let root = hierarchies.root();
        if let Ok(host_cpu) = HostCpuTimes::read(root)
            && let Ok(baseline) = files.read(root, buffer, now, &host_cpu, ReadScope::All)
        {
            self.oom_kills = baseline.oom_kills;
            // This reading is only the baseline for rates, so its samples are discarded.
            self.sampler.samples(baseline);
        }
        self.source = MetricSource::Files(Box::new(files));
        self.read_limits(hierarchies);
    }

    /// Reads the container's limits from the kernel. They may differ from what the container engine reports, because
    /// other programs can set limits too, and a parent cgroup may have its own limits.
    pub(super) fn read_limits(&mut self, hierarchies: &CgroupHierarchies) {
        if let MetricSource::Files(files) = &mut self.source {
            let limits = hierarchies.read_limits(files);
            self.details.limit_cpus = limits.cpus;
            self.details.limit_bytes = limits.bytes;
        }
    }

    /// Reads the kernel's files of the container and writes its samples. Returns whether the files could be read.
    pub(super) fn read(
        &mut self,
        hierarchies: &CgroupHierarchies,
        buffer: &mut Vec<u8>,
        tick: &TickContext,
        out: &mut PipeBuffer,
    ) -> bool {
        let (MetricSource::Files(files), Some(host_cpu)) = (&mut self.source, &tick.host_cpu)
        else {
            return false;
        };

        let scope = if tick.is_slow_tick {
            ReadScope::All
        } else {
            ReadScope::Frequent
        };
        match files.read(hierarchies.root(), buffer, tick.now, host_cpu, scope) {
            Ok(mut reading) => {
                self.failed_reads = 0;
                // A swap use of 0 is omitted on a host without swap. Otherwise, each container would have an empty
                // chart.
                reading.swap = reading.swap.filter(|bytes| tick.has_swap || *bytes > 0);
                // New OOM kills are detected by comparing the counter with its previous value. Without a previous
                // value, the counted kills are ignored, because they may have happened long ago.
                if let Some(kills) = reading.oom_kills
                    && let Some(kills_before) = self.oom_kills
                    && kills > kills_before
                {
                    self.oom_detected = true;
                }
                self.oom_kills = reading.oom_kills.or(self.oom_kills);
                self.write_samples(reading, Some(self.slow_interval_us), out);
                true
            }
            Err(error) => {
                // A read usually fails because the container has just exited, which the container engine is about to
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

    /// Returns the inodes that identify the container's network namespace and the host's network
    /// namespace. Returns `None` if they are not visible to this process.
    pub(super) fn network_inodes(&self) -> Option<NetworkInodes> {
        let MetricSource::Files(files) = &self.source else {
            return None;
        };
        files.network_inodes
    }

    /// Sets the network that the container uses. If the network has changed, writes a new description of the container
    /// (an `info` record).
    pub(super) fn set_network(
        &mut self,
        network: NetworkMode,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        if let MetricSource::Files(files) = &mut self.source {
            files.has_own_network = network == NetworkMode::Own;
        }
        if self.network != network {
            self.network = network;
            self.report_info(now, out);
        }
    }

    /// Writes the samples of a reading. `slow_interval_us` is the interval of the metrics that are read less often than
    /// the others, or `None` if all metrics are read equally often.
    pub(super) fn write_samples(
        &mut self,
        mut reading: ContainerReading,
        slow_interval_us: Option<u64>,
        out: &mut PipeBuffer,
    ) {
        // The container engine reports network counters even if the container uses the network of another container or
        // of the host. They are then omitted, because the traffic does not belong only to this container.
        if self.network != NetworkMode::Own {
            reading.network = None;
        }

        let ts_ms = reading.time.wall_ms;
        let memory_bytes = reading.memory.map_or(0, |memory| memory.bytes);
        let samples = self.sampler.samples(reading);
        let find = |metric| {
            samples
                .iter()
                .find(|(sampled, _)| *sampled == metric)
                .map(|(_, sample)| sample)
        };
        if let (Some(cpu), Some(memory)) = (find(Metric::Cpu), find(Metric::Memory)) {
            self.recent.push(RecentMeasurement {
                ts_ms,
                cpu_percent: cpu.value(),
                memory_percent: memory.value(),
                memory_bytes,
            });
        }

        for (metric, mut sample) in samples {
            if metric.descriptor().is_low_frequency
                && let Some(interval_us) = slow_interval_us
            {
                sample = sample.with_interval(interval_us);
            }
            out.push_sample(&self.topics.metric(metric), &sample);
        }
    }

    /// Writes a state sample. Also writes the restart count if the count has changed or this is a slow tick.
    pub(super) fn report_state(&mut self, tick: &TickContext, out: &mut PipeBuffer) {
        if let Some(deadline_us) = self.exit_event_deadline_us
            && tick.now.monotonic_us < deadline_us
        {
            return;
        }

        let ts_ms = tick.now.wall_ms;
        self.state_ms = ts_ms;
        out.push_sample(
            &self.topics.metric(Metric::State),
            &self.details.state_sample(ts_ms),
        );

        let restarts = self.details.restarts;
        let is_new = self.restarts_measured.replace(restarts) != Some(restarts);
        if is_new || tick.is_slow_tick {
            let mut restarts =
                Sample::new(ts_ms, restarts, "count").with_interval(self.slow_interval_us);
            if self.has_completed_job {
                restarts = restarts.with("cause", "completed");
            }
            out.push_sample(&self.topics.metric(Metric::Restarts), &restarts);
        }
    }

    /// Writes an `info` record, which describes the container.
    pub(super) fn report_info(&mut self, now: ClockReading, out: &mut PipeBuffer) {
        self.next_info_us = now.monotonic_us + INFO_INTERVAL_US;
        out.push_retained(&self.topics.info(), &Sample::from_payload(&self.info(now)));
    }

    /// Writes an `info` record, which reports that the container is no longer present.
    pub(super) fn report_removal(&mut self, now: ClockReading, out: &mut PipeBuffer) {
        self.next_info_us = now.monotonic_us + INFO_INTERVAL_US;
        let last_info = ContainerDescription {
            is_present: Some(false),
            ..self.info(now)
        };
        out.push_retained(&self.topics.info(), &Sample::from_payload(&last_info));
    }

    /// Switches to the topics of the container's new name. The last `info` record under the old name contains the new
    /// name, and the `info` records under the new name contain the old one.
    pub(super) fn rename(
        &mut self,
        topics: ContainerTopics,
        now: ClockReading,
        out: &mut PipeBuffer,
    ) {
        let last_info = ContainerDescription {
            is_present: Some(false),
            renamed: Some(topics.name().to_owned()),
            ..self.info(now)
        };
        out.push_retained(&self.topics.info(), &Sample::from_payload(&last_info));
        self.former_name = Some(self.topics.name().to_owned());
        self.topics = topics;
        self.restarts_measured = None;
    }

    fn info(&self, now: ClockReading) -> ContainerDescription {
        ContainerDescription {
            source: Some(self.source_name.to_owned()),
            network: self.network.mode_label(),
            formerly: self.former_name.clone(),
            ..self.details.info(now.wall_ms)
        }
    }
}

/// Returns the number of OOM kills on the whole host, inside and outside of containers.
pub(super) fn host_oom_kills(root: &FsRoot) -> Option<u64> {
    parse_value(&root.read("/proc/vmstat").ok()?, "oom_kill")
}
