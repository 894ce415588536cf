//! Runs work that waits for the disk outside the runtime's threads.

use std::any::Any;
use std::io;

use tokio::runtime::RuntimeFlavor;

/// The result of a [`BoxedWork`].
pub type BoxedOutput = Box<dyn Any + Send>;

/// Work without its type. The code that runs a task or a thread is compiled for each type of work.
pub type BoxedWork = Box<dyn FnOnce() -> BoxedOutput + Send>;

/// Restores the type of the result of a [`BoxedWork`].
///
/// # Panics
/// When the work has returned another type.
pub fn unbox<T: 'static>(output: BoxedOutput) -> T {
    *output.downcast().expect("the work returns this type")
}

/// Runs `work` in tokio's pool of blocking threads.
///
/// # Errors
/// When the work panics, or the runtime shuts down.
pub async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let work: BoxedWork = Box::new(|| Box::new(work()));
    tokio::task::spawn_blocking(work)
        .await
        .map(unbox)
        .map_err(io::Error::other)
}

/// Runs work that may wait for the disk, without blocking the runtime's threads. A runtime with a single thread (a
/// simulation) has no other thread for the work and runs it directly.
pub async fn spawn_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::runtime::Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => spawn_blocking(work).await?,
    }
}
