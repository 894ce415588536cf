//! Repairs a corrupt log with entries from other brokers, before the local replica rejoins its Raft group.
//!
//! When a log is opened, it may turn out to be corrupt, or to lack entries that this broker has acknowledged. The log
//! is then closed again, and this broker does not vote in the log's Raft group. If a broker with such a log were
//! elected, it would lead with fewer entries than were acknowledged.
//!
//! A range of lost entries is called a gap. The entries of each gap are fetched from a broker that knows them to be
//! committed, because committed entries are the same on every broker. The entry before the gap is fetched too, because
//! it shows whether the two logs are the same up to there. The entries are written into the gap, and the log is opened
//! again. The corrupt bytes are kept in a separate file as evidence.
//!
//! Retention may have deleted the entries of a gap on the other brokers. This replica then installs the snapshot of one
//! of them, and deletes those entries too.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, boxed};
use aklight_log::{
    Batch, Corruption, Disk, Log, LogPosition, MissingTail, RepairError, RepairReport,
};
use aklight_partition::events::EventLog;
use aklight_partition::partition::snapshot_files;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::peer_message::{get_bytes, verify_checksum};
use aklight_raft::{
    GroupId, PeerError, Peers, RpcKind, decode_entries, end_of_snapshot, fetch_snapshot_files,
    state_of_checkpoint,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::messages::{FetchEntriesRequest, to_json};

/// How long to wait for one reply, which may hold some MiB from another broker's disk.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between rounds of requests for lost entries.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How many bytes of entries are fetched for one repair pass over the corrupt log. Each pass reads the whole log and
/// rewrites every corrupt segment, so it should repair many corrupt ranges at once.
const FETCH_BYTES: usize = 32 << 20;

/// The maximum number of corrupt ranges that are repaired in one write to a log. Without this limit, a log with
/// thousands of corrupt ranges would get no repair until the entries for all ranges were fetched.
const GAPS_MAX: usize = 1000;

/// How long a repair waits for brokers that do not respond, if all responding brokers have purged the lost entries. A
/// broker that is only restarting may still have these entries.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(30);

/// How often a broker that cannot repair its log reports what it waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Repairs corrupt logs with entries from other brokers, while the logs are closed.
pub struct ReplicaRepair<'a> {
    /// The log, which is closed.
    pub log: &'a Log,
    /// The other brokers.
    pub peers: &'a Peers,
    /// Receives the events for operators.
    pub events: &'a EventLog,
    /// The index of the first entry that this broker does not know to be committed.
    pub committed: RaftIndex,
}

