//! Move tasks, which bring the messages of a dead-letter queue back.
//!
//! A task calls the store's `redrive`, which marks all waiting messages at once. So a task has no rate limit and cannot
//! be cancelled. The source queue remembers its last task in a label. That task is reported as running while the queue
//! has moving messages.

use aklight_common::queue::{QueueName, QueueView, Settings};
use aklight_store::StoreError;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::call::{Call, SqsResult, reply};
use super::fault::{Code, Fault};
use super::names;

const LABEL: &str = "last-move-task";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Request {
    source_arn: String,
    destination_arn: Option<String>,
}

/// A move task. It is stored as JSON in a label of the source queue.
#[derive(Serialize, Deserialize)]
struct Task {
    started_ms: u64,
    messages: u64,
    to: Option<QueueName>,
}

impl Task {
    fn handle(&self, source: &QueueName) -> String {
        format!("{source}/{}", self.started_ms)
    }
}

/// Answers `StartMessageMoveTask`, which moves the waiting messages of a dead-letter queue back, or to another queue.
pub(super) async fn start(call: &Call<'_>) -> SqsResult {
    let Request { source_arn, destination_arn } = call.read()?;
    let source = call.access.queue(find(call, "SourceArn", &source_arn).await?.name);
    let to = match destination_arn.filter(|arn| !arn.is_empty()) {
        Some(arn) => Some(find(call, "DestinationArn", &arn).await?.name),
        None => None,
    };
    let started_ms = call.access.now_us() / 1000;
    let task = Task { started_ms, messages: source.redrive(to.clone()).await?, to };
    let remember = |settings: &mut Settings| {
        settings.labels.insert(LABEL.to_owned(), json!(task).to_string());
        Ok(())
    };
    let mut remembered = source.configure(remember).await;
    // Saving the task is retried once if the leader of the queue's partition was unavailable or did not answer in time.
    if matches!(remembered, Err(StoreError::Unavailable(_) | StoreError::Unknown(_))) {
        remembered = source.configure(remember).await;
    }
    // The failure is only logged. The messages move anyway, so an error reply would mislead the client.
    if let Err(error) = remembered {
        tracing::info!(queue = %source.name(), %error, "a move task has started, but will not be listed");
    }
    reply(&json!({"TaskHandle": task.handle(source.name())}))
}

/// Answers `ListMessageMoveTasks`, which shows the progress of move tasks. Only the last task of a queue is known.
pub(super) async fn list(call: &Call<'_>) -> SqsResult {
    let source = find(call, "SourceArn", &call.read::<Request>()?.source_arn).await?;
    let task = source.settings.labels.get(LABEL).and_then(|json| serde_json::from_str(json).ok());
    let results = task.map(|task: Task| {
        let left = source.counts.moving.min(task.messages);
        let mut result = json!({
            "Status": if left == 0 { "COMPLETED" } else { "RUNNING" },
            "SourceArn": call.arn(source.name.as_str()),
            "StartedTimestamp": task.started_ms,
            "ApproximateNumberOfMessagesToMove": task.messages,
            "ApproximateNumberOfMessagesMoved": task.messages - left,
        });
        if left > 0 {
            result["TaskHandle"] = task.handle(&source.name).into();
        }
        if let Some(to) = task.to {
            result["DestinationArn"] = call.arn(to.as_str()).into();
        }
        result
    });
    reply(&json!({"Results": results.as_slice()}))
}

/// Returns the answer to `CancelMessageMoveTask`.
pub(super) fn refuse_to_cancel() -> Fault {
    Fault::new(
        Code::UnsupportedOperation,
        "A move task moves all of its messages at once, and cannot be cancelled.",
    )
}

async fn find(call: &Call<'_>, parameter: &str, arn: &str) -> Result<QueueView, Fault> {
    let name = names::in_arn(arn);
    let name = name.ok_or_else(|| Fault::value(parameter, arn, "It must be the ARN of a queue"))?;
    call.access.queue(name).view().await?.ok_or_else(|| {
        Fault::new(
            Code::ResourceNotFoundException,
            format!("The queue in {parameter} does not exist."),
        )
    })
}
