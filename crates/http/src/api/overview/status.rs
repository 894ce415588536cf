//! Derives the status of a host or a container from its newest records and its alerts. Does no I/O.

use aklight_app::format::format_duration;
use serde::Serialize;
use serde_json::{Map, Value};

/// A source is stale after this many milliseconds without a sample, and not before `MISSED_SAMPLES_MAX` intervals.
const STALE_AFTER_MS: u64 = 6_000;
const MISSED_SAMPLES_MAX: u64 = 3;

/// The lowest percentage of throttled periods that the status of a container mentions.
const THROTTLED_PERCENT_MIN: f64 = 10.0;

/// How much attention something needs. The most urgent level is the lowest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(super) enum StatusLevel {
    Critical,
    Warning,
    Info,
    #[default]
    Ok,
    /// Stopped on purpose, or not known.
    Off,
}

/// A host or a container.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MonitoredEntity {
    /// The host, as a topic level.
    pub(super) host: String,
    /// The container, as a topic level; empty for a host.
    pub(super) container: String,
    /// The most urgent of `state_level` and the levels of the firing alerts that are not muted.
    pub(super) level: StatusLevel,
    /// The state in a word, such as `unhealthy`.
    pub(super) state: String,
    pub(super) state_level: StatusLevel,
    /// Details of the state, such as the exit code.
    pub(super) detail: String,
    /// When a broker received the last sample, in Unix milliseconds.
    pub(super) last_seen: u64,
    /// The payloads of its firing alerts, the most severe first.
    #[cfg_attr(test, schema(value_type = Vec<Object>))]
    pub(super) alerts: Vec<Value>,
    /// The newest payload of each metric, with the time of its arrival in `time`. A container's description is `info`.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(super) metrics: Map<String, Value>,
    /// For a host: the number of its containers that run.
    pub(super) running: usize,
    /// For a host: the number of its containers whose level is critical or warning.
    pub(super) problems: usize,
}

fn alert_level(alert: &Value, now_ms: u64) -> StatusLevel {
    match alert["severity"].as_str() {
        _ if alert["muted_until"].as_u64() > Some(now_ms) => StatusLevel::Off,
        Some("info") => StatusLevel::Info,
        Some("warning") => StatusLevel::Warning,
        _ => StatusLevel::Critical,
    }
}

impl MonitoredEntity {
    pub(super) fn field(&self, metric: &str, field: &str) -> &Value {
        self.metrics
            .get(metric)
            .map_or(&Value::Null, |payload| &payload[field])
    }

    pub(super) fn is_running(&self) -> bool {
        self.field("state", "value") == 1 && self.state != "stale"
    }

    /// Sets the state and the levels.
    pub(super) fn evaluate(&mut self, now_ms: u64) {
        let (level, state, detail) = self.describe(now_ms);
        self.state = state.to_owned();
        self.state_level = level;
        self.detail = detail;
        self.alerts.sort_by_key(|alert| alert_level(alert, now_ms));
        let worst_alert = self.alerts.first().map(|alert| alert_level(alert, now_ms));
        self.level = worst_alert.map_or(level, |it| it.min(level));
    }

    fn describe(&self, now_ms: u64) -> (StatusLevel, &str, String) {
        use StatusLevel::{Critical, Info, Off, Ok, Warning};

        let is_host = self.container.is_empty();
        let idle_ms = now_ms.saturating_sub(self.last_seen);
        let interval_ms = self
            .field(if is_host { "cpu" } else { "state" }, "interval_ms")
            .as_u64();
        if idle_ms
            > STALE_AFTER_MS.max(
                interval_ms
                    .unwrap_or_default()
                    .saturating_mul(MISSED_SAMPLES_MAX),
            )
        {
            let detail = format!("no data for {}", format_duration(idle_ms - idle_ms % 1000));
            // The containers of a host that is down are not further problems.
            return if is_host {
                (Critical, "down", detail)
            } else {
                (Off, "stale", detail)
            };
        }

        if is_host {
            return match self.field("cost", "engine_error").as_str() {
                Some(error) => (
                    Warning,
                    "up",
                    format!("containers are not monitored: {error}"),
                ),
                None => (Ok, "up", String::new()),
            };
        }

        let field = |name| self.field("state", name);
        let exit = field("exit_code")
            .as_i64()
            .map(|code| format!("exit code {code}"))
            .unwrap_or_default();
        let throttled = self
            .field("throttling", "value")
            .as_f64()
            .filter(|it| *it >= THROTTLED_PERCENT_MIN);
        let throttled = throttled
            .map(|percent| format!("throttled {percent:.0}%"))
            .unwrap_or_default();
        let is_oom_killed = field("oom_killed") == 1;
        match (field("state").as_str(), field("health").as_str()) {
            (None, _) => (Off, "unknown", String::new()),
            (Some("running"), Some("unhealthy")) => (Critical, "unhealthy", "running".to_owned()),
            (Some("running"), Some("starting")) => (Info, "starting", "running".to_owned()),
            (Some("running"), Some("healthy")) => (Ok, "healthy", throttled),
            (Some("running"), _) => (Ok, "running", throttled),
            (Some("restarting"), _) if is_oom_killed => {
                (Warning, "restarting", format!("{exit}, OOM-killed"))
            }
            (Some("restarting"), _) => (Warning, "restarting", exit),
            (Some(state @ ("paused" | "created")), _) => (Off, state, String::new()),
            _ if is_oom_killed => (Critical, "OOM-killed", exit),
            (Some(state), _) => (
                if field("failed") == 1 { Critical } else { Off },
                state,
                exit,
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_level_is_the_worst_of_the_state_and_the_alerts_that_are_not_muted() {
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
                json!([{"severity": "critical", "muted_until": 20_000}, {"severity": "warning"}]),
                10_000,
                Warning,
            ),
            (
                &running,
                json!([{"severity": "critical", "muted_until": 9_000}]),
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
            container.evaluate(10_000);
            assert_eq!(container.level, level, "{container:?}");
        }
    }
}
