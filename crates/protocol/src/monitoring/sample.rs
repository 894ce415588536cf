//! The samples of hosts and containers, and the tombstones of hosts and consumers.
//!
//! A producer writes the fields in the order in which they are declared here, a boolean as 1 or 0, and a fraction with
//! at most two decimals. It may then append `interval_ms` and `late`, which [`SampleHeader`] reads.

use serde::{Deserialize, Serialize};

use super::scalar::{flag, scalar};
use super::{ConsumerLease, LeaseState, Payload, or_default};

/// The fields that a sample of any metric may have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SampleHeader {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub ts: Option<u64>,
    /// The main value, which alert rules compare by default.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// The time between two samples, unless it is one second.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// Whether the producer could not send the sample at once.
    #[serde(deserialize_with = "flag", skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
}

impl Payload for SampleHeader {}

/// The payload of the metric `cpu` of a host or a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The CPU use, in percent of one CPU.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The number of CPUs of the host.
    #[serde(deserialize_with = "scalar")]
    pub cpus: u64,
    /// The limit, in CPUs, or the host's CPUs if there is none.
    #[serde(deserialize_with = "scalar")]
    pub limit_cpus: f64,
    /// The CPU use, in percent of the limit.
    #[serde(deserialize_with = "scalar")]
    pub limit_percent: f64,
    /// The CPU time so far.
    #[serde(deserialize_with = "scalar")]
    pub usage_us: u64,
}

impl Payload for CpuSample {}

/// The payload of the metric `memory` of a host or a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemorySample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The memory use, in percent of the limit.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The working set: the bytes in use, without reclaimable memory.
    #[serde(deserialize_with = "scalar")]
    pub bytes: u64,
    /// The limit, or the host's memory if there is none.
    #[serde(deserialize_with = "scalar")]
    pub limit_bytes: u64,
    /// The anonymous memory.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub rss_bytes: Option<u64>,
}

impl Payload for MemorySample {}

/// The payload of the metric `disk` of a host or a container, and of `metrics/docker/{host}/disk/fs/{mount}`.
///
/// The former has the traffic and, for a host, its main file system. The latter has one of the other file systems.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// For `disk`, the bytes read and written per second. For a file system, the used space in percent.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `bytes/s` or `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The bytes read per second.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub read_bytes_s: Option<u64>,
    /// The bytes written per second.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub written_bytes_s: Option<u64>,
    /// The bytes read so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub read_bytes: Option<u64>,
    /// The bytes written so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub written_bytes: Option<u64>,
    /// The used space, in percent.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_used_percent: Option<f64>,
    /// The used inodes, in percent.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_inodes_percent: Option<f64>,
    /// Whether the file system has become read-only.
    #[serde(deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    pub fs_read_only: Option<bool>,
    /// The used space of the main file system.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_bytes: Option<u64>,
    /// The size of the main file system.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_limit_bytes: Option<u64>,
    /// The size, with the space that is reserved for root.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_size_bytes: Option<u64>,
    /// The used space.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_used_bytes: Option<u64>,
    /// The free space, with what is reserved for root.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_free_bytes: Option<u64>,
    /// The space that an ordinary user may still fill.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_available_bytes: Option<u64>,
    /// The number of inodes.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_inodes: Option<u64>,
    /// The number of unused inodes.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub fs_inodes_free: Option<u64>,
    /// The used space of another file system.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The size of another file system.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// The mount point. The default is `/`.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub mount: Option<String>,
    /// The type of the file system, such as `ext4`.
    #[serde(
        rename = "type",
        deserialize_with = "scalar",
        skip_serializing_if = "Option::is_none"
    )]
    pub file_system_type: Option<String>,
    /// The device or other source of the file system.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
}

impl Payload for DiskSample {}

/// The payload of the metric `network` of a host or a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The bytes received and sent per second.
    #[serde(deserialize_with = "scalar")]
    pub value: u64,
    /// `bytes/s`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The bytes received per second.
    #[serde(deserialize_with = "scalar")]
    pub rx_bytes_s: u64,
    /// The bytes sent per second.
    #[serde(deserialize_with = "scalar")]
    pub tx_bytes_s: u64,
    /// The bytes received so far.
    #[serde(deserialize_with = "scalar")]
    pub rx_bytes: u64,
    /// The bytes sent so far.
    #[serde(deserialize_with = "scalar")]
    pub tx_bytes: u64,
    /// The errors while receiving, so far.
    #[serde(deserialize_with = "scalar")]
    pub rx_errors: u64,
    /// The errors while sending, so far.
    #[serde(deserialize_with = "scalar")]
    pub tx_errors: u64,
    /// The packets dropped while receiving, so far.
    #[serde(deserialize_with = "scalar")]
    pub rx_dropped: u64,
    /// The packets dropped while sending, so far.
    #[serde(deserialize_with = "scalar")]
    pub tx_dropped: u64,
}

impl Payload for NetworkSample {}

