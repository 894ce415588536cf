//! Limits on the Raft terms that other brokers send.
//!
//! A broker grants a vote in a term only once, and a term never decreases. So a single message with the highest
//! possible term (2^64 - 1) would prevent all further elections. Terms rise by one with each election, and a broker
//! that was away misses some elections. Therefore the term of a message may be at most [`LEAP_MAX`] ahead of this
//! copy's term.
//!
//! Older releases accepted every term. If a copy has accepted too high a term, the term of its stored vote is far
//! higher than the term of its last log entry. When the broker starts, the copy lowers the vote's term
//! ([`Terms::read`]) to the last entry's term plus [`RESERVE`]. The last entry's term alone would be too low, because
//! the copy may have voted in later elections that wrote no entry to its log. [`RESERVE`] is larger than the possible
//! number of such elections. The next election brings the other copies to the new term.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftVote as _;

use super::types::Vote;

/// The maximum amount by which the Raft term in a message may exceed this broker's own term in that Raft group. A real
/// term never exceeds this limit: even at one election a second, it would take half a year to get that far ahead.
const LEAP_MAX: u64 = 1 << 24;

/// If the stored vote has an impossibly high Raft term, that term is reset to the last log entry's term plus this
/// margin. The margin allows for elections held since that entry. It is enough for one election a second for twelve
/// days.
const RESERVE: u64 = 1 << 20;

/// The error for a message with a Raft term that is impossibly high.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "term {named} is refused: this broker's copy is in term {current}, and no broker can miss {LEAP_MAX} elections. Restart the broker that sent this term with this release; if it sends the term again, replace that broker (aklight cluster replace)"
)]
pub(super) struct BadTerm {
    named: u64,
    current: u64,
}

/// The newest Raft term that this broker's copy of a log has seen.
#[derive(Debug, Default)]
pub(super) struct Terms(AtomicU64);

impl Terms {
    /// Checks a vote that another broker sent.
    ///
    /// # Errors
    /// When the vote's term is too far ahead of the current term. A replica that has not seen an election yet accepts
    /// any term.
    pub(super) fn check(&self, vote: &Vote) -> Result<(), BadTerm> {
        let (named, current) = (vote.leader_id.term, self.0.load(Ordering::Acquire));
        if current > 0 && named.saturating_sub(current) > LEAP_MAX {
            return Err(BadTerm { named, current });
        }
        Ok(())
    }

    /// Records the term of a vote that is about to be written to disk.
    pub(super) fn note(&self, vote: &Vote) {
        self.0.fetch_max(vote.leader_id.term, Ordering::AcqRel);
    }

    /// Checks the vote that was read from disk and returns the vote to use. If the term of the stored vote is
    /// impossibly high, the returned vote has a lower term. `logged` is the term of the log's last entry.
    pub(super) fn read(&self, stored: Vote, logged: u64) -> Vote {
        let mut vote = stored;
        if stored.leader_id.term.saturating_sub(logged) > LEAP_MAX {
            // No broker has the id 0, so this is a vote for nobody.
            let leader = LeaderId { term: logged + RESERVE, voted_for: 0 };
            vote = Vote::from_leader_id(leader, false);
            tracing::warn!(
                stored = stored.leader_id.term,
                logged,
                now = vote.leader_id.term,
                "the term of the stored vote is impossibly high and is lowered"
            );
        }
        self.note(&vote);
        vote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64) -> Vote {
        Vote::from_leader_id(LeaderId { term, voted_for: 2 }, false)
    }

    #[test]
    fn a_term_that_is_too_far_ahead_is_refused() {
        let terms = Terms::default();
        assert_eq!(terms.check(&vote(u64::MAX)), Ok(()), "a new copy accepts any");
        terms.note(&vote(7));
        terms.note(&vote(5));
        for (term, is_believed) in
            [(0, true), (8, true), (7 + LEAP_MAX, true), (8 + LEAP_MAX, false), (u64::MAX, false)]
        {
            assert_eq!(terms.check(&vote(term)).is_ok(), is_believed, "{term}");
        }
    }

    #[test]
    fn a_stored_vote_that_cannot_be_true_is_set_back_but_not_to_terms_that_were_voted_in() {
        let terms = Terms::default();
        assert_eq!(terms.read(vote(900), 12), vote(900));
        let set_back = Terms::default().read(vote(u64::MAX), 12);
        assert_eq!(set_back.leader_id.term, 12 + RESERVE);
        assert!(!set_back.committed);
        // The vote with the lowered term (`set_back`) must pass the check of another broker (`terms`), which never saw
        // the impossibly high term.
        assert_eq!(terms.check(&set_back), Ok(()));
    }
}
