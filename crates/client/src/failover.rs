//! A connection that fails over to the next broker when a request fails.
//!
//! A broker returns a message to its queue when the connection that received it is closed. So after a failure that
//! connection stays open, unused, until the message is acked or nacked. A receipt is valid at every broker.

use std::time::Duration;

use super::{Client, ClientConfig, ClientError, RecordMetadata};

/// A connection to one of the brokers.
#[derive(Debug)]
pub struct FailoverConnection {
    /// The client settings. The first broker in their list is the one in use, or the one to try next.
    config: ClientConfig,
    client: Option<Client>,
    /// The connection that received the current message, if a request on it has since failed. It is kept open, because
    /// closing it would make the broker return the message to the queue.
    failed: Option<Client>,
    has_message: bool,
    /// Whether a request has begun and not ended. If the next request finds this set, the previous one was cancelled.
    is_in_request: bool,
    failures: u32,
}

impl FailoverConnection {
    /// Creates a connection. It does not connect until the first request.
    #[must_use]
    pub fn new(config: ClientConfig) -> Self {
        Self {
            config,
            client: None,
            failed: None,
            has_message: false,
            is_in_request: false,
            failures: 0,
        }
    }

    /// Records whether this connection has an in-flight message.
    pub(crate) fn set_has_message(&mut self, has_message: bool) {
        self.has_message = has_message;
        self.failed = None;
    }

    /// Stores a record with one attempt.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::connect`] and [`Client::produce`].
    pub async fn produce(
        &mut self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<RecordMetadata, ClientError> {
        let result = self.begin().await?.produce(topic, key, payload).await;
        self.end(result)
    }

    /// Returns the client for one request, whose result must be passed to [`Self::end`].
    pub(crate) async fn begin(&mut self) -> Result<&mut Client, ClientError> {
        // The reply to a cancelled request would be mistaken for the reply to this one.
        if std::mem::replace(&mut self.is_in_request, true) {
            self.fail_over();
        }
        let client = match self.client.take() {
            Some(client) => client,
            None => match Client::connect(self.config.clone()).await {
                Ok(client) => {
                    let index = self
                        .config
                        .brokers
                        .iter()
                        .position(|broker| broker == client.broker());
                    self.config.brokers.rotate_left(index.unwrap_or(0));
                    client
                }
                Err(error) => return self.end(Err(error)),
            },
        };
        Ok(self.client.insert(client))
    }

    /// Ends a request. After any error except a permanent rejection, the next request goes to the next broker.
    pub(crate) fn end<T>(&mut self, result: Result<T, ClientError>) -> Result<T, ClientError> {
        self.is_in_request = false;
        match &result {
            Err(ClientError::Rejected(error)) if !error.code.is_retryable() => self.failures = 0,
            Ok(_) => self.failures = 0,
            Err(_) => self.fail_over(),
        }
        result
    }

    fn fail_over(&mut self) {
        let client = self.client.take();
        if self.has_message && self.failed.is_none() {
            self.failed = client;
        }
        self.failures = self.failures.saturating_add(1);
        let first = self.config.brokers.len().min(1);
        self.config.brokers.rotate_left(first);
    }

    /// Returns how long to wait before the next attempt. It is zero unless the last attempt has failed.
    #[must_use]
    pub fn retry_delay(&self) -> Duration {
        match self.failures {
            0 => Duration::ZERO,
            failures => self.config.backoff.delay(failures - 1),
        }
    }
}
