//! Authentication and authorization. This crate is independent of network protocols and of storage.
//!
//! ```text
//! cluster.secret ─▶ secret ─┬─▶ ca          certificates for TLS
//!                           ├─▶ token       JWTs: access tokens, web UI sessions, login links
//!                           └─▶ the secrets of keys
//! the metadata ───▶ directory (accounts, their permissions, sessions)
//!
//! credential ─▶ authenticator ─▶ Principal ─▶ current ACL ─▶ the store
//!                     └──────────────┴──────▶ audit
//! ```
//!
//! Only the [`Authenticator`] creates a [`Principal`], and the store requires a `Principal` forevery client request. A
//! `Principal` does not cache its ACL. It looks it up on every use, so a revocation also reaches open connections.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

mod account;
mod acl;
mod admin;
mod audit;
mod authenticator;
mod built_in_keys;
mod ca;
mod directory;
mod encryption;
mod error;
mod host_scope;
mod ids;
mod join_code;
mod password;
mod principal;
mod quota;
mod rate_limit;
mod restored_access;
mod secret;
mod sigv4;
mod state;
mod token;
mod topic_writers;
mod write_scope;

pub use account::{Account, AccountKind, AccountLimits, CONSUMER_KEY, PRODUCER_KEY, ROOT};
pub use acl::{Acl, Permission, PermissionGrant};
pub use admin::{AccountEdit, NewSession};
pub use audit::{AUDIT_TOPIC, AuditEntry};
pub use authenticator::{
    AuthConfig, AuthRequest, Authenticator, Credential, LOGINS_PER_MINUTE, RedeemedJoinToken,
    RedeemedLoginLink, is_same_secret,
};
pub use built_in_keys::BUILT_IN_KEYS;
pub use ca::IssuedCertificate;
pub use directory::{AccountDirectory, DirectoryChange, Session};
pub use encryption::SETTINGS_SECRET_FILE;
pub use error::AuthError;
pub use join_code::JOIN_SECONDS;
pub use principal::Principal;
pub use quota::SharedResource;
pub use rate_limit::{ConnectionGuard, network};
pub use restored_access::RestoredAccess;
pub use secret::{ClusterSecrets, SECRET_FILE, SHORT_SECRET_CHARS, SecretError, random_id};
pub use sigv4::{RequestSignature, SIGV4_SCHEME, SignedRequest};
pub use token::{ACCESS_SECONDS, LINK_SECONDS, SESSION_SECONDS};
pub use topic_writers::TopicWriters;
