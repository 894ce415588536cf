//! Deletes old records by age and by size, a whole segment at a time.
//!
//! The age of a segment is not measured against the current time. It is the time span that the later segments cover,
//! according to the timestamps of their records. So a wrong clock deletes nothing, and all copies of a log agree about
//! the age. In a log that gets no more records, no segment gets older.
//!
//! Disk space is a limit too. All partitions together use only a part of the available space, so that the disk never
//! stays full. If other programs take space, the limit is lowered only after an hour, because a file that fills the
//! disk for a moment must not cause records to be deleted. The exception is a disk that stays nearly full, for example
//! because several brokers share it: then deletion begins after only five minutes. This early deletion stops when the
//! records are down to a tenth of the disk, so that an endlessly growing file cannot displace all of them at once.
//! Before the broker deletes records for lack of space, it compresses segments and gives a warning.
//!
//! Unfinished messages of queues are never deleted. The leader writes them again at the end of the log before a broker
//! deletes the segment that holds them. Retained records are copied there too (`copies`).
//!
//! A deletion has three steps: the records are subtracted from the topic counts, a checkpoint with the counts
//! is written, and the Raft group purges the entries. This order makes a crash harmless. A crash between the
//! steps leaves a segment whose records are no longer counted, and the next round of retention deletes it.

mod copies;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, RaftIndex};
use aklight_log::{Retention, TopicCounts};
use tokio_util::sync::CancellationToken;

use crate::events::Events;
use crate::partition::{Partition, Partitions};
use crate::queues;
use crate::replication::off_the_runtime;
use crate::stats::Stats;

/// The time between two checks of how much space all partitions use. It is short, because a fast producer
/// can fill the rest of a small disk within seconds.
const LOOK: Duration = Duration::from_secs(1);

/// The number of disk space checks between two runs of retention, which applies each partition's age and size limits.
/// That is often enough, because retention deletes whole segments, and a segment usually takes minutes to fill.
const LOOKS: u32 = 10;

/// The part of the disk's available space that records may use, in percent. The rest is for the compression of a
/// segment, for checkpoints, and for the file system's own needs.
const RECORDS_PERCENT: u64 = 80;

/// When records fill more than this percentage of the space allowed for them, the broker warns that it will soon delete
/// the oldest records.
const TOLD_PERCENT: u64 = 90;

/// The number of retention runs in one hour. `Room` tracks the maximum available disk space for each hour, and counts
/// these runs to tell when an hour is over.
const ROUNDS_OF_ROOM: u32 = 360;

/// Records are deleted to free space only after more than this many checks have found the disk nearly full. At one
/// check a second, this is five minutes.
const SHORT_LOOKS: u32 = 300;

/// Applies retention to every partition.
pub struct Keeper {
    /// The partitions.
    pub partitions: Arc<Partitions>,
    /// The age and size limits, which apply to each partition separately.
    pub retention: Retention,
    /// The size of the disk in bytes, used to keep the disk from filling up. `None` if records may fill the disk.
    pub disk_bytes: Option<u64>,
    /// The number of bytes of the disk that records never use.
    pub reserve_bytes: u64,
    /// Whether closed segments are compressed.
    pub compresses: bool,
    /// The broker's event log, where warnings about retention are recorded.
    pub events: Arc<Events>,
    /// The broker's metrics.
    pub stats: Stats,
}

