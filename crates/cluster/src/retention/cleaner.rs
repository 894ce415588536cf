//! Carries out a [`CleanupPlan`]: removes records from the files of the base, moves the surviving records of the oldest
//! log entries to the base, and purges these entries.
//!
//! The work is divided into steps. A step writes one file of at most half a segment, and then frees what the file
//! replaces. So it never needs more than the disk's reserve. Its order makes a crash harmless: the file is synced, the
//! base and the topic counts change together, a checkpoint saves both, and only then are entries or files deleted.
//!
//! Only entries before the last stable offset are purged, and their aborted records do not survive.
//!
//! A tombstone is dropped only before `BaseBounds::compacted_end`, where no older record of its key is left.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use aklight_common::record::Record;
use aklight_common::{Offset, RaftIndex};
use aklight_log::{Batch, ReadError, TopicCounts};
use aklight_partition::StoreError;
use aklight_partition::base::{
    BaseBounds, BaseFile, BaseFileWriter, PartitionBase, TombstoneHorizon,
};
use aklight_partition::partition::offset_ranges::OffsetRanges;
use aklight_partition::partition::remote_log::RemoteSegment;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::read::reader;
use aklight_raft::blocking::spawn_blocking_io;
use bytes::Bytes;
use foldhash::fast::RandomState;

use super::required::{release_superseded, required_records};

/// The memory for the keys of one compaction, in bytes. Records with further keys are left to the next one.
const KEYS_BYTES_MAX: usize = 64 << 20;

/// The memory that a key takes in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

const READ_BYTES: usize = 256 << 10;

/// A file is merged with the next one unless it is more than this many times as large. A record is then rewritten only
/// a logarithmic number of times.
const MERGE_RATIO: u64 = 4;

/// Above this size in bytes, a file with messages of queues is rewritten only when half of its records are finished.
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// Which records of a partition are to be removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CleanupPlan {
    /// The new log start offset, if it is higher than the current one.
    pub(super) start: Offset,
    /// The records before this offset are compacted.
    pub(super) compaction_end: Option<Offset>,
    /// The tombstones before this offset have expired.
    pub(super) tombstones_before: Option<Offset>,
    /// The log is purged at least up to this entry.
    pub(super) purge: Option<RaftIndex>,
    /// Whether the directory may have files of an earlier base, which a snapshot or a repair has replaced.
    pub(super) removes_unused: bool,
    /// The object that has the records of the last purged entries, and its footer.
    pub(super) remote: Option<(RemoteSegment, Bytes)>,
}

impl CleanupPlan {
    /// Whether the plan removes committed records, instead of only moving them.
    pub(super) fn removes_records(&self) -> bool {
        self.start > Offset(0) || self.compaction_end.is_some() || self.tombstones_before.is_some()
    }
}

/// Decides which records survive, and writes them to files. Its methods block on the disk.
struct Cleaner {
    partition: Arc<Partition>,
    plan: CleanupPlan,
    required: OffsetRanges,
    aborted: Arc<OffsetRanges>,
    /// The offset of the newest record of each topic and key among the records that are compacted for the first time.
    newest: HashMap<Box<[u8]>, Offset, RandomState>,
    file_bytes_max: u64,
}

/// A part of a file of the base.
enum ScanItem<'a> {
    Batch(&'a Batch),
    /// Records that no replica has. They are corrupt in this file, unless it only records their loss.
    Loss {
        offsets: Range<Offset>,
        is_recorded: bool,
    },
}

