//! Admits samples before they are written, whichever protocol sends them. So their client gets an error, and the
//! replicas need not agree on what to drop.
//!
//! The memory of the active series, those that have had a sample within an hour, is limited in total, for each account
//! (`aklight_common::quota`), and by their number for each topic. A new series is *reserved* from its admission until a
//! series store has it. The last admitted sample of each series is remembered, because the stores lag behind the log.
//!
//! The log does not say which account wrote a record. So a broker counts the series of a topic for the account that
//! first wrote to that topic at this broker, except for those that another account has added. The brokers exchange
//! these counts with their heartbeats, so that an account does not get its share again at each of them.
//!
//! The series of alerts do not count. They are never refused, so a source with many alerts would lock out all others.
//!
//! Invariant: no series store is locked while the limiter is.

mod layouts;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use aklight_auth::{Principal, SharedResource};
use aklight_common::labels::{self, Labels, NAME};
use aklight_common::quota::QuotaUsage;
use aklight_common::record::Record;
use aklight_common::{BrokerId, PartitionId, series};
use aklight_partition::StoreError;
use aklight_partition::blocking::run_blocking;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::stats::Irregularity;
use aklight_protocol::monitoring::topics::{ALERTS_PREFIX, SAMPLES_PREFIX};
use aklight_tsdb::{SampleValue, SeriesSize, Tsdb};
use foldhash::HashMap;
use foldhash::quality::RandomState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::layouts::AdmittedLayouts;
use crate::decode::{FIELDS_MAX, SampleDecoder, SampleVisitor};
use crate::deletion::DeletionCheck;
use crate::{FIELD, FILESYSTEM_METRIC, METADATA_FIELD, SeriesConfig};

/// Records of the line protocol, Kafka and MQTT may exceed the limits by this part. They are refused as a whole, and
/// alerts depend on them. So a sender of OTLP or remote write that has reached a limit must not lock them out.
const RECORD_HEADROOM_DIVISOR: usize = 10;

/// Brokers that admit series at the same moment can together exceed the limit. So that this silences no host, the
/// records of an account may always have this part of the limit, or half of an equal share if that is less.
const GUARANTEED_DIVISOR: usize = 100;

/// A longer payload takes over a millisecond to decode, and must not block a thread of the runtime.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// How many such payloads are decoded at once.
const DECODERS_MAX: usize = 8;

/// After this many minutes, a write has reached the local series store or has failed.
const PENDING_MINUTES_MAX: u8 = 2;

/// After this many minutes without a sample, a series on another broker is no longer active.
const REMOTE_MINUTES_MAX: u8 = 60;

/// The hash of a series' encoded labels.
type SeriesHash = u64;

/// The last sample of a series that this broker has admitted.
#[derive(Clone, Copy)]
struct LastSample {
    ms: i64,
    value_hash: u64,
    /// The series has no sample after this time, as far as this broker knows.
    newest_ms: i64,
    idle_minutes: u8,
}

struct ReservedSeries {
    /// `None` if its partition is on other brokers. It then stays reserved while it gets samples.
    labels: Option<Labels>,
    topic: Arc<str>,
    /// The account that has added it, if the topic counts for another.
    other_account: Option<Arc<str>>,
    size: SeriesSize,
    idle_minutes: u8,
}

#[derive(Default)]
struct TopicUsage {
    account: Option<Arc<str>>,
    /// What the local stores had at the last refresh.
    active: SeriesSize,
    reserved: SeriesSize,
    /// How much of both other accounts have added, in bytes.
    other_accounts: BTreeMap<Arc<str>, usize>,
}

#[derive(Default)]
struct SeriesUsage {
    /// The memory of the series that the local stores had at the last refresh, and of those reserved for them, in
    /// bytes.
    active_bytes: usize,
    reserved_bytes: usize,
    /// The memory of the series of alerts at the last refresh, which is not a part of `active_bytes`.
    alert_bytes: usize,
    /// The memory of the active and the reserved series of each account's topics. Clients without a quota are `None`.
    account_bytes: HashMap<Option<Arc<str>>, usize>,
    topics: HashMap<Arc<str>, TopicUsage>,
    reserved: HashMap<SeriesHash, ReservedSeries>,
    last_samples: HashMap<SeriesHash, LastSample>,
    /// The last report of each other live broker.
    peers: BTreeMap<BrokerId, SeriesReport>,
}