/// The payload of `metrics/docker/{host}/{container}/accounting`. A field is missing where the kernel does not count
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccountingSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The memory use, with all of the file cache.
    #[serde(deserialize_with = "scalar")]
    pub value: u64,
    /// `bytes`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The highest memory use so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The file cache.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub cache_bytes: Option<u64>,
    /// The part of it that is mapped into processes.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub mapped_bytes: Option<u64>,
    /// The memory that was moved to the disk.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<u64>,
    /// The processes that were OOM-killed so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub oom_kills: Option<u64>,
    /// The CPU time in user mode so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub user_us: Option<u64>,
    /// The CPU time in the kernel so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub system_us: Option<u64>,
    /// The periods of the CPU quota in which the container has run.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub periods: Option<u64>,
    /// Those of them in which it has used up its quota.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub throttled_periods: Option<u64>,
    /// The packets received so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub rx_packets: Option<u64>,
    /// The packets sent so far.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub tx_packets: Option<u64>,
}

impl Payload for AccountingSample {}

/// The payload of `metrics/docker/{host}/{container}/pids`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The number of processes and threads.
    #[serde(deserialize_with = "scalar")]
    pub value: u64,
    /// `count`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// Their maximum number, if there is a limit.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
}

impl Payload for PidsSample {}

/// The payload of `metrics/docker/{host}/{container}/throttling`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThrottlingSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The periods in which the CPU quota was used up, in percent.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The time for which the container was throttled so far.
    #[serde(deserialize_with = "scalar")]
    pub throttled_us: u64,
}

impl Payload for ThrottlingSample {}

/// The payload of `metrics/docker/{host}/{container}/pressure`. Each number is the percentage of the last ten seconds
/// in which a task waited for a resource.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PressureSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The highest of the three percentages.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The wait for a CPU.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub cpu: Option<f64>,
    /// The wait for memory.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub memory: Option<f64>,
    /// The wait for I/O.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub io: Option<f64>,
}

impl Payload for PressureSample {}

/// The payload of `metrics/docker/{host}/system`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SystemSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The load average of one minute.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `count`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The load average of five minutes.
    #[serde(deserialize_with = "scalar")]
    pub load5: f64,
    /// The load average of fifteen minutes.
    #[serde(deserialize_with = "scalar")]
    pub load15: f64,
    /// The used swap space.
    #[serde(deserialize_with = "scalar")]
    pub swap_bytes: u64,
    /// The size of the swap space.
    #[serde(deserialize_with = "scalar")]
    pub swap_limit_bytes: u64,
    /// The time since the host was started.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub uptime_s: Option<u64>,
    /// The name of the operating system.
    #[serde(deserialize_with = "scalar")]
    pub os: String,
    /// The version of the kernel.
    #[serde(deserialize_with = "scalar")]
    pub kernel: String,
    /// The version of the producer.
    #[serde(deserialize_with = "scalar")]
    pub version: String,
}

impl Payload for SystemSample {}

/// The payload of `metrics/docker/{host}/processes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessesSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar")]
    pub ts: u64,
    /// The number of processes.
    #[serde(deserialize_with = "scalar")]
    pub value: u64,
    /// `count`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The processes that use the most CPU time, and then those that use the most memory.
    #[serde(deserialize_with = "or_default")]
    pub top: Vec<ProcessRow>,
}

impl Payload for ProcessesSample {}

/// A process, which is written as a list: its id, its name, its use in percent of one CPU, and its memory in bytes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProcessRow(pub u32, pub String, pub f64, pub u64);

/// The payload of `metrics/docker/{host}/cost`, in which a producer reports on itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub ts: Option<u64>,
    /// The CPU use of the producer's processes, in percent of one CPU.
    #[serde(deserialize_with = "scalar")]
    pub value: f64,
    /// `percent`. It is only written.
    #[serde(skip_deserializing)]
    pub unit: &'static str,
    /// The memory of these processes.
    #[serde(deserialize_with = "scalar")]
    pub bytes: u64,
    /// Whether the container engine has stopped responding. Missing if the host may have no engine at all.
    #[serde(deserialize_with = "flag", skip_serializing_if = "Option::is_none")]
    pub engine_lost: Option<bool>,
    /// Why the container engine cannot be reached.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub engine_error: Option<String>,
    /// The number of watched containers.
    #[serde(deserialize_with = "scalar")]
    pub containers: u64,
    /// The number of samples of containers that were dropped because a pipe was full.
    #[serde(deserialize_with = "scalar")]
    pub dropped: u64,
    /// The number of records that a broker has refused.
    #[serde(deserialize_with = "scalar")]
    pub refused: u64,
    /// How often a process of the producer has ended unexpectedly, since the producer was last stopped in order.
    #[serde(deserialize_with = "scalar")]
    pub crashes: u64,
    /// The id of the process, which tells producers of the same name apart.
    #[serde(deserialize_with = "scalar", skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// Whether the producer could not send the sample at once.
    #[serde(deserialize_with = "flag", skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
}

impl Payload for UsageSample {}

/// Marks a host or a consumer as removed, until it sends a record again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    ts: u64,
    value: u8,
    unit: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<LeaseState>,
}

impl Payload for Tombstone {}

impl Tombstone {
    /// Returns the payload for `info/docker/{host}`.
    #[must_use]
    pub fn host(now_ms: u64) -> Self {
        Self {
            ts: now_ms,
            value: 0,
            unit: "present".to_owned(),
            state: None,
        }
    }

    /// Returns the payload for `consumers/{id}`.
    #[must_use]
    pub fn consumer(now_ms: u64) -> Self {
        Self {
            ts: now_ms,
            value: 0,
            unit: ConsumerLease::UNIT.to_owned(),
            state: Some(LeaseState::Forgotten),
        }
    }
}