impl ReplicaRepair<'_> {
    /// Repairs the log of a Raft group, however long the other brokers take to reply.
    ///
    /// # Errors
    /// When this broker's own disk fails.
    #[boxed]
    pub async fn repair(&self, id: GroupId, dir: &Path) -> Result<(), RepairError> {
        let started = Instant::now();
        let mut last_logged_at = None::<Instant>;
        // The repair fetches the corrupt entries from another broker, plus `overlap` entries before the first corrupt
        // range. Comparing these extra entries shows where this log and the other broker's log diverge.
        let mut overlap = 1;

        // After a failed repair, `failed_attempt` holds which entries were used and why the repair failed. The repair
        // is not repeated with identical entries, because each attempt reads the whole log.
        let mut failed_attempt = None;

        // Calling `write` with no entries just lists the corrupt ranges. That reads the whole log, so the list is
        // refreshed only after an attempted repair.
        let mut report = self.write(dir, Vec::new()).await?;
        while !report.remaining.is_empty() {
            let reason = match self.fetch(id, &report, overlap).await {
                Ok(fetched) => {
                    let attempt = (overlap, fetched[0].gap.clone(), fetched[0].last_index());
                    match &failed_attempt {
                        Some((previous, reason)) if *previous == attempt => String::clone(reason),
                        _ => match self.try_repair(id, dir, &fetched).await? {
                            RepairOutcome::Repaired => {
                                overlap = 1;
                                failed_attempt = None;
                                report = self.write(dir, Vec::new()).await?;
                                continue;
                            }
                            RepairOutcome::Diverged => {
                                overlap = overlap.saturating_mul(2);
                                continue;
                            }
                            RepairOutcome::Failed(reason) => {
                                failed_attempt = Some((attempt, reason.clone()));
                                // More of the log may have become unreadable, so it is searched for corruption again.
                                // When `write` gets an empty list, it does this search without repairing anything.
                                report = self.write(dir, Vec::new()).await?;
                                reason
                            }
                        },
                    }
                }
                Err(reason) => reason,
            };

            let range = self.repair_range(&report, &report.remaining[0], overlap);
            let require_all_peers = started.elapsed() < UNREACHABLE_GRACE;
            if self.skip_purged(id, &range, require_all_peers).await? {
                overlap = 1;
                failed_attempt = None;
                report = self.write(dir, Vec::new()).await?;
                continue;
            }

            let now = Instant::now();
            if last_logged_at.is_none_or(|logged_at| now.duration_since(logged_at) >= LOG_INTERVAL)
            {
                last_logged_at = Some(now);
                let text = format!(
                    "{id} is corrupt on this broker, and the replica stays offline until another broker has sent the lost entries: {reason}; if this broker has the only replica, start it with only its own address in --peers; otherwise, if no broker can send them, replace this broker: aklight cluster replace {0} NEW@HOST:PORT",
                    self.peers.me()
                );
                self.events.warn("repair", text);
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Tries to repair the log with the entries that were fetched from other brokers.
    async fn try_repair(
        &self,
        id: GroupId,
        dir: &Path,
        fetched: &[FetchedEntries],
    ) -> Result<RepairOutcome, RepairError> {
        let runs = fetched.iter().map(|entries| entries.batches.clone());
        match self.write(dir, runs.collect()).await {
            Ok(report) if !report.repaired.is_empty() => {
                self.report_repaired(id, fetched, &report);
                Ok(RepairOutcome::Repaired)
            }
            Ok(_) => Ok(RepairOutcome::Failed(
                "the entries of the other brokers repair nothing".to_owned(),
            )),
            Err(RepairError::Diverged(_)) => Ok(RepairOutcome::Diverged),
            Err(error @ (RepairError::Open(_) | RepairError::Io { .. })) => Err(error),
            Err(_) if !fetched[0].is_complete => {
                let from = fetched[0].from;
                let upto = fetched[0].last_index();
                let reason =
                    format!("broker {from} has no committed entries after entry {upto} yet");
                Ok(RepairOutcome::Failed(reason))
            }
            Err(error) => Ok(RepairOutcome::Failed(error.to_string())),
        }
    }

    /// Handles lost entries that no broker can send because all have purged the first one. This log is then purged too,
    /// up to the earliest point at which another broker's log begins. Returns whether the log was purged. Brokers that
    /// lag or do not respond are ignored, unless `require_all_peers` is set.
    async fn skip_purged(
        &self,
        id: GroupId,
        range: &RepairRange<'_>,
        require_all_peers: bool,
    ) -> Result<bool, RepairError> {
        let mut snapshots = Vec::new();
        for peer in self.peers.others() {
            let request = FetchEntriesRequest {
                from: range.from,
                to: range.end(),
                purge: false,
            };
            match self.fetch_snapshot(peer.id, id, &request).await {
                Ok(Some((last, state))) => snapshots.push((last, state, peer.id)),
                Err(_) if !require_all_peers => {}
                Ok(None) | Err(_) => return Ok(false),
            }
        }

        let Some((last, state, peer)) = snapshots.into_iter().min() else {
            return Ok(false);
        };
        if !self.install_snapshot(peer, id, last, state).await? {
            return Ok(false);
        }

        let text = format!(
            "{id} now starts at offset {}, as on broker {peer}, whose retention has deleted the corrupt records",
            last.end_offset
        );
        self.events.info("repair", text);
        Ok(true)
    }

    /// Fetches the files of another broker's snapshot, and makes the log begin after its entry `last`. Returns false if
    /// the files cannot be fetched now.
    async fn install_snapshot(
        &self,
        peer: BrokerId,
        id: GroupId,
        last: LogPosition,
        state: Bytes,
    ) -> Result<bool, RepairError> {
        let fetched = async {
            let files = match id {
                GroupId::Metadata => Vec::new(),
                GroupId::Partition(_) => snapshot_files(state_of_checkpoint(&state)?)?,
            };
            fetch_snapshot_files(self.peers, peer, id, self.log, &files).await
        };
        if let Err(error) = fetched.await {
            tracing::warn!(group = %id, %peer, %error, "the files of a snapshot are not complete yet");
            return Ok(false);
        }

        self.run_on_disk(self.log.dir(), move |disk, dir| {
            aklight_log::advance_start(disk, dir, last, &state)
        })
        .await?;
        Ok(true)
    }

    /// Replaces the base of a partition by that of another broker, however long that takes. Replicas compact at
    /// different times, so a mixture of their files could hold a record without its tombstone.
    ///
    /// # Errors
    /// When this broker's own disk fails.
    #[boxed]
    pub async fn replace_base(&self, id: GroupId) -> Result<(), RepairError> {
        let from = self.log.bounds().purged.map_or(0, |(_, index)| index.0);
        let request = FetchEntriesRequest {
            from,
            to: from,
            purge: true,
        };

        let mut logged_at = None::<Instant>;
        loop {
            for peer in self.peers.others() {
                if let Ok(Some((last, state))) = self.fetch_snapshot(peer.id, id, &request).await
                    && self.install_snapshot(peer.id, id, last, state).await?
                {
                    self.events.info(
                        "repair",
                        format!(
                            "{id}: the base is repaired with the files of broker {}",
                            peer.id
                        ),
                    );
                    return Ok(());
                }
            }

            if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                let text = format!(
                    "{id} has a corrupt or missing .base file on this broker, and the replica stays offline until another broker has sent its files; if no broker can, start this one with only its own address in --peers"
                );
                self.events.warn("repair", text);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Fetches the snapshot of the broker `peer`. Returns the last entry that it covers, and the snapshot itself.
    /// Returns `None` if `peer` still has the first requested entry.
    async fn fetch_snapshot(
        &self,
        peer: BrokerId,
        id: GroupId,
        request: &FetchEntriesRequest,
    ) -> Result<Option<(LogPosition, Bytes)>, PeerError> {
        let body = to_json(request)?;
        let response = self
            .peers
            .call(peer, id, RpcKind::FetchSnapshot, body, RPC_TIMEOUT)
            .await?;
        let state = verify_checksum(response).and_then(|mut response| get_bytes(&mut response));
        let state = state.map_err(PeerError::refused)?;
        let last = end_of_snapshot(&state)
            .ok()
            .filter(|last| last.index.0 >= request.from);
        Ok(last.map(|last| (last, state)))
    }

    async fn write(&self, dir: &Path, runs: Vec<Vec<Batch>>) -> Result<RepairReport, RepairError> {
        let committed = self.committed;
        self.run_on_disk(dir, move |disk, dir| {
            aklight_log::repair(disk, dir, &runs, committed)
        })
        .await
    }

    async fn run_on_disk<T: Send + 'static>(
        &self,
        dir: &Path,
        work: impl FnOnce(&dyn Disk, &Path) -> Result<T, RepairError> + Send + 'static,
    ) -> Result<T, RepairError> {
        let disk = self.log.disk().clone();
        let dir = dir.to_owned();
        // `spawn_blocking_io` expects an `io::Result`, so the result of the work is wrapped in another `Ok`.
        let report = spawn_blocking_io(move || Ok(work(&*disk, &dir))).await;
        report.unwrap_or_else(|source| {
            let path = "the log".into();
            Err(RepairError::Io {
                operation: "repair",
                path,
                source,
            })
        })
    }

    /// Fetches the entries of the log's first few corrupt ranges from other brokers. A range is normally used only if a
    /// single broker supplies all of its entries. The first range is an exception: even a part of it is useful, because
    /// it can show that this log holds entries that a later leader has overwritten.
    async fn fetch(
        &self,
        id: GroupId,
        report: &RepairReport,
        overlap: u64,
    ) -> Result<Vec<FetchedEntries>, String> {
        let mut fetched = Vec::new();
        let mut bytes = 0;
        let mut reason = "no other broker is known".to_owned();

        // The brokers that did not reply. They are skipped for the next gap, because each request would wait for its
        // timeout.
        let mut unreachable = BTreeSet::new();
        for gap in report.remaining.iter().take(GAPS_MAX) {
            let overlap = if fetched.is_empty() { overlap } else { 1 };
            let range = self.repair_range(report, gap, overlap);
            let mut entries: Option<FetchedEntries> = None;
            for peer in self.peers.others() {
                if unreachable.contains(&peer.id) {
                    continue;
                }
                match self.fetch_from(peer.id, id, &range).await {
                    Ok(candidate)
                        if entries
                            .as_ref()
                            .is_none_or(|best| best.last_index() < candidate.last_index()) =>
                    {
                        entries = Some(candidate);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        if !matches!(error, PeerError::Refused(_)) {
                            unreachable.insert(peer.id);
                        }
                        reason = format!("broker {} {error}", peer.id);
                    }
                }

                if entries.as_ref().is_some_and(|entries| entries.is_complete) {
                    break;
                }
            }

            // Stop at a corrupt range that no broker can send in full, because a request for the next range would
            // probably time out. The entries that did arrive (`entries`) are kept only if this is the first corrupt
            // range.
            let Some(entries) = entries.filter(|entries| entries.is_complete || fetched.is_empty())
            else {
                break;
            };
            bytes += entries
                .batches
                .iter()
                .map(|batch| batch.body.len())
                .sum::<usize>();

            let is_last = !entries.is_complete || bytes >= FETCH_BYTES;
            fetched.push(entries);
            if is_last {
                break;
            }
        }

        if fetched.is_empty() {
            Err(reason)
        } else {
            Ok(fetched)
        }
    }

    fn repair_range<'a>(
        &self,
        report: &RepairReport,
        gap: &'a Corruption,
        overlap: u64,
    ) -> RepairRange<'a> {
        // Up to `overlap` entries before the gap are fetched too, to compare this log with the other broker's.
        // Committed entries are left out of this comparison, because they are the same on every broker.
        let first = report.first.max(self.committed).min(gap.from_index);
        RepairRange {
            gap,
            missing_tail: report
                .missing_tail
                .filter(|lost| lost.from_index == gap.from_index),
            first: first.0,
            from: gap.from_index.0.saturating_sub(overlap).max(first.0),
        }
    }

    /// Requests from `peer` the entries that this broker has lost, and returns those that `peer` has. If `peer` has
    /// none of them, returns earlier entries instead, so that the two logs can be compared.
    async fn fetch_from(
        &self,
        peer: BrokerId,
        id: GroupId,
        range: &RepairRange<'_>,
    ) -> Result<FetchedEntries, PeerError> {
        let RepairRange { gap, first, .. } = *range;
        let mut from = range.from;
        loop {
            let batches = self.fetch_entries(peer, id, range, from).await?;
            if !batches.is_empty() {
                let is_complete = range.covers_gap(&batches);
                return Ok(FetchedEntries {
                    gap: gap.clone(),
                    from: peer,
                    batches,
                    is_complete,
                });
            }

            if from == first {
                return Err(PeerError::Refused(format!(
                    "it has no committed entries from entry {from} on yet"
                )));
            }

            let overlap = gap.from_index.0 - from;
            let next_overlap = 2 * overlap.max(1);
            from = gap.from_index.0.saturating_sub(next_overlap).max(first);
        }
    }

    async fn fetch_entries(
        &self,
        peer: BrokerId,
        id: GroupId,
        range: &RepairRange<'_>,
        from: u64,
    ) -> Result<Vec<Batch>, PeerError> {
        let mut batches: Vec<Batch> = Vec::new();
        loop {
            let next = batches.last().map_or(from, |last| last.header.index.0 + 1);
            if next >= range.end() || range.covers_tail(&batches) {
                return Ok(batches);
            }

            let body = to_json(&FetchEntriesRequest {
                from: next,
                to: range.end(),
                purge: false,
            })?;
            let response = match self
                .peers
                .call(peer, id, RpcKind::FetchEntries, body, RPC_TIMEOUT)
                .await
            {
                // All lost entries have arrived, so the error is ignored. This request was only for the entry after
                // them, which the repair does not need and which may be corrupt on the other broker.
                Err(_) if range.covers_gap(&batches) => return Ok(batches),
                response => response?,
            };
            let fetched_batches = decode_entries(response).map_err(PeerError::refused)?;
            if fetched_batches.is_empty() {
                return Ok(batches);
            }
            batches.extend(fetched_batches);
            let needed = (1..=batches.len()).find(|count| range.covers_tail(&batches[..*count]));
            batches.truncate(needed.unwrap_or(batches.len()));
        }
    }

    fn report_repaired(&self, id: GroupId, fetched: &[FetchedEntries], report: &RepairReport) {
        if let Some(index) = report.replaced {
            let text = format!(
                "{id}: the entries from {index} on were never committed, and the cluster has replaced them while this broker was down: they are deleted"
            );
            self.events.info("repair", text);
        }
        for gap in &report.repaired {
            let Some(entries) = fetched.iter().find(|entries| entries.gap == *gap) else {
                continue;
            };
            let text = format!(
                "{id}: {} is repaired: offsets {} to {} (exclusive) were copied from broker {}; the corrupt bytes are kept in {}",
                gap.segment.display(),
                gap.from,
                gap.resume,
                entries.from,
                gap.file.display(),
            );
            self.events.info("repair", text);
        }
    }
}

/// The result of an attempt to repair a log with fetched entries.
enum RepairOutcome {
    /// At least one corrupt range of the log was repaired.
    Repaired,
    /// This log and the other broker's log diverge before the fetched entries, so earlier entries must be fetched too.
    Diverged,
    /// Nothing was repaired, for this reason.
    Failed(String),
}

/// The lost entries that this broker requests from another broker to repair one corrupt range of its log.
struct RepairRange<'a> {
    gap: &'a Corruption,
    /// Set if the lost entries were at the end of the log. A later leader may have replaced such entries with others.
    missing_tail: Option<MissingTail>,
    /// The earliest entry that may be fetched to compare this log with another broker's log.
    first: u64,
    /// The first entry to fetch. If possible, it precedes the lost entries, so that this log can be compared with the
    /// other broker's. It is never before `first`.
    from: u64,
}

