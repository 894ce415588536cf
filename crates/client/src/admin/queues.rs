//! The requests about queues.

use std::time::Duration;

use aklight_common::queue::{QueueName, QueueView};
use aklight_protocol::api::{
    DoneResponse, PeekedMessages, PurgeResponse, Queues, ReceiveResponse, ReceivedMessage,
    RedriveResponse,
};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::AdminClient;
use crate::error::ClientError;

const QUEUES_PATH: &str = "/messages/queues";

/// The settings of a new queue. What is `None` has its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct QueueOptions {
    /// The visibility timeout for workers that specify none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub visibility_timeout_ms: Option<u64>,
    /// The delay of messages that specify none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// The time after which a message is deleted, unless it is in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The number of attempts after which a message becomes a dead letter. `Some(None)` sets no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<Option<u32>>,
    /// The dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_queue: Option<QueueName>,
}

impl AdminClient {
    /// Returns the queues that the client may see.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn queues(&self) -> Result<Vec<QueueView>, ClientError> {
        Ok(self.get::<Queues>(QUEUES_PATH).await?.queues)
    }

    /// Returns the settings and the counts of a queue.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn queue(&self, name: &QueueName) -> Result<QueueView, ClientError> {
        self.get(&format!("{QUEUES_PATH}/{name}")).await
    }

    /// Creates a queue.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_queue(
        &self,
        name: &QueueName,
        options: &QueueOptions,
    ) -> Result<QueueView, ClientError> {
        let mut body = json!(options);
        body["name"] = json!(name);
        self.post(QUEUES_PATH, &body).await
    }

    /// Deletes a queue with its messages and settings.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn delete_queue(&self, name: &QueueName) -> Result<DoneResponse, ClientError> {
        self.mutate(Method::DELETE, &format!("{QUEUES_PATH}/{name}"), None)
            .await
    }

    /// Deletes all messages of a queue.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn purge_queue(&self, name: &QueueName) -> Result<PurgeResponse, ClientError> {
        self.post(&format!("{QUEUES_PATH}/{name}/purge"), &json!({}))
            .await
    }

    /// Moves dead letters to the queue `to`, or else back to their source queues. With `id`, it moves only that one.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn redrive_queue(
        &self,
        name: &QueueName,
        to: Option<&QueueName>,
        id: Option<u64>,
    ) -> Result<RedriveResponse, ClientError> {
        self.post(
            &format!("{QUEUES_PATH}/{name}/redrive"),
            &json!({ "to": to, "id": id }),
        )
        .await
    }

    /// Returns up to `limit` messages from the id `from` on, without receiving them.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn peek_messages(
        &self,
        name: &QueueName,
        from: u64,
        limit: u32,
    ) -> Result<PeekedMessages, ClientError> {
        self.get(&format!(
            "{QUEUES_PATH}/{name}/messages?from={from}&limit={limit}"
        ))
        .await
    }

    /// Receives up to `max` messages, and waits up to `wait` for the first. Unlike those of a
    /// [`QueueClient`](crate::QueueClient), they stay in flight after the connection has ended.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn receive_messages(
        &self,
        name: &QueueName,
        max: u32,
        wait: Duration,
        visibility_timeout: Option<Duration>,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        let mut path = format!(
            "/messages/messages/queue/{name}?max={max}&wait={}ms",
            wait.as_millis()
        );
        if let Some(timeout) = visibility_timeout {
            path += &format!("&hold={}ms", timeout.as_millis());
        }
        // The request is not idempotent, although its method is GET.
        let response: ReceiveResponse = self
            .mutate_with_wait(Method::GET, &path, None, wait)
            .await?;
        Ok(response.messages)
    }
}
