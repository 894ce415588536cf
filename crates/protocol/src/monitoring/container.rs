//! The descriptions, the events and the states of containers.
//!
//! A producer writes the fields in the order in which they are declared here, and a boolean as 1 or 0.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::scalar::{flag, scalar};
use super::{Payload, or_default};

/// The health status of a container whose health check fails.
pub const UNHEALTHY: &str = "unhealthy";

/// The payload of `info/docker/{host}/{container}`. Times are Unix milliseconds by the host's clock.
///
/// The [`Tombstone`](super::Tombstone) of a host has the same first fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDescription {
    /// The time of the description.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// Whether the container exists under this name.
    #[serde(
        rename = "value",
        deserialize_with = "flag",
        skip_serializing_if = "Option::is_none"
    )]
    pub is_present: Option<bool>,
    /// `present`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The first twelve digits of the container's id.
    #[serde(deserialize_with = "scalar")]
    pub id: String,
    /// The name of the image.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The first twelve digits of the image's id, which changes with its content.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub image_id: Option<String>,
    /// When the container was created.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
    /// When the container was last started.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub started: Option<u64>,
    /// The CPU limit, in CPUs; 0 for no limit.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub limit_cpus: Option<f64>,
    /// The memory limit; 0 for no limit.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// The CPU time that the container may use in a period, if it has a quota.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub cpu_quota_us: Option<u64>,
    /// The length of that period, unless it is the kernel's default.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub cpu_period_us: Option<u64>,
    /// The container's whole id, if `id` is shorter.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub full_id: Option<String>,
    /// The labels that its series get. They are only written, because most readers do not need them.
    #[serde(skip_deserializing, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The labels `aklight.…`, each as a field of its own. They are only written, because serde would buffer all
    /// unknown fields to read them, without a limit on memory.
    #[serde(flatten, skip_deserializing)]
    pub aklight_labels: BTreeMap<String, String>,
    /// The container's project in Docker Compose.
    #[serde(
        rename = "com.docker.compose.project",
        deserialize_with = "scalar",
        skip_serializing_if = "Option::is_none"
    )]
    pub project: Option<String>,
    /// The container's service in Docker Compose.
    #[serde(
        rename = "com.docker.compose.service",
        deserialize_with = "scalar",
        skip_serializing_if = "Option::is_none"
    )]
    pub service: Option<String>,
    /// What the measurements are read from: `cgroup v1`, `cgroup v2` or `engine`.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The network that the container shares, if it has none of its own: `host`, `container:web`.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The previous name, as a topic level.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub formerly: Option<String>,
    /// The new name, as a topic level, in the last description under the old one.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub renamed: Option<String>,
}

impl Payload for ContainerDescription {}

impl ContainerDescription {
    /// Whether the record says that the container or the host no longer exists under this name.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.is_present == Some(false)
    }
}

/// What has happened to a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum ContainerEventKind {
    /// The container was started.
    Start,
    /// The container was stopped on request.
    Stop,
    /// The container's main process has exited.
    Die,
    /// The kernel has OOM-killed a process of the container.
    Oom,
    /// A user or the container engine has restarted the container.
    Restart,
    /// The container was removed.
    Destroy,
    /// The container's health status has changed.
    Health,
    /// Any other name, which is only shown.
    Unknown(String),
}

impl ContainerEventKind {
    /// Returns the kind as it is written in a record.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Die => "die",
            Self::Oom => "oom",
            Self::Restart => "restart",
            Self::Destroy => "destroy",
            Self::Health => "health",
            Self::Unknown(name) => name,
        }
    }
}

impl From<String> for ContainerEventKind {
    fn from(name: String) -> Self {
        match name.as_str() {
            "start" => Self::Start,
            "stop" => Self::Stop,
            "die" => Self::Die,
            "oom" => Self::Oom,
            "restart" => Self::Restart,
            "destroy" => Self::Destroy,
            "health" => Self::Health,
            _ => Self::Unknown(name),
        }
    }
}

impl From<ContainerEventKind> for String {
    fn from(kind: ContainerEventKind) -> Self {
        kind.as_str().to_owned()
    }
}

/// The payload of `events/docker/{host}/{container}`. Times are Unix milliseconds by the host's clock.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerEventRecord {
    /// The time of the event.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// Always 1. With `unit`, it makes the record a sample.
    #[serde(deserialize_with = "scalar")]
    pub value: u8,
    /// `event`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// What has happened.
    #[serde(
        rename = "event",
        deserialize_with = "scalar",
        skip_serializing_if = "Option::is_none"
    )]
    pub kind: Option<ContainerEventKind>,
    /// The name of the image.
    #[serde(deserialize_with = "scalar")]
    pub image: String,
    /// How often the container engine has restarted the container.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub restarts: Option<u64>,
    /// For an exit: its code, if that is known.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    /// For an exit: whether it was an OOM kill.
    #[serde(deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    pub oom_killed: Option<bool>,
    /// For an exit: whether it was a failure.
    #[serde(deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    pub failed: Option<bool>,
    /// For a change of the health status: the new status.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// The output of the health check, if that has failed.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub health_output: Option<String>,
    /// The CPU use in the minute before the event, in percent of one CPU.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub last_cpu: Option<Vec<f64>>,
    /// The memory use in that minute, in percent of the limit.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub last_memory: Option<Vec<f64>>,
    /// The memory use in that minute, in bytes.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub last_memory_bytes: Option<Vec<u64>>,
    /// The time of the last of these measurements.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub last_ts: Option<u64>,
}

impl Payload for ContainerEventRecord {}

/// The payload of `metrics/docker/{host}/{container}/state`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStateSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// Whether the container runs.
    #[serde(rename = "value", deserialize_with = "flag")]
    pub is_running: bool,
    /// `state`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The container engine's name for the state, such as `exited`.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The health status: `healthy`, `unhealthy`, `starting` or `none`.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// The output of the health check, if that has failed.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub health_output: Option<String>,
    /// The code of the last exit, if that is known.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    /// Whether the container was OOM-killed.
    #[serde(deserialize_with = "flag")]
    pub oom_killed: bool,
    /// Whether the container has failed.
    #[serde(deserialize_with = "flag")]
    pub failed: bool,
    /// Whether the container is a service that has ended without an error, although nobody has stopped it.
    #[serde(deserialize_with = "flag")]
    pub ended: bool,
    /// For how long a container that has failed had been running, in seconds.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub run_seconds: Option<u64>,
    /// Whether a container that has failed had been running in the background.
    #[serde(deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    pub detached: Option<bool>,
}

impl Payload for ContainerStateSample {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_flag_is_a_number_or_a_boolean_and_other_types_get_the_default() {
        let payload = json!({ "ts": 5.5, "value": 1, "state": ["exited"], "health": { "a": [] },
            "exit_code": "137", "oom_killed": true, "failed": null });
        let expected = ContainerStateSample {
            ts: 5,
            is_running: true,
            oom_killed: true,
            ..ContainerStateSample::default()
        };
        assert_eq!(
            ContainerStateSample::from_value(&payload).as_ref(),
            Some(&expected)
        );
        assert_eq!(
            ContainerStateSample::from_json(payload.to_string().as_bytes()),
            Some(expected)
        );
    }

    #[test]
    fn a_description_without_a_value_removes_nothing() {
        for (payload, is_removed) in [
            ("{}", false),
            (r#"{"value":1}"#, false),
            (r#"{"value":0}"#, true),
        ] {
            let description = ContainerDescription::from_json(payload.as_bytes()).expect(payload);
            assert_eq!(description.is_removed(), is_removed, "{payload}");
        }
    }
}
