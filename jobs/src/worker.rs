//! A worker: Ballista's executor, which follows the active jobs server.
//!
//! The worker learns the server's address from the lease in the log. Ballista's executor serves one scheduler for the
//! life of its process. So the worker replaces its process with a new one when another server takes over, or when the
//! scheduler has declared the worker lost.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::Pool;
use aklight_common::jobs::{Journal, Lease};
use aklight_common::{ports, private};
use anyhow::{Context, Result};
use ballista_core::config::TaskSchedulingPolicy;
use ballista_executor::executor_process::{ExecutorProcessConfig, start_executor_process};
use tokio::time::sleep;

use crate::args::{WorkerArgs, ending};
use crate::programs::Codec;
use crate::workers::{HEARTBEAT_S, MESSAGE_BYTES_MAX};
use crate::{engine, failure};

/// How often the worker reads the lease, the record that names the active jobs server.
const LOOK: Duration = Duration::from_millis(250);

/// Works until the process is told to end.
pub async fn run(args: &WorkerArgs) -> Result<()> {
    private::keep();
    let (dir, _lock) = work_dir(&args.work_dir).with_context(|| {
        format!("{} cannot be used: name another folder with --work-dir", args.work_dir.display())
    })?;
    let journal = Journal { pool: Pool::new(args.shared.config()) };
    let is_ending = tokio::select! {
        // The shutdown signal is checked first. Otherwise Ballista, which also receives the signal, would wait for its
        // running tasks. That is pointless, because the server repeats the whole run anyway.
        biased;
        ended = ending() => ended.map(|()| true),
        served = serve(args, &journal, &dir) => served.map(|()| false),
    };
    // An error is ignored, because the folder is cleared at the next start too.
    let _ = fs::remove_dir_all(&dir);
    if is_ending? {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut again = std::process::Command::new("/proc/self/exe");
    Err(again.arg0(arguments.next().unwrap_or_default()).args(arguments).exec())
        .context("the worker cannot start itself again")
}

/// Works for one server, until another server takes over or the server dismisses this worker.
async fn serve(args: &WorkerArgs, journal: &Journal, dir: &Path) -> Result<()> {
    let (instance, address) = next_server(journal, None).await;
    tracing::info!(server = address, "joining a jobs server");
    let executor = async {
        let config = config(args, &address, dir).await?;
        anyhow::Ok(start_executor_process(Arc::new(config)).await?)
    };
    let next = next_server(journal, Some(&instance));
    tokio::pin!(next);
    tokio::select! {
        _ = &mut next => return Ok(()),
        ended = executor => match ended {
            Ok(()) => tracing::warn!("the jobs server has dismissed this worker: joining again"),
            Err(error) => tracing::warn!(error = failure::text(&error), "cannot work for the jobs server"),
        },
    }
    // The pause keeps a worker that cannot reach the server from starting again and again.
    let _ = tokio::time::timeout(Duration::from_secs(1), next).await;
    Ok(())
}

/// Waits until the active server accepts workers and its instance id differs from `known`. Returns the server's
/// instance id and address.
async fn next_server(journal: &Journal, known: Option<&str>) -> (String, String) {
    let mut said = String::new();
    loop {
        let waiting = match journal.server().await {
            Ok(Some(Lease { instance, .. })) if known == Some(&instance) => String::new(),
            Ok(Some(Lease { instance, scheduler: Some(address), .. })) => {
                return (instance, address);
            }
            Ok(Some(_)) => "the jobs server takes no workers: start it with --listen".to_owned(),
            Ok(None) => "waiting for a jobs server".to_owned(),
            Err(error) => error.to_string(),
        };
        if waiting != said && !waiting.is_empty() {
            tracing::info!("{waiting}");
        }
        said = waiting;
        sleep(LOOK).await;
    }
}

async fn config(args: &WorkerArgs, server: &str, dir: &Path) -> Result<ExecutorProcessConfig> {
    let server =
        tokio::net::lookup_host(server).await?.next().context("its name has no address")?;
    let own = own_address(server)?;
    let host = |address: IpAddr| {
        if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
    };
    let (port, grpc_port) = match args.port {
        Some(port) => (port, port + 1),
        None => (ports::reserve(0)?.port(), ports::reserve(0)?.port()),
    };
    let (pool, spills) = (Pool::new(args.shared.config()), dir.join("spills"));
    let runtime = move |_: &_| {
        engine::runtime(pool.clone(), Arc::default()).with_temp_file_path(&spills).build_arc()
    };
    Ok(ExecutorProcessConfig {
        executor_id: format!("{}#{:08x}", args.shared.name(), rand::random::<u32>()),
        bind_host: host(own),
        external_host: Some(host(own)),
        port,
        grpc_port,
        scheduler_host: host(server.ip()),
        scheduler_port: server.port(),
        vcores: args.slots.map_or(0, |slots| usize::from(slots.get())),
        task_scheduling_policy: TaskSchedulingPolicy::PushStaged,
        work_dir: Some(dir.to_string_lossy().into_owned()),
        grpc_max_decoding_message_size: MESSAGE_BYTES_MAX,
        grpc_max_encoding_message_size: MESSAGE_BYTES_MAX,
        executor_heartbeat_interval_seconds: HEARTBEAT_S,
        override_runtime_producer: Some(Arc::new(runtime)),
        override_physical_codec: Some(Codec::shared(args.shared.programs())),
        ..ExecutorProcessConfig::default()
    })
}

/// Returns the address of this machine on its route to the server. No packet is sent.
fn own_address(server: SocketAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind(if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
    socket.connect(server)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns an empty folder that no other worker uses, and its lock. The folder of a dead worker is reused if possible.
fn work_dir(parent: &Path) -> Result<(PathBuf, File)> {
    fs::create_dir_all(parent)?;
    for number in 1..=1_000 {
        let dir = parent.join(format!("worker{number}"));
        let lock = File::create(dir.with_extension("lock"))?;
        if lock.try_lock().is_ok() {
            if dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
            fs::create_dir_all(dir.join("spills"))?;
            return Ok((dir, lock));
        }
    }
    anyhow::bail!("no lock can be taken")
}
