//! The consumer's process: starts the watchdog, and then runs the main loop until a signal ends it.
//!
//! A process that exits with an error is started again by its supervisor, and may never live long enough for the
//! watchdog to notify anybody. So if a notification channel is set up, the process does not exit after an error or a
//! panic. It starts the main loop again, with the rules and the state read anew. Without a channel, the exit code is
//! the only way to report the error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::file_mode;
use aklight_app::settings::EXIT_INTERRUPTED;
use aklight_common::clock::SystemClock;
use anyhow::{Context as _, anyhow};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::error;

use crate::ConsumerArgs;
use crate::alerts::state_file::StateFileError;
use crate::settings::ConsumerSettings;
use crate::watchdog::{self, EvalProgress, FailureSource};

/// The pause before the main loop is started again after an error.
const RESTART_AFTER: Duration = Duration::from_secs(3);

/// Runs a consumer until SIGTERM or SIGINT.
///
/// # Errors
/// When the consumer cannot start or continue and has no notification channel, or when another process uses its state
/// file. The error gives the reason and says what to do.
pub fn run(args: ConsumerArgs) -> anyhow::Result<ExitCode> {
    const NO_RESOURCES: &str = "cannot start the runtime: are threads or file descriptors used up?";
    file_mode::set_private_umask();
    let clock = SystemClock::shared();
    let progress = EvalProgress::new(Arc::clone(&clock));
    let has_channels = watchdog::start(&args, &progress, &clock).context(NO_RESOURCES)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context(NO_RESOURCES)?;
    let mut signals = runtime.block_on(async { SignalHandlers::new() })?;
    let mut logged = String::new();
    let ended = loop {
        let attempt = catch_unwind(AssertUnwindSafe(|| {
            let setup = ConsumerSettings::resolve(args.clone(), Arc::clone(&clock))?;
            runtime.block_on(setup.run(&mut signals, progress.clone()))
        }));
        let panicked =
            |_| Err(anyhow!("the consumer panicked: please report this bug with its log"));
        let error = match attempt.unwrap_or_else(panicked) {
            Err(error) if has_channels && !is_duplicate(&error) => format!("{error:#}"),
            ended => break ended,
        };
        progress.set_error(FailureSource::Startup, Some(error.clone()));
        if error != logged {
            error!("{error}. No rules are evaluated; trying again every {RESTART_AFTER:?}");
            logged = error;
        }
        let pause = async { tokio::time::timeout(RESTART_AFTER, signals.next()).await };
        if let Ok(Some(code)) = runtime.block_on(pause) {
            break Ok(code);
        }
    };
    // Tasks that are still waiting, for example for name resolution, must not delay the exit.
    runtime.shutdown_background();
    ended
}

/// Whether another process runs with the same state file. That process has a watchdog of its own.
fn is_duplicate(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StateFileError::InUse { .. }))
}

/// The signals that a consumer handles. They are registered once for the process, so that none is lost while the main
/// loop is started again.
pub(super) struct SignalHandlers {
    hang_up: Signal,
    terminate: Signal,
    interrupt: Signal,
}

impl SignalHandlers {
    /// Registers the handlers. Call it within a tokio runtime.
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            hang_up: signal(SignalKind::hangup())?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for a signal. Returns the exit code after SIGTERM or SIGINT, and `None` after SIGHUP.
    pub(super) async fn next(&mut self) -> Option<ExitCode> {
        tokio::select! {
            _ = self.hang_up.recv() => None,
            _ = self.terminate.recv() => Some(ExitCode::SUCCESS),
            _ = self.interrupt.recv() => Some(ExitCode::from(EXIT_INTERRUPTED)),
        }
    }
}
