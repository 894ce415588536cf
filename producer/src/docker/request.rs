//! A request to the container engine for information about one container, and the response.
//!
//! If a container exited abnormally before the producer began to watch it, the engine's past events show whether a stop
//! was requested. Docker retains the last 256 events in total, for all containers together, and loses them when it
//! restarts. Those events also contain the previous exit code of a container that was restarted.

use std::sync::Arc;
use std::time::Duration;

use bollard::models::ContainerStatsResponse;
use tokio::time::timeout;

use super::client::DockerClient;
use super::details::{ContainerDetails, EXIT_CODE_SIGKILL, PreviousExit};
use super::engine::EngineError;
use super::events::{ContainerEvent, EngineEventKind, container_id};
use super::filter::allows_output;
use super::stop_reason::StopRequests;

/// The timeout for each event while the container engine replays past events. If no event arrives in this time, the
/// engine is assumed to have sent all events that it retains.
pub const REPLAY_IDLE_TIMEOUT: Duration = Duration::from_millis(200);

/// The maximum number of past events that are read. Docker retains 256.
pub const PAST_EVENTS_MAX: usize = 1024;

/// A query for the events of an exited container also covers this many milliseconds after its exit.
/// The engine first reads the remaining output and cleans up, and only then creates the `die` and `stop` events.
const EVENTS_AFTER_EXIT_MS: u64 = 5_000;

/// The events about the previous exit of a restarted container are searched from this many milliseconds before that
/// exit. The `oom` event comes shortly before it.
const OOM_BEFORE_EXIT_MS: u64 = 10_000;

const NANOS_PER_MS: u64 = 1_000_000;

#[derive(Debug, Clone)]
pub enum DockerRequest {
    /// Requests the container's details. If an event caused the request, the value is that event.
    Inspect(Option<ContainerEvent>),
    Stats,
}

/// The container engine's response about a container. Each variant contains `None` if the container no longer exists.
#[derive(Debug)]
pub enum ContainerData {
    Details(Option<Box<ContainerDetails>>),
    Stats(Option<Box<ContainerStatsResponse>>),
}

#[derive(Debug)]
pub struct DockerResponse {
    pub id: String,
    pub request: DockerRequest,
    pub result: Result<ContainerData, EngineError>,
    /// How many requests the container engine had completed when this request was sent. If this request times out, the
    /// count shows whether the engine completed others in the meantime.
    pub response_count: u64,
}

impl DockerRequest {
    /// Sends the request. Without `with_output`, the response does not have the output of a health check.
    pub async fn send(
        self,
        client: Arc<DockerClient>,
        id: String,
        response_count: u64,
        with_output: bool,
    ) -> DockerResponse {
        let result = match &self {
            Self::Inspect(cause) => inspect(&client, &id, cause.as_ref(), with_output).await,
            Self::Stats => {
                let stats = client.stats(&id).await;
                stats.map(|stats| ContainerData::Stats(stats.map(Box::new)))
            }
        };
        DockerResponse {
            id,
            request: self,
            result,
            response_count,
        }
    }
}

async fn inspect(
    client: &DockerClient,
    id: &str,
    cause: Option<&ContainerEvent>,
    with_output: bool,
) -> Result<ContainerData, EngineError> {
    let Some(inspected) = client.inspect(id).await? else {
        return Ok(ContainerData::Details(None));
    };
    let mut details = Box::new(ContainerDetails::new(inspected));
    if !with_output || !allows_output(&details.labels) {
        details.health_output.clear();
    }
    // Podman describes every container as detached.
    if client.is_podman {
        details.is_detached &= details.has_service_manager();
    }

    // A container's events show whether a stop was requested. If this call was caused by the container's `die`
    // event, the earlier events have already been received. Otherwise they have to be fetched from the engine.
    let is_caused_by_exit =
        cause.is_some_and(|cause| matches!(cause.action, EngineEventKind::Die(_)));
    if !is_caused_by_exit && details.exited_abnormally() {
        let since_ms = details.started_ms.unwrap_or_default();
        let until_ms = details
            .finished_ms
            .map(|ms| ms.saturating_add(EVENTS_AFTER_EXIT_MS));
        let past = past_events(client, id, since_ms, until_ms).await?;
        details.stop_requested = StopRequests::was_last_exit_requested(&past, details.stop_signal);
    }

    // Without an event, the container may have exited while it was not watched.
    if cause.is_none()
        && details.was_restarted()
        && let Some(finished_ms) = details.finished_ms
    {
        let since_ms = finished_ms.saturating_sub(OOM_BEFORE_EXIT_MS);
        let until_ms = details.started_ms.map(|ms| ms.saturating_add(1));
        let past = past_events(client, id, since_ms, until_ms).await?;
        details.previous_exit = last_exit(&past);
    }
    Ok(ContainerData::Details(Some(details)))
}

/// Returns how the last run ended that has a `die` event among a container's events.
fn last_exit(past: &[ContainerEvent]) -> Option<PreviousExit> {
    let mut runs = past.rsplit(|event| event.action == EngineEventKind::Start);
    runs.find_map(|run| {
        let code = run.iter().find_map(|event| match event.action {
            EngineEventKind::Die(Some(code)) => Some(code),
            _ => None,
        })?;
        let has_oom_event = run.iter().any(|event| event.action == EngineEventKind::Oom);
        let oom_killed = code == EXIT_CODE_SIGKILL && has_oom_event;
        Some(PreviousExit { code, oom_killed })
    })
}

/// Returns the events of a container between two Unix times, as far as the container engine retains them.
async fn past_events(
    client: &DockerClient,
    id: &str,
    since_ms: u64,
    until_ms: Option<u64>,
) -> Result<Vec<ContainerEvent>, EngineError> {
    let since = since_ms.saturating_mul(NANOS_PER_MS);
    let until = until_ms.map(|ms| ms.saturating_mul(NANOS_PER_MS));
    let mut events = client.events(Some(since), until).await?;
    let mut past = Vec::new();
    for _ in 0..PAST_EVENTS_MAX {
        let Ok(Ok(event)) = timeout(REPLAY_IDLE_TIMEOUT, events.next()).await else {
            break;
        };
        if container_id(&event) == id {
            past.push(ContainerEvent::new(&event));
        }
    }
    Ok(past)
}
