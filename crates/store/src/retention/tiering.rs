//! Tiered storage: moves old records and series blocks to the object store, and deletes the objects that are not needed.
//!
//! ```text
//! records   the leader uploads ─▶ reads back ─▶ commits the object's name ─▶ each replica purges its log
//! blocks    each replica uploads, unless the object exists ─▶ reads back ─▶ checkpoint ─▶ removes its file
//! ```
//!
//! Invariant: a local copy is deleted only after the object is verified and durably named.
//!
//! Only a leader deletes objects, and only directly after it has committed an entry. Each segment is committed in the term
//! that is in its name. So one that is not committed by then, and is not from a later term, never will be.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, RaftIndex, Term, boxed};
use aklight_log::{DiskFile, ReadError, Retention};
use aklight_tsdb::{BlockMeta, DAY_MS};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::cleaner::{self, CleanupPlan, end_of, last_stable_entry};
use super::required::required_records;
use crate::base::{BaseFile, BaseFileWriter, ObjectMeta, RemoteDir, RemoteStorage};
use crate::events::EventLog;
use crate::metadata::MetadataStore;
use crate::partition::remote_log::{RemoteLogChange, RemoteSegment};
use crate::partition::{Partition, Partitions};
use crate::read::reader;
use crate::replication::{Role, spawn_blocking_io};
use crate::stats::Stats;

/// The time between two rounds over the partitions, unless a round has moved something.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks of an idle object store, and between two attempts after a failure.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An object is built in memory, and ends when it has this size in bytes.
const OBJECT_BYTES: u64 = 32 << 20;

const READ_BYTES: usize = 1 << 20;

/// When data takes more than this percentage of its disk space, everything that can be moved is moved.
const DISK_PRESSURE_PERCENT: u64 = 50;

/// Moves data to the object store.
pub struct TieringTask {
    pub partitions: Arc<Partitions>,
    pub metadata: Arc<MetadataStore>,
    pub storage: Arc<RemoteStorage>,
    /// The id of the cluster.
    pub cluster: String,
    /// How long series blocks stay on the local disk after the end of their day.
    pub local_series_retention: Duration,
    pub events: Arc<EventLog>,
    pub stats: Stats,
}

/// What the rounds remember about a partition.
#[derive(Default)]
struct TieringState {
    /// The term in which this broker has last left no unused object behind.
    clean_in: Option<Term>,
    /// Whether this broker has begun an upload of records.
    has_uploaded: bool,
    /// When the segments before the log start offset are checked next. Those with required records stay for long.
    next_expiry: Option<Instant>,
}

impl TieringTask {
    /// Runs until `stop` is cancelled.
    #[boxed]
    pub async fn run(self, stop: CancellationToken) {
        let (mut states, mut next_probe) =
            (BTreeMap::<PartitionId, TieringState>::new(), Instant::now());
        let (mut pause, mut deleted_partitions) = (Duration::ZERO, 0);
        while stop.run_until_cancelled(sleep(pause)).await.is_some() {
            let mut result = Ok(false);
            let streams = self.partitions.streams();
            let deleted = streams.next_partition().0
                - streams.iter().map(|it| it.partition_count()).sum::<u32>();
            if std::mem::replace(&mut deleted_partitions, deleted) != deleted
                || Instant::now() >= next_probe
            {
                result = self.delete_directories().await.map(|()| false);
                next_probe = Instant::now() + PROBE_INTERVAL;
            }
            if result.is_ok() {
                result = self.run_round(&mut states, &stop).await;
            }
            let was_failing = self.stats.object_store_failing.set(result.is_err().into()) == 1;
            pause = match result {
                Ok(has_moved) => {
                    if was_failing {
                        self.events.info("tiering", "the object store works again".to_owned());
                    }
                    if has_moved { Duration::ZERO } else { ROUND_INTERVAL }
                }
                Err(error) => {
                    if !was_failing {
                        let text = format!(
                            "the object store cannot be used, so old data stays on the local disk: {error}"
                        );
                        self.events.warn("tiering", text);
                    }
                    next_probe = Instant::now();
                    RETRY_INTERVAL
                }
            };
        }
    }

