//! Checks the quotas of a principal's account, and audits refusals.

use aklight_common::quota::QuotaUsage;

use super::Principal;
use crate::account::ROOT;
use crate::error::AuthError;
use crate::quota::{ResourceDescription, SharedResource};

/// The minimum time between two audit entries about one account and resource, in milliseconds.
const AUDIT_INTERVAL_MS: u64 = 10_000;

impl Principal {
    /// Returns the name of the account, if quotas apply to it.
    #[must_use]
    pub fn quota_account(&self) -> Option<&str> {
        self.account_name().filter(|name| *name != ROOT)
    }

    /// Checks that the account may take `added` more of a resource.
    ///
    /// # Errors
    /// A message for the client, which names the limit.
    pub fn check_quota(
        &self,
        resource: SharedResource,
        usage: QuotaUsage,
        added: u64,
    ) -> Result<(), String> {
        if self.quota_account().is_none() || added <= usage.remaining() {
            return Ok(());
        }
        Err(self.refuse_over_quota(resource, usage.limit))
    }

    /// Records that a request was refused for the account's quota. Returns a message for the client.
    #[cold]
    pub fn refuse_over_quota(&self, resource: SharedResource, limit: u64) -> String {
        let ResourceDescription { name, unit, remedy } = resource.describe();
        let text = format!(
            "{} has used its quota of the {limit} {unit}: {remedy}",
            self.name()
        );
        let key = (self.name().to_owned(), resource);
        let now_ms = self.state.clock.monotonic_ms();
        let mut refusals = self.state.quota_refusals.0.lock();
        if refusals
            .get(&key)
            .is_none_or(|at_ms| now_ms.saturating_sub(*at_ms) >= AUDIT_INTERVAL_MS)
        {
            refusals.insert(key, now_ms);
            drop(refusals);
            drop(self.deny(
                &format!("use more {name}"),
                AuthError::Forbidden(text.clone()),
            ));
        }
        text
    }
}
