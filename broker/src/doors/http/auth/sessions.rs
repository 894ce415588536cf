//! Tells a caller who it is, and lists and ends sessions.

use aklight_auth::{Caller, Grant, Session};
use axum::Json;
use axum::extract::{ConnectInfo, Extension, Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;

use crate::doors::http::body::Done;
use crate::doors::http::credential::set_cookie;
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::{Shared, Visitor, schemas};

#[derive(Serialize, ToSchema)]
pub(crate) struct Me {
    name: String,
    #[schema(value_type = schemas::Rights)]
    rights: Vec<Grant>,
    /// True for root, and on an open broker.
    unlimited: bool,
    /// Whether the broker serves clients without a login.
    open: bool,
    /// Whether the broker was started with `--insecure`.
    insecure: bool,
    /// The id of the caller's session, if the caller has one.
    session: Option<String>,
}

/// Says who the caller is.
#[utoipa::path(get, path = "/auth/me",
    responses((status = 200, description = "The caller", body = Me)))]
pub(crate) async fn me(
    State(shared): State<Shared>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Me>, Problem> {
    Ok(Json(Me {
        name: caller.name().to_owned(),
        rights: caller.account()?.map(|account| account.rights.clone()).unwrap_or_default(),
        unlimited: caller.rights()?.is_unlimited(),
        open: shared.gate.is_open(),
        insecure: shared.config.is_insecure,
        session: caller.session().map(str::to_owned),
    }))
}

/// Ends the caller's session, and removes its cookie.
#[utoipa::path(post, path = "/auth/logout",
    responses((status = 200, description = "Done", body = Done)))]
pub(crate) async fn log_out(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    Visitor(store): Visitor,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let text = match store.caller().session() {
        Some(id) => store.end_session(id).await.map(|()| "logged out")?,
        None => "there is no session to end: a key or a token stays valid",
    };
    Ok((set_cookie(shared.store()?, &headers, None, shared.is_https(&lease)), Done::json(text))
        .into_response())
}

/// Lists the caller's sessions. With the right `admin #`, lists everybody's.
#[utoipa::path(get, path = "/auth/sessions",
    responses((status = 200, description = "The sessions, the oldest first", body = Vec<schemas::Session>)))]
pub(crate) async fn list(Visitor(store): Visitor) -> Result<Json<Vec<Session>>, Problem> {
    Ok(Json(store.sessions().await?))
}

/// Ends a session.
#[utoipa::path(delete, path = "/auth/sessions/{id}", params(("id" = String, Path)),
    responses((status = 200, description = "Done", body = Done)))]
pub(crate) async fn end(
    Visitor(store): Visitor,
    Path(id): Path<String>,
) -> Result<Json<Done>, Problem> {
    store.end_session(&id).await?;
    Ok(Done::json("the session is ended"))
}
