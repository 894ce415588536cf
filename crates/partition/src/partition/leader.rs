//! Stores the batches of a partition that this broker leads: proposes them to the partition's Raft group, and notifies
//! the waiters.
//!
//! ```text
//! batch ──▶ deduplication ──▶ proposal to the group ──▶ result ──▶ waiters notified
//! ```
//!
//! Proposals complete in order, and at most `PROPOSALS_MAX` are in flight at a time.
//!
//! A `LeaderState` lives for one Raft term. It stops proposing batches once a proposal is refused or its result cannot
//! be known. When all proposals have completed, the refused batches go to the next leader, in their order. There is one
//! exception. A leader whose lease expires may refuse one batch and still store a later one. Sending the refused batch
//! to the next leader would then break the order, so it is reported as not stored.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aklight_common::record::RecordBatch;
use aklight_common::{Offset, Term};
use aklight_log::DiskSpaceError;
use aklight_raft::{AppliedEntry, Proposal, ProposeError, RaftGroup};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use tokio::time::Instant;

use super::append_result::{AppendResult, ProduceError};
use super::dedup::{self, AcceptedSequences, DedupResult, RecordOutcome};
use super::pending_batch::{BatchWaiter, PendingBatch};
use super::queues::PendingAssignment;
use super::state_machine::AppliedState;

/// The maximum number of proposals whose result is not known yet. Two proposals are enough to keep the disk
/// busy, and a few more let openraft and the log's writer work in parallel. A higher limit would only make
/// the batches smaller.
const PROPOSALS_MAX: usize = 4;

/// A future that resolves to the result of a proposal.
pub(super) type ProposalFuture = BoxFuture<'static, Result<AppliedEntry, ProposeError>>;

/// The operations that a leader needs to write to a replicated log.
pub(super) trait Proposer: Send + Sync + 'static {
    /// Checks that the disk has space.
    fn check_free_space(&self, bytes: usize) -> Result<(), DiskSpaceError>;

    /// Returns `None` if the local replica accepts writes, or else the reason why it does not.
    fn failure(&self) -> Option<String>;

    /// Whether an entry is usually committed already when [`Self::propose`] returns.
    fn commits_inline(&self) -> bool;

    /// Proposes an entry. It is appended after all entries that were proposed before, and only if this broker still
    /// leads in `term`.
    fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> BoxFuture<'_, Result<ProposalFuture, ProposeError>>;
}

impl Proposer for RaftGroup {
    fn check_free_space(&self, bytes: usize) -> Result<(), DiskSpaceError> {
        self.log().check_space(bytes as u64)
    }

    fn failure(&self) -> Option<String> {
        self.status().failed
    }

    fn commits_inline(&self) -> bool {
        self.is_single_replica()
    }

    fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> BoxFuture<'_, Result<ProposalFuture, ProposeError>> {
        Box::pin(async move {
            let proposed = RaftGroup::propose(self, proposal, term).await?;
            let group = self.clone();
            let result: ProposalFuture = Box::pin(async move { group.committed(proposed).await });
            Ok(result)
        })
    }
}

/// A batch that was proposed, and whose result is not known yet.
struct InFlightProposal {
    proposal_id: u64,
    batch: PendingBatch,
    accepted: AcceptedSequences,
    outcomes: Option<Vec<RecordOutcome>>,
    /// The waiting workers to which messages of this batch are assigned. They are notified when the batch is committed.
    assignments: Vec<PendingAssignment>,
}

/// Stores the records of a partition while this broker leads it, for one Raft term.
pub(super) struct LeaderState {
    term: Term,
    proposer: Arc<dyn Proposer>,
    applied_state: Arc<AppliedState>,
    /// The serial number of the next proposal.
    proposal_id: u64,
    in_flight: VecDeque<InFlightProposal>,
    commit_futures: FuturesOrdered<ProposalFuture>,
    /// For each recently stored batch, the id of its Raft proposal and its first offset. If a client sends records of
    /// such a batch again, it gets the offsets of the original records.
    base_offsets: VecDeque<(u64, Offset)>,
    /// The proposed batches that Raft did not append to the log. As far as this leader knows, no batch proposed after
    /// them was appended either.
    rejected: Vec<PendingBatch>,
    /// Whether this leader has stopped proposing batches.
    is_stopped: bool,
    /// Whether a proposal has failed. That is known before the earlier ones complete, and no later one may be stored.
    has_failure: Arc<AtomicBool>,
    /// The time of the newest record that was proposed.
    latest_us: u64,
}

impl LeaderState {
    pub(super) fn new(
        term: Term,
        proposer: Arc<dyn Proposer>,
        applied_state: Arc<AppliedState>,
    ) -> Self {
        Self {
            term,
            proposer,
            proposal_id: 0,
            in_flight: VecDeque::new(),
            commit_futures: FuturesOrdered::new(),
            base_offsets: VecDeque::new(),
            rejected: Vec::new(),
            is_stopped: false,
            has_failure: Arc::default(),
            latest_us: applied_state.latest_us(),
            applied_state,
        }
    }

