//! Serves the public keys of the cluster, with which other programs verify its tokens and certificates.

use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};

use crate::doors::http::Shared;

pub(crate) async fn of_tokens(State(shared): State<Shared>) -> Response {
    Json(shared.gate.secrets().jwks()).into_response()
}

pub(crate) async fn of_authorities(State(shared): State<Shared>) -> Response {
    let pem = shared.gate.secrets().authorities_pem();
    ([(CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}
