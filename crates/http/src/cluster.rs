//! Cluster administration: `GET /cluster` returns the status, and `POST /cluster/…` and `POST /fault` change it.
//!
//! Requests and responses are JSON. A response is `{"done": "…"}` or an error (see `problem`).

use aklight_auth::AuthError;
use aklight_common::BrokerId;
use aklight_protocol::api::ClusterView;
#[cfg(test)]
use aklight_protocol::api::DoneResponse;
use aklight_store::backup::BackupRequest;
use aklight_store::{ClusterChange, StoreError, StoreHandle};
use axum::Json;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::AuthenticatedStore;
use super::body::{JsonBody, done_response};
use super::problem::Problem;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct AddBrokerRequest {
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveBrokerRequest {
    id: u64,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct DecommissionRequest {
    id: u64,
    /// Whether the broker is to stay after all.
    #[serde(default)]
    cancel: bool,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplaceBrokerRequest {
    dead: u64,
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TransferLeaderRequest {
    group: String,
    to: u64,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct FaultRequest {
    broker: u64,
    fault: String,
    ms: Option<u64>,
}

/// Shows brokers, Raft groups, leaders, and replica positions.
#[cfg_attr(test, utoipa::path(get, path = "/cluster",
    responses((status = 200, description = "The cluster as this broker sees it", body = ClusterView))))]
pub(super) async fn status(AuthenticatedStore(store): AuthenticatedStore) -> Json<ClusterView> {
    Json(store.cluster().view())
}

async fn apply_change(store: StoreHandle, change: ClusterChange) -> Result<Response, Problem> {
    let action = change.to_string();
    match store.cluster().change(change).await {
        // This rejection is written to the audit log here. The store records only missing permissions, and this
        // rejection comes from the broker's settings.
        Err(StoreError::Forbidden(text)) => Err(store
            .principal()
            .deny(&action, AuthError::Forbidden(text))
            .into()),
        result => Ok(done_response(result?).into_response()),
    }
}

/// Adds a broker.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/add", request_body = AddBrokerRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn add(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(AddBrokerRequest { id, peer }): JsonBody<AddBrokerRequest>,
) -> Result<Response, Problem> {
    let broker = BrokerId(id);
    apply_change(store, ClusterChange::AddBroker { broker, peer }).await
}

/// Removes a broker.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/remove", request_body = RemoveBrokerRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn remove(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(RemoveBrokerRequest { id }): JsonBody<RemoveBrokerRequest>,
) -> Result<Response, Problem> {
    apply_change(store, ClusterChange::RemoveBroker(BrokerId(id))).await
}

/// Starts to move all replicas away from a broker, which is then removed. `GET /cluster` shows the progress.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/decommission", request_body = DecommissionRequest,
    responses((status = 200, description = "Started, or cancelled", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn decommission(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(DecommissionRequest { id, cancel }): JsonBody<DecommissionRequest>,
) -> Result<Response, Problem> {
    let change = if cancel {
        ClusterChange::CancelDecommission
    } else {
        ClusterChange::DecommissionBroker
    };
    apply_change(store, change(BrokerId(id))).await
}

/// Replaces a dead broker with a new one.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/replace", request_body = ReplaceBrokerRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn replace(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(ReplaceBrokerRequest { dead, id, peer }): JsonBody<ReplaceBrokerRequest>,
) -> Result<Response, Problem> {
    let dead = BrokerId(dead);
    let broker = BrokerId(id);
    apply_change(store, ClusterChange::ReplaceBroker { dead, broker, peer }).await
}

/// Transfers the leadership of a Raft group to another broker.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/transfer-leader", request_body = TransferLeaderRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn transfer_leader(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(TransferLeaderRequest { group, to }): JsonBody<TransferLeaderRequest>,
) -> Result<Response, Problem> {
    let to = BrokerId(to);
    apply_change(store, ClusterChange::TransferLeader { group, to }).await
}

/// Injects a fault into a broker that was started with `--allow-faults`.
#[cfg_attr(test, utoipa::path(post, path = "/fault", request_body = FaultRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The state of the cluster does not allow this"))))]
pub(super) async fn fault(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(FaultRequest { broker, fault, ms }): JsonBody<FaultRequest>,
) -> Result<Response, Problem> {
    let broker = BrokerId(broker);
    apply_change(store, ClusterChange::InjectFault { broker, fault, ms }).await
}

/// Returns a part of a backup. Only `aklight backup --cluster` of the same release can use it.
#[cfg_attr(test, utoipa::path(post, path = "/cluster/backup", request_body = Object,
    responses((status = 200, description = "The part", content_type = "application/octet-stream"))))]
pub(super) async fn backup(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(request): JsonBody<BackupRequest>,
) -> Result<Response, Problem> {
    Ok(store.cluster().read_backup(request).await?.into_response())
}
