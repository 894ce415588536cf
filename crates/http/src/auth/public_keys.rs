//! Serves the public keys of the cluster, with which other programs verify its tokens and certificates.

use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};

use crate::SharedState;

/// Returns the public keys that verify access tokens.
///
/// The algorithm is EdDSA. `iss` and `aud` of a token are `aklight`.
#[utoipa::path(get, path = "/.well-known/jwks.json",
    responses((status = 200, description = "A JSON Web Key Set", body = Object)))]
pub(crate) async fn jwks(State(state): State<SharedState>) -> Response {
    Json(state.authenticator.secrets().jwks()).into_response()
}

/// Returns the certificates of the cluster's authority, one for each secret.
#[utoipa::path(get, path = "/auth/ca.pem",
    responses((status = 200, description = "PEM", body = String, content_type = "application/x-pem-file")))]
pub(crate) async fn ca_certificates(State(state): State<SharedState>) -> Response {
    let pem = state.authenticator.secrets().ca_certificates_pem();
    ([(CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}
