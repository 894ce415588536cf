//! The outgoing heartbeat: a GET request to a URL, repeated for as long as rules are evaluated.
//!
//! A service such as Healthchecks.io or Uptime Kuma acts as a dead man's switch: it alerts when the requests stop. This
//! covers what the watchdog cannot report: the loss of the consumer's process, its host or its network.
//!
//! Whoever knows the URL can hide such a loss, so the URL is never logged, and redirects are not followed.

use std::time::Duration;

use aklight_common::boxed;
use reqwest::Url;

use crate::http::{HttpClientError, build_client, parse_url, root_cause};
use crate::retry_policy::RetryPolicy;
use crate::secret::{RedactedString, SecretFileError, read_secret};

/// The settings of the heartbeat, as given on the command line or in the environment.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct HeartbeatArgs {
    /// A URL to request every 50 s while rules are evaluated, so that another service notices when this host is lost
    #[arg(
        long,
        env = "AKLIGHT_HEARTBEAT_URL",
        value_name = "URL",
        hide_env_values = true
    )]
    pub heartbeat_url: Option<RedactedString>,
    /// A file that holds the heartbeat URL; takes precedence over --heartbeat-url
    #[arg(long, env = "AKLIGHT_HEARTBEAT_URL_FILE", value_name = "FILE")]
    pub heartbeat_url_file: Option<String>,
}

/// Why the settings of the heartbeat are invalid.
#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The file with the URL cannot be used.
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    /// The value is not an HTTP URL. It is not shown, because it may contain a token.
    #[error("AKLIGHT_HEARTBEAT_URL is not an http:// or https:// URL: write https://host/path")]
    Url,
    /// The HTTP client cannot be created.
    #[error(transparent)]
    Http(#[from] HttpClientError),
}

impl HeartbeatArgs {
    /// Returns the client for the heartbeat URL, or `None` if the URL is unset or empty.
    pub fn resolve(&self, policy: &RetryPolicy) -> Result<Option<HeartbeatClient>, HeartbeatError> {
        let url = read_secret(
            "the heartbeat URL",
            &self.heartbeat_url,
            &self.heartbeat_url_file,
        )?;
        let Some(url) = url else { return Ok(None) };
        let url = parse_url(url.expose()).ok_or(HeartbeatError::Url)?;
        Ok(Some(HeartbeatClient {
            http: build_client(url.as_str(), policy)?,
            url,
        }))
    }
}

/// Sends the requests to the heartbeat URL.
pub struct HeartbeatClient {
    http: reqwest::Client,
    url: Url,
}

impl HeartbeatClient {
    /// The time between two requests. Uptime Kuma expects a request every minute by default.
    pub const INTERVAL: Duration = Duration::from_secs(50);

    /// Requests the URL once.
    ///
    /// # Errors
    /// If there is no response, or its status is not 2xx. The text does not contain the URL.
    #[boxed]
    pub async fn send(&self) -> Result<(), String> {
        let response = self.http.get(self.url.clone()).send().await;
        let status = response.map_err(|error| root_cause(&error))?.status();
        if status.is_success() {
            Ok(())
        } else {
            Err(format!("the response is {status}"))
        }
    }
}