    pub(super) const fn term(&self) -> Term {
        self.term
    }

    /// Stops proposing batches.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }

    pub(super) fn has_capacity(&self) -> bool {
        !self.is_stopped
            && !self.has_failure.load(Ordering::Relaxed)
            && self.in_flight.len() < PROPOSALS_MAX
            && !self
                .in_flight
                .back()
                .is_some_and(|entry| entry.accepted.has_gapless())
    }

    /// Whether this leader still accepts batches to propose, and the results of all proposed batches are known.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_stopped && self.is_drained()
    }

    /// Whether callers may propose records directly in their own threads, instead of passing them to the partition's
    /// actor.
    pub(super) fn allows_inline_append(&self) -> bool {
        self.is_idle() && self.proposer.commits_inline()
    }

    /// Whether the results of all proposed batches are known.
    pub(super) fn is_drained(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether the callers of all proposed batches have their responses, and no refused batch waits for the next
    /// leader.
    pub(super) fn all_waiters_notified(&self) -> bool {
        self.in_flight
            .iter()
            .all(|entry| entry.batch.all_waiters_notified())
            && self.rejected.is_empty()
    }

    /// Whether this leader has stopped proposing batches, and the results of all proposed batches are known.
    pub(super) fn has_ended(&self) -> bool {
        self.is_stopped && self.is_drained()
    }

    /// Returns the batches that were not appended to the log. They may go to the next leader. Call this only when the
    /// results of all batches are known.
    pub(super) fn into_rejected(self) -> Vec<PendingBatch> {
        self.rejected
    }

    /// Removes duplicate records from a batch, and proposes the rest.
    pub(super) async fn send(&mut self, batch: PendingBatch) {
        let Some(batch) = batch.retain_ordered() else {
            return;
        };
        let Some(batch) = self.applied_state.admit(batch) else {
            return;
        };
        let batch = match self.proposer.check_free_space(batch.len()) {
            Ok(()) => batch,
            Err(full) => match reject_for_full_disk(&full, batch) {
                Some(internal) => internal,
                None => return,
            },
        };

        let deduplicated = self.deduplicate(&batch);
        if !deduplicated.needs_commit()
            && let Some(outcomes) = &deduplicated.outcomes
            && let Some(result) = dedup::resolve_offsets(outcomes, |_| None)
        {
            batch.complete(&result);
            return;
        }

        let DedupResult {
            mut body,
            accepted,
            outcomes,
        } = deduplicated;
        let mut assignments = Vec::new();
        if batch.has_messages
            && !self.in_flight.iter().any(|entry| entry.batch.has_messages)
            && let Some(records) = &body
            && let Some((extended, assigned)) = self.applied_state.queues.assign_inline(records)
        {
            body = Some(extended);
            assignments = assigned;
        }

        let result: ProposalFuture = match body {
            // This batch only repeats records of earlier batches that are still being stored. It must complete after
            // those batches, so it is queued behind them with a dummy result.
            None => Box::pin(ready(Ok(AppliedEntry {
                base_offset: Offset(0),
            }))),
            Some(body) => {
                let proposal = if batch.is_command {
                    Proposal::command(body.bytes, 0)
                } else {
                    Proposal::records(self.adjust_timestamps(body))
                };
                match self.proposer.propose(proposal, self.term).await {
                    Ok(result) => result,
                    Err(error) => {
                        self.is_stopped = true;
                        Box::pin(ready(Err(error)))
                    }
                }
            }
        };

        let proposal = InFlightProposal {
            proposal_id: self.proposal_id,
            batch,
            accepted,
            outcomes,
            assignments,
        };
        self.in_flight.push_back(proposal);

        if self.commit_futures.is_empty() {
            self.commit_futures.push_back(result);
        } else {
            let has_failure = self.has_failure.clone();
            let observed = async move {
                result
                    .await
                    .inspect_err(|_| has_failure.store(true, Ordering::Relaxed))
            };
            self.commit_futures.push_back(Box::pin(observed));
        }
        self.proposal_id += 1;
    }

    fn deduplicate(&self, batch: &PendingBatch) -> DedupResult {
        if batch.sequenced == 0 {
            return DedupResult::all_new(batch.body.clone());
        }

        let pending: Vec<_> = self
            .in_flight
            .iter()
            .map(|entry| (entry.proposal_id, &entry.accepted))
            .collect();
        let stored = &self.applied_state.sequences;
        stored.read(|table| dedup::deduplicate(&batch.body, self.proposal_id, table, &pending))
    }

    /// Shifts a batch's timestamps so that they come after the partition's newest record, even if the brokers' clocks
    /// differ. If that record is far in the future, its timestamp is considered wrong and is ignored. Only the batch's
    /// first and last timestamps need to change, because each record stores its time relative to the first.
    fn adjust_timestamps(&mut self, body: RecordBatch) -> RecordBatch {
        let first_time_us = self
            .applied_state
            .timestamps
            .next_batch_us(body.first_time_us, self.latest_us);
        let duration_us = body.last_time_us - body.first_time_us;
        self.latest_us = first_time_us.saturating_add(duration_us);
        RecordBatch {
            first_time_us,
            last_time_us: self.latest_us,
            ..body
        }
    }

    /// Waits until the result of the next proposal is known, and notifies its waiters. Waits forever if there is no
    /// proposal. This method is cancel-safe.
    pub(super) async fn next(&mut self) {
        let Some(result) = self.commit_futures.next().await else {
            return std::future::pending().await;
        };
        let Some(mut entry) = self.in_flight.pop_front() else {
            return;
        };

        let error = match result {
            Ok(applied) => {
                self.base_offsets
                    .push_back((entry.proposal_id, applied.base_offset));
                if self.base_offsets.len() > PROPOSALS_MAX {
                    self.base_offsets.pop_front();
                }
                for assignment in std::mem::take(&mut entry.assignments) {
                    self.applied_state
                        .queues
                        .complete_assignment(assignment, applied.base_offset);
                }
                self.complete(entry);
                return;
            }
            Err(ProposeError::NoLeader | ProposeError::DiskFull(_)) => {
                self.is_stopped = true;
                self.rejected.push(entry.batch);
                return;
            }
            Err(ProposeError::Unknown(_)) => unknown_outcome("the leader of the partition changed"),
            Err(error @ ProposeError::Stopped(_)) => unknown_outcome(&error.to_string()),
        };

        self.is_stopped = true;
        self.fail_overtaken();
        entry.batch.fail(&error);
    }

    fn complete(&mut self, entry: InFlightProposal) {
        let InFlightProposal {
            proposal_id,
            batch,
            outcomes,
            ..
        } = entry;
        let base = |id| {
            self.base_offsets
                .iter()
                .find(|(stored_id, _)| *stored_id == id)
                .map(|(_, base)| *base)
        };
        let result = match outcomes {
            None => base(proposal_id).map(AppendResult::Contiguous),
            Some(outcomes) => dedup::resolve_offsets(&outcomes, base),
        };

        match result {
            Some(result) => batch.complete(&result),
            // The batch contains a duplicate of a record in an earlier batch. The reply would have to give the offset
            // of the original record. That offset is unknown, because storing the earlier batch failed.
            None => batch.fail(&unknown_outcome("the leader of the partition changed")),
        }
        self.fail_overtaken();
    }

    /// Fails the batches that were not appended to the log (`rejected`), instead of retrying them. A later batch may
    /// already be stored, so a retry could change the order of the records.
    fn fail_overtaken(&mut self) {
        for batch in self.rejected.drain(..) {
            batch.fail(&ProduceError::NotStored(
                "the leader of the partition changed".into(),
            ));
        }
    }

    /// Returns the earliest deadline among the callers that still wait for a response.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let in_flight = self.in_flight.iter().map(|entry| &entry.batch);
        in_flight
            .chain(&self.rejected)
            .filter_map(PendingBatch::deadline)
            .min()
    }

    /// Fails the waiters whose deadline has passed.
    pub(super) fn expire_waiters(&mut self, now: Instant) {
        let error =
            unknown_outcome("it is not durable on a majority of brokers within the time limit");
        for entry in &mut self.in_flight {
            entry.batch.expire_waiters(now, &error);
        }

        let error = |_: &BatchWaiter| no_leader_error(Some(&*self.proposer));
        self.rejected = std::mem::take(&mut self.rejected)
            .into_iter()
            .filter_map(|batch| batch.retain(|waiter| waiter.deadline > now, error))
            .collect();
    }
}

