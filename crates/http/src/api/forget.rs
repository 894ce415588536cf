//! `POST /api/forget`: hides a host or a consumer that was permanently removed, and ends its alerts.
//!
//! The request is stored as a tombstone: `info/docker/{producer}` with the value 0, or `consumers/{id}` with the state
//! `forgotten`. It stays in effect until the host or consumer sends data again.
//!
//! Brokers keep the newest record of an alert until the alert ends. The consumers end the alerts of a forgotten host.
//! Nobody would end those of a forgotten consumer, so they are cleared with empty records.

use std::collections::BTreeSet;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_protocol::api::{DoneResponse, ForgetRequest};
use aklight_protocol::monitoring::{
    AlertState, ConsumerLease, LeaseState, MonitoringTopic, Payload as _, STATUS_STALE_AFTER_MS,
    Tombstone, topics,
};
use aklight_protocol::wire::command::check_client_id;
use aklight_rules::container::host_of;
use aklight_store::account_semaphore::AccountPermit;
use aklight_store::{ClusterChange, StoreError, StoreHandle};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;

use super::lookup::{AlertSummary, find_alerts, list_names, read_with_permit, topic_names};
use crate::body::{JsonBody, done_response};
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// The topics of the tombstones of hosts and of consumers.
pub(crate) const TOMBSTONE_PATTERNS: &[&str] = &[topics::HOST_INFOS, topics::CONSUMER_STATUSES];

/// Hides a host or a consumer that has stopped, until it sends again.
///
/// The request is stored as a record of `info/docker/{producer}` or `consumers/{consumer}`.
#[cfg_attr(test, utoipa::path(post, path = "/api/forget", request_body = ForgetRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 404, description = "No host or consumer has the `name`"),
        (status = 409, description = "The consumer cannot be forgotten now"))))]
pub(crate) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(request): JsonBody<ForgetRequest>,
) -> Result<Json<DoneResponse>, Problem> {
    match &request {
        ForgetRequest::Producer(host) => {
            check_name(host)?;
            forget_host(&store, host).await?;
            Ok(forgotten("host", host))
        }
        ForgetRequest::Consumer(consumer) => {
            check_name(consumer)?;
            forget_consumer(&state, &store, consumer).await?;
            Ok(forgotten("consumer", consumer))
        }
        ForgetRequest::Name(name) => forget_by_name(&state, &store, name).await,
    }
}

fn check_name(name: &str) -> Result<(), Problem> {
    check_client_id(name.as_bytes())
        .map_err(|rule| Problem::bad_request(format!("'{name}' is not a valid name: {rule}")))?;
    Ok(())
}

fn forgotten(kind: &str, name: &str) -> Json<DoneResponse> {
    done_response(format!(
        "The {kind} {name} is forgotten. It is shown again when it reports again."
    ))
}

/// Forgets the host with this name or, if there is none, the consumer.
async fn forget_by_name(
    state: &SharedState,
    store: &StoreHandle,
    name: &str,
) -> Result<Json<DoneResponse>, Problem> {
    let hosts = known_hosts(state, store).await?;
    if hosts.contains(name) {
        forget_host(store, name).await?;
        return Ok(forgotten("host", name));
    }

    let consumers = known_consumers(state, store).await?;
    if consumers.contains(name) {
        forget_consumer(state, store, name).await?;
        return Ok(forgotten("consumer", name));
    }

    // A consumer without a status record needs no tombstone. But if the account may not read that record, the alerts
    // may be those of a running consumer.
    let alerts = unresolved_alerts(state, store, Some(name.to_owned())).await?;
    if !alerts.is_empty() {
        check_name(name)?;
        check_stopped(state, store, name).await?;
    }
    let had_positions = delete_positions(store, name).await?;
    clear_alerts(store, &alerts).await?;
    if had_positions || !alerts.is_empty() {
        return Ok(forgotten("consumer", name));
    }

    let text = format!(
        "there is no host or consumer '{name}'; known hosts: {}; consumers: {}",
        list_names(&hosts, ", "),
        list_names(&consumers, ", ")
    );
    Err(Problem::new(StatusCode::NOT_FOUND, text))
}

async fn known_hosts(
    state: &SharedState,
    store: &StoreHandle,
) -> Result<BTreeSet<String>, Problem> {
    let samples = Pattern::new(topics::ALL_SAMPLES).map_err(Problem::bad_request)?;
    let permit = state.api.acquire_read(store).await;
    let sample_topics = topic_names(store, &samples).await?;
    drop(permit);
    // Retention may have deleted all samples of a host whose alert still fires.
    let alert_topics = unresolved_alerts(state, store, None).await?;

    Ok(sample_topics
        .iter()
        .chain(&alert_topics)
        .filter_map(|topic| host_of(topic.as_str()))
        .map(str::to_owned)
        .collect())
}

/// Waits for a permit to read. It must be dropped before the next one is requested.
async fn read_permit(state: &SharedState, store: &StoreHandle) -> Arc<AccountPermit> {
    Arc::new(state.api.acquire_read(store).await)
}

