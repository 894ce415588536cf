//! AKLight's producer: measures the resource use of a container or a host once a second, and sends
//! the samples to a broker.
//!
//! The producer has up to eight processes. The parent (`supervisor`) forks the collectors (`collector`) before
//! anything else is started. There is one collector each for CPU use, memory use, disk space, load and processes, the
//! containers of Docker or Podman ([`docker`]), their `logs`, and the metrics of applications ([`apps`]). Each writes
//! its samples into a pipe. The parent itself measures disk and network traffic. It also measures the CPU time and
//! memory of the producer's own processes. The kernel's files are read by [`host`], and each result is a [`sample`].
//!
//! All samples go to the `pipeline`, which gives them their topics. Every record then goes
//! to the `outbox`. It is sent directly if a broker is connected. Otherwise it waits in the `backlog` and its [`spool`]
//! on disk. Each record has a unique sequence number (see `producer_id`), so that it is stored exactly once even if a
//! broker, the connection or the producer fails.
//!
//! By design, the process that forks has no extra threads and no async runtime. (The collectors for containers, logs
//! and applications have a runtime, but do not fork.) The producer never changes a container, and does not smooth the
//! measured values.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

pub mod apps;
mod args;
mod backlog;
mod collector;
mod crash_count;
pub mod docker;
mod glob;
pub mod host;
mod join;
mod logs;
mod outbox;
pub mod pipe;
mod pipeline;
mod proctitle;
mod producer_id;
pub mod record;
pub mod sample;
pub mod spool;
mod supervisor;
mod ticker;
mod topic_level;

use std::process::ExitCode;

use aklight_app::file_mode;
use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_common::clock::SystemClock;
use nix::sys::signal::Signal;
use sysinfo::System;
use tracing::info;

pub use crate::args::ProducerArgs;
use crate::collector::CollectorConfig;
use crate::host::FsRoot;
use crate::host::cgroup::ProcessCgroups;
use crate::supervisor::Supervisor;

/// Runs a producer until SIGTERM or SIGINT. The process must have only one thread, because this function
/// forks. The process must run nothing else, because this function takes over all signal handling and
/// all child processes.
///
/// # Errors
/// When the settings are wrong, the collectors cannot be forked, or the spool directory is in use or has the format of
/// another version.
pub fn run(args: ProducerArgs) -> anyhow::Result<ExitCode> {
    file_mode::set_private_umask();
    let is_check = args.check;
    let settings = args.resolve()?;
    if is_check {
        join::check_login(settings.apps.brokers)?;
        return Ok(ExitCode::SUCCESS);
    }

    file_mode::restrict(&settings.spool_dir, spool::is_spool_file);

    let system_root = FsRoot::system();
    let mut groups = ProcessCgroups::find(&system_root);
    // If the host's whole file tree is mounted, the producer measures the host instead of its own container,
    // because that is the purpose of such a mount.
    let host = &settings.disks.host;
    let root = if host.host_name().is_some() {
        groups.is_container = false;
        host.clone()
    } else {
        system_root
    };
    info!(
        "producer {} is monitoring this {} ({}, kernel {}, cgroups {}), sending to {}",
        settings.id,
        if groups.is_container {
            "container"
        } else {
            "host"
        },
        System::long_os_version().unwrap_or_else(|_| "unknown system".to_owned()),
        System::kernel_version().unwrap_or_else(|_| "unknown".to_owned()),
        groups.layout.name(),
        settings.brokers.join(","),
    );

    let clock = SystemClock::shared();
    let config = CollectorConfig {
        root,
        groups,
        interval_us: settings.interval_us,
        origin_us: clock.monotonic_us(),
        clock,
        disks: settings.disks.clone(),
        docker: settings.docker.clone(),
        apps: settings.apps.clone(),
        logs: settings.logs.clone(),
    };
    let signal = Supervisor::start(&settings, config)?.run()?;
    let code = if signal == Signal::SIGINT {
        EXIT_INTERRUPTED
    } else {
        EXIT_SUCCESS
    };
    Ok(ExitCode::from(code))
}
