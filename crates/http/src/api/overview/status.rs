//! Derives the status of a host or a container from its newest records and its alerts. Does no I/O.

use aklight_app::format::format_duration;
use aklight_protocol::api::{MonitoredEntity, Severity, StatusLevel};
use aklight_protocol::monitoring::{
    AlertRecord, ContainerStateSample, Payload as _, SampleHeader, ThrottlingSample, UNHEALTHY,
    UsageSample,
};
use serde_json::Value;

/// A source is stale after this many milliseconds without a sample, and not before `MISSED_SAMPLES_MAX` intervals.
const STALE_AFTER_MS: u64 = 6_000;
const MISSED_SAMPLES_MAX: u64 = 3;

/// The lowest percentage of throttled periods that the status of a container mentions.
const THROTTLED_PERCENT_MIN: f64 = 10.0;

fn alert_level(alert: &Value, now_ms: u64) -> StatusLevel {
    let alert = AlertRecord::from_value(alert).unwrap_or_default();
    if alert.silenced_until > Some(now_ms) {
        return StatusLevel::Off;
    }
    match alert.severity {
        Some(Severity::None) => StatusLevel::Off,
        Some(Severity::Info) => StatusLevel::Info,
        Some(Severity::Warning) => StatusLevel::Warning,
        Some(Severity::Critical) | None => StatusLevel::Critical,
    }
}

/// Sets the state and the levels.
pub(super) fn evaluate(entity: &mut MonitoredEntity, now_ms: u64) {
    let state_sample: ContainerStateSample = entity.payload("state").unwrap_or_default();
    let EntityState {
        level,
        name,
        detail,
    } = describe(entity, &state_sample, now_ms);
    entity.state = name.to_owned();
    entity.state_level = level;
    entity.detail = detail;

    entity
        .alerts
        .sort_by_cached_key(|alert| alert_level(alert, now_ms));
    let worst_alert = entity
        .alerts
        .first()
        .map(|alert| alert_level(alert, now_ms));
    entity.level = worst_alert.map_or(level, |worst| worst.min(level));
    if is_dismissed(entity) {
        entity.level = StatusLevel::Off;
    }
}

/// Whether a container has exited, and a user has acknowledged all its alerts.
fn is_dismissed(entity: &MonitoredEntity) -> bool {
    let is_acknowledged =
        |alert| AlertRecord::from_value(alert).is_some_and(|alert| alert.acknowledged_by.is_some());
    !entity.container.is_empty()
        && !entity.is_running()
        && !entity.alerts.is_empty()
        && entity.alerts.iter().all(is_acknowledged)
}

/// The state of a host or a container, apart from its alerts.
struct EntityState<'a> {
    level: StatusLevel,
    name: &'a str,
    detail: String,
}

impl<'a> EntityState<'a> {
    fn new(level: StatusLevel, name: &'a str, detail: String) -> Self {
        Self {
            level,
            name,
            detail,
        }
    }
}