/// What a broker tells the others about the memory of its active series, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesReport {
    bytes: usize,
    /// The accounts that have written more than their guaranteed part through this broker.
    account_bytes: BTreeMap<String, usize>,
}

/// The active series on the broker that has the replica of a source's partition.
#[derive(Debug, Clone, Copy, Default)]
pub struct RemoteUsage {
    /// The active series of the source.
    pub source_active: SeriesSize,
    /// The memory that all active series of that broker take, in bytes.
    pub broker_bytes: usize,
}

/// A sample that is about to be written.
pub struct NewSample<'a> {
    /// The encoded labels.
    pub series: &'a str,
    /// The time of the sample, in Unix milliseconds.
    pub ms: i64,
    /// The value of the sample.
    pub value: SampleValue<'a>,
}

/// The topic of a series, and where it is stored.
pub struct SeriesSource<'a> {
    /// The topic of the source's records.
    pub topic: &'a str,
    /// The local replicas that may have series of the topic.
    pub partitions: &'a [Arc<Partition>],
    /// Set if the samples go to other brokers.
    pub remote: Option<RemoteUsage>,
}

/// What the stores know about the series of a new sample.
pub struct StoredState {
    /// Whether the series already counts as active.
    pub is_active: bool,
    /// The series has no sample after this time.
    pub newest_ms: i64,
    /// Whether it has another value at the time of the sample.
    pub has_conflict: bool,
}

/// Whether a reservation fails if it exceeds a limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LimitCheck {
    Enforce,
    Skip,
}

/// Whether the history will have a sample whose series is within the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SampleOutcome {
    /// The sample will be stored.
    Admitted,
    /// The series has another value at that time.
    Conflict,
}

/// Why a series is refused.
#[derive(Debug, Clone, Copy)]
pub enum SeriesLimit {
    /// The broker has too many active series.
    Total,
    /// The account has too many active series.
    Account,
    /// The topic has too many active series.
    Source,
    /// The built-in rules read it.
    ReservedName,
}

impl SeriesLimit {
    /// Counts a refusal for a topic, so that the rule `series-limit` fires. The other limits fire `quota-exceeded`.
    pub fn count(self, partitions: &Partitions, topic: &str) {
        if matches!(self, Self::Source)
            && let Some(partition) = partitions.default.first()
        {
            partition
                .series()
                .shared
                .irregular_samples
                .add(topic, Irregularity::SourceLimit, 1);
        }
    }
}

/// Counts the active series of a broker, in total and for each account.
pub struct SeriesLimiter {
    /// The retention and the limits of the series stores.
    pub config: SeriesConfig,
    hasher: RandomState,
    usage: Mutex<SeriesUsage>,
    layouts: AdmittedLayouts,
    /// An account decodes one long payload at a time, because that takes many times its size.
    decoder_locks: [Mutex<()>; DECODERS_MAX],
}

/// The samples of one record or request. If it is dropped without [`Self::commit`], they no longer count.
pub struct SeriesReservation {
    limiter: Arc<SeriesLimiter>,
    principal: Principal,
    has_headroom: bool,
    /// The series that were reserved, and their size by topic.
    reserved: Vec<SeriesHash>,
    reserved_by_topic: HashMap<Arc<str>, SeriesSize>,
    reserved_bytes: usize,
    /// The entries of `last_samples` that were replaced.
    replaced: Vec<(SeriesHash, Option<LastSample>)>,
}

fn stores(partitions: &[Arc<Partition>]) -> impl Iterator<Item = &Tsdb> {
    partitions.iter().map(|partition| &partition.series().tsdb)
}

