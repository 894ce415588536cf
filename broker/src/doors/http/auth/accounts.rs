//! Creates, shows, changes and deletes users and keys, and makes login links.
//!
//! Replies describe an account with [`Shown`]. They never contain the stored account, which holds the password's hash.

use aklight_auth::{Account, AccountEdit, AccountKind, AccountLimits, Grant, LINK_SECONDS, ROOT};
use aklight_store::Access;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::doors::http::body::{Done, read_json, read_secret_json};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::schemas::{Kind, Limits, Rights};
use crate::doors::http::{Shared, Visitor};

/// The role of a user who is registered without rights.
const FIRST_ROLE: &str = "viewer";

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    #[schema(example = "ada")]
    username: String,
    #[schema(min_length = 8, max_length = 256)]
    password: Option<String>,
    #[schema(value_type = Option<Rights>)]
    rights: Option<Vec<String>>,
    #[schema(value_type = Option<Limits>)]
    limits: Option<AccountLimits>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewKey {
    #[schema(example = "shop")]
    id: String,
    #[schema(value_type = Rights)]
    rights: Vec<Grant>,
    #[schema(value_type = Option<Limits>)]
    limits: Option<AccountLimits>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Edit {
    /// Only for a user.
    #[schema(min_length = 8, max_length = 256)]
    password: Option<String>,
    #[schema(value_type = Option<Rights>)]
    rights: Option<Vec<String>>,
    #[schema(value_type = Option<Limits>)]
    limits: Option<AccountLimits>,
    /// Ends a user's sessions, tokens and links, or gives a key a new secret.
    #[serde(default)]
    renew: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewLink {
    /// The user. The default is the caller.
    username: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub(crate) struct LoginLink {
    link: String,
    /// The seconds for which the link is valid.
    expires_in: u64,
}

/// A user or a key.
#[derive(Serialize, ToSchema)]
#[schema(as = Account)]
pub(crate) struct Shown {
    name: String,
    #[schema(value_type = Kind, inline)]
    kind: AccountKind,
    #[schema(value_type = Rights)]
    rights: Vec<Grant>,
    #[schema(value_type = Limits)]
    limits: AccountLimits,
    has_password: bool,
    /// Whether AKLight's own producer or consumer uses this key. It cannot be deleted, lose its role, or get limits.
    built_in: bool,
    /// Set if an administrator with limited rights has created the account.
    #[serde(skip_serializing_if = "Option::is_none")]
    created_by: Option<String>,
    /// Only of a user: the same as `name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    username: Option<String>,
    /// Only of a key whose secret is shown: `id.secret`.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

/// Creates a user.
///
/// Without rights, the user gets the role `viewer`. Without a password, the user logs in with links.
#[utoipa::path(post, path = "/auth/register", request_body = NewUser,
    responses((status = 201, description = "The user", body = Shown),
        (status = 409, description = "The name is taken, or no account can be created now")))]
pub(crate) async fn register(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Shown>), Problem> {
    let NewUser { username, password, rights, limits } =
        read_secret_json(&headers, &body, "username, and optionally password, rights and limits")?;
    let rights = Some(grants(&rights.unwrap_or_else(|| vec![FIRST_ROLE.to_owned()]))?);
    let edit = AccountEdit { rights, limits, password, renews: false };
    let user = store.create_account(AccountKind::User, &username, edit).await?;
    Ok((StatusCode::CREATED, Json(shown(&user))))
}

/// Creates a key.
#[utoipa::path(post, path = "/auth/keys", request_body = NewKey,
    responses((status = 201, description = "The key, with its secret", body = Shown),
        (status = 409, description = "The name is taken, or no account can be created now")))]
pub(crate) async fn create_key(
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Shown>), Problem> {
    let NewKey { id, rights, limits } = read_json(&headers, &body)?;
    let edit = AccountEdit { rights: Some(rights), limits, ..AccountEdit::default() };
    store.create_account(AccountKind::Key, &id, edit).await?;
    let (account, key) = store.reveal_key(&id).await?;
    Ok((StatusCode::CREATED, with_secret(&account, key)))
}

/// Lists the users that the caller manages.
#[utoipa::path(get, path = "/auth/users",
    responses((status = 200, description = "The users, ordered by name", body = Vec<Shown>)))]
pub(crate) async fn list_users(Visitor(store): Visitor) -> Result<Json<Vec<Shown>>, Problem> {
    list(&store, AccountKind::User).await
}

/// Lists the keys that the caller manages, without their secrets.
#[utoipa::path(get, path = "/auth/keys",
    responses((status = 200, description = "The keys, ordered by id", body = Vec<Shown>)))]
pub(crate) async fn list_keys(Visitor(store): Visitor) -> Result<Json<Vec<Shown>>, Problem> {
    list(&store, AccountKind::Key).await
}

