//! Limits the memory for the subscriptions of all connections to a broker, whichever protocol they use.

use std::sync::Arc;

use aklight_auth::{Principal, SharedResource};
use aklight_common::Pattern;
use aklight_common::quota::QuotaUsage;
use foldhash::HashMap;
use parking_lot::Mutex;

use crate::error::StoreError;

/// The memory for the subscriptions of all accounts, in bytes. It suffices for 250,000 of four levels.
const BYTES_MAX: u64 = 512 << 20;

/// What a level of a pattern takes if no other pattern shares it, in bytes. MQTT has a second tree of patterns.
const LEVEL_BYTES: usize = 400;

/// What the positions of a subscription take for each partition, in bytes.
const PARTITION_BYTES: usize = 80;

/// A subscription has this many copies of its pattern at most.
const PATTERN_COPIES: usize = 4;

#[derive(Debug, Default)]
struct SubscriptionUsage {
    bytes: u64,
    account_bytes: HashMap<Arc<str>, u64>,
}

/// Counts the memory of the subscriptions of the accounts that have a quota.
#[derive(Debug, Default)]
pub struct SubscriptionQuota(Arc<Mutex<SubscriptionUsage>>);

/// Counts a subscription until it is dropped.
#[derive(Debug)]
pub struct SubscriptionPermit {
    usage: Arc<Mutex<SubscriptionUsage>>,
    account: Arc<str>,
    bytes: u64,
}

impl SubscriptionQuota {
    /// Counts a subscription that reads this many partitions. Returns `None` if the principal has no quota.
    ///
    /// # Errors
    /// `Refused` if the account has used its quota.
    pub fn acquire(
        &self,
        principal: &Principal,
        pattern: &Pattern,
        partitions: usize,
    ) -> Result<Option<Box<SubscriptionPermit>>, StoreError> {
        let Some(account) = principal.quota_account() else {
            return Ok(None);
        };
        let bytes = LEVEL_BYTES * pattern.levels().count()
            + PATTERN_COPIES * pattern.as_str().len()
            + PARTITION_BYTES * partitions;
        let bytes = bytes as u64;

        let mut usage = self.0.lock();
        let own = usage
            .account_bytes
            .get(account)
            .copied()
            .unwrap_or_default();
        let quota = QuotaUsage {
            own,
            used: usage.bytes,
            limit: BYTES_MAX,
        };
        principal
            .check_quota(SharedResource::Subscriptions, quota, bytes)
            .map_err(StoreError::Refused)?;

        let account = Arc::<str>::from(account);
        usage.bytes += bytes;
        usage.account_bytes.insert(account.clone(), own + bytes);
        Ok(Some(Box::new(SubscriptionPermit {
            usage: self.0.clone(),
            account,
            bytes,
        })))
    }
}

impl Drop for SubscriptionPermit {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.bytes -= self.bytes;
        if let Some(own) = usage.account_bytes.get_mut(&self.account) {
            *own -= self.bytes;
            if *own == 0 {
                usage.account_bytes.remove(&self.account);
            }
        }
    }
}
