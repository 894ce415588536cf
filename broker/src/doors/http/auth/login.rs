//! Logs people in, with a password or a link. The credential is in the body, so these routes need no other.
//!
//! Every login returns an access token. A browser also gets a session, whose token is in a cookie that scripts cannot
//! read.

use axum::body::Bytes;
use axum::extract::{ConnectInfo, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::{done, token_for};
use crate::doors::http::Shared;
use crate::doors::http::body::read_secret_json;
use crate::doors::http::credential::set_cookie;
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Login {
    username: String,
    password: String,
    #[serde(default)]
    session: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Link {
    token: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewPassword {
    username: String,
    password: String,
    new_password: String,
}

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
    let token = store.access(caller).open_session().await?;
    Ok((set_cookie(store, Some(&token), shared.is_https(&lease)), answer).into_response())
}

pub(crate) async fn with_link(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let Link { token } = read_secret_json(&headers, &body, "token")?;
    let store = shared.store()?;
    let (caller, token) = store.follow_link(lease.from(), &token).await?;
    let cookie = set_cookie(store, Some(&token), shared.is_https(&lease));
    Ok((cookie, token_for(&caller)?).into_response())
}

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
    Ok(done("the password is changed, and all sessions are ended: log in again").into_response())
}
