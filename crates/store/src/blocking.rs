//! Runs expensive client requests, which take milliseconds. They run one at a time, on a separate thread.
//! Clients with such requests therefore wait for each other. The other clients do not wait, because the
//! runtime's other threads serve them.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

/// Runs expensive work, one task at a time.
pub struct BlockingExecutor(Semaphore);

impl Default for BlockingExecutor {
    fn default() -> Self {
        Self(Semaphore::new(1))
    }
}

impl BlockingExecutor {
    /// Waits until all earlier work has finished, and then runs `work`.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _permit = self.0.acquire().await;
        run_blocking(work)
    }
}

/// Runs blocking `work` while another thread takes over the runtime's other tasks. The caller must limit how many calls
/// run at once.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        // A simulation has only one thread, so the work runs on that thread.
        RuntimeFlavor::CurrentThread => work(),
        _ => block_in_place(work),
    }
}
