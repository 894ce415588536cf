//! The signals that a consumer handles. They are registered once for the process, so that none is lost while the main
//! loop is started again.

use std::process::ExitCode;

use aklight_app::settings::EXIT_INTERRUPTED;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(super) struct Signals {
    hang_up: Signal,
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Registers the handlers. Call it within a tokio runtime.
    pub(super) fn new() -> std::io::Result<Self> {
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
