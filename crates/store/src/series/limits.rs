//! Limits the number of active series: those that have had a sample within the last hour.
//!
//! The limits are applied when a record is written, so that its client gets an error and the replicas need not agree on
//! what to drop. Each account has a quota (`aklight_common::quota`).
//!
//! The log does not say which account wrote a record. So a broker counts the series of a topic for the account that
//! first wrote to that topic at this broker.

use std::sync::Arc;

use aklight_auth::{Principal, SharedResource};
use aklight_common::quota::QuotaUsage;
use aklight_common::record::{Record, RecordBatch};
use aklight_common::series;
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;

use super::SeriesConfig;
use super::decode::{FIELDS_MAX, SampleDecoder, SampleKeys};
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::series::may_have_samples;

/// Records of the line protocol, Kafka and MQTT may exceed the limits by this part. They are refused as a whole, and
/// alerts depend on them. So a sender of OTLP or remote write that has reached a limit must not lock them out.
const RECORD_HEADROOM_DIVISOR: usize = 10;

/// The shortest field of a sample, as in `"a":1,`.
const FIELD_BYTES_MIN: usize = 6;

#[derive(Default)]
struct AccountUsage {
    topics: HashSet<Arc<str>>,
    active: usize,
    reserved: usize,
}

#[derive(Default)]
struct SeriesUsage {
    active: usize,
    /// The new series of requests that are being written.
    reserved: usize,
    reserved_by_topic: HashMap<String, usize>,
    accounts: HashMap<String, AccountUsage>,
    /// The topics that belong to an account.
    owned: HashSet<Arc<str>>,
    /// For each source whose partition is on other brokers: its active series, and for how many minutes that is old.
    remote: HashMap<String, (usize, u32)>,
}

/// After this many minutes without a request, the series of a source on other brokers are no longer active.
const REMOTE_MINUTES_MAX: u32 = 60;

/// The active series on the broker that has the replica of a source's partition.
#[derive(Debug, Clone, Copy, Default)]
pub struct RemoteUsage {
    pub source_active: usize,
    pub broker_active: usize,
}

/// Counts the active series of a broker, in total and for each account.
pub struct SeriesLimiter {
    pub config: SeriesConfig,
    usage: Mutex<SeriesUsage>,
}

/// New series that count against the limits until this value is dropped.
pub struct SeriesReservation {
    limiter: Arc<SeriesLimiter>,
    account: Option<String>,
    by_topic: HashMap<String, usize>,
}

fn active_in<'a>(
    partitions: &[Arc<Partition>],
    topics: impl Iterator<Item = &'a str> + Clone,
) -> usize {
    partitions.iter().map(|partition| partition.series().tsdb.active_series(topics.clone())).sum()
}

impl SeriesUsage {
    fn recount_accounts(&mut self, partitions: &[Arc<Partition>]) {
        for account in self.accounts.values_mut() {
            let remote: usize =
                account.topics.iter().filter_map(|topic| Some(self.remote.get(&**topic)?.0)).sum();
            account.active =
                remote + active_in(partitions, account.topics.iter().map(|topic| &**topic));
        }
    }

    fn assign(&mut self, account: Option<&str>, topic: &str) {
        if let Some(account) = account.filter(|_| !self.owned.contains(topic)) {
            let topic = Arc::<str>::from(topic);
            self.accounts.entry(account.to_owned()).or_default().topics.insert(topic.clone());
            self.owned.insert(topic);
        }
    }

    /// Checks that `count` series can be added to `active` ones, if there may be `series_max` in all.
    fn check(
        &self,
        account: Option<&str>,
        count: usize,
        (active, series_max): (usize, usize),
    ) -> Result<(), SeriesLimit> {
        let (used, limit) = ((active + self.reserved) as u64, series_max as u64);
        let own = account
            .map(|name| self.accounts.get(name).map_or(0, |it| it.active + it.reserved) as u64);
        match own {
            _ if used + count as u64 > limit => Err(SeriesLimit::Total),
            Some(own) if count as u64 > (QuotaUsage { own, used, limit }).remaining() => {
                Err(SeriesLimit::Account)
            }
            _ => Ok(()),
        }
    }
}

