//! Tiered storage: moves old records and series blocks to the object store, and deletes the objects that are not
//! needed.
//!
//! ```text
//! records   the leader commits its intent ─▶ uploads ─▶ reads back ─▶ commits the object's name ─▶ each replica purges its log
//! blocks    each replica uploads, unless the object exists ─▶ reads back ─▶ checkpoint ─▶ removes its file
//! ```
//!
//! Invariant: a local copy is deleted only after the object is verified and durably named.
//!
//! Only a leader deletes objects, and only directly after it has committed an entry. Each segment is committed in the
//! term that is in its name. So one that is not committed by then, and is not from a later term, never will be.
//!
//! Invariant: an object is deleted only if the log names it as unused, and no replica keeps its data. That an object is
//! unknown is no reason, because the log may be a restored copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, RaftIndex, Term, boxed};
use aklight_log::{DiskFile, ReadError, Retention, TopicCounts};
use aklight_partition::base::{BaseFile, BaseFileWriter, PartitionBase, RemoteDir, RemoteStorage};
use aklight_partition::events::EventLog;
use aklight_partition::partition::remote_log::{RemoteLogChange, RemoteSegment, UploadId};
use aklight_partition::partition::series::block_file;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::read::queries::{ReplicaStart, ReplicaStartQuery};
use aklight_partition::read::reader;
use aklight_partition::stats::Stats;
use aklight_raft::Role;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_tsdb::{BlockMeta, DAY_MS};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::cleaner::{self, CleanupPlan, end_of, last_stable_entry};
use super::required::required_records;
use crate::metadata::MetadataStore;

/// The time between two rounds over the partitions, unless a round has moved something.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks of an idle object store, and between two attempts after a failure.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A former leader may still be uploading. So unused objects are searched once more after this time, and then
/// forgotten.
const FORGET_DELAY: Duration = Duration::from_secs(600);

/// An object is built in memory, and ends when it has this size in bytes.
const OBJECT_BYTES: u64 = 32 << 20;

const READ_BYTES: usize = 1 << 20;

/// When data takes more than this percentage of its disk space, everything that can be moved is moved.
const DISK_PRESSURE_PERCENT: u64 = 50;

/// Moves data to the object store.
pub struct TieringTask {
    /// The partitions of this broker.
    pub partitions: Arc<Partitions>,
    /// The cluster's metadata.
    pub metadata: Arc<MetadataStore>,
    /// The object store.
    pub storage: Arc<RemoteStorage>,
    /// The cluster's directory in the object store.
    pub directory: String,
    /// Whether the data directory is a restored copy, whose original may still use the objects.
    pub is_restored: bool,
    /// How long series blocks stay on the local disk after the end of their day.
    pub local_series_retention: Duration,
    /// Receives the events for operators.
    pub events: Arc<EventLog>,
    /// The counters and gauges.
    pub stats: Stats,
}

/// What the rounds remember about a partition.
#[derive(Default)]
struct TieringState {
    /// The unused uploads and the last deleted day whose objects this broker has deleted.
    deleted_uploads: Vec<UploadId>,
    deleted_day: Option<i64>,
    /// The uploads that are forgotten next, and when.
    forgetting: Option<(Vec<UploadId>, Instant)>,
    /// When the segments before the log start offset are checked next. Those with required records stay for long.
    next_expiry: Option<Instant>,
}

