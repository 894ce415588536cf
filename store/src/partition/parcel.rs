//! Records on their way into a partition, and the callers that wait for an answer.
//!
//! Each connection sends its records as a parcel. The partition's actor joins small parcels, because each
//! parcel has fixed costs: a batch, an entry of the Raft log, a message to another broker and a slot in the
//! group commit. These cost as much for one record as for a thousand.
//!
//! Each caller is answered once, at its deadline at the latest. The caller's share of the memory budget is
//! released only when the outcome of its records is known, which may be after the deadline.

use aklight_common::record::{Body, BodyBuilder, Stored};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::PRODUCE_WAIT;
use super::placed::{Placed, ProduceError};
use super::streams::StreamId;

/// The channel for the answer to a caller.
type AnswerSender = oneshot::Sender<Result<Placed, ProduceError>>;

/// The channel on which a caller gets its answer.
pub(super) type AnswerReceiver = oneshot::Receiver<Result<Placed, ProduceError>>;

/// A caller that waits until its records are stored. The records are part of a batch ([`Parcel`]).
#[derive(Debug)]
pub(super) struct Waiting {
    /// A `Parcel` is a batch that may hold the records of several callers. `first` is the index of this caller's first
    /// record in that batch, counted from 0. `records` is the number of this caller's records.
    pub(super) first: u32,
    pub(super) records: u32,
    /// The time by which the caller must get an answer.
    pub(super) deadline: Instant,
    /// The stream over which another broker sent the records, if one did.
    pub(super) from: Option<StreamId>,
    answer: Option<AnswerSender>,
    /// The records' share of a memory budget. It is `None` only for the records that the leader writes itself, because
    /// the leader writes one batch at a time.
    permit: Option<OwnedSemaphorePermit>,
}

/// Records on their way into one partition, in order, and the callers that wait until they are stored.
#[derive(Debug)]
pub struct Parcel {
    pub(super) body: Body,
    /// The number of records that have a sequence number (PRODUCE_ONCE).
    pub(super) once: u32,
    /// Whether the parcel may contain messages for a work queue.
    pub(super) has_messages: bool,
    waiting: Vec<Waiting>,
}

impl Parcel {
    /// Returns a parcel with the records of one caller, and a channel for the answer. The answer arrives within about
    /// [`PRODUCE_WAIT`], and says where the records are stored or why they are not. `once` counts the records that have
    /// a sequence number (PRODUCE_ONCE). `permit` is the records' share of a memory budget, and is released when their
    /// outcome is known.
    #[must_use]
    pub fn new(body: Body, once: u32, permit: OwnedSemaphorePermit) -> (Self, AnswerReceiver) {
        Self::of_one(body, once, Some(permit))
    }

    /// Returns a parcel with records that the leader itself created. They are stored only if this broker still leads in
    /// `stream.term`.
    pub(super) fn own(body: Body, stream: StreamId) -> (Self, AnswerReceiver) {
        let (parcel, told) = Self::of_one(body, 0, None);
        (parcel.over(stream), told)
    }

    fn of_one(
        body: Body,
        once: u32,
        permit: Option<OwnedSemaphorePermit>,
    ) -> (Self, AnswerReceiver) {
        let (answer, told) = oneshot::channel();
        let waiting = Waiting {
            first: 0,
            records: body.records,
            deadline: Instant::now() + PRODUCE_WAIT,
            from: None,
            answer: Some(answer),
            permit,
        };
        (Self { body, once, has_messages: false, waiting: vec![waiting] }, told)
    }

    /// Sets whether any of the records is a message for a queue.
    #[must_use]
    pub fn with_messages(self, has_messages: bool) -> Self {
        Self { has_messages, ..self }
    }

    /// Marks the records as forwarded by another broker over `stream`.
    pub(super) fn over(mut self, stream: StreamId) -> Self {
        self.waiting.iter_mut().for_each(|waiting| waiting.from = Some(stream));
        self
    }

    /// Returns the size of the records in bytes.
    pub(super) fn len(&self) -> usize {
        self.body.bytes.len()
    }

