//! Adds to a notification the last lines of a container that has crashed, and what has changed if it has just been
//! updated. Both quote logs, so they are in no record that a user without the permission for logs could read.
//!
//! ```text
//! engine ──requests──▶ add_log_context ──requests──▶ sender task of a channel
//! ```
//!
//! Invariant: every notification is passed on within [`TIMEOUT`], with or without these details.

use std::time::Duration;

use aklight_app::format::format_duration_in_words;
use aklight_client::{ClientError, ConnectionPool};
use aklight_notify::sender::SendRequest;
use aklight_rules::ChangeKind;
use aklight_rules::alert::Alert;
use aklight_rules::alert_context::last_lines;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::debug;

/// How long a notification waits for its details.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The number of containers in a notification that get details. A longer list is not read so closely.
const CONTAINERS_MAX: usize = 5;

/// The number of notifications of a channel that may wait for a broker. Those of a flood get no details.
const WAITING_MAX: usize = 4;

/// Passes the notifications of one channel from `requests` to `sender`.
pub(super) async fn add_log_context(
    pool: ConnectionPool,
    mut requests: mpsc::Receiver<SendRequest>,
    sender: mpsc::Sender<SendRequest>,
) {
    let mut waiting = JoinSet::new();
    while let Some(mut request) = requests.recv().await {
        while waiting.try_join_next().is_some() {}
        if waiting.len() >= WAITING_MAX || !request.notification.alerts().any(needs_context) {
            // The sender task ends only together with this one.
            let _ = sender.send(request).await;
            continue;
        }

        let pool = pool.clone();
        let sender = sender.clone();
        waiting.spawn(async move {
            let _ = timeout(TIMEOUT, add_to_alerts(&pool, &mut request)).await;
            let _ = sender.send(request).await;
        });
    }
    waiting.join_all().await;
}

fn is_new(alert: &Alert) -> bool {
    alert.kind == ChangeKind::Fired
}

fn has_exit(alert: &Alert) -> bool {
    alert.exit_ms.is_some()
}

fn needs_context(alert: &Alert) -> bool {
    (is_new(alert) || has_exit(alert))
        && !alert.labels.get("host").is_empty()
        && !alert.labels.get("container").is_empty()
}

async fn add_to_alerts(pool: &ConnectionPool, request: &mut SendRequest) {
    for alert in first_of_each_container(request, has_exit) {
        if let Err(error) = add_last_lines(pool, alert).await {
            debug!(%error, "a notification does not get the last lines of a container");
        }
    }
    for alert in first_of_each_container(request, is_new) {
        if let Err(error) = add_update_report(pool, alert).await {
            debug!(%error, "a notification gets no report of updates");
        }
    }
}

/// Returns the first selected alert of each container in a notification.
fn first_of_each_container(
    request: &mut SendRequest,
    is_selected: fn(&Alert) -> bool,
) -> Vec<&mut Alert> {
    let notification = &mut request.notification;
    let alerts = std::iter::once(&mut notification.alert).chain(&mut notification.other_alerts);

    let mut containers = Vec::new();
    let mut first_alerts = Vec::new();
    for alert in alerts.filter(|alert| needs_context(alert) && is_selected(alert)) {
        let container = alert
            .labels
            .filter(|name| name == "host" || name == "container");
        if containers.len() < CONTAINERS_MAX && !containers.contains(&container) {
            containers.push(container);
            first_alerts.push(alert);
        }
    }
    first_alerts
}

async fn add_last_lines(pool: &ConnectionPool, alert: &mut Alert) -> Result<(), ClientError> {
    let Some(exit_ms) = alert.exit_ms else {
        return Ok(());
    };
    let host = alert.labels.get("host");
    let container = alert.labels.get("container");

    let lines = pool.last_lines(host, container, exit_ms).await?;
    if !lines.is_empty() {
        let quote = last_lines(&lines.join("\n"));
        append(alert, &format!("last log lines: {quote}"));
    }
    Ok(())
}

async fn add_update_report(pool: &ConnectionPool, alert: &mut Alert) -> Result<(), ClientError> {
    let host = alert.labels.get("host");
    let container = alert.labels.get("container");

    let updates = pool.updates(host, container).await?;
    let Some(update) = updates.first() else {
        return Ok(());
    };
    let updated_ms = update.time.max(0).cast_unsigned();
    let age = match alert.at_ms.saturating_sub(updated_ms) / 60_000 {
        0 => "less than a minute".to_owned(),
        minutes => format_duration_in_words(Duration::from_mins(minutes)),
    };
    append(alert, &format!("updated {age} before: {}", update.summary));
    Ok(())
}

fn append(alert: &mut Alert, detail: &str) {
    if !alert.log_context.is_empty() {
        alert.log_context += "; ";
    }
    alert.log_context += detail;
}
