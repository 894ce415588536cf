//! Repairs a damaged log with entries from other brokers, before this broker's copy rejoins its Raft group.
//!
//! When a log is opened, it may turn out to be damaged, or to lack entries that this broker has acknowledged.
//! The log is then closed again, and this broker does not vote in the log's Raft group. If a broker with such
//! a log were elected, it would lead with fewer entries than were acknowledged.
//!
//! A range of lost entries is called a hole. The entries of each hole are fetched from a broker that knows
//! them to be committed, because committed entries are the same on every broker. The entry before the hole is
//! fetched too, because it shows whether the two logs are the same up to there. The entries are written into
//! the hole, and the log is opened again. The damaged bytes are kept in a separate file as evidence.
//!
//! Retention may have deleted the entries of a hole on the other brokers. This copy then takes over the snapshot of one
//! of them, and deletes those entries too.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex};
use aklight_log::{Batch, Damage, Disk, LostEnd, MendError, MendReport, Point};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::messages::{EntriesWanted, to_json};
use crate::events::Events;
use crate::message::{get_bytes, open};
use crate::replication::{
    GroupId, Kind, PeerError, Peers, decode_entries, end_of_snapshot, off_the_runtime,
};

/// How long to wait for one reply, which may hold some MiB from another broker's disk.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Pause between two rounds of requests for lost entries.
const PAUSE: Duration = Duration::from_millis(500);

/// How many bytes of entries are fetched for one repair pass over the damaged log. Each pass reads the whole log and
/// rewrites every damaged segment, so it should repair many damaged ranges at once.
const FETCH_BYTES: usize = 32 << 20;

/// The maximum number of damaged ranges that are repaired in one write to a log. Without this limit, a log with
/// thousands of damaged ranges would get no repair until the entries for all ranges were fetched.
const HOLES_MAX: usize = 1000;

/// How long a repair waits for brokers that do not answer, if all answering brokers have purged the lost entries. A
/// broker that is only restarting may still have these entries.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How often a broker that cannot repair its log reports what it waits for.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Repairs damaged logs with entries from other brokers, while the logs are closed.
pub struct Mender<'a> {
    /// The disk that holds the logs.
    pub disk: &'a Arc<dyn Disk>,
    /// The other brokers, which may have the lost entries.
    pub peers: &'a Peers,
    /// Where progress is reported.
    pub events: &'a Events,
    /// The index of the first entry that this broker does not know to be committed.
    pub committed: RaftIndex,
}

