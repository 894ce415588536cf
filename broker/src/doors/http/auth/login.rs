//! Logs people in, with a password or a link. The credential is in the body, so no header or cookie is needed.
//!
//! Every login returns an access token. A browser also gets a session, which consists of a cookie that scripts cannot
//! read, and a secret for the page's storage.

use aklight_auth::NewSession;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use utoipa::ToSchema;

use super::{Token, token_for};
use crate::doors::http::Shared;
use crate::doors::http::body::{Done, read_secret_json};
use crate::doors::http::credential::{session_header, set_cookie};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Login {
    username: String,
    password: String,
    /// Whether to open a session and set its cookie.
    #[serde(default)]
    session: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Link {
    /// What follows `#login=` in the link.
    token: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewPassword {
    username: String,
    password: String,
    #[schema(min_length = 8, max_length = 256)]
    new_password: String,
}

/// Logs a user in with a password.
#[utoipa::path(post, path = "/auth/login", request_body = Login,
    responses((status = 200, description = "A token. With `session`, also the cookie", body = Token)))]
pub(crate) async fn with_password(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Login { username, password, session } =
        read_secret_json(&headers, &body, "username, password, and optionally session")?;
    let store = shared.store()?;
    let caller = store.log_in(lease.from(), &username, &password).await?;
    let answer = token_for(&caller)?;
    if !session {
        return Ok(answer.into_response());
    }
    let session = store.access(caller).open_session().await?;
    with_session(&shared, &lease, &headers, &session, answer)
}

/// Adds the cookie and the secret of a session to the response to a login.
fn with_session(
    shared: &Shared,
    lease: &Lease,
    request: &HeaderMap,
    session: &NewSession,
    Json(token): Json<Token>,
) -> Result<Response, Problem> {
    let cookie = set_cookie(shared.store()?, request, Some(&session.token), shared.is_https(lease));
    let session_secret = Some(session_header(request, &session.secret));
    Ok((cookie, Json(Token { session_secret, ..token })).into_response())
}

/// Uses up a login link.
#[utoipa::path(post, path = "/auth/link", request_body = Link,
    responses((status = 200, description = "A token, and the cookie of a new session", body = Token)))]
pub(crate) async fn with_link(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Link { token } = read_secret_json(&headers, &body, "token")?;
    let store = shared.store()?;
    let (caller, session) = store.follow_link(lease.from(), &token).await?;
    with_session(&shared, &lease, &headers, &session, token_for(&caller)?)
}

/// Changes a user's own password, and ends the user's sessions and tokens.
#[utoipa::path(post, path = "/auth/password", request_body = NewPassword,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The account cannot be changed in this way, or not now")))]
pub(crate) async fn change_password(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let NewPassword { username, password, new_password } =
        read_secret_json(&headers, &body, "username, password and new_password")?;
    let store = shared.store()?;
    let caller = store.log_in(lease.from(), &username, &password).await?;
    store.access(caller).set_own_password(new_password).await?;
    Ok(Done::json("the password is changed, and all sessions are ended: log in again")
        .into_response())
}
