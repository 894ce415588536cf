//! The requests of Kafka's transactional producers, and of administrators who list and abort transactions.
//!
//! A transactional id belongs to the account that uses it, so two accounts can neither fence nor see each other. Each
//! request computes the producer's next state from this broker's metadata, and proposes it as a compare-and-swap
//! (`metadata/transactions.rs`). A request that changes nothing is confirmed by a read barrier instead.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use aklight_auth::{Acl, Permission, SharedResource};
use aklight_cluster::metadata::transactions::{
    GroupOffsets, ProducerEpoch, TransactionChange, TransactionMetadata, TransactionState,
    TransactionTable, TransactionalProducer, UNASSIGNED, producer_key, split_key,
};
use aklight_cluster::metadata::{ClientState, ClientStateChange};
use aklight_common::{PartitionId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::series::is_sample_topic;
use aklight_partition::streams::StreamTable;
use aklight_protocol::api::{TransactionStatus, TransactionView};

use super::StoreHandle;
use crate::client_formats::{KAFKA_OFFSETS, parse, with_value};
use crate::control;

/// The longest timeout of a transaction, in milliseconds. Kafka's `transaction.max.timeout.ms` has the same default.
pub const TRANSACTION_TIMEOUT_MS_MAX: u32 = 15 * 60 * 1000;

/// The maximum length of a transactional id, in bytes.
const ID_BYTES_MAX: usize = 512;

/// The maximum size of one producer with its transaction, in bytes. Each change writes all of it.
const PRODUCER_BYTES_MAX: u64 = 1 << 20;

/// How often a request is computed again because another one has changed the producer or the offsets of a group.
const ATTEMPTS_MAX: usize = 8;

/// Why a request about a transaction did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The transactional id has expired, or has another producer id.
    #[error("the transactional id does not have this producer id: initialize the producer again")]
    UnknownProducer,
    /// The producer has a newer epoch.
    #[error(
        "a newer producer has this transactional id, or the transaction has timed out or was aborted by an administrator"
    )]
    Fenced,
    /// The request does not fit the state of the transaction.
    #[error("{0}")]
    InvalidState(&'static str),
    /// The same request may succeed later.
    #[error("the previous transaction of this id is not complete yet: try again")]
    Concurrent,
    /// The guard of the [`TransactionHandle`] has refused the request.
    #[error("this broker no longer coordinates the transaction")]
    NotCoordinator,
    /// A permission is missing, a limit is reached, or the metadata is not available.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A transactional id and its last transaction, as Kafka's admin tools show them.
#[derive(Debug, Clone)]
pub struct TransactionDescription {
    /// The transactional id.
    pub id: String,
    /// The instance that may write.
    pub producer: ProducerEpoch,
    /// Kafka's name for the state, such as `Ongoing`.
    pub state: &'static str,
    /// How long a transaction may stay open.
    pub timeout_ms: u32,
    /// When the transaction began, in Unix milliseconds, unless it is complete.
    pub started_ms: Option<u64>,
    /// The time of the last change, in Unix milliseconds.
    pub updated_ms: u64,
    /// The topics of a transaction that is not complete.
    pub topics: Vec<String>,
    /// Its branch in each of their partitions, by the partition's id.
    pub branches: BTreeMap<u32, u64>,
}

/// The handle of one transactional id, which need not exist.
pub struct TransactionHandle<'a> {
    handle: &'a StoreHandle,
    key: String,
    guard: &'a (dyn Fn() -> bool + Sync),
}

/// The next state of a producer, with the offsets that it commits.
struct ProducerUpdate {
    new: TransactionalProducer,
    offsets: Vec<ClientStateChange>,
}

impl ProducerUpdate {
    fn without_offsets(new: TransactionalProducer) -> Self {
        Self {
            new,
            offsets: Vec::new(),
        }
    }
}