/// Carries out a plan. Does nothing while the partition is being cleaned, or receives a snapshot.
pub(super) async fn clean(
    partitions: &Arc<Partitions>,
    partition: &Arc<Partition>,
    mut plan: CleanupPlan,
) -> io::Result<()> {
    let group = partition.group();
    let Some(_guard) = group.try_lock_files() else {
        return Ok(());
    };

    let purged = || partition.log.bounds().purged.map(|(_, index)| index);
    if let Some(interrupted) = partition
        .topics
        .subtracted_upto()
        .filter(|upto| Some(*upto) > purged())
        && let Err(error) = group.purge(interrupted).await
    {
        // openraft postpones a leader's purge while it replicates the entries. If the broker then stops leading, only a
        // purge up to a later entry makes it try again.
        if group.applied() <= Some(interrupted)
            || end_of(partition, interrupted) != Some(partition.base().end())
        {
            return Err(error);
        }
        plan.purge = plan.purge.max(Some(interrupted.next()));
    }

    let purge = {
        let partition = partition.clone();
        let plan = plan.clone();
        spawn_blocking_io(move || last_purged_entry(&partition, &plan)).await?
    };
    let end = purge.map_or(partition.base().end(), |(_, end)| end);
    if purge.is_some() {
        partition.transactions().begin_purge();
    }
    if let Err(error) = release_superseded(partitions, partition, end).await {
        tracing::debug!(%error, "superseded retained records are kept for now");
    }

    let plan = CleanupPlan {
        start: plan.start.min(end).max(partition.start()),
        purge: purge.map(|(index, _)| index),
        ..plan
    };
    let cleaner = {
        let partitions = partitions.clone();
        let partition = partition.clone();
        let plan = plan.clone();
        Arc::new(spawn_blocking_io(move || Cleaner::new(&partitions, partition, plan, end)).await?)
    };

    // Compaction and the purge both remove records, whose samples must be in blocks by then.
    aklight_series::flush_before(partition, end).await?;

    let mut remote_result = Ok(());
    for file in partition.base().files.clone() {
        let stale = file.clone();
        let is_remote = file.stored.object.is_some();
        let rewritten = match cleaner
            .run(move |cleaner| cleaner.needs_rewrite(&stale))
            .await
        {
            Ok(true) => cleaner.replace_files(vec![file]).await,
            checked => checked.map(drop),
        };
        match rewritten {
            // An object that cannot be read must not keep the log from being purged. A compaction needs every file.
            Err(error)
                if is_remote
                    && plan.compaction_end.is_none()
                    && plan.tombstones_before.is_none() =>
            {
                remote_result = Err(error)
            }
            rewritten => rewritten?,
        }
    }

    while let Some(upto) = plan.purge.filter(|upto| Some(*upto) > purged()) {
        let moved = cleaner
            .run(move |cleaner| cleaner.move_to_base(upto, end))
            .await?;
        group.purge(moved).await?;
    }
    partition
        .transactions()
        .end_purge(partition.log.bounds().start_offset);

    cleaner.merge_small_files().await?;
    cleaner.finish().await?;
    remote_result
}

/// Returns the offset after the last record of an entry.
pub(super) fn end_of(partition: &Partition, index: RaftIndex) -> Option<Offset> {
    if let Some(offset) = partition.log.offset_of(index.next()) {
        return Some(offset);
    }
    let batches = partition.log.read_indexes(index, index.next(), 1).ok()?;
    Some(batches.first()?.header.end_offset())
}

/// Returns the last applied entry that precedes all open transactions.
pub(super) fn last_stable_entry(partition: &Partition) -> Option<RaftIndex> {
    // In the other order, a transaction could begin in between.
    let applied = partition.group().applied()?;
    match partition.transactions().first_unstable() {
        Some((unstable, _)) => Some(applied.min(RaftIndex(unstable.0.checked_sub(1)?))),
        None => Some(applied),
    }
}

/// Returns the entry up to which a plan purges the log and its end offset, or `None` if it purges nothing.
fn last_purged_entry(
    partition: &Partition,
    plan: &CleanupPlan,
) -> io::Result<Option<(RaftIndex, Offset)>> {
    let log = &partition.log;
    let offset = plan.start.max(plan.compaction_end.unwrap_or_default());
    let Some(stable) = last_stable_entry(partition) else {
        return Ok(None);
    };

    let mut upto = plan.purge;
    if offset > log.bounds().start_offset
        && upto.and_then(|upto| end_of(partition, upto)) < Some(offset)
    {
        let needed = if end_of(partition, stable) <= Some(offset) {
            // The entries after the last record are purged too, because they would keep its segment on the disk.
            Some(stable)
        } else {
            let batches = log
                .read_offsets(Offset(offset.0 - 1), Offset::MAX, 1)
                .map_err(io::Error::other)?;
            batches.first().map(|batch| batch.header.index)
        };
        upto = upto.max(needed);
    }

    let upto = upto
        .map(|upto| upto.min(stable))
        .filter(|upto| *upto >= log.bounds().first);
    Ok(upto.and_then(|upto| Some((upto, end_of(partition, upto)?))))
}

/// Writes the topic and the key of a record to `buffer`. The separator is a byte that UTF-8 does not have.
fn compaction_key<'a>(buffer: &'a mut Vec<u8>, record: &Record<'_>) -> &'a [u8] {
    buffer.clear();
    buffer.extend_from_slice(record.topic.as_bytes());
    buffer.push(0xFF);
    buffer.extend_from_slice(record.key);
    buffer
}

