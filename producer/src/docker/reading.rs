//! Readings of one container, and the samples that are computed from two of them.
//!
//! A [`ContainerReading`] holds the values from the kernel's files, or from the container engine's response, at one
//! time. Most of them are counters. [`ContainerSampler`] keeps the last value of each counter and computes samples from
//! the changes, with the same formulas as for the producer's own metrics. A value that cannot be read gives no sample.

use std::collections::HashMap;

use aklight_common::metrics::Metric;
use aklight_protocol::monitoring::{
    AccountingSample, PidsSample, PressureSample, ThrottlingSample,
};
use bollard::models::{ContainerNetworkStats, ContainerStatsResponse};

use crate::host::counters::DeviceCounters;
use crate::host::cpu::{CpuCounter, CpuTimes};
use crate::host::disk::{self, DeviceBytes, READ, WRITTEN};
use crate::host::memory::{MemoryUsage, working_set};
use crate::host::network::{self, InterfaceCounters};
use crate::host::{ClockReading, parse_value, percent};
use crate::sample::Sample;

#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct ContainerLimits {
    /// The CPU limit in CPUs, if there is one.
    pub cpus: Option<f64>,
    /// The memory limit in bytes, or the host's memory if there is no limit.
    pub bytes: u64,
    /// The maximum number of processes and threads, if there is a limit.
    pub pids: Option<u64>,
}

/// The values of a container that were read at one time.
#[derive(Debug)]
pub struct ContainerReading {
    pub time: ClockReading,
    /// The CPU time used so far.
    pub cpu: Option<CpuTimes>,
    pub limits: ContainerLimits,
    pub memory: Option<MemoryUsage>,
    /// The bytes read from and written to disks so far.
    pub disk: Option<DeviceBytes>,
    /// The bytes received and sent over networks so far.
    pub network: Option<InterfaceCounters>,
    pub pids: Option<u64>,
    /// How often and for how long the container was throttled by its CPU quota.
    pub throttled: Option<ThrottlingCounters>,
    /// The pressure stall information (PSI) for CPU, memory and I/O. Each is the percentage of the last ten seconds in
    /// which a task waited for that resource.
    pub pressure: [Option<f64>; 3],
    /// The number of bytes in swap space.
    pub swap: Option<u64>,
    /// The number of processes OOM-killed so far.
    pub oom_kills: Option<u64>,
    /// The further counters, if they were read. The sampler adds those that the other fields have.
    pub accounting: Option<AccountingSample>,
}

/// Counts how often and how long a container was throttled by its CPU quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ThrottlingCounters {
    periods: u64,
    throttled: u64,
    throttled_us: u64,
}

impl ThrottlingCounters {
    /// Parses a `cpu.stat` file. cgroup v1 counts nanoseconds, version 2 microseconds. Returns `None` if the file does
    /// not contain the counters of a quota.
    pub fn parse(text: &str) -> Option<Self> {
        let v1 = || parse_value(text, "throttled_time").map(|ns| ns / 1000);
        Some(Self {
            periods: parse_value(text, "nr_periods")?,
            throttled: parse_value(text, "nr_throttled")?,
            throttled_us: parse_value(text, "throttled_usec").or_else(v1)?,
        })
    }

    fn percent_since(self, last: Self) -> Option<f64> {
        let periods = self.periods.checked_sub(last.periods)?;
        Some(percent(
            self.throttled.checked_sub(last.throttled)?,
            periods,
        ))
    }
}

