//! Idle Docker containers for the agents to measure, and the CPU time of the engine that runs them.

use std::process::{self, Command};

use anyhow::{Context, Result, ensure};

use crate::usage::{CpuTime, pids_named};

const IMAGE: &str = "debian:bookworm-slim";

/// The number of containers that one command removes.
const REMOVE_BATCH: usize = 10;

/// Running containers that do nothing. They are removed when this value is dropped.
pub struct IdleContainers {
    names: Vec<String>,
}

impl IdleContainers {
    /// Starts `count` containers.
    ///
    /// # Errors
    /// When Docker is not installed, or cannot start a container.
    pub fn start(count: usize) -> Result<Self> {
        let mut containers = Self { names: Vec::new() };
        for number in 0..count {
            let name = format!("aklight-bench-{}-{number}", process::id());
            // A container that fails to start may have been created, and must be removed too.
            containers.names.push(name.clone());
            // If the bench is killed, the container ends after an hour, and `--rm` removes it.
            let output = Command::new("docker")
                .args(["run", "--detach", "--rm", "--name", &name])
                .args([IMAGE, "sleep", "3600"])
                .output()
                .context("starting docker")?;
            ensure!(
                output.status.success(),
                "docker run failed: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(containers)
    }
}

impl Drop for IdleContainers {
    fn drop(&mut self) {
        for names in self.names.chunks(REMOVE_BATCH) {
            let _ = Command::new("docker")
                .args(["rm", "--force"])
                .args(names)
                .output();
        }
    }
}

/// Returns the CPU time that the container engine has used so far.
pub fn engine_cpu() -> CpuTime {
    CpuTime::from_pids(&pids_named(&["dockerd", "containerd"]))
}