    /// Deletes the objects of deleted streams. The listing also shows whether an idle object store works.
    async fn delete_directories(&self) -> io::Result<()> {
        let (storage, cluster) = (self.storage.clone(), self.cluster.clone());
        let (streams, is_leader) = (self.partitions.streams(), self.metadata.group().is_leader());
        spawn_blocking_io(move || {
            let names = storage.objects.list(&cluster)?;
            let ids = names.iter().filter_map(|name| RemoteDir::partition_of(name));
            ids.filter(|id| is_leader && streams.is_deleted(*id)).try_for_each(|id| {
                RemoteDir::new(Some(storage.clone()), &cluster, id).delete_where(|_| true)
            })
        })
        .await
    }

    /// Does one step for each partition. Returns whether data was moved, or the last failure of the object store.
    async fn run_round(
        &self,
        states: &mut BTreeMap<PartitionId, TieringState>,
        stop: &CancellationToken,
    ) -> io::Result<bool> {
        let (streams, defaults) = (self.partitions.streams(), self.partitions.stream_defaults());
        let disk_bytes = self.stats.disk_bytes_max.get().cast_unsigned();
        let is_pressed = disk_bytes > 0
            && super::disk::used_bytes(&self.partitions) > disk_bytes / 100 * DISK_PRESSURE_PERCENT;
        states.retain(|id, _| self.partitions.replica(*id).is_some());
        let mut result = Ok(false);
        for partition in self.partitions.all().iter().filter(|_| !stop.is_cancelled()) {
            let Some(stream) = streams
                .for_partition(partition.id)
                .filter(|_| is_pressed || !partition.is_pinned())
            else {
                continue;
            };
            let moves_all = is_pressed || partition.transactions().has_many_aborted();
            let local_bytes =
                stream.policy(&defaults).local_bytes.map(|it| if moves_all { 0 } else { it });
            let step = async {
                let mut has_moved = self.purge_uploaded(partition).await?;
                if let Role::Leader(term) = partition.group().role() {
                    let state = states.entry(partition.id).or_default();
                    self.delete_unused(partition, term, state).await?;
                    if let Some(bytes) = local_bytes {
                        has_moved |= upload_records(partition, term, bytes, state).await?;
                    }
                }
                io::Result::Ok(has_moved | self.upload_block(partition, is_pressed).await?)
            };
            result = match (step.await, result) {
                (Err(_), result) if partition.stop.is_cancelled() => result,
                (Err(error), _) => {
                    Err(io::Error::other(format!("partition {}: {error}", partition.id)))
                }
                (Ok(has_moved), result) => result.map(|other| other || has_moved),
            };
        }
        result
    }

    /// Replaces the first entries of the log by a committed object. Returns whether the log has become shorter.
    async fn purge_uploaded(&self, partition: &Arc<Partition>) -> io::Result<bool> {
        let (remote, first) = (partition.remote_log(), partition.log.bounds().first);
        let next = remote.segments.partition_point(|it| it.last_index < first.0);
        let Some(&segment) = remote.segments.get(next) else { return Ok(false) };
        let mut plan =
            CleanupPlan { purge: Some(RaftIndex(segment.last_index)), ..CleanupPlan::default() };
        if partition.base().end().max(partition.log.bounds().start_offset).0 < segment.file.first {
            // The leader had already purged the entries before the object.
            plan.purge = Some(RaftIndex(segment.first_index - 1));
        } else {
            let dir = partition.base_dir().clone();
            let footer =
                spawn_blocking_io(move || BaseFile::download_footer(&dir, segment.file)).await?;
            plan.remote = Some((segment, footer));
        }
        if let Err(error) = cleaner::clean(&self.partitions, partition, plan).await {
            tracing::debug!(%partition.id, %error, "uploaded records stay in the log for now");
        }
        Ok(partition.log.bounds().first > first)
    }