impl ContainerReading {
    /// Converts the container engine's response to `/containers/ID/stats`.
    pub fn from_stats(
        stats: ContainerStatsResponse,
        time: ClockReading,
        limit_cpus: Option<f64>,
    ) -> Self {
        let cpu_stats = stats.cpu_stats.unwrap_or_default();
        let memory_stats = stats.memory_stats.unwrap_or_default();
        let pids_stats = stats.pids_stats.unwrap_or_default();
        let limit_bytes = memory_stats.limit.unwrap_or(0);
        let stat = |name| memory_stats.stats.as_ref()?.get(name).copied();
        let memory = memory_stats.usage.map(|usage| MemoryUsage {
            bytes: working_set(
                usage,
                stat("total_inactive_file").or_else(|| stat("inactive_file")),
            ),
            limit_bytes,
            rss_bytes: stat("total_rss").or_else(|| stat("anon")),
        });

        let io_entries = stats
            .blkio_stats
            .and_then(|blkio| blkio.io_service_bytes_recursive)
            .unwrap_or_default();
        let mut devices = DeviceBytes::new();
        for entry in io_entries {
            let counter = match entry.op.unwrap_or_default().to_ascii_lowercase().as_str() {
                "read" => READ,
                "write" => WRITTEN,
                _ => continue,
            };
            let device = format!("{}:{}", entry.major.unwrap_or(0), entry.minor.unwrap_or(0));
            let total = &mut devices.entry(device).or_default()[counter];
            *total = total.wrapping_add(entry.value.unwrap_or(0));
        }

        let cpu_usage = cpu_stats.cpu_usage.unwrap_or_default();
        let accounting = memory_stats.usage.map(|usage| AccountingSample {
            value: usage,
            max_bytes: memory_stats.max_usage,
            cache_bytes: stat("total_cache").or_else(|| stat("file")),
            mapped_bytes: stat("total_mapped_file").or_else(|| stat("file_mapped")),
            user_us: cpu_usage.usage_in_usermode.map(|ns| ns / 1000),
            system_us: cpu_usage.usage_in_kernelmode.map(|ns| ns / 1000),
            ..AccountingSample::default()
        });

        // Container engines from before 2017 do not give the number of CPUs, but they list the use of each one.
        let listed =
            u32::try_from(cpu_usage.percpu_usage.unwrap_or_default().len()).unwrap_or_default();
        let cpus = cpu_stats
            .online_cpus
            .filter(|cpus| *cpus > 0)
            .unwrap_or(listed.max(1));

        // The container engine's `system_cpu_usage` is not used as the elapsed time, because Podman sets it to the CPU
        // time of all cgroups.
        let elapsed_ns = time.monotonic_us * 1000;
        let times = CpuTimes {
            used: cpu_usage.total_usage.unwrap_or(0),
            total: elapsed_ns.wrapping_mul(u64::from(cpus)),
            cpus,
        };

        // Podman sets the throttling counters to 0, whether or not the container has a CPU quota. So counters with 0
        // periods are treated as missing.
        let throttling_data = cpu_stats
            .throttling_data
            .filter(|counters| counters.periods > Some(0));
        let throttled = throttling_data.map(|counters| ThrottlingCounters {
            periods: counters.periods.unwrap_or(0),
            throttled: counters.throttled_periods.unwrap_or(0),
            throttled_us: counters.throttled_time.unwrap_or(0) / 1000,
        });
        let pids = pids_stats
            .limit
            .filter(|limit| !matches!(limit, 0 | &u64::MAX));
        Self {
            time,
            // Every running container has used some CPU time, so 0 means that the value is missing.
            cpu: Some(times).filter(|times| times.used > 0),
            limits: ContainerLimits {
                cpus: limit_cpus,
                bytes: limit_bytes,
                pids,
            },
            memory,
            disk: Some(devices),
            network: stats.networks.map(interface_counters),
            pids: pids_stats.current,
            throttled,
            pressure: [None; 3],
            // The container engine reports the swap use only with cgroup v1.
            swap: stat("total_swap"),
            oom_kills: None,
            accounting,
        }
    }
}

fn interface_counters(stats: HashMap<String, ContainerNetworkStats>) -> InterfaceCounters {
    stats
        .into_iter()
        .map(|(name, stats)| (name, in_counter_order(stats)))
        .collect()
}

fn in_counter_order(interface: ContainerNetworkStats) -> [u64; network::COUNTERS] {
    [
        interface.rx_bytes,
        interface.tx_bytes,
        interface.rx_errors,
        interface.tx_errors,
        interface.rx_dropped,
        interface.tx_dropped,
        interface.rx_packets,
        interface.tx_packets,
    ]
    .map(Option::unwrap_or_default)
}

/// The last values of a container's counters, from which the next samples are computed.
#[derive(Debug, Default)]
pub struct ContainerSampler {
    cpu: CpuCounter,
    disk: DeviceCounters<2>,
    network: DeviceCounters<{ network::COUNTERS }>,
    throttled: Option<ThrottlingCounters>,
}

