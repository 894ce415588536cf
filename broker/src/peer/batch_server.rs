//! Serves a stream of batched calls: runs each call in a task of its own, and returns the responses in batches as they
//! become ready.
//!
//! The sender does not report that it has stopped waiting. Each request therefore carries its time limit, after which
//! its handler is dropped. Otherwise, the calls of one stalled Raft group would use up the limits of all groups.
//!
//! Invariant: The requests in progress take at most [`BYTES_MAX`], and so do the responses that wait to be sent. A
//! request is in progress until its response is in a batch. At the first limit, the stream is not read. At the second,
//! a long response is replaced with an error, because its memory is already allocated and waiting would not free it.

use std::iter;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::transport::PeerError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use prost::Message as _;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::yield_now;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::wire::{Batch, CallRequest, CallResponse, Envelope, Reply};
use super::{WIRE_BYTES_MAX, stopping_status};

/// The maximum number of calls in progress. It allows for three calls of each of 10,000 Raft groups.
pub(super) const CALLS_MAX: usize = 1 << 15;

/// The maximum number of bytes of the requests in progress, and also of the responses that wait to be sent.
const BYTES_MAX: usize = 128 << 20;

// The longest message must fit, or it would wait forever.
const _: () = assert!(WIRE_BYTES_MAX <= BYTES_MAX);

/// The least number of bytes that a call counts as, so that one semaphore limits both the calls and their bytes. It
/// covers the call's task and a short response.
const CALL_BYTES_MIN: usize = BYTES_MAX / CALLS_MAX;

/// A response that waits to be sent.
struct PendingResponse {
    response: CallResponse,
    _request_permit: OwnedSemaphorePermit,
    _response_permit: Option<OwnedSemaphorePermit>,
}

/// Passes the requests in `batches` to `respond`, and returns the batches of responses. After an error, or once
/// `stopping` is cancelled, the calls in progress are completed before the stream ends. Dropping it cancels them.
pub(super) fn serve_batches(
    batches: Streaming<Batch>,
    respond: impl Fn(Envelope) -> BoxFuture<'static, Reply> + Send + 'static,
    stopping: CancellationToken,
) -> BoxStream<'static, Result<Batch, Status>> {
    // The permits limit the length of this channel. It ends when the reader and all calls have dropped their senders.
    let (sender, receiver) = mpsc::unbounded_channel();
    let reading = read_requests(batches, respond, sender.clone()).boxed();
    let reader = tokio::spawn(async move {
        tokio::select! {
            read = reading => read.err(),
            () = stopping.cancelled() => Some(stopping_status()),
            () = sender.closed() => None,
        }
    });
    let error = stream::once(reader).filter_map(|ended| {
        let status = ended.unwrap_or_else(|error| Some(Status::internal(error.to_string())));
        ready(status.map(Err::<Batch, Status>))
    });
    stream::unfold(receiver, next_batch).chain(error).boxed()
}

async fn read_requests(
    mut batches: Streaming<Batch>,
    respond: impl Fn(Envelope) -> BoxFuture<'static, Reply> + Send + 'static,
    responses: UnboundedSender<PendingResponse>,
) -> Result<(), Status> {
    let request_bytes = Arc::new(Semaphore::new(BYTES_MAX));
    let response_bytes = Arc::new(Semaphore::new(BYTES_MAX));
    while let Some(mut batch) = batches.message().await? {
        while let Some(request) = batch.pop::<CallRequest>()? {
            let bytes = permit_count(request.encoded_len().max(CALL_BYTES_MIN));
            let permit = request_bytes.clone().acquire_many_owned(bytes).await;
            let permit = permit.map_err(|error| Status::internal(error.to_string()))?;

            let CallRequest {
                id,
                envelope,
                timeout_ms,
            } = request;
            let mut envelope =
                envelope.ok_or_else(|| Status::invalid_argument("a request has no envelope"))?;

            // A slice would keep the whole batch in memory, which the permit does not cover.
            envelope.body = Bytes::copy_from_slice(&envelope.body);
            let call = Call {
                id,
                timeout_ms,
                permit,
                responses: responses.clone(),
                response_bytes: response_bytes.clone(),
            };
            tokio::spawn(call.run(respond(envelope)));
        }
    }
    Ok(())
}

/// A call in progress.
struct Call {
    id: u64,
    timeout_ms: u32,
    permit: OwnedSemaphorePermit,
    responses: UnboundedSender<PendingResponse>,
    response_bytes: Arc<Semaphore>,
}

impl Call {
    async fn run(self, handler: BoxFuture<'static, Reply>) {
        let Self {
            id,
            timeout_ms,
            permit,
            responses,
            response_bytes,
        } = self;
        let ttl = Duration::from_millis(u64::from(timeout_ms));
        let handled = tokio::select! {
            biased;
            handled = timeout(ttl, AssertUnwindSafe(handler).catch_unwind()) => handled,
            () = responses.closed() => return,
        };
        let mut reply = match handled {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => unknown_outcome("the handler panicked: see that broker's log"),
            // The caller has given up, but the response shows that the connection works.
            Err(_) => unknown_outcome("the request was not handled within its time limit"),
        };

        let bytes = permit_count(reply.encoded_len().saturating_sub(CALL_BYTES_MIN));
        let response_permit = response_bytes.try_acquire_many_owned(bytes).ok();
        if response_permit.is_none() {
            reply = unknown_outcome("too many responses wait to be read: retry later");
        }

        // Sending fails only if the stream has ended.
        let _ = responses.send(PendingResponse {
            response: CallResponse {
                id,
                reply: Some(reply),
            },
            _request_permit: permit,
            _response_permit: response_permit,
        });
    }
}

async fn next_batch(
    mut responses: UnboundedReceiver<PendingResponse>,
) -> Option<(Result<Batch, Status>, UnboundedReceiver<PendingResponse>)> {
    let first = responses.recv().await?;
    // Lets the other calls that are ready add their responses, as the sender does for its requests.
    yield_now().await;
    let pending = iter::once(first).chain(iter::from_fn(|| responses.try_recv().ok()));
    let batch = Batch::from_messages(pending.map(|pending| pending.response));
    Some((Ok(batch), responses))
}

fn permit_count(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn unknown_outcome(reason: &str) -> Reply {
    Reply::from(Err::<Bytes, _>(PeerError::Unreachable(reason.to_owned())))
}