impl Mender<'_> {
    /// Repairs the log of a Raft group, however long the other brokers take to reply.
    ///
    /// # Errors
    /// When this broker's own disk fails.
    pub async fn mend(&self, id: GroupId, dir: &Path) -> Result<(), MendError> {
        let (began, mut told_at) = (Instant::now(), None::<Instant>);
        // The repair fetches the damaged entries from another broker, plus `in_front` entries before the first damaged
        // range. Comparing these extra entries shows where this log and the other broker's log diverge.
        let mut in_front = 1;
        // After a failed repair, `useless` records which entries were used and why the repair failed. The repair is not
        // repeated with identical entries, because each attempt reads the whole log.
        let mut useless = None;
        // Calling `write` with no entries just lists the damaged ranges. That reads the whole log, so the list is
        // refreshed only after an attempted repair.
        let mut lacking = self.write(dir, Vec::new()).await?;
        while !lacking.left.is_empty() {
            let why = match self.fetch(id, &lacking, in_front).await {
                Ok(fetched) => {
                    let given = (in_front, fetched[0].hole.clone(), fetched[0].upto());
                    match &useless {
                        Some((known, why)) if *known == given => String::clone(why),
                        _ => match self.try_filling(id, dir, &fetched).await? {
                            Filled::Some => {
                                (in_front, useless) = (1, None);
                                lacking = self.write(dir, Vec::new()).await?;
                                continue;
                            }
                            Filled::AskFurtherInFront => {
                                in_front = in_front.saturating_mul(2);
                                continue;
                            }
                            Filled::None(why) => {
                                useless = Some((given, why.clone()));
                                // More of the log may have become unreadable, so it is searched for damage again. When
                                // `write` gets an empty list, it does this search without repairing anything.
                                lacking = self.write(dir, Vec::new()).await?;
                                why
                            }
                        },
                    }
                }
                Err(why) => why,
            };
            let wanted = self.wanted(&lacking, &lacking.left[0], in_front);
            if self.skip_purged(id, dir, &wanted, began.elapsed() < SILENCE_MAX).await? {
                (in_front, useless) = (1, None);
                lacking = self.write(dir, Vec::new()).await?;
                continue;
            }
            let now = Instant::now();
            if told_at.is_none_or(|at| now.duration_since(at) >= TELL_EVERY) {
                told_at = Some(now);
                self.events.warn(
                    "mend",
                    format!(
                        "{id} is damaged on this broker, which does not take part in it until another broker has sent the lost entries: {why}; if this broker has the only copy, start it with only its own address in --peers; otherwise, if no broker can send them, replace this broker: aklight cluster replace {0} NEW@HOST:PORT",
                        self.peers.me()
                    ),
                );
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Tries to repair the log with the entries that were fetched from other brokers.
    async fn try_filling(
        &self,
        id: GroupId,
        dir: &Path,
        fetched: &[Filling],
    ) -> Result<Filled, MendError> {
        let runs = fetched.iter().map(|filling| filling.batches.clone());
        match self.write(dir, runs.collect()).await {
            Ok(done) if !done.mended.is_empty() => {
                self.tell_mended(id, fetched, &done);
                Ok(Filled::Some)
            }
            Ok(_) => Ok(Filled::None("the entries of the other brokers repair nothing".to_owned())),
            Err(MendError::Differs(_)) => Ok(Filled::AskFurtherInFront),
            Err(error @ (MendError::Open(_) | MendError::Io { .. })) => Err(error),
            Err(_) if !fetched[0].is_whole => {
                let (from, upto) = (fetched[0].from, fetched[0].upto());
                let why = format!("broker {from} has no committed entries after entry {upto} yet");
                Ok(Filled::None(why))
            }
            Err(error) => Ok(Filled::None(error.to_string())),
        }
    }

    /// Handles lost entries that no broker can send because all have deleted (purged) the first one. This log is then
    /// purged too, up to the earliest point at which another broker's log begins. Returns whether the log was purged.
    /// Brokers that lag or do not answer are ignored, unless `needs_all` is set.
    async fn skip_purged(
        &self,
        id: GroupId,
        dir: &Path,
        wanted: &Wanted<'_>,
        needs_all: bool,
    ) -> Result<bool, MendError> {
        let mut snapshots = Vec::new();
        for peer in self.peers.others() {
            match self.snapshot_of(peer.id, id, wanted).await {
                Ok(Some((last, state))) => snapshots.push((last, state, peer.id)),
                Err(_) if !needs_all => {}
                Ok(None) | Err(_) => return Ok(false),
            }
        }
        let Some((last, state, peer)) = snapshots.into_iter().min() else { return Ok(false) };
        self.on_disk(dir, move |disk, dir| aklight_log::begin_after(disk, dir, last, &state))
            .await?;
        let text = format!(
            "{id} now starts at offset {}, as on broker {peer}, whose retention has deleted the damaged records",
            last.end_offset
        );
        self.events.info("mend", text);
        Ok(true)
    }

    /// Fetches the snapshot of the broker `peer`. Returns the last entry that it covers, and the snapshot itself.
    /// Returns `None` if `peer` still has the first wanted entry.
    async fn snapshot_of(
        &self,
        peer: BrokerId,
        id: GroupId,
        wanted: &Wanted<'_>,
    ) -> Result<Option<(Point, Bytes)>, PeerError> {
        let body = to_json(&EntriesWanted { from: wanted.from, to: wanted.end() })?;
        let answer = self.peers.call(peer, id, Kind::Purged, body, ANSWER_WAIT).await?;
        let state = open(answer).and_then(|mut answer| get_bytes(&mut answer));
        let state = state.map_err(|error| PeerError::Refused(error.to_string()))?;
        let last = end_of_snapshot(&state).ok().filter(|last| last.index.0 >= wanted.from);
        Ok(last.map(|last| (last, state)))
    }

    async fn write(&self, dir: &Path, runs: Vec<Vec<Batch>>) -> Result<MendReport, MendError> {
        let committed = self.committed;
        self.on_disk(dir, move |disk, dir| aklight_log::mend(disk, dir, &runs, committed)).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        dir: &Path,
        work: impl FnOnce(&dyn Disk, &Path) -> Result<T, MendError> + Send + 'static,
    ) -> Result<T, MendError> {
        let (disk, dir) = (self.disk.clone(), dir.to_owned());
        // `off_the_runtime` expects an `io::Result`, so the result of the work is wrapped in another `Ok`.
        let done = off_the_runtime(move || Ok(work(&*disk, &dir))).await;
        done.unwrap_or_else(|source| {
            let path = "the log".into();
            Err(MendError::Io { what: "mend", path, source })
        })
    }

    /// Fetches the entries of the log's first few damaged ranges from other brokers. A range is normally used only if a
    /// single broker supplies all of its entries. The first range is an exception: even a part of it is useful, because
    /// it can show that this log holds entries that a later leader has overwritten.
    async fn fetch(
        &self,
        id: GroupId,
        lacking: &MendReport,
        in_front: u64,
    ) -> Result<Vec<Filling>, String> {
        let (mut fetched, mut bytes) = (Vec::new(), 0);
        let mut why = "no other broker is known".to_owned();
        // The brokers that did not reply. They are not asked again for the next damaged range of the log (`hole`),
        // because each request would wait for its timeout.
        let mut silent = BTreeSet::new();
        for hole in lacking.left.iter().take(HOLES_MAX) {
            let in_front = if fetched.is_empty() { in_front } else { 1 };
            let wanted = self.wanted(lacking, hole, in_front);
            let mut filling: Option<Filling> = None;
            for peer in self.peers.others() {
                if silent.contains(&peer.id) {
                    continue;
                }
                match self.fetch_from(peer.id, id, &wanted).await {
                    Ok(more) if filling.as_ref().is_none_or(|known| known.upto() < more.upto()) => {
                        filling = Some(more);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        if !matches!(error, PeerError::Refused(_)) {
                            silent.insert(peer.id);
                        }
                        why = format!("broker {} {error}", peer.id);
                    }
                }
                if filling.as_ref().is_some_and(|filling| filling.is_whole) {
                    break;
                }
            }
            // Stop at a damaged range that no broker can send in full, because a request for the next range would
            // probably time out. The entries that did arrive (`filling`) are kept only if this is the first damaged
            // range.
            let Some(filling) = filling.filter(|f| f.is_whole || fetched.is_empty()) else { break };
            bytes += filling.batches.iter().map(|batch| batch.body.len()).sum::<usize>();
            let is_last = !filling.is_whole || bytes >= FETCH_BYTES;
            fetched.push(filling);
            if is_last {
                break;
            }
        }
        if fetched.is_empty() { Err(why) } else { Ok(fetched) }
    }

    fn wanted<'a>(&self, lacking: &MendReport, hole: &'a Damage, in_front: u64) -> Wanted<'a> {
        // Up to `in_front` entries before the hole are fetched too, to compare this log with the other broker's.
        // Committed entries are left out of this comparison, because they are the same on every broker.
        let first = lacking.first.max(self.committed).min(hole.from_index);
        Wanted {
            hole,
            lost_end: lacking.lost_end.filter(|lost| lost.from_index == hole.from_index),
            first: first.0,
            from: hole.from_index.0.saturating_sub(in_front).max(first.0),
        }
    }

    /// Asks the broker `peer` for the entries that this broker has lost, and returns those that `peer` has. If `peer`
    /// has none of them, returns earlier entries instead, so that the two logs can be compared.
    async fn fetch_from(
        &self,
        peer: BrokerId,
        id: GroupId,
        wanted: &Wanted<'_>,
    ) -> Result<Filling, PeerError> {
        let Wanted { hole, first, .. } = *wanted;
        let mut from = wanted.from;
        loop {
            let batches = self.entries_of(peer, id, wanted, from).await?;
            if !batches.is_empty() {
                let is_whole = wanted.has_all(&batches);
                return Ok(Filling { hole: hole.clone(), from: peer, batches, is_whole });
            }
            if from == first {
                return Err(PeerError::Refused(format!(
                    "it has no committed entries from entry {from} on yet"
                )));
            }
            let in_front = hole.from_index.0 - from;
            from = hole.from_index.0.saturating_sub(2 * in_front.max(1)).max(first);
        }
    }

    async fn entries_of(
        &self,
        peer: BrokerId,
        id: GroupId,
        wanted: &Wanted<'_>,
        from: u64,
    ) -> Result<Vec<Batch>, PeerError> {
        let mut batches: Vec<Batch> = Vec::new();
        loop {
            let next = batches.last().map_or(from, |last| last.header.index.0 + 1);
            if next >= wanted.end() || wanted.has_end(&batches) {
                return Ok(batches);
            }
            let body = to_json(&EntriesWanted { from: next, to: wanted.end() })?;
            let answer = match self.peers.call(peer, id, Kind::Entries, body, ANSWER_WAIT).await {
                // All lost entries have arrived, so the error is ignored. This request was only for the entry after
                // them, which the repair does not need and which may be damaged on the other broker.
                Err(_) if wanted.has_all(&batches) => return Ok(batches),
                answer => answer?,
            };
            let more = decode_entries(answer).map_err(|e| PeerError::Refused(e.to_string()))?;
            if more.is_empty() {
                return Ok(batches);
            }
            batches.extend(more);
            let enough = (1..=batches.len()).find(|n| wanted.has_end(&batches[..*n]));
            batches.truncate(enough.unwrap_or(batches.len()));
        }
    }

    fn tell_mended(&self, id: GroupId, fetched: &[Filling], done: &MendReport) {
        if let Some(index) = done.replaced {
            let text = format!(
                "{id}: the entries from {index} on were never committed, and the cluster has replaced them while this broker was away: they are deleted"
            );
            self.events.info("mend", text);
        }
        for hole in &done.mended {
            let Some(filling) = fetched.iter().find(|filling| filling.hole == *hole) else {
                continue;
            };
            self.events.info(
                "mend",
                format!(
                    "{id}: {} is repaired: offsets {} to {} (the last not included) were copied from broker {}; the damaged bytes are kept in {}",
                    hole.segment.display(),
                    hole.from,
                    hole.resume,
                    filling.from,
                    hole.file.display(),
                ),
            );
        }
    }
}

