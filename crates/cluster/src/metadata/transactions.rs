//! The transactional producers of Kafka, each with its last transaction.
//!
//! ```text
//! Empty ─▶ Ongoing ─┬─▶ PrepareCommit ──markers──▶ CompleteCommit ─┬─▶ Ongoing
//!                   └─▶ PrepareAbort ───markers──▶ CompleteAbort ──┘
//! ```
//!
//! A producer is replaced as a whole, by a compare-and-swap on its revision, so a command may be repeated. The command
//! that commits a transaction also stores its offsets. `partition/transactions.rs` describes branches and markers.
//!
//! Invariant: a transaction leaves a `Prepare` state only after all its partitions have a marker. So a broker whose
//! metadata lags cannot add the records of a producer's next transaction to its previous one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_common::quota::QuotaUsage;
use aklight_partition::partition::transactions::TransactionMarker;
use serde::{Deserialize, Serialize};

use super::client_state::{ClientStateChange, ClientStateTable};

/// The maximum size of all producers, in bytes. The whole metadata must fit into one message between brokers.
const TABLE_BYTES_MAX: u64 = 8 << 20;

/// A producer counts at least this many bytes, so that it can run small transactions when the table is full.
const PRODUCER_BYTES_MIN: u64 = 1 << 10;

/// Upper bounds for the JSON of a producer's fixed fields, and for that of one partition, in bytes.
const FIXED_BYTES: u64 = 320;
const PARTITION_BYTES: u64 = 32;

/// An eviction removes this part of an account's idle producers, so that it is needed only now and then.
const EVICTION_DIVISOR: usize = 8;

/// The newest ids of each application are evicted last. A job that was stopped commits the transactions of its last
/// checkpoint again, with one id for each subtask.
const PROTECTED_IDS: usize = 512;

/// Stands for a number that the table assigns when it applies the command.
pub const UNASSIGNED: u64 = 0;

/// Offsets of a Kafka group. Maps a topic or pattern, and then a partition id, to the offset.
pub type GroupOffsets = BTreeMap<String, BTreeMap<u32, CommittedOffset>>;

/// The offset of a Kafka group in one partition. It is stored as the pair `[offset, metadata]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i64, String)", into = "(i64, String)")]
pub struct CommittedOffset {
    /// The next offset to read. A negative one stands for none.
    pub offset: i64,
    /// The text that the client has committed with the offset.
    pub metadata: String,
}

impl From<(i64, String)> for CommittedOffset {
    fn from((offset, metadata): (i64, String)) -> Self {
        Self { offset, metadata }
    }
}

impl From<CommittedOffset> for (i64, String) {
    fn from(committed: CommittedOffset) -> Self {
        (committed.offset, committed.metadata)
    }
}

/// One instance of a producer. A higher epoch fences the instances with lower ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProducerEpoch {
    /// The producer id.
    pub id: i64,
    /// The epoch. No instance gets `i16::MAX`, so that every instance can be fenced.
    pub epoch: i16,
}

/// The state of a producer's last transaction. The names are those of Kafka.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionState {
    /// No transaction has begun.
    #[default]
    Empty,
    /// The transaction is open.
    Ongoing,
    /// It is decided to commit, and markers are being written.
    PrepareCommit,
    /// It is decided to abort, and markers are being written.
    PrepareAbort,
    /// It is committed in all its partitions.
    CompleteCommit,
    /// It is aborted in all its partitions.
    CompleteAbort,
}

impl TransactionState {
    /// Whether the transaction is decided, and its partitions may not know that yet.
    pub const fn is_prepared(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }
}

/// The last transaction of a producer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionMetadata {
    /// How far the transaction has progressed.
    pub state: TransactionState,
    /// The version of the table that began the transaction.
    pub number: u64,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// The branch in each partition, by the partition's id.
    pub branches: BTreeMap<u32, u64>,
    /// The offsets that a commit stores, by their groups.
    pub offsets: BTreeMap<String, GroupOffsets>,
}

/// The state of one transactional id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionalProducer {
    /// The instance that may write.
    pub current: ProducerEpoch,
    /// The instance that may continue as `current`: it has requested a new epoch, or its transaction has timed out.
    pub previous: Option<ProducerEpoch>,
    /// How long a transaction may stay open.
    pub timeout_ms: u32,
    /// The time of the last change, in Unix milliseconds.
    pub updated_ms: u64,
    /// A random number other than 0, which is new after each [`TransactionChange::Replace`].
    pub revision: u64,
    /// The last transaction.
    pub transaction: TransactionMetadata,
}

