//! The description and the state of a container, converted from the container engine's response.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use aklight_checks::probe::CHECK_LABEL;
use aklight_common::text::shorten;
use aklight_protocol::monitoring::{ContainerDescription, ContainerStateSample};
use bollard::models::{ContainerInspectResponse, ContainerSummary, HostConfig};
use jiff::Timestamp;
use nix::sys::signal::Signal;

use super::logs::plain_text;
use crate::glob::glob_matches;
use crate::sample::Sample;

/// If a signal terminates a program, the exit code is this number plus the signal's number.
pub(crate) const SIGNAL_EXIT_BASE: i64 = 128;

/// The exit code of a program that was killed by SIGKILL.
pub(crate) const EXIT_CODE_SIGKILL: i64 = SIGNAL_EXIT_BASE + 9;

/// Stands for an exit code that the container engine no longer knows. Podman uses the same value. It is omitted of
/// records.
pub(crate) const EXIT_CODE_UNKNOWN: i64 = -1;

/// The maximum number of characters of a health check's output. It is repeated in every `state` sample of an unhealthy
/// container.
const HEALTH_OUTPUT_CHARS_MAX: usize = 200;

/// The exit codes of normal exits: success, SIGINT (Ctrl-C) and SIGTERM (`docker stop`).
const NORMAL_EXIT_CODES: [i64; 3] = [0, 130, 143];

/// A container that has ports counts as a service after it has run for this long, in milliseconds. A migration or a
/// script often uses the image of a service.
const SERVICE_RUN_MS_MIN: u64 = 60_000;

/// A container that is restarted after it has run for this long is not in a crash loop, in milliseconds. Source: Docker
/// resets the delay of its restart policies after the same time.
const JOB_RUN_MS_MIN: u64 = 10_000;

pub(crate) const RUNNING: &str = "running";

/// Podman's name for the state of a container that is being stopped.
const STOPPING: &str = "stopping";

/// The number of digits of a container's or an image's id that are shown, as in `docker ps`.
const SHORT_ID_DIGITS: usize = 12;

/// The maximum length of the labels in an `info` record that configure alerts. If they are longer, the last ones in
/// alphabetical order are omitted.
const LABEL_BYTES_MAX: usize = 2_400;

/// The maximum length of the labels that a container's series get, as JSON. They are sent once a minute.
const SERIES_LABEL_BYTES_MAX: usize = 16 << 10;

/// The labels with which Docker Compose names a container's project and its service.
const PROJECT_LABEL: &str = "com.docker.compose.project";
const SERVICE_LABEL: &str = "com.docker.compose.service";

/// It is `True` for a container of `docker compose run`.
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// The kernel's default period for CPU quotas (sched-bwc.rst).
const CPU_PERIOD_US: i64 = 100_000;

/// Returns the name of a listed container. Aliases from Docker's `--link`, such as `/db/web`, do not count.
pub(crate) fn listed_name(summary: &ContainerSummary) -> &str {
    let names = summary.names.iter().flatten();
    let mut names = names.map(|name| name.trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or_default()
}

/// Returns the digits of a container's id that are shown.
pub(crate) fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_DIGITS).unwrap_or(id)
}

/// How the previous run of a restarted container ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreviousExit {
    /// The exit code.
    pub code: i64,
    /// Whether the run was OOM-killed.
    pub oom_killed: bool,
}

/// How a container has exited.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ContainerExit {
    pub(crate) code: i64,
    pub(crate) oom_killed: bool,
    /// Whether the container was stopped on request; `None` if that is unknown.
    pub(crate) stop_requested: Option<bool>,
}

