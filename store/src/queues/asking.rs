//! Sends a request about queues to the leader of the partition, which may be this broker.
//!
//! The request is repeated while the leader changes. The time limit is the same as for storing a record.

use std::time::Duration;

use aklight_common::{BrokerId, Offset};
use aklight_queue::Offers;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::request::{QueueAnswer, Request, decode_answer};
use super::serving::serve;
use crate::error::StoreError;
use crate::partition::{PRODUCE_WAIT, Partition};
use crate::replication::{Kind, PeerError, Role};

/// The pause before a request is repeated. It is much shorter than an election.
const PAUSE: Duration = Duration::from_millis(50);

/// If too many workers already wait at other brokers, a worker polls this broker's copy of its queue at this interval.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Sends a request to the leader and returns the answer. `far_waits` limits the number of workers that wait at other
/// brokers. Each such worker occupies one of the limited streams of a connection between brokers.
///
/// # Errors
/// When no leader answers in time, or the leader has no room for the records.
pub async fn ask(
    partition: &Partition,
    mut request: Request,
    far_waits: Option<&Semaphore>,
) -> Result<QueueAnswer, StoreError> {
    let until = Instant::now() + request.wait();
    let mut roles = partition.group().roles();
    let mut error = StoreError::Unavailable(
        "no leader of the partition answers at the moment: try again".to_owned(),
    );
    let attempts = async {
        loop {
            let role = *roles.borrow_and_update();
            let answer = match role {
                Role::Leads(_) => Some(serve(partition, waiting(&mut request, until)).await),
                Role::Follows(leader) => tokio::select! {
                    biased;
                    answer = ask_far(partition, leader, &mut request, until, far_waits) => answer,
                    // The wait continues while no leader is known, because the previous leader may still answer.
                    _ = roles.wait_for(|now| ![role, Role::Nobody].contains(now)) => {
                        Some(Err(StoreError::Unknown("the leader of the partition changed".into())))
                    }
                },
                Role::Nobody => None,
            };
            match answer {
                Some(Err(unknown @ StoreError::Unknown(_))) => error = unknown,
                // An earlier `Unknown` error is kept, because the caller must learn that the request may have taken
                // effect.
                Some(Err(StoreError::Unavailable(_)))
                    if matches!(error, StoreError::Unknown(_)) => {}
                Some(Err(other @ StoreError::Unavailable(_))) => error = other,
                Some(Ok(answer)) if answer.tasks.is_empty() && Instant::now() < until => {}
                Some(answer) => return answer,
                None => {}
            }
            if *roles.borrow() == role {
                let _ = timeout(PAUSE, roles.changed()).await;
            }
        }
    };
    let answer = timeout_at(until + PRODUCE_WAIT, attempts).await;
    // The last attempt may still take effect, unless there was no leader to ask.
    answer.unwrap_or_else(|_| match partition.group().role() {
        Role::Nobody => Err(error),
        _ => Err(StoreError::Unknown(match error {
            StoreError::Unknown(why) => why,
            _ => "no majority of brokers has answered within the time limit".to_owned(),
        })),
    })
}

/// Returns a copy of the request. A request for messages first gets its waiting time set to end at `until`.
fn waiting(request: &mut Request, until: Instant) -> Request {
    if let Request::Receive { wanted, .. } = request {
        let left = until.saturating_duration_since(Instant::now());
        wanted.wait_ms = u32::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u32::MAX);
    }
    request.clone()
}

/// Sends the request to a leader on another broker. Returns `None` if the leader refused it without acting on it.
async fn ask_far(
    partition: &Partition,
    leader: BrokerId,
    request: &mut Request,
    until: Instant,
    far_waits: Option<&Semaphore>,
) -> Option<Result<QueueAnswer, StoreError>> {
    let permit = match far_waits {
        Some(far_waits) => wait_here(partition, request, until, far_waits).await,
        None => None,
    };
    let request = waiting(request, if permit.is_some() { until } else { Instant::now() });
    let kind = if request.wait().is_zero() { Kind::Queue } else { Kind::Receive };
    let body = serde_json::to_vec(&request).unwrap_or_default().into();
    let ttl = request.wait() + PRODUCE_WAIT;
    match partition.peers.call(leader, partition.group().id(), kind, body, ttl).await {
        Ok(answer) => Some(decode_answer(answer)),
        Err(PeerError::Refused(why)) => {
            tracing::debug!(%why, "the leader refuses a request about queues");
            None
        }
        Err(error) => Some(Err(StoreError::Unknown(format!("broker {leader} {error}")))),
    }
}

/// Waits for a permit from `far_waits`, which allows a worker to wait for messages at the leader. Returns `None` if
/// this broker's copy of the queue shows a message first, or if the time is up.
async fn wait_here<'a>(
    partition: &Partition,
    request: &Request,
    until: Instant,
    far_waits: &'a Semaphore,
) -> Option<SemaphorePermit<'a>> {
    let Request::Receive { queue, .. } = request else { return None };
    let has_message = || {
        let (table, now) = partition.desk.table_now();
        table.get(queue.as_str()).is_some_and(|q| !Offers::new(q, now).pick(1, false).is_empty())
    };
    while Instant::now() < until {
        let permit = far_waits.try_acquire().ok();
        if permit.is_some() || has_message() {
            return permit;
        }
        sleep(LOOK_EVERY).await;
    }
    None
}

/// Makes the leader copy all unfinished messages before the offset `below` to the end of the log. Then waits until this
/// broker has applied the copies.
///
/// # Errors
/// When the leader does not confirm the copies, or this broker does not apply them in time.
pub async fn carry(partition: &Partition, below: Offset) -> Result<(), StoreError> {
    while ask(partition, Request::Carry { below: below.0 }, None).await?.written.messages > 0 {}
    let applied = partition.group().barrier(PRODUCE_WAIT).await;
    applied.map_err(|error| StoreError::Unavailable(error.to_string()))
}