impl TransactionalProducer {
    /// Returns the producer with its ongoing transaction aborted, and with an epoch that its instance does not have.
    pub fn fenced(&self, previous: Option<ProducerEpoch>) -> Self {
        let mut new = Self {
            previous,
            ..self.clone()
        };
        new.current.epoch = new.current.epoch.saturating_add(1);
        new.transaction.state = TransactionState::PrepareAbort;
        new
    }

    /// Returns what the producer counts against the size of the table, in bytes.
    pub fn bytes(&self, key: &str) -> u64 {
        let TransactionMetadata {
            branches, offsets, ..
        } = &self.transaction;
        // The key is also in the list of unfinished transactions.
        let texts = serde_json::to_vec(&(key, key, offsets)).map_or(0, |json| json.len() as u64);
        (FIXED_BYTES + texts + PARTITION_BYTES * branches.len() as u64).max(PRODUCER_BYTES_MIN)
    }
}

/// A change of the table of transactions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionChange {
    /// Replaces a producer and the offsets of its groups together, unless one of them has changed or there is no space.
    Replace {
        /// The key of the producer.
        key: String,
        /// The revision that the producer must have, or 0 if it must not exist.
        replaces: u64,
        /// The new state of the producer.
        producer: Box<TransactionalProducer>,
        /// The changes of the offsets of its groups.
        offsets: Vec<ClientStateChange>,
    },
    /// Reports that all partitions of the transactions with these numbers have a marker.
    Complete(BTreeSet<u64>),
    /// Removes the producers with these keys that still have these revisions, to make space for others of their
    /// account.
    Evict(BTreeMap<String, u64>),
    /// Removes the producers that have been idle since before a time in Unix milliseconds.
    Expire {
        /// A producer that has changed since this time is kept.
        before_ms: u64,
    },
    /// Raises the version to at least this branch, so that the next marker ends it.
    RaiseVersion(u64),
}

/// Returns the key of a transactional id. `account` is empty on a broker that requires no login.
pub fn producer_key(account: &str, id: &str) -> String {
    format!("{account}/{id}")
}

/// Returns the account and the transactional id in a key.
pub fn split_key(key: &str) -> (&str, &str) {
    key.split_once('/').unwrap_or_default()
}

/// All transactional producers, by their keys.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TransactionTable {
    /// Rises with each command, to at least its time in microseconds since the Unix epoch. So a cluster that has lost
    /// the end of its metadata does not assign the branches again that its partitions have ended.
    version: u64,
    producers: BTreeMap<String, Arc<TransactionalProducer>>,
    /// The keys of the producers whose transaction is ongoing or prepared.
    unfinished: BTreeSet<String>,
    /// The total size in bytes of each account's producers. Accounts without producers have no entry.
    bytes: BTreeMap<String, u64>,
    /// The accounts of which producers were evicted since they last had none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    evicted_accounts: BTreeSet<String>,
}

impl TransactionTable {
    pub(crate) const fn is_unused(&self) -> bool {
        self.version == 0
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns the producer with this key.
    pub fn get(&self, key: &str) -> Option<&Arc<TransactionalProducer>> {
        self.producers.get(key)
    }

    /// Returns all producers, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Arc<TransactionalProducer>)> {
        self.producers.iter()
    }

    /// Returns the producers whose transaction is ongoing or prepared, in the order of their keys.
    pub fn unfinished(&self) -> impl Iterator<Item = (&String, &Arc<TransactionalProducer>)> {
        self.unfinished
            .iter()
            .filter_map(|key| self.producers.get_key_value(key))
    }