/// A container as the container engine describes it.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerDetails {
    /// The container's id: 64 hexadecimal digits.
    pub id: String,
    /// The name, without the leading slash.
    pub name: String,
    /// The name of the image, as it was given when the container was created.
    pub image: String,
    /// The first digits of the image's id.
    pub image_id: Option<String>,
    /// All labels.
    pub labels: BTreeMap<String, String>,
    /// When the container was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When the container was last started, in Unix milliseconds; `None` if it never ran.
    pub started_ms: Option<u64>,
    /// When the container last exited, in Unix milliseconds; `None` if it never exited.
    pub finished_ms: Option<u64>,
    /// The process id of the container's main process, if there is one.
    pub pid: Option<i32>,
    /// The container engine's name for the container's state.
    pub state: String,
    /// The health status: `healthy`, `unhealthy` or `starting`; `none` if the container has no health check or does not
    /// run.
    pub health: String,
    /// The output of the last health check if the container is unhealthy, and otherwise empty.
    pub health_output: String,
    /// For a container that was restarted automatically: how its previous run ended. `None` unless this was read from
    /// the container engine's past events.
    pub previous_exit: Option<PreviousExit>,
    /// The exit code with which the container last exited.
    pub exit_code: i64,
    /// Whether the container was OOM-killed.
    pub oom_killed: bool,
    /// Whether the container's last exit was requested (as by `docker stop`), or such a stop is in progress. `None` if
    /// this is not known.
    pub stop_requested: Option<bool>,
    /// Whether the container was started with an interactive terminal (`docker run -it`).
    pub is_interactive: bool,
    /// Whether the container has ports or a check, and was started in the background.
    pub is_server: bool,
    /// Whether it runs in the background, so that no user sees it fail.
    pub is_detached: bool,
    /// The number of the signal that stops the container.
    pub stop_signal: i64,
    /// How often the container engine has restarted the container.
    pub restarts: u64,
    /// The CPU limit in CPUs; 0 for no limit.
    pub limit_cpus: f64,
    /// The CPU quota, if there is one.
    pub cpu_quota_us: Option<u64>,
    /// Its period, if that is set.
    pub cpu_period_us: Option<u64>,
    /// The labels that the container's series get.
    pub series_labels: BTreeMap<String, String>,
    /// The memory limit in bytes; 0 for no limit.
    pub limit_bytes: u64,
    /// The network that was requested for the container, as the container engine names it: `bridge`, `host`,
    /// `container:ID`.
    pub network_mode: String,
    /// The address at which the host reaches the container, if it has one.
    pub address: Option<IpAddr>,
}

