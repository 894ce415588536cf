//! Serves one Kafka connection.
//!
//! ```text
//! socket ─▶ RequestReader ─▶ queue ─▶ write_responses ─▶ socket
//! ```
//!
//! `RequestReader` passes records to their partitions at once, and queues all other requests. Small Produce requests
//! that arrive together are one item of the queue. `write_responses` takes one item after another, so responses keep
//! the order of the requests. It writes all Produce responses that are ready at once. Both run in one task, and end
//! when the client disconnects.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use aklight_common::boxed;
use aklight_net::framed::{ClientConnection, Frame, FrameReader, FrameWriter, LOGIN_TIMEOUT};
use bytes::Bytes;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::codec::request::{Request, RequestHeader};
use super::codec::wire::{Encoder, frame_length};
use super::fetch::{self, FetchScanState};
use super::login::{self, begin_response, decode, send};
use super::produce::{self, PendingProduce, ProduceRequest};
use super::produce_cache::ProduceCache;
use super::server::{KafkaClient, KafkaServer, LARGE_BYTES};
use super::{admin, configs, groups, inspection, offsets, oversized, topics, transactions};

/// The maximum length of a request in bytes. Clients send at most 1 MiB by default.
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// The maximum number of items that wait for their responses, and the memory that they may take, in bytes. An item
/// above the memory limit is accepted when no other item is waiting.
const QUEUED_MAX: usize = 256;
const QUEUED_BYTES_MAX: usize = 2 << 20;

/// The maximum number of requests in one item. Such an item takes about a quarter of `QUEUED_BYTES_MAX`.
const ITEM_REQUESTS_MAX: usize = 512;

/// How long queued requests are still processed after their client has disconnected. One of them may commit an offset.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

enum QueuedRequest {
    /// Produce requests whose records are being stored.
    Produced(PendingProduce),
    /// The response to a request that was too large.
    Refused(Vec<u8>),
    /// Any other request. If it is large, the permit counts it against the memory limit of all Kafka connections.
    Other(Bytes, Option<OwnedSemaphorePermit>),
}

/// A queued request, and the permit that counts its size against the connection's memory limit.
type RequestWithPermit = (QueuedRequest, OwnedSemaphorePermit);

/// Serves one client. `listener` is the index of the listener that accepted the client.
///
/// # Errors
/// When the client has disconnected, was refused, or has violated the protocol.
#[boxed]
pub async fn serve_connection(
    connection: ClientConnection,
    server: Arc<KafkaServer>,
    listener: usize,
) -> io::Result<()> {
    let permit = connection.permit.clone();
    let store = server.shared.store.clone();
    // This precedes the first response, so the client cannot have given up on the connection yet.
    let position = server.connection_order.next(store.coordinator_epoch());
    let (mut input, mut output) = server.shared.split(connection, frame_length);
    let mut login_timeout = LOGIN_TIMEOUT;
    if store.authenticator().allows_anonymous() {
        input.set_authenticated(REQUEST_BYTES_MAX);
        login_timeout = Duration::MAX;
    }

    let login = login::authenticate(&server.shared, permit.peer_ip(), &mut input, &mut output);
    let login = store
        .stopping()
        .run_until_cancelled(Box::pin(timeout(login_timeout, login)));
    let Some(Ok(authenticated)) = login.await else {
        return Ok(());
    };
    let ((handle, _connection_guard), first) = authenticated?;
    permit.set_busy(true);
    input.set_authenticated(REQUEST_BYTES_MAX);

    let client = KafkaClient {
        server,
        handle,
        listener,
        host: permit.peer_ip().to_string(),
        first_sequences: Default::default(),
        position,
        request_epoch: Default::default(),
    };

    let (queue, queued) = mpsc::channel(QUEUED_MAX);
    let serving = async {
        let mut writing = Box::pin(write_responses(&client, queued, output));
        let mut reader = RequestReader {
            input,
            frames: first.into_iter().collect(),
            queue,
            memory: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            cache: ProduceCache::default(),
            unthrottled: Usage::default(),
        };
        let mut stopped = pin!(store.stopping().cancelled());

        // `writing` is polled after each change of the queue, which `next_queued` relies on.
        let result = loop {
            tokio::select! {
                biased;
                result = &mut writing => return result,
                () = &mut stopped => break Ok(()),
                result = reader.queue_next(&client) => if result.is_err() {
                    break result;
                },
            }
        };

        drop(reader);
        match result {
            // When the broker stops, the requests that were queued still get a response.
            Ok(()) => writing.await,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                timeout(DRAIN_TIMEOUT, writing).await.unwrap_or(Err(error))
            }
            Err(error) => Err(error),
        }
    };
    tokio::select! {
        result = serving => result,
        _ = client.handle.principal().revoked() => Ok(()),
    }
}