/// The result of an attempt to repair a log with fetched entries.
enum Filled {
    /// At least one damaged range of the log was repaired.
    Some,
    /// This log and the other broker's log diverge before the fetched entries, so earlier entries must be fetched too.
    AskFurtherInFront,
    /// Nothing was repaired, for this reason.
    None(String),
}

/// The lost entries that this broker requests from another broker to repair one damaged range of its log.
struct Wanted<'a> {
    hole: &'a Damage,
    /// Set if the lost entries were at the end of the log. A later leader may have replaced such entries with others.
    lost_end: Option<LostEnd>,
    /// The earliest entry that may be fetched to compare this log with another broker's log.
    first: u64,
    /// The first entry to fetch. If possible, it precedes the lost entries, so that this log can be compared with the
    /// other broker's. It is never before `first`.
    from: u64,
}

impl Wanted<'_> {
    /// Returns the exclusive end of the range of entries to fetch. The range extends one entry past the lost entries,
    /// or has no limit if they were at the end of the log. The other broker sends only the committed entries of the
    /// range.
    fn end(&self) -> u64 {
        if self.lost_end.is_some() { u64::MAX } else { self.hole.resume_index.0 + 1 }
    }

    /// Returns whether `batches` can replace the entries that were lost at the end of this broker's log. They can if
    /// their last entry is at least as up to date as the last lost entry, by Raft's comparison of term and index.
    fn has_end(&self, batches: &[Batch]) -> bool {
        let last = batches.last().map(|batch| batch.header);
        self.lost_end
            .zip(last)
            .is_some_and(|(lost, last)| (last.term, last.index) >= (lost.term, lost.upto_index))
    }

    /// Returns whether `batches` reaches the end of the range of entries that this broker has lost.
    fn has_all(&self, batches: &[Batch]) -> bool {
        let next = batches.last().map(|batch| batch.header.index.next());
        match self.lost_end {
            Some(_) => self.has_end(batches),
            None => next >= Some(self.hole.resume_index),
        }
    }
}

/// The entries that repair one damaged range of a log, and the broker that sent them.
struct Filling {
    hole: Damage,
    from: BrokerId,
    /// The fetched entries, at least one batch.
    batches: Vec<Batch>,
    is_whole: bool,
}

impl Filling {
    fn upto(&self) -> RaftIndex {
        self.batches.last().map_or(RaftIndex(0), |batch| batch.header.index)
    }
}
