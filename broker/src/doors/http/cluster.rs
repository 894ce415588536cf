//! The cluster over HTTP: `GET /cluster` shows it, `POST /cluster/…` and `POST /fault` change it.
//!
//! Requests and replies are JSON. A reply is `{"done": "…"}` or an error (see `problem`).

use aklight_auth::Denial;
use aklight_common::BrokerId;
use aklight_store::{Access, Change, StoreError};
use axum::Json;
use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use utoipa::ToSchema;

use super::Visitor;
use super::body::{Done, read_json};
use super::problem::Problem;

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Add {
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Remove {
    id: u64,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Replace {
    dead: u64,
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TransferLeader {
    group: String,
    to: u64,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Break {
    broker: u64,
    fault: String,
    ms: Option<u64>,
}

/// Shows brokers, groups, leaders, and the positions of the copies.
#[utoipa::path(get, path = "/cluster",
    responses((status = 200, description = "The cluster as this broker sees it", body = Object)))]
pub(super) async fn status(Visitor(store): Visitor) -> Response {
    Json(store.cluster()).into_response()
}

async fn change(store: Access, change: Change) -> Result<Response, Problem> {
    let action = change.to_string();
    match store.change(change).await {
        // This refusal is written to the audit log here. The store records only missing rights, and this refusal comes
        // from the broker's settings.
        Err(StoreError::Forbidden(text)) => {
            Err(store.caller().refuse(&action, Denial::Forbidden(text)).into())
        }
        done => Ok(Done::json(done?).into_response()),
    }
}

/// Adds a broker.
#[utoipa::path(post, path = "/cluster/add", request_body = Add,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The state of the cluster does not allow this")))]
pub(super) async fn add(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Add { id, peer } = read_json(&headers, &body)?;
    change(store, Change::AddBroker { broker: BrokerId(id), peer }).await
}

/// Removes a broker.
#[utoipa::path(post, path = "/cluster/remove", request_body = Remove,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The state of the cluster does not allow this")))]
pub(super) async fn remove(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Remove { id } = read_json(&headers, &body)?;
    change(store, Change::RemoveBroker(BrokerId(id))).await
}

/// Replaces a dead broker with a new one.
#[utoipa::path(post, path = "/cluster/replace", request_body = Replace,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The state of the cluster does not allow this")))]
pub(super) async fn replace(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Replace { dead, id, peer } = read_json(&headers, &body)?;
    let (dead, broker) = (BrokerId(dead), BrokerId(id));
    change(store, Change::ReplaceBroker { dead, broker, peer }).await
}

/// Makes another broker the leader of a group.
#[utoipa::path(post, path = "/cluster/transfer-leader", request_body = TransferLeader,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The state of the cluster does not allow this")))]
pub(super) async fn transfer_leader(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let TransferLeader { group, to } = read_json(&headers, &body)?;
    change(store, Change::TransferLeader { group, to: BrokerId(to) }).await
}

/// Breaks a broker on purpose, if it was started with `--allow-faults`.
#[utoipa::path(post, path = "/fault", request_body = Break,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The state of the cluster does not allow this")))]
pub(super) async fn fault(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Break { broker, fault, ms } = read_json(&headers, &body)?;
    change(store, Change::Break { broker: BrokerId(broker), fault, ms }).await
}
