//! Decides whether this broker, as a partition's leader, still accepts the records that another broker forwards over a
//! stream.
//!
//! A broker forwards records over one stream at a time. When a stream breaks, the broker begins a new one. Records from
//! the old stream must then not be stored after records from the new one, because that would reorder the records of a
//! client's connection. So each stream gets a number when it begins, and only the newest stream of each broker is
//! valid. A stream is also valid only in the Raft term in which it began. Otherwise a broker that loses the lead and
//! gets it back could store old records after newer ones.
//!
//! A stream also ends when one of its batches is refused because this broker no longer leads. The forwarding broker can
//! send the refused batch to the next leader. If the stream stayed valid, its later batches could be stored before the
//! refused one.

use std::collections::HashMap;

use aklight_common::{BrokerId, Term};
use parking_lot::Mutex;

/// Identifies a stream on which another broker forwards records to this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamId {
    from: BrokerId,
    number: u64,
    /// The Raft term in which the stream began. The stream's records may be appended to the log only in this term.
    pub(super) term: Term,
}

/// The streams on which other brokers forward records to one partition. There are few streams, because each broker
/// has at most one.
#[derive(Debug, Default)]
pub(super) struct Streams {
    state: Mutex<OpenStreams>,
}

#[derive(Debug, Default)]
struct OpenStreams {
    begun: u64,
    newest: HashMap<BrokerId, u64>,
}

impl Streams {
    /// Begins a stream on which the broker `from` forwards records, and ends that broker's previous stream.
    pub(super) fn begin(&self, from: BrokerId, term: Term) -> StreamId {
        let mut state = self.state.lock();
        state.begun += 1;
        let number = state.begun;
        state.newest.insert(from, number);
        StreamId { from, number, term }
    }

    /// Ends a stream. No more records are accepted from it.
    pub(super) fn end(&self, stream: StreamId) {
        let mut state = self.state.lock();
        if state.newest.get(&stream.from) == Some(&stream.number) {
            state.newest.remove(&stream.from);
        }
    }

    /// Whether records from a stream are still accepted.
    pub(super) fn is_open(&self, stream: StreamId) -> bool {
        self.state.lock().newest.get(&stream.from) == Some(&stream.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_stream_of_a_broker_is_open_until_it_is_ended() {
        let streams = Streams::default();
        let other = streams.begin(BrokerId(2), Term(1));
        let first = streams.begin(BrokerId(1), Term(1));
        assert!(streams.is_open(first));
        let second = streams.begin(BrokerId(1), Term(1));
        assert!(!streams.is_open(first) && streams.is_open(second) && streams.is_open(other));
        streams.end(first);
        assert!(streams.is_open(second), "the end of an old stream leaves the new one open");
        streams.end(second);
        assert!(!streams.is_open(second) && streams.is_open(other));
    }
}