impl Keeper {
    /// Applies retention until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut is_told = false;
        // `room` tracks the most disk space that was recently available for records. At startup there are no
        // measurements yet, so assume the whole disk: a low guess could delete records too early. If the broker has no
        // records, a low guess does no harm, so `room` starts at 0.
        let is_empty = self.partitions.iter().all(|p| p.log.bounds().end_offset.0 == 0);
        let mut room = self.disk_bytes.map(|bytes| Room::new(if is_empty { 0 } else { bytes }));
        let mut shortage = Shortage(0);
        // The first round of retention starts at once, to finish any deletion that a crash has interrupted.
        loop {
            let mut kept_bytes = self.retention.bytes.unwrap_or(u64::MAX);
            if let Some(room) = &mut room {
                if let Some(free) = self.free_bytes() {
                    room.note(free + self.kept_bytes());
                }
                let bytes_max = room.for_records(self.reserve_bytes);
                self.stats.disk_bytes_max.set(i64::try_from(bytes_max).unwrap_or(i64::MAX));
                kept_bytes = kept_bytes.min(bytes_max / self.partitions.len() as u64);
            }
            self.partitions.iter().for_each(|partition| partition.desk.set_kept_bytes(kept_bytes));
            for partition in self.partitions.iter() {
                self.keep(partition, &self.retention).await;
            }
            for _ in 0..LOOKS {
                if let (Some(room), Some(disk_bytes)) = (&room, self.disk_bytes) {
                    let missing =
                        self.free_bytes().map_or(0, |free| shortage.note(free, self.reserve_bytes));
                    let less = self.kept_bytes().saturating_sub(missing).max(disk_bytes / 10);
                    let bytes_max = room.for_records(self.reserve_bytes);
                    let bytes_max = if missing > 0 { bytes_max.min(less) } else { bytes_max };
                    is_told = self.keep_to_disk(bytes_max, is_told).await;
                }
                if stop.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_none() {
                    return;
                }
            }
        }
    }

    async fn keep(&self, partition: &Partition, retention: &Retention) {
        if let Err(error) = apply(&self.partitions, partition, retention, &self.events).await {
            let text = format!("cannot delete old records of partition {}: {error}", partition.id);
            self.events.warn("retention", text);
        }
    }

    /// Deletes the oldest segments, one at a time, while all partitions together take more than `bytes_max`. `is_told`
    /// says whether the broker has already warned that records will be deleted. Returns the value of `is_told` for the
    /// next call.
    async fn keep_to_disk(&self, bytes_max: u64, is_told: bool) -> bool {
        loop {
            let kept = self.kept_bytes();
            if kept <= bytes_max / 100 * TOLD_PERCENT {
                // Allow a new warning about disk space only when usage has fallen to half of the limit. Otherwise, on a
                // small disk, the warning would be repeated each time a segment is deleted and the log grows back.
                return is_told && kept > bytes_max / 2;
            }
            if self.can_compress().await {
                return is_told;
            }
            if !is_told {
                let (kept, bytes_max) = (kept >> 20, bytes_max >> 20);
                let text = format!(
                    "records take {kept} MiB of the {bytes_max} MiB that they may use on this disk, and the oldest records are deleted when they need more: give the broker a larger disk, or lower --retention-hours or --retention-bytes"
                );
                self.events.warn("retention", text);
            }
            // Users must be warned before records are deleted. If `is_told` is false, the warning was given only in
            // this call, so deletion waits for the next call, a second later.
            if !is_told || kept <= bytes_max {
                return true;
            }
            let largest = self.partitions.iter().max_by_key(|p| p.log.bounds().bytes);
            let Some(largest) = largest else { return true };
            let start = largest.start();
            // To delete exactly one segment, the size limit (`bytes`) is set to one byte less than the size of the
            // log's segments. That size, `stored_bytes`, excludes records that still wait to be written.
            let bytes = largest.log.bounds().stored_bytes.checked_sub(1);
            let one = Retention { bytes, age_us: None };
            self.keep(largest, &one).await;
            if largest.start() == start {
                return true;
            }
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        self.partitions.iter().find_map(|partition| partition.log.free_bytes().ok())
    }

    fn kept_bytes(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.log.bounds().bytes).sum()
    }

    /// Whether a segment can be compressed, so that its partition will soon use less space.
    async fn can_compress(&self) -> bool {
        for partition in self.partitions.iter().filter(|_| self.compresses) {
            let Some(applied) = partition.group.applied() else { continue };
            let log = partition.log.clone();
            let can = off_the_runtime(move || io::Result::Ok(log.can_compress(applied))).await;
            if can.unwrap_or(false) {
                return true;
            }
        }
        false
    }
}

/// Tracks the maximum disk space that was available for records during the current and the previous one-hour period.
struct Room {
    before: u64,
    since: u64,
    rounds: u32,
}

impl Room {
    /// Starts tracking. `before` is an estimate of the disk space, in bytes, that was available for records before
    /// tracking began.
    const fn new(before: u64) -> Self {
        Self { before, since: 0, rounds: 0 }
    }

    /// Notes the disk space that is available for records now. `bytes` is the free space plus the space that
    /// records already use.
    fn note(&mut self, bytes: u64) {
        if self.rounds == ROUNDS_OF_ROOM {
            *self = Self { before: self.since, since: 0, rounds: 0 };
        }
        self.since = self.since.max(bytes);
        self.rounds += 1;
    }

    fn for_records(&self, reserve_bytes: u64) -> u64 {
        let bytes = self.before.max(self.since);
        // New records are refused when only `reserve_bytes` are free. The size limit returned here leaves at least
        // twice that amount free, so that old records are deleted before new ones are refused.
        (bytes / 100 * RECORDS_PERCENT).min(bytes.saturating_sub(2 * reserve_bytes))
    }
}

