//! The names under which the measurements of hosts appear in PromQL.
//!
//! A value has the name that `node_exporter` or cAdvisor gives it, if the meaning is the same. cAdvisor describes the
//! host as the container with the id `/`. The other values are called `aklight_host_…`. Rates and percentages that
//! follow from these series are left out.

use super::container_metrics::ValueSource::{self, Computed, Field};
use super::container_metrics::{FieldSample, last_seen};

/// The [`HostMetric::source`] of each further file system. The main one is in `disk`.
pub(super) const FILE_SYSTEM: &str = "disk/fs";

/// The beginning of the fields of `temperature` that hold one sensor each.
pub(super) const SENSOR_PREFIX: &str = "sensor_";

/// The definition of a series that a host, one of its file systems or one of its sensors has.
#[derive(Clone, Copy)]
pub(super) struct HostMetric {
    /// The name of a counter ends in `_total`.
    pub name: &'static str,
    pub help: &'static str,
    /// What follows the host in the topic of its records.
    pub source: &'static str,
    pub value_source: ValueSource,
    /// Labels whose values are texts in the same record, each with the name of its field.
    pub text_labels: &'static [(&'static str, &'static str)],
}

impl HostMetric {
    /// Whether the metric is derived from a field of a source.
    pub fn is_derived_from(&self, source: &str, field: &str) -> bool {
        let own_field = self.value_source.field();
        let has_source = self.source == source || self.source == FILE_SYSTEM && source == "disk";
        has_source
            && (field == own_field
                || own_field == SENSOR_PREFIX && field.starts_with(SENSOR_PREFIX))
    }

    /// Whether the metric describes the host as cAdvisor's container `/`.
    pub fn is_root_container(&self) -> bool {
        self.name.starts_with("container_")
    }

    /// Returns the value of the label `job`, which says whose name the metric has.
    pub fn job(&self) -> &'static str {
        if self.is_root_container() || self.name.starts_with("machine_") {
            super::promql::CONTAINERS_JOB
        } else {
            "hosts"
        }
    }
}

const fn define(
    name: &'static str,
    source: &'static str,
    value_source: ValueSource,
    help: &'static str,
) -> HostMetric {
    HostMetric {
        name,
        help,
        source,
        value_source,
        text_labels: &[],
    }
}

const fn file_system(name: &'static str, field: &'static str, help: &'static str) -> HostMetric {
    HostMetric {
        text_labels: &[
            ("device", "device"),
            ("fstype", "type"),
            ("mountpoint", "mount"),
        ],
        ..define(name, FILE_SYSTEM, Field(field, 1.0), help)
    }
}

const fn root_file_system(
    name: &'static str,
    field: &'static str,
    help: &'static str,
) -> HostMetric {
    HostMetric {
        text_labels: &[("device", "device")],
        ..file_system(name, field, help)
    }
}

const fn one(_: &FieldSample<'_>) -> Option<f64> {
    Some(1.0)
}

