//! Stores the batches of a partition that this broker leads: proposes them to the partition's Raft group, and answers
//! the callers.
//!
//! ```text
//! parcel ──▶ repeated records removed ──▶ proposal to the group ──▶ result ──▶ answers to the callers
//! ```
//!
//! A parcel is a batch of records, together with the callers that wait for an answer. A proposal is *settled* when its
//! result is known. Proposals are settled in their order, and at most `PROPOSALS_MAX` are not settled at a time.
//!
//! A `Leading` lives for one Raft term. It stops proposing batches once a proposal is refused or its result cannot be
//! known. When all proposals are settled, the refused batches go to the next leader, in their order. There is one
//! exception. A leader whose lease runs out may refuse one batch and still store a later one. Sending the refused batch
//! to the next leader would then break the order, so its callers are told that it is not stored.

use std::collections::VecDeque;
use std::sync::Arc;

use aklight_common::record::Body;
use aklight_common::{Offset, Term};
use aklight_log::{Log, NoRoom};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use tokio::time::Instant;

use super::admission::{self, Admitted, Each, LetIn};
use super::desk::Claim;
use super::machine::Learnt;
use super::parcel::{Parcel, Waiting};
use super::placed::{Placed, ProduceError};
use crate::replication::{Applied, Group, Proposal, ProposeError};

/// The maximum number of proposals whose result is not known yet. Two proposals are enough to keep the disk
/// busy, and a few more let openraft and the writer thread work in parallel. A higher limit would only make
/// the batches smaller.
const PROPOSALS_MAX: usize = 4;

/// A future that resolves to the result of a proposal.
pub(super) type Settled = BoxFuture<'static, Result<Applied, ProposeError>>;

/// The operations that a leader needs to write to a replicated log.
pub(super) trait Sequencer: Send + Sync + 'static {
    /// Checks that the disk has room.
    fn check_room(&self, bytes: usize) -> Result<(), NoRoom>;

    /// Returns `None` if this broker's copy accepts writes, or else the reason why it does not.
    fn failure(&self) -> Option<String>;

    /// Whether an entry is usually committed already when [`Self::propose`] returns.
    fn settles_at_once(&self) -> bool;

    /// Proposes an entry. It is appended after all entries that were proposed before, and only if this broker still
    /// leads in `term`.
    fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> BoxFuture<'_, Result<Settled, ProposeError>>;
}

/// A partition's Raft group and its log.
pub(super) struct GroupSequencer {
    pub(super) group: Group,
    pub(super) log: Log,
}

impl Sequencer for GroupSequencer {
    fn check_room(&self, bytes: usize) -> Result<(), NoRoom> {
        self.log.check_room(bytes as u64)
    }

    fn failure(&self) -> Option<String> {
        self.group.status().failed
    }

    fn settles_at_once(&self) -> bool {
        self.group.commits_alone()
    }

    fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> BoxFuture<'_, Result<Settled, ProposeError>> {
        Box::pin(async move {
            let proposed = self.group.propose(proposal, term).await?;
            let group = self.group.clone();
            let settled: Settled = Box::pin(async move { group.committed(proposed).await });
            Ok(settled)
        })
    }
}

/// A batch that was proposed, and whose result is not known yet.
struct Flight {
    number: u64,
    parcel: Parcel,
    let_in: LetIn,
    each: Option<Vec<Each>>,
    /// The waiting workers to which messages of this batch are assigned. They are answered when the batch is committed.
    claims: Vec<Claim>,
}

/// Stores the records of a partition while this broker leads it, for one Raft term.
pub(super) struct Leading {
    term: Term,
    sequencer: Arc<dyn Sequencer>,
    learnt: Arc<Learnt>,
    /// The serial number of the next proposal.
    number: u64,
    flights: VecDeque<Flight>,
    settling: FuturesOrdered<Settled>,
    /// For each recently stored batch, the id of its Raft proposal and its first offset. If a client sends records of
    /// such a batch again, the client is told the offsets of the original records.
    bases: VecDeque<(u64, Offset)>,
    /// The proposed batches that Raft did not append to the log. As far as this leader knows, no batch proposed after
    /// them was appended either.
    refused: Vec<Parcel>,
    /// Whether this leader has stopped proposing batches.
    is_over: bool,
    /// The time of the newest record that was proposed.
    newest_us: u64,
}

