//! The parts of the container engine's replies that this program needs.
//!
//! Nearly every field may be missing or null: Docker omits fields that do not apply, Podman omits more, and versions
//! differ. A missing field becomes `None`, zero or empty. A reply is refused if a field has the wrong JSON type, or if
//! it lacks an essential field, such as `ApiVersion`.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Deserializer};

use super::filter::ContainerFilter;

/// The container engine's response to `/version`: its name and versions.
#[derive(Debug, Deserialize)]
pub struct EngineVersion {
    /// The newest version of the API that the container engine supports.
    #[serde(rename = "ApiVersion")]
    pub api_version: String,
    /// The oldest version of the API that the container engine supports.
    #[serde(rename = "MinAPIVersion", default, deserialize_with = "null_as_default")]
    pub min_api_version: String,
    #[serde(rename = "Version", default, deserialize_with = "null_as_default")]
    version: String,
    #[serde(rename = "Components", default, deserialize_with = "null_as_default")]
    components: Vec<Component>,
}

#[derive(Debug, Default, Deserialize)]
struct Component {
    #[serde(rename = "Name", default, deserialize_with = "null_as_default")]
    name: String,
}

impl EngineVersion {
    /// Whether the container engine is Podman. Docker names its engine "Engine", Podman "Podman Engine".
    #[must_use]
    pub fn is_podman(&self) -> bool {
        self.components.iter().any(|component| component.name.contains("Podman"))
    }

    /// Returns the name and the version of the container engine.
    #[must_use]
    pub fn description(&self) -> String {
        format!("{} {}", if self.is_podman() { "Podman" } else { "Docker" }, self.version)
    }
}

/// The body of an error reply.
#[derive(Debug, Deserialize)]
pub struct ErrorResponse {
    /// Why the container engine refused the request.
    pub message: String,
}

/// A container in the container engine's response to `/containers/json`, which lists all containers.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    /// The container's id: 64 hexadecimal digits.
    pub id: String,
    /// The names, each with a leading slash.
    #[serde(deserialize_with = "null_as_default")]
    pub names: Vec<String>,
    /// The name of the container's image. If that name now refers to another image, this is the image's id
    /// instead.
    #[serde(deserialize_with = "null_as_default")]
    pub image: String,
    /// The state, as one word such as `running`.
    #[serde(deserialize_with = "null_as_default")]
    pub state: String,
    /// The container's labels.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: BTreeMap<String, String>,
}

impl ContainerSummary {
    /// Returns whether the container may match the filter, so that its details are worth requesting. The result is
    /// always true if the container's image is given only by id, because the filter cannot be applied without the
    /// image's name. Aliases from Docker's `--link`, such as `/db/web`, do not count as the container's name.
    #[must_use]
    pub fn may_match(&self, filter: &ContainerFilter) -> bool {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        let name = names.find(|name| !name.contains('/')).unwrap_or_default();
        self.image.starts_with("sha256:") || filter.matches(name, &self.image, &self.labels)
    }
}

/// The container engine's response to `/containers/ID/json`: the details of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerInspect {
    /// The container's id: 64 hexadecimal digits.
    pub id: String,
    /// The name. In Docker's reply it begins with a slash.
    #[serde(deserialize_with = "null_as_default")]
    pub name: String,
    /// When the container was created (RFC 3339).
    #[serde(deserialize_with = "null_as_default")]
    pub created: String,
    /// How often the container engine has restarted the container.
    #[serde(deserialize_with = "null_as_default")]
    pub restart_count: u64,
    /// The state.
    #[serde(deserialize_with = "null_as_default")]
    pub state: ContainerState,
    /// The configuration with which the container was created.
    #[serde(deserialize_with = "null_as_default")]
    pub config: ContainerConfig,
    /// The container's limits and its network.
    #[serde(deserialize_with = "null_as_default")]
    pub host_config: HostConfig,
    /// The container's addresses.
    #[serde(deserialize_with = "null_as_default")]
    pub network_settings: NetworkSettings,
}

/// The networks that a container is connected to.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// The networks by name.
    #[serde(deserialize_with = "null_as_default")]
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// A container's connection to one network.
#[derive(Debug, Default, Deserialize)]
pub struct EndpointSettings {
    /// The IPv4 address; empty while the container does not run.
    #[serde(rename = "IPAddress", default, deserialize_with = "null_as_default")]
    pub address: String,
}

