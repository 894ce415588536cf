//! An authenticated client.
//!
//! A principal stores the client's identity, but not its ACL. [`Principal::acl`] looks the ACL up each time, which
//! costs about one map lookup. Code that serves a long-lived connection calls it once per batch.

mod quota_check;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::Pattern;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::account::{ANONYMOUS, Account, AccountLimits};
use crate::acl::{Acl, Permission};
use crate::error::AuthError;
use crate::rate_limit::{AccountLimiter, ConnectionGuard};
use crate::state::{AuthState, Identity};

/// How often [`Principal::revoked`] checks whether a token has expired. It polls because the system clock may be set.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a client should wait if it has too many connections. It is short, because one may close at any time.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The client that makes a request. Only the [`Authenticator`](crate::Authenticator) creates one.
#[derive(Clone)]
pub struct Principal {
    pub(crate) state: Arc<AuthState>,
    pub(crate) address: IpAddr,
    /// The identity that the client has proven. `None` for an anonymous client when authentication is off.
    pub(crate) identity: Option<Arc<Identity>>,
    pub(crate) restriction: Option<Arc<AccountRestriction>>,
}

/// The account for which a principal works, as a jobs server does for the owner of a job.
pub(crate) struct AccountRestriction {
    account: String,
    cached: Mutex<CachedIntersection>,
}

/// The intersection of two ACLs, which is computed again only when one of them changes.
#[derive(Default)]
struct CachedIntersection {
    own: Acl,
    other: Acl,
    intersection: Acl,
}

impl Principal {
    /// Returns the name of the account, or `None` for an anonymous client (authentication off).
    #[must_use]
    pub fn account_name(&self) -> Option<&str> {
        self.identity
            .as_ref()
            .map(|identity| identity.name.as_str())
    }

    /// Returns the name of the account, or `anybody`.
    #[must_use]
    pub fn name(&self) -> &str {
        self.account_name().unwrap_or(ANONYMOUS)
    }

    /// Returns the principal's account. `root` and anonymous clients have none.
    ///
    /// # Errors
    /// When the principal's credential has expired or was revoked.
    pub fn account(&self) -> Result<Option<Arc<Account>>, AuthError> {
        self.with_account(Arc::clone)
    }

    /// Returns the principal's current ACL.
    ///
    /// # Errors
    /// When the principal's credential has expired or was revoked.
    #[inline]
    pub fn acl(&self) -> Result<Acl, AuthError> {
        if self.identity.is_none() {
            return Ok(Acl::UNLIMITED);
        }
        let own = self
            .with_account(|account| account.acl().clone())?
            .unwrap_or(Acl::UNLIMITED);
        match &self.restriction {
            Some(restriction) => self.restrict(own, restriction),
            None => Ok(own),
        }
    }

    /// Returns a principal that has only those permissions on topics that `account` has too. Anybody may do that.
    ///
    /// # Errors
    /// When the account does not exist.
    pub fn restricted_to(self, account: Option<&str>) -> Result<Self, AuthError> {
        let restriction = account.map(|account| {
            Arc::new(AccountRestriction {
                account: account.to_owned(),
                cached: Mutex::default(),
            })
        });
        let principal = Self {
            restriction,
            ..self
        };
        principal.acl()?;
        Ok(principal)
    }

    fn restrict(&self, own: Acl, restriction: &AccountRestriction) -> Result<Acl, AuthError> {
        let AccountRestriction { account, cached } = restriction;
        let other = self.state.snapshot.borrow().acl_of(account)?;
        let other = other.ok_or_else(|| {
            AuthError::Unauthorized(format!("the account {account} does not exist"))
        })?;
        let mut cached = cached.lock();
        if !cached.own.is_same(&own) || !cached.other.is_same(&other) {
            let intersection = own.restricted_to(&other);
            *cached = CachedIntersection {
                own,
                other,
                intersection,
            };
        }
        Ok(cached.intersection.clone())
    }

    fn with_account<T>(
        &self,
        read: impl FnOnce(&Arc<Account>) -> T,
    ) -> Result<Option<T>, AuthError> {
        let Some(identity) = &self.identity else {
            return Ok(None);
        };

        // A key does not expire, so the clock is read for tokens only.
        let now = if identity.token.is_some() {
            self.state.now()
        } else {
            0
        };
        Ok(self
            .state
            .snapshot
            .borrow()
            .account_of(identity, now)?
            .map(read))
    }

    /// Checks a permission, and records a denial in the audit log. `action` describes the request, as in `read a/b`.
    /// `required` is the grant that would allow it.
    ///
    /// # Errors
    /// When `allows` returns false, or the principal's credential is no longer valid.
    pub fn authorize(
        &self,
        action: impl fmt::Display,
        required: impl fmt::Display,
        allows: impl FnOnce(&Acl) -> bool,
    ) -> Result<Acl, AuthError> {
        let error = match self.acl() {
            Ok(acl) if allows(&acl) => return Ok(acl),
            Ok(_) => {
                let name = match &self.restriction {
                    Some(restriction) => {
                        format!("{} (through {})", restriction.account, self.name())
                    }
                    None => self.name().to_owned(),
                };
                AuthError::Forbidden(format!(
                    "{name} may not {action}: ask an administrator for the permission '{required}'"
                ))
            }
            Err(error) => error,
        };
        Err(self.deny(&action.to_string(), error))
    }

