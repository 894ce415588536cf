//! Replies to health checks, and shows the latest events.

use aklight_store::events::Event;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use jiff::Timestamp;
use serde::Serialize;

use super::Shared;

/// An event as it is shown; `at` is RFC 3339, UTC.
#[derive(Serialize)]
pub(super) struct ShownEvent {
    at: String,
    level: &'static str,
    kind: &'static str,
    text: String,
}

impl From<Event> for ShownEvent {
    fn from(event: Event) -> Self {
        let Event { at_ms, level, kind, text } = event;
        let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        Self {
            at: at.map_or_else(String::new, |at| at.to_string()),
            level: level.as_str(),
            kind,
            text,
        }
    }
}

pub(super) async fn alive() -> &'static str {
    "alive\n"
}

pub(super) async fn ready(State(shared): State<Shared>) -> (StatusCode, String) {
    let starting = "this broker is starting: /debug/events says what it waits for";
    let (status, mut text) = match shared.started.get().map(|store| store.obstacles()) {
        None => (StatusCode::SERVICE_UNAVAILABLE, starting.to_owned()),
        Some(obstacles) if obstacles.is_empty() => (StatusCode::OK, "ready".to_owned()),
        Some(obstacles) if shared.gate.is_open() => {
            (StatusCode::SERVICE_UNAVAILABLE, obstacles.join("\n"))
        }
        // Everybody may ask, and an obstacle may name files and offsets.
        Some(_) => {
            let text = "not ready: /cluster and /debug/events say why, with a key or a login";
            (StatusCode::SERVICE_UNAVAILABLE, text.to_owned())
        }
    };
    if shared.config.is_insecure {
        text += "\ninsecure: this broker was started with --insecure, so every client may read and change everything";
    }
    (status, text + "\n")
}

pub(super) async fn events(State(shared): State<Shared>) -> Json<Vec<ShownEvent>> {
    Json(shared.events.recent().into_iter().map(ShownEvent::from).collect())
}