    /// Returns the earliest time limit of the callers that are not answered yet.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let unanswered = self.waiting.iter().filter(|waiting| waiting.answer.is_some());
        unanswered.map(|waiting| waiting.deadline).min()
    }

    /// Whether every caller is answered.
    pub(super) fn is_answered(&self) -> bool {
        self.waiting.iter().all(|waiting| waiting.answer.is_none())
    }

    /// Joins batches (parcels) into one, in their order. Returns `None` if there are none.
    ///
    /// The timestamps of each parcel are shifted to follow directly after those of the previous parcel. Otherwise,
    /// parcels from brokers whose clocks differ would leave gaps in time. A partition's timestamps never go back, so
    /// such gaps would add up and push the timestamps into the future.
    pub(super) fn join(mut parcels: Vec<Self>) -> Option<Self> {
        if parcels.len() <= 1 {
            return parcels.pop();
        }
        let has_messages = parcels.iter().any(|parcel| parcel.has_messages);
        let mut builder = Builder::default();
        let (mut once, mut waiting) = (0, Vec::with_capacity(parcels.len()));
        let mut next_us = parcels.first().map_or(0, |first| first.body.first_time_us);
        for parcel in parcels {
            let first = builder.body.records();
            let Body { first_time_us, last_time_us, .. } = parcel.body;
            parcel.records().for_each(|record| {
                let time_us = next_us + (record.time_us - first_time_us);
                builder.push(Stored { time_us, ..record });
            });
            next_us += last_time_us - first_time_us + 1;
            once += parcel.once;
            let theirs = parcel.waiting.into_iter();
            waiting.extend(theirs.map(|his| Waiting { first: first + his.first, ..his }));
        }
        Some(Self { body: builder.body.finish(), once, has_messages, waiting })
    }

    /// Filters a batch that may hold the records of several callers. Each caller for which `keep` returns false gets an
    /// error, and that caller's records are removed. Returns `None` if no caller is left.
    pub(super) fn keep(
        mut self,
        keep: impl Fn(&Waiting) -> bool,
        error: impl Fn(&Waiting) -> ProduceError,
    ) -> Option<Self> {
        if self.waiting.iter().all(&keep) {
            return Some(self);
        }
        let (kept, refused): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.waiting).into_iter().partition(&keep);
        for mut waiting in refused {
            let error = error(&waiting);
            waiting.tell(Err(error));
        }
        let mut builder = Builder::default();
        let mut waiting = Vec::with_capacity(kept.len());
        for his in kept {
            let first = builder.body.records();
            let records = self.records().skip(his.first as usize).take(his.records as usize);
            records.for_each(|record| builder.push(record));
            waiting.push(Waiting { first, ..his });
        }
        let (body, once) = (builder.body.finish(), builder.once);
        (!waiting.is_empty()).then_some(Self {
            body,
            once,
            has_messages: self.has_messages,
            waiting,
        })
    }

    /// Tells every caller where its records are stored.
    pub(super) fn placed(mut self, placed: &Placed) {
        for waiting in &mut self.waiting {
            // The leader on another broker may have returned fewer results than the batch has records.
            let part = placed.part(waiting.first, waiting.records);
            let missing = || ProduceError::Unknown("the leader's answer is incomplete".to_owned());
            waiting.tell(part.ok_or_else(missing));
        }
    }

    /// Answers every caller with `error`, which says that the records were not stored or that their outcome is unknown.
    pub(super) fn refuse(mut self, error: &ProduceError) {
        self.waiting.iter_mut().for_each(|waiting| waiting.tell(Err(error.clone())));
    }

    /// Answers the callers whose time is up. Their records stay in the parcel and may still be stored.
    pub(super) fn tell_late(&mut self, now: Instant, error: &ProduceError) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.deadline <= now) {
            waiting.tell(Err(error.clone()));
        }
    }

    fn records(&self) -> impl Iterator<Item = Stored<'_, &[u8]>> {
        let mut records = self.body.stored_records();
        // Decoding cannot fail, because this broker either encoded the body itself or checked it on arrival.
        std::iter::from_fn(move || records.next(Some))
            .map(|record| record.expect("a body that was checked decodes"))
    }
}

impl Waiting {
    /// Whether the leader itself wrote the records, for example state changes of its queues.
    pub(super) const fn is_own(&self) -> bool {
        self.permit.is_none()
    }

