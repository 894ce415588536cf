//! A worker: Ballista's executor, which follows the active jobs server.
//!
//! The worker learns the server's address and certificate from the log. Ballista's executor serves one scheduler for
//! the life of its process. So the worker re-executes itself when another server takes over, or when the scheduler has
//! declared the worker lost.
#![expect(
    clippy::disallowed_methods,
    reason = "manages its work directory, and restarts itself"
)]

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_app::{file_mode, port_reservation};
use aklight_client::ConnectionPool;
use aklight_client::job_journal::JobJournal;
use aklight_protocol::jobs::WORKER_IDENTITY;
use anyhow::{Context, Result};
use arrow_flight::flight_service_server::FlightServiceServer;
use ballista_core::config::TaskSchedulingPolicy;
use ballista_core::extension::SessionConfigExt;
use ballista_core::utils::default_config_producer;
use ballista_executor::ArrowFlightServerProvider;
use ballista_executor::executor_process::{ExecutorProcessConfig, start_executor_process};
use ballista_executor::flight_service::BallistaFlightService;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::args::{WorkerArgs, shutdown_signal};
use crate::programs::ProgramCodec;
use crate::workers::{HEARTBEAT_INTERVAL_S, MESSAGE_BYTES_MAX, WorkerIdentity};
use crate::{engine, failure};

/// How often the worker reads the lease, the record that names the active jobs server.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Where Ballista opens its plain port for tasks. The TLS port with the same number may be at 127.0.0.1.
const PLAIN_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// This pause prevents a restart loop if the worker cannot reach the server.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of workers that share a directory. It ends the search on a file system without locks.
const WORK_DIRS_MAX: u32 = 1_000;

/// Runs until the process receives a shutdown signal.
pub async fn run(args: &WorkerArgs) -> Result<()> {
    file_mode::set_private_umask();
    let (dir, _lock) = lock_work_dir(&args.work_dir).with_context(|| {
        let dir = args.work_dir.display();
        format!("{dir} cannot be used: choose another directory with --work-dir")
    })?;
    let journal = JobJournal {
        pool: ConnectionPool::new(args.shared.config()),
    };
    let is_shutdown = tokio::select! {
        // The shutdown signal is checked first. Otherwise Ballista, which also receives the signal, would wait for its
        // running tasks. That is pointless, because the server retries the whole run anyway.
        biased;
        result = shutdown_signal() => result.map(|()| true),
        result = serve(args, &journal, &dir) => result.map(|()| false),
    };

    // An error is ignored, because the directory is cleared at the next start too.
    let _ = fs::remove_dir_all(&dir);
    if is_shutdown? {
        return Ok(());
    }

    let mut arguments = std::env::args_os();
    let mut reexec = std::process::Command::new("/proc/self/exe");
    let error = reexec
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec();
    Err(error).context("cannot restart the worker")
}

/// Works for one server, until another server takes over or the server deregisters this worker.
async fn serve(args: &WorkerArgs, journal: &JobJournal, dir: &Path) -> Result<()> {
    let identity = wait_for_server(journal, None).await;
    tracing::info!(server = identity.scheduler, "joining a jobs server");
    let executor = async {
        let (config, local_ip) = executor_config(args, &identity, dir).await?;
        let config = Arc::new(config);
        let listener = TcpListener::bind((local_ip, config.grpc_port)).await?;
        tokio::select! {
            result = identity.forward(listener, (PLAIN_ADDRESS, config.grpc_port).into()) => result,
            result = start_executor_process(config.clone()) => Ok(result?),
        }
    };

    let next = wait_for_server(journal, Some(&identity.instance));
    tokio::pin!(next);
    tokio::select! {
        _ = &mut next => return Ok(()),
        result = executor => match result {
            Ok(()) => tracing::warn!("the jobs server has deregistered this worker: rejoining"),
            Err(error) => tracing::warn!(error = failure::error_text(&error), "cannot run tasks for the jobs server"),
        },
    }

    let _ = tokio::time::timeout(RESTART_DELAY, next).await;
    Ok(())
}

