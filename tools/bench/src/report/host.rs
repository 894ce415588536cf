//! Describes the host on which the bench ran, because results of different hosts cannot be compared.

use std::fs;
use std::thread::available_parallelism;

use serde::Serialize;

use crate::disk::SyncLatency;

/// The properties of the host that matter for the results.
#[derive(Debug, Serialize)]
pub struct HostInfo {
    /// The number of CPUs that a process may use.
    pub cores: usize,
    /// The model name of the CPU.
    pub processor: String,
    /// The kernel's release.
    pub kernel: String,
    /// The one-minute load average at the end of the run. It includes the load of the bench itself.
    pub load: String,
    /// How long a sync takes on the host's disk, measured at the beginning of the run.
    pub sync: SyncLatency,
}

impl HostInfo {
    /// Describes this host.
    pub fn detect(sync: SyncLatency) -> Self {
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
            load: read("/proc/loadavg").split(' ').next().unwrap_or_default().to_owned(),
            sync,
        }
    }
}
