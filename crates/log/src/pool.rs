//! A pool of threads that all logs of a process share.
//!
//! Threads are started on demand, up to a limit, and exit when they have been idle for a while. Only the first thread
//! stays, so that tasks still run if the system refuses to start another one. A task goes to the thread that was used
//! last, because its caches are warm and because the others can then exit.
//!
//! Invariant: tasks wait only while no thread is idle, and they begin in the order in which they were submitted. A task
//! must never wait for one that has not begun, because there may be no thread left to run it.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

/// How long a thread waits for a task before it exits. It outlasts the pauses of a client that writes every few
/// seconds.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Work for a [`ThreadPool`].
pub(crate) trait PoolTask: Send + Sync {
    /// Does a limited amount of work. Returns `true` if the task is to run again, after the tasks that are waiting.
    fn run(&self) -> bool;
}

/// A limited number of threads that run tasks.
pub(crate) struct ThreadPool {
    /// The name of the threads. Linux shows only the first 15 bytes.
    name: &'static str,
    threads_max: usize,
    idle_timeout: Duration,
    state: Mutex<PoolState>,
}

struct PoolState {
    /// The tasks that wait for a thread. Their number is proportional to the number of logs.
    tasks: VecDeque<Arc<dyn PoolTask>>,
    /// The channels of the idle threads. The thread that was used last is at the end.
    idle: Vec<Sender<Arc<dyn PoolTask>>>,
    threads: usize,
}

impl ThreadPool {
    pub(crate) const fn new(
        name: &'static str,
        threads_max: usize,
        idle_timeout: Duration,
    ) -> Self {
        let state = PoolState {
            tasks: VecDeque::new(),
            idle: Vec::new(),
            threads: 0,
        };
        Self {
            name,
            threads_max,
            idle_timeout,
            state: Mutex::new(state),
        }
    }

