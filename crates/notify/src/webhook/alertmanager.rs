//! The body of a request to Alertmanager's `/api/v2/alerts`.
//!
//! Source: <https://prometheus.io/docs/alerting/latest/clients/>.

use aklight_app::format::format_time;
use aklight_common::labels::Labels;
use aklight_rules::ChangeKind;
use aklight_rules::alert::{Alert, describe};
use reqwest::Url;
use serde::Serialize;

use crate::delivery::OutgoingMessage;

/// The path of the API, below the address of an Alertmanager.
pub(super) const API_PATH: &str = "/api/v2/alerts";

/// A firing alert expires after this time unless it is sent again, in milliseconds. As with Prometheus, three repeats
/// may be lost.
const VALID_MS: u64 = 240_000;

/// Alertmanager notifies nobody of an alert that it has seen only as resolved. So an alert that has ended before it was
/// sent fires there for this long, in milliseconds. That is more than the default `group_interval` of five minutes.
const UNREPORTED_MS: u64 = 360_000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PostableAlert<'a> {
    labels: Labels,
    annotations: Labels,
    starts_at: String,
    ends_at: String,
    #[serde(rename = "generatorURL", skip_serializing_if = "Option::is_none")]
    generator_url: Option<&'a str>,
}

/// Returns the URL of the API for the address of an Alertmanager, which may be that URL already.
pub(super) fn api_url(address: &Url) -> Url {
    let base = address
        .path()
        .trim_end_matches(API_PATH)
        .trim_end_matches('/');
    let mut url = address.clone();
    url.set_path(&format!("{base}{API_PATH}"));
    url
}

/// Returns the JSON for the alerts of a notification.
pub(super) fn render(outgoing: OutgoingMessage<'_>, now_ms: u64) -> String {
    let to_postable = |alert: &Alert| {
        let annotations = match &alert.details {
            Some(details) => details.annotations.clone(),
            None => Labels::new([("summary", &*describe(alert))]),
        };
        // Alertmanager tells alerts apart by their labels alone, and two file systems of a host have the same.
        let topic = if alert.details.is_none() {
            &*alert.topic
        } else {
            alert.labels.get("topic")
        };
        let mut labels = alert.labels.with("topic", topic);
        let ends_ms = if alert.kind != ChangeKind::Resolved {
            now_ms + VALID_MS
        } else if alert.unreported_text.is_empty() {
            now_ms
        } else {
            // With the same labels, Alertmanager would not notify if the alert fires again meanwhile.
            labels = labels.with("ended", "true");
            now_ms + UNREPORTED_MS
        };
        PostableAlert {
            labels,
            annotations,
            starts_at: format_time(alert.since_ms.unwrap_or(alert.at_ms).min(now_ms)),
            ends_at: format_time(ends_ms),
            generator_url: outgoing.link,
        }
    };

    let alerts: Vec<_> = outgoing.notification.alerts().map(to_postable).collect();
    serde_json::to_string(&alerts).unwrap_or_default()
}