/// Returns the names of the consumers that have a status record that the account may read.
async fn known_consumers(
    state: &SharedState,
    store: &StoreHandle,
) -> Result<BTreeSet<String>, Problem> {
    let statuses = Pattern::new(topics::CONSUMER_STATUSES).map_err(Problem::bad_request)?;
    if !store.may_read_any(&statuses) {
        return Ok(BTreeSet::new());
    }

    let permit = read_permit(state, store).await;
    read_with_permit(store, &permit, statuses, |store, patterns| {
        let latest = store.blocking_latest(patterns)?;
        let mut names = BTreeSet::new();
        store.blocking_read_latest(&latest, &mut |_, _, record| {
            if let Some(name) = record.topic.strip_prefix(topics::CONSUMERS_PREFIX)
                && ConsumerLease::from_json(record.payload).is_some()
            {
                names.insert(name.to_owned());
            }
        })?;
        Ok(names)
    })
    .await
}

/// Fails if the consumer is running, or if the account may not read the status that would show this.
async fn check_stopped(
    state: &SharedState,
    store: &StoreHandle,
    consumer: &str,
) -> Result<(), Problem> {
    let status = MonitoringTopic::ConsumerStatus { consumer };
    let status = status.pattern().map_err(Problem::bad_request)?;
    store.authorize_read(std::slice::from_ref(&status))?;

    let permit = read_permit(state, store).await;
    let is_running = read_with_permit(store, &permit, status, |store, patterns| {
        let latest = store.blocking_latest(patterns)?;
        let now_ms = store.now_ms();
        let mut is_running = false;
        store.blocking_read_latest(&latest, &mut |_, _, record| {
            let is_recent = now_ms.saturating_sub(record.time_us / 1000) <= STATUS_STALE_AFTER_MS;
            let lease = ConsumerLease::from_json(record.payload);
            if is_recent && lease.is_some_and(|lease| lease.state == LeaseState::Working) {
                is_running = true;
            }
        })?;
        Ok(is_running)
    })
    .await?;
    if is_running {
        let text = format!("the consumer '{consumer}' is running: stop it first");
        return Err(Problem::new(StatusCode::CONFLICT, text));
    }
    Ok(())
}

/// Returns the topics of the pending and firing alerts that the account may read, of one consumer or of all.
async fn unresolved_alerts(
    state: &SharedState,
    store: &StoreHandle,
    consumer: Option<String>,
) -> Result<Vec<String>, Problem> {
    let alerts = Pattern::new(topics::ALL_ALERTS).map_err(Problem::bad_request)?;
    if !store.may_read_any(&alerts) {
        return Ok(Vec::new());
    }

    let is_match = move |alert: &AlertSummary| {
        alert.state != Some(AlertState::Ok)
            && consumer.as_ref().is_none_or(|name| alert.consumer == *name)
    };
    let permit = read_permit(state, store).await;
    find_alerts(store, &permit, alerts, is_match).await
}

async fn forget_host(store: &StoreHandle, host: &str) -> Result<(), Problem> {
    let topic = MonitoringTopic::HostInfo { host }.to_string();
    store.authorize_write(&topic)?;

    // The tombstone must come after the host's last sample. Records are ordered only within a partition, so
    // `write_after` puts it in the partition of that sample.
    let samples = MonitoringTopic::HostSample { host, metric: "+" };
    let samples = samples.pattern().map_err(Problem::bad_request)?;
    let tombstone = Tombstone::host(store.now_ms()).to_json();
    store
        .write_after(&samples, &topic, host.as_bytes(), tombstone.as_bytes())
        .await?;
    Ok(())
}

async fn forget_consumer(
    state: &SharedState,
    store: &StoreHandle,
    consumer: &str,
) -> Result<(), Problem> {
    // Write permission is checked first. Otherwise a consumer could lose its positions and still be shown.
    let topic = MonitoringTopic::ConsumerStatus { consumer }.to_string();
    store.authorize_write(&topic)?;
    check_stopped(state, store, consumer).await?;

    delete_positions(store, consumer).await?;
    let tombstone = Tombstone::consumer(store.now_ms()).to_json();
    overwrite(store, &topic, tombstone.as_bytes()).await?;
    let alerts = unresolved_alerts(state, store, Some(consumer.to_owned())).await?;
    clear_alerts(store, &alerts).await?;

    let log = MonitoringTopic::NotificationLog { consumer, id: "+" };
    let log = log.pattern().map_err(Problem::bad_request)?;
    if store.may_read_any(&log) {
        clear_alerts(store, &topic_names(store, &log).await?).await?;
    }
    Ok(())
}

/// Deletes the positions that the brokers store for a consumer. Returns whether there were any.
async fn delete_positions(store: &StoreHandle, consumer: &str) -> Result<bool, Problem> {
    let change = ClusterChange::DeleteConsumer(consumer.to_owned());
    match store.cluster().change(change).await {
        Ok(_) => Ok(true),
        Err(StoreError::NoConsumer(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Clears the alerts, or the entries of a notification log, that have these topics.
async fn clear_alerts(store: &StoreHandle, alerts: &[String]) -> Result<(), Problem> {
    for topic in alerts {
        overwrite(store, topic, b"").await?;
    }
    Ok(())
}

/// Stores a record in the partition that holds the newest record of its topic, so that it replaces that record.
async fn overwrite(store: &StoreHandle, topic: &str, payload: &[u8]) -> Result<(), Problem> {
    let earlier = Pattern::new(topic).map_err(Problem::bad_request)?;
    store
        .write_after(&earlier, topic, topic.as_bytes(), payload)
        .await?;
    Ok(())
}