/// Reads the requests of a connection, and queues them.
struct RequestReader {
    input: FrameReader,
    /// The frames that arrived together, as far as they are not queued yet.
    frames: VecDeque<Frame>,
    queue: mpsc::Sender<RequestWithPermit>,
    memory: Arc<Semaphore>,
    cache: ProduceCache,
    /// The last item, which the account's rate limits have not counted yet.
    unthrottled: Usage,
}

/// What an item of the queue counts towards the rate limits.
#[derive(Default)]
struct Usage {
    requests: u64,
    bytes: u64,
}

impl RequestReader {
    /// Adds one item to the queue, and then returns without waiting again. This method is not cancel-safe.
    async fn queue_next(&mut self, client: &KafkaClient) -> io::Result<()> {
        let Self {
            input,
            frames,
            queue,
            memory,
            cache,
            unthrottled,
        } = self;
        let principal = client.handle.principal();
        principal
            .throttle(unthrottled.requests, unthrottled.bytes)
            .await;

        if frames.is_empty() {
            // An idle connection keeps no memory for frames.
            frames.shrink_to_fit();
            let frame = match input.next().await {
                Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                    let (length, frame) = input.oversized_frame();
                    let limit =
                        client.server.shared.stall_timeout * (length / REQUEST_BYTES_MAX) as u32;
                    let refusing =
                        Box::pin(timeout(limit, oversized::refuse(frame, REQUEST_BYTES_MAX)));
                    let response = refusing.await??.ok_or(error)?;
                    let (slot, permit) = reserve_slot(queue, memory, response.len()).await?;
                    slot.send((QueuedRequest::Refused(response), permit));
                    client.server.shared.store.stats().commands_refused.inc();
                    *unthrottled = Usage {
                        requests: 1,
                        bytes: length as u64,
                    };
                    return Ok(());
                }
                frame => frame?,
            };

            let mut bytes = frame.bytes.len();
            frames.push_back(frame);
            while bytes < LARGE_BYTES
                && frames.len() < ITEM_REQUESTS_MAX
                && let Some(frame) = input.buffered()
            {
                bytes += frame.bytes.len();
                frames.push_back(frame);
            }
        }

        // A rate limit is applied after each item, so a large item would exceed it.
        let count_max = if principal.is_rate_limited() {
            1
        } else {
            ITEM_REQUESTS_MAX
        };
        let requests = decode_produce_requests(frames, count_max)?;
        let count = requests.len().max(1);
        let mut bytes: usize = frames
            .iter()
            .take(count)
            .map(|frame| frame.bytes.len())
            .sum();
        let stats = client.server.shared.store.stats();
        stats.bytes_received.inc_by(bytes as u64);

        if requests.is_empty() {
            drop(requests);
            let frame = frames[0].bytes.clone();
            let queued = QueuedRequest::Other(frame, client.server.reserve(bytes)?);
            frames.pop_front();
            let (slot, permit) = reserve_slot(queue, memory, bytes).await?;
            slot.send((queued, permit));
        } else {
            let pending_bytes: usize = requests.iter().map(|request| request.pending_bytes).sum();
            let reserving = reserve_slot(queue, memory, pending_bytes);
            // A large frame holds memory that other producers need. So its wait for a slot in the queue has a time
            // limit.
            let (slot, permit) = if count == 1 && bytes > LARGE_BYTES {
                timeout(client.server.shared.stall_timeout, reserving).await??
            } else {
                reserving.await?
            };
            let pending = produce::begin(client, cache, requests).await;
            bytes = bytes.max(pending.bytes);
            slot.send((QueuedRequest::Produced(pending), permit));
            frames.drain(..count);
        }