/// Returns the memory of all active series, in bytes.
fn all_bytes(partitions: &[Arc<Partition>]) -> usize {
    stores(partitions)
        .map(|tsdb| tsdb.stats().active_series.bytes)
        .sum()
}

fn is_active(partitions: &[Arc<Partition>], series: &str) -> bool {
    stores(partitions).any(|tsdb| tsdb.newest_ms(series).is_some())
}

fn active_series(partitions: &[Arc<Partition>], topic: &str) -> SeriesSize {
    stores(partitions)
        .map(|tsdb| tsdb.active_series(topic))
        .sum()
}

/// Whether only a broker may write or derive a series.
fn has_reserved_name(series: &str) -> bool {
    let name = labels::value(series, NAME);
    let is_broker = |instance: &str| {
        instance == "cluster"
            || !instance.is_empty() && instance.bytes().all(|byte| byte.is_ascii_digit())
    };
    name == FILESYSTEM_METRIC
        || name.starts_with("aklight_")
            && labels::value(series, "job") == series::OWN_JOB
            && is_broker(labels::value(series, "instance"))
}

const fn with_headroom(limit: usize) -> usize {
    limit.saturating_add(limit / RECORD_HEADROOM_DIVISOR)
}

impl StoredState {
    /// Each search for a conflict decodes chunks, and takes one of `searches_left`. The stores count those that it
    /// misses.
    fn read(
        partitions: &[Arc<Partition>],
        sample: &NewSample<'_>,
        searches_left: &mut usize,
    ) -> Self {
        let NewSample { series, ms, value } = *sample;
        let in_head = stores(partitions)
            .filter_map(|tsdb| tsdb.newest_ms(series))
            .max();
        let newest_ms = stores(partitions)
            .map(Tsdb::untracked_until_ms)
            .chain(in_head)
            .fold(0, i64::max);

        // A block that cannot be read here is compared when it is compacted.
        let has_conflict = |tsdb: &Tsdb| {
            let in_blocks = tsdb.local_blocks_at(ms).and_then(|read| read(series).ok());
            match in_blocks.as_ref().and_then(|samples| samples.value_at(ms)) {
                Some(stored) => stored != value,
                None => tsdb.head_has_conflict(series, ms, value),
            }
        };
        let mut state = Self {
            is_active: in_head.is_some(),
            newest_ms,
            has_conflict: false,
        };
        if ms <= newest_ms && *searches_left > 0 {
            state.has_conflict = run_blocking(|| stores(partitions).any(has_conflict));
            *searches_left = if state.has_conflict {
                0
            } else {
                *searches_left - 1
            };
        }
        state
    }
}

/// How the reservation of a series ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReservationOutcome {
    /// The series is active now.
    Stored,
    /// The series was not stored.
    Unused,
}

impl SeriesUsage {
    /// Ends a reservation.
    fn release(&mut self, series: SeriesHash, outcome: ReservationOutcome) {
        let Some(ReservedSeries {
            labels,
            topic,
            other_account,
            size,
            ..
        }) = self.reserved.remove(&series)
        else {
            return;
        };

        if labels.is_some() {
            self.reserved_bytes -= size.bytes;
        }
        let Some(usage) = self.topics.get_mut(&topic) else {
            return;
        };
        usage.reserved -= size;
        if outcome == ReservationOutcome::Unused
            && let Some(bytes) = other_account
                .as_ref()
                .and_then(|account| usage.other_accounts.get_mut(account))
        {
            *bytes = bytes.saturating_sub(size.bytes);
        }

        let owner = other_account.or_else(|| usage.account.clone());
        if let Some(bytes) = self.account_bytes.get_mut(&owner) {
            *bytes = bytes.saturating_sub(size.bytes);
        }

        if usage.active.count + usage.reserved.count == 0 {
            self.topics.remove(&topic);
        }
    }

