//! Sends a queue request to the leader of the partition, which may be this broker.
//!
//! The request is retried while the leader changes. The time limit is the same as for storing a record.

use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_queue::{GroupDelivery, MessageSelector};
use aklight_raft::{PeerError, Role, RpcKind};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::handler::serve;
use super::request::{QueueRequest, QueueResponse, decode_response};
use crate::error::StoreError;
use crate::partition::{PRODUCE_TIMEOUT, Partition};

/// The backoff before a request is retried. It is much shorter than an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// If too many workers already wait at other brokers, a worker polls the local replica of its queue at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends a request to the leader and returns the response. `remote_polls` limits the number of workers that wait at
/// other brokers. Each such worker occupies one of the limited streams of a connection between brokers.
///
/// # Errors
/// When no leader responds in time, or the leader has no space for the records.
#[boxed]
pub async fn send_to_leader(
    partition: &Partition,
    mut request: QueueRequest,
    remote_polls: Option<&Semaphore>,
) -> Result<QueueResponse, StoreError> {
    let deadline = Instant::now() + request.wait();
    let mut error =
        StoreError::Unavailable("no leader of the partition responds: try again".to_owned());
    let attempts = send_with_retries(partition, &mut request, deadline, remote_polls, &mut error);
    let response = timeout_at(deadline + PRODUCE_TIMEOUT, attempts).await;
    if let Ok(response) = response {
        return response;
    }

    // The last attempt may still take effect, unless there was no leader.
    if partition.group().role() == Role::NoLeader {
        return Err(error);
    }
    let reason = match error {
        StoreError::Unknown(reason) => reason,
        _ => "no majority of brokers has responded within the time limit".to_owned(),
    };
    Err(StoreError::Unknown(reason))
}

/// Repeats a request until there is a final response. `error` is what the caller reports if it stops waiting.
async fn send_with_retries(
    partition: &Partition,
    request: &mut QueueRequest,
    deadline: Instant,
    remote_polls: Option<&Semaphore>,
    error: &mut StoreError,
) -> Result<QueueResponse, StoreError> {
    let mut roles = partition.group().roles();
    loop {
        let role = *roles.borrow_and_update();
        let response = match role {
            Role::Leader(_) => Some(serve(partition, with_remaining_wait(request, deadline)).await),
            Role::Follower(leader) => tokio::select! {
                biased;
                response = send_remote(partition, leader, request, deadline, remote_polls) => response,
                // The wait continues while no leader is known, because the previous leader may still respond.
                _ = roles.wait_for(|current| ![role, Role::NoLeader].contains(current)) => {
                    Some(Err(StoreError::Unknown("the leader of the partition changed".into())))
                }
            },
            Role::NoLeader => None,
        };
        match response {
            Some(Err(unknown @ StoreError::Unknown(_))) => *error = unknown,
            // An earlier `Unknown` error is kept, because the caller must learn that the request may have taken
            // effect.
            Some(Err(StoreError::Unavailable(_))) if matches!(*error, StoreError::Unknown(_)) => {}
            Some(Err(other @ StoreError::Unavailable(_))) => *error = other,
            Some(Ok(response)) if response.messages.is_empty() && Instant::now() < deadline => {}
            Some(response) => return response,
            None => {}
        }

        if *roles.borrow() == role {
            let _ = timeout(RETRY_INTERVAL, roles.changed()).await;
        }
    }
}

/// Returns a copy of the request. A request for messages first gets its waiting time set to end at `deadline`.
fn with_remaining_wait(request: &mut QueueRequest, deadline: Instant) -> QueueRequest {
    if let QueueRequest::Receive { params, .. } = request {
        let remaining = deadline.saturating_duration_since(Instant::now());
        params.wait_ms = u32::try_from(remaining.as_micros().div_ceil(1000)).unwrap_or(u32::MAX);
    }
    request.clone()
}

/// Sends the request to a leader on another broker. Returns `None` if the leader refused it without acting on it.
async fn send_remote(
    partition: &Partition,
    leader: BrokerId,
    request: &mut QueueRequest,
    deadline: Instant,
    remote_polls: Option<&Semaphore>,
) -> Option<Result<QueueResponse, StoreError>> {
    let permit = match remote_polls {
        Some(remote_polls) => acquire_remote_poll(partition, request, deadline, remote_polls).await,
        None => None,
    };
    let wait_until = if permit.is_some() {
        deadline
    } else {
        Instant::now()
    };
    let request = with_remaining_wait(request, wait_until);

    let kind = if request.wait().is_zero() {
        RpcKind::Queue
    } else {
        RpcKind::Receive
    };
    let body = serde_json::to_vec(&request).unwrap_or_default().into();
    let ttl = request.wait() + PRODUCE_TIMEOUT;
    match partition
        .peers
        .call(leader, partition.group().id(), kind, body, ttl)
        .await
    {
        Ok(response) => Some(decode_response(response)),
        Err(PeerError::Refused(reason)) => {
            tracing::debug!(%reason, "the leader refuses a request about queues");
            None
        }
        Err(error) => Some(Err(StoreError::Unknown(format!("broker {leader} {error}")))),
    }
}

/// Waits for a permit from `remote_polls`, which allows a worker to wait for messages at the leader. Returns `None` if
/// the local replica of the queue shows a message first, or if the deadline has passed.
async fn acquire_remote_poll<'a>(
    partition: &Partition,
    request: &QueueRequest,
    deadline: Instant,
    remote_polls: &'a Semaphore,
) -> Option<SemaphorePermit<'a>> {
    let QueueRequest::Receive { queue, .. } = request else {
        return None;
    };
    let has_message = || {
        let (table, now) = partition.queues.advanced_table();
        table.get(queue.as_str()).is_some_and(|queue| {
            !MessageSelector::new(queue, now)
                .pick(1, GroupDelivery::OneMessage)
                .is_empty()
        })
    };
    while Instant::now() < deadline {
        let permit = remote_polls.try_acquire().ok();
        if permit.is_some() || has_message() {
            return permit;
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}
