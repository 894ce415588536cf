//! Lets a command wait for a broker that has just been started, as in `docker compose up -d && aklight keys add …`.
//!
//! A request is repeated only if no broker has accepted it, so nothing is carried out twice.

use std::time::Duration;

use aklight_client::ClientError;
use aklight_common::clock::{Clock as _, SystemClock};

use crate::login;

/// How long a command waits for a broker to open its port, in milliseconds. The time is short, because usually no
/// broker is running at all.
const CONNECT_TIMEOUT_MS: u64 = 5_000;

/// How long a command waits for a broker that reports that it is starting, in milliseconds.
const START_TIMEOUT_MS: u64 = 60_000;

/// The pause between two attempts.
const RETRY: Duration = Duration::from_millis(500);

/// Calls `attempt` until a broker accepts the request or the time is up.
pub async fn wait_for_broker<T, F>(attempt: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let clock = SystemClock::new();
    let mut has_logged = false;
    loop {
        let had_secret = login::find_secrets().is_ok();
        let error = match attempt().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let timeout_ms = match error.downcast_ref() {
            // A new broker opens its ports before it creates its secret, so the attempt may have lacked the key.
            Some(ClientError::Login { .. }) if !had_secret && login::find_secrets().is_ok() => {
                continue;
            }
            Some(error) if ClientError::is_broker_starting(error) => START_TIMEOUT_MS,
            Some(ClientError::NoBroker { .. } | ClientError::NoHttpBroker { .. }) => {
                CONNECT_TIMEOUT_MS
            }
            _ => 0,
        };
        if clock.monotonic_ms() >= timeout_ms {
            return Err(error);
        }
        if !std::mem::replace(&mut has_logged, true) {
            anstream::eprintln!("waiting for the broker to start");
        }
        tokio::time::sleep(RETRY).await;
    }
}
