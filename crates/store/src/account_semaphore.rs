//! Limits how many expensive operations run at once, in total and for each account.
//!
//! An operation first waits for a permit of its account, and only then for one of the total. So an account's backlog
//! waits in a queue of its own, and does not delay other accounts. All anonymous clients count as one account.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use aklight_common::boxed;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore with a per-account quota.
pub struct AccountSemaphore {
    total: Arc<Semaphore>,
    per_account: usize,
    /// The semaphores of the accounts that hold a permit or wait for one.
    accounts: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// A permit of an [`AccountSemaphore`]. It is released when this value is dropped.
pub struct AccountPermit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl AccountSemaphore {
    /// Creates a semaphore with `total` permits, of which one account may hold `per_account`.
    pub fn new(total: usize, per_account: usize) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total)),
            per_account,
            accounts: Mutex::default(),
        }
    }

    /// Waits for a permit.
    #[boxed]
    pub async fn acquire(&self, account: &str) -> AccountPermit {
        // Acquiring fails only if a semaphore is closed, and these never are.
        let account_permit = self.account_semaphore(account).acquire_owned().await.ok();
        let total_permit = self.total.clone().acquire_owned().await.ok();
        AccountPermit {
            _permits: [account_permit, total_permit],
        }
    }

    fn account_semaphore(&self, account: &str) -> Arc<Semaphore> {
        let mut accounts = self.accounts.lock();
        if let Some(semaphore) = accounts.get(account).and_then(Weak::upgrade) {
            return semaphore;
        }

        accounts.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.per_account));
        accounts.insert(account.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}
