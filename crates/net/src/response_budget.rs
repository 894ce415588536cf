//! Limits the memory of the responses that clients have not read yet.
//!
//! A response has up to 4 MiB of messages, and stays in memory until its client has read it. A protocol has thousands
//! of connections, so its responses share a budget.
//!
//! - A request that is expected to get a long response waits for memory before it takes a message. So the wait does not
//!   use up a delivery attempt. Meanwhile, connections that have not read for `STALL_TIMEOUT` are closed.
//! - Other requests reserve nothing, because thousands of them may wait for a message. Their responses count too, and
//!   may exceed `SOFT_LIMIT_BYTES`. Beyond `HARD_LIMIT_BYTES`, the connections that have stalled longest are closed at
//!   once.
//!
//! The messages of a closed connection are redelivered after their visibility timeout, unless `ack=auto` acknowledged
//! them.
//!
//! The responses to HTTP queries share a budget of their own ([`ResponseBudget::track`]). They reserve nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::{DeliveredMessages, QueueHandle, ReceiveRequest, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::connection_limit::ConnectionPermit;

/// A request that expects a long response waits until the unread responses and its own fit into this many bytes. That
/// is enough for sixteen responses of the maximum size.
const SOFT_LIMIT_BYTES: usize = 64 << 20;

/// The limit for all unread responses. It is far above [`SOFT_LIMIT_BYTES`], because a response can be longer than
/// expected.
const HARD_LIMIT_BYTES: usize = 4 * SOFT_LIMIT_BYTES;

/// A request for a response up to this length never waits for memory. So stalled clients do not delay ordinary workers.
const SMALL_RESPONSE_BYTES: usize = 256 << 10;

/// A client that has read nothing for this long is disconnected if another client is waiting for memory. TCP
/// retransmits a lost packet in less time.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request waits for memory. It is longer than [`STALL_TIMEOUT`], and shorter than the timeouts of clients.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a request that waits for memory checks for stalled connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The memory budget for the unread responses of all connections of one protocol.
#[derive(Default)]
pub struct ResponseBudget {
    state: Mutex<BudgetState>,
    /// The lock held by the first request that waits for memory, so that requests get memory in order of arrival.
    wait_lock: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Default)]
struct BudgetState {
    /// The unread responses, by id.
    responses: BTreeMap<u64, UnreadResponse>,
    next_id: u64,
    bytes: usize,
}

struct UnreadResponse {
    bytes: usize,
    connection: Arc<ConnectionPermit>,
}

/// One response's share of the budget. It is released when this value is dropped.
pub struct BudgetPermit {
    budget: Arc<ResponseBudget>,
    id: u64,
}

impl ResponseBudget {
    /// Receives messages for a connection. The caller must then resize the returned [`BudgetPermit`] to the length of
    /// its response.
    pub async fn receive(
        self: &Arc<Self>,
        queue: &QueueHandle,
        request: ReceiveRequest,
        connection: &Arc<ConnectionPermit>,
    ) -> Result<(DeliveredMessages, BudgetPermit), StoreError> {
        let expected = queue.expected_bytes(&request)?;
        if expected > SMALL_RESPONSE_BYTES {
            let permit = self.reserve(expected, connection).await?;
            // This request does not wait, because memory must not stay reserved during a wait. It may find nothing if
            // another worker has taken the messages first.
            let messages = queue
                .receive(ReceiveRequest {
                    wait_ms: 0,
                    ..request.clone()
                })
                .await?;
            if !messages.is_empty() || request.wait_ms == 0 {
                return Ok((messages, permit));
            }
        }
        Ok((queue.receive(request).await?, self.add(0, connection)))
    }

    /// Counts a response for a connection, until the returned bytes are written or dropped.
    pub fn track(self: &Arc<Self>, response: Bytes, connection: &Arc<ConnectionPermit>) -> Bytes {
        self.add(0, connection).attach(response)
    }