#[rustfmt::skip]
pub(super) const HOST_METRICS: &[HostMetric] = &[
    define("node_load1", "system", Field("value", 1.0), "The load average of one minute."),
    define("node_load5", "system", Field("load5", 1.0), "The load average of five minutes."),
    define("node_load15", "system", Field("load15", 1.0), "The load average of fifteen minutes."),
    define("node_boot_time_seconds", "system", Field("boot_time_s", 1.0), "When the host was started, in Unix seconds."),
    define("node_time_seconds", "system", Computed("boot_time_s", last_seen), "The host's clock, in Unix seconds."),
    define("node_memory_MemTotal_bytes", "system", Field("memory_total_bytes", 1.0), "The size of the memory."),
    define("node_memory_MemAvailable_bytes", "system", Field("memory_available_bytes", 1.0),
        "The memory that programs can get without swapping."),
    define("node_memory_MemFree_bytes", "system", Field("memory_free_bytes", 1.0), "The memory that is not used at all."),
    define("node_memory_Buffers_bytes", "system", Field("buffers_bytes", 1.0), "The cache of block devices."),
    define("node_memory_Cached_bytes", "system", Field("cached_bytes", 1.0), "The cache of files."),
    define("node_memory_AnonPages_bytes", "system", Field("anonymous_bytes", 1.0), "Memory that does not belong to files."),
    define("node_memory_SwapTotal_bytes", "system", Field("swap_limit_bytes", 1.0), "The size of the swap space."),
    define("node_memory_SwapFree_bytes", "system", Field("swap_free_bytes", 1.0), "The unused swap space."),
    HostMetric {
        text_labels: &[("release", "kernel"), ("nodename", "hostname")],
        ..define("node_uname_info", "system", Computed("boot_time_s", one), "The host's name and its kernel.")
    },
    HostMetric {
        text_labels: &[("pretty_name", "os")],
        ..define("node_os_info", "system", Computed("boot_time_s", one), "The operating system.")
    },
    define("node_disk_read_bytes_total", "disk", Field("read_bytes", 1.0), "Bytes read from all disks."),
    define("node_disk_written_bytes_total", "disk", Field("written_bytes", 1.0), "Bytes written to all disks."),
    define("node_network_receive_bytes_total", "network", Field("rx_bytes", 1.0), "Bytes received."),
    define("node_network_transmit_bytes_total", "network", Field("tx_bytes", 1.0), "Bytes transmitted."),
    define("node_network_receive_errs_total", "network", Field("rx_errors", 1.0), "Errors while receiving."),
    define("node_network_transmit_errs_total", "network", Field("tx_errors", 1.0), "Errors while transmitting."),
    define("node_network_receive_drop_total", "network", Field("rx_dropped", 1.0), "Packets dropped while receiving."),
    define("node_network_transmit_drop_total", "network", Field("tx_dropped", 1.0), "Packets dropped while transmitting."),
    define("node_hwmon_temp_celsius", "temperature", Field(SENSOR_PREFIX, 1.0), "The temperature of a sensor."),
    define("node_processes_pids", "processes", Field("value", 1.0), "The number of processes."),
    file_system("node_filesystem_size_bytes", "fs_size_bytes", "The size of a file system."),
    file_system("node_filesystem_free_bytes", "fs_free_bytes", "Its free space, with what is reserved for root."),
    file_system("node_filesystem_avail_bytes", "fs_available_bytes", "The space that ordinary users may still fill."),
    file_system("node_filesystem_files", "fs_inodes", "The number of inodes."),
    file_system("node_filesystem_files_free", "fs_inodes_free", "The number of unused inodes."),
    file_system("node_filesystem_readonly", "fs_read_only", "1 if a file system has become read-only."),

    define("machine_cpu_cores", "cpu", Field("cpus", 1.0), "The number of logical CPUs."),
    define("machine_memory_bytes", "system", Field("memory_total_bytes", 1.0), "The size of the memory."),
    define("container_last_seen", "system", Computed("boot_time_s", last_seen), ""),
    define("container_start_time_seconds", "system", Field("boot_time_s", 1.0), ""),
    define("container_spec_memory_limit_bytes", "system", Field("memory_total_bytes", 1.0), ""),
    define("container_cpu_usage_seconds_total", "cpu", Field("usage_us", 1e6), ""),
    define("container_cpu_user_seconds_total", "system", Field("user_us", 1e6), ""),
    define("container_cpu_system_seconds_total", "system", Field("system_us", 1e6), ""),
    define("container_memory_usage_bytes", "system", Field("usage_bytes", 1.0), ""),
    define("container_memory_working_set_bytes", "system", Field("working_set_bytes", 1.0), ""),
    define("container_memory_cache", "system", Field("cache_bytes", 1.0), ""),
    define("container_memory_rss", "system", Field("anonymous_bytes", 1.0), ""),
    define("container_memory_swap", "system", Field("swap_bytes", 1.0), ""),
    define("container_fs_reads_bytes_total", "disk", Field("read_bytes", 1.0), ""),
    define("container_fs_writes_bytes_total", "disk", Field("written_bytes", 1.0), ""),
    define("container_network_receive_bytes_total", "network", Field("rx_bytes", 1.0), ""),
    define("container_network_transmit_bytes_total", "network", Field("tx_bytes", 1.0), ""),
    define("container_network_receive_errors_total", "network", Field("rx_errors", 1.0), ""),
    define("container_network_transmit_errors_total", "network", Field("tx_errors", 1.0), ""),
    define("container_network_receive_packets_dropped_total", "network", Field("rx_dropped", 1.0), ""),
    define("container_network_transmit_packets_dropped_total", "network", Field("tx_dropped", 1.0), ""),
    root_file_system("container_fs_limit_bytes", "fs_size_bytes", "The size of a file system."),
    root_file_system("container_fs_usage_bytes", "fs_used_bytes", "The used space of a file system."),
    root_file_system("container_fs_inodes_total", "fs_inodes", "The number of inodes."),
    root_file_system("container_fs_inodes_free", "fs_inodes_free", "The number of unused inodes."),

    define("aklight_host_cpu_limit", "cpu", Field("limit_cpus", 1.0), "The CPUs that the host may use."),
    define("aklight_host_memory_used_bytes", "memory", Field("bytes", 1.0), "The memory in use, without what can be reclaimed."),
    define("aklight_host_memory_limit_bytes", "memory", Field("limit_bytes", 1.0), "The memory that the host may use."),
    define("aklight_host_agent_cpu_usage", "cost", Field("value", 100.0), "The agent's CPU usage, in CPUs."),
    define("aklight_host_agent_memory_bytes", "cost", Field("bytes", 1.0), "The memory of the agent's processes."),
    define("aklight_host_agent_containers", "cost", Field("containers", 1.0), "The containers that the agent watches."),
    define("aklight_host_agent_engine_lost", "cost", Field("engine_lost", 1.0), "1 if the container engine no longer responds."),
    define("aklight_host_agent_dropped_samples_total", "cost", Field("dropped", 1.0), "Samples that the agent has dropped."),
    define("aklight_host_agent_refused_records_total", "cost", Field("refused", 1.0), "Records that brokers have refused."),
    define("aklight_host_agent_crashes_total", "cost", Field("crashes", 1.0), "Processes of the agent that have ended unexpectedly."),
];
