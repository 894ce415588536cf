//! The routes for logins, accounts and sessions. They only translate between JSON and the store.
//!
//! - `POST /auth/login`, `/auth/link`, `/auth/password`: users log in (`login`)
//! - `POST /oauth/token`: programs exchange a key for a token (`oauth`)
//! - `/auth/me`, `/auth/logout`, `/auth/sessions`: who is logged in (`sessions`)
//! - `/auth/register`, `/auth/users`, `/auth/keys`, `/auth/links`: administrators manage accounts (`accounts`)
//! - `POST /auth/join-tokens`: administrators add hosts (`join`)
//! - `/.well-known/jwks.json`, `/auth/ca.pem`: the cluster's public keys

pub(super) mod accounts;
pub(super) mod join;
pub(super) mod login;
pub(super) mod oauth;
pub(super) mod sessions;

use aklight_auth::{ACCESS_SECONDS, AuthError, Principal};
use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::SharedState;

/// An access token, in the form of RFC 6749, section 5.1.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Token {
    /// A JWT.
    access_token: String,
    /// Always `Bearer`.
    token_type: &'static str,
    /// The lifetime of the token, in seconds.
    expires_in: u64,
    /// If a session was opened: the value of the header `X-AKLight-Session`, which must be sent with the cookie.
    #[serde(skip_serializing_if = "Option::is_none")]
    session_secret: Option<String>,
}

fn token_for(principal: &Principal) -> Result<Json<Token>, AuthError> {
    let access_token = principal.access_token()?;
    let expires_in = ACCESS_SECONDS;
    Ok(Json(Token {
        access_token,
        token_type: "Bearer",
        expires_in,
        session_secret: None,
    }))
}

/// Returns the public keys that verify access tokens.
///
/// The algorithm is EdDSA. `iss` and `aud` of a token are `aklight`.
#[cfg_attr(test, utoipa::path(get, path = "/.well-known/jwks.json",
    responses((status = 200, description = "A JSON Web Key Set", body = Object))))]
pub(crate) async fn jwks(State(state): State<SharedState>) -> Response {
    Json(state.authenticator.secrets().jwks()).into_response()
}

/// Returns the cluster's CA certificates, one for each secret.
#[cfg_attr(test, utoipa::path(get, path = "/auth/ca.pem",
    responses((status = 200, description = "PEM", body = String, content_type = "application/x-pem-file"))))]
pub(crate) async fn ca_certificates(State(state): State<SharedState>) -> Response {
    let pem = state.authenticator.secrets().ca_certificates_pem();
    ([(CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}
