//! `POST /api/forget`: hides a host or a consumer that was permanently removed, and ends its alerts.
//!
//! The request is stored as a tombstone: `info/docker/{producer}` with the value 0, or `consumers/{id}` with the state
//! `forgotten`. It stays in effect until the host or consumer sends data again.
//!
//! Brokers keep the newest record of an alert until the alert ends. The consumers end the alerts of a forgotten host.
//! Nobody would end those of a forgotten consumer, so they are cleared with empty records.

use std::collections::BTreeSet;

use aklight_common::Pattern;
use aklight_protocol::api::{DoneResponse, ForgetRequest};
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, MonitoringTopic, Payload as _, Tombstone, topics,
};
use aklight_protocol::wire::command::check_client_id;
use aklight_rules::container::host_of;
use aklight_store::{ClusterChange, StoreError, StoreHandle};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;

use super::latest::{JsonRecord, latest_json};
use super::lookup::{find_alerts, topic_names};
use crate::body::{JsonBody, done_response};
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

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
            forget_consumer(&store, consumer).await?;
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
    let permit = state.api.acquire_read(store).await;
    let hosts = known_hosts(store).await?;
    drop(permit);
    if hosts.contains(name) {
        forget_host(store, name).await?;
        return Ok(forgotten("host", name));
    }

    let statuses = consumer_statuses(store).await?;
    let consumers: Vec<&str> = statuses
        .iter()
        .filter_map(|status| status.topic.strip_prefix(topics::CONSUMERS_PREFIX))
        .collect();
    if consumers.contains(&name) {
        forget_consumer(store, name).await?;
        return Ok(forgotten("consumer", name));
    }

    // A consumer without a status record needs no tombstone.
    let had_positions = delete_positions(store, name).await?;
    let had_alerts = clear_alerts(store, name).await?;
    if had_positions || had_alerts {
        return Ok(forgotten("consumer", name));
    }

    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let text = format!(
        "there is no host or consumer '{name}'; known hosts: {}; consumers: {}",
        hosts.join(", "),
        consumers.join(", ")
    );
    Err(Problem::new(StatusCode::NOT_FOUND, text))
}

async fn known_hosts(store: &StoreHandle) -> Result<BTreeSet<String>, Problem> {
    let samples = Pattern::new(topics::ALL_SAMPLES).map_err(Problem::bad_request)?;
    let sample_topics = topic_names(store, &samples).await?;
    // Retention may have deleted all samples of a host whose alert still fires.
    let alert_topics = unresolved_alerts(store, None).await?;

    Ok(sample_topics
        .iter()
        .chain(&alert_topics)
        .filter_map(|topic| host_of(topic.as_str()))
        .map(str::to_owned)
        .collect())
}

/// Returns the status record of each consumer that the account may read.
async fn consumer_statuses(store: &StoreHandle) -> Result<Vec<JsonRecord>, Problem> {
    let statuses = Pattern::new(topics::CONSUMER_STATUSES).map_err(Problem::bad_request)?;
    if !store.may_read_any(&statuses) {
        return Ok(Vec::new());
    }
    latest_json(store, &[topics::CONSUMER_STATUSES], &store.request_budget()).await
}

/// Returns the topics of the pending and firing alerts that the account may read, of one consumer or of all.
async fn unresolved_alerts(
    store: &StoreHandle,
    consumer: Option<String>,
) -> Result<Vec<String>, Problem> {
    let alerts = Pattern::new(topics::ALL_ALERTS).map_err(Problem::bad_request)?;
    if !store.may_read_any(&alerts) {
        return Ok(Vec::new());
    }

    let is_match = move |alert: &AlertRecord| {
        alert.state != Some(AlertState::Ok)
            && consumer.as_ref().is_none_or(|name| alert.consumer == *name)
    };
    find_alerts(store, alerts, is_match).await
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

async fn forget_consumer(store: &StoreHandle, consumer: &str) -> Result<(), Problem> {
    // Write permission is checked first. Otherwise a consumer could lose its positions and still be shown.
    let topic = MonitoringTopic::ConsumerStatus { consumer }.to_string();
    store.authorize_write(&topic)?;

    let statuses = consumer_statuses(store).await?;
    let now_ms = store.now_ms();
    let is_running = statuses
        .iter()
        .any(|status| status.active_consumer(now_ms) == Some(consumer));
    if is_running {
        let text = format!("the consumer '{consumer}' is running: stop it first");
        return Err(Problem::new(StatusCode::CONFLICT, text));
    }

    delete_positions(store, consumer).await?;
    let tombstone = Tombstone::consumer(now_ms).to_json();
    overwrite(store, &topic, tombstone.as_bytes()).await?;
    clear_alerts(store, consumer).await?;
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

/// Clears the pending and firing alerts of a consumer. Returns whether there were any.
async fn clear_alerts(store: &StoreHandle, consumer: &str) -> Result<bool, Problem> {
    let alerts = unresolved_alerts(store, Some(consumer.to_owned())).await?;
    for topic in &alerts {
        overwrite(store, topic, b"").await?;
    }
    Ok(!alerts.is_empty())
}

/// Stores a record in the partition that holds the newest record of its topic, so that it replaces that record.
async fn overwrite(store: &StoreHandle, topic: &str, payload: &[u8]) -> Result<(), Problem> {
    let earlier = Pattern::new(topic).map_err(Problem::bad_request)?;
    store
        .write_after(&earlier, topic, topic.as_bytes(), payload)
        .await?;
    Ok(())
}
