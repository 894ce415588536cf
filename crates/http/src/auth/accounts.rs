//! Creates, shows, changes and deletes users and keys, and issues login links.
//!
//! Responses describe an account with [`AccountResponse`]. They never contain the stored account, which holds the
//! password's hash.

use aklight_auth::{
    Account, AccountEdit, AccountKind, AccountLimits, LINK_SECONDS, PermissionGrant, ROOT,
};
#[cfg(test)]
use aklight_protocol::api::Permissions;
use aklight_protocol::api::{AccountResponse, DoneResponse, LoginLink};
use aklight_store::StoreHandle;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use serde::Deserialize;

use crate::body::{JsonBody, done_response, header_text, read_secret_json};
use crate::limits::ConnectionContext;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// The role of a user who is registered without permissions.
const DEFAULT_ROLE: &str = "viewer";

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = NewUser))]
struct CreateUserRequest {
    #[cfg_attr(test, schema(example = "ada"))]
    username: String,
    #[cfg_attr(test, schema(min_length = 8, max_length = 256))]
    password: Option<String>,
    #[cfg_attr(test, schema(value_type = Option<Permissions>))]
    permissions: Option<Vec<String>>,
    limits: Option<AccountLimits>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = NewKey))]
pub(crate) struct CreateKeyRequest {
    #[cfg_attr(test, schema(example = "shop"))]
    id: String,
    #[cfg_attr(test, schema(value_type = Permissions))]
    permissions: Vec<PermissionGrant>,
    limits: Option<AccountLimits>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct AccountUpdate {
    /// Only for a user.
    #[cfg_attr(test, schema(min_length = 8, max_length = 256))]
    password: Option<String>,
    #[cfg_attr(test, schema(value_type = Option<Permissions>))]
    permissions: Option<Vec<String>>,
    limits: Option<AccountLimits>,
    /// Revokes a user's sessions, tokens and links, or rotates a key's secret.
    #[serde(default)]
    renew: bool,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = NewLink))]
pub(crate) struct CreateLoginLinkRequest {
    /// The user. The default is the current user.
    username: Option<String>,
}

/// Creates a user.
///
/// Without permissions, the user gets the role `viewer`. Without a password, the user logs in with links.
#[cfg_attr(test, utoipa::path(post, path = "/auth/register", request_body = CreateUserRequest,
    responses((status = 201, description = "The user", body = AccountResponse),
        (status = 409, description = "The name is taken, or no account can be created now"))))]
pub(crate) async fn register(
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<AccountResponse>), Problem> {
    let fields = "username, and optionally password, permissions and limits";
    let CreateUserRequest {
        username,
        password,
        permissions,
        limits,
    } = read_secret_json(&headers, &body, fields)?;
    let permissions = permissions.unwrap_or_else(|| vec![DEFAULT_ROLE.to_owned()]);
    let edit = AccountEdit {
        grants: Some(parse_grants(&permissions)?),
        limits,
        password,
        rotate_credentials: false,
    };
    let user = store
        .accounts()
        .create(AccountKind::User, &username, edit)
        .await?;
    Ok((StatusCode::CREATED, Json(account_response(&user))))
}

/// Creates a key.
#[cfg_attr(test, utoipa::path(post, path = "/auth/keys", request_body = CreateKeyRequest,
    responses((status = 201, description = "The key, with its secret", body = AccountResponse),
        (status = 409, description = "The name is taken, or no account can be created now"))))]
pub(crate) async fn create_key(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(CreateKeyRequest {
        id,
        permissions,
        limits,
    }): JsonBody<CreateKeyRequest>,
) -> Result<(StatusCode, Json<AccountResponse>), Problem> {
    let edit = AccountEdit {
        grants: Some(permissions),
        limits,
        ..AccountEdit::default()
    };
    store.accounts().create(AccountKind::Key, &id, edit).await?;
    let (account, key) = store.accounts().reveal_key(&id).await?;
    Ok((StatusCode::CREATED, with_secret(&account, key)))
}

/// Lists the users that the current account manages.
#[cfg_attr(test, utoipa::path(get, path = "/auth/users",
    responses((status = 200, description = "The users, ordered by name", body = Vec<AccountResponse>))))]
pub(crate) async fn list_users(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Vec<AccountResponse>>, Problem> {
    list(&store, AccountKind::User).await
}

/// Lists the keys that the current account manages, without their secrets.
#[cfg_attr(test, utoipa::path(get, path = "/auth/keys",
    responses((status = 200, description = "The keys, ordered by id", body = Vec<AccountResponse>))))]
pub(crate) async fn list_keys(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Vec<AccountResponse>>, Problem> {
    list(&store, AccountKind::Key).await
}

async fn list(
    store: &StoreHandle,
    kind: AccountKind,
) -> Result<Json<Vec<AccountResponse>>, Problem> {
    let accounts = store.accounts().list(kind).await?;
    let responses = accounts
        .iter()
        .map(|account| account_response(account))
        .collect();
    Ok(Json(responses))
}

/// Shows a key with its secret. The audit log records this.
#[cfg_attr(test, utoipa::path(get, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    responses((status = 200, description = "The key, with its secret", body = AccountResponse),
        (status = 409, description = "The secret cannot be shown"))))]