    /// Counts the series of a topic for an account, unless they count for another.
    fn assign(
        &mut self,
        topic: &Arc<str>,
        account: Option<Arc<str>>,
        active: SeriesSize,
    ) -> &mut TopicUsage {
        let usage = self.topics.entry(topic.clone()).or_insert_with(|| {
            *self.account_bytes.entry(None).or_default() += active.bytes;
            TopicUsage {
                active,
                ..TopicUsage::default()
            }
        });
        if usage.account.is_none() {
            let bytes = usage.active.bytes + usage.reserved.bytes;
            *self.account_bytes.entry(None).or_default() -= bytes;
            *self.account_bytes.entry(account.clone()).or_default() += bytes;
            usage.account = account;
        }
        usage
    }
}

impl SeriesLimiter {
    /// Creates a limiter that knows no active series yet.
    pub fn new(config: SeriesConfig) -> Self {
        Self {
            config,
            hasher: RandomState::default(),
            usage: Mutex::default(),
            layouts: AdmittedLayouts::default(),
            decoder_locks: Default::default(),
        }
    }

    /// Returns what the other brokers need to admit series.
    pub fn report(&self) -> SeriesReport {
        let bytes_min = self.config.series_max / GUARANTEED_DIVISOR * SeriesSize::BYTES_MIN;
        let usage = self.usage.lock();
        let mut account_bytes = BTreeMap::new();
        for (account, bytes) in &usage.account_bytes {
            if let Some(account) = account
                && *bytes > bytes_min
            {
                account_bytes.insert(account.to_string(), *bytes);
            }
        }

        SeriesReport {
            bytes: usage.active_bytes + usage.reserved_bytes,
            account_bytes,
        }
    }

    /// Replaces the reports of the other brokers.
    pub fn set_peers(&self, reports: BTreeMap<BrokerId, SeriesReport>) {
        self.usage.lock().peers = reports;
    }

    /// Returns the memory of the active series on the fullest of some other brokers, in bytes.
    fn peer_bytes(&self, brokers: &[BrokerId]) -> usize {
        let usage = self.usage.lock();
        let reports = brokers.iter().filter_map(|broker| usage.peers.get(broker));
        reports.map(|report| report.bytes).max().unwrap_or_default()
    }

    /// Returns the retention of samples that is in force, in milliseconds.
    pub fn retention_ms(&self, partitions: &Partitions) -> i64 {
        let retention = self
            .config
            .with_retention(partitions.stored_retention())
            .retention;
        retention
            .and_then(|retention| retention.as_millis().try_into().ok())
            .unwrap_or(i64::MAX)
    }

    /// Records a refusal of the principal's series, and returns its reason.
    pub fn refuse(&self, principal: &Principal, limit: SeriesLimit) -> String {
        let SeriesConfig {
            series_max,
            source_series_max,
            ..
        } = self.config;
        match limit {
            SeriesLimit::Total => {
                // This fires the rule `quota-exceeded`. A host's new containers are not monitored meanwhile.
                if principal.quota_account().is_some() {
                    principal.refuse_over_quota(SharedResource::Series, series_max as u64);
                }
                format!(
                    "the broker has reached its limit of {series_max} active series (--max-series)"
                )
            }
            SeriesLimit::Account => {
                principal.refuse_over_quota(SharedResource::Series, series_max as u64)
            }
            SeriesLimit::Source => {
                format!("their source has {source_series_max} active series (--max-source-series)")
            }
            SeriesLimit::ReservedName => format!(
                "only brokers store {FILESYSTEM_METRIC}, and aklight_… with the job aklight and their own instances (use another name or job)"
            ),
        }
    }

    /// Ends the reservations that the stores have taken over, and counts the series again. Returns the memory of the
    /// active series in bytes. It must not be called twice at a time.
    pub(crate) fn refresh(&self, partitions: &[Arc<Partition>]) -> usize {
        let all_bytes = all_bytes(partitions);
        let usage = self.usage.lock();
        if usage.active_bytes + usage.alert_bytes == all_bytes && usage.reserved_bytes == 0 {
            return usage.active_bytes;
        }
        drop(usage);
        run_blocking(|| self.recount(partitions))
    }

