//! `POST /auth/join-tokens`: issues the token with which a new host gets a key for itself alone.

use aklight_auth::{AuthError, JOIN_SECONDS};
use aklight_protocol::api::{FieldError, JoinToken, JoinTokenResponse};
use aklight_store::StoreError;
use axum::Json;
use axum::extract::State;
use axum::http::uri::Authority;
use serde::Deserialize;

use crate::body::JsonBody;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewJoinToken {
    /// The name of the host.
    #[cfg_attr(test, schema(example = "web2"))]
    host: String,
    /// The addresses at which the host reaches the brokers: `host:port`, separated by commas.
    #[cfg_attr(test, schema(example = "192.168.1.10:7000"))]
    brokers: String,
}

/// Returns a token with which a host gets its key, once.
///
/// The key has the name of the host, and is created unless it exists. Using the token makes an earlier secret of that
/// key invalid. Deleting the key revokes the token.
#[cfg_attr(test, utoipa::path(post, path = "/auth/join-tokens", request_body = NewJoinToken,
    responses((status = 200, description = "The token", body = JoinTokenResponse),
        (status = 409, description = "Another account has this name, or authentication is off"))))]
pub(crate) async fn create(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(NewJoinToken { host, brokers }): JsonBody<NewJoinToken>,
) -> Result<Json<JoinTokenResponse>, Problem> {
    // The token is pasted into a shell.
    let is_address = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte))
            && text.parse().is_ok_and(|authority: Authority| {
                authority.port_u16() > Some(0) && !authority.host().is_empty()
            })
    };
    let host = host.trim().to_owned();
    let brokers = brokers.replace(' ', "");
    if !brokers.split(',').all(is_address) {
        return Err(FieldError::new("brokers", "write host:port, as in 192.168.1.10:7000").into());
    }

    let secret = store
        .accounts()
        .join_token(&host)
        .await
        .map_err(|error| match error {
            StoreError::Denied(AuthError::Invalid(_) | AuthError::Conflict(_)) => {
                Problem::from(error).with_field("host")
            }
            error => error.into(),
        })?;
    let ca_pem = state.authenticator.secrets().ca_certificates_pem();
    let token = JoinToken {
        host,
        brokers,
        ca_pem,
        secret,
    }
    .to_string();
    Ok(Json(JoinTokenResponse {
        token,
        expires_in: JOIN_SECONDS,
    }))
}
