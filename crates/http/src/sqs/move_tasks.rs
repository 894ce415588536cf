//! Message move tasks, which redrive a dead-letter queue.
//!
//! A task calls the store's `redrive`, which marks all ready messages at once. So a task has no rate limit and cannot
//! be cancelled. The source queue stores its last task in a label. That task is reported as running while the queue
//! has moving messages.

use aklight_common::queue::{QueueName, QueueSettings, QueueView};
use aklight_store::StoreError;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error::{SqsError, SqsErrorCode};
use super::names;
use super::request::{SqsRequest, SqsResult, json_response};

const TASK_LABEL: &str = "last-move-task";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MoveTaskRequest {
    source_arn: String,
    destination_arn: Option<String>,
}

/// A move task. It is stored as JSON in a label of the source queue.
#[derive(Serialize, Deserialize)]
struct MoveTask {
    started_ms: u64,
    messages: u64,
    to: Option<QueueName>,
}

impl MoveTask {
    fn handle(&self, source: &QueueName) -> String {
        format!("{source}/{}", self.started_ms)
    }
}

/// Handles `StartMessageMoveTask`, which redrives the ready messages of a dead-letter queue to their source, or to
/// another queue.
pub(super) async fn start(request: &SqsRequest<'_>) -> SqsResult {
    let MoveTaskRequest {
        source_arn,
        destination_arn,
    } = request.read()?;
    let source = request
        .store
        .queue(find_queue(request, "SourceArn", &source_arn).await?.name);
    let to = match destination_arn.filter(|arn| !arn.is_empty()) {
        Some(arn) => Some(find_queue(request, "DestinationArn", &arn).await?.name),
        None => None,
    };
    let started_ms = request.store.now_ms();
    let task = MoveTask {
        started_ms,
        messages: source.redrive(to.clone(), None).await?,
        to,
    };
    let save = |settings: &mut QueueSettings| {
        settings
            .labels
            .insert(TASK_LABEL.to_owned(), json!(task).to_string());
        Ok(())
    };
    let mut saved = source.configure(save).await;

    // Saving the task is retried once if the leader of the queue's partition was unavailable or did not respond in
    // time.
    if matches!(
        saved,
        Err(StoreError::Unavailable(_) | StoreError::Unknown(_))
    ) {
        saved = source.configure(save).await;
    }

    // The failure is only logged. The messages move anyway, so an error response would mislead the client.
    if let Err(error) = saved {
        tracing::info!(queue = %source.name(), %error, "a move task has started, but will not be listed");
    }
    json_response(&json!({"TaskHandle": task.handle(source.name())}))
}

/// Handles `ListMessageMoveTasks`, which shows the progress of move tasks. Only the last task of a queue is known.
pub(super) async fn list(request: &SqsRequest<'_>) -> SqsResult {
    let source = find_queue(
        request,
        "SourceArn",
        &request.read::<MoveTaskRequest>()?.source_arn,
    )
    .await?;
    let task = source
        .settings
        .labels
        .get(TASK_LABEL)
        .and_then(|json| serde_json::from_str(json).ok());
    let results = task.map(|task: MoveTask| {
        let remaining = source.counts.moving.min(task.messages);
        let mut result = json!({
            "Status": if remaining == 0 { "COMPLETED" } else { "RUNNING" },
            "SourceArn": request.arn(source.name.as_str()),
            "StartedTimestamp": task.started_ms,
            "ApproximateNumberOfMessagesToMove": task.messages,
            "ApproximateNumberOfMessagesMoved": task.messages - remaining,
        });
        if remaining > 0 {
            result["TaskHandle"] = task.handle(&source.name).into();
        }
        if let Some(to) = task.to {
            result["DestinationArn"] = request.arn(to.as_str()).into();
        }
        result
    });
    json_response(&json!({"Results": results.as_slice()}))
}

async fn find_queue(
    request: &SqsRequest<'_>,
    parameter: &str,
    arn: &str,
) -> Result<QueueView, SqsError> {
    let name = names::parse_queue_arn(arn);
    let name = name
        .ok_or_else(|| SqsError::invalid_value(parameter, arn, "It must be the ARN of a queue"))?;
    request.store.queue(name).view().await?.ok_or_else(|| {
        let text = format!("The queue in {parameter} does not exist.");
        SqsError::new(SqsErrorCode::ResourceNotFoundException, text)
    })
}
