//! Adds to a notification what has changed, if the container of a new alert has just been updated.
//!
//! ```text
//! engine ──requests──▶ add_update_reports ──requests──▶ sender task of a channel
//! ```
//!
//! Invariant: every notification is passed on within [`TIMEOUT`], with or without a report.

use std::time::Duration;

use aklight_app::format::format_duration_in_words;
use aklight_client::ConnectionPool;
use aklight_notify::sender::SendRequest;
use aklight_rules::ChangeKind;
use aklight_rules::alert::Alert;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::debug;

/// How long a notification waits for its reports.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The number of containers in a notification that get a report. A longer list is not read in such detail.
const REPORTS_MAX: usize = 5;

/// The number of notifications of a channel that may wait for a broker. Those of a flood get no reports.
const WAITING_MAX: usize = 4;

/// Passes the notifications of one channel from `requests` to `sender`.
pub(super) async fn add_update_reports(
    pool: ConnectionPool,
    mut requests: mpsc::Receiver<SendRequest>,
    sender: mpsc::Sender<SendRequest>,
) {
    let mut waiting = JoinSet::new();
    while let Some(mut request) = requests.recv().await {
        while waiting.try_join_next().is_some() {}
        if waiting.len() >= WAITING_MAX
            || !request.notification.alerts().any(is_new_container_alert)
        {
            // The sender task ends only together with this one.
            let _ = sender.send(request).await;
            continue;
        }

        let pool = pool.clone();
        let sender = sender.clone();
        waiting.spawn(async move {
            let _ = timeout(TIMEOUT, add_reports(&pool, &mut request)).await;
            let _ = sender.send(request).await;
        });
    }
    waiting.join_all().await;
}

fn is_new_container_alert(alert: &Alert) -> bool {
    alert.kind == ChangeKind::Fired
        && !alert.labels.get("host").is_empty()
        && !alert.labels.get("container").is_empty()
}

async fn add_reports(pool: &ConnectionPool, request: &mut SendRequest) {
    let notification = &mut request.notification;
    let alerts = std::iter::once(&mut notification.alert).chain(&mut notification.other_alerts);

    let mut reported = Vec::new();
    for alert in alerts.filter(|alert| is_new_container_alert(alert)) {
        let container = alert
            .labels
            .filter(|name| name == "host" || name == "container");
        if reported.len() == REPORTS_MAX || reported.contains(&container) {
            continue;
        }

        let updates = pool
            .updates(container.get("host"), container.get("container"))
            .await;
        match updates.as_deref() {
            Ok([update, ..]) => {
                let minutes = alert
                    .at_ms
                    .saturating_sub(update.time.max(0).cast_unsigned())
                    / 60_000;
                let age = match minutes {
                    0 => "less than a minute".to_owned(),
                    _ => format_duration_in_words(Duration::from_mins(minutes)),
                };
                if !alert.log_context.is_empty() {
                    alert.log_context += "; ";
                }
                alert.log_context += &format!("updated {age} before: {}", update.summary);
            }
            Ok([]) => {}
            Err(error) => debug!(%error, "a notification gets no report of updates"),
        }
        reported.push(container);
    }
}