    /// Returns the producers whose keys begin with a prefix, in the order of their keys.
    pub fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Arc<TransactionalProducer>)> {
        self.producers
            .range(prefix.to_owned()..)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns the keys that [`TransactionChange::Expire`] removes.
    pub fn expired(&self, before_ms: u64) -> impl Iterator<Item = &String> {
        self.producers
            .iter()
            .filter(move |(key, producer)| {
                producer.updated_ms < before_ms && !self.unfinished.contains(*key)
            })
            .map(|(key, _)| key)
    }

    /// Returns the argument of a [`TransactionChange::Evict`] that makes space for the producer `for_key`: the oldest
    /// other producers of its account whose transactions are complete.
    pub fn eviction_candidates(&self, for_key: &str) -> BTreeMap<String, u64> {
        let prefix = producer_key(split_key(for_key).0, "");
        let mut idle: Vec<_> = self
            .with_prefix(&prefix)
            .filter(|(key, _)| *key != for_key && !self.unfinished.contains(*key))
            .collect();
        // The number of a transaction rises with each change, whatever the clocks do.
        idle.sort_unstable_by_key(|(_, producer)| Reverse(producer.transaction.number));

        let mut counts = BTreeMap::<&str, usize>::new();
        let (protected, others): (Vec<_>, Vec<_>) = idle.iter().partition(|(key, _)| {
            let count = counts.entry(application_of(key)).or_default();
            *count += 1;
            *count <= PROTECTED_IDS
        });

        let candidates = if others.is_empty() { protected } else { others };
        let oldest = candidates
            .into_iter()
            .rev()
            .take(idle.len().div_ceil(EVICTION_DIVISOR));
        oldest
            .map(
                |&(key, producer): &(&String, &Arc<TransactionalProducer>)| {
                    (key.clone(), producer.revision)
                },
            )
            .collect()
    }

    /// Whether a producer of the account may have been evicted.
    pub fn has_evicted(&self, account: &str) -> bool {
        self.evicted_accounts.contains(account)
    }

    /// Returns the bytes of an account's producers and of all producers.
    pub fn usage(&self, account: &str) -> QuotaUsage {
        let own = self.bytes.get(account).copied().unwrap_or(0);
        QuotaUsage {
            own,
            used: self.bytes.values().sum(),
            limit: TABLE_BYTES_MAX,
        }
    }

    /// Returns the current marker of each of these partitions.
    pub fn markers(
        &self,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> BTreeMap<PartitionId, TransactionMarker> {
        let empty = TransactionMarker {
            version: self.version,
            ..TransactionMarker::default()
        };
        let mut markers: BTreeMap<_, _> = partitions
            .into_iter()
            .map(|id| (id, empty.clone()))
            .collect();
        for (_, producer) in self.unfinished() {
            for (id, branch) in &producer.transaction.branches {
                let Some(marker) = markers.get_mut(&PartitionId(*id)) else {
                    continue;
                };
                match producer.transaction.state {
                    TransactionState::Ongoing => marker.ongoing.push(*branch),
                    TransactionState::PrepareCommit => marker.committed.push(*branch),
                    _ => {}
                }
            }
        }

        for marker in markers.values_mut() {
            marker.ongoing.sort_unstable();
        }
        markers
    }

    /// Applies a command that was proposed at `time_us`.
    pub(super) fn apply(
        &mut self,
        change: TransactionChange,
        time_us: u64,
        states: &mut ClientStateTable,
    ) {
        self.version = (self.version + 1).max(time_us);
        match change {
            TransactionChange::Replace {
                key,
                replaces,
                mut producer,
                offsets,
            } => {
                let old = self.producers.get(&key);
                let added = producer
                    .bytes(&key)
                    .saturating_sub(old.map_or(0, |old| old.bytes(&key)));
                if old.map_or(0, |old| old.revision) != replaces
                    || added > TABLE_BYTES_MAX.saturating_sub(self.bytes.values().sum())
                    || !states.apply_all(&offsets)
                {
                    return;
                }

                let transaction = &mut producer.transaction;
                if transaction.number == UNASSIGNED {
                    transaction.number = self.version;
                }
                for branch in transaction.branches.values_mut() {
                    if *branch == UNASSIGNED {
                        *branch = self.version;
                    }
                }
                self.set(key, Some(*producer));
            }
            TransactionChange::Complete(numbers) => self.update_unfinished(|producer| {
                let TransactionMetadata { state, number, .. } = producer.transaction;
                let state = match state {
                    TransactionState::PrepareCommit => TransactionState::CompleteCommit,
                    TransactionState::PrepareAbort => TransactionState::CompleteAbort,
                    _ => return None,
                };
                let transaction = TransactionMetadata {
                    state,
                    number,
                    ..TransactionMetadata::default()
                };
                numbers.contains(&number).then(|| TransactionalProducer {
                    transaction,
                    ..producer.clone()
                })
            }),
            TransactionChange::Evict(revisions) => {
                for (key, revision) in revisions {
                    if self
                        .get(&key)
                        .is_some_and(|producer| producer.revision == revision)
                        && !self.unfinished.contains(&key)
                    {
                        self.evicted_accounts.insert(split_key(&key).0.to_owned());
                        self.set(key, None);
                    }
                }
            }
            TransactionChange::Expire { before_ms } => {
                let expired: Vec<_> = self.expired(before_ms).cloned().collect();
                for key in expired {
                    self.set(key, None);
                }
                self.evicted_accounts
                    .retain(|account| self.bytes.contains_key(account));
            }
            TransactionChange::RaiseVersion(branch) => self.version = self.version.max(branch),
        }
    }

    /// Aborts all ongoing transactions and fences all producers, because the partitions of a backup lack some of their
    /// records. No branch in these partitions is above `version`.
    pub(super) fn fence_all(&mut self, version: u64) {
        // The first transaction may have begun during the backup.
        if !self.is_unused() || version > 0 {
            self.version = self.version.max(version) + 1;
        }
        self.update_unfinished(|producer| {
            (producer.transaction.state == TransactionState::Ongoing).then(|| producer.fenced(None))
        });
        for producer in self.producers.values_mut().map(Arc::make_mut) {
            producer.current.epoch = i16::MAX;
            producer.previous = None;
        }
    }

    fn update_unfinished(
        &mut self,
        update: impl Fn(&TransactionalProducer) -> Option<TransactionalProducer>,
    ) {
        let updated: Vec<_> = self
            .unfinished()
            .filter_map(|(key, old)| Some((key.clone(), update(old)?)))
            .collect();
        for (key, new) in updated {
            self.set(key, Some(new));
        }
    }

    fn set(&mut self, key: String, new: Option<TransactionalProducer>) {
        let old = self.producers.remove(&key);
        let (account, _) = split_key(&key);
        let old_bytes = old.map_or(0, |old| old.bytes(&key));
        let new_bytes = new.as_ref().map_or(0, |new| new.bytes(&key));
        let account_bytes = self.bytes.remove(account).unwrap_or(0);
        let bytes = (account_bytes + new_bytes).saturating_sub(old_bytes);
        if bytes > 0 {
            self.bytes.insert(account.to_owned(), bytes);
        }

        self.unfinished.remove(&key);
        let Some(new) = new else { return };
        if new.transaction.state == TransactionState::Ongoing || new.transaction.state.is_prepared()
        {
            self.unfinished.insert(key.clone());
        }
        self.producers.insert(key, Arc::new(new));
    }
}

/// Returns what the keys of one application have in common. Flink appends two numbers to a job's prefix, as in
/// `job1-0-17`.
fn application_of(key: &str) -> &str {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let mut application = key;
    for _ in 0..2 {
        match application.rsplit_once('-') {
            Some((rest, last)) if is_number(last) => application = rest,
            _ => break,
        }
    }

    if application == key {
        key.trim_end_matches(|last: char| last.is_ascii_digit())
    } else {
        application
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClientState;
    use super::*;

    #[derive(Default)]
    struct Tables(TransactionTable, ClientStateTable);

    impl Tables {
        fn apply(&mut self, change: TransactionChange) {
            self.0.apply(change, 100, &mut self.1);
        }

        /// Moves the transaction of `key` in partition 4 to a state.
        fn change(
            &self,
            key: &str,
            state: TransactionState,
            offsets: Vec<ClientStateChange>,
        ) -> TransactionChange {
            let old = self
                .0
                .get(key)
                .map(|producer| (**producer).clone())
                .unwrap_or_default();
            let mut producer = Box::new(TransactionalProducer {
                revision: old.revision + 1,
                ..old
            });
            producer.transaction.state = state;
            producer.transaction.branches.entry(4).or_insert(UNASSIGNED);
            TransactionChange::Replace {
                key: key.to_owned(),
                replaces: producer.revision - 1,
                producer,
                offsets,
            }
        }

        fn set_state(&mut self, key: &str, state: TransactionState) {
            self.apply(self.change(key, state, Vec::new()));
        }

        fn branches(&self) -> (Vec<u64>, Vec<u64>) {
            let marker = self
                .0
                .markers([PartitionId(4)])
                .into_values()
                .next()
                .expect("a marker");
            (marker.ongoing, marker.committed)
        }
    }

    fn offsets(group: &str, replaces: u64) -> ClientStateChange {
        let state = Some(Arc::new(ClientState {
            version: 1,
            bytes: 1,
            ..ClientState::default()
        }));
        ClientStateChange {
            key: group.to_owned(),
            replaces,
            state,
        }
    }

    #[test]
    fn a_commit_and_its_offsets_take_effect_together_and_once() {
        let mut tables = Tables::default();
        tables.set_state("a/b", TransactionState::Ongoing);
        tables.apply(tables.change(
            "a/b",
            TransactionState::PrepareCommit,
            vec![offsets("g", 0), offsets("h", 7)],
        ));
        assert_eq!(
            (tables.branches(), tables.1.len()),
            ((vec![100], vec![]), 0)
        );

        let commit = tables.change(
            "a/b",
            TransactionState::PrepareCommit,
            vec![offsets("g", 0), offsets("h", 0)],
        );
        tables.apply(commit.clone());
        assert_eq!(
            (tables.branches(), tables.1.len()),
            ((vec![], vec![100]), 2)
        );

        tables.apply(TransactionChange::Complete([100].into()));
        tables.apply(commit);
        assert_eq!(tables.0.unfinished().count(), 0);
    }

    #[test]
    fn only_idle_producers_expire_and_free_their_bytes() {
        let mut tables = Tables::default();
        tables.set_state("a/open", TransactionState::Ongoing);
        tables.set_state("a/idle", TransactionState::CompleteAbort);
        tables.set_state("b/idle", TransactionState::CompleteAbort);
        tables.apply(TransactionChange::Expire { before_ms: 1 });
        assert_eq!(tables.0.producers.keys().collect::<Vec<_>>(), ["a/open"]);
        let QuotaUsage { own, used, .. } = tables.0.usage("a");
        assert_eq!((own, used), (PRODUCER_BYTES_MIN, PRODUCER_BYTES_MIN));
    }

    #[test]
    fn a_restore_aborts_ongoing_transactions_and_keeps_decided_ones() {
        let mut tables = Tables::default();
        tables.set_state("/ongoing", TransactionState::Ongoing);
        tables.set_state("/decided", TransactionState::PrepareCommit);
        tables.0.fence_all(500);
        assert_eq!(
            (tables.branches(), tables.0.version()),
            ((vec![], vec![101]), 501)
        );
        assert!(
            tables
                .0
                .producers
                .values()
                .all(|producer| producer.current.epoch == i16::MAX)
        );
    }

    #[test]
    fn a_restore_ends_the_branches_of_a_first_transaction_that_began_during_the_backup() {
        let mut table = TransactionTable::default();
        table.fence_all(500);
        assert_eq!(table.version(), 501);
    }

    #[test]
    fn the_version_reaches_a_lost_branch_although_the_clock_is_behind_it() {
        let mut tables = Tables::default();
        tables.apply(TransactionChange::RaiseVersion(500));
        assert_eq!(tables.0.version(), 500);
        tables.apply(TransactionChange::RaiseVersion(200));
        assert_eq!(tables.0.version(), 501);
    }

    #[test]
    fn eviction_takes_the_oldest_complete_ids_of_the_largest_application() {
        let mut tables = Tables::default();
        tables.set_state("a/job2-0-1", TransactionState::CompleteCommit);
        tables.set_state("b/job-0-0", TransactionState::CompleteCommit);
        tables.set_state("a/job-0-0", TransactionState::Ongoing);
        for checkpoint in 1..=PROTECTED_IDS + 2 {
            tables.set_state(
                &format!("a/job-0-{checkpoint}"),
                TransactionState::CompleteCommit,
            );
        }

        let candidates = tables.0.eviction_candidates("a/job-0-9999");
        assert_eq!(
            Vec::from_iter(candidates.keys()),
            ["a/job-0-1", "a/job-0-2"]
        );

        // An id that has been used meanwhile is kept.
        tables.set_state("a/job-0-2", TransactionState::Ongoing);
        tables.apply(TransactionChange::Evict(candidates));
        assert!(tables.0.get("a/job-0-1").is_none() && tables.0.get("a/job-0-2").is_some());
        assert!(tables.0.has_evicted("a") && !tables.0.has_evicted("b"));
    }
}