/// Returns the update that gives a producer its next epoch, or that first aborts its open transaction.
fn next_instance(
    stored: Option<&TransactionalProducer>,
    current: Option<ProducerEpoch>,
    timeout_ms: u32,
) -> Result<Option<ProducerUpdate>, TransactionError> {
    let epoch = match stored {
        None => i16::MAX,
        Some(old) if current.is_none_or(|current| current == old.current) => {
            old.current.epoch.saturating_add(1)
        }
        Some(old) if current == old.previous => old.current.epoch,
        Some(_) => return Err(TransactionError::Fenced),
    };
    let instance = match stored {
        Some(old) if old.transaction.state == TransactionState::Ongoing => {
            return Ok(Some(ProducerUpdate::without_offsets(old.fenced(current))));
        }
        Some(old) if epoch < i16::MAX => ProducerEpoch {
            epoch,
            ..old.current
        },
        _ => ProducerEpoch {
            id: rand::random::<i64>() & i64::MAX,
            epoch: 0,
        },
    };

    let new = TransactionalProducer {
        current: instance,
        previous: current,
        timeout_ms,
        ..Default::default()
    };
    Ok(Some(ProducerUpdate::without_offsets(new)))
}

/// Returns the producer without the group's pending offsets in the partitions of `offsets`, or `None` if it has none.
fn without_pending_offsets(
    stored: &TransactionalProducer,
    group: &str,
    offsets: &GroupOffsets,
) -> Option<TransactionalProducer> {
    if stored.transaction.state != TransactionState::Ongoing
        || !stored.transaction.offsets.contains_key(group)
    {
        return None;
    }

    let mut new = stored.clone();
    for (topic, pending) in new.transaction.offsets.get_mut(group)? {
        pending.retain(|id, _| {
            offsets
                .get(topic)
                .is_none_or(|committed| !committed.contains_key(id))
        });
    }
    (new != *stored).then_some(new)
}

const NOT_OPEN: TransactionError =
    TransactionError::InvalidState("the producer has no open transaction");

/// Returns the state of a transactional id, if `producer` is its current instance.
fn check_epoch(
    stored: Option<&TransactionalProducer>,
    producer: ProducerEpoch,
) -> Result<&TransactionalProducer, TransactionError> {
    match stored.filter(|stored| stored.current.id == producer.id) {
        None => Err(TransactionError::UnknownProducer),
        Some(stored) if stored.current.epoch != producer.epoch || producer.epoch == i16::MAX => {
            Err(TransactionError::Fenced)
        }
        Some(stored) => Ok(stored),
    }
}

/// The operations of a [`StoreHandle`] on the transactions of Kafka producers.
#[derive(Clone, Copy)]
pub struct TransactionsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on the transactions of Kafka producers.
    #[must_use]
    pub const fn transactions(&self) -> TransactionsHandle<'_> {
        TransactionsHandle { handle: self }
    }

    /// Returns the handle of one of the principal's transactional ids. `guard` is called after each read of the id's
    /// state. If it returns false, the request ends without a further change.
    ///
    /// # Errors
    /// When the principal may write no topic, or the id is not valid.
    pub fn transaction<'a>(
        &'a self,
        id: &str,
        guard: &'a (dyn Fn() -> bool + Sync),
    ) -> Result<TransactionHandle<'a>, StoreError> {
        self.principal
            .authorize("use transactions", "write TOPIC", |acl| {
                acl.has_any(Permission::Write)
            })?;
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(StoreError::Invalid(format!(
                "a transactional id must have 1 to {ID_BYTES_MAX} bytes"
            )));
        }

        Ok(TransactionHandle {
            handle: self,
            key: self.transactions().own_producer_key(id),
            guard,
        })
    }
}

