//! Creates, shows, changes and deletes users and keys, and makes login links.
//!
//! An account is shown by [`shown`], and never serialized as it is stored, because it holds the hash of a password.

use aklight_auth::{Account, AccountEdit, AccountKind, AccountLimits, Grant, LINK_SECONDS, ROOT};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Extension, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};

use super::done;
use crate::doors::http::body::{read_json, read_secret_json};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::{Shared, Visitor};

/// The role of a user who is registered without rights.
const FIRST_ROLE: &str = "viewer";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewUser {
    username: String,
    password: Option<String>,
    rights: Option<Vec<String>>,
    limits: Option<AccountLimits>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewKey {
    id: String,
    rights: Vec<Grant>,
    limits: Option<AccountLimits>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    password: Option<String>,
    rights: Option<Vec<String>>,
    limits: Option<AccountLimits>,
    #[serde(default)]
    renew: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewLink {
    username: Option<String>,
}

pub(crate) async fn register(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let NewUser { username, password, rights, limits } =
        read_secret_json(&headers, &body, "username, and optionally password, rights and limits")?;
    let rights = Some(grants(&rights.unwrap_or_else(|| vec![FIRST_ROLE.to_owned()]))?);
    let edit = AccountEdit { rights, limits, password, renews: false };
    let user = store.create_account(AccountKind::User, &username, edit).await?;
    Ok((StatusCode::CREATED, Json(shown(&user))))
}

pub(crate) async fn create_key(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let NewKey { id, rights, limits } = read_json(&headers, &body)?;
    let edit = AccountEdit { rights: Some(rights), limits, ..AccountEdit::default() };
    store.create_account(AccountKind::Key, &id, edit).await?;
    let (account, key) = store.reveal_key(&id).await?;
    Ok((StatusCode::CREATED, with_secret(&account, key)))
}

pub(crate) async fn list(
    Visitor(store): Visitor,
    Extension(kind): Extension<AccountKind>,
) -> Result<Json<Value>, Problem> {
    Ok(Json(store.accounts(kind).await?.iter().map(|account| shown(account)).collect()))
}

pub(crate) async fn reveal_key(
    Visitor(store): Visitor,
    Path(id): Path<String>,
) -> Result<Json<Value>, Problem> {
    let (account, key) = store.reveal_key(&id).await?;
    Ok(with_secret(&account, key))
}

pub(crate) async fn edit(
    Visitor(store): Visitor,
    Extension(kind): Extension<AccountKind>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, Problem> {
    let Edit { password, rights, limits, renew } =
        read_secret_json(&headers, &body, "any of password, rights, limits and renew")?;
    let rights = rights.as_deref().map(grants).transpose()?;
    let edit = AccountEdit { rights, limits, password, renews: renew };
    if renew && kind == AccountKind::Key {
        let (account, key) = store.renew_key(&name, edit).await?;
        return Ok(with_secret(&account, key));
    }
    Ok(Json(shown(&store.edit_account(kind, &name, edit).await?)))
}

pub(crate) async fn delete(
    Visitor(store): Visitor,
    Extension(kind): Extension<AccountKind>,
    Path(name): Path<String>,
) -> Result<Json<Value>, Problem> {
    store.delete_account(kind, &name).await?;
    Ok(done(&format!("deleted: the {} {name}", kind.name())))
}

pub(crate) async fn link(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, Problem> {
    let NewLink { username } = read_json(&headers, &body)?;
    let name = username.as_deref().or(store.caller().account_name()).unwrap_or(ROOT);
    let url = shared.config.public_url.clone().unwrap_or_else(|| {
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        // Commands use TLS whenever they have the secret, but a browser does not trust the cluster's own authority.
        let is_for_browsers = shared.config.requires_tls || shared.config.has_own_certificate;
        let scheme = if lease.is_tls && is_for_browsers { "https" } else { "http" };
        format!("{scheme}://{}", host.unwrap_or("localhost"))
    });
    Ok(Json(json!({ "link": store.link_for(name, &url).await?, "expires_in": LINK_SECONDS })))
}

/// Parses rights apart from the rest of a body, so that the error can say which right is wrong.
fn grants(rights: &[String]) -> Result<Vec<Grant>, Problem> {
    Ok(rights.iter().map(|right| right.parse()).collect::<Result<_, _>>()?)
}

fn with_secret(account: &Account, key: String) -> Json<Value> {
    let mut answer = shown(account);
    answer["key"] = key.into();
    Json(answer)
}

fn shown(account: &Account) -> Value {
    let mut shown = json!({
        "name": account.name,
        "kind": account.kind,
        "rights": account.rights,
        "limits": account.limits,
        "has_password": account.has_password(),
    });
    if let Some(creator) = &account.created_by {
        shown["created_by"] = creator.as_str().into();
    }
    if account.kind == AccountKind::User {
        shown["username"] = account.name.as_str().into();
    }
    shown
}
