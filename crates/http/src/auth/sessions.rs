//! Returns the current account, and lists and ends sessions.

use aklight_auth::{PermissionGrant, Principal, Session};
use aklight_protocol::api::DoneResponse;
#[cfg(test)]
use aklight_protocol::api::Permissions;
use axum::Json;
use axum::extract::{ConnectInfo, Extension, Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::body::done_response;
use crate::credential::set_cookie;
use crate::limits::ConnectionContext;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct CurrentAccount {
    name: String,
    #[cfg_attr(test, schema(value_type = Permissions))]
    permissions: Vec<PermissionGrant>,
    /// True for root, and when authentication is off.
    unlimited: bool,
    /// Whether the broker serves clients without a login.
    allows_anonymous: bool,
    /// Whether the broker was started with `--insecure`.
    insecure: bool,
    /// The id of the current session, if any.
    session: Option<String>,
}

/// Returns the current account.
#[cfg_attr(test, utoipa::path(get, path = "/auth/me",
    responses((status = 200, description = "The current account", body = CurrentAccount))))]
pub(crate) async fn me(
    State(state): State<SharedState>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<CurrentAccount>, Problem> {
    let grants = principal
        .account()?
        .map(|account| account.grants.clone())
        .unwrap_or_default();
    let allows_anonymous = state.authenticator.allows_anonymous();
    Ok(Json(CurrentAccount {
        name: principal.name().to_owned(),
        permissions: grants,
        unlimited: principal.acl()?.is_unlimited(),
        allows_anonymous,
        insecure: state.config.is_insecure,
        session: principal.session().map(str::to_owned),
    }))
}

/// Ends the current session, and removes its cookie.
#[cfg_attr(test, utoipa::path(post, path = "/auth/logout",
    responses((status = 200, description = "Done", body = DoneResponse))))]
pub(crate) async fn log_out(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let text = match store.principal().session() {
        Some(id) => {
            store.accounts().end_session(id).await?;
            "logged out"
        }
        None => "there is no session to end: a key or a token stays valid",
    };
    let cookie = set_cookie(state.store()?, &headers, None, state.is_https(&conn));
    Ok((cookie, done_response(text)).into_response())
}

/// Lists the current account's sessions. With the permission `admin #`, lists all sessions.
#[cfg_attr(test, utoipa::path(get, path = "/auth/sessions",
    responses((status = 200, description = "The sessions, the oldest first", body = Vec<Session>))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Vec<Session>>, Problem> {
    Ok(Json(store.accounts().sessions().await?))
}

/// Ends a session.
#[cfg_attr(test, utoipa::path(delete, path = "/auth/sessions/{id}", params(("id" = String, Path)),
    responses((status = 200, description = "Done", body = DoneResponse))))]
pub(crate) async fn end(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    store.accounts().end_session(&id).await?;
    Ok(done_response("the session is ended"))
}