pub(crate) async fn reveal_key(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
) -> Result<Json<AccountResponse>, Problem> {
    let (account, key) = store.accounts().reveal_key(&id).await?;
    Ok(with_secret(&account, key))
}

/// Changes a user.
#[cfg_attr(test, utoipa::path(patch, path = "/auth/users/{name}", params(("name" = String, Path, example = "ada")),
    request_body = AccountUpdate,
    responses((status = 200, description = "The user", body = AccountResponse),
        (status = 409, description = "The account cannot be changed in this way, or not now"))))]
pub(crate) async fn edit_user(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<AccountResponse>, Problem> {
    edit(&store, AccountKind::User, &name, &headers, &body).await
}

/// Changes a key.
#[cfg_attr(test, utoipa::path(patch, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    request_body = AccountUpdate,
    responses((status = 200, description = "The key, with its secret if it was rotated", body = AccountResponse),
        (status = 409, description = "The account cannot be changed in this way, or not now"))))]
pub(crate) async fn edit_key(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<AccountResponse>, Problem> {
    edit(&store, AccountKind::Key, &id, &headers, &body).await
}

async fn edit(
    store: &StoreHandle,
    kind: AccountKind,
    name: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Json<AccountResponse>, Problem> {
    let AccountUpdate {
        password,
        permissions,
        limits,
        renew,
    } = read_secret_json(
        headers,
        body,
        "any of password, permissions, limits and renew",
    )?;
    let permissions = permissions.as_deref().map(parse_grants).transpose()?;
    let edit = AccountEdit {
        grants: permissions,
        limits,
        password,
        rotate_credentials: renew,
    };

    if renew && kind == AccountKind::Key {
        let (account, key) = store.accounts().rotate_key(name, edit).await?;
        return Ok(with_secret(&account, key));
    }
    let account = store.accounts().edit(kind, name, edit).await?;
    Ok(Json(account_response(&account)))
}

/// Deletes a user.
#[cfg_attr(test, utoipa::path(delete, path = "/auth/users/{name}", params(("name" = String, Path, example = "ada")),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The account cannot be deleted"))))]
pub(crate) async fn delete_user(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(name): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    store.accounts().delete(AccountKind::User, &name).await?;
    Ok(done_response(format!("deleted: the user {name}")))
}

/// Deletes a key.
#[cfg_attr(test, utoipa::path(delete, path = "/auth/keys/{id}", params(("id" = String, Path, example = "shop")),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The account cannot be deleted"))))]
pub(crate) async fn delete_key(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    store.accounts().delete(AccountKind::Key, &id).await?;
    Ok(done_response(format!("deleted: the key {id}")))
}

/// Creates a single-use login link that expires after an hour.
#[cfg_attr(test, utoipa::path(post, path = "/auth/links", request_body = CreateLoginLinkRequest,
    responses((status = 200, description = "The link", body = LoginLink),
        (status = 404, description = "There is no such user"),
        (status = 409, description = "The link cannot be created"))))]
pub(crate) async fn link(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    JsonBody(CreateLoginLinkRequest { username }): JsonBody<CreateLoginLinkRequest>,
) -> Result<Json<LoginLink>, Problem> {
    let name = username
        .as_deref()
        .or(store.principal().account_name())
        .unwrap_or(ROOT);
    let url = state.config.public_url.clone().unwrap_or_else(|| {
        let host = header_text(&headers, header::HOST);
        // The link uses https only if TLS is required or the user has supplied a certificate. This request may use TLS
        // in other cases too, but a browser does not trust the cluster's own certificate authority.
        let is_for_browsers = state.config.requires_tls || state.config.has_own_certificate;
        let scheme = if conn.is_tls && is_for_browsers {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}", host.unwrap_or("localhost"))
    });
    Ok(Json(LoginLink {
        link: store.accounts().login_link(name, &url).await?,
        expires_in: LINK_SECONDS,
    }))
}

/// Parses the permissions in a request. They are parsed separately from the JSON, so that the error can name the
/// invalid one.
fn parse_grants(permissions: &[String]) -> Result<Vec<PermissionGrant>, Problem> {
    let grants = permissions
        .iter()
        .map(|permission| permission.parse())
        .collect::<Result<_, _>>();
    grants.map_err(|error| Problem::from(error).with_field("permissions"))
}

fn with_secret(account: &Account, key: String) -> Json<AccountResponse> {
    Json(AccountResponse {
        key: Some(key),
        ..account_response(account)
    })
}

fn account_response(account: &Account) -> AccountResponse {
    AccountResponse {
        name: account.name.clone(),
        kind: account.kind,
        permissions: account.grants.iter().cloned().map(String::from).collect(),
        limits: account.limits,
        has_password: account.has_password(),
        built_in: account.is_built_in(),
        created_by: account.created_by.clone(),
        username: (account.kind == AccountKind::User).then(|| account.name.clone()),
        key: None,
    }
}
