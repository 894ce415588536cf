//! Serves one Kafka connection.
//!
//! ```text
//! socket ─▶ read ─▶ queue of `Work` ─▶ answer ─▶ socket
//! ```
//!
//! `read` passes records to their partitions at once, and queues all other requests. `answer` takes one item after
//! another, so responses keep the order of the requests. Both end when the client leaves.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::code::DUPLICATE_SEQUENCE_NUMBER;
use super::door::{Client, KafkaDoor, LARGE_BYTES};
use super::fetch::{self, Fetching};
use super::login::{self, decode, response, send};
use super::produce::{self, Produced};
use super::request::{Header, Request};
use super::wire::{Out, length};
use super::{groups, offsets, topics};
use crate::doors::framed::{Frame, Input, LOGIN_WAIT, Link, Output};

/// The maximum length of a request in bytes. Clients send at most 1 MiB unless they are told otherwise.
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// The maximum number of requests that wait for their response, and the memory that they may take, in bytes. A request
/// above the memory limit is accepted when no other request is waiting.
const WORK_MAX: usize = 256;
const WORK_BYTES_MAX: usize = 2 << 20;

/// An upper bound for the memory that one partition of a waiting Produce request takes, in bytes.
const ITEM_BYTES: usize = 512;

/// How long queued requests are still processed after their client has left. One of them may commit an offset.
const LAST_WORK: Duration = Duration::from_secs(1);

enum Work {
    /// A Produce request whose records are being stored, the beginning of its response, and whether the client expects
    /// a response.
    Produced(Produced, Out, bool),
    /// Any other request. If it is large, the permit counts it against the memory limit of all Kafka connections.
    Other(Bytes, Option<OwnedSemaphorePermit>),
}

/// A queued request, and the permit that counts its size against the connection's memory limit.
type Queued = (Work, OwnedSemaphorePermit);

/// Serves one client. `listener` is the index of the listener that accepted the client.
///
/// # Errors
/// When the client has left, was refused, or has broken the protocol.
pub async fn converse(link: Link, door: Arc<KafkaDoor>, listener: usize) -> io::Result<()> {
    let (place, store) = (link.place.clone(), door.common.store.clone());
    let (mut input, mut output) = door.common.open(link, length);
    let mut login_wait = LOGIN_WAIT;
    if store.gate().is_open() {
        input.admit(REQUEST_BYTES_MAX);
        login_wait = Duration::MAX;
    }
    let admitting =
        timeout(login_wait, login::admit(&door.common, place.from(), &mut input, &mut output));
    let Some(Ok(admitted)) = store.stopping().run_until_cancelled(Box::pin(admitting)).await else {
        return Ok(());
    };
    let ((access, _counted), first) = admitted?;
    place.serve(true);
    input.admit(REQUEST_BYTES_MAX);
    let client = Client {
        door,
        access,
        listener,
        host: place.from().to_string(),
        firsts: Default::default(),
    };
    let (queue, work) = mpsc::channel(WORK_MAX);
    let reading = async {
        // When the broker stops, the requests that were read are still answered.
        let Some(left) =
            store.stopping().run_until_cancelled(read(&client, input, first, queue)).await
        else {
            return std::future::pending().await;
        };
        if left.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            sleep(LAST_WORK).await;
        }
        left
    };
    tokio::select! {
        read = reading => read,
        answered = Box::pin(answer(&client, work, output)) => answered,
        _ = client.access.caller().revoked() => Ok(()),
    }
}

async fn read(
    client: &Client,
    mut input: Input,
    mut first: Option<Frame>,
    queue: mpsc::Sender<Queued>,
) -> io::Result<()> {
    let (caller, memory) = (client.access.caller(), Arc::new(Semaphore::new(WORK_BYTES_MAX)));
    loop {
        let frame = match first.take() {
            Some(frame) => frame,
            None => input.next().await?,
        };
        client.door.common.store.stats().bytes_received.inc_by(frame.bytes.len() as u64);
        let (header, request) = decode(&frame.bytes)?;
        let (items, mut sent) = (request.items(), frame.bytes.len());
        if let Request::Produce { is_transactional, acks, topics } = request {
            let bytes = items * ITEM_BYTES + topics.clone().map(|it| it.0.len()).sum::<usize>();
            // A large frame holds memory that other producers need. So its wait for room in the queue has a time limit.
            let patience =
                if sent > LARGE_BYTES { client.door.common.stalled_max } else { Duration::MAX };
            let (room, share) = timeout(patience, room_in(&queue, &memory, bytes)).await??;
            let produced = produce::begin(client, (is_transactional, acks), topics).await;
            sent = sent.max(produced.bytes);
            room.send((Work::Produced(produced, response(header), acks != 0), share));
            drop(frame);
        } else {
            let work = Work::Other(frame.bytes.clone(), client.door.reserve(sent)?);
            drop(frame);
            let (room, share) = room_in(&queue, &memory, sent).await?;
            room.send((work, share));
        }
        caller.pace(1, sent as u64).await;
    }
}