fn describe<'a>(
    entity: &MonitoredEntity,
    state_sample: &'a ContainerStateSample,
    now_ms: u64,
) -> EntityState<'a> {
    use StatusLevel::{Critical, Info, Off, Ok, Warning};

    let is_host = entity.container.is_empty();
    let idle_ms = now_ms.saturating_sub(entity.last_seen);
    let interval_ms = entity
        .payload::<SampleHeader>(if is_host { "cpu" } else { "state" })
        .and_then(|header| header.interval_ms);
    let missed_samples_ms = interval_ms
        .unwrap_or_default()
        .saturating_mul(MISSED_SAMPLES_MAX);
    if idle_ms > STALE_AFTER_MS.max(missed_samples_ms) {
        let detail = format!("no data for {}", format_duration(idle_ms - idle_ms % 1000));
        // The containers of a host that is down are not further problems.
        return if is_host {
            EntityState::new(Critical, "down", detail)
        } else {
            EntityState::new(Off, "stale", detail)
        };
    }

    if is_host {
        let usage: UsageSample = entity.payload("cost").unwrap_or_default();
        return match usage.engine_error {
            Some(error) => EntityState::new(
                Warning,
                "up",
                format!("containers are not monitored: {error}"),
            ),
            None => EntityState::new(Ok, "up", String::new()),
        };
    }

    let exit = state_sample
        .exit_code
        .map(|code| format!("exit code {code}"))
        .unwrap_or_default();
    let throttled = match entity.payload::<ThrottlingSample>("throttling") {
        Some(sample) if sample.value >= THROTTLED_PERCENT_MIN => {
            format!("throttled {:.0}%", sample.value)
        }
        _ => String::new(),
    };
    let is_oom_killed = state_sample.oom_killed;
    match (
        state_sample.state.as_deref(),
        state_sample.health.as_deref(),
    ) {
        (None, _) => EntityState::new(Off, "unknown", String::new()),
        (Some("running"), Some(UNHEALTHY)) => {
            EntityState::new(Critical, "unhealthy", "running".to_owned())
        }
        (Some("running"), Some("starting")) => {
            EntityState::new(Info, "starting", "running".to_owned())
        }
        (Some("running"), Some("healthy")) => EntityState::new(Ok, "healthy", throttled),
        (Some("running"), _) => EntityState::new(Ok, "running", throttled),
        (Some("restarting"), _) if is_oom_killed => {
            EntityState::new(Warning, "restarting", format!("{exit}, OOM-killed"))
        }
        (Some("restarting"), _) => EntityState::new(Warning, "restarting", exit),
        (Some(state @ ("paused" | "created")), _) => EntityState::new(Off, state, String::new()),
        _ if is_oom_killed => EntityState::new(Critical, "OOM-killed", exit),
        (Some(state), _) if state_sample.failed => EntityState::new(Critical, state, exit),
        (Some(state), _) => EntityState::new(Off, state, exit),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_state_depends_on_the_arrival_of_the_last_sample_and_not_on_its_timestamp() {
        for (last_seen, expected) in [(94_000, "restarting"), (93_999, "stale")] {
            let state = json!({"state": "restarting", "ts": 1});
            let mut container = MonitoredEntity {
                container: "web".to_owned(),
                metrics: [("state".to_owned(), state)].into_iter().collect(),
                last_seen,
                ..MonitoredEntity::default()
            };
            evaluate(&mut container, 100_000);
            assert_eq!(container.state, expected);
        }
    }

    #[test]
    fn the_level_is_the_worst_of_the_state_and_the_alerts_that_are_not_silenced() {
        use StatusLevel::{Critical, Off, Ok, Warning};

        let running = json!({"state": "running"});
        for (state, alerts, last_seen, level) in [
            (&running, json!([]), 10_000, Ok),
            (
                &running,
                json!([{"severity": "warning"}, {"severity": "critical"}]),
                10_000,
                Critical,
            ),
            (
                &running,
                json!([{"severity": "critical", "silenced_until": 20_000}, {"severity": "warning"}]),
                10_000,
                Warning,
            ),
            (
                &running,
                json!([{"severity": "critical", "silenced_until": 9_000}]),
                10_000,
                Critical,
            ),
            (&running, json!([]), 1_000, Off),
            (
                &json!({"state": "running", "interval_ms": 60_000}),
                json!([]),
                1_000,
                Ok,
            ),
            (
                &json!({"state": "exited", "failed": 1}),
                json!([]),
                10_000,
                Critical,
            ),
            (
                &json!({"state": "exited", "failed": 0}),
                json!([]),
                10_000,
                Off,
            ),
        ] {
            let mut container = MonitoredEntity {
                container: "web".to_owned(),
                metrics: [("state".to_owned(), state.clone())].into_iter().collect(),
                alerts: serde_json::from_value(alerts).expect("a list"),
                last_seen,
                ..MonitoredEntity::default()
            };
            evaluate(&mut container, 10_000);
            assert_eq!(container.level, level, "{container:?}");
        }
    }
}
