//! A connection that moves on to the next broker when a request fails.
//!
//! A broker returns a message to its queue when the connection that received it is closed. So after a failure that
//! connection stays open, unused, until the message is finished. A receipt is valid at every broker.

use std::time::Duration;

use aklight_client::{Client, ClientConfig, ClientError};

/// A connection to one of the brokers.
pub struct FailoverConnection {
    /// The client settings. The first broker in their list is the one in use, or the one to try next.
    config: ClientConfig,
    client: Option<Client>,
    /// The connection that received the current message, if a request on it has since failed. It is kept open, because
    /// closing it would make the broker return the message to the queue.
    failed: Option<Client>,
    has_message: bool,
    failures: u32,
}

impl FailoverConnection {
    /// Creates a connection. It does not connect until the first request.
    pub fn new(config: ClientConfig) -> Self {
        Self { config, client: None, failed: None, has_message: false, failures: 0 }
    }

    /// Records whether this connection has received a message that is not finished yet.
    pub fn set_has_message(&mut self, has_message: bool) {
        self.has_message = has_message;
        self.failed = None;
    }

    /// Sends a request once. After a temporary error (see [`is_transient`]), the next request goes to the next broker.
    pub async fn request<T>(
        &mut self,
        operation: impl AsyncFnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let result = match self.connected().await {
            Ok(client) => operation(client).await,
            Err(error) => Err(error),
        };
        match &result {
            Err(ClientError::Rejected(error)) if !error.code.is_retryable() => self.failures = 0,
            Ok(_) => self.failures = 0,
            Err(_) => {
                let client = self.client.take();
                if self.has_message && self.failed.is_none() {
                    self.failed = client;
                }
                self.failures = self.failures.saturating_add(1);
                self.config.brokers.rotate_left(1);
            }
        }
        result
    }

    /// Returns how long to wait before the next attempt. It is zero unless the last attempt has failed.
    pub fn retry_delay(&self) -> Duration {
        self.failures.checked_sub(1).map_or(Duration::ZERO, |n| self.config.backoff.delay(n))
    }

    async fn connected(&mut self) -> Result<&mut Client, ClientError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let client = Client::connect(self.config.clone()).await?;
                let index = self.config.brokers.iter().position(|it| it == client.broker());
                self.config.brokers.rotate_left(index.unwrap_or(0));
                client
            }
        };
        Ok(self.client.insert(client))
    }
}

/// Whether an error is temporary, so that the request may succeed when it is repeated. A refused login counts as
/// temporary, because the user may replace the key file.
pub fn is_transient(error: &ClientError) -> bool {
    !matches!(error, ClientError::Rejected(error) if !error.code.is_retryable())
}