impl Leading {
    pub(super) fn new(term: Term, sequencer: Arc<dyn Sequencer>, learnt: Arc<Learnt>) -> Self {
        Self {
            term,
            sequencer,
            number: 0,
            flights: VecDeque::new(),
            settling: FuturesOrdered::new(),
            bases: VecDeque::new(),
            refused: Vec::new(),
            is_over: false,
            newest_us: learnt.newest_us(),
            learnt,
        }
    }

    pub(super) const fn term(&self) -> Term {
        self.term
    }

    /// Stops proposing batches.
    pub(super) fn leave(&mut self) {
        self.is_over = true;
    }

    pub(super) fn has_room(&self) -> bool {
        !self.is_over
            && self.flights.len() < PROPOSALS_MAX
            && !self.flights.back().is_some_and(|flight| flight.let_in.has_gapless())
    }

    /// Whether this leader still accepts batches to propose, and the results of all proposed batches are known.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_over && self.is_settled()
    }

    /// Whether callers may propose records directly in their own threads, instead of passing them to the partition's
    /// actor.
    pub(super) fn may_be_lent(&self) -> bool {
        self.is_idle() && self.sequencer.settles_at_once()
    }

    /// Whether the results of all proposed batches are known.
    pub(super) fn is_settled(&self) -> bool {
        self.flights.is_empty()
    }

    /// Whether the callers of all proposed batches have their answers, and no refused batch waits for the next leader.
    pub(super) fn is_answered(&self) -> bool {
        self.flights.iter().all(|flight| flight.parcel.is_answered()) && self.refused.is_empty()
    }

    /// Whether this leader has stopped proposing batches, and the results of all proposed batches are known.
    pub(super) fn has_ended(&self) -> bool {
        self.is_over && self.is_settled()
    }

    /// Returns the batches that were not appended to the log. They may go to the next leader. Call this only when the
    /// results of all batches are known.
    pub(super) fn into_refused(self) -> Vec<Parcel> {
        self.refused
    }

    /// Removes duplicate records from a batch, and proposes the rest.
    pub(super) async fn send(&mut self, parcel: Parcel) {
        let parcel = match self.sequencer.check_room(parcel.len()) {
            Ok(()) => parcel,
            Err(full) => match despite(&full, parcel) {
                Some(own) => own,
                None => return,
            },
        };
        let admitted = self.admit(&parcel);
        let known = admitted.each.as_ref().filter(|_| !admitted.waits());
        if let Some(placed) = known.and_then(|each| admission::place(each, |_| None)) {
            return parcel.placed(&placed);
        }
        let Admitted { mut body, let_in, each } = admitted;
        let mut claims = Vec::new();
        if parcel.has_messages
            && !self.flights.iter().any(|flight| flight.parcel.has_messages)
            && let Some(claimed) = body.as_ref().and_then(|body| self.learnt.desk.claim(body))
        {
            (body, claims) = (Some(claimed.0), claimed.1);
        }
        let settled = match body {
            // This batch only repeats records of earlier batches that are still being stored. It must be answered after
            // those batches, so it is queued behind them with a dummy result.
            None => Box::pin(ready(Ok(Applied { base_offset: Offset(0) }))),
            Some(body) => {
                let proposal = Proposal::records(self.raise(body));
                self.sequencer.propose(proposal, self.term).await.unwrap_or_else(|error| {
                    self.is_over = true;
                    Box::pin(ready(Err(error)))
                })
            }
        };
        self.flights.push_back(Flight { number: self.number, parcel, let_in, each, claims });
        self.settling.push_back(settled);
        self.number += 1;
    }

    fn admit(&self, parcel: &Parcel) -> Admitted {
        if parcel.once == 0 {
            return Admitted::all(parcel.body.clone());
        }
        let on_their_way = self.flights.iter().map(|flight| (flight.number, &flight.let_in));
        let on_their_way: Vec<_> = on_their_way.collect();
        let stored = &self.learnt.sequences;
        stored.read(|table| admission::admit(&parcel.body, self.number, table, &on_their_way))
    }

    /// Shifts a batch's timestamps so that they come after the partition's newest record, even if the brokers' clocks
    /// differ. If that record is far in the future, its timestamp is considered wrong and is ignored. Only the batch's
    /// first and last timestamps need to change, because each record stores its time relative to the first.
    fn raise(&mut self, body: Body) -> Body {
        let first_time_us = self.learnt.stamp.follow_us(body.first_time_us, self.newest_us);
        let lasts_us = body.last_time_us - body.first_time_us;
        self.newest_us = first_time_us.saturating_add(lasts_us);
        Body { first_time_us, last_time_us: self.newest_us, ..body }
    }

    /// Waits until the result of the next proposal is known, and answers its callers. Waits forever if there is no
    /// proposal. No result is lost if the future is dropped.
    pub(super) async fn next(&mut self) {
        let Some(settled) = self.settling.next().await else {
            return std::future::pending().await;
        };
        let Some(mut flight) = self.flights.pop_front() else { return };
        let error = match settled {
            Ok(applied) => {
                self.bases.push_back((flight.number, applied.base_offset));
                if self.bases.len() > PROPOSALS_MAX {
                    self.bases.pop_front();
                }
                for claim in std::mem::take(&mut flight.claims) {
                    self.learnt.desk.grant(claim, applied.base_offset);
                }
                return self.settle(flight);
            }
            Err(ProposeError::NoLeader | ProposeError::NoRoom(_)) => {
                self.is_over = true;
                return self.refused.push(flight.parcel);
            }
            Err(ProposeError::Unknown(_)) => in_doubt("the leader of the partition changed"),
            Err(error @ ProposeError::Stopped(_)) => in_doubt(&error.to_string()),
        };
        self.is_over = true;
        self.refuse_overtaken();
        flight.parcel.refuse(&error);
    }

    fn settle(&mut self, flight: Flight) {
        let Flight { number, parcel, each, .. } = flight;
        let base = |wanted| self.bases.iter().find(|(n, _)| *n == wanted).map(|(_, base)| *base);
        let placed = match each {
            None => base(number).map(Placed::From),
            Some(each) => admission::place(&each, base),
        };
        match placed {
            Some(placed) => parcel.placed(&placed),
            // The batch (`parcel`) contains a duplicate of a record in an earlier batch. The reply would have to give
            // the offset of the original record. That offset is unknown, because storing the earlier batch failed.
            None => parcel.refuse(&in_doubt("the leader of the partition changed")),
        }
        self.refuse_overtaken();
    }

    /// Fails the batches that were not appended to the log (`refused`), instead of retrying them. A later batch may
    /// already be stored, so a retry could change the order of the records.
    fn refuse_overtaken(&mut self) {
        for parcel in self.refused.drain(..) {
            parcel.refuse(&ProduceError::NotStored("the leader of the partition changed".into()));
        }
    }

    /// Returns the earliest deadline among the callers that still wait for an answer.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let flights = self.flights.iter().map(|flight| &flight.parcel);
        flights.chain(&self.refused).filter_map(Parcel::deadline).min()
    }

    /// Answers the callers whose time is up.
    pub(super) fn tell_late(&mut self, now: Instant) {
        let doubt = in_doubt("it is not durable on a majority of brokers within the time limit");
        for flight in &mut self.flights {
            flight.parcel.tell_late(now, &doubt);
        }
        let refused = std::mem::take(&mut self.refused).into_iter();
        self.refused = refused
            .filter_map(|parcel| {
                parcel.keep(|waiting| waiting.deadline > now, |_| nobody_leads(&*self.sequencer))
            })
            .collect();
    }
}

