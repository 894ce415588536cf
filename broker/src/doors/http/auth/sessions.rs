//! Tells a caller who it is, and lists and ends sessions.

use aklight_auth::{Caller, Session};
use axum::Json;
use axum::extract::{ConnectInfo, Extension, Path, State};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::done;
use crate::doors::http::credential::set_cookie;
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::{Shared, Visitor};

pub(crate) async fn me(
    State(shared): State<Shared>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, Problem> {
    Ok(Json(json!({
        "name": caller.name(),
        "rights": caller.account()?.map(|account| account.rights.clone()).unwrap_or_default(),
        "unlimited": caller.rights()?.is_unlimited(),
        "open": shared.gate.is_open(),
        "insecure": shared.config.is_insecure,
        "session": caller.session(),
    })))
}

pub(crate) async fn log_out(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    Visitor(store): Visitor,
) -> Result<Response, Problem> {
    let text = match store.caller().session() {
        Some(id) => store.end_session(id).await.map(|()| "logged out")?,
        None => "there is no session to end: a key or a token stays valid",
    };
    Ok((set_cookie(shared.store()?, None, shared.is_https(&lease)), done(text)).into_response())
}

pub(crate) async fn list(Visitor(store): Visitor) -> Result<Json<Vec<Session>>, Problem> {
    Ok(Json(store.sessions().await?))
}

pub(crate) async fn end(
    Visitor(store): Visitor,
    Path(id): Path<String>,
) -> Result<Json<Value>, Problem> {
    store.end_session(&id).await?;
    Ok(done("the session is ended"))
}
