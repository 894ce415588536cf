//! The state shared by a broker's authenticator and principals: the secrets, the accounts, the limits and the audit
//! log.

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_protocol::wire::BROKER_STARTING;
use tokio::sync::watch;

use crate::account::{Account, ROOT};
use crate::acl::Acl;
use crate::audit::AuditLog;
use crate::directory::AccountDirectory;
use crate::error::AuthError;
use crate::password::PasswordHasher;
use crate::rate_limit::AccountLimiters;
use crate::secret::ClusterSecrets;
use crate::token::{TokenPurpose, expired};

/// The secrets and the accounts at one point in time.
#[derive(Clone)]
pub(crate) struct AuthSnapshot {
    pub(crate) secrets: Arc<ClusterSecrets>,
    /// `None` until the broker has read its metadata. Until then, only `root` can log in.
    pub(crate) directory: Option<Arc<AccountDirectory>>,
}

pub(crate) struct AuthState {
    pub(crate) snapshot: watch::Sender<AuthSnapshot>,
    /// Whether the cluster's secret is in a file. If not, the broker uses a random secret that is lost when it exits.
    pub(crate) has_secret: bool,
    pub(crate) clock: SharedClock,
    pub(crate) audit: AuditLog,
    pub(crate) limiters: AccountLimiters,
    pub(crate) quota_refusals: crate::quota::QuotaRefusals,
    pub(crate) hasher: PasswordHasher,
}

impl AuthState {
    /// Returns the time in Unix seconds.
    pub(crate) fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    pub(crate) fn snapshot(&self) -> AuthSnapshot {
        self.snapshot.borrow().clone()
    }
}

/// The identity that a client has proven with its credential.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) generation: u64,
    /// The id of the cluster's secret from which the credential was derived. A password has none.
    pub(crate) secret: Option<String>,
    /// Set if the credential is an access token or a session.
    pub(crate) token: Option<TokenInfo>,
}

/// The token with which a principal has authenticated.
#[derive(Debug)]
pub(crate) struct TokenInfo {
    pub(crate) purpose: TokenPurpose,
    pub(crate) id: String,
    /// The expiry, in Unix seconds.
    pub(crate) until: u64,
}

impl AuthSnapshot {
    pub(crate) fn directory(&self) -> Result<&Arc<AccountDirectory>, AuthError> {
        self.directory.as_ref().ok_or_else(|| {
            AuthError::Unavailable(format!(
                "{BROKER_STARTING} and has not loaded its accounts yet: try again"
            ))
        })
    }

    /// Returns the ACL of an account, or `None` if there is no such account.
    pub(crate) fn acl_of(&self, name: &str) -> Result<Option<Acl>, AuthError> {
        if name == ROOT {
            return Ok(Some(Acl::UNLIMITED));
        }
        Ok(self
            .directory()?
            .account(name)
            .map(|account| account.acl().clone()))
    }

    /// Checks that an identity is still valid. Returns its account, or `None` for `root`, which has no stored account.
    pub(crate) fn account_of(
        &self,
        identity: &Identity,
        now: u64,
    ) -> Result<Option<&Arc<Account>>, AuthError> {
        let is_removed = |id: &String| self.secrets.ids().all(|current| current != id);
        if identity.secret.as_ref().is_some_and(is_removed) {
            return Err(AuthError::unauthorized(
                "the cluster's secret was replaced: get a new key or token",
            ));
        }

        if let Some(TokenInfo { purpose, id, until }) = &identity.token {
            if *until <= now {
                return Err(expired(*purpose));
            }
            if *purpose == TokenPurpose::Session && self.directory()?.session(id).is_none() {
                return Err(AuthError::unauthorized(
                    "the session was ended: log in again",
                ));
            }
        }

        if identity.name == ROOT {
            return Ok(None);
        }
        match self.directory()?.account(&identity.name) {
            Some(account) if account.generation == identity.generation => Ok(Some(account)),
            _ => Err(AuthError::unauthorized(
                "the account was deleted, or has a new password or secret: log in again",
            )),
        }
    }
}