impl TieringTask {
    /// Runs until `stop` is cancelled.
    #[boxed]
    pub async fn run(self, stop: CancellationToken) {
        if self.is_restored {
            let text = "this directory was restored from a backup, so the broker deletes nothing in the object store. If the original is gone for good, stop the broker, and set \"is_restored\" to false in broker.json";
            self.events.warn("tiering", text.to_owned());
        }

        let mut states = BTreeMap::<PartitionId, TieringState>::new();
        let mut next_probe = Instant::now();
        let mut pause = Duration::ZERO;
        let mut deleted_partitions = 0;
        while stop.run_until_cancelled(sleep(pause)).await.is_some() {
            let mut result = Ok(false);
            let streams = self.partitions.streams();
            let existing: u32 = streams.iter().map(|stream| stream.partition_count()).sum();
            let deleted = streams.next_partition().0 - existing;
            let has_new_deletions = deleted != deleted_partitions;
            deleted_partitions = deleted;
            if has_new_deletions || Instant::now() >= next_probe {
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
                        self.events
                            .info("tiering", "the object store works again".to_owned());
                    }
                    if has_moved {
                        Duration::ZERO
                    } else {
                        ROUND_INTERVAL
                    }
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
        let storage = self.storage.clone();
        let directory = self.directory.clone();
        let streams = self.partitions.streams();
        let may_delete = self.metadata.group().is_leader() && !self.is_restored;
        spawn_blocking_io(move || {
            let names = storage.objects.list(&directory)?;
            for id in names
                .iter()
                .filter_map(|name| RemoteDir::partition_of(name))
            {
                if may_delete && streams.is_deleted(id) {
                    RemoteDir::new(Some(storage.clone()), &directory, id).delete_where(|_| true)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Does one step for each partition. Returns whether data was moved, or the last failure of the object store.
    async fn run_round(
        &self,
        states: &mut BTreeMap<PartitionId, TieringState>,
        stop: &CancellationToken,
    ) -> io::Result<bool> {
        let streams = self.partitions.streams();
        let defaults = self.partitions.stream_defaults();
        let disk_bytes = self.stats.disk_bytes_max.get().cast_unsigned();
        let is_pressed = disk_bytes > 0
            && super::disk::used_bytes(&self.partitions) > disk_bytes / 100 * DISK_PRESSURE_PERCENT;
        states.retain(|id, _| self.partitions.replica(*id).is_some());

        let mut result = Ok(false);
        for partition in self.partitions.all().iter() {
            if stop.is_cancelled() {
                break;
            }
            let Some(stream) = streams.for_partition(partition.id) else {
                continue;
            };
            if !is_pressed && partition.is_pinned() {
                continue;
            }

            let moves_all = is_pressed || partition.transactions().has_many_aborted();
            let local_bytes = stream
                .policy(&defaults)
                .local_bytes
                .map(|bytes| if moves_all { 0 } else { bytes });
            let step = async {
                self.restore_indexes(partition).await?;
                let mut has_moved = self.purge_uploaded(partition).await?;
                if let Role::Leader(term) = partition.group().role() {
                    let state = states.entry(partition.id).or_default();
                    self.release_expired(partition, term, state).await?;
                    self.delete_unused(partition, term, state).await?;
                    if let Some(bytes) = local_bytes
                        && upload_records(partition, term, bytes).await?
                    {
                        has_moved = true;
                    }
                }
                let has_moved_block = self.upload_block(partition, is_pressed).await?;
                io::Result::Ok(has_moved || has_moved_block)
            };

            result = match (step.await, result) {
                (Err(_), result) if partition.stop.is_cancelled() => result,
                (Err(error), _) => Err(io::Error::other(format!(
                    "partition {}: {error}",
                    partition.id
                ))),
                (Ok(has_moved), result) => result.map(|other| other || has_moved),
            };
        }
        result
    }

    /// Replaces the first entries of the log by a committed object. Returns whether the log has become shorter.
    async fn purge_uploaded(&self, partition: &Arc<Partition>) -> io::Result<bool> {
        let remote = partition.remote_log();
        let first = partition.log.bounds().first;
        let next = remote
            .segments
            .partition_point(|segment| segment.last_index < first.0);
        let Some(&segment) = remote.segments.get(next) else {
            return Ok(false);
        };

        let mut plan = CleanupPlan {
            purge: Some(RaftIndex(segment.last_index)),
            ..CleanupPlan::default()
        };
        let log_start = partition
            .base()
            .end()
            .max(partition.log.bounds().start_offset);
        if log_start.0 < segment.file.first {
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

    /// Downloads the indexes of objects again, if their local files are missing or corrupt.
    async fn restore_indexes(&self, partition: &Arc<Partition>) -> io::Result<()> {
        if !partition.base().files.iter().any(|file| file.lacks_index()) {
            return Ok(());
        }
        let Some(_guard) = partition.group().try_lock_files() else {
            return Ok(());
        };

        let mut base = PartitionBase::clone(&partition.base());
        // The object of a released segment may be deleted already.
        let remote = partition.remote_log();
        let is_released = |file: &BaseFile| {
            file.stored.end <= remote.start
                && remote
                    .segments
                    .iter()
                    .all(|segment| segment.file != file.stored)
        };
        base.files
            .retain(|file| !(file.lacks_index() && is_released(file)));

        let dir = partition.base_dir().clone();
        let base = spawn_blocking_io(move || {
            for file in base.files.iter_mut().filter(|file| file.lacks_index()) {
                let footer = BaseFile::download_footer(&dir, file.stored)?;
                *file = BaseFile::create_remote(&dir, file.stored, &footer)?;
            }
            Ok(base)
        })
        .await?;
        partition.replace_base(base, &TopicCounts::new(), None);
        self.events.info(
            "tiering",
            format!(
                "partition {}: a corrupt index was downloaded again",
                partition.id
            ),
        );
        Ok(())
    }

    /// Returns where the data begins that any replica keeps, or `None` if one of them does not respond.
    async fn common_start(&self, id: PartitionId) -> Option<ReplicaStart> {
        let proxy = self.partitions.get(id)?;
        let mut starts = Vec::new();
        for broker in proxy.replica_brokers() {
            starts.push(proxy.query_broker(broker, &ReplicaStartQuery).await.ok()?);
        }
        starts.into_iter().reduce(|one, other| ReplicaStart {
            day: one.day.min(other.day),
            offset: one.offset.min(other.offset),
        })
    }

    /// Commits that the objects are unused which retention has removed from every replica.
    async fn release_expired(
        &self,
        partition: &Arc<Partition>,
        term: Term,
        state: &mut TieringState,
    ) -> io::Result<()> {
        let remote = partition.remote_log();
        let mut last_day = *partition.series().shared.last_deleted_day.lock();
        if partition.series().tsdb.manifest().next_offset == 0 {
            last_day = None;
        }

        let has_expired = last_day > remote.last_deleted_day
            || remote
                .segments
                .first()
                .is_some_and(|segment| segment.file.end <= partition.start().0);
        if !has_expired || state.next_expiry.is_some_and(|at| Instant::now() < at) {
            return Ok(());
        }

        let start = self.common_start(partition.id).await;
        state.next_expiry = Some(Instant::now() + RETRY_INTERVAL);
        let Some(start) = start else { return Ok(()) };

        let partitions = self.partitions.clone();
        let checked = partition.clone();
        let required = spawn_blocking_io(move || {
            required_records(&partitions, &checked, Offset(start.offset)).map_err(io::Error::other)
        })
        .await?;
        let expired = remote
            .segments
            .iter()
            .map(|segment| segment.file)
            .take_while(|file| file.end <= start.offset);
        let segments: Vec<_> = expired
            .filter(|file| required.count(file.first..file.end) == 0)
            .map(|file| file.first)
            .collect();
        let last_day = last_day.min(Some(start.day - 1));
        if !segments.is_empty() || last_day > remote.last_deleted_day {
            let change = RemoteLogChange::Delete { segments, last_day };
            commit(partition, change, term).await;
        }
        Ok(())
    }

    /// Deletes the objects that the log names as unused.
    async fn delete_unused(
        &self,
        partition: &Arc<Partition>,
        term: Term,
        state: &mut TieringState,
    ) -> io::Result<()> {
        let remote = partition.remote_log();
        let forgotten = state
            .forgetting
            .clone()
            .filter(|(_, at)| Instant::now() >= *at);
        let has_work = forgotten.is_some()
            || remote.unused != state.deleted_uploads
            || remote.last_deleted_day != state.deleted_day;

        // After this commit, no earlier upload can be added any more.
        if self.is_restored
            || !has_work
            || !commit(partition, RemoteLogChange::Forget(Vec::new()), term).await
        {
            return Ok(());
        }

        let remote = partition.remote_log();
        let mut unused = remote.unused.clone();
        unused.retain(|upload| upload.term <= term.0);
        let last_day = remote.last_deleted_day;
        let dir = partition.base_dir().remote.clone();
        state.deleted_uploads = spawn_blocking_io(move || {
            let used: BTreeSet<_> = remote
                .segments
                .iter()
                .filter_map(|segment| segment.file.object_name())
                .collect();
            dir.delete_where(|name| match UploadId::from_object_name(name) {
                Some(upload) => unused.contains(&upload) && !used.contains(name),
                None => BlockMeta::day_of(name).is_some_and(|day| Some(day) <= last_day),
            })?;
            Ok(unused)
        })
        .await?;
        state.deleted_day = last_day;

        if let Some((uploads, _)) = forgotten {
            state
                .deleted_uploads
                .retain(|upload| !uploads.contains(upload));
            state.forgetting = None;
            commit(partition, RemoteLogChange::Forget(uploads), term).await;
        }

        if state.forgetting.is_none() && !state.deleted_uploads.is_empty() {
            state.forgetting = Some((state.deleted_uploads.clone(), Instant::now() + FORGET_DELAY));
        }
        Ok(())
    }

    /// Moves the oldest local block of a complete day to the object store. Returns whether it has moved one.
    async fn upload_block(&self, partition: &Arc<Partition>, is_pressed: bool) -> io::Result<bool> {
        let kept_ms = if is_pressed {
            0
        } else {
            self.local_series_retention
                .as_millis()
                .try_into()
                .unwrap_or(i64::MAX)
        };
        let end_day = partition
            .now_ms()
            .cast_signed()
            .saturating_sub(kept_ms)
            .div_euclid(DAY_MS);
        let tsdb = &partition.series().tsdb;
        let deleted_day = partition.remote_log().last_deleted_day;
        let blocks = tsdb.manifest().blocks;
        let is_due = |block: &BlockMeta| {
            !block.is_remote
                && block.day() < end_day
                && Some(block.day()) > deleted_day
                && !tsdb.corrupt_blocks().contains(block)
        };

        // A day with several blocks is going to be compacted.
        let mut days = blocks.chunk_by(|one, next| one.day() == next.day());
        let Some(&[block]) = days.find(|day| matches!(day, [block] if is_due(block))) else {
            return Ok(false);
        };

        let dir = partition.base_dir().clone();
        let name = block.file_name();
        let is_uploaded = spawn_blocking_io(move || {
            // Another replica has usually written the same block.
            if dir.remote.verify(&name, block.bytes, block.crc).is_ok() {
                return Ok(true);
            }

            // A corrupt file must not replace the object of another replica.
            if !block_file(&block)
                .verify(&*dir.disk, &dir.path)
                .unwrap_or(false)
            {
                return Ok(false);
            }

            let mut content = FileReader {
                file: dir.disk.open_read(&dir.path.join(&name))?,
                position: 0,
            };
            dir.remote
                .upload(&name, &mut content, block.bytes, block.crc)?;
            Ok(true)
        });

        if !is_uploaded.await? {
            tsdb.mark_corrupt(&block.file_name());
            return Ok(false);
        }

        let group = partition.group();
        let Some(_guard) = group.try_lock_files() else {
            return Ok(false);
        };
        if group.is_sending_files() {
            return Ok(false);
        }
        tsdb.mark_remote(&block);
        Ok(aklight_series::save(partition).await.is_ok())
    }
}

struct FileReader {
    file: Arc<dyn DiskFile>,
    position: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, self.position)?;
        self.position += bytes as u64;
        Ok(bytes)
    }
}

/// Returns whether a change is committed. The loss of the leadership is not a failure of the object store.
async fn commit(partition: &Partition, change: RemoteLogChange, term: Term) -> bool {
    let committed = partition.change_remote_log(change, term).await;
    if let Err(error) = &committed {
        tracing::debug!(%partition.id, %error, "the remote log is not changed");
    }
    committed.is_ok()
}

/// Uploads the oldest records that exceed `local_bytes`, and commits the object. Returns whether it has done so.
async fn upload_records(
    partition: &Arc<Partition>,
    term: Term,
    local_bytes: u64,
) -> io::Result<bool> {
    let limit = Retention {
        bytes: Some(local_bytes),
        age_us: None,
    };
    let Some(upto) = partition
        .log
        .expired(&limit)
        .min(last_stable_entry(partition))
    else {
        return Ok(false);
    };

    let moved = partition
        .topics
        .subtracted_upto()
        .map_or(RaftIndex(0), RaftIndex::next);
    let first = partition
        .log
        .bounds()
        .first
        .max(moved)
        .max(RaftIndex(partition.remote_log().next_index));
    if first > upto {
        return Ok(false);
    }

    let uploading = partition.clone();
    let read = spawn_blocking_io(move || read_records(&uploading, first, upto)).await;
    let PendingObject {
        writer,
        offsets,
        last,
    } = match read {
        Ok(Some(object)) => object,
        Ok(None) => return Ok(false),
        Err(error) => {
            tracing::debug!(%partition.id, %error, "the log cannot be read for an upload");
            return Ok(false);
        }
    };

    let upload = UploadId {
        first: offsets.start,
        term: term.0,
    };
    if !commit(partition, RemoteLogChange::Begin(upload), term).await {
        return Ok(false);
    }

    let dir = partition.base_dir().remote.clone();
    let file = spawn_blocking_io(move || writer.upload(&dir, offsets, term.0)).await?;
    let segment = RemoteSegment {
        file,
        first_index: first.0,
        last_index: last.0,
    };
    Ok(commit(partition, RemoteLogChange::Add(segment), term).await)
}

/// An object that is not uploaded yet, with the offsets and the last entry that it replaces.
struct PendingObject {
    writer: BaseFileWriter<Vec<u8>>,
    offsets: Range<u64>,
    last: RaftIndex,
}

/// Encodes the committed records of the stable entries from `first` up to `upto`, or fewer if the object is full.
/// Returns `None` if the entries have no record.
fn read_records(
    partition: &Partition,
    first: RaftIndex,
    upto: RaftIndex,
) -> io::Result<Option<PendingObject>> {
    let (Some(mut next), Some(end)) = (partition.log.offset_of(first), end_of(partition, upto))
    else {
        return Ok(None);
    };
    if next >= end {
        return Ok(None);
    }

    let mut writer = BaseFileWriter::for_object();
    let start = next.0;
    let aborted = partition.transactions().aborted().unwrap_or_default();
    let in_doubt = partition.transactions().in_doubt();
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
        for record in batches
            .iter()
            .flat_map(|batch| reader::records(batch, Offset(0)))
        {
            let (offset, record) = record.map_err(io::Error::other)?;
            if in_doubt.contains(offset) {
                writer.push_loss(offset..offset.next())?;
            } else if !aborted.contains(offset) {
                writer.push(offset, &record)?;
            }
        }

        let last = batches
            .last()
            .ok_or_else(|| io::Error::other("the entries are missing"))?
            .header;
        next = last.end_offset();
        if next < end && writer.bytes() >= OBJECT_BYTES {
            return Ok(Some(PendingObject {
                writer,
                offsets: start..next.0,
                last: last.index,
            }));
        }
    }

    Ok(Some(PendingObject {
        writer,
        offsets: start..end.0,
        last: upto,
    }))
}
