//! The cluster over HTTP: `GET /cluster` shows it, `POST /cluster/…` and `POST /fault` change it.
//!
//! Requests and replies are JSON. A reply is `{"done": "…"}` or `{"error": "…"}` (see `problem`).

use aklight_common::BrokerId;
use aklight_store::{Access, Change};
use axum::extract::DefaultBodyLimit;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::json;

use super::guard::{BODY_BYTES_MAX, Body, read_json};
use super::problem::Problem;
use super::{Started, Visitor};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Add {
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Remove {
    id: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Replace {
    dead: u64,
    id: u64,
    peer: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferLeader {
    group: String,
    to: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Break {
    broker: u64,
    fault: String,
    ms: Option<u64>,
}

pub(super) fn routes(started: Started) -> Router {
    Router::new().route("/cluster", get(status)).with_state(started)
}

/// Returns the routes that change the cluster. Such a request may take long, because it waits for other brokers.
pub(super) fn orders(started: Started) -> Router {
    Router::new()
        .route("/cluster/add", post(add))
        .route("/cluster/remove", post(remove))
        .route("/cluster/replace", post(replace))
        .route("/cluster/transfer-leader", post(transfer_leader))
        .route("/fault", post(fault))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(started)
}

async fn status(Visitor(store): Visitor) -> Response {
    Json(store.cluster()).into_response()
}

async fn change(store: Access, change: Change) -> Result<Response, Problem> {
    Ok(Json(json!({ "done": store.change(change).await? })).into_response())
}

async fn add(Visitor(store): Visitor, headers: HeaderMap, body: Body) -> Result<Response, Problem> {
    let Add { id, peer } = read_json(&headers, body)?;
    change(store, Change::AddBroker { broker: BrokerId(id), peer }).await
}

async fn remove(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let Remove { id } = read_json(&headers, body)?;
    change(store, Change::RemoveBroker(BrokerId(id))).await
}

async fn replace(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let Replace { dead, id, peer } = read_json(&headers, body)?;
    let (dead, broker) = (BrokerId(dead), BrokerId(id));
    change(store, Change::ReplaceBroker { dead, broker, peer }).await
}

async fn transfer_leader(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let TransferLeader { group, to } = read_json(&headers, body)?;
    change(store, Change::TransferLeader { group, to: BrokerId(to) }).await
}

async fn fault(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let Break { broker, fault, ms } = read_json(&headers, body)?;
    change(store, Change::Break { broker: BrokerId(broker), fault, ms }).await
}
