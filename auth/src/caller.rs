//! A client that the gate has authenticated and admitted.
//!
//! A caller holds the client's identity, but not its rights. [`Caller::rights`] looks the rights up each time, which
//! takes about as long as a lookup in a map. Code that serves a long-lived connection calls it once per batch.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::Pattern;
use tokio::time::{sleep, timeout};

use crate::account::{ANYBODY, Account, AccountLimits};
use crate::denial::Denial;
use crate::known::{Identity, Known};
use crate::rights::{Permission, Rights};
use crate::throttle::{CountedConnection, Meter};

/// How often [`Caller::revoked`] checks whether a token has expired. It polls because the system clock may be set.
const CLOCK_EVERY: Duration = Duration::from_secs(1);

/// The client that makes a request. Only the [`Gate`](crate::Gate) creates one.
#[derive(Clone)]
pub struct Caller {
    pub(crate) known: Arc<Known>,
    pub(crate) address: IpAddr,
    /// The identity that the client has proven. `None` for an anonymous client of a broker that requires no login.
    pub(crate) identity: Option<Arc<Identity>>,
}

impl Caller {
    /// Returns the name of the account, or `None` for an anonymous client of an open broker.
    #[must_use]
    pub fn account_name(&self) -> Option<&str> {
        self.identity.as_ref().map(|identity| identity.name.as_str())
    }

    /// Returns the name of the account, or `anybody`.
    #[must_use]
    pub fn name(&self) -> &str {
        self.account_name().unwrap_or(ANYBODY)
    }

    /// Returns the caller's account. `root` and the clients of an open broker have none.
    ///
    /// # Errors
    /// When the caller's credential has expired or was revoked.
    pub fn account(&self) -> Result<Option<Arc<Account>>, Denial> {
        self.with_account(Arc::clone)
    }

    /// Returns what the caller may do now.
    ///
    /// # Errors
    /// When the caller's credential has expired or was revoked.
    #[inline]
    pub fn rights(&self) -> Result<Rights, Denial> {
        if self.identity.is_none() {
            return Ok(Rights::UNLIMITED);
        }
        Ok(self.with_account(|account| account.held().clone())?.unwrap_or(Rights::UNLIMITED))
    }

    fn with_account<T>(&self, look: impl FnOnce(&Arc<Account>) -> T) -> Result<Option<T>, Denial> {
        let Some(identity) = &self.identity else { return Ok(None) };
        // A key does not expire, so the clock is read for tokens only.
        let now = if identity.token.is_some() { self.known.now() } else { 0 };
        Ok(self.known.view.borrow().account_of(identity, now)?.map(look))
    }

    /// Checks a right, and records a refusal in the audit log. `action` says what the caller wants to do, as in `read
    /// a/b`. `needs` is the grant that would allow it.
    ///
    /// # Errors
    /// When `allows` returns false, or the caller's credential is no longer valid.
    pub fn check(
        &self,
        action: impl fmt::Display,
        needs: impl fmt::Display,
        allows: impl FnOnce(&Rights) -> bool,
    ) -> Result<Rights, Denial> {
        let denial = match self.rights() {
            Ok(rights) if allows(&rights) => return Ok(rights),
            Ok(_) => Denial::Forbidden(format!(
                "{} may not {action}: ask an administrator for the right '{needs}'",
                self.name()
            )),
            Err(denial) => denial,
        };
        Err(self.refuse(&action.to_string(), denial))
    }

    /// Records in the audit log that the caller was allowed to do something. `action` must not contain a secret.
    pub fn record(&self, action: &str) {
        if self.rights().is_ok_and(|rights| rights.has(Permission::Admin, &Pattern::all())) {
            self.known.audit.allowed(self.name(), self.address, action);
        } else {
            self.known.audit.allowed_up_to_a_rate(self.name(), self.address, action);
        }
    }

    /// Records in the audit log that the caller was refused, and returns the reason.
    #[must_use]
    pub fn refuse(&self, action: &str, denial: Denial) -> Denial {
        self.known.audit.refused_to_account(self.name(), self.address, action, &denial);
        denial
    }

    /// Waits until the caller's credential has expired or was revoked. The protocol handler then ends the connection.
    pub async fn revoked(&self) -> Denial {
        let Some(identity) = &self.identity else { return std::future::pending().await };
        let mut view = self.known.view.subscribe();
        loop {
            if let Err(denial) = self.rights() {
                return self.refuse("stay connected", denial);
            }
            // The results are ignored: the channel stays open while this caller exists, and the loop checks the time.
            match identity.token {
                Some(_) => drop(timeout(CLOCK_EVERY, view.changed()).await),
                None => drop(view.changed().await),
            }
        }
    }

    fn limits(&self) -> AccountLimits {
        self.with_account(|account| account.limits).ok().flatten().unwrap_or_default()
    }

    fn meter(&self) -> Option<Arc<Meter>> {
        self.known.meters.of(self.account_name()?, self.limits())
    }

    /// Counts a connection towards the limit of the caller's account.
    ///
    /// # Errors
    /// When the account has reached its limit of connections to this broker.
    pub fn connect(&self) -> Result<CountedConnection, Denial> {
        let max = self.limits().connections;
        self.known.meters.connect(self.name(), max).ok_or_else(|| {
            let text = format!(
                "{} has reached its limit of {} connections to this broker: close one, or use another broker",
                self.name(),
                max.map_or(0, u32::from)
            );
            self.refuse("connect", Denial::TooMany { text, wait: Duration::from_secs(1) })
        })
    }

    /// Counts one request of `bytes` bytes, for a protocol in which a client can be told to try again.
    ///
    /// # Errors
    /// When the account is over a limit.
    pub fn request(&self, bytes: u64) -> Result<(), Denial> {
        let Some(meter) = self.meter() else { return Ok(()) };
        for (rate, wanted, unit) in
            [(&meter.requests, 1, "requests"), (&meter.bytes, bytes, "bytes")]
        {
            if let Some(Err(wait)) = rate.as_ref().map(|rate| rate.take(wanted)) {
                let text =
                    format!("{} has reached its limit of {unit} a second: slow down", self.name());
                return Err(self.refuse("send a request", Denial::TooMany { text, wait }));
            }
        }
        Ok(())
    }

    /// Whether the account has a rate limit on requests or bytes. If not, [`Self::pace`] need not be called.
    #[must_use]
    pub fn is_paced(&self) -> bool {
        self.identity.is_some() && self.meter().is_some()
    }

    /// Waits until the account's limits allow `requests` requests with a total of `bytes` bytes. This is for
    /// protocols in which the client is slowed down by TCP backpressure.
    pub async fn pace(&self, mut requests: u64, mut bytes: u64) {
        // The limits are looked up in each round, so a limit that is raised ends a long wait.
        while (requests, bytes) != (0, 0)
            && let Some(meter) = self.meter()
        {
            for (rate, left) in [(&meter.requests, &mut requests), (&meter.bytes, &mut bytes)] {
                match rate.as_ref().map_or(Ok(*left), |rate| rate.take(*left)) {
                    Ok(taken) => *left -= taken,
                    Err(wait) => sleep(wait).await,
                }
            }
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.account_name() {
            Some(name) => write!(f, "{name} at {}", self.address),
            None => self.address.fmt(f),
        }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Caller({self})")
    }
}
