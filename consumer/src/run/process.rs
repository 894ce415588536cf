//! The consumer's process: starts the watchdog, and then runs the main loop until a signal ends it.
//!
//! A process that exits with an error is restarted by its supervisor, and may never live long enough for the watchdog
//! to notify anybody. So if a notification channel is configured, the process does not exit after an error or a panic.
//! It restarts the main loop, and reloads the rules and the state. Without a channel, the exit code is the only way to
//! report the error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::file_mode;
use aklight_app::keep_alive::KeepAlive;
use aklight_app::settings::EXIT_INTERRUPTED;
use aklight_common::clock::SystemClock;
use anyhow::{Context as _, anyhow};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::error;

use crate::ConsumerArgs;
use crate::alerts::state_file::StateFileError;
use crate::settings::ConsumerSettings;
use crate::watchdog::{self, EvalProgress, FailureSource};

/// The delay before the main loop is restarted after an error.
const RESTART_BACKOFF: Duration = Duration::from_secs(3);

/// Runs a consumer until SIGTERM or SIGINT.
///
/// # Errors
/// When the consumer cannot start or continue and has no notification channel, or when another process uses its state
/// file. The error gives the reason and says what to do.
pub fn run(args: ConsumerArgs) -> anyhow::Result<ExitCode> {
    const RUNTIME_ERROR: &str =
        "cannot start the runtime: are threads or file descriptors used up?";

    file_mode::set_private_umask();
    let clock = SystemClock::shared();
    let progress = EvalProgress::new(Arc::clone(&clock));
    let has_own_channel = watchdog::start(&args, &progress, &clock).context(RUNTIME_ERROR)?;
    let has_channels = || {
        has_own_channel || args.persistent && crate::has_stored_channel(&args.offsets_dir, &args.id)
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context(RUNTIME_ERROR)?;
    let mut signals = runtime.block_on(async { SignalHandlers::new() })?;
    let mut keep_alive = KeepAlive::from_env(Arc::clone(&clock))?;

    let mut logged_error = String::new();
    let result = loop {
        keep_alive.send_if_due();
        let attempt = catch_unwind(AssertUnwindSafe(|| {
            let settings = ConsumerSettings::resolve(args.clone(), Arc::clone(&clock))?;
            runtime.block_on(settings.run(&mut signals, &mut keep_alive, progress.clone()))
        }));
        let panicked = |_| {
            Err(anyhow!(
                "the consumer panicked: please report this bug with its log"
            ))
        };
        let error = match attempt.unwrap_or_else(panicked) {
            Err(error) if has_channels() && !is_duplicate(&error) => format!("{error:#}"),
            result => break result,
        };
        progress.set_error(FailureSource::Startup, Some(error.clone()));
        if error != logged_error {
            error!("{error}. No rules are evaluated; retrying every {RESTART_BACKOFF:?}");
            logged_error = error;
        }

        let pause = async { tokio::time::timeout(RESTART_BACKOFF, signals.next()).await };
        if let Ok(Some(code)) = runtime.block_on(pause) {
            break Ok(code);
        }
    };

    // Tasks that are still waiting, for example for name resolution, must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Whether another process runs with the same state file. That process has a watchdog of its own.
fn is_duplicate(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StateFileError::InUse { .. }))
}

/// The signals that a consumer handles. They are registered once for the process, so that none is lost while the main
/// loop is restarted.
pub(super) struct SignalHandlers {
    hangup: Signal,
    terminate: Signal,
    interrupt: Signal,
}

impl SignalHandlers {
    /// Registers the handlers. Call it within a tokio runtime.
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            hangup: signal(SignalKind::hangup())?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for a signal. Returns the exit code after SIGTERM or SIGINT, and `None` after SIGHUP.
    pub(super) async fn next(&mut self) -> Option<ExitCode> {
        tokio::select! {
            _ = self.hangup.recv() => None,
            _ = self.terminate.recv() => Some(ExitCode::SUCCESS),
            _ = self.interrupt.recv() => Some(ExitCode::from(EXIT_INTERRUPTED)),
        }
    }
}