impl RepairRange<'_> {
    /// Returns the exclusive end of the range of entries to fetch. The range extends one entry past the lost entries,
    /// or has no limit if they were at the end of the log. The other broker sends only the committed entries of the
    /// range.
    fn end(&self) -> u64 {
        if self.missing_tail.is_some() {
            u64::MAX
        } else {
            self.gap.resume_index.0 + 1
        }
    }

    /// Returns whether `batches` can replace the entries that were lost at the end of this broker's log. They can if
    /// their last entry is at least as up to date as the last lost entry, by Raft's comparison of term and index.
    fn covers_tail(&self, batches: &[Batch]) -> bool {
        let (Some(lost), Some(last)) = (self.missing_tail, batches.last()) else {
            return false;
        };
        (last.header.term, last.header.index) >= (lost.term, lost.upto_index)
    }

    /// Returns whether `batches` reaches the end of the range of entries that this broker has lost.
    fn covers_gap(&self, batches: &[Batch]) -> bool {
        let next = batches.last().map(|batch| batch.header.index.next());
        match self.missing_tail {
            Some(_) => self.covers_tail(batches),
            None => next >= Some(self.gap.resume_index),
        }
    }
}

/// The entries that repair one corrupt range of a log, and the broker that sent them.
struct FetchedEntries {
    gap: Corruption,
    from: BrokerId,
    /// The fetched entries, at least one batch.
    batches: Vec<Batch>,
    is_complete: bool,
}

impl FetchedEntries {
    fn last_index(&self) -> RaftIndex {
        self.batches
            .last()
            .map_or(RaftIndex(0), |batch| batch.header.index)
    }
}