    /// Deletes the objects that are past retention, and those whose upload was never committed.
    async fn delete_unused(
        &self,
        partition: &Arc<Partition>,
        term: Term,
        state: &mut TieringState,
    ) -> io::Result<()> {
        let (remote, start) = (partition.remote_log(), partition.start());
        let last_day = *partition.series().shared.last_deleted_day.lock();
        let last_day = last_day.filter(|_| partition.series().tsdb.manifest().next_offset > 0);
        let mut segments = Vec::new();
        if remote.segments.first().is_some_and(|it| it.file.end <= start.0)
            && state.next_expiry.is_none_or(|at| Instant::now() >= at)
        {
            let (partitions, checked) = (self.partitions.clone(), partition.clone());
            let required = spawn_blocking_io(move || {
                required_records(&partitions, &checked, start).map_err(io::Error::other)
            })
            .await?;
            let expired =
                remote.segments.iter().map(|it| it.file).take_while(|it| it.end <= start.0);
            segments.extend(
                expired.filter(|it| required.count(it.first..it.end) == 0).map(|it| it.first),
            );
            state.next_expiry = Some(Instant::now() + super::ROUND_INTERVAL);
        }
        let has_objects =
            state.has_uploaded || remote.next_index > 0 || remote.last_deleted_day.is_some();
        if segments.is_empty()
            && last_day <= remote.last_deleted_day
            && (state.clean_in == Some(term) || !has_objects)
        {
            return Ok(());
        }
        state.clean_in = None;
        if !commit(partition, RemoteLogChange::Delete { segments, last_day }, term).await {
            return Ok(());
        }
        let (remote, dir) = (partition.remote_log(), partition.base_dir().remote.clone());
        let used: BTreeSet<_> =
            remote.segments.iter().filter_map(|it| it.file.object_name()).collect();
        let is_unused = move |name: &str| match ObjectMeta::term_of(name) {
            Some(uploaded_in) => uploaded_in <= term.0 && !used.contains(name),
            None => BlockMeta::day_of(name).is_some_and(|day| Some(day) <= remote.last_deleted_day),
        };
        spawn_blocking_io(move || dir.delete_where(is_unused)).await?;
        state.clean_in = Some(term);
        Ok(())
    }

    /// Moves the oldest local block of a complete day to the object store. Returns whether it has moved one.
    async fn upload_block(&self, partition: &Arc<Partition>, is_pressed: bool) -> io::Result<bool> {
        let kept_ms = if is_pressed {
            0
        } else {
            self.local_series_retention.as_millis().try_into().unwrap_or(i64::MAX)
        };
        let end_day =
            (partition.now_us() / 1000).cast_signed().saturating_sub(kept_ms).div_euclid(DAY_MS);
        let (tsdb, deleted_day) =
            (&partition.series().tsdb, partition.remote_log().last_deleted_day);
        let blocks = tsdb.manifest().blocks;
        let is_due = |it: &BlockMeta| {
            !it.is_remote
                && it.day() < end_day
                && Some(it.day()) > deleted_day
                && !tsdb.corrupt_blocks().contains(it)
        };
        // A day with several blocks is going to be compacted.
        let mut days = blocks.chunk_by(|one, next| one.day() == next.day());
        let Some(&[block]) = days.find(|day| matches!(day, [block] if is_due(block))) else {
            return Ok(false);
        };
        let (dir, name) = (partition.base_dir().clone(), block.file_name());
        let is_uploaded = spawn_blocking_io(move || {
            // Another replica has usually written the same block.
            if dir.remote.verify(&name, block.bytes, block.crc).is_ok() {
                return Ok(true);
            }
            // A corrupt file must not replace the object of another replica.
            if !crate::partition::series::block_file(&block)
                .verify(&*dir.disk, &dir.path)
                .unwrap_or(false)
            {
                return Ok(false);
            }
            let mut content =
                FileReader { file: dir.disk.open_read(&dir.path.join(&name))?, position: 0 };
            dir.remote.upload(&name, &mut content, block.bytes, block.crc).map(|()| true)
        });
        if !is_uploaded.await? {
            tsdb.mark_corrupt(&block.file_name());
            return Ok(false);
        }
        let group = partition.group();
        let Some(_guard) = group.try_lock_files().filter(|_| !group.is_sending_files()) else {
            return Ok(false);
        };
        tsdb.mark_remote(&block);
        Ok(crate::series::save(partition).await.is_ok())
    }
}

