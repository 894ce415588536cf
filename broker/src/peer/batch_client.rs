//! Sends the calls of all Raft groups to one broker over a single stream, in batches.
//!
//! A call gets an id and waits in a table. Whenever the stream can accept data, all unsent requests leave the table as
//! one batch. Responses arrive in any order, and are matched by their ids.
//!
//! Invariant: The table holds only calls whose callers are still waiting. A caller that gives up removes its entry, and
//! sends nothing. So a timeout never resets a stream, and requests do not accumulate for a broker that has stalled.

use std::collections::{BTreeMap, HashMap};
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use super::connection::H2Service;
use super::wire::peer_client::PeerClient;
use super::wire::{Batch, CallRequest, CallResponse, Envelope, Reply};

/// The sending end of a stream of batches. Dropping it ends the stream.
pub(super) struct BatchClient {
    table: Arc<CallTable>,
    _task: AbortOnDropHandle<()>,
}

impl BatchClient {
    /// Starts to open the stream. Calls can be made at once.
    pub(super) fn new(client: PeerClient<H2Service>) -> Self {
        let table = Arc::new(CallTable::default());
        let task = tokio::spawn(run(client, table.clone()));
        Self {
            table,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Sends a request and waits for its reply. The caller must drop this future after `ttl`.
    ///
    /// # Errors
    /// When the stream fails. The outcome is then unknown.
    pub(super) async fn call(&self, envelope: Envelope, ttl: Duration) -> Result<Reply, Status> {
        let (sender, receiver) = oneshot::channel();
        let request = UnsentRequest {
            envelope,
            started: Instant::now(),
            ttl,
        };
        let _guard = self.table.insert(request, sender)?;
        match receiver.await {
            Ok(result) => result,
            Err(_) => Err(Status::cancelled("the call was cancelled")),
        }
    }

    /// Returns whether the stream has failed. It is not opened again; a new connection is needed.
    pub(super) fn is_broken(&self) -> bool {
        self.table.state.lock().error.is_some()
    }
}

type ReplySender = oneshot::Sender<Result<Reply, Status>>;

/// The calls in progress.
#[derive(Default)]
struct CallTable {
    state: Mutex<TableState>,
    has_unsent: Notify,
}

#[derive(Default)]
struct TableState {
    last_id: u64,
    /// Ids increase, so the first request is the oldest.
    unsent: BTreeMap<u64, UnsentRequest>,
    callers: HashMap<u64, ReplySender>,
    /// Why the stream has ended.
    error: Option<Status>,
}

struct UnsentRequest {
    envelope: Envelope,
    started: Instant,
    ttl: Duration,
}

/// Removes a call from the table when its caller stops waiting.
struct CallGuard {
    table: Arc<CallTable>,
    id: u64,
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        state.unsent.remove(&self.id);
        state.callers.remove(&self.id);
    }
}

impl CallTable {
    fn insert(
        self: &Arc<Self>,
        request: UnsentRequest,
        caller: ReplySender,
    ) -> Result<CallGuard, Status> {
        let mut state = self.state.lock();
        if let Some(status) = &state.error {
            return Err(status.clone());
        }

        state.last_id += 1;
        let id = state.last_id;
        state.unsent.insert(id, request);
        state.callers.insert(id, caller);
        drop(state);

        self.has_unsent.notify_one();
        Ok(CallGuard {
            table: self.clone(),
            id,
        })
    }

    /// Takes the oldest unsent request whose time limit has not expired.
    fn pop_unsent(&self) -> Option<CallRequest> {
        let mut state = self.state.lock();
        loop {
            let (id, request) = state.unsent.pop_first()?;
            if let Some(remaining) = request.ttl.checked_sub(request.started.elapsed()) {
                // The time is rounded up, so that the receiver does not give up before the caller.
                let timeout_ms = u32::try_from(remaining.as_millis() + 1).unwrap_or(u32::MAX);
                return Some(CallRequest {
                    id,
                    envelope: Some(request.envelope),
                    timeout_ms,
                });
            }
        }
    }

    /// Passes a response to its caller, unless the caller has stopped waiting.
    fn complete(&self, response: CallResponse) {
        let caller = self.state.lock().callers.remove(&response.id);
        if let Some(caller) = caller {
            let _ = caller.send(Ok(response.reply.unwrap_or_default()));
        }
    }

    /// Fails all present and future calls.
    fn close(&self, status: Status) {
        let mut state = self.state.lock();
        state.unsent.clear();
        for (_, caller) in state.callers.drain() {
            let _ = caller.send(Err(status.clone()));
        }
        state.error = Some(status);
    }
}

/// Opens the stream, and reads its responses until it ends.
async fn run(mut client: PeerClient<H2Service>, table: Arc<CallTable>) {
    let opened = client.calls(request_batches(table.clone())).await;
    let status = match opened {
        Ok(responses) => match read_responses(responses.into_inner(), &table).await {
            Ok(()) => Status::unavailable("the broker ended the stream of calls"),
            Err(status) => status,
        },
        Err(status) => status,
    };
    table.close(status);
}

fn request_batches(table: Arc<CallTable>) -> impl Stream<Item = Batch> + Send {
    stream::unfold(table, next_batch)
}

async fn next_batch(table: Arc<CallTable>) -> Option<(Batch, Arc<CallTable>)> {
    loop {
        let batch = Batch::from_messages(iter::from_fn(|| table.pop_unsent()));
        if !batch.messages.is_empty() {
            return Some((batch, table));
        }
        table.has_unsent.notified().await;
        // tokio runs a task right after the one that woke it, so each request would be sent alone. Yielding lets the
        // other tasks that are ready add theirs.
        yield_now().await;
    }
}

async fn read_responses(mut batches: Streaming<Batch>, table: &CallTable) -> Result<(), Status> {
    while let Some(mut batch) = batches.message().await? {
        while let Some(response) = batch.pop::<CallResponse>()? {
            table.complete(response);
        }
    }
    Ok(())
}