/// Waits until the active server accepts workers and its instance id differs from `current`.
async fn wait_for_server(journal: &JobJournal, current: Option<&str>) -> WorkerIdentity {
    let mut last_logged = String::new();
    loop {
        let status = match journal.active_lease().await {
            Ok(Some(lease)) if current == Some(&lease.instance) => String::new(),
            Ok(Some(lease)) if lease.scheduler.is_some() => {
                let identities = journal.latest::<WorkerIdentity>(WORKER_IDENTITY).await;
                match identities.map(|mut identities| identities.pop()) {
                    Ok(Some((_, identity))) if identity.instance == lease.instance => {
                        return identity;
                    }
                    Ok(_) => "waiting for the certificate of the jobs server".to_owned(),
                    Err(error) => error.to_string(),
                }
            }
            Ok(Some(_)) => {
                "the jobs server does not accept workers: start it with --listen".to_owned()
            }
            Ok(None) => "waiting for a jobs server".to_owned(),
            Err(error) => error.to_string(),
        };

        if status != last_logged && !status.is_empty() {
            tracing::info!("{status}");
        }
        last_logged = status;
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the settings of the executor, and the address at which the server and other workers reach it.
async fn executor_config(
    args: &WorkerArgs,
    identity: &WorkerIdentity,
    dir: &Path,
) -> Result<(ExecutorProcessConfig, IpAddr)> {
    let server = tokio::net::lookup_host(&identity.scheduler)
        .await?
        .next()
        .context("cannot resolve the host name")?;
    let local_ip = local_address(server)?;
    let host = |address: IpAddr| {
        if address.is_ipv6() {
            format!("[{address}]")
        } else {
            address.to_string()
        }
    };

    let (port, grpc_port) = match args.port {
        Some(port) => (port, port + 1),
        None => (
            port_reservation::reserve(0)?.port(),
            port_reservation::reserve(0)?.port(),
        ),
    };

    let pool = ConnectionPool::new(args.shared.config());
    let spills = dir.join("spills");
    let files = identity
        .files
        .clone()
        .map_or(engine::FileAccess::Denied, engine::FileAccess::Within);
    let runtime = move |_: &_| {
        engine::runtime(pool.clone(), files.clone(), Arc::default())
            .with_temp_file_path(&spills)
            .build_arc()
    };
    let tls = identity.client_override();
    let session = move || {
        default_config_producer().with_ballista_override_create_grpc_client_endpoint(tls.clone())
    };

    let config = ExecutorProcessConfig {
        executor_id: format!("{}#{:08x}", args.shared.name(), rand::random::<u32>()),
        bind_host: PLAIN_ADDRESS.to_string(),
        external_host: Some(host(local_ip)),
        port,
        grpc_port,
        scheduler_host: host(server.ip()),
        scheduler_port: server.port(),
        vcores: args.slots.map_or(0, |slots| usize::from(slots.get())),
        task_scheduling_policy: TaskSchedulingPolicy::PushStaged,
        work_dir: Some(dir.to_string_lossy().into_owned()),
        grpc_max_decoding_message_size: MESSAGE_BYTES_MAX,
        grpc_max_encoding_message_size: MESSAGE_BYTES_MAX,
        executor_heartbeat_interval_seconds: HEARTBEAT_INTERVAL_S,
        override_runtime_producer: Some(Arc::new(runtime)),
        override_physical_codec: Some(ProgramCodec::new_shared(
            args.shared.programs(),
            identity.task_token,
        )),
        override_config_producer: Some(Arc::new(session)),
        override_create_grpc_client_endpoint: Some(identity.client_override()),
        override_arrow_flight_service: Some(flight_server(
            identity.clone(),
            (local_ip, port).into(),
        )),
        ..ExecutorProcessConfig::default()
    };
    Ok((config, local_ip))
}

/// Returns the server from which other processes fetch the rows of this worker's tasks.
fn flight_server(identity: WorkerIdentity, address: SocketAddr) -> Arc<ArrowFlightServerProvider> {
    Arc::new(move |dir, _, mut shutdown, config| {
        let service = FlightServiceServer::new(BallistaFlightService::new(dir));
        let service = service.max_encoding_message_size(MESSAGE_BYTES_MAX as usize);
        let server = identity.server(&config);
        tokio::spawn(async move {
            Ok(server?
                .add_service(service)
                .serve_with_shutdown(address, shutdown.recv())
                .await?)
        })
    })
}

/// Returns the address of this host on its route to the server. No packet is sent.
fn local_address(server: SocketAddr) -> std::io::Result<IpAddr> {
    let unspecified = if server.is_ipv6() {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    };
    let socket = UdpSocket::bind(unspecified)?;
    socket.connect(server)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns an empty directory that no other worker uses, and its lock. The directory of a dead worker is reused if
/// possible.
fn lock_work_dir(parent: &Path) -> Result<(PathBuf, File)> {
    fs::create_dir_all(parent)?;
    for number in 1..=WORK_DIRS_MAX {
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
