//! Lets a command wait for a broker that has just been started, as in `docker compose up -d && aklight keys add …`.
//!
//! A request is repeated only if no broker has accepted it, so nothing is carried out twice.

use std::time::Duration;

use aklight_client::ClientError;
use aklight_common::clock::{Clock as _, SystemClock};

use crate::login;

/// The error text with which a broker refuses requests during its start, in both protocols.
pub const STARTING: &str = "this broker is starting";

/// How long a command waits for a broker to open its port, in milliseconds. The time is short, because usually no
/// broker is running at all.
const CONNECT_TIMEOUT_MS: u64 = 5_000;

/// How long a command waits for a broker that reports that it is starting, in milliseconds.
const START_TIMEOUT_MS: u64 = 60_000;

/// The pause between two attempts.
const RETRY: Duration = Duration::from_millis(500);

/// The error if no broker serves an HTTP request. Holds each URL with the reason.
#[derive(Debug, thiserror::Error)]
#[error("no broker responds at {0}: is one running, and is this its HTTP port?")]
pub struct NoHttpBroker(pub String);

/// Decides whether a failed request is repeated. Create it before the first attempt.
pub struct StartupWait {
    clock: SystemClock,
    had_secret: bool,
    has_logged: bool,
}

impl StartupWait {
    /// Starts to wait now.
    pub fn new() -> Self {
        let had_secret = login::find_secrets().is_ok();
        Self { clock: SystemClock::new(), had_secret, has_logged: false }
    }

    /// Pauses before the next attempt. Returns `error` if the request must not be repeated, or the time is up.
    pub async fn pause(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        // A new broker opens its ports before it creates its secret, so the attempt may have lacked the key.
        let had_secret = std::mem::replace(&mut self.had_secret, login::find_secrets().is_ok());
        if login::is_login_error(&error) && self.had_secret && !had_secret {
            return Ok(());
        }
        let reasons = match (error.downcast_ref(), error.downcast_ref()) {
            (Some(ClientError::NoBroker { tried }), _) | (_, Some(NoHttpBroker(tried))) => tried,
            _ => return Err(error),
        };
        let is_starting = reasons.contains(STARTING);
        let timeout_ms = if is_starting { START_TIMEOUT_MS } else { CONNECT_TIMEOUT_MS };
        if self.clock.monotonic_ms() >= timeout_ms {
            return Err(error);
        }
        if !std::mem::replace(&mut self.has_logged, true) {
            anstream::eprintln!("waiting for the broker to start");
        }
        tokio::time::sleep(RETRY).await;
        Ok(())
    }
}