async fn list(store: &Access, kind: AccountKind) -> Result<Json<Vec<Shown>>, Problem> {
    Ok(Json(store.accounts(kind).await?.iter().map(|account| shown(account)).collect()))
}

/// Shows a key with its secret. The audit log records this.
#[utoipa::path(get, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    responses((status = 200, description = "The key, with its secret", body = Shown),
        (status = 409, description = "The secret cannot be shown")))]
pub(crate) async fn reveal_key(
    Visitor(store): Visitor,
    Path(id): Path<String>,
) -> Result<Json<Shown>, Problem> {
    let (account, key) = store.reveal_key(&id).await?;
    Ok(with_secret(&account, key))
}

/// Changes a user.
#[utoipa::path(patch, path = "/auth/users/{name}", params(("name" = String, Path, example = "ada")),
    request_body = Edit,
    responses((status = 200, description = "The user", body = Shown),
        (status = 409, description = "The account cannot be changed in this way, or not now")))]
pub(crate) async fn edit_user(
    Visitor(store): Visitor,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Shown>, Problem> {
    edit(&store, AccountKind::User, &name, &headers, &body).await
}

/// Changes a key.
#[utoipa::path(patch, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    request_body = Edit,
    responses((status = 200, description = "The key, with its secret if it was renewed", body = Shown),
        (status = 409, description = "The account cannot be changed in this way, or not now")))]
pub(crate) async fn edit_key(
    Visitor(store): Visitor,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Shown>, Problem> {
    edit(&store, AccountKind::Key, &id, &headers, &body).await
}

async fn edit(
    store: &Access,
    kind: AccountKind,
    name: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Json<Shown>, Problem> {
    let Edit { password, rights, limits, renew } =
        read_secret_json(headers, body, "any of password, rights, limits and renew")?;
    let rights = rights.as_deref().map(grants).transpose()?;
    let edit = AccountEdit { rights, limits, password, renews: renew };
    if renew && kind == AccountKind::Key {
        let (account, key) = store.renew_key(name, edit).await?;
        return Ok(with_secret(&account, key));
    }
    Ok(Json(shown(&store.edit_account(kind, name, edit).await?)))
}

/// Deletes a user.
#[utoipa::path(delete, path = "/auth/users/{name}", params(("name" = String, Path, example = "ada")),
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The account cannot be deleted")))]
pub(crate) async fn delete_user(
    Visitor(store): Visitor,
    Path(name): Path<String>,
) -> Result<Json<Done>, Problem> {
    store.delete_account(AccountKind::User, &name).await?;
    Ok(Done::json(format!("deleted: the user {name}")))
}

/// Deletes a key.
#[utoipa::path(delete, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The account cannot be deleted")))]
pub(crate) async fn delete_key(
    Visitor(store): Visitor,
    Path(id): Path<String>,
) -> Result<Json<Done>, Problem> {
    store.delete_account(AccountKind::Key, &id).await?;
    Ok(Done::json(format!("deleted: the key {id}")))
}

/// Makes a link that logs a browser in, once and within an hour.
#[utoipa::path(post, path = "/auth/links", request_body = NewLink,
    responses((status = 200, description = "The link", body = LoginLink),
        (status = 404, description = "There is no such user"),
        (status = 409, description = "No link can be made")))]
pub(crate) async fn link(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    Visitor(store): Visitor,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<LoginLink>, Problem> {
    let NewLink { username } = read_json(&headers, &body)?;
    let name = username.as_deref().or(store.caller().account_name()).unwrap_or(ROOT);
    let url = shared.config.public_url.clone().unwrap_or_else(|| {
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        // The link uses https only if TLS is required or the user has supplied a certificate. This request may use TLS
        // in other cases too, but a browser does not trust the cluster's own certificate authority.
        let is_for_browsers = shared.config.requires_tls || shared.config.has_own_certificate;
        let scheme = if lease.is_tls && is_for_browsers { "https" } else { "http" };
        format!("{scheme}://{}", host.unwrap_or("localhost"))
    });
    Ok(Json(LoginLink { link: store.link_for(name, &url).await?, expires_in: LINK_SECONDS }))
}

/// Parses the rights in a request. They are parsed separately from the JSON, so that the error can name the wrong one.
fn grants(rights: &[String]) -> Result<Vec<Grant>, Problem> {
    Ok(rights.iter().map(|right| right.parse()).collect::<Result<_, _>>()?)
}

fn with_secret(account: &Account, key: String) -> Json<Shown> {
    Json(Shown { key: Some(key), ..shown(account) })
}

fn shown(account: &Account) -> Shown {
    Shown {
        name: account.name.clone(),
        kind: account.kind,
        rights: account.rights.clone(),
        limits: account.limits,
        has_password: account.has_password(),
        built_in: account.is_built_in(),
        created_by: account.created_by.clone(),
        username: (account.kind == AccountKind::User).then(|| account.name.clone()),
        key: None,
    }
}