impl Cleaner {
    fn new(
        partitions: &Partitions,
        partition: Arc<Partition>,
        plan: CleanupPlan,
        end: Offset,
    ) -> io::Result<Self> {
        let required = required_records(partitions, &partition, end).map_err(io::Error::other)?;
        let file_bytes_max = partitions.stream_defaults().segment_bytes / 2;
        let aborted = partition.transactions().aborted().unwrap_or_default();
        let mut cleaner = Self {
            partition,
            plan,
            required,
            aborted,
            newest: HashMap::default(),
            file_bytes_max,
        };
        if let Some(compaction_end) = cleaner.plan.compaction_end {
            let reached = cleaner
                .read_keys(compaction_end.min(end))
                .map_err(io::Error::other)?;
            cleaner.plan.compaction_end = Some(reached);
        }
        Ok(cleaner)
    }

    /// Fills `newest` with the records up to `end`, as far as memory allows. Returns the offset that it has reached.
    fn read_keys(&mut self, end: Offset) -> Result<Offset, StoreError> {
        let mut next = Offset(self.partition.base().bounds.compacted_end).max(self.plan.start);
        let mut bytes = 0;
        let mut buffer = Vec::new();
        while next < end && bytes < KEYS_BYTES_MAX {
            let batches = match reader::read(&self.partition, next, self.partition.end()) {
                Err(StoreError::Gap(gap)) => {
                    next = gap.resume.max(next.next());
                    continue;
                }
                read => read?,
            };
            for record in batches
                .iter()
                .flat_map(|batch| reader::records(batch, next))
            {
                let (offset, record) = record?;
                if offset >= end {
                    break;
                }
                let key = compaction_key(&mut buffer, &record);
                match self.newest.get_mut(key) {
                    Some(newest) => *newest = offset,
                    None => {
                        bytes += key.len() + KEY_OVERHEAD_BYTES;
                        self.newest.insert(key.into(), offset);
                    }
                }
            }

            next = batches
                .last()
                .map_or(end, |batch| batch.header.end_offset());
        }
        Ok(next.min(end))
    }

    fn survives(&self, offset: Offset, record: &Record<'_>, buffer: &mut Vec<u8>) -> bool {
        if self.required.contains(offset) {
            return true;
        }
        if self.aborted.contains(offset) {
            return false;
        }
        let has_expired =
            record.attributes.has_null_payload() && Some(offset) < self.plan.tombstones_before;
        let mut is_superseded = || self.newest.get(compaction_key(buffer, record)) > Some(&offset);
        offset >= self.plan.start && !has_expired && (self.newest.is_empty() || !is_superseded())
    }

    /// Returns the first offset at or after `offset` whose record may survive.
    fn next_candidate(&self, offset: Offset) -> Offset {
        let start = offset.max(self.plan.start);
        self.required
            .next(offset)
            .map_or(start, |required| required.min(start))
    }

    /// Writes the surviving records of a batch.
    fn copy(&self, batch: &Batch, writer: &mut BaseFileWriter) -> io::Result<()> {
        let mut buffer = Vec::new();
        let in_doubt = self.partition.transactions().in_doubt();
        for record in reader::records(batch, Offset(0)) {
            let (offset, record) = record.map_err(io::Error::other)?;
            if in_doubt.contains(offset) {
                self.copy_loss(offset..offset.next(), writer)?;
            } else if self.survives(offset, &record, &mut buffer) {
                writer.push(offset, &record)?;
            }
        }
        Ok(())
    }

    /// Records the loss of records that no replica has, unless retention would have deleted them.
    fn copy_loss(&self, offsets: Range<Offset>, writer: &mut BaseFileWriter) -> io::Result<()> {
        let offsets = offsets.start.max(self.plan.start)..offsets.end;
        if offsets.is_empty() {
            Ok(())
        } else {
            writer.push_loss(offsets)
        }
    }

