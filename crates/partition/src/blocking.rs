//! Runs expensive client requests, which take milliseconds. They run one at a time, on a separate thread.
//! Clients with such requests therefore wait for each other. The other clients do not wait, because the
//! runtime's other threads serve them.

mod coroutine;

use std::io;
use std::pin::{Pin, pin};

use aklight_common::boxed;
use aklight_raft::blocking::{BoxedOutput, BoxedWork, unbox};
use futures_util::FutureExt;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;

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
    // tokio's `block_in_place` is large, so it is instantiated for only one type.
    fn run(work: Box<dyn FnOnce() + '_>) {
        match Handle::current().runtime_flavor() {
            // A simulation has only one thread, so the work runs on that thread.
            RuntimeFlavor::CurrentThread => work(),
            _ => block_in_place(work),
        }
    }

    let mut output = None;
    run(Box::new(|| output = Some(work())));
    output.expect("the work has run")
}

/// Runs blocking work on another thread, where it may call [`block_on`]. Its token is cancelled if the returned future is
/// dropped.
pub async fn run_cancellable<T: Send + 'static>(
    work: impl FnOnce(CancellationToken) -> T + Send + 'static,
) -> Result<T, StoreError> {
    let cancelled = CancellationToken::new();
    let _cancel_on_drop = cancelled.clone().drop_guard();
    run_on_thread(Box::new(|| Box::new(work(cancelled))))
        .await
        .map(unbox)
}

#[boxed]
async fn run_on_thread(work: BoxedWork) -> Result<BoxedOutput, StoreError> {
    let result = match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => coroutine::run(work).await,
        _ => tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other),
    };
    result.map_err(|error| StoreError::Internal(format!("the request has failed: {error}")))
}

/// Waits for a future in synchronous code. It costs nothing if the future is ready at once, as it is when it reads only
/// local replicas. On a runtime with one thread, only the work of `run_cancellable` can wait.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    if let Some(output) = future.as_mut().now_or_never() {
        return output;
    }

    let mut output = None;
    wait(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}

fn wait(future: Pin<&mut dyn Future<Output = ()>>) {
    let runtime = Handle::current();
    match runtime.runtime_flavor() {
        RuntimeFlavor::CurrentThread => coroutine::wait(future),
        _ => block_in_place(|| runtime.block_on(future)),
    }
}
