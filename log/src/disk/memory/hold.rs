//! Blocks the syncs of a [`MemoryDisk`], so that a test can act while a sync is running.

use std::time::Duration;

use parking_lot::MutexGuard;

use super::{Inner, MemoryDisk, Shared};

/// The longest time that a sync is blocked. Otherwise a failed test, which never releases the sync, would hang.
const HOLD_MAX: Duration = Duration::from_secs(60);

impl MemoryDisk {
    /// Blocks every sync of a file until [`Self::release_syncs`].
    pub fn hold_syncs(&self) {
        self.shared.inner.lock().syncs_held = true;
    }

    /// Waits until a sync is blocked.
    ///
    /// # Panics
    /// If no sync begins within a minute.
    pub fn wait_for_held_sync(&self) {
        let mut inner = self.shared.inner.lock();
        while inner.syncs_waiting == 0 {
            let waited = self.shared.gate.wait_for(&mut inner, HOLD_MAX);
            assert!(!waited.timed_out(), "no sync has begun");
        }
    }

    /// Lets blocked syncs continue.
    pub fn release_syncs(&self) {
        self.shared.inner.lock().syncs_held = false;
        self.shared.gate.notify_all();
    }
}

impl Shared {
    /// Blocks the calling sync for as long as syncs are held.
    pub(super) fn wait_while_held(&self, inner: &mut MutexGuard<'_, Inner>) {
        inner.syncs_waiting += 1;
        while inner.syncs_held {
            self.gate.notify_all();
            if self.gate.wait_for(inner, HOLD_MAX).timed_out() {
                inner.syncs_held = false;
            }
        }
        inner.syncs_waiting -= 1;
    }
}