/// The limit that a new series would exceed.
#[derive(Debug, Clone, Copy)]
pub enum SeriesLimit {
    Total,
    Account,
    Source,
}

impl SeriesLimiter {
    pub fn new(config: SeriesConfig) -> Self {
        Self { config, usage: Mutex::default() }
    }

    /// Records a refusal of the principal's series, and returns its reason.
    pub fn refuse(&self, principal: &Principal, limit: SeriesLimit) -> String {
        let SeriesConfig { series_max, source_series_max, .. } = self.config;
        match limit {
            SeriesLimit::Total => format!(
                "the broker has reached its limit of {series_max} active series (--max-series)"
            ),
            SeriesLimit::Account => {
                principal.refuse_over_quota(SharedResource::Series, series_max as u64)
            }
            SeriesLimit::Source => {
                format!("their source has {source_series_max} active series (--max-source-series)")
            }
        }
    }

    /// Counts the series again, unless their total is unchanged. Returns the total.
    pub fn refresh(&self, partitions: &[Arc<Partition>]) -> usize {
        let active =
            partitions.iter().map(|partition| partition.series().tsdb.stats().active_series).sum();
        let mut usage = self.usage.lock();
        if std::mem::replace(&mut usage.active, active) != active {
            usage.recount_accounts(partitions);
        }
        active
    }

    /// Records how many active series a source has on other brokers.
    pub fn set_remote(&self, topic: &str, active: usize) {
        let usage = &mut *self.usage.lock();
        let old = usage.remote.insert(topic.to_owned(), (active, 0)).map_or(0, |it| it.0);
        if let Some(account) =
            usage.accounts.values_mut().find(|it| old != active && it.topics.contains(topic))
        {
            account.active = (account.active + active).saturating_sub(old);
        }
    }

    /// Returns the reason if a record that another broker forwards has new series, and this broker has reached its limit.
    /// A broker without a replica cannot know that.
    pub fn check_forwarded(
        &self,
        partition: &Partition,
        batch: &RecordBatch,
    ) -> Result<(), String> {
        if self.usage.lock().active < self.record_series_max() {
            return Ok(());
        }
        let mut is_new = false;
        let mut sink =
            SampleKeys(|key: &str, _| is_new |= partition.series().tsdb.newest_ms(key).is_none());
        let mut decoder = SampleDecoder::new(&mut sink);
        let records = batch.records().map_while(Result::ok);
        records
            .filter(|it| it.topic.starts_with("metrics/") && may_have_samples(it.payload))
            .for_each(|it| decoder.decode(&it));
        match is_new {
            true => Err(format!(
                "the leader has reached its limit of {} active series (--max-series)",
                self.config.series_max
            )),
            false => Ok(()),
        }
    }

    const fn record_series_max(&self) -> usize {
        self.config.series_max.saturating_add(self.config.series_max / RECORD_HEADROOM_DIVISOR)
    }

    /// Forgets which account has written to the topics that have no active series, and counts the series again.
    pub(super) fn forget_inactive(&self, partitions: &[Arc<Partition>]) {
        let usage = &mut *self.usage.lock();
        let SeriesUsage { accounts, owned, reserved_by_topic, remote, .. } = usage;
        remote.retain(|topic, (_, minutes)| {
            *minutes += 1;
            *minutes <= REMOTE_MINUTES_MAX && active_in(partitions, [&**topic].into_iter()) == 0
        });
        owned.retain(|topic| {
            reserved_by_topic.contains_key(&**topic)
                || remote.contains_key(&**topic)
                || active_in(partitions, [&**topic].into_iter()) > 0
        });
        accounts.retain(|_, account| {
            account.topics.retain(|topic| owned.contains(topic));
            account.reserved > 0 || !account.topics.is_empty()
        });
        usage.recount_accounts(partitions);
    }

