//! The routes for logins, accounts and sessions. They translate between JSON and the store, and decide nothing.
//!
//! - `POST /auth/login`, `/auth/link`, `/auth/password`: people log in (`login`)
//! - `POST /oauth/token`: programs exchange a key for a token (`oauth`)
//! - `/auth/me`, `/auth/logout`, `/auth/sessions`: who is logged in (`sessions`)
//! - `/auth/register`, `/auth/users`, `/auth/keys`, `/auth/links`: administrators manage accounts (`accounts`)
//! - `/.well-known/jwks.json`, `/auth/ca.pem`: the cluster's public keys (`public_keys`)

pub(super) mod accounts;
pub(super) mod login;
pub(super) mod oauth;
pub(super) mod public_keys;
pub(super) mod sessions;

use aklight_auth::{ACCESS_SECONDS, Caller, Denial};
use axum::Json;
use serde_json::{Value, json};

/// Returns a new access token for a caller, in the form of RFC 6749, section 5.1.
fn token_for(caller: &Caller) -> Result<Json<Value>, Denial> {
    let token = caller.access_token()?;
    Ok(Json(json!({ "access_token": token, "token_type": "Bearer", "expires_in": ACCESS_SECONDS })))
}

fn done(text: &str) -> Json<Value> {
    Json(json!({ "done": text }))
}
