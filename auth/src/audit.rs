//! The entries of the audit log: who did what, from where, and whether it was allowed.
//!
//! Entries wait here in a bounded queue until the store writes them to [`AUDIT_TOPIC`]. An entry never contains a
//! secret. Nor does it contain an unknown account name, which may be a password typed into the wrong field.
//!
//! Unknown clients must not be able to fill the disk, or to make retention delete other records. So the entries for
//! refusals, and for the actions of accounts that are not administrators, are rate-limited. The next entry says how
//! many were left out. Rate-limited entries can take only half of the queue, which leaves room for administrators.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::num::NonZeroU32;

use aklight_common::clock::SharedClock;
use governor::Quota;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;

use crate::denial::Denial;
use crate::throttle::{Rate, Rates, network};

/// The topic of the audit log. Only brokers write to it.
pub const AUDIT_TOPIC: &str = "$SYS/audit";

/// The maximum number of entries that wait for the store, about 300 bytes each.
const QUEUE_MAX: usize = 4096;

/// The maximum length of an entry's texts in bytes. They may quote a client's topic or id.
const TEXT_BYTES_MAX: usize = 512;

/// The maximum number of refusals recorded per hour. `REFUSALS_OF_ONE` applies to each address or account, and
/// `REFUSALS_OF_ALL` to all unauthenticated clients together. An attack that lasts all day thus writes about 25 MB.
const REFUSALS_OF_ONE: Quota = Quota::per_hour(NonZeroU32::new(1000).expect("not zero"));
const REFUSALS_OF_ALL: Quota = Quota::per_hour(NonZeroU32::new(4000).expect("not zero"));

/// How many allowed actions are recorded in an hour for an account that is not an administrator.
const ACTIONS_OF_ONE: Quota = REFUSALS_OF_ONE;

/// One entry of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditEntry {
    /// The time in Unix milliseconds.
    pub ts: u64,
    /// The account, if it is known.
    pub who: Option<String>,
    /// The address of the client.
    pub from: IpAddr,
    /// What the client did or tried.
    pub action: String,
    /// Whether it was allowed.
    pub allowed: bool,
    /// Why it was not allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The number of entries that were dropped just before this one, because of a rate limit or a full queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_out: Option<u64>,
}

#[derive(Default)]
struct Queue {
    entries: VecDeque<AuditEntry>,
    left_out: u64,
}

/// Queues one broker's audit log entries until the store writes them.
pub(crate) struct Audit {
    clock: SharedClock,
    queue: Mutex<Queue>,
    queued: Notify,
    refusals_of_one: Rates<IpAddr>,
    refusals_of_all: Rate,
    refusals_of_account: Rates<String>,
    actions_of_one: Rates<String>,
    /// Limits login entries to one an hour per account and address, because a program sends its key with every request.
    logins: Rates<(String, IpAddr)>,
}

impl Audit {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self {
            queue: Mutex::default(),
            queued: Notify::new(),
            refusals_of_one: Rates::new(REFUSALS_OF_ONE, &clock),
            refusals_of_all: Rate::new(REFUSALS_OF_ALL, &clock),
            refusals_of_account: Rates::new(REFUSALS_OF_ONE, &clock),
            actions_of_one: Rates::new(ACTIONS_OF_ONE, &clock),
            logins: Rates::new(Quota::per_hour(NonZeroU32::MIN), &clock),
            clock,
        }
    }

    pub(crate) fn allowed(&self, who: &str, from: IpAddr, action: &str) {
        self.push(Some(who), from, action, None, QUEUE_MAX);
    }

    /// Like [`Self::allowed`], but rate-limited, so that the account cannot flood the audit log.
    pub(crate) fn allowed_up_to_a_rate(&self, who: &str, from: IpAddr, action: &str) {
        match self.actions_of_one.take(&who.to_owned()) {
            Ok(()) => self.push(Some(who), from, action, None, QUEUE_MAX / 2),
            Err(_) => self.queue.lock().left_out += 1,
        }
    }

    pub(crate) fn admitted(&self, who: &str, from: IpAddr, action: &str) {
        if self.logins.take(&(who.to_owned(), network(from))).is_ok() {
            self.push(Some(who), from, action, None, QUEUE_MAX / 2);
        }
    }

    pub(crate) fn refused(&self, who: Option<&str>, from: IpAddr, action: &str, why: &Denial) {
        if self.refusals_of_one.take(&network(from)).is_ok() && self.refusals_of_all.take(1).is_ok()
        {
            self.push(who, from, action, Some(why), QUEUE_MAX / 2);
        } else {
            self.queue.lock().left_out += 1;
        }
    }

    /// Like [`Self::refused`], for a client that has logged in. Each account has its own rate limit. Otherwise an account
    /// could hide its attempts behind a flood of requests without a credential.
    pub(crate) fn refused_to_account(&self, who: &str, from: IpAddr, action: &str, why: &Denial) {
        match self.refusals_of_account.take(&who.to_owned()) {
            Ok(()) => self.push(Some(who), from, action, Some(why), QUEUE_MAX / 2),
            Err(_) => self.queue.lock().left_out += 1,
        }
    }

    fn push(
        &self,
        who: Option<&str>,
        from: IpAddr,
        action: &str,
        why: Option<&Denial>,
        room: usize,
    ) {
        let cut = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let mut queue = self.queue.lock();
        if queue.entries.len() >= room {
            queue.left_out += 1;
            return;
        }
        let left_out = Some(std::mem::take(&mut queue.left_out)).filter(|count| *count > 0);
        queue.entries.push_back(AuditEntry {
            ts: self.clock.wall_ms(),
            who: who.map(str::to_owned),
            from: from.to_canonical(),
            action: cut(action),
            allowed: why.is_none(),
            reason: why.map(|why| cut(&why.to_string())),
            left_out,
        });
        self.queued.notify_one();
    }

    /// Waits until there are entries, and takes all of them.
    pub(crate) async fn take(&self) -> Vec<AuditEntry> {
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
    async fn a_flood_of_refusals_is_counted_and_pushes_out_no_change() {
        let audit = Audit::new(ManualClock::at(1));
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        for n in 0..100_000 {
            audit.refused(None, address(n), "PING", &Denial::unauthorized("no credential"));
        }
        audit.allowed("ada", address(1), "delete the user bob");
        let entries = audit.take().await;
        assert_eq!(entries.len(), QUEUE_MAX / 2 + 1);
        let last = entries.last().expect("entries");
        assert_eq!((last.allowed, last.left_out), (true, Some(100_000 - QUEUE_MAX as u64 / 2)));
    }
}
