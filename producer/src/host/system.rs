//! Measures the load, the swap space, the temperatures and the busiest processes.
//!
//! Only the names of processes are read. Their command lines may contain secrets.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use aklight_common::text::shorten;
use aklight_protocol::monitoring::{ProcessRow, ProcessesSample, SystemSample};
use sysinfo::{MemoryRefreshKind, ProcessRefreshKind, ProcessesToUpdate, System};

use super::{FsRoot, cpu, parse_value};
use crate::sample::Sample;

/// How often these figures are measured. Reading the state of 500 processes takes about 10 ms.
pub(crate) const SYSTEM_INTERVAL_US: u64 = 15_000_000;

/// The number of processes that are listed for their CPU use, and again for their memory.
const TOP_PROCESSES: usize = 8;

/// The limits that keep a sample within one atomic write to a pipe.
const SENSORS_MAX: usize = 48;
const TEXT_CHARS_MAX: usize = 48;

pub(crate) struct SystemReader {
    system: Option<System>,
    root: FsRoot,
    os: String,
    /// False in a container that measures its host, but has processes of its own.
    sees_processes: bool,
}

impl SystemReader {
    pub(crate) fn new(root: &FsRoot) -> Self {
        let release = root.read("/etc/os-release").unwrap_or_default();
        let os = release
            .lines()
            .find_map(|line| line.strip_prefix("PRETTY_NAME="));
        let own_pid = std::fs::read_link(root.path(Path::new("/proc/self")));
        Self {
            system: System::new().ok(),
            root: root.clone(),
            os: short(os.unwrap_or_default().trim_matches('"')),
            sees_processes: own_pid
                .is_ok_and(|pid| pid.as_os_str() == &*std::process::id().to_string()),
        }
    }

    /// Returns the samples by the last level of their topics.
    pub(crate) fn read(&mut self, ts_ms: u64) -> Vec<(&'static str, Sample)> {
        let mut samples = Vec::new();
        if let Some(sample) = self.read_system(ts_ms) {
            samples.push(("system", sample));
        }
        if let Some(sample) = self.read_temperatures(ts_ms) {
            samples.push(("temperature", sample));
        }
        if self.sees_processes
            && let Some(sample) = self.read_processes(ts_ms)
        {
            samples.push(("processes", sample));
        }
        samples
    }

    fn read_system(&mut self, ts_ms: u64) -> Option<Sample> {
        let load = System::load_average().ok()?;
        let system = self.system.as_mut()?;
        system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_swap());
        let kernel = short(&System::kernel_version().unwrap_or_default());

        let mut sample = Sample::from_payload(&SystemSample {
            ts: ts_ms,
            value: load.one,
            unit: "count",
            load5: load.five,
            load15: load.fifteen,
            swap_bytes: system.used_swap(),
            swap_limit_bytes: system.total_swap(),
            uptime_s: System::uptime().ok(),
            os: self.os.clone(),
            kernel,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        });
        for (name, value) in kernel_figures(&self.root).unwrap_or_default() {
            sample = sample.with(name, value);
        }
        let hostname = self.root.host_name().or_else(|| System::host_name().ok());
        Some(sample.with("hostname", short(&hostname.unwrap_or_default())))
    }

    fn read_temperatures(&self, ts_ms: u64) -> Option<Sample> {
        let sensors = read_sensors(&self.root);
        temperatures(
            ts_ms,
            sensors
                .iter()
                .map(|(label, celsius)| (label.as_str(), *celsius)),
        )
    }

    fn read_processes(&mut self, ts_ms: u64) -> Option<Sample> {
        let figures = ProcessRefreshKind::nothing()
            .with_cpu()
            .with_memory()
            .without_tasks();
        let system = self.system.as_mut()?;
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, figures);

        let mut all: Vec<_> = system.processes().values().collect();
        let count = all.len() as u64;
        if count == 0 {
            return None;
        }
        all.sort_by(|a, b| b.cpu_usage().total_cmp(&a.cpu_usage()));
        if let Some(others) = all.get_mut(TOP_PROCESSES..) {
            others.sort_by_key(|process| Reverse(process.memory()));
        }

        let rows = all.iter().take(2 * TOP_PROCESSES).map(|process| {
            ProcessRow(
                process.pid().as_u32(),
                short(&process.name().to_string_lossy()),
                f64::from(process.cpu_usage()),
                process.memory(),
            )
        });
        Some(Sample::from_payload(&ProcessesSample {
            ts: ts_ms,
            value: count,
            unit: "count",
            top: rows.collect(),
        }))
    }
}