    /// Starts the pool's first thread, unless it is running. Must succeed before a task is submitted.
    pub(crate) fn start(&'static self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.threads == 0 {
            self.spawn(None)?;
            state.threads = 1;
        }
        Ok(())
    }

    /// Lets a thread of the pool run a task. Does not wait for a thread to become idle.
    pub(crate) fn submit(&'static self, task: Arc<dyn PoolTask>) {
        let mut state = self.state.lock();
        if let Some(thread) = state.idle.pop() {
            drop(state);
            // This neither blocks nor fails: the channel is empty, and a thread exits only while it is in `idle`.
            let _ = thread.send(task);
            return;
        }

        state.tasks.push_back(task);
        if state.threads < self.threads_max {
            state.threads += 1;
            drop(state);
            if let Err(error) = self.spawn(Some(self.idle_timeout)) {
                self.state.lock().threads -= 1;
                tracing::debug!(name = self.name, %error, "cannot start another thread");
            }
        }
    }

    fn spawn(&'static self, idle_timeout: Option<Duration>) -> io::Result<()> {
        std::thread::Builder::new()
            .name(self.name.to_owned())
            .spawn(move || self.run_tasks(idle_timeout))?;
        Ok(())
    }

    fn run_tasks(&self, idle_timeout: Option<Duration>) {
        let (sender, receiver) = bounded(1);
        let mut unfinished = None;
        loop {
            let next = {
                let mut state = self.state.lock();
                if let Some(task) = unfinished.take() {
                    state.tasks.push_back(task);
                }
                let next = state.tasks.pop_front();
                if next.is_none() {
                    state.idle.push(sender.clone());
                }
                next
            };
            let Some(task) = next.or_else(|| self.wait(&sender, &receiver, idle_timeout)) else {
                return;
            };

            // The thread survives a panic, because the pool would otherwise shrink for good.
            if catch_unwind(AssertUnwindSafe(|| task.run())).unwrap_or(false) {
                unfinished = Some(task);
            }
        }
    }

    /// Waits for the next task of an idle thread. Returns `None` if the thread has left the pool.
    fn wait(
        &self,
        sender: &Sender<Arc<dyn PoolTask>>,
        receiver: &Receiver<Arc<dyn PoolTask>>,
        idle_timeout: Option<Duration>,
    ) -> Option<Arc<dyn PoolTask>> {
        if let Some(timeout) = idle_timeout {
            if let Ok(task) = receiver.recv_timeout(timeout) {
                return Some(task);
            }
            let mut state = self.state.lock();
            // If the thread is not listed, `submit` has just chosen it and is about to send a task.
            if let Some(position) = state.idle.iter().position(|idle| idle.same_channel(sender)) {
                state.idle.remove(position);
                state.threads -= 1;
                return None;
            }
        }
        receiver.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread::ThreadId;

    use aklight_common::clock::{Clock as _, SystemClock};
    use crossbeam_channel::unbounded;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    impl<F: Fn() -> bool + Send + Sync> PoolTask for F {
        fn run(&self) -> bool {
            self()
        }
    }

    fn wait_until(pool: &ThreadPool, condition: impl Fn(&PoolState) -> bool) {
        let started = SystemClock::new();
        while !condition(&pool.state.lock()) {
            assert!(
                started.monotonic_ms() < 60_000,
                "the pool does not reach the state"
            );
            std::thread::yield_now();
        }
    }

    /// Submits a task that reports its thread, and then blocks until the returned sender is dropped.
    fn submit_blocking(pool: &'static ThreadPool) -> (Receiver<ThreadId>, Sender<()>) {
        let (thread_tx, thread_rx) = bounded(1);
        let (release_tx, release_rx) = bounded(0);
        pool.submit(Arc::new(move || {
            let _ = thread_tx.send(std::thread::current().id());
            release_rx.recv().is_ok()
        }));
        (thread_rx, release_tx)
    }

    #[test]
    fn threads_start_on_demand_up_to_the_limit_and_exit_when_idle() {
        static POOL: ThreadPool = ThreadPool::new("test", 3, Duration::from_millis(1));
        POOL.start().expect("started");
        for _ in 0..2 {
            let tasks: Vec<_> = (0..5).map(|_| submit_blocking(&POOL)).collect();
            wait_until(&POOL, |state| (state.threads, state.tasks.len()) == (3, 2));
            for (thread, _release) in tasks {
                thread.recv_timeout(TIMEOUT).expect("every task runs");
            }
            wait_until(&POOL, |state| (state.threads, state.idle.len()) == (1, 1));
        }
    }

    #[test]
    fn a_task_goes_to_the_thread_that_was_used_last() {
        static POOL: ThreadPool = ThreadPool::new("test", 3, TIMEOUT);

        POOL.start().expect("started");
        let tasks: Vec<_> = (0..3).map(|_| submit_blocking(&POOL)).collect();
        let threads: Vec<_> = tasks
            .iter()
            .map(|task| task.0.recv_timeout(TIMEOUT))
            .collect();
        for (idle, task) in (1..).zip(tasks) {
            drop(task);
            wait_until(&POOL, |state| state.idle.len() == idle);
        }
        assert_eq!(submit_blocking(&POOL).0.recv_timeout(TIMEOUT), threads[2]);
    }

    #[test]
    fn unfinished_tasks_alternate_and_a_panic_costs_no_thread() {
        static POOL: ThreadPool = ThreadPool::new("test", 1, TIMEOUT);

        POOL.start().expect("started");
        let blocking = submit_blocking(&POOL);
        POOL.submit(Arc::new(|| -> bool { panic!("injected") }));
        let (sender, receiver) = unbounded();
        for name in ['a', 'b'] {
            let sender = sender.clone();
            let runs = AtomicUsize::new(0);
            let task = move || sender.send(name).is_ok() && runs.fetch_add(1, Ordering::SeqCst) < 2;
            POOL.submit(Arc::new(task));
        }

        drop((blocking, sender));
        let order: String = std::iter::from_fn(|| receiver.recv_timeout(TIMEOUT).ok()).collect();
        assert_eq!(order, "ababab");
    }
}