impl ContainerDetails {
    /// Converts the container engine's response.
    #[must_use]
    pub fn new(inspected: ContainerInspectResponse) -> Self {
        let state = inspected.state.unwrap_or_default();
        let config = inspected.config.unwrap_or_default();
        let host_config = inspected.host_config.unwrap_or_default();
        let networks = inspected
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default();
        let address = match host_config.network_mode.as_deref() {
            Some("host") => Some(Ipv4Addr::LOCALHOST.into()),
            _ => {
                let addresses = networks
                    .into_values()
                    .filter_map(|network| network.ip_address?.parse().ok())
                    .collect();
                reachable_address(addresses)
            }
        };

        let status = state_name(state.status);
        // Docker reports a paused or stopped container as unhealthy, although its health is not checked.
        let checked = match state.health {
            Some(health) if status == RUNNING => health,
            _ => Default::default(),
        };
        let health = checked
            .status
            .map(|status| status.to_string())
            .unwrap_or_default();
        let output = if health == "unhealthy"
            && let Some(last_check) = checked.log.unwrap_or_default().pop()
        {
            plain_text(last_check.output.unwrap_or_default().as_bytes())
        } else {
            String::new()
        };

        let labels: BTreeMap<_, _> = config.labels.into_iter().flatten().collect();
        // Compose attaches to all containers.
        let is_detached = match labels.get(ONE_OFF_LABEL) {
            Some(is_one_off) => is_one_off != "True",
            None => config.attach_stdout != Some(true),
        };
        let has_ports = config.exposed_ports.is_some_and(|ports| !ports.is_empty());

        let is_stopping = status == STOPPING;
        Self {
            id: inspected.id.unwrap_or_default(),
            name: inspected
                .name
                .unwrap_or_default()
                .trim_start_matches('/')
                .to_owned(),
            image: config.image.unwrap_or_default(),
            image_id: inspected.image.map(|id| {
                let digits = id.trim_start_matches("sha256:");
                digits.chars().take(SHORT_ID_DIGITS).collect()
            }),
            is_server: (has_ports || labels.contains_key(CHECK_LABEL)) && is_detached,
            is_detached,
            labels,
            created_ms: unix_ms(inspected.created).unwrap_or(0),
            started_ms: unix_ms(state.started_at),
            finished_ms: unix_ms(state.finished_at),
            pid: state
                .pid
                .and_then(|pid| pid.try_into().ok())
                .filter(|pid| *pid > 0),
            stop_requested: is_stopping.then_some(true),
            is_interactive: config.tty == Some(true) && config.attach_stdin == Some(true),
            stop_signal: signal_number(&config.stop_signal.unwrap_or_default()),
            state: if is_stopping {
                RUNNING.to_owned()
            } else {
                status
            },
            health: if health.is_empty() {
                "none".to_owned()
            } else {
                health
            },
            health_output: shorten(&output, HEALTH_OUTPUT_CHARS_MAX, |_| 1).into_owned(),
            previous_exit: None,
            exit_code: state.exit_code.unwrap_or(0),
            oom_killed: state.oom_killed.unwrap_or(false),
            restarts: u64::try_from(inspected.restart_count.unwrap_or(0)).unwrap_or(0),
            limit_cpus: limit_cpus(&host_config),
            cpu_quota_us: cpu_quota_us(&host_config),
            cpu_period_us: host_config
                .cpu_period
                .filter(|period| *period > 0)
                .map(i64::cast_unsigned),
            series_labels: BTreeMap::new(),
            limit_bytes: u64::try_from(host_config.memory.unwrap_or(0)).unwrap_or(0),
            network_mode: host_config.network_mode.unwrap_or_default(),
            address,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state == RUNNING
    }

    /// A container with `--rm` is being removed as soon as it has exited.
    fn has_exited(&self) -> bool {
        matches!(self.state.as_str(), "exited" | "removing")
    }

    /// Whether the container runs because the container engine restarted it. A start by a user resets `restarts`.
    pub(crate) fn was_restarted(&self) -> bool {
        self.is_running() && self.restarts > 0
    }

    pub(crate) fn known_exit_code(&self) -> Option<i64> {
        Some(self.exit_code).filter(|code| *code != EXIT_CODE_UNKNOWN)
    }

    /// Whether Compose or a systemd unit of Podman has started it.
    pub(crate) fn has_service_manager(&self) -> bool {
        self.labels.contains_key(SERVICE_LABEL) || self.labels.contains_key("PODMAN_SYSTEMD_UNIT")
    }

    /// Returns the output of the failed health check, if the container is unhealthy and the check printed anything.
    pub(crate) fn failed_check_output(&self) -> Option<&str> {
        let has_output = self.is_running() && !self.health_output.is_empty();
        has_output.then_some(self.health_output.as_str())
    }

    /// If this container was configured to join another container's network, returns the id of that other
    /// container.
    pub(crate) fn joined_network(&self) -> Option<&str> {
        self.network_mode.strip_prefix("container:")
    }

    /// Whether the container exited abnormally, regardless of whether a stop was requested.
    pub(crate) fn exited_abnormally(&self) -> bool {
        // An interactive shell exits with the code of its last command, which does not mean that the container failed.
        let is_shell_exit = self.is_interactive && self.exit_code < SIGNAL_EXIT_BASE;
        let is_normal = is_shell_exit || NORMAL_EXIT_CODES.contains(&self.exit_code);
        self.has_exited() && (self.oom_killed || !is_normal)
    }

    /// Whether the container has failed: it is dead, is being restarted after a failure, or exited abnormally although
    /// no stop was requested. If it is unknown whether a stop was requested, an exited container counts as failed only
    /// after an OOM kill. Any other abnormal exit is more likely a requested stop than a crash.
    pub(crate) fn is_failed(&self) -> bool {
        match self.state.as_str() {
            "dead" => true,
            "restarting" => {
                self.stop_requested != Some(true) && (self.exit_code != 0 || self.oom_killed)
            }
            _ => self.exited_abnormally() && !self.stop_requested.unwrap_or(!self.oom_killed),
        }
    }

    /// Whether the container is a service that has exited normally, although no stop was requested.
    pub(crate) fn has_ended(&self) -> bool {
        let is_service = self.is_server && self.last_run_ms() >= SERVICE_RUN_MS_MIN;
        is_service
            && self.has_exited()
            && self.stop_requested == Some(false)
            && !self.exited_abnormally()
    }

    /// Whether an exit at this time has completed a job, which a restart policy may then repeat.
    pub(crate) fn is_completed_job(&self, exit_ms: u64) -> bool {
        // The container may have started again before its exit is known. Then the length of the run is not.
        let is_short = self.started_ms <= Some(exit_ms) && self.run_ms(exit_ms) < JOB_RUN_MS_MIN;
        !self.is_server && self.exit_code == 0 && !self.oom_killed && !is_short
    }

    fn last_run_ms(&self) -> u64 {
        self.run_ms(self.finished_ms.unwrap_or_default())
    }

    fn run_ms(&self, end_ms: u64) -> u64 {
        self.started_ms
            .map_or(0, |started_ms| end_ms.saturating_sub(started_ms))
    }

    /// Returns the details of this container as they were right after it exited, even if its state has changed since.
    pub(crate) fn as_exited(&self, exit: ContainerExit) -> Self {
        Self {
            state: "exited".to_owned(),
            health: "none".to_owned(),
            exit_code: exit.code,
            oom_killed: exit.oom_killed,
            stop_requested: exit.stop_requested,
            ..self.clone()
        }
    }

    pub(crate) fn state_sample(&self, wall_ms: u64) -> Sample {
        Sample::from_payload(&ContainerStateSample {
            ts: wall_ms,
            is_running: self.is_running(),
            unit: "state",
            state: Some(self.state.clone()),
            health: Some(self.health.clone()),
            health_output: self.failed_check_output().map(str::to_owned),
            exit_code: self.known_exit_code(),
            oom_killed: self.oom_killed,
            failed: self.is_failed(),
            ended: self.has_ended(),
            run_seconds: self.is_failed().then(|| self.last_run_ms() / 1000),
            detached: self.is_failed().then_some(self.is_detached),
        })
    }

    /// Chooses the labels that match one of the patterns for the container's series. If they are too long, the longest
    /// are left out.
    pub(crate) fn select_series_labels(&mut self, patterns: &[String]) {
        let is_selected = |name: &str| patterns.iter().any(|pattern| glob_matches(pattern, name));
        let mut selected: Vec<_> = self
            .labels
            .iter()
            .filter(|(name, _)| is_selected(name))
            .collect();
        selected.sort_by_key(|(name, value)| name.len() + value.len());

        let mut bytes = 0;
        self.series_labels.clear();
        for (name, value) in selected {
            bytes += serde_json::to_vec(&[name, value]).map_or(0, |json| json.len());
            if bytes > SERIES_LABEL_BYTES_MAX {
                tracing::warn!(
                    "the series of {} do not get its longest labels, such as {name:.100}",
                    self.name
                );
                break;
            }
            self.series_labels.insert(name.clone(), value.clone());
        }
    }

    /// Returns the `info` record, which describes the container.
    pub(crate) fn info(&self, wall_ms: u64) -> ContainerDescription {
        let mut description = ContainerDescription {
            is_present: Some(true),
            image: Some(self.image.clone()),
            image_id: self.image_id.clone(),
            created: Some(self.created_ms),
            started: self.started_ms,
            limit_cpus: Some(self.limit_cpus),
            limit_bytes: Some(self.limit_bytes),
            cpu_quota_us: self.cpu_quota_us,
            cpu_period_us: self.cpu_period_us,
            full_id: (self.id.len() > SHORT_ID_DIGITS).then(|| self.id.clone()),
            labels: self.series_labels.clone(),
            ..removal(&self.id, wall_ms)
        };

        for (name, value) in self.reported_labels() {
            match name.as_str() {
                PROJECT_LABEL => description.project = Some(value.clone()),
                SERVICE_LABEL => description.service = Some(value.clone()),
                _ => {
                    description
                        .aklight_labels
                        .insert(name.clone(), value.clone());
                }
            }
        }
        description
    }

    /// Returns the labels for the `info` record, as far as they fit.
    fn reported_labels(&self) -> impl Iterator<Item = (&String, &String)> {
        let mut bytes = 0;
        self.labels
            .iter()
            .filter(|(name, _)| is_reported_label(name))
            .take_while(move |(name, value)| {
                // In rare cases, escaping turns one byte into six (`\u0001`).
                let escaped = serde_json::Value::from(value.as_str()).to_string().len();
                bytes += name.len() + escaped + ",\"\":".len();
                bytes <= LABEL_BYTES_MAX
            })
    }

    /// Logs a warning if labels do not fit into the `info` record, because their rules and checks then do not apply.
    pub(crate) fn warn_of_omitted_labels(&self) {
        let mut names = self.labels.keys().filter(|name| is_reported_label(name));
        if let Some(name) = names.nth(self.reported_labels().count()) {
            tracing::warn!(
                "the labels of {} are ignored from {name:.100} on: shorten its labels aklight.* to {LABEL_BYTES_MAX} bytes",
                self.name
            );
        }
    }

    /// Whether [`Self::info`] returns a different record for these details than for `before`.
    pub(crate) fn info_differs_from(&self, before: &Self) -> bool {
        Sample::from_payload(&self.info(0)) != Sample::from_payload(&before.info(0))
    }
}

/// Returns a record that reports that the container with this id is no longer present.
pub(crate) fn removal(id: &str, wall_ms: u64) -> ContainerDescription {
    let id = short_id(id);
    ContainerDescription {
        ts: wall_ms,
        is_present: Some(false),
        unit: "present",
        id: id.to_owned(),
        ..ContainerDescription::default()
    }
}

/// Returns the container engine's name for a state, or `unknown` if bollard does not know the state.
pub(crate) fn state_name(state: Option<impl ToString>) -> String {
    state.map_or_else(|| "unknown".to_owned(), |state| state.to_string())
}

/// Parses a signal into its number. Docker gives a signal as a name, or leaves it empty. Podman gives it
/// as a number.
fn signal_number(signal: &str) -> i64 {
    let name = format!("SIG{}", signal.trim_start_matches("SIG"));
    let by_name = |_| name.parse().map(|signal: Signal| signal as i64);
    signal
        .parse()
        .or_else(by_name)
        .unwrap_or(Signal::SIGTERM as i64)
}

fn is_reported_label(label: &str) -> bool {
    label.starts_with("aklight.") || label == PROJECT_LABEL || label == SERVICE_LABEL
}

/// Divides two times of the same unit, to a precision of thousandths of a CPU.
fn to_cpus(part: i64, whole: i64) -> f64 {
    let in_thousandths = part.saturating_mul(1000) / whole;
    u32::try_from(in_thousandths).map_or(0.0, |thousandths| f64::from(thousandths) / 1000.0)
}

fn cpu_quota_us(host: &HostConfig) -> Option<u64> {
    let from_cpus = host
        .nano_cpus
        .map(|nano_cpus| nano_cpus / (1_000_000_000 / CPU_PERIOD_US));
    let quota = [from_cpus, host.cpu_quota]
        .into_iter()
        .flatten()
        .find(|quota| *quota > 0)?;
    Some(quota.cast_unsigned())
}

fn limit_cpus(host: &HostConfig) -> f64 {
    let positive = |value: Option<i64>| value.filter(|value| *value > 0);

    let period = positive(host.cpu_period).unwrap_or(CPU_PERIOD_US);
    let quota = match positive(host.nano_cpus) {
        Some(nano_cpus) => Some(to_cpus(nano_cpus, 1_000_000_000)),
        None => positive(host.cpu_quota).map(|quota| to_cpus(quota, period)),
    };
    let pinned = host
        .cpuset_cpus
        .as_deref()
        .and_then(crate::host::cpu::count_cpus)
        .map(f64::from);
    [quota, pinned]
        .into_iter()
        .flatten()
        .reduce(f64::min)
        .unwrap_or(0.0)
}

/// Parses a time into Unix milliseconds. Returns `None` for an invalid time, and for the year 1, which means "never".
fn unix_ms(text: Option<String>) -> Option<u64> {
    let time: Timestamp = text?.parse().ok()?;
    u64::try_from(time.as_millisecond())
        .ok()
        .filter(|ms| *ms > 0)
}

/// Chooses among the addresses of a container the one in a network that this process is in, if there is one. The other
/// networks of a container engine cannot be reached from a container.
fn reachable_address(addresses: Vec<Ipv4Addr>) -> Option<IpAddr> {
    addresses
        .into_iter()
        .min_by_key(|address| (differing_bits(*address).unwrap_or(u32::MAX), *address))
        .map(IpAddr::V4)
}

/// Returns the position of the highest bit in which an address differs from the local one that reaches it.
fn differing_bits(address: Ipv4Addr) -> Option<u32> {
    // Connecting a UDP socket sends nothing. It makes the kernel choose the local address for that destination.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((address, 1)).ok()?;
    let IpAddr::V4(local) = socket.local_addr().ok()?.ip() else {
        return None;
    };
    let difference = local.to_bits() ^ address.to_bits();
    Some(difference.checked_ilog2().unwrap_or(0))
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the details of a running container, which a test may change.
    pub(crate) fn running(id: &str, name: &str) -> ContainerDetails {
        parse(json!({
            "Id": id, "Name": format!("/{name}"), "Created": "2026-11-26T01:20:36.185443259Z",
            "State": {"Status": "running", "Pid": 42, "StartedAt": "2026-11-26T01:20:36.4667Z"},
            "Config": {"Image": "nginx:1"},
        }))
    }

    fn parse(response: serde_json::Value) -> ContainerDetails {
        ContainerDetails::new(serde_json::from_value(response).expect("a response"))
    }

    #[test]
    fn docker_and_podman_responses_are_parsed() {
        let docker = running("ab", "web");
        assert_eq!(
            (docker.name.as_str(), docker.health.as_str()),
            ("web", "none")
        );
        assert_eq!(docker.started_ms, Some(1_795_656_036_466));
        assert_eq!(docker.pid, Some(42));

        let podman = parse(json!({
            "Id": "cd", "Name": "db", "Created": "2026-11-26T02:20:36.1+01:00",
            "State": {"Status": "exited", "Pid": 0, "ExitCode": 137, "OOMKilled": true,
                "StartedAt": "0001-01-01T00:00:00Z", "Health": {"Status": ""}},
            "HostConfig": {"CpuQuota": 150_000, "NetworkMode": "host"},
        }));
        assert_eq!(podman.created_ms, 1_795_656_036_100);
        assert_eq!((podman.started_ms, podman.pid), (None, None));
        assert_eq!(podman.health, "none");
        assert_eq!(podman.limit_cpus, 1.5);
        assert!(podman.is_failed() && podman.network_mode == "host");
    }

    #[test]
    fn missing_and_null_fields_are_defaults() {
        let details = parse(json!({"Id": "ab", "Name": "/web", "HostConfig": null,
            "State": {"Status": "running", "Health": null}, "Config": {"Labels": null}}));
        assert_eq!((details.labels.len(), details.limit_bytes), (0, 0));
    }

    #[test]
    fn only_running_containers_have_health() {
        let health = |state: &str, health: &str| {
            parse(json!({"State": {"Status": state, "Health": {"Status": health}}})).health
        };
        assert_eq!(health("running", "unhealthy"), "unhealthy");
        assert_eq!(health("paused", "unhealthy"), "none");
        assert_eq!(health("exited", "unhealthy"), "none");
    }

    #[test]
    fn an_exit_is_a_failure_unless_normal_or_requested() {
        let details = running("ab", "web");
        for (code, oom_killed, stop_requested, expect) in [
            (0, false, Some(false), false),
            (130, false, Some(false), false),
            (143, false, Some(false), false),
            (1, false, Some(false), true),
            (137, false, Some(false), true),
            (0, true, Some(false), true),
            (1, false, Some(true), false),
            (137, false, Some(true), false),
            (1, false, None, false),
            (137, true, None, true),
        ] {
            let exited = details.as_exited(ContainerExit {
                code,
                oom_killed,
                stop_requested,
            });
            assert_eq!(
                exited.is_failed(),
                expect,
                "{code} {oom_killed} {stop_requested:?}"
            );
        }

        let mut details = details;
        details.is_interactive = true;
        for (code, expect) in [(1, false), (127, false), (137, true)] {
            let exited = details.as_exited(ContainerExit {
                code,
                oom_killed: false,
                stop_requested: Some(false),
            });
            assert_eq!(exited.is_failed(), expect, "a shell: {code}");
        }

        details.is_interactive = false;
        "restarting".clone_into(&mut details.state);
        assert!(!details.is_failed(), "a periodic job");
        details.exit_code = 1;
        for (state, expect) in [("created", false), ("paused", false), ("restarting", true)] {
            state.clone_into(&mut details.state);
            assert_eq!(details.is_failed(), expect, "{state}");
        }
    }

    #[test]
    fn only_a_server_that_has_run_for_a_while_and_was_not_stopped_has_ended() {
        for (is_server, run_ms, code, stop_requested, has_ended) in [
            (true, 60_000, 0, Some(false), true),
            (true, 60_000, 143, Some(false), true),
            (false, 60_000, 0, Some(false), false),
            (true, 59_000, 0, Some(false), false),
            (true, 60_000, 1, Some(false), false),
            (true, 60_000, 0, Some(true), false),
            (true, 60_000, 0, None, false),
        ] {
            let details = ContainerDetails {
                is_server,
                started_ms: Some(1),
                finished_ms: Some(1 + run_ms),
                ..running("ab", "web")
            };
            let exited = details.as_exited(ContainerExit {
                code,
                oom_killed: false,
                stop_requested,
            });
            assert_eq!(exited.has_ended(), has_ended, "{exited:?}");
        }
    }

    #[test]
    fn a_stopping_podman_container_counts_as_running() {
        let details = parse(json!({"State": {"Status": "stopping"}}));
        assert!(details.is_running() && details.stop_requested == Some(true));
    }

    #[test]
    fn a_signal_is_a_name_or_a_number() {
        for (text, expect) in [
            ("", 15),
            ("SIGQUIT", 3),
            ("QUIT", 3),
            ("28", 28),
            ("odd", 15),
        ] {
            assert_eq!(signal_number(text), expect, "{text}");
        }
    }

    #[test]
    fn info_has_aklight_and_compose_labels_and_fits_a_line() {
        let mut details = running(&"ab".repeat(32), "web");
        for (name, value) in [
            ("aklight.alert.memory", "> 90 for 2m"),
            ("com.docker.compose.service", "web"),
            ("com.docker.compose.config-hash", "x"),
            ("zzz", "x"),
        ] {
            details.labels.insert(name.to_owned(), value.to_owned());
        }

        let read: serde_json::Value =
            serde_json::from_str(&Sample::from_payload(&details.info(5)).to_json()).expect("JSON");
        assert_eq!(
            read,
            json!({"ts":5,"value":1,"unit":"present","id":"abababababab","full_id":"ab".repeat(32),
                "image":"nginx:1","created":1_795_656_036_185_u64,"started":1_795_656_036_466_u64,
                "limit_cpus":0,"limit_bytes":0,
                "aklight.alert.memory":"> 90 for 2m","com.docker.compose.service":"web"})
        );

        for n in 0..100 {
            details
                .labels
                .insert(format!("aklight.{n}"), "\u{1}".repeat(60));
        }
        let json = Sample::from_payload(&details.info(5)).to_json();
        assert!(json.len() < LABEL_BYTES_MAX + 600, "{}", json.len());
    }

    #[test]
    fn a_change_of_the_info_record_is_detected() {
        let before = running("ab", "web");
        let mut after = before.clone();
        "exited".clone_into(&mut after.state);
        assert!(!after.info_differs_from(&before));
        after
            .labels
            .insert("aklight.alert.cpu".to_owned(), "> 1".to_owned());
        assert!(after.info_differs_from(&before));
    }
}
