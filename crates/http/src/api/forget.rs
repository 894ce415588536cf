//! `POST /api/forget`: hides a host or a consumer that was permanently removed, and ends its alerts.
//!
//! The request is stored as a record. It stays in effect until the host or consumer sends data again. `aklight
//! forget` stores the same record.

use aklight_common::Pattern;
use aklight_protocol::api::DoneResponse;
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, MonitoringTopic, Payload as _, Tombstone, topics,
};
use aklight_protocol::wire::command::check_client_id;
use aklight_store::reading::ReadScope;
use aklight_store::{ClusterChange, StoreError, StoreHandle};
use axum::Json;
use serde::Deserialize;

use super::AuthenticatedStore;
use crate::body::{JsonBody, done_response};
use crate::problem::Problem;

/// Either `{"producer": "…"}` or `{"consumer": "…"}`.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[cfg_attr(test, schema(as = Forget))]
pub(crate) enum ForgetRequest {
    /// A host, by the name of its producer.
    Producer(String),
    /// A consumer.
    Consumer(String),
}

/// Hides a host or a consumer that has stopped, until it sends again.
///
/// The request is stored as a record of `info/docker/{producer}` or `consumers/{consumer}`.
#[cfg_attr(test, utoipa::path(post, path = "/api/forget", request_body = ForgetRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The consumer cannot be forgotten now"))))]
pub(crate) async fn handler(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(forget): JsonBody<ForgetRequest>,
) -> Result<Json<DoneResponse>, Problem> {
    let (ForgetRequest::Producer(name) | ForgetRequest::Consumer(name)) = &forget;
    check_client_id(name.as_bytes())
        .map_err(|rule| Problem::bad_request(format!("'{name}' is not a valid name: {rule}")))?;

    let ts = store.now_us() / 1000;
    let (topic, key, tombstone, earlier) = match &forget {
        ForgetRequest::Producer(host) => (
            MonitoringTopic::HostInfo { host }.to_string(),
            host.clone(),
            Tombstone::host(ts),
            MonitoringTopic::HostSample { host, metric: "+" },
        ),
        ForgetRequest::Consumer(consumer) => {
            let status = MonitoringTopic::ConsumerStatus { consumer };
            (
                status.to_string(),
                status.to_string(),
                Tombstone::consumer(ts),
                status,
            )
        }
    };

    // Write permission is checked first. Otherwise a consumer could lose its positions and still be shown.
    store.authorize_write(&topic)?;
    if let ForgetRequest::Consumer(name) = &forget {
        let change = ClusterChange::DeleteConsumer(name.clone());
        match store.cluster().change(change).await {
            // It is not an error if the consumer has no stored positions.
            Ok(_) | Err(StoreError::NoConsumer(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }

    // The tombstone must come after the sender's last record.
    // Records are ordered only within a partition, so `write_after` puts it in the same partition as that record.
    let pattern = earlier.pattern().map_err(Problem::bad_request)?;
    store
        .write_after(
            &pattern,
            &topic,
            key.as_bytes(),
            tombstone.to_json().as_bytes(),
        )
        .await?;

    if let ForgetRequest::Consumer(name) = &forget {
        clear_alerts(&store, name).await?;
    }
    Ok(done_response(format!("forgotten: {name}")))
}

/// Clears the pending and firing alerts of a consumer. Nobody else would end them, so they would be kept forever.
async fn clear_alerts(store: &StoreHandle, consumer: &str) -> Result<(), Problem> {
    let alerts = Pattern::new(topics::ALL_ALERTS).map_err(Problem::bad_request)?;
    if !store.may_read_any(&alerts) {
        return Ok(());
    }

    store
        .read_barrier(ReadScope::Patterns(std::slice::from_ref(&alerts)))
        .await?;
    let latest: Vec<_> = store
        .latest(std::slice::from_ref(&alerts))
        .await?
        .into_iter()
        .collect();
    let mut unresolved = Vec::new();
    store.blocking_read_latest(&latest, &mut |_, _, record| {
        if let Some(alert) = AlertRecord::from_json(record.payload)
            && alert.consumer == consumer
            && alert.state != Some(AlertState::Ok)
        {
            unresolved.push(record.topic.to_owned());
        }
    })?;

    for topic in unresolved {
        let earlier = Pattern::new(&topic).map_err(Problem::bad_request)?;
        store
            .write_after(&earlier, &topic, topic.as_bytes(), b"")
            .await?;
    }
    Ok(())
}
