//! Blocks the syncs of a [`MemoryDisk`], so that a test can act while a sync is running.

use std::time::Duration;

use parking_lot::MutexGuard;

use super::{Inner, MemoryDisk, Shared};

/// The longest time that a sync is blocked. Otherwise a failed test, which never releases the sync, would hang.
const BLOCK_MAX: Duration = Duration::from_secs(60);

impl MemoryDisk {
    /// Blocks every sync of a file until [`Self::unblock_syncs`].
    pub fn block_syncs(&self) {
        self.shared.inner.lock().syncs_blocked = true;
    }

    /// Waits until a sync is blocked.
    ///
    /// # Panics
    /// If no sync begins within a minute.
    pub fn wait_for_blocked_sync(&self) {
        let mut inner = self.shared.inner.lock();
        while inner.syncs_waiting == 0 {
            let waited = self.shared.sync_condvar.wait_for(&mut inner, BLOCK_MAX);
            assert!(!waited.timed_out(), "no sync has begun");
        }
    }

    /// Lets blocked syncs continue.
    pub fn unblock_syncs(&self) {
        self.shared.inner.lock().syncs_blocked = false;
        self.shared.sync_condvar.notify_all();
    }
}

impl Shared {
    /// Blocks the calling sync for as long as syncs are blocked.
    pub(super) fn wait_while_blocked(&self, inner: &mut MutexGuard<'_, Inner>) {
        inner.syncs_waiting += 1;
        while inner.syncs_blocked {
            self.sync_condvar.notify_all();
            if self.sync_condvar.wait_for(inner, BLOCK_MAX).timed_out() {
                inner.syncs_blocked = false;
            }
        }
        inner.syncs_waiting -= 1;
    }
}