/// Waits until the connection's queue and memory have room for a request of `bytes`.
async fn room_in<'a>(
    queue: &'a mpsc::Sender<Queued>,
    memory: &Arc<Semaphore>,
    bytes: usize,
) -> io::Result<(mpsc::Permit<'a, Queued>, OwnedSemaphorePermit)> {
    let share = memory.clone().acquire_many_owned(bytes.min(WORK_BYTES_MAX) as u32).await;
    Ok((queue.reserve().await.map_err(io::Error::other)?, share.map_err(io::Error::other)?))
}

async fn answer(
    client: &Client,
    mut work: mpsc::Receiver<Queued>,
    mut output: Output,
) -> io::Result<()> {
    let mut fetching = Fetching::default();
    while let Some((work, _share)) = work.recv().await {
        match work {
            Work::Produced(produced, mut out, is_expected) => {
                let refusal = produced.answer(client, &mut out).await;
                let refusal = refusal.filter(|refusal| refusal.code != DUPLICATE_SEQUENCE_NUMBER);
                client.door.common.store.stats().commands_refused.inc_by(refusal.is_some().into());
                match refusal {
                    _ if is_expected => {
                        let _share = client.door.reserve(out.bytes.len())?;
                        send(&mut output, out).await?;
                    }
                    // With acks=0, closing the connection is the only way to report an error.
                    Some(refusal) => {
                        return Err(io::Error::new(io::ErrorKind::InvalidData, refusal));
                    }
                    None => {}
                }
            }
            // This broker cannot reach a majority. Closing the connection makes the client try another broker.
            Work::Other(..) if !client.access.hears_majority() => break,
            Work::Other(frame, _large) => {
                let (header, request) = decode(&frame)?;
                let mut out = response(header);
                let _share = match request {
                    Request::Fetch(fetch) => fetching.fetch(client, fetch, &mut out).await,
                    other => {
                        Box::pin(respond(client, header, other, &mut out)).await?;
                        client.door.reserve(out.bytes.len())?
                    }
                };
                send(&mut output, out).await?;
            }
        }
    }
    output.close().await
}

async fn respond(
    client: &Client,
    header: Header<'_>,
    request: Request<'_>,
    out: &mut Out,
) -> io::Result<()> {
    match request {
        Request::ListOffsets(asked) => fetch::list_offsets(client, asked, out).await,
        Request::OffsetForLeaderEpoch(asked) => fetch::end_of_epoch(client, asked, out).await,
        Request::Metadata { names, creates } => topics::metadata(client, names, creates, out).await,
        Request::CreateTopics { names, only_validates } => {
            topics::create(client, names, only_validates, out).await
        }
        Request::DeleteTopics(names) => topics::delete(client, names, out).await,
        Request::DescribeConfigs(resources) => topics::configs(client, resources, out),
        Request::OffsetCommit(who, asked) => offsets::commit(client, who, asked, out).await,
        Request::OffsetFetch(group, asked) => offsets::fetch(client, group, asked, out).await,
        Request::FindCoordinator { is_transactional } => {
            groups::find_coordinator(client, is_transactional, out)
        }
        Request::JoinGroup(join) => groups::join(client, header.client_id, join, out).await,
        Request::SyncGroup(who, assignments) => groups::sync(client, who, assignments, out).await,
        Request::Heartbeat(who) => groups::heartbeat(client, who, out).await,
        Request::LeaveGroup(group, members) => groups::leave(client, group, members, out).await,
        Request::ListGroups => groups::list(client, out),
        Request::DescribeGroups(ids) => groups::describe(client, ids, out),
        Request::DeleteGroups(ids) => groups::delete(client, ids, out).await,
        Request::InitProducerId { is_transactional } => {
            produce::init_producer(is_transactional, out)
        }
        Request::ApiVersions { is_known } => login::api_versions(is_known, out),
        // Produce and Fetch are answered by the caller.
        Request::Produce { .. }
        | Request::Fetch(_)
        | Request::SaslHandshake(_)
        | Request::SaslAuthenticate(_) => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it tried to log in after other requests",
            ));
        }
    }
    Ok(())
}