/// Refuses the records for which the disk has no room, and returns the others. The leader's own records, such as state
/// changes of queues, may use most of the disk's reserve. Without them, a queue on a full disk could not be emptied.
#[cold]
fn despite(full: &NoRoom, parcel: Parcel) -> Option<Parcel> {
    // The leader may use 75 % of the reserve. The limit is above 50 %, because this broker may already have used that
    // much as a follower of other partitions.
    let has_room = full.leaves_of_reserve(25, parcel.len() as u64);
    let keep = |waiting: &Waiting| has_room && waiting.is_own();
    parcel.keep(keep, |_| ProduceError::NoRoom(full.to_string()))
}

/// Returns the error for records that may or may not be stored. They were already sent to the leader or proposed to
/// Raft.
pub(super) fn in_doubt(why: &str) -> ProduceError {
    ProduceError::Unknown(why.to_owned())
}

/// Returns the error for records that are not stored because the partition has no leader. They were neither forwarded
/// to another broker nor proposed to Raft.
pub(super) fn nobody_leads(sequencer: &dyn Sequencer) -> ProduceError {
    ProduceError::NotStored(match sequencer.failure() {
        None => "no broker leads this partition at the moment".to_owned(),
        Some(why) => format!(
            "no other broker leads this partition, and this broker accepts no more writes until it is restarted ({why})"
        ),
    })
}