    fn recount(&self, partitions: &[Arc<Partition>]) -> usize {
        let usage = self.usage.lock();
        let mut stored: Vec<_> = usage
            .reserved
            .iter()
            .filter_map(|(hash, series)| Some((*hash, series.labels.clone()?)))
            .collect();
        let topics: Vec<_> = usage.topics.keys().cloned().collect();
        drop(usage);

        // In this order, a series that arrives meanwhile counts twice until the next refresh, and never not at all.
        stored.retain(|(_, labels)| is_active(partitions, labels.encoded()));
        let sizes: Vec<_> = topics
            .iter()
            .map(|topic| active_series(partitions, topic))
            .collect();
        let alert_bytes = stores(partitions)
            .map(|tsdb| tsdb.active_series_with_prefix(ALERTS_PREFIX).bytes)
            .sum();
        let active_bytes = all_bytes(partitions).saturating_sub(alert_bytes);

        let usage = &mut *self.usage.lock();
        for (topic, active) in topics.iter().zip(sizes) {
            usage
                .topics
                .entry(topic.clone())
                .and_modify(|topic| topic.active = active);
        }
        for (hash, _) in stored {
            usage.release(hash, ReservationOutcome::Stored);
        }
        usage
            .topics
            .retain(|_, topic| topic.active.count + topic.reserved.count > 0);

        usage.account_bytes.clear();
        for topic in usage.topics.values_mut() {
            let mut left = topic.active.bytes + topic.reserved.bytes;
            for (account, bytes) in &mut topic.other_accounts {
                *bytes = left.min(*bytes);
                left -= *bytes;
                *usage
                    .account_bytes
                    .entry(Some(account.clone()))
                    .or_default() += *bytes;
            }

            *usage
                .account_bytes
                .entry(topic.account.clone())
                .or_default() += left;
        }

        usage.active_bytes = active_bytes;
        usage.alert_bytes = alert_bytes;
        active_bytes
    }

    /// Forgets the series that get no more samples. Call it once a minute, between refreshes.
    pub(crate) fn expire(&self, partitions: &[Arc<Partition>]) {
        self.layouts.clear();
        self.recount(partitions);
        let usage = &mut *self.usage.lock();
        usage.last_samples.retain(|_, sample| {
            sample.idle_minutes += 1;
            sample.idle_minutes <= PENDING_MINUTES_MAX
        });

        let mut expired = Vec::new();
        for (hash, series) in &mut usage.reserved {
            series.idle_minutes = usage
                .last_samples
                .get(hash)
                .map_or(series.idle_minutes + 1, |sample| sample.idle_minutes);
            let is_remote = series.labels.is_none();
            let has_moved_here = is_remote
                && usage
                    .topics
                    .get(&series.topic)
                    .is_some_and(|topic| topic.active.count > 0);
            let minutes_max = if is_remote {
                REMOTE_MINUTES_MAX
            } else {
                PENDING_MINUTES_MAX
            };
            if series.idle_minutes > minutes_max || has_moved_here {
                expired.push(*hash);
            }
        }

        for hash in expired {
            usage.release(hash, ReservationOutcome::Unused);
        }
        usage.reserved.shrink_to_fit();
    }

    /// Admits all samples of a record for the partition `target`, or none.
    ///
    /// # Errors
    /// `Refused` if its new series exceed a limit. `Invalid` if the history would not have one of its samples.
    pub fn admit_record(
        self: &Arc<Self>,
        principal: &Principal,
        record: &Record<'_>,
        partitions: &Partitions,
        target: PartitionId,
    ) -> Result<(), StoreError> {
        // Other topics are refused if they repeat a time with another value, so their digits matter.
        let layout = if record.topic.starts_with(SAMPLES_PREFIX) {
            self.layouts.layout(record.topic, record.payload)
        } else {
            None
        };
        if layout.is_some_and(|layout| self.layouts.contains(layout)) {
            return Ok(());
        }

        let mut reservation = SeriesReservation::new(self.clone(), principal.clone());
        reservation.has_headroom = true;
        let mut add = || reservation.add_record(record, partitions, target);
        let has_current_samples = if record.payload.len() > INLINE_BYTES_MAX {
            let index = self.hasher.hash_one(principal.name()) as usize % DECODERS_MAX;
            run_blocking(|| {
                let _guard = self.decoder_locks[index].lock();
                add()
            })?
        } else {
            add()?
        };
        reservation.commit();

        if has_current_samples && let Some(layout) = layout {
            self.layouts.insert(layout);
        }
        Ok(())
    }
}