    async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        connection: &Arc<ConnectionPermit>,
    ) -> Result<BudgetPermit, StoreError> {
        let reserving = async {
            let _guard = self.wait_lock.lock().await;
            let target = SOFT_LIMIT_BYTES.saturating_sub(bytes);
            while !self.state.lock().shrink_to(target, STALL_TIMEOUT) {
                let _ = timeout(POLL_INTERVAL, self.freed.notified()).await;
            }
            self.add(bytes, connection)
        };
        timeout(RESERVE_TIMEOUT, reserving).await.map_err(|_| {
            let text = "other workers are still reading large responses, so no message was received: retry, or use another broker";
            StoreError::Busy(text.to_owned())
        })
    }

    fn add(self: &Arc<Self>, bytes: usize, connection: &Arc<ConnectionPermit>) -> BudgetPermit {
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.bytes += bytes;
        state.responses.insert(
            id,
            UnreadResponse {
                bytes,
                connection: connection.clone(),
            },
        );
        BudgetPermit {
            budget: self.clone(),
            id,
        }
    }
}

impl BudgetState {
    /// Closes connections that have read nothing for `stall_timeout`, until the unread responses take at most `bytes`.
    /// Returns whether that target was reached.
    fn shrink_to(&mut self, bytes: usize, stall_timeout: Duration) -> bool {
        while self.bytes > bytes {
            let longest = self
                .responses
                .iter()
                .filter_map(|(id, response)| Some((response.connection.stalled_for()?, *id)))
                .max()
                .filter(|(stall, _)| *stall >= stall_timeout);
            let Some(connection) = longest.and_then(|(_, id)| self.remove(id)) else {
                return false;
            };
            connection.evict();
        }
        true
    }

    fn remove(&mut self, id: u64) -> Option<Arc<ConnectionPermit>> {
        let UnreadResponse { bytes, connection } = self.responses.remove(&id)?;
        self.bytes -= bytes;
        Some(connection)
    }
}

impl BudgetPermit {
    /// Sets the length of the response.
    pub fn resize(&self, bytes: usize) {
        let state = &mut *self.budget.state.lock();
        if let Some(response) = state.responses.get_mut(&self.id) {
            state.bytes = state.bytes - response.bytes + bytes;
            response.bytes = bytes;
        }
        state.shrink_to(HARD_LIMIT_BYTES, Duration::ZERO);
    }

    /// Ties this permit to a response, so that it is released when the returned bytes are written or dropped.
    pub fn attach(self, response: Bytes) -> Bytes {
        self.resize(response.len());
        Bytes::from_owner(TrackedBytes {
            response,
            _permit: self,
        })
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        self.budget.state.lock().remove(self.id);
        self.budget.freed.notify_one();
    }
}

struct TrackedBytes {
    response: Bytes,
    _permit: BudgetPermit,
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;
    use crate::connection_limit::ConnectionLimiter;

    fn connections<const N: usize>(clock: &Arc<ManualClock>) -> [Arc<ConnectionPermit>; N] {
        let limiter = ConnectionLimiter::new(N, Duration::ZERO, clock.clone());
        [(); N].map(|()| Arc::new(limiter.try_acquire([10, 0, 0, 1].into()).expect("a permit")))
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_a_client_that_reads_and_evicts_one_that_does_not() {
        let clock = ManualClock::at(0);
        let budget = Arc::<ResponseBudget>::default();
        let [slow, other] = connections(&clock);
        let _permit = budget
            .reserve(SOFT_LIMIT_BYTES, &slow)
            .await
            .expect("memory");
        slow.set_stalled(true);
        clock.advance_us(2_000_000);
        assert!(budget.reserve(1, &other).await.is_err() && !slow.evicted().is_cancelled());

        clock.advance_us(1_000_000);
        assert!(budget.reserve(1, &other).await.is_ok() && slow.evicted().is_cancelled());
        assert_eq!(budget.state.lock().bytes, 0);
    }

    #[test]
    fn unreserved_responses_evict_the_longest_stalled_client_at_the_limit() {
        let clock = ManualClock::at(0);
        let budget = Arc::<ResponseBudget>::default();
        let clients: [_; 4] = connections(&clock);
        let permits = clients
            .each_ref()
            .map(|connection| budget.add(0, connection));
        for stalled in [2, 1] {
            clients[stalled].set_stalled(true);
            clock.advance_us(1);
        }

        permits
            .iter()
            .for_each(|permit| permit.resize(HARD_LIMIT_BYTES / 3));
        let evicted = clients
            .each_ref()
            .map(|connection| connection.evicted().is_cancelled());
        assert_eq!(evicted, [false, false, true, false]);
    }
}
