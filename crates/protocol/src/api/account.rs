//! Accounts and their sessions. Brokers also store these types in the cluster's metadata.

use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// How an account logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum AccountKind {
    /// A user, with a password or a link.
    User,
    /// A program, with an id and a secret.
    Key,
}

impl AccountKind {
    /// Returns `user` or `key`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Key => "key",
        }
    }
}

/// The limits of an account at each broker. Without a limit, only the broker's own limits apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AccountLimits {
    /// The maximum number of requests per second. Each HTTP request and each line of the line protocol counts as one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub requests_per_second: Option<NonZeroU32>,
    /// The maximum number of bytes that the account may send per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub bytes_per_second: Option<NonZeroU32>,
    /// The maximum number of open connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub connections: Option<NonZeroU32>,
}

/// The login session of a user in a browser.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Session {
    /// The id. It is not a secret: the browser's cookie is a signed token that names it.
    pub id: String,
    /// The name of the account.
    pub name: String,
    /// The address from which the account logged in.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: IpAddr,
    /// The time of the login, in Unix seconds.
    pub since: u64,
    /// The time at which the session ends, in Unix seconds.
    pub until: u64,
}

/// Roles (`admin`, `viewer`, `producer`, `consumer`) and permissions, such as `write metrics/shop/#` or `host web1`.
#[cfg(feature = "openapi")]
#[derive(utoipa::ToSchema)]
#[schema(examples("viewer"))]
pub struct Permissions(pub Vec<String>);

/// A user or a key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Account))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct AccountResponse {
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(inline))]
    pub kind: AccountKind,
    #[cfg_attr(feature = "openapi", schema(value_type = Permissions))]
    pub permissions: Vec<String>,
    pub limits: AccountLimits,
    pub has_password: bool,
    /// Whether AKLight's own producer or consumer uses this key. It cannot be deleted, lose its role, or get limits.
    pub built_in: bool,
    /// Set if an administrator with limited permissions has created the account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// Only for a user: the same as `name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// Only for a key whose secret is shown: `id.secret`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct LoginLink {
    pub link: String,
    /// The lifetime of the link, in seconds.
    pub expires_in: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct JoinTokenResponse {
    /// The value for the agent's `--join`. It is a secret until it is used.
    pub token: String,
    /// How long it is valid, in seconds.
    pub expires_in: u64,
    /// The shell command that installs the agent as a systemd service, with this token. It is absent if the server has
    /// no agents to hand out.
    pub service_command: Option<String>,
    /// The same command, for the agent as a Docker container.
    pub docker_command: Option<String>,
    /// Why these commands will probably not work on another host, and what to change.
    pub warning: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct AgentUpgradeResponse {
    /// The shell command that replaces an installed agent with that of the server. It holds no secret, and is the same
    /// for all hosts.
    pub command: String,
    /// Why the command will probably not work on another host, and what to change.
    pub warning: Option<String>,
}