impl ContainerSampler {
    /// Returns the samples for a reading. Counters, such as CPU time, are reported as rates since the previous reading.
    /// Other values, such as memory use, are reported as they are now.
    pub fn samples(&mut self, reading: ContainerReading) -> Vec<(Metric, Sample)> {
        let now = reading.time;
        let ContainerLimits {
            cpus: limit_cpus,
            pids: limit_pids,
            ..
        } = reading.limits;
        let cpu = reading
            .cpu
            .and_then(|times| self.cpu.update(now.wall_ms, times, limit_cpus));
        let memory = reading.memory.map(|used| used.sample(now.wall_ms));
        let disk = reading
            .disk
            .and_then(|devices| self.disk.update(now, devices));
        let network = reading
            .network
            .and_then(|devices| self.network.update(now, devices));
        let pids = reading.pids.map(|pids| {
            Sample::from_payload(&PidsSample {
                ts: now.wall_ms,
                value: pids,
                unit: "count",
                limit: limit_pids,
            })
        });
        let throttling = reading.throttled.and_then(|throttled| {
            let last = self.throttled.replace(throttled)?;
            Some(Sample::from_payload(&ThrottlingSample {
                ts: now.wall_ms,
                value: throttled.percent_since(last)?,
                unit: "percent",
                throttled_us: throttled.throttled_us,
            }))
        });
        let swap = reading
            .swap
            .map(|swap| Sample::new(now.wall_ms, swap, "bytes"));

        let accounting = reading.accounting.map(|accounting| {
            let packets = network.map(|rates| {
                let [.., received, sent] = rates.total;
                [received, sent]
            });
            Sample::from_payload(&AccountingSample {
                ts: now.wall_ms,
                unit: "bytes",
                swap_bytes: Some(reading.swap.unwrap_or_default()),
                oom_kills: reading.oom_kills,
                periods: reading.throttled.map(|counters| counters.periods),
                throttled_periods: reading.throttled.map(|counters| counters.throttled),
                rx_packets: packets.map(|[received, _]| received),
                tx_packets: packets.map(|[_, sent]| sent),
                ..accounting
            })
        });

        let mut samples = Vec::with_capacity(Metric::CONTAINER_METRICS.len());
        let mut add = |metric, sample: Option<Sample>| {
            if let Some(sample) = sample {
                samples.push((metric, sample));
            }
        };
        add(Metric::Cpu, cpu);
        add(Metric::Memory, memory);
        add(
            Metric::Disk,
            disk.map(|rates| Sample::from_payload(&disk::traffic(now, rates))),
        );
        add(
            Metric::Network,
            network.map(|rates| network::sample(now, rates)),
        );
        add(Metric::Pids, pids);
        add(Metric::Throttling, throttling);
        add(Metric::Pressure, pressure_sample(now, reading.pressure));
        add(Metric::Swap, swap);
        add(Metric::Accounting, accounting);
        samples
    }
}