        *unthrottled = Usage {
            requests: count as u64,
            bytes: bytes as u64,
        };
        Ok(())
    }
}

/// Returns the Produce requests at the beginning of `frames` that can be stored together. Only an invalid first frame
/// is an error.
fn decode_produce_requests(
    frames: &VecDeque<Frame>,
    count_max: usize,
) -> io::Result<Vec<ProduceRequest<'_>>> {
    let mut decoded = frames
        .iter()
        .take(count_max)
        .map(|frame| ProduceRequest::decode(&frame.bytes));
    let Some(first) = decoded.next().transpose()?.flatten() else {
        return Ok(Vec::new());
    };
    let mut requests = vec![first];
    if requests[0].is_small() {
        requests.extend(
            decoded.map_while(|result| result.ok().flatten().filter(ProduceRequest::is_small)),
        );
    }
    Ok(requests)
}

/// Waits until the connection's queue and memory have capacity for a request of `bytes`.
async fn reserve_slot<'a>(
    queue: &'a mpsc::Sender<RequestWithPermit>,
    memory: &Arc<Semaphore>,
    bytes: usize,
) -> io::Result<(mpsc::Permit<'a, RequestWithPermit>, OwnedSemaphorePermit)> {
    let permit = memory
        .clone()
        .acquire_many_owned(bytes.min(QUEUED_BYTES_MAX) as u32)
        .await;
    let slot = queue.reserve().await.map_err(io::Error::other)?;
    Ok((slot, permit.map_err(io::Error::other)?))
}

/// Waits for the next item of the queue. The caller must be polled after each change of the queue, because this
/// registers no waker. A task that wakes itself also wakes another thread, which costs several system calls.
async fn next_queued(queued: &mut mpsc::Receiver<RequestWithPermit>) -> Option<RequestWithPermit> {
    poll_fn(|_| match queued.try_recv() {
        Err(TryRecvError::Empty) => Poll::Pending,
        received => Poll::Ready(received.ok()),
    })
    .await
}

/// Waits for `future`. If it is not ready at once, first writes the responses that are buffered.
async fn flush_before_waiting<F: Future>(
    output: &mut FrameWriter,
    future: F,
) -> io::Result<F::Output> {
    let mut future = pin!(future);
    if !output.bytes.is_empty() {
        if let Poll::Ready(value) = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
            return Ok(value);
        }
        output.send().await?;
    }
    Ok(future.await)
}

async fn write_responses(
    client: &KafkaClient,
    mut queued: mpsc::Receiver<RequestWithPermit>,
    mut output: FrameWriter,
) -> io::Result<()> {
    let mut scan_state = FetchScanState::default();
    while let Some((queued, _permit)) =
        flush_before_waiting(&mut output, next_queued(&mut queued)).await?
    {
        match queued {
            QueuedRequest::Produced(pending) => {
                let (responses, result) =
                    flush_before_waiting(&mut output, pending.respond(client)).await?;
                let _permit = client.server.reserve(responses.len())?;
                output.bytes.extend(responses);
                if result.is_err() || output.bytes.len() > LARGE_BYTES {
                    output.send().await?;
                }
                result?;
            }
            QueuedRequest::Refused(response) => {
                output.bytes.extend(response);
                output.send().await?;
            }
            // This broker cannot reach a quorum. Closing the connection makes the client try another broker.
            QueuedRequest::Other(..) if !client.handle.cluster().has_quorum() => break,
            QueuedRequest::Other(frame, _memory_permit) => {
                if !output.bytes.is_empty() {
                    output.send().await?;
                }
                let (header, request) = decode(&frame)?;
                let mut out = begin_response(header);
                let _permit = match request {
                    Request::Fetch(fetch) => scan_state.fetch(client, fetch, &mut out).await,
                    other => {
                        Box::pin(respond(client, header, other, &mut out)).await?;
                        client.server.reserve(out.bytes.len())?
                    }
                };
                send(&mut output, out).await?;
            }
        }
    }
    output.close().await
}

