//! Limits the memory of the answers that clients have not read yet.
//!
//! An answer has up to 4 MiB of messages, and stays in memory until its client has read it. A protocol has thousands of
//! connections, so its answers share a budget.
//!
//! - A request that is expected to get a long answer waits for memory before it takes a message. So the wait does not
//!   use up a delivery attempt. Meanwhile, connections that have not read for [`STALL_MAX`] are closed.
//! - Other requests reserve nothing, because thousands of them may wait for a message. Their answers count too, and
//!   may exceed [`ROOM_BYTES`]. Beyond [`BYTES_MAX`], the connections that have stalled longest are closed at once.
//!
//! The messages of a closed connection come back after their visibility timeout, unless `ack=auto` finished them.
//!
//! The responses to HTTP queries share a budget of their own ([`Unread::track`]). They reserve nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::{Queue, StoreError, Tasks, Wanted};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::places::Place;

/// A request that expects a long answer waits until the unread answers and its own fit into this many bytes. That is
/// enough for sixteen answers of the maximum size.
const ROOM_BYTES: usize = 64 << 20;

/// The limit for all unread answers. It is far above [`ROOM_BYTES`], because an answer can be longer than expected.
const BYTES_MAX: usize = 4 * ROOM_BYTES;

/// A request for an answer up to this length never waits for room. So stalled clients do not delay ordinary workers.
const SHORT_BYTES: usize = 256 << 10;

/// A client that has read nothing for this long is disconnected if another client is waiting for memory. TCP resends a
/// lost packet in less time.
const STALL_MAX: Duration = Duration::from_secs(3);

/// How long a request waits for room. It is longer than [`STALL_MAX`], and shorter than the timeouts of clients.
const ROOM_WAIT: Duration = Duration::from_secs(5);

/// How often a request that waits for room looks for stalled connections.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The unread answers of all connections of one protocol.
#[derive(Default)]
pub(super) struct Unread {
    answers: Mutex<Answers>,
    /// The lock held by the first request that waits for memory, so that requests get memory in order of arrival.
    turn: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Default)]
struct Answers {
    /// Maps the serial number of each unread answer to its length and to the slot of its connection.
    all: BTreeMap<u64, (usize, Arc<Place>)>,
    added: u64,
    bytes: usize,
}

/// The part of the budget that one answer has. It is released when this value is dropped.
pub(super) struct Share {
    of: Arc<Unread>,
    number: u64,
}

impl Unread {
    /// Receives messages for the connection that has `place`. The caller must then set the size of the returned `Share`
    /// to the length of its answer.
    pub(super) async fn receive(
        self: &Arc<Self>,
        queue: &Queue,
        wanted: Wanted,
        place: &Arc<Place>,
    ) -> Result<(Tasks, Share), StoreError> {
        let expected = queue.expected_bytes(&wanted)?;
        if expected > SHORT_BYTES {
            let share = self.reserve(expected, place).await?;
            // This request does not wait, because memory must not stay reserved during a wait. It may find nothing if
            // another worker has taken the messages first.
            let tasks = queue.receive(Wanted { wait_ms: 0, ..wanted.clone() }).await?;
            if !tasks.is_empty() || wanted.wait_ms == 0 {
                return Ok((tasks, share));
            }
        }
        Ok((queue.receive(wanted).await?, self.add(0, place)))
    }

    /// Counts a response for the connection that has `place`, until the returned bytes are written or dropped.
    pub(super) fn track(self: &Arc<Self>, response: Bytes, place: &Arc<Place>) -> Bytes {
        self.add(0, place).attach(response)
    }

    async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        place: &Arc<Place>,
    ) -> Result<Share, StoreError> {
        let reserving = async {
            let _turn = self.turn.lock().await;
            while !self.answers.lock().shrink_to(ROOM_BYTES.saturating_sub(bytes), STALL_MAX) {
                let _ = timeout(LOOK_EVERY, self.freed.notified()).await;
            }
            self.add(bytes, place)
        };
        timeout(ROOM_WAIT, reserving).await.map_err(|_| {
            let text = "other workers are still reading long answers, so no message was taken: try again, or ask another broker";
            StoreError::Busy(text.to_owned())
        })
    }

    fn add(self: &Arc<Self>, bytes: usize, place: &Arc<Place>) -> Share {
        let mut answers = self.answers.lock();
        let number = answers.added;
        answers.added += 1;
        answers.bytes += bytes;
        answers.all.insert(number, (bytes, place.clone()));
        Share { of: self.clone(), number }
    }
}

impl Answers {
    /// Closes connections that have read nothing for `patience`, until the unread answers take at most `bytes`. Returns
    /// whether that target was reached.
    fn shrink_to(&mut self, bytes: usize, patience: Duration) -> bool {
        while self.bytes > bytes {
            let stalls = self.all.iter();
            let stalls =
                stalls.filter_map(|(number, (_, place))| Some((place.stalled_for()?, *number)));
            let longest = stalls.max().filter(|(stall, _)| *stall >= patience);
            let Some(place) = longest.and_then(|(_, number)| self.remove(number)) else {
                return false;
            };
            place.evict();
        }
        true
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Place>> {
        let (bytes, place) = self.all.remove(&number)?;
        self.bytes -= bytes;
        Some(place)
    }
}

impl Share {
    /// Sets the length of the answer.
    pub(super) fn resize(&self, bytes: usize) {
        let answers = &mut *self.of.answers.lock();
        if let Some((own, _)) = answers.all.get_mut(&self.number) {
            answers.bytes = answers.bytes - std::mem::replace(own, bytes) + bytes;
        }
        answers.shrink_to(BYTES_MAX, Duration::ZERO);
    }

    /// Ties this share to `answer`, so that the share is released when the returned bytes are written or dropped.
    pub(super) fn attach(self, answer: Bytes) -> Bytes {
        self.resize(answer.len());
        Bytes::from_owner(Attached { answer, _share: self })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.of.answers.lock().remove(self.number);
        self.of.freed.notify_one();
    }
}

struct Attached {
    answer: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Attached {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;
    use crate::places::Places;

    fn connections<const N: usize>(clock: &Arc<ManualClock>) -> [Arc<Place>; N] {
        let places = Places::new(N, Duration::ZERO, clock.clone());
        [(); N].map(|()| Arc::new(places.take([10, 0, 0, 1].into()).expect("a place")))
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_a_client_that_reads_and_replaces_one_that_does_not() {
        let (clock, unread) = (ManualClock::at(0), Arc::<Unread>::default());
        let [slow, other] = connections(&clock);
        let _share = unread.reserve(ROOM_BYTES, &slow).await.expect("room");
        slow.stall(true);
        clock.advance_us(2_000_000);
        assert!(unread.reserve(1, &other).await.is_err() && !slow.lost().is_cancelled());
        clock.advance_us(1_000_000);
        assert!(unread.reserve(1, &other).await.is_ok() && slow.lost().is_cancelled());
        assert_eq!(unread.answers.lock().bytes, 0);
    }

    #[test]
    fn answers_without_a_reservation_replace_the_longest_stalled_at_the_limit() {
        let (clock, unread) = (ManualClock::at(0), Arc::<Unread>::default());
        let places: [_; 4] = connections(&clock);
        let shares = places.each_ref().map(|place| unread.add(0, place));
        for stalled in [2, 1] {
            places[stalled].stall(true);
            clock.advance_us(1);
        }
        shares.iter().for_each(|share| share.resize(BYTES_MAX / 3));
        let lost = places.each_ref().map(|place| place.lost().is_cancelled());
        assert_eq!(lost, [false, false, true, false]);
    }
}