impl TransactionsHandle<'_> {
    /// Returns the account of each transactional producer that is not fenced. It must not be shown to a client.
    #[must_use]
    pub fn transactional_accounts(&self) -> HashMap<ProducerEpoch, String> {
        let entry = |(key, stored): (&String, &Arc<TransactionalProducer>)| {
            (stored.current, split_key(key).0.to_owned())
        };
        self.with_table(|table| table.iter().map(entry).collect())
    }

    /// Commits offsets of a group in place of those that open transactions have for the same partitions. Otherwise
    /// their commits would set the group back. Does nothing if there are none.
    ///
    /// # Errors
    /// When the principal may not use the group, or it is not certain that the offsets are replaced.
    #[boxed]
    pub async fn supersede_pending_offsets(
        &self,
        group: &str,
        offsets: &GroupOffsets,
    ) -> Result<(), StoreError> {
        let supersede = |(key, stored): (&String, &Arc<TransactionalProducer>)| {
            without_pending_offsets(stored, group, offsets).map(|new| (key.clone(), new))
        };

        for _ in 0..ATTEMPTS_MAX {
            let changed: Vec<_> =
                self.with_table(|table| table.unfinished().filter_map(supersede).collect());
            if changed.is_empty() {
                return Ok(());
            }

            for (key, new) in changed {
                let change = self.offset_change(group, offsets)?;
                control::replace_producer(
                    &self.handle.store,
                    &key,
                    new.revision,
                    new,
                    vec![change],
                )
                .await?;
            }
        }

        Err(StoreError::Unavailable(
            "a transaction keeps changing the offsets of the group: try again".to_owned(),
        ))
    }

    /// Returns the change that stores offsets in a group.
    fn offset_change(
        &self,
        group: &str,
        offsets: &GroupOffsets,
    ) -> Result<ClientStateChange, StoreError> {
        let saved = self
            .handle
            .client_states()
            .consumer_state(KAFKA_OFFSETS, group)?;
        let old = saved.get();
        let mut merged: GroupOffsets = match old.as_deref() {
            Some(old) => parse(old)?,
            None => GroupOffsets::default(),
        };
        merge(&mut merged, offsets);

        // The offsets in deleted topics would otherwise stay for as long as the group commits.
        let streams = self.handle.store.partitions.streams();
        merged.retain(|topic, offsets| {
            Pattern::new(topic).is_ok_and(|pattern| pattern.as_literal().is_none())
                || offsets
                    .keys()
                    .any(|id| !streams.is_deleted(PartitionId(*id)))
        });

        let new = ClientState {
            keep_ms: self.handle.client_states().offsets_ttl_ms(),
            ..ClientState::default()
        };
        let new = saved.changed_by_principal(with_value(&new, &merged)?);
        saved.change(old.as_deref(), Some(new))
    }

    /// Whether the principal's account has a transactional id.
    #[must_use]
    pub fn has_transactional_ids(&self) -> bool {
        let account = self.handle.principal.account_name().unwrap_or_default();
        self.with_table(|table| table.usage(account).own > 0)
    }

    /// Calls `read` with this broker's table of transactions. `read` must be quick, because it blocks metadata changes.
    fn with_table<T>(&self, read: impl FnOnce(&TransactionTable) -> T) -> T {
        self.handle.store.metadata.state().transactions(read)
    }

    fn own_producer_key(&self, id: &str) -> String {
        producer_key(self.handle.principal.account_name().unwrap_or_default(), id)
    }

    fn transactional_producer(&self, key: &str) -> Option<Arc<TransactionalProducer>> {
        self.with_table(|table| table.get(key).cloned())
    }

    /// Checks that the principal may write a partition in a transaction. Its readers wait for every open transaction,
    /// so it must have no other topic, and nothing that metrics or alerts depend on.
    ///
    /// # Errors
    /// `Refused` if the partition allows no transactions, `NoPartition`, or `Denied`.
    pub fn authorize_write(&self, partition: PartitionId) -> Result<(), StoreError> {
        let streams = self.handle.store.partitions.streams();
        let stream = streams
            .for_partition(partition)
            .ok_or_else(|| StoreError::NoPartition(format!("there is no partition {partition}")))?;
        let Some(topic) = stream.single_topic() else {
            return Err(StoreError::Refused(format!(
                "a transaction cannot write to the stream {}, which several topics share: create a topic of its own",
                stream.name
            )));
        };

        self.handle.authorize_write(topic)?;
        if is_sample_topic(topic.as_bytes()) {
            let text = format!(
                "a transaction cannot write to {topic}, because it would delay metrics or alerts"
            );
            return Err(StoreError::Refused(text));
        }
        Ok(())
    }

    /// Returns the branch that the records of a producer's open transaction get in a partition, by this broker's
    /// metadata. If that lags, the result is an error or a branch that the partition refuses.
    ///
    /// # Errors
    /// When the producer is not the current one of the id, or its open transaction does not have the partition.
    pub fn branch(
        &self,
        id: &str,
        producer: ProducerEpoch,
        partition: PartitionId,
    ) -> Result<u64, TransactionError> {
        let stored = self.transactional_producer(&self.own_producer_key(id));
        let TransactionMetadata {
            state, branches, ..
        } = &check_epoch(stored.as_deref(), producer)?.transaction;
        let missing =
            TransactionError::InvalidState("the partition was not added to the transaction");
        match state {
            TransactionState::Ongoing => branches.get(&partition.0).copied().ok_or(missing),
            _ => Err(NOT_OPEN),
        }
    }

    /// Whether a transaction that is not complete has the partition.
    pub(super) fn has_open_transaction(&self, partition: PartitionId) -> bool {
        self.with_table(|table| {
            table.unfinished().any(|(_, producer)| {
                producer.transaction.branches.contains_key(&partition.0)
                    && !control::is_marked(&self.handle.store, &producer.transaction)
            })
        })
    }

    /// Whether an open transaction has offsets of a group. Its commit would undo a reset or a deletion of the group.
    #[must_use]
    pub fn has_pending_offsets(&self, group: &str) -> bool {
        self.with_table(|table| {
            table.unfinished().any(|(_, producer)| {
                producer.transaction.state == TransactionState::Ongoing
                    && producer.transaction.offsets.contains_key(group)
            })
        })
    }

    /// Returns the topics and partitions in which a transaction may still change the offset of a group, or has changed
    /// it while its own records are not readable yet.
    #[must_use]
    pub fn unstable_offsets(&self, group: &str) -> BTreeSet<(String, PartitionId)> {
        self.with_table(|table| {
            table
                .unfinished()
                .map(|(_, producer)| &producer.transaction)
                .filter(|transaction| !control::is_marked(&self.handle.store, transaction))
                .filter_map(|transaction| transaction.offsets.get(group))
                .flatten()
                .flat_map(|(topic, offsets)| {
                    offsets.keys().map(|id| (topic.clone(), PartitionId(*id)))
                })
                .collect()
        })
    }

    /// Returns the transactions that are not complete, ordered by account and id. The principal sees those of its
    /// account, or all if it may read all topics.
    ///
    /// # Errors
    /// When the principal's credential was revoked.
    pub fn list(&self) -> Result<Vec<TransactionView>, StoreError> {
        let acl = self.handle.principal.acl()?;
        let streams = self.handle.store.partitions.streams();
        let sees_all = acl.has(Permission::Read, &Pattern::all())
            || acl.has(Permission::Admin, &Pattern::all());

        Ok(self.handle.store.metadata.state().transactions(|table| {
            let mut views = Vec::new();
            for (key, producer) in table.unfinished() {
                let (account, id) = split_key(key);
                let is_visible = sees_all || self.handle.principal.account_name() == Some(account);
                if is_visible && !control::is_marked(&self.handle.store, &producer.transaction) {
                    views.push(self.view(account, id, producer, &streams));
                }
            }
            views
        }))
    }

    /// Returns the transactional ids of the principal's account, in order.
    ///
    /// # Errors
    /// When this broker cannot confirm that its metadata is up to date.
    #[boxed]
    pub async fn describe_own(&self) -> Result<Vec<TransactionDescription>, StoreError> {
        use TransactionState::{
            CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
        };

        self.handle.client_states().refresh().await?;
        let prefix = self.own_producer_key("");
        let own: Vec<_> = self.with_table(|table| {
            table
                .with_prefix(&prefix)
                .map(|(key, producer)| (key.clone(), producer.clone()))
                .collect()
        });

        let streams = self.handle.store.partitions.streams();
        let describe = |(key, producer): (String, Arc<TransactionalProducer>)| {
            // The table learns only later that all markers are written.
            let transaction = &producer.transaction;
            let is_marked = transaction.state.is_prepared()
                && control::is_marked(&self.handle.store, transaction);
            let (state, is_open) = match transaction.state {
                Empty => ("Empty", false),
                Ongoing => ("Ongoing", true),
                PrepareCommit if !is_marked => ("PrepareCommit", true),
                PrepareAbort if !is_marked => ("PrepareAbort", true),
                PrepareCommit | CompleteCommit => ("CompleteCommit", false),
                PrepareAbort | CompleteAbort => ("CompleteAbort", false),
            };
            let (account, id) = split_key(&key);
            let mut description = TransactionDescription {
                id: id.to_owned(),
                producer: producer.current,
                state,
                timeout_ms: producer.timeout_ms,
                started_ms: None,
                updated_ms: producer.updated_ms,
                topics: Vec::new(),
                branches: BTreeMap::new(),
            };
            if is_open {
                description.started_ms = Some(transaction.started_ms);
                description.topics = self.view(account, id, &producer, &streams).topics;
                description.branches = transaction.branches.clone();
            }
            description
        };
        Ok(own.into_iter().map(describe).collect())
    }

    /// Describes the current transaction of a producer.
    fn view(
        &self,
        account: &str,
        id: &str,
        producer: &TransactionalProducer,
        streams: &StreamTable,
    ) -> TransactionView {
        let transaction = &producer.transaction;
        let topics: BTreeSet<_> = transaction
            .branches
            .keys()
            .filter_map(|id| streams.for_partition(PartitionId(*id))?.single_topic())
            .collect();
        TransactionView {
            id: id.to_owned(),
            account: account.to_owned(),
            status: match transaction.state {
                TransactionState::PrepareCommit => TransactionStatus::Committing,
                TransactionState::PrepareAbort => TransactionStatus::Aborting,
                _ => TransactionStatus::Open,
            },
            age_ms: self.handle.now_ms().saturating_sub(transaction.started_ms),
            timeout_ms: producer.timeout_ms.into(),
            topics: topics.into_iter().map(str::to_owned).collect(),
            partitions: transaction.branches.keys().copied().collect(),
            groups: transaction.offsets.keys().cloned().collect(),
        }
    }

    /// Aborts the open transaction of a transactional id, and fences its producer. `account` is needed only if several
    /// accounts have an open transaction with the id. Returns false if there is no such transaction.
    ///
    /// # Errors
    /// When the principal is not an administrator, several transactions match, or the transaction has been committed.
    #[boxed]
    pub async fn abort(&self, id: &str, account: Option<&str>) -> Result<bool, StoreError> {
        let is_admin = |acl: &Acl| acl.has(Permission::Admin, &Pattern::all());
        self.handle
            .principal
            .authorize("abort a transaction", "admin #", is_admin)?;

        self.handle.client_states().refresh().await?;
        let mut candidates = self.list()?;
        candidates
            .retain(|view| view.id == id && account.is_none_or(|account| view.account == account));
        let key = match &candidates[..] {
            [] => return Ok(false),
            [view] => producer_key(&view.account, id),
            _ => {
                return Err(StoreError::Invalid(format!(
                    "{} accounts have a transaction with this id: give the account",
                    candidates.len()
                )));
            }
        };

        let transaction = TransactionHandle {
            handle: self.handle,
            key,
            guard: &|| true,
        };
        let aborting = transaction.update(|stored| {
            match stored.map(|stored| (stored, stored.transaction.state)) {
                Some((stored, TransactionState::Ongoing)) => Ok(Some(
                    ProducerUpdate::without_offsets(stored.fenced(Some(stored.current))),
                )),
                Some((_, TransactionState::PrepareAbort | TransactionState::CompleteAbort)) => {
                    Ok(None)
                }
                _ => {
                    let text = "the transaction has been committed, and cannot be aborted";
                    Err(StoreError::Refused(text.to_owned()).into())
                }
            }
        });
        let aborted = aborting.await.map_err(|error| match error {
            TransactionError::Store(error) => error,
            error => StoreError::Unavailable(error.to_string()),
        })?;

        self.handle.audit(&format!(
            "abort the transaction {}",
            transaction.key.escape_debug()
        ));
        transaction.publish(&aborted).await;
        Ok(true)
    }
}

