//! Logs users in, with a password or a link. The credential is in the body, so no header or cookie is needed.
//!
//! Every login returns an access token. A browser also gets a session, which consists of a cookie that scripts cannot
//! read, and a secret for the web UI's storage.

use aklight_auth::NewSession;
use aklight_protocol::api::DoneResponse;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::{Token, token_for};
use crate::SharedState;
use crate::body::{done_response, read_secret_json};
use crate::credential::{session_header, set_cookie};
use crate::limits::ConnectionContext;
use crate::problem::Problem;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct LoginRequest {
    username: String,
    password: String,
    /// Whether to open a session and set its cookie.
    #[serde(default)]
    session: bool,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct LinkLoginRequest {
    /// The part of the link after `#login=`.
    token: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct ChangePasswordRequest {
    username: String,
    password: String,
    #[cfg_attr(test, schema(min_length = 8, max_length = 256))]
    new_password: String,
}

/// Logs a user in with a password.
#[cfg_attr(test, utoipa::path(post, path = "/auth/login", request_body = LoginRequest,
    responses((status = 200, description = "A token. With `session`, also the cookie", body = Token))))]
pub(crate) async fn password_login(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let LoginRequest {
        username,
        password,
        session,
    } = read_secret_json(
        &headers,
        &body,
        "username, password, and optionally session",
    )?;
    let store = state.store()?;
    let principal = store.log_in(conn.peer_ip(), &username, &password).await?;
    let response = token_for(&principal)?;
    if !session {
        return Ok(response.into_response());
    }
    let session = store.handle(principal).accounts().open_session().await?;
    with_session(&state, &conn, &headers, &session, response)
}

/// Adds the cookie and the secret of a session to the response to a login.
fn with_session(
    state: &SharedState,
    conn: &ConnectionContext,
    headers: &HeaderMap,
    session: &NewSession,
    Json(token): Json<Token>,
) -> Result<Response, Problem> {
    let cookie = set_cookie(
        state.store()?,
        headers,
        Some(&session.token),
        state.is_https(conn),
    );
    let session_secret = Some(session_header(headers, &session.secret));
    Ok((
        cookie,
        Json(Token {
            session_secret,
            ..token
        }),
    )
        .into_response())
}

/// Redeems a login link.
#[cfg_attr(test, utoipa::path(post, path = "/auth/link", request_body = LinkLoginRequest,
    responses((status = 200, description = "A token, and the cookie of a new session", body = Token))))]
pub(crate) async fn link_login(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let LinkLoginRequest { token } = read_secret_json(&headers, &body, "token")?;
    let store = state.store()?;
    let (principal, session) = store.redeem_login_link(conn.peer_ip(), &token).await?;
    with_session(&state, &conn, &headers, &session, token_for(&principal)?)
}

/// Changes a user's own password, and revokes the user's sessions and tokens.
#[cfg_attr(test, utoipa::path(post, path = "/auth/password", request_body = ChangePasswordRequest,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The account cannot be changed in this way, or not now"))))]
pub(crate) async fn change_password(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<DoneResponse>, Problem> {
    let ChangePasswordRequest {
        username,
        password,
        new_password,
    } = read_secret_json(&headers, &body, "username, password and new_password")?;
    let store = state.store()?;
    let principal = store.log_in(conn.peer_ip(), &username, &password).await?;
    store
        .handle(principal)
        .accounts()
        .set_own_password(new_password)
        .await?;
    Ok(done_response(
        "the password is changed, and all sessions are ended: log in again",
    ))
}