    fn tell(&mut self, result: Result<Placed, ProduceError>) {
        if let Some(answer) = self.answer.take() {
            // A connection that is closed needs no answer. Its records are processed all the same.
            let _ = answer.send(result);
        }
    }
}

/// Joins records into one batch body. Raises timestamps where necessary, so that they strictly increase.
#[derive(Default)]
struct Builder {
    body: BodyBuilder,
    once: u32,
    last_us: Option<u64>,
}

impl Builder {
    fn push(&mut self, record: Stored<'_, &[u8]>) {
        let after = self.last_us.map_or(0, |last| last.saturating_add(1));
        let time_us = record.time_us.max(after);
        self.last_us = Some(time_us);
        self.once += u32::from(record.once.is_some());
        self.body.push_stored(&Stored { time_us, ..record });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use aklight_common::record::Once;
    use tokio::sync::Semaphore;

    use super::*;
    use aklight_common::Offset;

    type Told = oneshot::Receiver<Result<Placed, ProduceError>>;

    fn parcel(payloads: &[&str], time_us: u64, deadline: Instant) -> (Parcel, Told) {
        let mut builder = Builder::default();
        for payload in payloads {
            let once = payload.parse().ok().map(|sequence| Once { producer: "p", sequence });
            builder.push(Stored {
                extras: Default::default(),
                time_us,
                topic: b"t",
                key: b"",
                payload: payload.as_bytes(),
                once,
            });
        }
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().expect("a permit");
        let (mut parcel, told) = Parcel::new(builder.body.finish(), builder.once, permit);
        parcel.waiting[0].deadline = deadline;
        (parcel, told)
    }

    fn payloads(parcel: &Parcel) -> Vec<String> {
        parcel.records().map(|r| String::from_utf8_lossy(r.payload).into_owned()).collect()
    }

    #[test]
    fn what_is_joined_keeps_its_order_its_times_rise_and_everyone_hears_of_his_own() {
        let now = Instant::now();
        let (first, mut told_first) = parcel(&["a", "1"], 100, now);
        let (second, mut told_second) = parcel(&["b", "2", "c"], 50, now);
        let joined = Parcel::join(vec![first, second]).expect("joined");
        assert_eq!((payloads(&joined).concat(), joined.once), ("a1b2c".to_owned(), 2));
        let times: Vec<_> = joined.records().map(|record| record.time_us).collect();
        assert_eq!(times, [100, 101, 102, 103, 104]);
        joined.placed(&Placed::From(Offset(10)));
        assert_eq!(told_first.try_recv(), Ok(Ok(Placed::From(Offset(10)))));
        assert_eq!(told_second.try_recv(), Ok(Ok(Placed::From(Offset(12)))));
    }

    #[test]
    fn the_records_of_those_who_are_refused_are_gone() {
        let now = Instant::now();
        let late = now + Duration::from_secs(1);
        let (parts, mut told): (Vec<_>, Vec<_>) =
            [parcel(&["a", "1"], 1, now), parcel(&["2"], 1, late), parcel(&["c"], 1, now)]
                .into_iter()
                .unzip();
        let joined = Parcel::join(parts).expect("joined");
        let left = joined.keep(|waiting| waiting.deadline > now, |_| ProduceError::NotLeader);
        let left = left.expect("one is left");
        assert_eq!((payloads(&left).concat(), left.once), ("2".to_owned(), 1));
        assert_eq!(told[0].try_recv(), Ok(Err(ProduceError::NotLeader)));
        assert_eq!(told[2].try_recv(), Ok(Err(ProduceError::NotLeader)));
        left.placed(&Placed::From(Offset(4)));
        assert_eq!(told[1].try_recv(), Ok(Ok(Placed::From(Offset(4)))));
    }

    #[test]
    fn whose_time_is_up_is_told_once() {
        let now = Instant::now();
        let (mut parcel, mut told) = parcel(&["a"], 1, now);
        parcel.tell_late(now, &ProduceError::Unknown("late".to_owned()));
        assert!(parcel.is_answered() && parcel.deadline().is_none());
        parcel.placed(&Placed::From(Offset(4)));
        assert_eq!(told.try_recv(), Ok(Err(ProduceError::Unknown("late".to_owned()))));
    }
}
