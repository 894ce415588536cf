//! Serves one Kafka connection.
//!
//! ```text
//! socket ─▶ read_requests ─▶ queue ─▶ write_responses ─▶ socket
//! ```
//!
//! `read_requests` passes records to their partitions at once, and queues all other requests. `write_responses` takes
//! one item after another, so responses keep the order of the requests. Both end when the client disconnects.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_net::framed::{ClientConnection, Frame, FrameReader, FrameWriter, LOGIN_TIMEOUT};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::codec::request::{Request, RequestHeader};
use super::codec::wire::{Encoder, frame_length};
use super::error::DUPLICATE_SEQUENCE_NUMBER;
use super::fetch::{self, FetchScanState};
use super::login::{self, begin_response, decode, send};
use super::produce::{self, PendingProduce};
use super::server::{KafkaClient, KafkaServer, LARGE_BYTES};
use super::{groups, offsets, topics};

/// The maximum length of a request in bytes. Clients send at most 1 MiB by default.
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// The maximum number of requests that wait for their response, and the memory that they may take, in bytes. A request
/// above the memory limit is accepted when no other request is waiting.
const QUEUED_MAX: usize = 256;
const QUEUED_BYTES_MAX: usize = 2 << 20;

/// An upper bound for the memory that one partition of a waiting Produce request takes, in bytes.
const ITEM_BYTES: usize = 512;

/// How long queued requests are still processed after their client has disconnected. One of them may commit an offset.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

enum QueuedRequest {
    /// A Produce request whose records are being stored, the beginning of its response, and whether the client expects
    /// a response.
    Produced(PendingProduce, Encoder, bool),
    /// Any other request. If it is large, the permit counts it against the memory limit of all Kafka connections.
    Other(Bytes, Option<OwnedSemaphorePermit>),
}

/// A queued request, and the permit that counts its size against the connection's memory limit.
type RequestWithPermit = (QueuedRequest, OwnedSemaphorePermit);

/// Serves one client. `listener` is the index of the listener that accepted the client.
///
/// # Errors
/// When the client has disconnected, was refused, or has violated the protocol.
pub async fn serve_connection(
    connection: ClientConnection,
    server: Arc<KafkaServer>,
    listener: usize,
) -> io::Result<()> {
    let (permit, store) = (connection.permit.clone(), server.shared.store.clone());
    let (mut input, mut output) = server.shared.split(connection, frame_length);
    let mut login_timeout = LOGIN_TIMEOUT;
    if store.authenticator().allows_anonymous() {
        input.set_authenticated(REQUEST_BYTES_MAX);
        login_timeout = Duration::MAX;
    }
    let login = login::authenticate(&server.shared, permit.peer_ip(), &mut input, &mut output);
    let login = store.stopping().run_until_cancelled(Box::pin(timeout(login_timeout, login)));
    let Some(Ok(authenticated)) = login.await else { return Ok(()) };
    let ((handle, _connection_guard), first) = authenticated?;
    permit.set_busy(true);
    input.set_authenticated(REQUEST_BYTES_MAX);
    let (host, first_sequences) = (permit.peer_ip().to_string(), Default::default());
    let client = KafkaClient { server, handle, listener, host, first_sequences };
    let (queue, queued) = mpsc::channel(QUEUED_MAX);
    let reading = async {
        // When the broker stops, the requests that were read still get a response.
        let Some(result) =
            store.stopping().run_until_cancelled(read_requests(&client, input, first, queue)).await
        else {
            return std::future::pending().await;
        };
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            sleep(DRAIN_TIMEOUT).await;
        }
        result
    };
    tokio::select! {
        read = reading => read,
        result = Box::pin(write_responses(&client, queued, output)) => result,
        _ = client.handle.principal().revoked() => Ok(()),
    }
}

