//! `POST /oauth/token`: exchanges a key for an access token. This is the client credentials grant of OAuth 2.0 (RFC
//! 6749, section 4.4).
//!
//! The key is sent as HTTP Basic, or as `client_id` and `client_secret` in the form. A `scope` is ignored: a token has
//! the permissions of its key. Errors have the form of section 5.2, because OAuth clients parse them.

use aklight_auth::{AuthError, AuthRequest, Credential};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use serde::Serialize;

#[cfg(test)]
use super::Token;
use super::token_for;
use crate::SharedState;
use crate::credential::Authorization;
use crate::limits::ConnectionContext;
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::TokenRequest;

/// An error, as in RFC 6749, section 5.2.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct OAuthError {
    error: &'static str,
    error_description: String,
}

/// Exchanges a key for an access token (RFC 6749, client credentials).
///
/// The key is sent as HTTP Basic, or in the form.
#[cfg_attr(test, utoipa::path(post, path = "/oauth/token",
    request_body(content = TokenRequest, content_type = "application/x-www-form-urlencoded"),
    responses((status = 200, description = "A token", body = Token),
        (status = 400, description = "The form is not valid", body = OAuthError),
        (status = 401, description = "The key is missing or not valid", body = OAuthError),
        (status = 429, description = "The key has reached a limit", body = OAuthError),
        (status = 503, description = "Try again", body = OAuthError))))]
pub(crate) async fn token(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let form = String::from_utf8_lossy(&body);
    let field = |name: &str| {
        let mut pairs = form.split('&').filter_map(|field| field.split_once('='));
        pairs
            .find(|(key, _)| *key == name)
            .map(|(_, value)| form_decode(value))
    };
    let (key, is_basic) = match Authorization::from_headers(&headers) {
        // Unlike plain HTTP Basic, OAuth URL-encodes the id and the secret (RFC 6749, section 2.3.1).
        Ok(Some(Authorization::Basic { id, secret })) => {
            (Some((form_decode(&id), form_decode(&secret))), true)
        }
        _ => (field("client_id").zip(field("client_secret")), false),
    };

    let credential = key
        .as_ref()
        .map_or(Credential::None, |(id, secret)| Credential::Key {
            id,
            secret,
        });
    let auth_request = AuthRequest {
        credential,
        from: conn.peer_ip(),
        action: "POST /oauth/token",
    };
    let principal = match state.authenticate(&auth_request).await {
        Ok(principal) => principal,
        Err(auth_error) => return auth_error_response(auth_error, is_basic),
    };

    let invalid = Problem::bad_request("send the form grant_type=client_credentials");
    match field("grant_type").as_deref() {
        Some("client_credentials") => {}
        Some(_) => return error_response("unsupported_grant_type", &invalid),
        None => return error_response("invalid_request", &invalid),
    }

    match principal
        .try_request(body.len() as u64)
        .and_then(|()| token_for(&principal))
    {
        Ok(token) => token.into_response(),
        Err(auth_error) => auth_error_response(auth_error, is_basic),
    }
}

fn auth_error_response(auth_error: AuthError, is_basic: bool) -> Response {
    if !matches!(auth_error, AuthError::Unauthorized(_)) {
        return error_response("temporarily_unavailable", &auth_error.into());
    }
    let mut response = error_response("invalid_client", &auth_error.into());
    if is_basic {
        // RFC 6749, section 5.2, requires `WWW-Authenticate` to name the scheme that the client has used.
        let scheme = HeaderValue::from_static("Basic realm=\"aklight\"");
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, scheme);
    }
    response
}

fn error_response(code: &'static str, problem: &Problem) -> Response {
    problem.with_body(Json(OAuthError {
        error: code,
        error_description: problem.text.clone(),
    }))
}

fn form_decode(value: &str) -> String {
    percent_decode_str(&value.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}
