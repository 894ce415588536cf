//! Limits on the Raft terms that other brokers send.
//!
//! A broker grants a vote in a term only once, and a term never decreases. So a single message with the highest
//! possible term (2^64 - 1) would prevent all further elections. Terms rise by one with each election, and a broker
//! that was down misses some elections. Therefore the term of a message may be at most [`TERM_JUMP_MAX`] ahead of this
//! replica's term.
//!
//! A new replica accepts every term. If it has accepted too high a term, the term of its stored vote is far
//! higher than the term of its last log entry. When the broker starts, the replica lowers the vote's term
//! ([`TermValidator::sanitize_stored`]) to the last entry's term plus [`TERM_MARGIN`]. The last entry's term alone
//! would be too low, because the replica may have voted in later elections that wrote no entry to its log.
//! [`TERM_MARGIN`] is larger than the possible number of such elections. The next election brings the other replicas to
//! the new term.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::Vote;

/// The maximum amount by which the Raft term in a message may exceed this broker's own term in that Raft group. A real
/// term never exceeds this limit: even at one election a second, it would take half a year to get that far ahead.
const TERM_JUMP_MAX: u64 = 1 << 24;

/// If the stored vote has an impossibly high Raft term, that term is reset to the last log entry's term plus this
/// margin. The margin allows for elections held since that entry. It is enough for one election a second for twelve
/// days.
const TERM_MARGIN: u64 = 1 << 20;

/// The error for a message with a Raft term that is impossibly high.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "term {received} is refused: this broker's replica is in term {current}, and no broker can miss {TERM_JUMP_MAX} elections. Restart the broker that sent this term; if it sends the term again, replace that broker (aklight cluster replace)"
)]
pub(crate) struct ImpossibleTermError {
    received: u64,
    current: u64,
}

/// The newest Raft term that the local replica has seen.
#[derive(Debug, Default)]
pub(crate) struct TermValidator(AtomicU64);

impl TermValidator {
    /// Checks a vote that another broker sent.
    ///
    /// # Errors
    /// When the vote's term is too far ahead of the current term. A replica that has not seen an election yet accepts
    /// any term.
    pub(crate) fn check(&self, vote: &Vote) -> Result<(), ImpossibleTermError> {
        let received = vote.leader_id.term;
        let current = self.0.load(Ordering::Acquire);
        if current > 0 && received.saturating_sub(current) > TERM_JUMP_MAX {
            return Err(ImpossibleTermError { received, current });
        }
        Ok(())
    }

    /// Records the term of a vote that is about to be written to disk.
    pub(crate) fn observe(&self, vote: &Vote) {
        self.0.fetch_max(vote.leader_id.term, Ordering::AcqRel);
    }

    /// Checks the vote that was read from disk and returns the vote to use. If the term of the stored vote is
    /// impossibly high, the returned vote has a lower term. `last_log_term` is the term of the log's last entry.
    pub(crate) fn sanitize_stored(&self, stored: Vote, last_log_term: u64) -> Vote {
        let mut vote = stored;
        if stored.leader_id.term.saturating_sub(last_log_term) > TERM_JUMP_MAX {
            // No broker has the id 0, so this is a vote for nobody.
            vote = Vote::new(last_log_term + TERM_MARGIN, 0);
            tracing::warn!(
                stored = stored.leader_id.term,
                last_log_term,
                now = vote.leader_id.term,
                "the term of the stored vote is impossibly high and is lowered"
            );
        }
        self.observe(&vote);
        vote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64) -> Vote {
        Vote::new(term, 2)
    }

    #[test]
    fn a_term_that_is_too_far_ahead_is_refused() {
        let terms = TermValidator::default();
        assert_eq!(
            terms.check(&vote(u64::MAX)),
            Ok(()),
            "a new replica accepts any term"
        );

        terms.observe(&vote(7));
        terms.observe(&vote(5));
        for (term, is_accepted) in [
            (0, true),
            (8, true),
            (7 + TERM_JUMP_MAX, true),
            (8 + TERM_JUMP_MAX, false),
            (u64::MAX, false),
        ] {
            assert_eq!(terms.check(&vote(term)).is_ok(), is_accepted, "{term}");
        }
    }

    #[test]
    fn an_impossible_stored_term_is_lowered_but_stays_above_voted_terms() {
        let terms = TermValidator::default();
        assert_eq!(terms.sanitize_stored(vote(900), 12), vote(900));
        let lowered = TermValidator::default().sanitize_stored(vote(u64::MAX), 12);
        assert_eq!(lowered.leader_id.term, 12 + TERM_MARGIN);
        assert!(!lowered.committed);
        // The vote with the lowered term (`lowered`) must pass the check of another broker (`terms`), which never saw
        // the impossibly high term.
        assert_eq!(terms.check(&lowered), Ok(()));
    }
}