    /// Records in the audit log that the principal was allowed to do something. `action` must not contain a secret.
    pub fn audit(&self, action: &str) {
        if self
            .acl()
            .is_ok_and(|acl| acl.has(Permission::Admin, &Pattern::all()))
        {
            self.state
                .audit
                .record_allowed(self.name(), self.address, action);
        } else {
            self.state
                .audit
                .record_allowed_throttled(self.name(), self.address, action);
        }
    }

    /// Records a denial in the audit log, and returns `error`.
    #[must_use]
    pub fn deny(&self, action: &str, error: AuthError) -> AuthError {
        self.state
            .audit
            .record_account_denied(self.name(), self.address, action, &error);
        error
    }

    /// Waits until the principal's credential has expired or was revoked. The protocol handler then ends the
    /// connection.
    pub async fn revoked(&self) -> AuthError {
        let Some(identity) = &self.identity else {
            return std::future::pending().await;
        };
        let mut snapshot = self.state.snapshot.subscribe();
        loop {
            if let Err(error) = self.acl() {
                return self.deny("stay connected", error);
            }
            // The results are ignored: the channel stays open while this principal exists, and the loop checks the
            // time.
            match identity.token {
                Some(_) => drop(timeout(EXPIRY_POLL_INTERVAL, snapshot.changed()).await),
                None => drop(snapshot.changed().await),
            }
        }
    }

    fn limits(&self) -> AccountLimits {
        self.with_account(|account| account.limits)
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn limiter(&self) -> Option<Arc<AccountLimiter>> {
        self.state.limiters.get(self.account_name()?, self.limits())
    }

    /// Counts a connection towards the limit of the principal's account, and towards its quota of the `limit`
    /// connections of a `port`, such as `mqtt`.
    ///
    /// # Errors
    /// When the account has reached one of the two.
    pub fn connect(&self, port: &'static str, limit: usize) -> Result<ConnectionGuard, AuthError> {
        let max = self
            .limits()
            .connections
            .map_or(u64::MAX, |max| max.get().into());
        let refuse = |text| AuthError::RateLimited {
            text,
            retry_after: CONNECT_RETRY_DELAY,
        };
        self.state.limiters.connect(self.name(), port, limit, |count, usage| {
            if count >= max {
                let text = format!(
                    "{} has reached its limit of {max} connections to this broker: close one, or use another broker",
                    self.name()
                );
                return Err(self.deny("connect", refuse(text)));
            }
            self.check_quota(crate::SharedResource::Connections, usage, 1).map_err(refuse)
        })
    }

    /// Counts one request of `bytes` bytes, for a protocol that has a retryable error.
    ///
    /// # Errors
    /// When the account is over a limit.
    pub fn try_request(&self, bytes: u64) -> Result<(), AuthError> {
        let Some(limiter) = self.limiter() else {
            return Ok(());
        };
        for (rate, amount, unit) in [
            (&limiter.requests, 1, "requests"),
            (&limiter.bytes, bytes, "bytes"),
        ] {
            if let Some(rate) = rate
                && let Err(wait) = rate.try_acquire(amount)
            {
                let text = format!(
                    "{} has reached its limit of {unit} a second: slow down",
                    self.name()
                );
                return Err(self.deny(
                    "send a request",
                    AuthError::RateLimited {
                        text,
                        retry_after: wait,
                    },
                ));
            }
        }
        Ok(())
    }

    /// Whether the account has a rate limit on requests or bytes. If not, [`Self::throttle`] need not be called.
    #[must_use]
    pub fn is_rate_limited(&self) -> bool {
        self.identity.is_some() && self.limiter().is_some()
    }

    /// Waits until the account's limits allow `requests` requests with a total of `bytes` bytes. This is for
    /// protocols in which the client is slowed down by TCP backpressure.
    pub async fn throttle(&self, mut requests: u64, mut bytes: u64) {
        // The limits are looked up in each iteration, so a limit that is raised ends a long wait.
        while (requests > 0 || bytes > 0)
            && let Some(limiter) = self.limiter()
        {
            for (rate, remaining) in [
                (&limiter.requests, &mut requests),
                (&limiter.bytes, &mut bytes),
            ] {
                let Some(rate) = rate else {
                    *remaining = 0;
                    continue;
                };
                match rate.try_acquire(*remaining) {
                    Ok(acquired) => *remaining -= acquired,
                    Err(wait) => sleep(wait).await,
                }
            }
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.account_name() {
            Some(name) => write!(f, "{name} at {}", self.address),
            None => self.address.fmt(f),
        }
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Principal({self})")
    }
}
