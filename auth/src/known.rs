//! The state that the gate and all callers of a broker share: the secrets, the accounts, the limits and the audit log.

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use tokio::sync::watch;

use crate::account::{Account, ROOT};
use crate::audit::Audit;
use crate::denial::Denial;
use crate::directory::Directory;
use crate::password::Hasher;
use crate::secret::Secrets;
use crate::throttle::Meters;
use crate::token::{Purpose, expired};

/// The secrets and the accounts at one moment.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) secrets: Arc<Secrets>,
    /// `None` until the broker has read its metadata. Until then, only `root` can log in.
    pub(crate) directory: Option<Arc<Directory>>,
}

pub(crate) struct Known {
    pub(crate) view: watch::Sender<View>,
    /// Whether the cluster's secret is in a file. If not, the broker uses a random secret that is lost when it exits.
    pub(crate) has_secret: bool,
    pub(crate) clock: SharedClock,
    pub(crate) audit: Audit,
    pub(crate) meters: Meters,
    pub(crate) hasher: Hasher,
}

impl Known {
    /// Returns the time in Unix seconds.
    pub(crate) fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    pub(crate) fn view(&self) -> View {
        self.view.borrow().clone()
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
    pub(crate) token: Option<TokenUse>,
}

/// The token with which a caller has authenticated.
#[derive(Debug)]
pub(crate) struct TokenUse {
    pub(crate) purpose: Purpose,
    pub(crate) id: String,
    /// The end of its validity, in Unix seconds.
    pub(crate) until: u64,
}

impl View {
    pub(crate) fn directory(&self) -> Result<&Arc<Directory>, Denial> {
        self.directory.as_ref().ok_or_else(|| {
            Denial::Unavailable(
                "this broker is starting, and knows no account but root yet: try again".to_owned(),
            )
        })
    }

    /// Checks that an identity is still valid. Returns its account, or `None` for `root`, which has no stored account.
    pub(crate) fn account_of(
        &self,
        identity: &Identity,
        now: u64,
    ) -> Result<Option<&Arc<Account>>, Denial> {
        if identity.secret.as_ref().is_some_and(|id| self.secrets.ids().all(|known| known != id)) {
            return Err(Denial::unauthorized(
                "the cluster's secret was replaced: get a new key or token",
            ));
        }
        if let Some(TokenUse { purpose, id, until }) = &identity.token {
            if *until <= now {
                return Err(expired(*purpose));
            }
            if *purpose == Purpose::Session && self.directory()?.session(id).is_none() {
                return Err(Denial::unauthorized("the session was ended: log in again"));
            }
        }
        if identity.name == ROOT {
            return Ok(None);
        }
        match self.directory()?.account(&identity.name) {
            Some(account) if account.generation == identity.generation => Ok(Some(account)),
            _ => Err(Denial::unauthorized(
                "the account was deleted, or has a new password or secret: log in again",
            )),
        }
    }
}