async fn read_requests(
    client: &KafkaClient,
    mut input: FrameReader,
    mut first: Option<Frame>,
    queue: mpsc::Sender<RequestWithPermit>,
) -> io::Result<()> {
    let (principal, memory) =
        (client.handle.principal(), Arc::new(Semaphore::new(QUEUED_BYTES_MAX)));
    loop {
        let frame = match first.take() {
            Some(frame) => frame,
            None => input.next().await?,
        };
        client.server.shared.store.stats().bytes_received.inc_by(frame.bytes.len() as u64);
        let (header, request) = decode(&frame.bytes)?;
        let (items, mut request_bytes) = (request.item_count(), frame.bytes.len());
        if let Request::Produce { is_transactional, acks, topics } = request {
            let bytes = items * ITEM_BYTES + topics.clone().map(|it| it.0.len()).sum::<usize>();
            // A large frame holds memory that other producers need. So its wait for a slot in the queue has a time
            // limit.
            let time_limit = if request_bytes > LARGE_BYTES {
                client.server.shared.stall_timeout
            } else {
                Duration::MAX
            };
            let (slot, permit) =
                timeout(time_limit, reserve_slot(&queue, &memory, bytes)).await??;
            let pending = produce::begin(client, (is_transactional, acks), topics).await;
            request_bytes = request_bytes.max(pending.bytes);
            let queued = QueuedRequest::Produced(pending, begin_response(header), acks != 0);
            slot.send((queued, permit));
            drop(frame);
        } else {
            let queued =
                QueuedRequest::Other(frame.bytes.clone(), client.server.reserve(request_bytes)?);
            drop(frame);
            let (slot, permit) = reserve_slot(&queue, &memory, request_bytes).await?;
            slot.send((queued, permit));
        }
        principal.throttle(1, request_bytes as u64).await;
    }
}

/// Waits until the connection's queue and memory have capacity for a request of `bytes`.
async fn reserve_slot<'a>(
    queue: &'a mpsc::Sender<RequestWithPermit>,
    memory: &Arc<Semaphore>,
    bytes: usize,
) -> io::Result<(mpsc::Permit<'a, RequestWithPermit>, OwnedSemaphorePermit)> {
    let permit = memory.clone().acquire_many_owned(bytes.min(QUEUED_BYTES_MAX) as u32).await;
    Ok((queue.reserve().await.map_err(io::Error::other)?, permit.map_err(io::Error::other)?))
}

async fn write_responses(
    client: &KafkaClient,
    mut queued: mpsc::Receiver<RequestWithPermit>,
    mut output: FrameWriter,
) -> io::Result<()> {
    let mut scan_state = FetchScanState::default();
    while let Some((queued, _permit)) = queued.recv().await {
        match queued {
            QueuedRequest::Produced(pending, mut out, expects_response) => {
                let error = pending.respond(client, &mut out).await;
                let error = error.filter(|error| error.code != DUPLICATE_SEQUENCE_NUMBER);
                client.server.shared.store.stats().commands_refused.inc_by(error.is_some().into());
                match error {
                    _ if expects_response => {
                        let _permit = client.server.reserve(out.bytes.len())?;
                        send(&mut output, out).await?;
                    }
                    // With acks=0, closing the connection is the only way to report an error.
                    Some(error) => {
                        return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                    }
                    None => {}
                }
            }
            // This broker cannot reach a quorum. Closing the connection makes the client try another broker.
            QueuedRequest::Other(..) if !client.handle.has_quorum() => break,
            QueuedRequest::Other(frame, _memory_permit) => {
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
    match request {
        Request::ListOffsets(requested) => fetch::list_offsets(client, requested, out).await,
        Request::OffsetForLeaderEpoch(requested) => {
            fetch::offset_for_leader_epoch(client, requested, out).await
        }
        Request::Metadata { names, auto_create } => {
            topics::metadata(client, names, auto_create, out).await
        }
        Request::CreateTopics { names, validate_only } => {
            topics::create(client, names, validate_only, out).await
        }
        Request::DeleteTopics(names) => topics::delete(client, names, out).await,
        Request::DescribeConfigs(resources) => topics::describe_configs(client, resources, out),
        Request::OffsetCommit(member, requested) => {
            offsets::commit(client, member, requested, out).await
        }
        Request::OffsetFetch(group, requested) => {
            offsets::fetch(client, group, requested, out).await
        }
        Request::FindCoordinator { is_transactional } => {
            groups::find_coordinator(client, is_transactional, out)
        }
        Request::JoinGroup(join) => groups::join(client, header.client_id, join, out).await,
        Request::SyncGroup(member, assignments) => {
            groups::sync(client, member, assignments, out).await
        }
        Request::Heartbeat(member) => groups::heartbeat(client, member, out).await,
        Request::LeaveGroup(group, members) => groups::leave(client, group, members, out).await,
        Request::ListGroups => groups::list(client, out),
        Request::DescribeGroups(ids) => groups::describe(client, ids, out),
        Request::DeleteGroups(ids) => groups::delete(client, ids, out).await,
        Request::InitProducerId { is_transactional } => {
            produce::init_producer_id(is_transactional, out)
        }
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
