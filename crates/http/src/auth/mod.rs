//! The routes for logins, accounts and sessions. They translate between JSON and the store, and decide nothing.
//!
//! - `POST /auth/login`, `/auth/link`, `/auth/password`: users log in (`login`)
//! - `POST /oauth/token`: programs exchange a key for a token (`oauth`)
//! - `/auth/me`, `/auth/logout`, `/auth/sessions`: who is logged in (`sessions`)
//! - `/auth/register`, `/auth/users`, `/auth/keys`, `/auth/links`: administrators manage accounts (`accounts`)
//! - `/.well-known/jwks.json`, `/auth/ca.pem`: the cluster's public keys (`public_keys`)

pub(super) mod accounts;
pub(super) mod login;
pub(super) mod oauth;
pub(super) mod public_keys;
pub(super) mod sessions;

use aklight_auth::{ACCESS_SECONDS, AuthError, Principal};
use axum::Json;
use serde::Serialize;
use utoipa::ToSchema;

/// An access token, in the form of RFC 6749, section 5.1.
#[derive(Serialize, ToSchema)]
struct Token {
    /// A JWT.
    access_token: String,
    /// Always `Bearer`.
    token_type: &'static str,
    /// The seconds for which the token is valid.
    expires_in: u64,
    /// If a session was opened: the value of the header `X-AKLight-Session`, which must be sent with the cookie.
    #[serde(skip_serializing_if = "Option::is_none")]
    session_secret: Option<String>,
}

/// Returns a new access token for a principal.
fn token_for(principal: &Principal) -> Result<Json<Token>, AuthError> {
    let access_token = principal.access_token()?;
    Ok(Json(Token {
        access_token,
        token_type: "Bearer",
        expires_in: ACCESS_SECONDS,
        session_secret: None,
    }))
}
