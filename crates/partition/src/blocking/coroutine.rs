//! Lets synchronous work wait for futures on a runtime with one thread, such as that of a simulation.
//!
//! The work gets a thread, but that thread runs only while the runtime's is blocked in a poll. So the order of events is
//! still determined by the runtime alone.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Waker};
use std::thread::{Builder, JoinHandle};

use tokio::runtime::Handle;

/// The stack of the thread, which the evaluation of PromQL needs in a debug build.
const STACK_BYTES: usize = 16 << 20;

thread_local! {
    /// In the thread of a coroutine: reports that it is suspended, and receives the waker of each poll.
    static CHANNELS: OnceCell<(Sender<()>, Receiver<Waker>)> = const { OnceCell::new() };
}

/// The runtime's side of a coroutine. Dropping it unwinds the thread.
struct Coroutine<T> {
    polls: Option<Sender<Waker>>,
    thread: Option<JoinHandle<T>>,
}

impl<T> Drop for Coroutine<T> {
    fn drop(&mut self) {
        self.polls = None;
        drop(self.thread.take().map(JoinHandle::join));
    }
}

pub(super) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (polls, wakers) = channel();
    let (suspend, suspensions) = channel();
    let runtime = Handle::current();
    let thread = Builder::new().stack_size(STACK_BYTES).spawn(move || {
        let _runtime = runtime.enter();
        CHANNELS.with(|channels| drop(channels.set((suspend, wakers))));
        work()
    })?;
    let mut coroutine = Coroutine {
        polls: Some(polls),
        thread: Some(thread),
    };
    let polls = coroutine.polls.clone();
    let mut is_suspended = suspensions.recv().is_ok();
    poll_fn(move |context| {
        // The channel closes when the thread ends.
        is_suspended = is_suspended
            && polls
                .as_ref()
                .is_some_and(|it| it.send(context.waker().clone()).is_ok())
            && suspensions.recv().is_ok();
        if is_suspended {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    })
    .await;

    let result = coroutine
        .thread
        .take()
        .and_then(|thread| thread.join().ok());
    result.ok_or_else(|| io::Error::other("its thread has panicked"))
}

/// Suspends the calling coroutine until a future is ready.
pub(super) fn wait(mut future: Pin<&mut dyn Future<Output = ()>>) {
    CHANNELS.with(|channels| {
        let (suspend, wakers) = channels
            .get()
            .expect("only the work of run_cancellable waits");
        loop {
            let Some(waker) = suspend.send(()).ok().and_then(|()| wakers.recv().ok()) else {
                std::panic::resume_unwind(Box::new(()));
            };
            if future
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_ready()
            {
                // The next wait suspends before it has registered a waker.
                waker.wake();
                return;
            }
        }
    })
}