    /// Checks a record that may have samples. It is decoded only if it could exceed a limit.
    ///
    /// # Errors
    /// `Refused` if its new series exceed a limit.
    pub fn check_record(
        &self,
        principal: &Principal,
        record: &Record<'_>,
        partitions: impl FnOnce() -> Vec<Arc<Partition>>,
    ) -> Result<(), StoreError> {
        let account = principal.quota_account();
        let series_max = self.record_series_max();
        let fields_max = record.payload.len() / FIELD_BYTES_MIN + 1;
        // A delta has a second series, for its ids.
        let (topic, count_max) = match series::source(record.topic) {
            Some(source) => (&record.topic[..series::PREFIX.len() + source.len()], 2 * fields_max),
            None => (record.topic, fields_max.min(FIELDS_MAX)),
        };
        let check = |count| {
            let mut usage = self.usage.lock();
            usage
                .check(account, count, (usage.active, series_max))
                .map(|()| usage.assign(account, topic))
        };
        if check(count_max).is_ok() {
            return Ok(());
        }
        let (partitions, mut count) = (partitions(), 0);
        let mut sink = SampleKeys(|key: &str, _| {
            count += usize::from(
                partitions.iter().all(|partition| partition.series().tsdb.newest_ms(key).is_none()),
            );
        });
        SampleDecoder::new(&mut sink).decode(record);
        let refuse = |limit| {
            StoreError::Refused(format!(
                "the record has {count} new series, and {}",
                self.refuse(principal, limit)
            ))
        };
        if count == 0 { Ok(()) } else { check(count).map_err(refuse) }
    }
}

impl SeriesReservation {
    pub fn new(limiter: Arc<SeriesLimiter>, account: Option<&str>) -> Self {
        Self { limiter, account: account.map(str::to_owned), by_topic: HashMap::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    /// Counts the series of a topic for this account, unless they count for another.
    pub fn assign(&self, topic: &str) {
        self.limiter.usage.lock().assign(self.account.as_deref(), topic);
    }

    /// Reserves a new series of a source's topic.
    ///
    /// # Errors
    /// The limit that it would exceed.
    pub fn reserve(
        &mut self,
        topic: &str,
        partitions: &[Arc<Partition>],
        remote: Option<RemoteUsage>,
    ) -> Result<(), SeriesLimit> {
        if self.is_empty() && remote.is_none() {
            self.limiter.refresh(partitions);
        }
        let (active, config) = (active_in(partitions, [topic].into_iter()), &self.limiter.config);
        let mut usage = self.limiter.usage.lock();
        let (active, total) = remote
            .map_or((active, usage.active), |it| (active + it.source_active, it.broker_active));
        usage.check(self.account.as_deref(), 1, (total, config.series_max))?;
        if active + usage.reserved_by_topic.get(topic).unwrap_or(&0) >= config.source_series_max {
            return Err(SeriesLimit::Source);
        }
        usage.reserved += 1;
        self.account
            .iter()
            .for_each(|account| usage.accounts.entry(account.clone()).or_default().reserved += 1);
        for by_topic in [&mut usage.reserved_by_topic, &mut self.by_topic] {
            *by_topic.entry(topic.to_owned()).or_default() += 1;
        }
        Ok(())
    }
}

impl Drop for SeriesReservation {
    fn drop(&mut self) {
        let usage = &mut *self.limiter.usage.lock();
        for (topic, count) in &self.by_topic {
            usage.reserved -= count;
            if let Some(account) =
                self.account.as_ref().and_then(|account| usage.accounts.get_mut(account))
            {
                account.reserved -= count;
            }
            if let Some(left) =
                usage.reserved_by_topic.remove(topic).map(|it| it - count).filter(|left| *left > 0)
            {
                usage.reserved_by_topic.insert(topic.clone(), left);
            }
        }
    }
}