    /// Passes the contents of a file to `visit` until it returns false. Returns whether it was passed everything.
    fn scan_file(
        &self,
        file: &BaseFile,
        mut visit: impl FnMut(ScanItem<'_>) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let mut next = Offset(file.stored.first);
        while next.0 < file.stored.end {
            match file.read(next, Offset::MAX, READ_BYTES) {
                Ok(batches) => {
                    for batch in &batches {
                        if !visit(ScanItem::Batch(batch))? {
                            return Ok(false);
                        }
                    }
                    next = batches
                        .last()
                        .map_or(Offset::MAX, |batch| batch.header.end_offset());
                }
                Err(error) => match reader::base_error(&self.partition, &error) {
                    StoreError::Gap(gap) => {
                        let loss = ScanItem::Loss {
                            offsets: next..gap.resume,
                            is_recorded: error.is_recorded_loss,
                        };
                        if !visit(loss)? {
                            return Ok(false);
                        }
                        next = gap.resume;
                    }
                    error => return Err(io::Error::other(error)),
                },
            }
        }
        Ok(true)
    }

    fn needs_rewrite(&self, file: &BaseFile) -> io::Result<bool> {
        let first = file.stored.first;
        let end = file.stored.end;
        let start = self.plan.start.0;
        if end <= start {
            let records = file.records();
            let required = self.required.count(first..end);
            let bytes = file
                .stored
                .object
                .map_or(file.stored.bytes, |object| object.bytes);
            let is_backlog = bytes > SMALL_FILE_BYTES
                && file
                    .topics()
                    .keys()
                    .any(|topic| topic.starts_with(aklight_common::queue::TOPIC_PREFIX));
            return Ok(2 * required <= records
                || required < records && self.plan.purge.is_some() && !is_backlog);
        }

        let has_tombstone = self
            .plan
            .tombstones_before
            .is_some_and(|end| file.has_tombstone_before(end.0));
        if first >= start && self.newest.is_empty() && !has_tombstone {
            return Ok(false);
        }

        let mut buffer = Vec::new();
        let all_survive = self.scan_file(file, |item| match item {
            ScanItem::Batch(batch) => Ok(reader::records(batch, Offset(0)).all(|read| {
                read.is_ok_and(|(offset, record)| self.survives(offset, &record, &mut buffer))
            })),
            ScanItem::Loss { is_recorded, .. } => Ok(is_recorded),
        });
        Ok(!all_survive?)
    }

    /// Runs one step, unless the partition is being closed.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self.partition.stop.is_cancelled() {
            return Err(io::Error::other("the partition is being closed"));
        }
        let cleaner = self.clone();
        spawn_blocking_io(move || step(&cleaner)).await
    }

    /// Merges neighboring local files of the base until no two can be merged.
    async fn merge_small_files(self: &Arc<Self>) -> io::Result<()> {
        loop {
            let files = self.partition.base().files.clone();
            let is_mergeable = |[first, second]: &&[Arc<BaseFile>; 2]| {
                let is_local = first.stored.object.is_none() && second.stored.object.is_none();
                let first = first.stored.bytes;
                let second = second.stored.bytes;
                is_local && first + second <= self.file_bytes_max && first <= MERGE_RATIO * second
            };
            let Some(pair) = files.array_windows().find(is_mergeable) else {
                return Ok(());
            };
            self.replace_files(pair.to_vec()).await?;
        }
    }

    /// Replaces consecutive files of the base by one file with their surviving records.
    async fn replace_files(self: &Arc<Self>, old: Vec<Arc<BaseFile>>) -> io::Result<()> {
        self.run(move |cleaner| {
            let mut writer = BaseFileWriter::new(cleaner.partition.base_dir().clone());
            let mut records = TopicCounts::new();
            for file in &old {
                if cleaner.next_candidate(Offset(file.stored.first)).0 < file.stored.end {
                    cleaner.scan_file(file, |item| {
                        match item {
                            ScanItem::Batch(batch) => cleaner.copy(batch, &mut writer)?,
                            ScanItem::Loss { offsets, .. } => {
                                cleaner.copy_loss(offsets, &mut writer)?
                            }
                        }
                        Ok(true)
                    })?;
                }
                for (topic, summary) in file.topics() {
                    *records.entry(topic.clone()).or_default() += summary.records;
                }
            }

            let mut base = PartitionBase::clone(&cleaner.partition.base());
            base.files
                .retain(|file| !old.iter().any(|old| Arc::ptr_eq(old, file)));
            cleaner.commit(base, writer.finish()?, records, None);
            Ok(())
        })
        .await?;
        self.save().await
    }

    /// Writes the surviving records of the first entries of the log to a new file of the base. Stops at the entry
    /// `upto`, which ends at the offset `end`, or when the file is full. Returns the last entry that can now be purged.
    fn move_to_base(&self, mut upto: RaftIndex, mut end: Offset) -> io::Result<RaftIndex> {
        let log = &self.partition.log;
        let mut writer = BaseFileWriter::new(self.partition.base_dir().clone());
        let first = log.bounds().start_offset.max(self.partition.base().end());
        // If retention has already purged some of the entries of the object, the others are copied.
        let remote = self
            .plan
            .remote
            .as_ref()
            .filter(|(segment, _)| segment.file.first == first.0 && segment.file.end == end.0);

        let mut next = if remote.is_some() {
            end
        } else {
            self.next_candidate(first)
        };
        while next < end {
            let batches = match log.read_offsets(next, end, READ_BYTES) {
                // No replica has these records.
                Err(ReadError::Corrupt { resume, .. })
                    if !self.partition.group().is_replicated() =>
                {
                    let resume = resume.max(next.next()).min(end);
                    self.copy_loss(next..resume, &mut writer)?;
                    next = self.next_candidate(resume);
                    continue;
                }
                read => read.map_err(io::Error::other)?,
            };
            for batch in &batches {
                self.copy(batch, &mut writer)?;
            }

            let Some(last) = batches.last() else { break };
            next = self.next_candidate(last.header.end_offset());
            if next < end && writer.bytes() >= self.file_bytes_max {
                upto = last.header.index;
                end = last.header.end_offset();
            }
        }

        if upto >= log.open_segment_start() {
            // Only a sealed segment can be deleted.
            log.roll()?;
        }
        let mut records = log.topic_counts_before(upto).map_err(io::Error::other)?;

        // The log still has the entries of an earlier step if its purge is not finished.
        if let Some(moved) = self.partition.topics.subtracted_upto() {
            for (topic, count) in log.topic_counts_before(moved).map_err(io::Error::other)? {
                records
                    .entry(topic)
                    .and_modify(|records| *records = records.saturating_sub(count));
            }
        }

        let mut base = PartitionBase::clone(&self.partition.base());
        base.bounds.end = end.0;
        let file = match remote {
            Some((segment, footer)) => Some(BaseFile::create_remote(
                self.partition.base_dir(),
                segment.file,
                footer,
            )?),
            None => writer.finish()?,
        };
        self.commit(base, file, records, Some(upto));
        Ok(upto)
    }

    /// Makes `base` with the file `new` the partition's base. The file replaces these `records`.
    fn commit(
        &self,
        mut base: PartitionBase,
        new: Option<Arc<BaseFile>>,
        mut records: TopicCounts,
        purging: Option<RaftIndex>,
    ) {
        if let Some(new) = new {
            for (topic, kept) in new.topics() {
                records
                    .entry(topic.clone())
                    .and_modify(|count| *count = count.saturating_sub(kept.records));
            }
            let index = base
                .files
                .partition_point(|file| file.stored.first < new.stored.first);
            base.files.insert(index, new);
        }

        base.bounds.start = self
            .plan
            .start
            .0
            .min(base.bounds.end)
            .max(base.bounds.start);
        self.partition.replace_base(base, &records, purging);
    }

    /// Writes a checkpoint, and then removes the files that it does not name.
    async fn save(self: &Arc<Self>) -> io::Result<()> {
        self.partition.group().checkpoint().await?;
        self.run(|cleaner| {
            cleaner
                .partition
                .base_dir()
                .remove_unused(&cleaner.partition.base().files)
        })
        .await
    }

    /// Records how far the base is compacted now.
    async fn finish(self: &Arc<Self>) -> io::Result<()> {
        let old = self.partition.base();
        let mut bounds = BaseBounds {
            start: self.plan.start.0.min(old.bounds.end).max(old.bounds.start),
            ..old.bounds
        };
        bounds.compacted_end = bounds
            .compacted_end
            .max(self.plan.compaction_end.unwrap_or_default().0);

        let has_tombstone = |end| old.files.iter().any(|file| file.has_tombstone_before(end));
        if !bounds
            .tombstone_horizon
            .is_some_and(|horizon| has_tombstone(horizon.end))
        {
            let horizon = TombstoneHorizon {
                end: bounds.compacted_end,
                since_ms: self.partition.now_ms(),
            };
            bounds.tombstone_horizon = has_tombstone(bounds.compacted_end).then_some(horizon);
        }

        if bounds == old.bounds && !self.plan.removes_unused {
            return Ok(());
        }

        let base = PartitionBase {
            bounds,
            files: old.files.clone(),
        };
        self.partition.replace_base(base, &TopicCounts::new(), None);
        self.save().await
    }
}