struct FileReader {
    file: Arc<dyn DiskFile>,
    position: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(buffer, self.position).inspect(|bytes| self.position += *bytes as u64)
    }
}

/// Returns whether a change is committed. The loss of the leadership is not a failure of the object store.
async fn commit(partition: &Partition, change: RemoteLogChange, term: Term) -> bool {
    let committed = partition.change_remote_log(change, term).await;
    committed
        .inspect_err(
            |error| tracing::debug!(%partition.id, %error, "the remote log is not changed"),
        )
        .is_ok()
}

/// Uploads the oldest records that exceed `local_bytes`, and commits the object. Returns whether it has done so.
async fn upload_records(
    partition: &Arc<Partition>,
    term: Term,
    local_bytes: u64,
    state: &mut TieringState,
) -> io::Result<bool> {
    let limit = Retention { bytes: Some(local_bytes), age_us: None };
    let Some(upto) = partition.log.expired(&limit).min(last_stable_entry(partition)) else {
        return Ok(false);
    };
    let moved = partition.topics.subtracted_upto().map_or(RaftIndex(0), RaftIndex::next);
    let first =
        partition.log.bounds().first.max(moved).max(RaftIndex(partition.remote_log().next_index));
    if first > upto {
        return Ok(false);
    }
    let uploading = partition.clone();
    let Some(PendingObject { writer, offsets, last }) =
        spawn_blocking_io(move || read_records(&uploading, first, upto)).await.unwrap_or_else(
            |error| {
                tracing::debug!(%partition.id, %error, "the log cannot be read for an upload");
                None
            },
        )
    else {
        return Ok(false);
    };
    let (was_clean_in, dir) = (state.clean_in.take(), partition.base_dir().remote.clone());
    state.has_uploaded = true;
    let file = spawn_blocking_io(move || writer.upload(&dir, offsets, term.0)).await?;
    let segment = RemoteSegment { file, first_index: first.0, last_index: last.0 };
    let is_committed = commit(partition, RemoteLogChange::Add(segment), term).await;
    state.clean_in =
        was_clean_in.filter(|_| partition.remote_log().segments.last() == Some(&segment));
    Ok(is_committed)
}

/// An object that is not uploaded yet, with the offsets and the last entry that it replaces.
struct PendingObject {
    writer: BaseFileWriter<Vec<u8>>,
    offsets: Range<u64>,
    last: RaftIndex,
}

/// Encodes the committed records of the stable entries from `first` up to `upto`, or fewer if the object is full. Returns
/// `None` if the entries have no record.
fn read_records(
    partition: &Partition,
    first: RaftIndex,
    upto: RaftIndex,
) -> io::Result<Option<PendingObject>> {
    let range = partition.log.offset_of(first).zip(end_of(partition, upto));
    let Some((mut next, end)) = range.filter(|(start, end)| start < end) else { return Ok(None) };
    let (mut writer, start) = (BaseFileWriter::for_object(), next.0);
    let aborted = partition.transactions().aborted().unwrap_or_default();
    while next < end {
        let batches = match partition.log.read_offsets(next, end, READ_BYTES) {
            // No replica has these records.
            Err(ReadError::Corrupt { resume, .. }) if !partition.group().is_replicated() => {
                let resume = resume.max(next.next()).min(end);
                writer.push_loss(next..resume)?;
                next = resume;
                continue;
            }
            read => read.map_err(io::Error::other)?,
        };
        for record in batches.iter().flat_map(|batch| reader::records(batch, Offset(0))) {
            let (offset, record) = record.map_err(io::Error::other)?;
            if !aborted.contains(offset) {
                writer.push(offset, &record)?;
            }
        }
        let last =
            batches.last().ok_or_else(|| io::Error::other("the entries are missing"))?.header;
        next = last.end_offset();
        if next < end && writer.bytes() >= OBJECT_BYTES {
            return Ok(Some(PendingObject { writer, offsets: start..next.0, last: last.index }));
        }
    }
    Ok(Some(PendingObject { writer, offsets: start..end.0, last: upto }))
}