impl SeriesReservation {
    /// Creates an empty reservation for the writes of `principal`.
    pub fn new(limiter: Arc<SeriesLimiter>, principal: Principal) -> Self {
        Self {
            limiter,
            principal,
            has_headroom: false,
            reserved: Vec::new(),
            reserved_by_topic: HashMap::default(),
            reserved_bytes: 0,
            replaced: Vec::new(),
        }
    }

    /// Keeps the samples counted, because they are going to be written.
    pub fn commit(mut self) {
        self.reserved.clear();
        self.replaced.clear();
    }

    /// Adds the samples of a record. Returns whether it has numbers that are within the retention.
    fn add_record(
        &mut self,
        record: &Record<'_>,
        partitions: &Partitions,
        target: PartitionId,
    ) -> Result<bool, StoreError> {
        let related =
            LazyCell::new(|| partitions.related(partitions.streams().for_topic(record.topic)));
        let limiter = self.limiter.clone();
        let source = || SeriesSource {
            topic: record.topic,
            partitions: &related,
            remote: partitions
                .get(target)
                .filter(|proxy| !proxy.is_local())
                .map(|proxy| RemoteUsage {
                    broker_bytes: limiter.peer_bytes(&proxy.replica_brokers()),
                    ..RemoteUsage::default()
                }),
        };

        let mut limit = None;
        let mut searches_left = FIELDS_MAX;
        let mut has_conflict = false;
        let mut newest_ms = None;
        let deletions = DeletionCheck::new(partitions);
        let mut is_deleted = false;
        let mut sink = SampleVisitor(|series: &str, ms, value: SampleValue<'_>| {
            if limit.is_some() {
                return;
            }
            newest_ms = newest_ms.max(Some(ms));
            is_deleted |= deletions.is_deleted(series, ms);
            let sample = NewSample { series, ms, value };
            let stored = || StoredState::read(&related, &sample, &mut searches_left);
            match self.add(&sample, source, stored) {
                // Metadata gets the next free millisecond.
                Ok(SampleOutcome::Conflict) if labels::value(series, FIELD) != METADATA_FIELD => {
                    has_conflict = true;
                }
                Ok(_) => {}
                Err(exceeded) => limit = Some(exceeded),
            }
        });
        let decoded = SampleDecoder::new(&mut sink).decode(record);

        if let Some(invalid) = decoded.invalid {
            return Err(StoreError::Invalid(invalid.to_string()));
        }
        if let Some(limit) = limit {
            let reason = self.limiter.refuse(&self.principal, limit);
            limit.count(partitions, record.topic);
            return Err(StoreError::Refused(format!(
                "the record has new series, and {reason}"
            )));
        }

