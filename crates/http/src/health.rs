//! Serves health checks and recent events.

use aklight_protocol::api::EventResponse;
use aklight_protocol::wire::BROKER_STARTING;
use aklight_store::events::BrokerEvent;
use aklight_store::{AlertingCheck, ReadinessFailure};
use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use jiff::Timestamp;
use serde::Deserialize;

use super::SharedState;

fn event_response(event: BrokerEvent) -> EventResponse {
    let BrokerEvent {
        at_ms,
        level,
        kind,
        text,
    } = event;
    let time = i64::try_from(at_ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let at = time.map_or_else(String::new, |time| time.to_string());
    EventResponse {
        at,
        level: level.as_str().to_owned(),
        kind: kind.to_owned(),
        text,
    }
}

/// Liveness check: reports whether the process responds.
#[cfg_attr(test, utoipa::path(get, path = "/livez",
    responses((status = 200, description = "`alive`", body = String))))]
pub(super) async fn livez() -> &'static str {
    "alive\n"
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct ReadyQuery {
    /// With `alerting`, only writes are checked. Use this to wait for the broker before its consumer is started.
    #[cfg_attr(test, param(inline))]
    exclude: Option<ReadinessCheck>,
}

/// A check that can be excluded.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
enum ReadinessCheck {
    Alerting,
}

/// Readiness check: reports whether records can be stored and a consumer is evaluating rules.
///
/// A broker that has never had a consumer is ready without one, unless it was started with `--expect-consumer`.
#[cfg_attr(test, utoipa::path(get, path = "/readyz", params(ReadyQuery),
    responses((status = 200, body = String,
            description = "`ready`. Further lines warn of under-replicated partitions, and of `--insecure`"),
        (status = 400, description = "`exclude` names an unknown check"),
        (status = 503, body = String,
            description = "The failed checks, one per line. Details are omitted when authentication is required"))))]
pub(super) async fn readyz(
    State(state): State<SharedState>,
    query: Result<Query<ReadyQuery>, QueryRejection>,
) -> (StatusCode, String) {
    let alerting = match query.map(|Query(query)| query.exclude) {
        Err(_) => {
            return (
                StatusCode::BAD_REQUEST,
                "exclude must be `alerting`".to_owned(),
            );
        }
        Ok(Some(ReadinessCheck::Alerting)) => AlertingCheck::Skip,
        Ok(None) if state.config.expects_consumer => AlertingCheck::Required,
        Ok(None) => AlertingCheck::IfKnown,
    };

    // Details are omitted when authentication is required. This route is public, and they name files and consumers.
    let describe = |ReadinessFailure { summary, detail }| {
        if state.authenticator.allows_anonymous() {
            format!("{summary} ({detail})")
        } else {
            summary.to_owned()
        }
    };
    let mut reasons: Vec<_> = match state.store_cell.get() {
        Some(store) => store
            .readiness_failures(alerting)
            .await
            .into_iter()
            .map(describe)
            .collect(),
        None => vec![format!("{BROKER_STARTING}: see /debug/events for progress")],
    };
    reasons.dedup();

    let (status, mut text) = if reasons.is_empty() {
        (StatusCode::OK, "ready".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n"))
    };

    // This does not fail the check, because all brokers would then be taken out of service at once.
    if let Some(store) = state.store_cell.get()
        && let count @ 1.. = store.under_replicated_partitions()
    {
        text += &format!("\nwarning: under-replicated partitions: {count}");
    }

    if state.config.is_insecure {
        text += "\ninsecure: this broker was started with --insecure, so every client may read and change everything";
    }
    (status, text + "\n")
}

/// Lists recent events, the oldest first.
#[cfg_attr(test, utoipa::path(get, path = "/debug/events",
    responses((status = 200, description = "The events", body = Vec<EventResponse>))))]
pub(super) async fn events(State(state): State<SharedState>) -> Json<Vec<EventResponse>> {
    Json(
        state
            .events
            .recent()
            .into_iter()
            .map(event_response)
            .collect(),
    )
}