fn pressure_sample(now: ClockReading, percentages: [Option<f64>; 3]) -> Option<Sample> {
    let max = percentages.into_iter().flatten().reduce(f64::max)?;
    let [cpu, memory, io] = percentages;
    Some(Sample::from_payload(&PressureSample {
        ts: now.wall_ms,
        value: max,
        unit: "percent",
        cpu,
        memory,
        io,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixture::at;

    /// Returns a response of Docker on a host with cgroup v1 or v2.
    fn stats(v1: bool, cpu_s: u64) -> ContainerStatsResponse {
        let (inactive, rss, read) = if v1 {
            ("total_inactive_file", "total_rss", "Read")
        } else {
            ("inactive_file", "anon", "read")
        };
        serde_json::from_value(serde_json::json!({
            "cpu_stats": {
                "cpu_usage": {"total_usage": cpu_s * 500_000_000},
                "system_cpu_usage": cpu_s * 40_000_000, "online_cpus": 2,
                "throttling_data":
                    {"periods": cpu_s * 10, "throttled_periods": cpu_s * 5, "throttled_time": 7000},
            },
            "memory_stats": {"usage": 300, "limit": 1000, "stats": {inactive: 100, rss: 50}},
            "pids_stats": {"current": 3, "limit": u64::MAX},
            "blkio_stats": {"io_service_bytes_recursive":
                [{"major": 8, "minor": 0, "op": read, "value": cpu_s * 4096}]},
            "networks": {"eth0": {"rx_bytes": cpu_s * 10, "tx_bytes": 0, "rx_errors": 0,
                "tx_errors": 0, "rx_dropped": 0, "tx_dropped": 0, "rx_packets": 9}},
        }))
        .expect("stats")
    }

    /// Returns the samples for two responses that arrive a second apart.
    fn samples_of(
        stats: [ContainerStatsResponse; 2],
        cpus: Option<f64>,
    ) -> HashMap<Metric, Sample> {
        let [first, second] = stats;
        let mut sampler = ContainerSampler::default();
        sampler.samples(ContainerReading::from_stats(first, at(1), cpus));
        sampler
            .samples(ContainerReading::from_stats(second, at(2), cpus))
            .into_iter()
            .collect()
    }

    #[test]
    fn engine_stats_give_the_same_samples_in_both_cgroup_versions() {
        for v1 in [true, false] {
            let samples = samples_of([stats(v1, 1), stats(v1, 2)], Some(0.5));
            let value = |metric| samples[&metric].value();
            assert_eq!(value(Metric::Cpu), 50.0);
            assert_eq!(samples[&Metric::Cpu].field("limit_percent"), Some(100.0));
            assert_eq!(value(Metric::Memory), 20.0);
            assert_eq!(samples[&Metric::Memory].field("rss_bytes"), Some(50.0));
            assert_eq!(value(Metric::Disk), 4096.0);
            assert_eq!(value(Metric::Network), 10.0);
            assert_eq!(value(Metric::Pids), 3.0);
            assert_eq!(samples[&Metric::Pids].field("limit"), None);
            assert_eq!(value(Metric::Throttling), 50.0);
            assert_eq!(
                samples[&Metric::Throttling].field("throttled_us"),
                Some(7.0)
            );
            assert!(!samples.contains_key(&Metric::Pressure));
        }
    }

    /// Podman 4.3 returns zeros and nulls for values that it does not know. These must not be reported as
    /// measurements.
    #[test]
    fn podman_stats_are_converted_and_unknown_values_omitted() {
        let podman = |used_ms: u64, cpus: serde_json::Value| {
            let stats = serde_json::json!({
                "cpu_stats": {
                    "cpu_usage": {"total_usage": used_ms * 1_000_000, "percpu_usage": [0, 1, 0, 0]},
                    "system_cpu_usage": used_ms * 1_250_000, "online_cpus": cpus,
                    "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0},
                },
                "memory_stats": {"usage": 300, "limit": 1000},
                "pids_stats": {"current": 1},
                "blkio_stats": {"io_service_bytes_recursive": null},
                "networks": null,
            });
            serde_json::from_value::<ContainerStatsResponse>(stats).expect("stats")
        };
        for cpus in [
            serde_json::json!(4),
            serde_json::json!(0),
            serde_json::Value::Null,
        ] {
            let samples = samples_of([podman(1000, cpus.clone()), podman(1030, cpus)], None);
            assert_eq!(samples[&Metric::Cpu].value(), 3.0);
            assert_eq!(samples[&Metric::Cpu].field("limit_percent"), Some(0.75));
            assert_eq!(samples[&Metric::Memory].value(), 30.0);
            for unknown in [Metric::Throttling, Metric::Network] {
                assert!(!samples.contains_key(&unknown), "{}", unknown.name());
            }
        }
    }

    #[test]
    fn missing_and_null_stats_are_not_measurements() {
        let stats = serde_json::json!({"networks": null, "blkio_stats": {"io_service_bytes_recursive": null}});
        let stats = serde_json::from_value(stats).expect("stats");
        let reading = ContainerReading::from_stats(stats, at(1), None);
        assert!(reading.memory.is_none() && reading.cpu.is_none() && reading.network.is_none());
    }

    #[test]
    fn a_counter_reset_is_a_new_baseline() {
        let mut sampler = ContainerSampler::default();
        sampler.samples(ContainerReading::from_stats(stats(true, 9), at(1), None));
        let after = sampler.samples(ContainerReading::from_stats(stats(true, 1), at(2), None));
        assert!(
            after
                .iter()
                .all(|(metric, _)| !matches!(metric, Metric::Cpu | Metric::Throttling))
        );

        let next = sampler.samples(ContainerReading::from_stats(stats(true, 2), at(3), None));
        assert!(
            next.iter()
                .any(|(metric, cpu)| *metric == Metric::Cpu && cpu.value() == 50.0)
        );
    }

    #[test]
    fn throttling_without_a_quota_is_zero_and_not_a_division_by_zero() {
        let none = ThrottlingCounters::parse("nr_periods 0\nnr_throttled 0\nthrottled_time 0\n");
        assert_eq!(none.and_then(|t| t.percent_since(t)), Some(0.0));
        assert_eq!(ThrottlingCounters::parse("usage_usec 5\n"), None);
        let v2 = ThrottlingCounters::parse(
            "usage_usec 5\nnr_periods 4\nnr_throttled 1\nthrottled_usec 9\n",
        );
        assert_eq!(
            v2,
            Some(ThrottlingCounters {
                periods: 4,
                throttled: 1,
                throttled_us: 9
            })
        );
    }
}
