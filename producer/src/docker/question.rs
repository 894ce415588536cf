//! A request to the container engine for information about one container, and the reply.
//!
//! If a container ended abnormally before the producer began to watch it, the engine's past events show whether someone
//! had asked the container to stop. Docker remembers the last 256 events in total, for all containers together, and
//! forgets them when it restarts. Those events also hold the previous exit code of a container that was restarted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::details::{Details, KILLED};
use super::engine::{Engine, EngineError};
use super::events::{Action, FILTERS, Happening};
use super::requests::Requests;
use super::shapes::{Inspected, Stats};

/// The timeout for each event while the container engine replays past events. If no event arrives in
/// this time, the engine is assumed to have sent all events that it remembers.
pub const QUIET: Duration = Duration::from_millis(200);

/// The maximum number of past events that are read. Docker remembers 256.
pub const PAST_EVENTS_MAX: usize = 1024;

/// A query for a container's past events also covers this many milliseconds after the container ended. This margin is
/// needed because Docker reports the `stop` event slightly after the container has ended.
const STOP_AFTER_END_MS: u64 = 1_000;

/// The events about the previous exit of a restarted container are searched from this many milliseconds before that
/// exit. The `oom` event comes shortly before it.
const OOM_BEFORE_END_MS: u64 = 10_000;

const NANOS_PER_MS: u64 = 1_000_000;

/// A request for information about a container.
#[derive(Debug, Clone)]
pub enum EngineQuestion {
    /// Requests the container's details. If an event caused the request, the value is that event.
    Describe(Option<Happening>),
    /// Requests the container's measurements.
    Measure,
}

/// The container engine's reply about a container. Each variant contains `None` if the container no longer exists.
#[derive(Debug)]
pub enum Tale {
    /// The container's details.
    Details(Option<Box<Details>>),
    /// The container's measurements.
    Stats(Option<Box<Stats>>),
}

/// The result of a request for information about a container.
#[derive(Debug)]
pub struct EngineAnswer {
    /// The id of the container.
    pub id: String,
    /// The request.
    pub question: EngineQuestion,
    /// The container engine's reply, or the error.
    pub tale: Result<Tale, EngineError>,
    /// How many requests the container engine had answered when this request was sent. If this request times out, the
    /// count shows whether the engine answered others in the meantime.
    pub heard: u64,
}

impl EngineQuestion {
    /// Sends the request. With `with_output`, also requests the last output of a container that ended abnormally.
    pub async fn ask(
        self,
        engine: Arc<Engine>,
        id: String,
        heard: u64,
        with_output: bool,
    ) -> EngineAnswer {
        let tale = match &self {
            Self::Describe(cause) => describe(&engine, &id, cause.as_ref(), with_output).await,
            Self::Measure => {
                let path = format!("/containers/{id}/stats?stream=false&one-shot=true");
                let stats = engine.get::<Stats>(&path).await;
                stats.map(|stats| Tale::Stats(stats.map(Box::new)))
            }
        };
        EngineAnswer { id, question: self, tale, heard }
    }
}

async fn describe(
    engine: &Engine,
    id: &str,
    cause: Option<&Happening>,
    with_output: bool,
) -> Result<Tale, EngineError> {
    let inspected = engine.get::<Inspected>(&format!("/containers/{id}/json")).await?;
    let mut details = inspected.map(|inspected| Box::new(Details::new(inspected)));
    // A container's events show whether someone stopped it on purpose. If this call was caused by the container's `die`
    // event (`end`), the earlier events have already been received. Otherwise they may have to be fetched from the
    // container engine.
    let end = cause.filter(|cause| matches!(cause.action, Action::Die(_)));
    if let Some(details) = &mut details {
        if !with_output {
            details.health_output.clear();
        }
        match end {
            // The container's last output is fetched unless it exited with code 0. The exit code comes from the `die`
            // event, because `details` may already describe the restarted container.
            Some(end) if with_output && end.action != Action::Die(Some(0)) => {
                // The container's start time is ignored if it is later than the time at which the container ended. That
                // happens if the container has been started again.
                let started_ms = details.started_ms.filter(|started| *started <= end.ts_ms);
                details.last_output = engine.last_output(id, started_ms, end.ts_ms).await;
            }
            None if details.ended_badly() => {
                let until_ms = details.finished_ms.map(|ms| ms.saturating_add(STOP_AFTER_END_MS));
                let past =
                    past(engine, id, details.started_ms.unwrap_or_default(), until_ms).await?;
                details.on_purpose = Requests::explain_last(&past, details.stop_signal);
            }
            _ => {}
        }
        // Without an event, the container may have exited while nobody watched it.
        if let (None, Some(finished_ms)) = (cause, details.finished_ms) {
            if details.was_restarted() {
                let since_ms = finished_ms.saturating_sub(OOM_BEFORE_END_MS);
                let until_ms = details.started_ms.map(|ms| ms.saturating_add(1));
                details.previous_exit = last_exit(&past(engine, id, since_ms, until_ms).await?);
            }
            let has_failed =
                details.is_failed() || details.previous_exit.is_some_and(|(code, _)| code != 0);
            if with_output && has_failed {
                let started_ms = details.started_ms.filter(|started| *started < finished_ms);
                details.last_output = engine.last_output(id, started_ms, finished_ms).await;
            }
        }
    }
    Ok(Tale::Details(details))
}

/// Returns the code of the last exit among a container's events, and whether it was a kill for lack of memory.
fn last_exit(past: &[Happening]) -> Option<(i64, bool)> {
    let mut runs = past.rsplit(|it| it.action == Action::Start);
    runs.find_map(|run| {
        let code = run.iter().find_map(|it| match it.action {
            Action::Die(code) => code,
            _ => None,
        })?;
        Some((code, code == KILLED && run.iter().any(|it| it.action == Action::Oom)))
    })
}

/// Returns the events of a container between two Unix times, as far as the container engine remembers them.
async fn past(
    engine: &Engine,
    id: &str,
    since_ms: u64,
    until_ms: Option<u64>,
) -> Result<Vec<Happening>, EngineError> {
    let since = since_ms.saturating_mul(NANOS_PER_MS);
    let until = until_ms.map(|ms| ms.saturating_mul(NANOS_PER_MS));
    let mut events = engine.events(FILTERS, Some(since), until).await?;
    let mut past = Vec::new();
    for _ in 0..PAST_EVENTS_MAX {
        let Ok(Ok(event)) = timeout(QUIET, events.next()).await else { break };
        if event.actor.id == id {
            past.push(Happening::new(&event));
        }
    }
    Ok(past)
}
