//! The requests about users, keys, sessions and join tokens.

use aklight_protocol::api::{
    AccountKind, AccountLimits, AccountResponse, AgentUpgradeResponse, DoneResponse,
    JoinTokenResponse, LoginLink, Session,
};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::{AdminClient, path_segment};
use crate::error::ClientError;

/// The settings of a new account, or a change of an existing one. What is `None` keeps its value, or has its default.
#[derive(Clone, Default, Serialize)]
pub struct AccountChange {
    /// The password of a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Roles and permissions, such as `viewer` or `write metrics/shop/#`. They replace all earlier ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
    /// The limits. They replace all earlier ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<AccountLimits>,
}

const fn accounts_path(kind: AccountKind) -> &'static str {
    match kind {
        AccountKind::User => "/auth/users",
        AccountKind::Key => "/auth/keys",
    }
}

fn account_path(kind: AccountKind, name: &str) -> String {
    format!("{}/{}", accounts_path(kind), path_segment(name))
}

impl AdminClient {
    /// Returns the users or the keys that the client may change, without secrets.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn accounts(&self, kind: AccountKind) -> Result<Vec<AccountResponse>, ClientError> {
        self.get(accounts_path(kind)).await
    }

    /// Returns a key with its secret.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn key(&self, id: &str) -> Result<AccountResponse, ClientError> {
        self.get(&account_path(AccountKind::Key, id)).await
    }

    /// Creates a user.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_user(
        &self,
        name: &str,
        settings: &AccountChange,
    ) -> Result<AccountResponse, ClientError> {
        let mut body = json!(settings);
        body["username"] = name.into();
        self.post("/auth/register", &body).await
    }

    /// Creates a key, and returns it with its secret.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_key(
        &self,
        id: &str,
        settings: &AccountChange,
    ) -> Result<AccountResponse, ClientError> {
        let mut body = json!(settings);
        body["id"] = id.into();
        self.post(accounts_path(AccountKind::Key), &body).await
    }

    /// Changes a user or a key.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn alter_account(
        &self,
        kind: AccountKind,
        name: &str,
        change: &AccountChange,
    ) -> Result<AccountResponse, ClientError> {
        self.mutate(
            Method::PATCH,
            &account_path(kind, name),
            Some(&json!(change)),
        )
        .await
    }

    /// Revokes the sessions, tokens and links of a user, or gives a key a new secret.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn renew_account(
        &self,
        kind: AccountKind,
        name: &str,
    ) -> Result<AccountResponse, ClientError> {
        let body = json!({ "renew": true });
        self.mutate(Method::PATCH, &account_path(kind, name), Some(&body))
            .await
    }

    /// Deletes a user or a key.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn delete_account(
        &self,
        kind: AccountKind,
        name: &str,
    ) -> Result<DoneResponse, ClientError> {
        self.mutate(Method::DELETE, &account_path(kind, name), None)
            .await
    }

    /// Returns the sessions that the client may see.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn sessions(&self) -> Result<Vec<Session>, ClientError> {
        self.get("/auth/sessions").await
    }

    /// Ends a session.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn end_session(&self, id: &str) -> Result<DoneResponse, ClientError> {
        let path = format!("/auth/sessions/{}", path_segment(id));
        self.mutate(Method::DELETE, &path, None).await
    }

    /// Creates a link that logs a user in once.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_login_link(&self, user: &str) -> Result<LoginLink, ClientError> {
        self.post("/auth/links", &json!({ "username": user })).await
    }

    /// Creates the token with which a new host gets its key, and the commands that install its agent. `url` is the
    /// address at which the host reaches the web UI, and `brokers` holds those of the brokers, separated by commas. The
    /// server has a default for each.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_join_token(
        &self,
        host: &str,
        url: Option<&str>,
        brokers: Option<&str>,
    ) -> Result<JoinTokenResponse, ClientError> {
        let body = json!({ "host": host, "url": url, "brokers": brokers });
        self.post("/auth/join-tokens", &body).await
    }

    /// Returns the command that upgrades an installed agent. `url` is as for [`Self::create_join_token`].
    ///
    /// # Errors
    /// When no broker responds, or the broker has no agents to hand out.
    pub async fn agent_upgrade_command(
        &self,
        url: Option<&str>,
    ) -> Result<AgentUpgradeResponse, ClientError> {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(url.map(|url| ("url", url)))
            .finish();
        self.get(&format!("/api/agent-upgrade?{query}")).await
    }
}