/// Returns the fields of `system` that only PromQL shows, from `/proc/meminfo` and `/proc/stat` (proc(5)).
fn kernel_figures(root: &FsRoot) -> Option<Vec<(&'static str, u64)>> {
    let meminfo = root.read("/proc/meminfo").ok()?;
    let bytes = |name| parse_value(&meminfo, name).unwrap_or_default() * 1024;
    let stat = root.read("/proc/stat").ok()?;
    let ticks = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let times_us: Vec<u64> = ticks
        .split_ascii_whitespace()
        .map_while(|ticks| Some(ticks.parse::<u64>().ok()?.wrapping_mul(cpu::TICK_NS / 1000)))
        .collect();
    let &[user, nice, system, _, _, irq, soft_irq, ..] = &times_us[..] else {
        return None;
    };

    // The kernel computes the figures of the root cgroup in the same way.
    let cache = bytes("Cached:") + bytes("Buffers:");
    let usage = bytes("AnonPages:") + cache;
    Some(vec![
        ("boot_time_s", parse_value(&stat, "btime")?),
        ("user_us", user.wrapping_add(nice)),
        ("system_us", system.wrapping_add(irq).wrapping_add(soft_irq)),
        ("memory_total_bytes", bytes("MemTotal:")),
        ("memory_available_bytes", bytes("MemAvailable:")),
        ("memory_free_bytes", bytes("MemFree:")),
        ("buffers_bytes", bytes("Buffers:")),
        ("cached_bytes", bytes("Cached:")),
        ("anonymous_bytes", bytes("AnonPages:")),
        ("swap_free_bytes", bytes("SwapFree:")),
        ("usage_bytes", usage),
        ("cache_bytes", cache),
        (
            "working_set_bytes",
            usage.saturating_sub(bytes("Inactive(file):")),
        ),
    ])
}