impl TransactionHandle<'_> {
    /// Checks that the transactional id exists, or that there is space for it.
    ///
    /// # Errors
    /// `Refused` if the table or the account's quota is full.
    #[boxed]
    pub async fn check_space(&self) -> Result<(), StoreError> {
        let exists = || {
            self.handle
                .transactions()
                .transactional_producer(&self.key)
                .is_some()
        };
        if !exists() {
            // Another broker may have just stored the id.
            self.handle.client_states().refresh().await?;
        }
        if exists() {
            Ok(())
        } else {
            self.reserve(None, &TransactionalProducer::default()).await
        }
    }

    /// Fences the earlier instances of the producer, finishes their transaction, and returns the new instance. A
    /// producer that has been running passes its `current` instance, and is refused if another one has replaced it.
    ///
    /// # Errors
    /// `Fenced` in that case, and `Concurrent` if the partitions of the last transaction cannot be reached.
    #[boxed]
    pub async fn init_producer(
        &self,
        current: Option<ProducerEpoch>,
        timeout_ms: u32,
    ) -> Result<ProducerEpoch, TransactionError> {
        let next = |stored: Option<&TransactionalProducer>| {
            // Nothing says whether the instance of an evicted id had been fenced, so it must not continue.
            let may_be_evicted = || {
                self.handle
                    .transactions()
                    .with_table(|table| table.has_evicted(split_key(&self.key).0))
            };
            if stored.is_none() && current.is_some() && may_be_evicted() {
                return Err(TransactionError::Fenced);
            }
            next_instance(stored, current, timeout_ms)
        };

        // The first step may have to abort a transaction.
        for _ in 0..2 {
            let stored = self.update(next).await?;
            if stored.transaction.state == TransactionState::Empty {
                return Ok(stored.current);
            }
        }
        Err(TransactionError::Concurrent)
    }

    /// Adds partitions to the open transaction, or begins one with them.
    ///
    /// # Errors
    /// Those of [`TransactionsHandle::authorize_write`]. `Concurrent` while the last transaction is not complete.
    #[boxed]
    pub async fn add_partitions(
        &self,
        producer: ProducerEpoch,
        partitions: &[PartitionId],
    ) -> Result<(), TransactionError> {
        for id in partitions {
            self.handle.transactions().authorize_write(*id)?;
        }

        self.extend(producer, |transaction| {
            for id in partitions {
                transaction.branches.entry(id.0).or_insert(UNASSIGNED);
            }
        })
        .await
    }

    /// Adds a group to the open transaction, or begins one with it.
    ///
    /// # Errors
    /// When the principal may not use the group. `Concurrent` while the last transaction is not complete.
    #[boxed]
    pub async fn add_group(
        &self,
        producer: ProducerEpoch,
        group: &str,
    ) -> Result<(), TransactionError> {
        self.handle.authorize_consumer(group)?;
        self.extend(producer, |transaction| {
            transaction.offsets.entry(group.to_owned()).or_default();
        })
        .await
    }

    /// Adds offsets that the open transaction commits.
    ///
    /// # Errors
    /// `InvalidState` unless the group was added to the transaction.
    #[boxed]
    pub async fn add_offsets(
        &self,
        producer: ProducerEpoch,
        group: &str,
        offsets: &GroupOffsets,
    ) -> Result<(), TransactionError> {
        let adding = self.update(|stored| {
            let stored = check_epoch(stored, producer)?;
            let is_open = stored.transaction.state == TransactionState::Ongoing;
            let mut new = stored.clone();
            match new.transaction.offsets.get_mut(group) {
                Some(pending) if is_open => merge(pending, offsets),
                _ => {
                    return Err(TransactionError::InvalidState(
                        "the group was not added to an open transaction",
                    ));
                }
            }
            Ok((new != *stored).then_some(ProducerUpdate::without_offsets(new)))
        });
        adding.await?;
        Ok(())
    }

    /// Returns the key of the saved state with the offsets of the transaction's first group, if it has a group.
    #[must_use]
    pub fn offsets_key(&self) -> Option<Arc<str>> {
        let stored = self
            .handle
            .transactions()
            .transactional_producer(&self.key)?;
        let group = stored.transaction.offsets.keys().next()?;
        let saved = self
            .handle
            .client_states()
            .consumer_state(KAFKA_OFFSETS, group)
            .ok()?;
        Some(saved.key().clone())
    }

    /// Commits or aborts the open transaction. It may be repeated until the next one begins. `offsets_guard` is dropped
    /// as soon as the offsets are stored.
    ///
    /// # Errors
    /// `InvalidState` if the transaction has ended in the other way.
    pub async fn end(
        &self,
        producer: ProducerEpoch,
        commits: bool,
        offsets_guard: impl Send,
    ) -> Result<(), TransactionError> {
        use TransactionState::{
            CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
        };

        let deciding = self.update(|stored| {
            let mut new = check_epoch(stored, producer)?.clone();
            let offsets = match (new.transaction.state, commits) {
                (Ongoing, true) => self.offset_changes(&new.transaction)?,
                (Ongoing, false) => Vec::new(),
                (PrepareCommit | CompleteCommit, true)
                | (PrepareAbort | CompleteAbort | Empty, false) => return Ok(None),
                _ => return Err(NOT_OPEN),
            };
            new.transaction.state = if commits { PrepareCommit } else { PrepareAbort };
            Ok(Some(ProducerUpdate { new, offsets }))
        });
        let decided = deciding.await?;
        drop(offsets_guard);
        self.publish(&decided).await;
        Ok(())
    }

    /// Tries to write the markers of a decided transaction, so that its records can be read when the request has ended.
    async fn publish(&self, decided: &TransactionalProducer) {
        if let Err(error) = control::write_markers(&self.handle.store, &decided.transaction).await {
            tracing::debug!(%error, "the markers of a transaction are written later");
        }
    }

    /// Returns the changes that store the offsets of a transaction in their groups.
    fn offset_changes(
        &self,
        transaction: &TransactionMetadata,
    ) -> Result<Vec<ClientStateChange>, StoreError> {
        transaction
            .offsets
            .iter()
            .filter(|(_, offsets)| !offsets.is_empty())
            .map(|(group, offsets)| self.handle.transactions().offset_change(group, offsets))
            .collect()
    }

    /// Changes the open transaction. Begins one if there is none.
    async fn extend(
        &self,
        producer: ProducerEpoch,
        add: impl Fn(&mut TransactionMetadata),
    ) -> Result<(), TransactionError> {
        let extending = self.update(|stored| {
            let stored = check_epoch(stored, producer)?;
            // From here on, a repeat of the request for this epoch is too late.
            let mut new = TransactionalProducer {
                previous: None,
                ..stored.clone()
            };
            if new.transaction.state != TransactionState::Ongoing {
                new.transaction = TransactionMetadata {
                    state: TransactionState::Ongoing,
                    number: UNASSIGNED,
                    started_ms: self.handle.now_ms(),
                    ..TransactionMetadata::default()
                };
            }
            add(&mut new.transaction);
            Ok((new != *stored).then_some(ProducerUpdate::without_offsets(new)))
        });
        extending.await?;
        Ok(())
    }

    /// Replaces the producer by the result of `next`, and returns it. `next` returns `None` if it needs no change.
    async fn update(
        &self,
        next: impl Fn(
            Option<&TransactionalProducer>,
        ) -> Result<Option<ProducerUpdate>, TransactionError>,
    ) -> Result<Arc<TransactionalProducer>, TransactionError> {
        let store = &self.handle.store;
        let mut is_current = false;
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.handle.transactions().transactional_producer(&self.key);
            if !(self.guard)() {
                return Err(TransactionError::NotCoordinator);
            }

            match next(stored.as_deref()) {
                Ok(Some(ProducerUpdate { new, offsets })) => {
                    self.reserve(stored.as_deref(), &new).await?;
                    if let Some(stored) = &stored {
                        control::write_markers(store, &stored.transaction)
                            .await
                            .map_err(|_| TransactionError::Concurrent)?;
                    }

                    let old_revision = stored.map_or(0, |stored| stored.revision);
                    if let Some(new) = control::replace_producer(
                        store,
                        self.key.as_str(),
                        old_revision,
                        new,
                        offsets,
                    )
                    .await?
                    {
                        return Ok(new);
                    }
                }
                // The first result may come from outdated metadata.
                Ok(None) | Err(_) if !is_current => {
                    Box::pin(self.handle.client_states().refresh()).await?;
                }
                Ok(None) => return stored.ok_or(TransactionError::UnknownProducer),
                Err(error) => return Err(error),
            }
            is_current = true;
        }
        Err(TransactionError::Concurrent)
    }

    /// Checks that the table and the account's quota have space for the growth of a producer.
    async fn reserve(
        &self,
        old: Option<&TransactionalProducer>,
        new: &TransactionalProducer,
    ) -> Result<(), StoreError> {
        let StoreHandle { store, principal } = self.handle;
        let account = split_key(&self.key).0;
        let bytes = new.bytes(&self.key);
        if bytes > PRODUCER_BYTES_MAX {
            let mib = PRODUCER_BYTES_MAX >> 20;
            return Err(StoreError::Refused(format!(
                "the partitions and offsets of a transaction must take at most {mib} MiB"
            )));
        }

        let added = bytes.saturating_sub(old.map_or(0, |old| old.bytes(&self.key)));
        let transactions = self.handle.transactions();
        let usage = || transactions.with_table(|table| table.usage(account));
        let has_space = || match (usage(), principal.quota_account()) {
            (usage, Some(_)) => added <= usage.remaining(),
            (usage, None) => added <= usage.limit.saturating_sub(usage.used),
        };
        if has_space() {
            return Ok(());
        }

        // Flink takes a new id for each checkpoint, and other applications one at each start.
        let evicted = transactions.with_table(|table| table.eviction_candidates(&self.key));
        if !evicted.is_empty() {
            control::change_transactions(store, TransactionChange::Evict(evicted)).await?;
        }

        if has_space() {
            return Ok(());
        }
        Err(StoreError::Refused(principal.refuse_over_quota(
            SharedResource::Transactions,
            usage().limit,
        )))
    }
}

fn merge(offsets: &mut GroupOffsets, new: &GroupOffsets) {
    for (topic, partitions) in new {
        offsets
            .entry(topic.clone())
            .or_default()
            .extend(partitions.clone());
    }
}