async fn respond(
    client: &KafkaClient,
    header: RequestHeader<'_>,
    request: Request<'_>,
    out: &mut Encoder,
) -> io::Result<()> {
    if request.is_for_coordinator() {
        client.begin_coordinator_request().await;
    }
    match request {
        Request::ListOffsets(isolation, requested) => {
            fetch::list_offsets(client, isolation, requested, out).await
        }
        Request::OffsetForLeaderEpoch(requested) => {
            fetch::offset_for_leader_epoch(client, requested, out).await
        }
        Request::Metadata { names, auto_create } => {
            topics::metadata(client, names, auto_create, out).await
        }
        Request::CreateTopics {
            topics,
            validate_only,
        } => admin::create_topics(client, topics, validate_only, out).await,
        Request::CreatePartitions {
            topics,
            validate_only,
        } => admin::create_partitions(client, topics, validate_only, out).await,
        Request::DeleteTopics(names) => admin::delete_topics(client, names, out).await,
        Request::DeleteRecords(requested) => admin::delete_records(client, requested, out).await,
        Request::AlterConfigs(alter) => admin::alter_configs(client, alter, out).await,
        Request::DescribeConfigs(resources) => configs::describe(client, resources, out).await,
        Request::OffsetCommit(member, requested) => {
            offsets::commit(client, member, requested, out).await
        }
        Request::OffsetFetch {
            group,
            topics,
            requires_stable,
        } => offsets::fetch(client, group, topics, requires_stable, out).await,
        Request::FindCoordinator { transactional_id } => {
            groups::find_coordinator(client, transactional_id, out).await
        }
        Request::JoinGroup(join) => groups::join(client, header.client_id, join, out).await,
        Request::SyncGroup(member, assignments) => {
            groups::sync(client, member, assignments, out).await
        }
        Request::Heartbeat(member) => groups::heartbeat(client, member, out).await,
        Request::LeaveGroup(group, members) => groups::leave(client, group, members, out).await,
        Request::ListGroups(filter) => groups::list(client, filter, out),
        Request::OffsetDelete(group, requested) => {
            offsets::delete(client, group, requested, out).await
        }
        Request::DescribeAcls => inspection::describe_acls(out),
        Request::DescribeLogDirs(requested) => {
            inspection::describe_log_dirs(client, requested, out).await
        }
        Request::ListPartitionReassignments(requested) => {
            inspection::list_reassignments(client, requested, out).await
        }
        Request::DescribeProducers(requested) => {
            inspection::describe_producers(client, requested, out).await
        }
        Request::DescribeTransactions(ids) => {
            inspection::describe_transactions(client, ids, out).await
        }
        Request::ListTransactions(filter) => {
            inspection::list_transactions(client, filter, out).await
        }
        Request::DescribeGroups(ids) => groups::describe(client, ids, out),
        Request::DeleteGroups(ids) => groups::delete(client, ids, out).await,
        Request::InitProducerId {
            transactional_id,
            timeout_ms,
            current,
        } => {
            transactions::init_producer_id(client, transactional_id, timeout_ms, current, out).await
        }
        Request::AddPartitionsToTxn(transaction, requested) => {
            transactions::add_partitions(client, transaction, requested, out).await
        }
        Request::AddOffsetsToTxn(transaction, group) => {
            transactions::add_group(client, transaction, group, out).await
        }
        Request::TxnOffsetCommit(transaction, member, requested) => {
            transactions::commit_offsets(client, transaction, member, requested, out).await?
        }
        Request::EndTxn {
            transaction,
            commits,
        } => transactions::end(client, transaction, commits, out).await?,
        Request::ApiVersions { is_supported } => login::api_versions(is_supported, out),
        // Produce and Fetch are handled by the caller.
        Request::Produce { .. }
        | Request::Fetch(_)
        | Request::SaslHandshake(_)
        | Request::SaslAuthenticate(_) => {
            let text = "it tried to log in after other requests";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
    }
    Ok(())
}