/// Refuses the records for which the disk has no space, and returns the others. The leader's own records, such as state
/// changes of queues, may use most of the disk's reserve. Without them, a queue on a full disk could not be emptied.
#[cold]
fn reject_for_full_disk(full: &DiskSpaceError, batch: PendingBatch) -> Option<PendingBatch> {
    // The leader may use 75 % of the reserve. The limit is above 50 %, because this broker may already have used that
    // much as a follower of other partitions.
    let has_space = full.leaves_reserve(25, batch.len() as u64);
    let keep = |waiter: &BatchWaiter| has_space && waiter.is_from_leader();
    batch.retain(keep, |_| ProduceError::DiskFull(full.to_string()))
}

/// Returns the error for records that may or may not be stored. They were already sent to the leader or proposed to
/// Raft.
pub(super) fn unknown_outcome(reason: &str) -> ProduceError {
    ProduceError::Unknown(reason.to_owned())
}

/// Returns the error for records that are not stored because the partition has no leader. They were neither forwarded
/// to another broker nor proposed to Raft.
pub(super) fn no_leader_error(proposer: Option<&dyn Proposer>) -> ProduceError {
    ProduceError::NotStored(match proposer.and_then(Proposer::failure) {
        None => "no broker leads this partition".to_owned(),
        Some(reason) => format!(
            "no other broker leads this partition, and this broker accepts no more writes until it is restarted ({reason})"
        ),
    })
}
