//! The entries of the audit log: who did what, from where, and whether it was allowed.
//!
//! Entries wait here in a bounded queue until the store writes them to [`AUDIT_TOPIC`]. An entry never contains a
//! secret. Nor does it contain an unknown account name, which may be a password typed into the wrong field.
//!
//! Unauthenticated clients must not be able to fill the disk, or to make retention delete other records. So the entries
//! for denials, and for the actions of accounts that are not administrators, are rate-limited. The next entry reports
//! how many were omitted. Rate-limited entries can use only half of the queue; the rest is reserved for administrators.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::num::NonZeroU32;

use aklight_common::clock::SharedClock;
use governor::Quota;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;

use crate::error::AuthError;
use crate::rate_limit::{DirectRateLimiter, KeyedRateLimiter, network};

/// The topic of the audit log. Only brokers write to it.
pub const AUDIT_TOPIC: &str = "$SYS/audit";

/// The maximum number of queued entries, about 300 bytes each.
const QUEUE_MAX: usize = 4096;

/// The maximum length of an entry's texts in bytes. They may quote a client's topic or id.
const TEXT_BYTES_MAX: usize = 512;

/// The maximum number of denials recorded per hour. `DENIALS_PER_CLIENT` applies to each address or account, and
/// `DENIALS_TOTAL` to all unauthenticated clients together. An attack that lasts all day thus writes about 25 MB.
const DENIALS_PER_CLIENT: Quota = Quota::per_hour(NonZeroU32::new(1000).expect("not zero"));
const DENIALS_TOTAL: Quota = Quota::per_hour(NonZeroU32::new(4000).expect("not zero"));

/// How many allowed actions are recorded in an hour for an account that is not an administrator.
const ACTIONS_PER_ACCOUNT: Quota = DENIALS_PER_CLIENT;

/// One entry of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditEntry {
    /// The time in Unix milliseconds.
    pub ts: u64,
    /// The account, if it is known.
    pub account: Option<String>,
    /// The address of the client.
    pub from: IpAddr,
    /// The attempted action.
    pub action: String,
    /// Whether it was allowed.
    pub allowed: bool,
    /// The reason for a denial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The number of entries that were dropped just before this one, because of a rate limit or a full queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted: Option<u64>,
}

#[derive(Default)]
struct AuditQueue {
    entries: VecDeque<AuditEntry>,
    omitted: u64,
}

/// Queues one broker's audit log entries until the store writes them.
pub(crate) struct AuditLog {
    clock: SharedClock,
    queue: Mutex<AuditQueue>,
    queued: Notify,
    denials_per_address: KeyedRateLimiter<IpAddr>,
    denials_total: DirectRateLimiter,
    denials_per_account: KeyedRateLimiter<String>,
    actions_per_account: KeyedRateLimiter<String>,
    /// Limits login entries to one an hour per account and address, because a program sends its key with every request.
    logins: KeyedRateLimiter<(String, IpAddr)>,
}

impl AuditLog {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self {
            queue: Mutex::default(),
            queued: Notify::new(),
            denials_per_address: KeyedRateLimiter::new(DENIALS_PER_CLIENT, &clock),
            denials_total: DirectRateLimiter::new(DENIALS_TOTAL, &clock),
            denials_per_account: KeyedRateLimiter::new(DENIALS_PER_CLIENT, &clock),
            actions_per_account: KeyedRateLimiter::new(ACTIONS_PER_ACCOUNT, &clock),
            logins: KeyedRateLimiter::new(Quota::per_hour(NonZeroU32::MIN), &clock),
            clock,
        }
    }

    pub(crate) fn record_allowed(&self, account: &str, from: IpAddr, action: &str) {
        self.push(Some(account), from, action, None, QUEUE_MAX);
    }

    /// Like [`Self::record_allowed`], but rate-limited, so that the account cannot flood the audit log.
    pub(crate) fn record_allowed_throttled(&self, account: &str, from: IpAddr, action: &str) {
        match self.actions_per_account.try_acquire(&account.to_owned()) {
            Ok(()) => self.push(Some(account), from, action, None, QUEUE_MAX / 2),
            Err(_) => self.queue.lock().omitted += 1,
        }
    }

    pub(crate) fn record_login(&self, account: &str, from: IpAddr, action: &str) {
        if self
            .logins
            .try_acquire(&(account.to_owned(), network(from)))
            .is_ok()
        {
            self.push(Some(account), from, action, None, QUEUE_MAX / 2);
        }
    }

    pub(crate) fn record_denied(
        &self,
        account: Option<&str>,
        from: IpAddr,
        action: &str,
        error: &AuthError,
    ) {
        if self.denials_per_address.try_acquire(&network(from)).is_ok()
            && self.denials_total.try_acquire(1).is_ok()
        {
            self.push(account, from, action, Some(error), QUEUE_MAX / 2);
        } else {
            self.queue.lock().omitted += 1;
        }
    }

    /// Like [`Self::record_denied`], for a client that has logged in. Each account has its own rate limit. Otherwise an
    /// account could hide its attempts behind a flood of requests without a credential.
    pub(crate) fn record_account_denied(
        &self,
        account: &str,
        from: IpAddr,
        action: &str,
        error: &AuthError,
    ) {
        match self.denials_per_account.try_acquire(&account.to_owned()) {
            Ok(()) => self.push(Some(account), from, action, Some(error), QUEUE_MAX / 2),
            Err(_) => self.queue.lock().omitted += 1,
        }
    }

    fn push(
        &self,
        account: Option<&str>,
        from: IpAddr,
        action: &str,
        error: Option<&AuthError>,
        capacity: usize,
    ) {
        let truncate = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let mut queue = self.queue.lock();
        if queue.entries.len() >= capacity {
            queue.omitted += 1;
            return;
        }

        let omitted = Some(std::mem::take(&mut queue.omitted)).filter(|count| *count > 0);
        queue.entries.push_back(AuditEntry {
            ts: self.clock.wall_ms(),
            account: account.map(str::to_owned),
            from: from.to_canonical(),
            action: truncate(action),
            allowed: error.is_none(),
            reason: error.map(|error| truncate(&error.to_string())),
            omitted,
        });
        self.queued.notify_one();
    }

    /// Waits until there are entries, and takes all of them.
    pub(crate) async fn drain(&self) -> Vec<AuditEntry> {
        loop {
            let entries = std::mem::take(&mut self.queue.lock().entries);
            if !entries.is_empty() {
                return entries.into();
            }
            self.queued.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;

    #[tokio::test]
    async fn a_flood_of_denials_is_counted_and_evicts_no_admin_entry() {
        let audit = AuditLog::new(ManualClock::at(1));
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        let error = AuthError::unauthorized("no credential");
        for n in 0..100_000 {
            audit.record_denied(None, address(n), "PING", &error);
        }

        audit.record_allowed("ada", address(1), "delete the user bob");
        let entries = audit.drain().await;
        assert_eq!(entries.len(), QUEUE_MAX / 2 + 1);
        let last = entries.last().expect("entries");
        assert_eq!(
            (last.allowed, last.omitted),
            (true, Some(100_000 - QUEUE_MAX as u64 / 2))
        );
    }
}