/// The state of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    /// The state, as one word such as `running`.
    #[serde(deserialize_with = "null_as_default")]
    pub status: String,
    /// The process id of the container's first process; 0 if there is none.
    #[serde(deserialize_with = "null_as_default")]
    pub pid: i32,
    /// The exit code with which the container last ended.
    #[serde(deserialize_with = "null_as_default")]
    pub exit_code: i64,
    /// Whether the container was killed for lack of memory.
    #[serde(rename = "OOMKilled", deserialize_with = "null_as_default")]
    pub oom_killed: bool,
    /// When the container was last started (RFC 3339).
    #[serde(deserialize_with = "null_as_default")]
    pub started_at: String,
    /// When the container last ended (RFC 3339).
    #[serde(deserialize_with = "null_as_default")]
    pub finished_at: String,
    /// The result of the health check, if there is one.
    pub health: Option<Health>,
}

/// The result of a health check.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    /// `healthy`, `unhealthy`, `starting` or `none`; empty in some versions of Podman.
    #[serde(deserialize_with = "null_as_default")]
    pub status: String,
    /// The last few runs of the check, the oldest first.
    #[serde(deserialize_with = "null_as_default")]
    pub log: Vec<HealthCheck>,
}

/// One run of a health check.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthCheck {
    /// What the check's command printed, or why the container engine could not run it.
    #[serde(deserialize_with = "null_as_default")]
    pub output: String,
}

/// The configuration with which a container was created.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    /// The name of the image, as it was given when the container was created.
    #[serde(deserialize_with = "null_as_default")]
    pub image: String,
    /// The container's labels.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: BTreeMap<String, String>,
    /// The signal that stops the container, as a name or a number; empty for SIGTERM.
    #[serde(deserialize_with = "null_as_default")]
    pub stop_signal: String,
    /// Whether the container has a terminal.
    #[serde(deserialize_with = "null_as_default")]
    pub tty: bool,
    /// Whether the container's standard input is attached.
    #[serde(deserialize_with = "null_as_default")]
    pub attach_stdin: bool,
}

/// The limits and the network of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// The memory limit in bytes; 0 for no limit.
    #[serde(deserialize_with = "null_as_default")]
    pub memory: i64,
    /// The CPU limit in billionths of a CPU; 0 for no limit.
    #[serde(deserialize_with = "null_as_default")]
    pub nano_cpus: i64,
    /// The CPU time per period in microseconds; 0 or less for no limit.
    #[serde(deserialize_with = "null_as_default")]
    pub cpu_quota: i64,
    /// The period of the CPU quota in microseconds; 0 for the kernel's default.
    #[serde(deserialize_with = "null_as_default")]
    pub cpu_period: i64,
    /// The container's network mode. It is `host` if the container uses the host's own network.
    #[serde(deserialize_with = "null_as_default")]
    pub network_mode: String,
}

/// A line of the container engine's response to `/events`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EventMessage {
    /// The kind of event, such as `start` or `die`.
    #[serde(rename = "Action", deserialize_with = "null_as_default")]
    pub action: String,
    /// The container that the event concerns.
    #[serde(rename = "Actor", deserialize_with = "null_as_default")]
    pub actor: EventActor,
    /// Unix time in seconds.
    #[serde(deserialize_with = "null_as_default")]
    pub time: u64,
    /// Unix time in nanoseconds.
    #[serde(rename = "timeNano", deserialize_with = "null_as_default")]
    pub time_nano: u64,
}

/// The container that an event concerns.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EventActor {
    /// The id of the container.
    #[serde(rename = "ID", deserialize_with = "null_as_default")]
    pub id: String,
    /// The labels of the container, and values of the event such as `exitCode`.
    #[serde(rename = "Attributes", deserialize_with = "null_as_default")]
    pub attributes: HashMap<String, String>,
}

/// The container engine's response to `/containers/ID/stats`: the measurements of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ContainerStats {
    /// The CPU time used so far.
    #[serde(deserialize_with = "null_as_default")]
    pub cpu_stats: CpuStats,
    /// The current memory use.
    #[serde(deserialize_with = "null_as_default")]
    pub memory_stats: MemoryStats,
    /// The current number of processes.
    #[serde(deserialize_with = "null_as_default")]
    pub pids_stats: PidsStats,
    /// Bytes read from and written to disks so far.
    #[serde(deserialize_with = "null_as_default")]
    pub blkio_stats: BlkioStats,
    /// The bytes received and sent so far, by network interface.
    pub networks: Option<HashMap<String, InterfaceStats>>,
}

