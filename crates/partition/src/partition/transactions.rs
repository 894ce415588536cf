//! The transactions of a partition: which of its records are undecided, and which were aborted.
//!
//! The records of one transaction in one partition form a *branch*, whose number each of them carries. The number is
//! the version of the table of transactions (`metadata/transactions.rs`) that added the partition to the transaction.
//!
//! A [`TransactionMarker`] is a command in the log, so it takes no offset. It does not end one branch, but states what
//! some version of that table says about all of them. So markers may be repeated or arrive out of order, and only the
//! newest one must be kept to refuse the late records of every finished transaction.
//!
//! ```text
//!    base                 Raft log
//! ──────────────┬─────────────────────────────┬──────────────────────────┐
//!  committed    │ committed or aborted        │ undecided, or after that │
//!               └ log start                   └ last stable offset       └ high watermark
//! ```
//!
//! Invariant: an entry is purged only if it lies before the last stable offset, and its aborted records are then
//! dropped. So the base and the object store hold only committed records, and a snapshot needs neither branches nor
//! aborted offsets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::offset_ranges::OffsetRanges;

/// Above this number of ranges of aborted offsets, retention removes the aborted records from the log. The ranges then
/// take 256 KiB of memory, and twice as much of each checkpoint.
const ABORTED_RANGES_MAX: usize = 16 << 10;

/// The state of all branches of a partition up to a version of the table of transactions. A branch up to `version` that
/// is in neither list is aborted, unless an earlier marker has committed it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionMarker {
    /// The version of the table of transactions.
    pub version: u64,
    /// In ascending order.
    pub ongoing: Vec<u64>,
    /// The branches that are committed.
    pub committed: Vec<u64>,
}

impl TransactionMarker {
    /// Whether the transaction of a branch has ended.
    pub(crate) fn has_ended(&self, branch: u64) -> bool {
        branch <= self.version && self.ongoing.binary_search(&branch).is_err()
    }
}

/// A branch that has records and no decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OpenBranch {
    /// The entry with the first record, and the offset at which that entry begins. The last stable offset must not
    /// divide an entry, because the log is read in whole entries.
    index: u64,
    base_offset: u64,
    offsets: Vec<Range<u64>>,
    /// The size of all records from that entry on, whoever has written them.
    unstable_bytes: u64,
    /// Whether an entry was lost since the first record. It may have been the marker of its commit.
    is_in_doubt: bool,
}

/// The transactions of a partition, in the form in which a checkpoint saves them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransactionsCheckpoint {
    newest_marker: Arc<TransactionMarker>,
    /// No marker with a higher version has decided what the base holds.
    pub base_version: u64,
    open: BTreeMap<u64, OpenBranch>,
    aborted: Arc<OffsetRanges>,
    /// The part of `aborted` that may have been committed instead.
    in_doubt: Arc<OffsetRanges>,
}

/// The transactions of one partition.
#[derive(Default)]
pub struct PartitionTransactions(Mutex<TransactionsCheckpoint>);

impl PartitionTransactions {
    /// Returns the offset of the first record of an open transaction, if it has written one.
    pub fn first_offset_of_branch(&self, branch: u64) -> Option<Offset> {
        let state = self.0.lock();
        Some(Offset(state.open.get(&branch)?.offsets.first()?.start))
    }

    /// Adds a committed entry of this many bytes. `runs` has its transactional records, as consecutive offsets of a
    /// branch each.
    pub(super) fn add(
        &self,
        index: RaftIndex,
        base_offset: Offset,
        bytes: u64,
        runs: Vec<(u64, Range<u64>)>,
    ) {
        let open = &mut self.0.lock().open;
        for (branch, run) in runs {
            let new = OpenBranch {
                index: index.0,
                base_offset: base_offset.0,
                offsets: Vec::new(),
                unstable_bytes: 0,
                is_in_doubt: false,
            };
            let offsets = &mut open.entry(branch).or_insert(new).offsets;
            match offsets.last_mut() {
                Some(last) if last.end == run.start => last.end = run.end,
                _ => offsets.push(run),
            }
        }

        for branch in open.values_mut() {
            branch.unstable_bytes += bytes;
        }
    }