/// A counter that shows how long the disk has been nearly full. Each check of the free space raises it by one if the
/// disk is nearly full, and lowers it by one otherwise.
struct Shortage(u32);

impl Shortage {
    /// Notes the free space, and returns how many bytes must be freed. That is usually 0.
    fn note(&mut self, free: u64, reserve_bytes: u64) -> u64 {
        // New records are refused when only `reserve_bytes` are free. To delete old records before that happens, the
        // disk counts as nearly full at twice that amount.
        let is_short = free < 2 * reserve_bytes;
        self.0 = if is_short { self.0 + 1 } else { self.0.saturating_sub(1) }.min(2 * SHORT_LOOKS);
        let lasts = is_short && self.0 > SHORT_LOOKS;
        if lasts { (4 * reserve_bytes).saturating_sub(free) } else { 0 }
    }
}

async fn apply(
    partitions: &Partitions,
    partition: &Partition,
    retention: &Retention,
    events: &Events,
) -> std::io::Result<()> {
    let purged = partition.log.bounds().purged.map(|(_, index)| index);
    let cut_short = partition.topics.subtracted_upto().filter(|index| Some(*index) > purged);
    let Some(upto) = partition.log.expired(retention).max(cut_short) else {
        return Ok(());
    };
    if partition.group.applied().is_none_or(|applied| applied < upto) {
        return Ok(());
    }
    let below = partition.log.offset_of(upto.next()).unwrap_or_else(|| partition.end());
    let uncopied = |error| io::Error::other(format!("they hold retained records: {error}"));
    if !clear_of_messages(partition, below).await?
        || !copies::carry(partitions, partition, below).await.map_err(uncopied)?
    {
        return Ok(());
    }
    let mut dropped = counts(partition, upto)?;
    if let Some(taken) = cut_short {
        // A crash interrupted an earlier purge. That purge had already subtracted the records up to index `taken` from
        // the topics' record counts, so these records must not be subtracted again.
        for (topic, records) in counts(partition, taken)? {
            dropped.entry(topic).and_modify(|count| *count = count.saturating_sub(records));
        }
    }
    partition.topics.subtract(&dropped, partition.start(), upto);
    partition.group.purge(upto).await?;
    let start = partition.start();
    events.info("retention", format!("partition {} now starts at offset {start}", partition.id));
    Ok(())
}

/// Asks the leader to copy the queues' unfinished messages before the offset `below` to the end of the log. Returns
/// true if no such message remains before `below`.
async fn clear_of_messages(partition: &Partition, below: Offset) -> std::io::Result<bool> {
    let is_clear = || partition.desk.table().iter().all(|q| q.before(below.0, 1).is_empty());
    if is_clear() {
        return Ok(true);
    }
    // If the log holds little besides unfinished messages, copying them would free no space and would never end.
    if partition.log.bounds().bytes < partition.desk.table().bytes() / 4 * 5 {
        return Ok(false);
    }
    let carried = queues::carry(partition, below).await;
    carried.map_err(|error| io::Error::other(format!("they hold unfinished messages: {error}")))?;
    Ok(is_clear())
}

fn counts(partition: &Partition, upto: RaftIndex) -> std::io::Result<TopicCounts> {
    partition.log.topic_counts_before(upto).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_others_take_counts_once_they_have_had_it_for_an_hour() {
        let mut room = Room::new(1000);
        let mut after = |rounds, bytes| {
            (0..rounds).for_each(|_| room.note(bytes));
            room.for_records(20)
        };
        assert_eq!(after(1, 900), 800);
        assert_eq!(after(ROUNDS_OF_ROOM, 900), 720);
        assert_eq!(after(ROUNDS_OF_ROOM - 1, 100), 720, "for less than an hour");
        assert_eq!(after(ROUNDS_OF_ROOM + 1, 100), 60);
        assert_eq!(after(1, 900), 720);
    }

    #[test]
    fn a_disk_that_stays_nearly_full_gets_room() {
        let mut shortage = Shortage(0);
        let mut after = |looks, free| (0..looks).map(|_| shortage.note(free, 20)).last();
        assert_eq!(after(SHORT_LOOKS, 30), Some(0), "it was short for a moment only");
        assert_eq!(after(1, 30), Some(50));
        assert_eq!(after(SHORT_LOOKS, 0), Some(80));
        assert_eq!(after(1, 40), Some(0), "there is enough space");
        assert_eq!(after(1, 39), Some(41), "the last shortage still counts");
        assert_eq!(after(2 * SHORT_LOOKS, 90), Some(0));
        assert_eq!(after(1, 0), Some(0), "the last shortage is long over");
    }
}
