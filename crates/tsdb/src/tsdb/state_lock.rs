//! A reader-writer lock with two kinds of readers.
//!
//! Queries and writers get the lock in the order of their arrival, so that overlapping queries cannot starve an
//! appender. A brief reader joins the current readers instead, so that it never waits until a long query has ended.

use parking_lot::{
    FairMutex, RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard,
};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct StateLock<T> {
    /// Held while a query or a writer waits for `value`, whose own lock prefers readers.
    queue: FairMutex<()>,
    value: RecursiveRwLock<T>,
}

impl<T> StateLock<T> {
    /// Locks for reading, after the writers that are already waiting.
    pub(super) fn read(&self) -> RecursiveRwLockReadGuard<'_, T> {
        let _queue_guard = self.queue.lock();
        self.value.read()
    }

    /// Locks for a lookup. It waits only for a writer that has the lock.
    pub(super) fn read_briefly(&self) -> RecursiveRwLockReadGuard<'_, T> {
        self.value.read()
    }

    /// Locks for writing.
    pub(super) fn write(&self) -> RecursiveRwLockWriteGuard<'_, T> {
        let _queue_guard = self.queue.lock();
        self.value.write()
    }

    /// Releases the lock of `guard` while `work` runs, and then takes it as [`Self::write`] does.
    pub(super) fn unlocked<R>(
        &self,
        guard: &mut RecursiveRwLockWriteGuard<'_, T>,
        work: impl FnOnce() -> R,
    ) -> R {
        let mut queue_guard = None;
        RecursiveRwLockWriteGuard::unlocked(guard, || {
            let result = work();
            queue_guard = Some(self.queue.lock());
            result
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    /// Expects a writer that waits for `query`, and then changes the value from 0 to 1.
    fn assert_only_brief_readers_pass(
        lock: &StateLock<u32>,
        query: RecursiveRwLockReadGuard<'_, u32>,
    ) {
        thread::scope(|scope| {
            while !lock.queue.is_locked() {
                thread::yield_now();
            }
            let second_query = scope.spawn(|| *lock.read());

            assert_eq!(*lock.read_briefly(), 0);
            drop(query);
            assert_eq!(second_query.join().expect("the query ends"), 1);
        });
    }

    #[test]
    fn only_brief_readers_pass_a_waiting_writer() {
        let lock = StateLock::default();
        thread::scope(|scope| {
            let query = lock.read();
            scope.spawn(|| *lock.write() = 1);

            assert_only_brief_readers_pass(&lock, query);
        });
    }

    #[test]
    fn only_brief_readers_pass_a_writer_that_takes_the_lock_again() {
        let lock = StateLock::default();
        let barrier = Barrier::new(2);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut guard = lock.write();
                lock.unlocked(&mut guard, || {
                    barrier.wait();
                    barrier.wait();
                });
                *guard = 1;
            });
            barrier.wait();
            let query = lock.read();
            barrier.wait();

            assert_only_brief_readers_pass(&lock, query);
        });
    }
}