    /// Makes the leader refuse the branches that a marker ends. That is right even if the marker is never stored.
    pub(super) fn fence(&self, marker: &TransactionMarker) {
        let newest = &mut self.0.lock().newest_marker;
        if marker.version > newest.version {
            *newest = Arc::new(marker.clone());
        }
    }

    /// Applies a committed marker.
    pub(super) fn apply(&self, marker: &TransactionMarker) {
        self.fence(marker);
        let TransactionsCheckpoint {
            open,
            aborted,
            in_doubt,
            ..
        } = &mut *self.0.lock();
        for (branch, ended) in open.extract_if(.., |branch, _| marker.has_ended(*branch)) {
            if !marker.committed.contains(&branch) {
                if ended.is_in_doubt {
                    Arc::make_mut(in_doubt).extend(ended.offsets.clone());
                }
                Arc::make_mut(aborted).extend(ended.offsets);
            }
        }
    }

    /// Records that an entry is corrupt, and that no replica has it.
    pub(super) fn skip_lost_entry(&self) {
        let mut state = self.0.lock();
        for branch in state.open.values_mut() {
            branch.is_in_doubt = true;
        }
    }

    /// Returns the offsets in [`Self::aborted`] whose marker may have been lost. They must be reported as lost records.
    pub fn in_doubt(&self) -> Arc<OffsetRanges> {
        self.0.lock().in_doubt.clone()
    }

    /// Returns the marker with the highest version, or `None` if the partition has had none.
    pub(super) fn newest_marker(&self) -> Option<Arc<TransactionMarker>> {
        let newest = &self.0.lock().newest_marker;
        (newest.version > 0).then(|| newest.clone())
    }

    /// Returns the first entry with an undecided record, and the offset at which it begins.
    pub fn first_unstable(&self) -> Option<(RaftIndex, Offset)> {
        let state = self.0.lock();
        state
            .open
            .values()
            .map(|branch| (RaftIndex(branch.index), Offset(branch.base_offset)))
            .min()
    }

    /// Returns the size of the records from the last stable offset on, which retention cannot delete, in bytes.
    pub fn unstable_bytes(&self) -> u64 {
        self.0
            .lock()
            .open
            .values()
            .map(|branch| branch.unstable_bytes)
            .max()
            .unwrap_or(0)
    }

    /// Returns the branches that have undecided records.
    pub fn open_branches(&self) -> Vec<u64> {
        self.0.lock().open.keys().copied().collect()
    }

    /// Returns the offsets of the aborted records in the Raft log, or `None` if there are none. Call it after reading
    /// the last stable offset and before reading the log, because purged offsets are removed.
    pub fn aborted(&self) -> Option<Arc<OffsetRanges>> {
        let aborted = &self.0.lock().aborted;
        (!aborted.is_empty()).then(|| aborted.clone())
    }

    /// Whether the aborted records should be removed from the log, because their offsets take too much memory.
    pub fn has_many_aborted(&self) -> bool {
        self.0.lock().aborted.len() > ABORTED_RANGES_MAX
    }

    /// Whether the partition has had a transaction.
    pub fn is_used(&self) -> bool {
        let state = self.0.lock();
        state.newest_marker.version > 0 || !state.open.is_empty()
    }

    /// Records that stable entries are about to be moved to the base.
    pub fn begin_purge(&self) {
        let state = &mut *self.0.lock();
        state.base_version = state.newest_marker.version;
    }

    /// Removes the aborted offsets before the start of the Raft log.
    pub fn end_purge(&self, log_start: Offset) {
        let state = &mut *self.0.lock();
        Arc::make_mut(&mut state.aborted).remove_before(log_start);
        Arc::make_mut(&mut state.in_doubt).remove_before(log_start);
    }

