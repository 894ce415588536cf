//! The response of `/api/overview`: the hosts and the containers with their status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::monitoring::{ContainerStateSample, Payload};

/// How much attention something needs. The most urgent level is the lowest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub enum StatusLevel {
    Critical,
    Warning,
    Info,
    #[default]
    Ok,
    /// Stopped on purpose, or not known.
    Off,
}

impl StatusLevel {
    /// Returns the level as it is written in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
            Self::Ok => "ok",
            Self::Off => "off",
        }
    }
}

/// The value of the parameter `sort`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub enum ContainerOrder {
    Name,
    Cpu,
    Memory,
    Network,
    Disk,
    Pids,
    Restarts,
    Uptime,
}

impl ContainerOrder {
    /// Returns the order as it is written in a request.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Network => "network",
            Self::Disk => "disk",
            Self::Pids => "pids",
            Self::Restarts => "restarts",
            Self::Uptime => "uptime",
        }
    }
}

/// A host or a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct MonitoredEntity {
    /// The host, as a topic level.
    pub host: String,
    /// The container, as a topic level; empty for a host.
    pub container: String,
    /// The most urgent of `state_level` and the levels of the firing alerts that are not silenced.
    pub level: StatusLevel,
    /// The state in a word, such as `unhealthy`.
    pub state: String,
    pub state_level: StatusLevel,
    /// Details of the state, such as the exit code.
    pub detail: String,
    /// When a broker received the last sample, in Unix milliseconds.
    pub last_seen: u64,
    /// The payloads of its firing alerts, the most severe first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>))]
    pub alerts: Vec<Value>,
    /// The newest payload of each metric, with the time of its arrival in `time`. A container's description is `info`.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub metrics: Map<String, Value>,
    /// For a host: the number of its containers that run.
    pub running: usize,
    /// For a host: the number of its containers whose level is critical or warning.
    pub problems: usize,
}

impl MonitoredEntity {
    /// The field that the broker adds to each payload in [`Self::metrics`].
    pub const ARRIVAL_FIELD: &str = "time";

    /// Returns the newest payload of a metric.
    #[must_use]
    pub fn payload<T: Payload>(&self, metric: &str) -> Option<T> {
        T::from_value(self.metrics.get(metric)?)
    }

    /// Whether this is a container that runs, by a recent sample.
    #[must_use]
    pub fn is_running(&self) -> bool {
        let sample = self.payload::<ContainerStateSample>("state");
        sample.is_some_and(|sample| sample.is_running) && self.state != "stale"
    }

    /// Returns when a broker received the newest payload of a metric, in Unix milliseconds.
    #[must_use]
    pub fn arrival_ms(&self, metric: &str) -> Option<u64> {
        self.metrics.get(metric)?[Self::ARRIVAL_FIELD].as_u64()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct EntityList {
    pub items: Vec<MonitoredEntity>,
    /// The number that match the search, by their level.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, usize>))]
    pub levels: BTreeMap<StatusLevel, usize>,
    /// The number before the search.
    pub total: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct Overview {
    /// The broker's time, in Unix milliseconds.
    pub now: u64,
    /// The number of containers that run, before the search.
    pub running: usize,
    /// The number of containers whose `state_level` is critical or warning, before the search.
    pub unhealthy: usize,
    pub hosts: EntityList,
    pub containers: EntityList,
}
