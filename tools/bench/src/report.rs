//! Writes the results of a run: `report.md`, `results.json`, and a chart for each row.

mod bar_chart;
mod chart;
mod line_chart;
mod number;
mod results;
mod table;
mod tail_chart;
mod tail_latency;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;

use anyhow::{Context, Result};
use serde::Serialize;

use self::results::ResultSet;
use crate::plan::{RoundResult, SystemSet};
use crate::programs;
use crate::rows;
use crate::sizes::WorkloadSizes;
use crate::sync_latency::SyncLatency;
use crate::tail_latency::TailResults;

/// All results of a run, stored for later comparisons.
#[derive(Serialize)]
struct RawResults<'a> {
    host: &'a HostInfo,
    sizes: &'a WorkloadSizes,
    systems: Vec<SystemInfo>,
    outcomes: &'a [RoundResult],
}

/// A system as the report describes it: its name, what it does, and its version.
#[derive(Serialize)]
struct SystemInfo {
    name: &'static str,
    description: &'static str,
    // `None` if the system's program is not on this host.
    version: Option<String>,
}

/// Writes the report of a run into a directory, which is created if it is missing.
///
/// # Errors
/// When the directory cannot be written to.
pub fn write(
    dir: &Path,
    measured: &SystemSet<'_>,
    sizes: &WorkloadSizes,
    sync: SyncLatency,
    outcomes: &[RoundResult],
) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    let host = HostInfo::detect(sync);
    let version = |program: Option<PathBuf>| program.and_then(|path| programs::version(&path));
    let drivers = measured.drivers.iter().map(|driver| SystemInfo {
        name: driver.name(),
        description: if driver.is_persistent() {
            "stores records"
        } else {
            "stores no records"
        },
        version: version(driver.program()),
    });

    let agents = measured.agents.iter().map(|agent| SystemInfo {
        name: agent.name(),
        description: "measures the host",
        version: version(agent.program()),
    });
    let systems: Vec<_> = drivers.chain(agents).collect();
    let results = ResultSet::new(outcomes);

    let mut charts = Vec::new();
    for row in rows::all().filter(|row| results.has_row(row.key)) {
        let is_line = row.key.starts_with("scale-");
        let svg = if is_line {
            Some(line_chart::draw(row, &results)?)
        } else {
            bar_chart::draw(row, &results)?
        };
        let Some(svg) = svg else { continue };
        let name = format!("{}.svg", row.key);
        save(&dir.join(&name), svg.as_bytes())?;
        charts.push((row.title, name));
    }

    let text = table::write(&host, &systems, sizes, &results, &charts);
    save(&dir.join("report.md"), text.as_bytes())?;
    let raw = RawResults {
        host: &host,
        sizes,
        systems,
        outcomes,
    };
    save(&dir.join("results.json"), &serde_json::to_vec_pretty(&raw)?)
}

/// Writes the results of the tail latency run into a directory, as `tail.md`
/// and `tail.svg`.
///
/// # Errors
/// When the directory cannot be written to.
pub fn write_tail(dir: &Path, tail: &TailResults, sync: SyncLatency) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    save(
        &dir.join("tail.svg"),
        tail_chart::draw(&tail.seconds)?.as_bytes(),
    )?;
    let text = tail_latency::write(tail, &HostInfo::detect(sync), "tail.svg");
    save(&dir.join("tail.md"), text.as_bytes())
}

fn save(path: &Path, bytes: &[u8]) -> Result<()> {
    fs::write(path, bytes).with_context(|| format!("writing {}", path.display()))
}

/// The host on which the bench ran. It is reported because results of different hosts cannot be compared.
#[derive(Debug, Serialize)]
struct HostInfo {
    /// The number of CPUs that a process may use.
    cores: usize,
    /// The model name of the CPU.
    processor: String,
    kernel: String,
    /// The one-minute load average at the end of the run. It includes the load of the bench itself.
    load: String,
    /// How long a sync takes on the host's disk, measured at the beginning of the run.
    sync: SyncLatency,
}

impl HostInfo {
    fn detect(sync: SyncLatency) -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let cpuinfo = read("/proc/cpuinfo");
        let processor = cpuinfo.lines().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            (name.trim() == "model name").then(|| value.trim().to_owned())
        });
        Self {
            cores: available_parallelism().map_or(0, usize::from),
            processor: processor.unwrap_or_else(|| "unknown".to_owned()),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            load: read("/proc/loadavg")
                .split(' ')
                .next()
                .unwrap_or_default()
                .to_owned(),
            sync,
        }
    }
}