        let now_ms = (record.time_us / 1000).cast_signed();
        let is_expired =
            newest_ms.is_some_and(|ms| now_ms - ms > self.limiter.retention_ms(partitions));
        if decoded.is_from_agent || decoded.has_only_text {
            // No alert may depend on the clock of a host.
            if is_expired && let Some(partition) = partitions.default.first() {
                let irregular_samples = &partition.series().shared.irregular_samples;
                irregular_samples.add(record.topic, Irregularity::Expired, 1);
            }
        } else if is_deleted {
            return Err(StoreError::Invalid(DeletionCheck::REASON.to_owned()));
        } else if is_expired {
            let text = "the sample is older than the history's retention (--series-retention, or `aklight retention`): check its ts";
            return Err(StoreError::Invalid(text.to_owned()));
        } else if has_conflict && decoded.has_exact_time {
            return Err(StoreError::Invalid(format!(
                "{} was already sent another value for this time, and the history cannot be changed: send another ts, or none",
                record.topic
            )));
        }
        Ok(newest_ms.is_some() && !is_expired && !decoded.has_only_text)
    }

    /// Adds a sample, and reserves its series if that is new. The functions are not called for the usual sample, which
    /// follows a recent one of its series.
    ///
    /// # Errors
    /// The limit that the series would exceed.
    pub fn add<'a>(
        &mut self,
        sample: &NewSample<'_>,
        source: impl FnOnce() -> SeriesSource<'a>,
        stored: impl FnOnce() -> StoredState,
    ) -> Result<SampleOutcome, SeriesLimit> {
        let hash = self.limiter.hasher.hash_one(sample.series);
        let value_hash = self.limiter.hasher.hash_one(sample.value);
        let mut new = LastSample {
            ms: sample.ms,
            value_hash,
            newest_ms: sample.ms,
            idle_minutes: 0,
        };

        let is_known = match self.limiter.usage.lock().last_samples.get_mut(&hash) {
            Some(last) if sample.ms > last.newest_ms => {
                self.replaced
                    .push((hash, Some(std::mem::replace(last, new))));
                return Ok(SampleOutcome::Admitted);
            }
            Some(last) if sample.ms == last.ms => return Ok(last.compare(&new)),
            last => last.is_some(),
        };

        let stored = stored();
        if !is_known {
            if has_reserved_name(sample.series) {
                return Err(SeriesLimit::ReservedName);
            }
            self.count(
                sample.series,
                &source(),
                stored.is_active,
                LimitCheck::Enforce,
            )?;
        }

        if stored.has_conflict {
            return Ok(SampleOutcome::Conflict);
        }

        let last_samples = &mut self.limiter.usage.lock().last_samples;
        if let Some(last) = last_samples.get(&hash) {
            // Another client may have been faster.
            if last.ms == sample.ms {
                return Ok(last.compare(&new));
            }
            new.newest_ms = new.newest_ms.max(last.newest_ms);
        }

        new.newest_ms = new.newest_ms.max(stored.newest_ms);
        self.replaced.push((hash, last_samples.insert(hash, new)));
        Ok(SampleOutcome::Admitted)
    }

    /// Reserves a series that the stores keep beside admitted ones, such as their metadata, even beyond the limits.
    #[inline]
    pub fn add_auxiliary(&mut self, series: &str, source: &SeriesSource<'_>) {
        // Only a check of the limits can fail.
        let _ = self.count(
            series,
            source,
            is_active(source.partitions, series),
            LimitCheck::Skip,
        );
    }

    /// Makes a series count for the account.
    fn count(
        &mut self,
        series: &str,
        source: &SeriesSource<'_>,
        is_active: bool,
        limit_check: LimitCheck,
    ) -> Result<(), SeriesLimit> {
        let hash = self.limiter.hasher.hash_one(series);
        let size = SeriesSize::of(series);
        let topic = Arc::from(source.topic);
        let account = self.principal.quota_account().map(Arc::from);
        let active = active_series(source.partitions, source.topic);

        let usage = &mut *self.limiter.usage.lock();
        if active.count > 0 {
            usage.assign(&topic, account.clone(), active);
        }
        if usage.reserved.contains_key(&hash) || is_active && source.remote.is_none() {
            return Ok(());
        }

        if !is_active {
            if limit_check == LimitCheck::Enforce {
                self.check_limits(usage, source, &account, size)?;
            }
            *self.reserved_by_topic.entry(topic.clone()).or_default() += size;
            self.reserved_bytes += size.bytes;
        }

        let topic_usage = usage.assign(&topic, account.clone(), active);
        topic_usage.reserved += size;
        let other_account = account.filter(|account| topic_usage.account.as_ref() != Some(account));
        if let Some(account) = &other_account {
            *topic_usage
                .other_accounts
                .entry(account.clone())
                .or_default() += size.bytes;
        }

        let owner = other_account
            .clone()
            .or_else(|| topic_usage.account.clone());
        *usage.account_bytes.entry(owner).or_default() += size.bytes;

        let labels = source
            .remote
            .is_none()
            .then(|| Labels::from_encoded(series));
        if labels.is_some() {
            usage.reserved_bytes += size.bytes;
        }

        usage.reserved.insert(
            hash,
            ReservedSeries {
                labels,
                topic,
                other_account,
                size,
                idle_minutes: 0,
            },
        );
        self.reserved.push(hash);
        Ok(())
    }

    fn check_limits(
        &self,
        usage: &SeriesUsage,
        source: &SeriesSource<'_>,
        account: &Option<Arc<str>>,
        size: SeriesSize,
    ) -> Result<(), SeriesLimit> {
        let own_bytes = usage
            .account_bytes
            .get(account)
            .copied()
            .unwrap_or_default();
        let mut used_bytes = usage.active_bytes + usage.reserved_bytes;
        let mut topic_count = usage
            .topics
            .get(source.topic)
            .map_or(0, |topic| topic.active.count + topic.reserved.count);
        if let Some(remote) = source.remote {
            // The other broker's numbers lack what is on its way, and this broker's lack what others have sent.
            let added = self
                .reserved_by_topic
                .get(source.topic)
                .map_or(0, |added| added.count);
            topic_count = topic_count.max(remote.source_active.count + added);
            used_bytes = own_bytes.max(remote.broker_bytes + self.reserved_bytes);
        }

        // A topic that is written through several brokers counts at each, but nobody holds more than all do.
        let reported =
            |report: &SeriesReport| report.account_bytes.get(account.as_deref()?).copied();
        let peer_bytes: usize = usage.peers.values().filter_map(reported).sum();
        let own_bytes = own_bytes.max((own_bytes + peer_bytes).min(used_bytes));

        let config = &self.limiter.config;
        let limit = |count| {
            if self.has_headroom {
                with_headroom(count)
            } else {
                count
            }
        };
        let in_series = |bytes: usize| bytes.div_ceil(SeriesSize::BYTES_MIN) as u64;
        let quota = QuotaUsage {
            own: in_series(own_bytes),
            used: in_series(used_bytes),
            limit: limit(config.series_max) as u64,
        };
        let guaranteed = config.series_max / GUARANTEED_DIVISOR.max(2 * usage.account_bytes.len());
        let is_guaranteed = self.has_headroom
            && account.is_some()
            && in_series(own_bytes + size.bytes) <= guaranteed as u64;

        if !is_guaranteed && in_series(used_bytes + size.bytes) > quota.limit {
            return Err(SeriesLimit::Total);
        }
        if !is_guaranteed && account.is_some() && in_series(size.bytes) > quota.remaining() {
            return Err(SeriesLimit::Account);
        }
        if topic_count >= limit(config.source_series_max)
            && !source.topic.starts_with(series::RULES_PREFIX)
        {
            return Err(SeriesLimit::Source);
        }
        Ok(())
    }
}

impl LastSample {
    /// Compares a sample that has the same time.
    const fn compare(&self, new: &Self) -> SampleOutcome {
        if self.value_hash == new.value_hash {
            SampleOutcome::Admitted
        } else {
            SampleOutcome::Conflict
        }
    }
}

impl Drop for SeriesReservation {
    fn drop(&mut self) {
        if self.reserved.is_empty() && self.replaced.is_empty() {
            return;
        }

        let mut usage = self.limiter.usage.lock();
        for hash in &self.reserved {
            usage.release(*hash, ReservationOutcome::Unused);
        }
        for (hash, previous) in self.replaced.iter().rev() {
            match previous {
                Some(previous) => usage.last_samples.insert(*hash, *previous),
                None => usage.last_samples.remove(hash),
            };
        }
    }
}
