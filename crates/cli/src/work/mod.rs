//! `aklight work QUEUE -- COMMAND`: runs a command for each message of a queue.
//!
//! A worker runs `--jobs` loops (`worker_loop`). Each has its own connection and at most
//! one running command (`process`, `environment`). The loops share a circuit breaker and counters (`state`), which the
//! worker reports to the brokers (`status_reporter`). A second process (`guard`) kills the commands if the worker dies.
//!
//! After the first SIGTERM or Ctrl-C the running commands may finish. After the second they are killed, and their
//! messages are nacked. A message is never lost, but a command may run more than once for it.

mod args;
mod environment;
mod guard;
mod process;
mod state;
mod status_reporter;
mod worker_loop;

use std::cell::{Cell, RefCell};
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_cli_support::connect::block_on;
use aklight_client::{Client, ClientConfig, ClientError, FailoverConnection, QueueClient};
use aklight_common::clock::SystemClock;
use anyhow::{Context, anyhow};
pub use args::WorkArgs;
use futures_util::future::join_all;
use guard::ProcessGuard;
use nix::unistd::gethostname;
use state::{WorkerPhase, WorkerState};
use status_reporter::StatusReporter;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use worker_loop::WorkerLoop;

/// After killing its commands, the worker tries for this long to nack their messages. The brokers requeue any remaining
/// messages when the connections close.
const NACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `aklight work`: processes the queue's messages until a signal arrives.
pub fn run(args: &WorkArgs) -> anyhow::Result<ExitCode> {
    if args.guard {
        guard::run()?;
        return Ok(ExitCode::from(EXIT_SUCCESS));
    }

    environment::check_program(args.command.first().context("name a command after --")?)?;
    let name = match &args.name {
        Some(name) => name.clone(),
        None => gethostname()?.to_string_lossy().into_owned(),
    };
    let reports = StatusReporter::claim(&args.queue, &name)?;
    let guard =
        ProcessGuard::start(&args.queue).context("the guard of the commands cannot be started")?;
    block_on(async {
        let config = args.brokers.config().await?;
        // A test connection reports a wrong address or key at once. After this point, the worker retries failed
        // connections.
        Client::connect(config.clone()).await?.quit().await?;
        work(args, &config, &guard, &reports)
            .await
            .map(ExitCode::from)
    })
}

/// Whether a worker retries a request after this error. It also does so after a refused login, because the user may
/// replace the key file.
fn is_transient(error: &ClientError) -> bool {
    error.is_retryable()
        || matches!(
            error,
            ClientError::Login { .. } | ClientError::NotABroker { .. }
        )
}

/// Runs the worker loops and sends the reports. Returns the exit code.
async fn work(
    args: &WorkArgs,
    config: &ClientConfig,
    guard: &ProcessGuard,
    reports: &StatusReporter,
) -> anyhow::Result<u8> {
    let state = WorkerState::new(SystemClock::shared(), args);
    let worker_loop = WorkerLoop {
        args,
        state: &state,
        guard,
    };
    let code = Cell::new(EXIT_SUCCESS);
    let failure = RefCell::new(None);
    let signals = handle_signals(&state, &code)?;
    tracing::info!(queue = %args.queue, jobs = args.jobs, reports = %reports.topic, "waiting for messages");

    let loops = (0..args.jobs).map(|_| async {
        let client = QueueClient::new(config.clone(), args.queue.clone());
        if let Err(error) = worker_loop.work(client).await {
            state.enter(WorkerPhase::Finishing);
            // A `ClientError` is reduced to its text. That text already contains the cause, which would otherwise be
            // printed twice.
            let error = if error.is::<ClientError>() {
                anyhow!("{error}")
            } else {
                error
            };
            failure.borrow_mut().get_or_insert(error);
        }
    });

    let working = async {
        tokio::select! {
            _ = join_all(loops) => {}
            () = signals => {}
        }
        state.enter(WorkerPhase::Ended);
    };
    tokio::join!(
        working,
        reports.send(FailoverConnection::new(config.clone()), &state)
    );

    let report = state.report();
    tracing::info!(
        done = report.done,
        failed = report.failed,
        "the worker has stopped"
    );
    match failure.take() {
        Some(error) => Err(error),
        None => Ok(code.get()),
    }
}

/// Returns a future that handles SIGINT and SIGTERM. The first signal sets the exit code and lets the running commands
/// finish. The second signal kills them, and the future completes `NACK_TIMEOUT` later.
fn handle_signals(
    state: &WorkerState,
    code: &Cell<u8>,
) -> std::io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        let mut next = async || {
            tokio::select! {
                _ = interrupt.recv() => EXIT_INTERRUPTED,
                _ = terminate.recv() => EXIT_SUCCESS,
            }
        };
        code.set(next().await);
        state.enter(WorkerPhase::Finishing);

        let running = state.report().running;
        tracing::info!(
            running,
            "stopping when the running commands have ended; a second signal kills them"
        );
        next().await;
        state.enter(WorkerPhase::Killing);
        sleep(NACK_TIMEOUT).await;
    })
}