/// The CPU time used so far.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    /// The CPU time of the container.
    #[serde(deserialize_with = "null_as_default")]
    pub cpu_usage: CpuUsage,
    /// The number of CPUs; 0 if the container engine does not give it.
    #[serde(deserialize_with = "null_as_default")]
    pub online_cpus: u32,
    /// How often the container was paused because it had used up its CPU quota.
    pub throttling_data: Option<ThrottlingData>,
}

/// The container's CPU time.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    /// The total CPU time in nanoseconds.
    #[serde(deserialize_with = "null_as_default")]
    pub total_usage: u64,
    /// The CPU time on each CPU, only with version 1 of control groups.
    #[serde(deserialize_with = "null_as_default")]
    pub percpu_usage: Vec<u64>,
}

/// How often the container was paused (throttled) because it had used up its CPU quota.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ThrottlingData {
    /// The number of elapsed periods. The CPU quota limits the container's CPU time in each period.
    #[serde(deserialize_with = "null_as_default")]
    pub periods: u64,
    /// The number of periods in which the container was paused because it had used up its CPU quota.
    #[serde(deserialize_with = "null_as_default")]
    pub throttled_periods: u64,
    /// The total time for which the container was paused because it had used up its CPU quota, in nanoseconds.
    #[serde(deserialize_with = "null_as_default")]
    pub throttled_time: u64,
}

/// The current memory use, and its limit.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    /// The total memory use in bytes.
    pub usage: Option<u64>,
    /// The memory limit, or the host's memory if there is no limit.
    #[serde(deserialize_with = "null_as_default")]
    pub limit: u64,
    /// The values in the kernel's file `memory.stat`.
    #[serde(deserialize_with = "null_as_default")]
    pub stats: HashMap<String, u64>,
}

/// The current number of processes, and its limit.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    /// The current number of processes.
    pub current: Option<u64>,
    /// The maximum number of processes. If there is no limit, this is the largest value of the type.
    #[serde(deserialize_with = "null_as_default")]
    pub limit: u64,
}

/// The bytes read from and written to disks so far.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct BlkioStats {
    /// One entry for each device and operation.
    #[serde(deserialize_with = "null_as_default")]
    pub io_service_bytes_recursive: Vec<BlkioEntry>,
}

/// The number of bytes that one kind of operation has transferred on a device.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct BlkioEntry {
    /// The major number of the device.
    #[serde(deserialize_with = "null_as_default")]
    pub major: u64,
    /// The minor number of the device.
    #[serde(deserialize_with = "null_as_default")]
    pub minor: u64,
    /// The operation: `Read` or `read`, `Write` or `write`, and others.
    #[serde(deserialize_with = "null_as_default")]
    pub op: String,
    /// The number of bytes.
    #[serde(deserialize_with = "null_as_default")]
    pub value: u64,
}

/// The bytes received and sent over a network interface so far.
#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the names are the engine's")]
pub struct InterfaceStats {
    pub rx_bytes: u64,
    pub tx_bytes: u64,
    pub rx_errors: u64,
    pub tx_errors: u64,
    pub rx_dropped: u64,
    pub tx_dropped: u64,
}

/// Deserializes null as the default value.
fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_null_fields_are_defaults() {
        let inspected: ContainerInspect = serde_json::from_str(
            r#"{"Id":"ab","Name":"/web","State":{"Status":"running","Health":null},
                "Config":{"Image":"docker.io/library/nginx:1","Labels":null},"HostConfig":null}"#,
        )
        .expect("read");
        assert_eq!(inspected.config.labels.len(), 0);
        assert_eq!(inspected.host_config.memory, 0);
        let stats: ContainerStats = serde_json::from_str(
            r#"{"networks":null,"blkio_stats":{"io_service_bytes_recursive":null}}"#,
        )
        .expect("read");
        assert!(stats.memory_stats.usage.is_none());
        let listed: Vec<ContainerSummary> =
            serde_json::from_str(r#"[{"Id":"ab","Names":null,"Labels":null}]"#).expect("read");
        assert_eq!(listed[0].names.len(), 0);
    }
}
