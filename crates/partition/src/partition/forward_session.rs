//! Decides whether this broker, as a partition's leader, still accepts the records of a forward session: one stream
//! on which another broker forwards records.
//!
//! A broker forwards records over one stream at a time. When a stream breaks, the broker begins a new one. Records from
//! the old stream must then not be stored after records from the new one, because that would reorder the records of a
//! client's connection. So each stream gets a number when it begins, and only the newest stream of each broker is
//! valid. A stream is also valid only in the Raft term in which it began. Otherwise a broker that loses and regains the
//! leadership could store old records after newer ones.
//!
//! A stream also ends when one of its batches is refused because this broker no longer leads. The forwarding broker can
//! send the refused batch to the next leader. If the stream stayed valid, its later batches could be stored before the
//! refused one.

use std::collections::HashMap;

use aklight_common::{BrokerId, Term};
use parking_lot::Mutex;

/// Identifies a session in which another broker forwards records to this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ForwardSessionId {
    from: BrokerId,
    number: u64,
    /// The Raft term in which the session began. Its records may be appended to the log only in this term.
    pub(super) term: Term,
}

/// The forward sessions of one partition, at most one per broker.
#[derive(Debug, Default)]
pub(super) struct ForwardSessions {
    state: Mutex<OpenSessions>,
}

#[derive(Debug, Default)]
struct OpenSessions {
    last_number: u64,
    current: HashMap<BrokerId, u64>,
}

impl ForwardSessions {
    /// Opens a session for the broker `from`, and closes its previous one.
    pub(super) fn open(&self, from: BrokerId, term: Term) -> ForwardSessionId {
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.current.insert(from, number);
        ForwardSessionId { from, number, term }
    }

    /// Closes a session. No more records are accepted from it.
    pub(super) fn close(&self, session: ForwardSessionId) {
        let mut state = self.state.lock();
        if state.current.get(&session.from) == Some(&session.number) {
            state.current.remove(&session.from);
        }
    }

    /// Whether records from a session are still accepted.
    pub(super) fn is_open(&self, session: ForwardSessionId) -> bool {
        self.state.lock().current.get(&session.from) == Some(&session.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_session_of_a_broker_is_open_until_it_is_closed() {
        let sessions = ForwardSessions::default();
        let other = sessions.open(BrokerId(2), Term(1));
        let first = sessions.open(BrokerId(1), Term(1));
        assert!(sessions.is_open(first));

        let second = sessions.open(BrokerId(1), Term(1));
        assert!(!sessions.is_open(first) && sessions.is_open(second) && sessions.is_open(other));
        sessions.close(first);
        assert!(
            sessions.is_open(second),
            "the end of an old stream leaves the new one open"
        );
        sessions.close(second);
        assert!(!sessions.is_open(second) && sessions.is_open(other));
    }
}