    /// Returns the state for a checkpoint, or `None` if the partition has had no transaction.
    pub(super) fn checkpoint(&self) -> Option<TransactionsCheckpoint> {
        self.is_used().then(|| self.0.lock().clone())
    }

    /// Returns the state for a snapshot. Its receiver derives the rest from the entries that follow.
    pub(super) fn snapshot(&self) -> Option<TransactionsCheckpoint> {
        let TransactionsCheckpoint {
            newest_marker,
            base_version,
            ..
        } = self.checkpoint()?;
        Some(TransactionsCheckpoint {
            newest_marker,
            base_version,
            ..Default::default()
        })
    }

    pub(super) fn restore(&self, saved: Option<TransactionsCheckpoint>) {
        *self.0.lock() = saved.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker(version: u64, ongoing: &[u64], committed: &[u64]) -> TransactionMarker {
        TransactionMarker {
            version,
            ongoing: ongoing.to_vec(),
            committed: committed.to_vec(),
        }
    }

    /// Returns a partition in which the branches 1 and 2 share an entry, and branch 3 has the next one.
    fn three_branches() -> PartitionTransactions {
        let transactions = PartitionTransactions::default();
        transactions.add(
            RaftIndex(5),
            Offset(10),
            400,
            vec![(1, 11..13), (2, 13..14)],
        );
        transactions.add(
            RaftIndex(6),
            Offset(14),
            300,
            vec![(3, 14..16), (1, 16..17)],
        );
        transactions
    }

    fn aborted(transactions: &PartitionTransactions) -> Vec<u64> {
        let aborted = transactions.aborted().unwrap_or_default();
        (0..20)
            .filter(|offset| aborted.contains(Offset(*offset)))
            .collect()
    }

    #[test]
    fn a_marker_ends_all_branches_that_it_does_not_list_as_ongoing() {
        let transactions = three_branches();
        assert_eq!(
            transactions.first_unstable(),
            Some((RaftIndex(5), Offset(10)))
        );
        assert_eq!(transactions.unstable_bytes(), 700);

        transactions.apply(&marker(2, &[], &[2]));
        assert_eq!(transactions.unstable_bytes(), 300);
        assert_eq!(aborted(&transactions), [11, 12, 16]);
        assert_eq!(
            transactions.first_unstable(),
            Some((RaftIndex(6), Offset(14)))
        );
        transactions.apply(&marker(9, &[3], &[]));
        assert_eq!(transactions.open_branches(), [3]);
    }

    #[test]
    fn an_older_marker_changes_nothing() {
        let transactions = three_branches();
        transactions.apply(&marker(9, &[3], &[1, 2]));
        let before = transactions.checkpoint();
        transactions.apply(&marker(4, &[1, 3], &[2]));
        assert_eq!(transactions.checkpoint(), before);
        let newest = transactions.newest_marker().expect("a marker");
        assert_eq!(
            [1, 3, 9, 10].map(|branch| newest.has_ended(branch)),
            [true, false, true, false]
        );
    }

    #[test]
    fn the_receiver_of_a_snapshot_applies_markers_that_are_older_than_the_snapshot() {
        let leader = three_branches();
        let follower = PartitionTransactions::default();
        let markers = [marker(4, &[3], &[2]), marker(9, &[], &[3])];
        markers.iter().for_each(|marker| leader.apply(marker));
        follower.restore(leader.snapshot());
        follower.add(
            RaftIndex(6),
            Offset(14),
            300,
            vec![(3, 14..16), (1, 16..17)],
        );
        markers.iter().for_each(|marker| follower.apply(marker));
        leader.end_purge(Offset(14));
        assert_eq!(aborted(&follower), [16]);
        assert_eq!(follower.checkpoint(), leader.checkpoint());
    }
}