/// Returns the numbers of the entries of a directory that are named with a prefix, a number and a suffix, in order.
#[expect(clippy::disallowed_methods, reason = "lists the kernel's files")]
fn numbered_entries(root: &FsRoot, dir: &Path, prefix: &str, suffix: &str) -> Vec<u32> {
    let entries = std::fs::read_dir(root.path(dir))
        .into_iter()
        .flatten()
        .flatten();
    let mut numbers: Vec<_> = entries
        .filter_map(|entry| {
            entry
                .file_name()
                .to_str()?
                .strip_prefix(prefix)?
                .strip_suffix(suffix)?
                .parse()
                .ok()
        })
        .collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the label and the temperature of each sensor, as in the kernel's `hwmon/sysfs-interface.rst`. `sysinfo`
/// keeps only one of the sensors that have the same label, as two disks of one model do.
fn read_sensors(root: &FsRoot) -> Vec<(String, f32)> {
    let text = |path: PathBuf| root.read(path).unwrap_or_default().trim().to_owned();
    let celsius = |path: PathBuf| Some(text(path).parse::<f32>().ok()? / 1000.0);

    let mut sensors = Vec::new();
    let chips = Path::new("/sys/class/hwmon");
    for chip in numbered_entries(root, chips, "hwmon", "") {
        let dir = chips.join(format!("hwmon{chip}"));
        for number in numbered_entries(root, &dir, "temp", "_input") {
            let mut label = text(dir.join(format!("temp{number}_label")));
            if label.is_empty() {
                label = format!("temp{number}");
            }
            let label = format!("{} {label}", text(dir.join("name")));
            sensors.extend(
                celsius(dir.join(format!("temp{number}_input"))).map(|celsius| (label, celsius)),
            );
        }
    }

    // Some boards have only thermal zones.
    if sensors.is_empty() {
        let zones = Path::new("/sys/class/thermal");
        for zone in numbered_entries(root, zones, "thermal_zone", "") {
            let dir = zones.join(format!("thermal_zone{zone}"));
            sensors
                .extend(celsius(dir.join("temp")).map(|celsius| (text(dir.join("type")), celsius)));
        }
    }
    sensors
}

/// Returns a text whose JSON is short too.
fn short(text: &str) -> String {
    let printable = text.replace(char::is_control, "?");
    shorten(&printable, TEXT_CHARS_MAX, char::len_utf8).into_owned()
}

/// Returns the highest temperature, with a field for each sensor. Sensors with the same label are numbered.
fn temperatures<'a>(ts_ms: u64, sensors: impl Iterator<Item = (&'a str, f32)>) -> Option<Sample> {
    let mut fields = Vec::<(String, f64)>::new();
    for (label, celsius) in sensors.filter(|(_, celsius)| celsius.is_finite()) {
        let words = label
            .split(|c: char| !c.is_ascii_alphanumeric())
            .filter(|word| !word.is_empty());
        let mut stem = "sensor".to_owned();
        for word in words {
            stem.push('_');
            stem.push_str(&word.to_lowercase());
        }
        stem.truncate(TEXT_CHARS_MAX);

        let mut name = stem.clone();
        let mut number = 1;
        while fields.iter().any(|(used, _)| *used == name) {
            number += 1;
            name = format!("{stem}_{number}");
        }
        fields.push((name, celsius.into()));
    }

    let highest = fields
        .iter()
        .map(|(_, celsius)| *celsius)
        .reduce(f64::max)?;
    let mut sample = Sample::new(ts_ms, highest, "°C");
    for (name, celsius) in fields.into_iter().take(SENSORS_MAX) {
        sample = sample.with(&name, celsius);
    }
    Some(sample)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixture::FakeFs;

    #[test]
    fn two_disks_with_the_same_sensor_are_both_measured() {
        let tree = FakeFs::new(&[
            ("/sys/class/hwmon/hwmon0/name", "nvme"),
            ("/sys/class/hwmon/hwmon0/temp1_label", "Composite"),
            ("/sys/class/hwmon/hwmon0/temp1_input", "75000"),
            ("/sys/class/hwmon/hwmon1/name", "nvme"),
            ("/sys/class/hwmon/hwmon1/temp1_label", "Composite"),
            ("/sys/class/hwmon/hwmon1/temp1_input", "40000"),
        ]);
        let sample = SystemReader::new(&tree.root())
            .read_temperatures(1)
            .expect("sensors");
        assert_eq!(
            sample.to_json(),
            r#"{"ts":1,"value":75,"unit":"°C","sensor_nvme_composite":75,"sensor_nvme_composite_2":40}"#
        );
    }

    #[test]
    fn each_sensor_has_a_field_and_a_host_without_sensors_no_sample() {
        let sensors = [
            ("coretemp Package id 0", 61.0),
            ("nvme Composite", 38.5),
            ("nvme Composite", 40.0),
            ("x", f32::NAN),
        ];
        assert_eq!(
            temperatures(1, sensors.into_iter())
                .expect("a sample")
                .to_json(),
            r#"{"ts":1,"value":61,"unit":"°C","sensor_coretemp_package_id_0":61,"sensor_nvme_composite":38.5,"sensor_nvme_composite_2":40}"#
        );
        assert_eq!(temperatures(1, std::iter::empty()), None);

        let label = "long ".repeat(40);
        let many =
            temperatures(u64::MAX, std::iter::repeat_n((&*label, -100.25), 500)).expect("a sample");
        assert!(many.to_json().len() + 300 < libc::PIPE_BUF);
    }
}
