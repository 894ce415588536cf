//! Replies to health checks, and shows the latest events.

use aklight_store::events::Event;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use jiff::Timestamp;
use serde::Serialize;
use utoipa::ToSchema;

use super::Shared;

/// Something that has happened to this broker.
#[derive(Serialize, ToSchema)]
#[schema(as = Event)]
pub(super) struct ShownEvent {
    #[schema(format = DateTime)]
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

/// Says whether the process answers.
#[utoipa::path(get, path = "/livez",
    responses((status = 200, description = "`alive`", body = String)))]
pub(super) async fn alive() -> &'static str {
    "alive\n"
}

/// Says whether records can be stored and read.
#[utoipa::path(get, path = "/readyz",
    responses((status = 200, body = String,
            description = "`ready`. A second line says if the broker was started with `--insecure`"),
        (status = 503, body = String,
            description = "The reasons why not, one on each line. A closed broker does not tell them")))]
pub(super) async fn ready(State(shared): State<Shared>) -> (StatusCode, String) {
    let starting = "this broker is starting: /debug/events says what it waits for";
    let (status, mut text) = match shared.started.get().map(|store| store.obstacles()) {
        None => (StatusCode::SERVICE_UNAVAILABLE, starting.to_owned()),
        Some(obstacles) if obstacles.is_empty() => (StatusCode::OK, "ready".to_owned()),
        Some(obstacles) if shared.gate.is_open() => {
            (StatusCode::SERVICE_UNAVAILABLE, obstacles.join("\n"))
        }
        // A closed broker hides the reasons. This route needs no credential, and a reason may name files and offsets.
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

/// Lists recent events, the oldest first.
#[utoipa::path(get, path = "/debug/events",
    responses((status = 200, description = "The events", body = Vec<ShownEvent>)))]
pub(super) async fn events(State(shared): State<Shared>) -> Json<Vec<ShownEvent>> {
    Json(shared.events.recent().into_iter().map(ShownEvent::from).collect())
}
