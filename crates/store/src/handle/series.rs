//! Queries the series stores, stores samples with labels, and flushes and compacts on request.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::Permission;
use aklight_cluster::metadata::MetadataCommand;
use aklight_common::budget::Budget;
use aklight_common::metrics::VALUE;
use aklight_common::record::Record;
use aklight_common::{Pattern, boxed, series};
use aklight_partition::StoreError;
use aklight_partition::blocking::{block_on, run_cancellable};
use aklight_partition::partition::query::query_all;
use aklight_partition::read::barrier::ReadScope;
use aklight_protocol::api::SeriesDeletion;
use aklight_series::history::HistoryReader;
use aklight_series::queries::{self, SampleAtQuery};
use aklight_series::{self as stores, kind, put_field_key, sample_patterns};
use tokio::time::timeout;

use super::StoreHandle;
use crate::ingest::remote_series::RemoteSeries;
use crate::ingest::{RejectedPoints, SampleBatch};
use crate::store::Store;
use crate::writer::BatchWriter;

/// How long a request to store samples waits for the series store. Senders time out after ten seconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// An account with a limit on bytes may store as much in one request as it may in this many seconds.
const THROTTLE_SECONDS_MAX: u64 = 8;

/// The records of a request are stored in chunks of about this size, so that other clients are served between them.
const CHUNK_BYTES: usize = 4 << 20;

/// The maximum length of the selectors of one deletion, in bytes. The metadata keeps them.
const SELECTORS_BYTES_MAX: usize = 4 << 10;

/// Makes the next requests store their metadata again, if a request fails or is cancelled.
struct MetadataGuard {
    store: Arc<Store>,
    is_stored: bool,
}

impl Drop for MetadataGuard {
    fn drop(&mut self) {
        if !self.is_stored {
            self.store.recent_metadata.clear();
        }
    }
}

async fn catch_up(store: &Store, patterns: &[Pattern]) -> Result<(), StoreError> {
    let mut behind: Vec<_> = store
        .partitions
        .covering(patterns)
        .iter()
        .filter_map(|proxy| proxy.local())
        .collect();
    behind.retain(|partition| {
        partition
            .series()
            .has_samples_from(partition.series().tsdb.next_offset())
    });
    if behind.is_empty() {
        return Ok(());
    }

    run_cancellable(move |cancelled| {
        for partition in &behind {
            stores::catch_up(partition, &|| cancelled.is_cancelled())?;
        }
        Ok::<_, StoreError>(())
    })
    .await?
}

#[boxed]
async fn catch_up_in_time(store: &Store, patterns: &[Pattern]) -> Result<(), StoreError> {
    timeout(CATCH_UP_TIMEOUT, catch_up(store, patterns))
        .await
        .map_err(|_| {
            StoreError::Unavailable("the series store lags behind the log: try again".to_owned())
        })?
}

/// The operations of a [`StoreHandle`] on the series stores.
#[derive(Clone, Copy)]
pub struct SeriesHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on the series stores.
    #[must_use]
    pub const fn series(&self) -> SeriesHandle<'_> {
        SeriesHandle { handle: self }
    }

    /// Returns the time and the memory for a request that begins now.
    #[must_use]
    pub fn request_budget(&self) -> Budget {
        Budget::new(
            self.store.timestamps.clock(),
            queries::TIMEOUT,
            self.store.series_limiter.config.query_bytes_max,
        )
    }
}

impl SeriesHandle<'_> {
    /// Runs a query on another thread. It sees every sample that any broker had acknowledged before, as far as the
    /// principal may read it. Dropping the future cancels the query.
    ///
    /// An account has a separate share of the running queries for each `protocol`. So dashboards cannot keep rules
    /// waiting where authentication is off.
    ///
    /// # Errors
    /// `Unavailable` if this broker cannot confirm that it is up to date, or cannot read a block. `Refused` if the
    /// query needs too much memory or time.
    pub async fn query<T: Send + 'static, E: From<StoreError> + Send + 'static>(
        &self,
        protocol: &str,
        query: impl FnOnce(&HistoryReader) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        let permit = self
            .handle
            .store
            .queries
            .acquire(&format!("{protocol} {}", self.handle.principal.name()))
            .await;
        let acl = self.handle.principal.acl().map_err(StoreError::from)?;
        let partitions = self.handle.store.partitions.clone();
        let timestamps = self.handle.store.timestamps.clone();
        let budget = self.handle.request_budget();
        let _cancel = budget.cancel_on_drop();

        run_cancellable(move |cancelled| {
            // The permit is held until the query has ended, even if the client no longer waits for the response.
            let _permit = permit;
            let output = {
                let reader =
                    HistoryReader::new(partitions, timestamps, &acl, budget.clone(), cancelled);
                query(&reader)?
            };
            budget.check().map_err(StoreError::from)?;
            Ok(output)
        })
        .await?
    }

    /// Stores the samples that `decode` adds to a batch, on another thread. Returns the rejections. All other samples
    /// are stored. If a partition of the series is on other brokers, `decode` is called twice.
    ///
    /// # Errors
    /// The error of `decode`. `Invalid` if the request is too large for the account's limit on bytes. Otherwise, when
    /// it is not certain that the samples are stored. The request may then be sent again.
    pub async fn store_samples<E: From<StoreError> + Send + 'static>(
        &self,
        decode: impl Fn(&mut SampleBatch) -> Result<(), E> + Send + 'static,
    ) -> Result<RejectedPoints, E> {
        let store = &self.handle.store;
        let topics = Vec::from_iter(Pattern::new(&format!("{}#", series::PREFIX)));

        catch_up_in_time(store, &topics).await?;
        let has_remote = store
            .partitions
            .covering(&topics)
            .iter()
            .any(|proxy| !proxy.is_local());

        let shared = store.clone();
        let principal = self.handle.principal.clone();
        let budget = self.handle.request_budget();
        let _cancel = budget.cancel_on_drop();
        let decoded = run_cancellable(move |_| {
            let mut remote = RemoteSeries::default();
            if has_remote {
                let mut lookup =
                    SampleBatch::for_lookup(shared.clone(), principal.clone(), &budget);
                decode(&mut lookup)?;
                remote = lookup.remote;
                let fetched = block_on(async { timeout(CATCH_UP_TIMEOUT, remote.fetch()).await });
                fetched.unwrap_or_else(|_| {
                    Err(StoreError::Unavailable(
                        "another broker does not respond: try again".to_owned(),
                    ))
                })?;
            }

            let metadata = MetadataGuard {
                store: shared.clone(),
                is_stored: false,
            };
            let mut batch = SampleBatch::new(shared, principal, remote, &budget);
            decode(&mut batch)?;
            Ok::<_, E>((batch.take_records(), batch, metadata))
        })
        .await?;
        let (records, batch, mut metadata) = decoded?;

        // Even a write that fails may store the samples.
        batch.reservation.commit();
        self.write_sample_records(&records).await?;
        metadata.is_stored = true;
        store
            .stats
            .series
            .refused_samples
            .inc_by(batch.rejections.count() as u64);
        Ok(batch.rejections)
    }

    /// Deletes the samples that the series of some selectors have in a range of Unix milliseconds, and at most until
    /// now.
    ///
    /// # Errors
    /// `Invalid` if a selector is not valid, or selects series of hosts, containers or alerts. `Refused` if the cluster
    /// has too many deletions. Also when the principal is not an administrator of all series, or there is no quorum.
    #[boxed]
    pub async fn delete(
        &self,
        selectors: Vec<String>,
        times: RangeInclusive<i64>,
    ) -> Result<(), StoreError> {
        let all_topics = Pattern::all();
        self.handle.principal.authorize(
            format_args!("delete series"),
            format_args!("admin #, and read #"),
            |acl| acl.has(Permission::Admin, &all_topics) && acl.has(Permission::Read, &all_topics),
        )?;

        let start_ms = *times.start();
        let end_ms = (*times.end()).min(self.handle.now_ms().cast_signed());
        if start_ms > end_ms {
            return Err(StoreError::Invalid(
                "start must be before end, and before the present".to_owned(),
            ));
        }
        if selectors.iter().map(String::len).sum::<usize>() > SELECTORS_BYTES_MAX {
            return Err(StoreError::Invalid(format!(
                "the selectors must have at most {SELECTORS_BYTES_MAX} bytes"
            )));
        }
        let action = format!("delete the series {}", selectors.join(" and "));
        let deletions: Vec<_> = selectors
            .into_iter()
            .map(|selector| SeriesDeletion {
                selector,
                start_ms,
                end_ms,
            })
            .collect();

        let unchecked = deletions.clone();
        self.query("http", move |reader| {
            unchecked
                .iter()
                .try_for_each(|deletion| reader.check_deletion(deletion))
        })
        .await?;

        let store = &self.handle.store;
        self.handle.audit(&action);
        store
            .metadata
            .write(&MetadataCommand::DeleteSeries(deletions.clone()))
            .await?;
        store.metadata.request_checkpoint();
        let stored = store.partitions.series_deletions();
        if !deletions
            .iter()
            .all(|deletion| stored.iter().any(|other| other.covers(deletion)))
        {
            return Err(StoreError::Refused(format!(
                "a cluster keeps at most {} deletions of series, so nothing was deleted",
                SeriesDeletion::COUNT_MAX
            )));
        }
        Ok(())
    }

    /// Checks that the history of a topic can take `value` at a time in Unix milliseconds: it has no sample then, or
    /// the same one. Unlike the check of a writer, this one sees what other brokers have just acknowledged.
    ///
    /// # Errors
    /// `Refused` if the history has another value. `Unavailable` if this broker cannot confirm that it is up to date,
    /// or cannot read a block.
    #[boxed]
    pub async fn check_sample_conflict(
        &self,
        topic: &str,
        ms: i64,
        value: f64,
    ) -> Result<(), StoreError> {
        self.handle.authorize_write(topic)?;
        let patterns = Vec::from_iter(Pattern::new(topic));
        self.handle
            .strict_read_barrier(ReadScope::Patterns(&patterns))
            .await?;

        let partitions = &self.handle.store.partitions;
        let mut key = String::new();
        put_field_key(&mut key, topic, VALUE, kind::NUMBER);

        let related = partitions.select(partitions.streams().for_topic(topic).related_partitions());
        let mut stored = query_all(related, &SampleAtQuery(key, ms))
            .await?
            .into_iter()
            .filter_map(|(_, value)| value);
        if stored.any(|stored| stored != value) {
            return Err(StoreError::Refused(format!(
                "{topic} already has another value at this time, and the history cannot be changed: send another ts"
            )));
        }
        Ok(())
    }

    #[boxed]
    async fn write_sample_records(&self, records: &[(String, Vec<u8>)]) -> Result<(), StoreError> {
        // The size of the request says little, because it is compressed and shares labels among samples.
        let bytes: u64 = records
            .iter()
            .map(|(topic, payload)| (topic.len() + payload.len()) as u64)
            .sum();
        let limit = self
            .handle
            .principal
            .account()?
            .and_then(|account| account.limits.bytes_per_second);
        if let Some(limit) = limit
            && bytes > THROTTLE_SECONDS_MAX * u64::from(limit.get())
        {
            return Err(StoreError::Invalid(format!(
                "the request would store {bytes} bytes, and the account may store {limit} a second: send smaller batches"
            )));
        }

        self.handle.principal.throttle(0, bytes).await;
        let mut writer = self.handle.writer().with_series_checked();
        let mut chunk_bytes = 0;
        for (topic, payload) in records {
            let source = series::source(topic).unwrap_or_default();
            writer.add(&Record::new(topic, source.as_bytes(), payload))?;
            chunk_bytes += payload.len();
            if chunk_bytes >= CHUNK_BYTES {
                chunk_bytes = 0;
                writer.compress();
                writer.flush().await?;
            }
        }

        writer.compress();
        writer.flush().await?;
        self.handle
            .store
            .stats
            .records_stored
            .inc_by(records.len() as u64);
        Ok(())
    }

    /// Writes the heads of this broker's series stores to blocks. With `compacts`, each day then becomes one block.
    ///
    /// # Errors
    /// When the principal is not an administrator, a block cannot be read, or the disk fails or is full.
    #[boxed]
    pub async fn flush(&self, compacts: bool) -> Result<(), StoreError> {
        let action = if compacts {
            "compact the series store"
        } else {
            "flush the series store"
        };
        self.handle.principal.authorize(action, "admin #", |acl| {
            acl.has(Permission::Admin, &Pattern::all())
        })?;
        self.handle.audit(action);

        self.handle
            .strict_read_barrier(ReadScope::Patterns(&sample_patterns()))
            .await?;

        let partitions = self
            .handle
            .store
            .partitions
            .replicas(self.handle.covering_partitions(&sample_patterns()));

        // The task holds the locks until its work has ended, even if the request is cancelled.
        let task = tokio::spawn(async move {
            for partition in &partitions {
                let files = partition.group().lock_files().await;
                stores::flush_before(partition, partition.end())
                    .await
                    .map_err(aklight_tsdb::TsdbError::Io)?;
                drop(files);
                if compacts {
                    stores::compact(partition, i64::MAX).await?;
                }
            }
            Ok(())
        });
        task.await
            .map_err(|error| StoreError::Internal(error.to_string()))?
    }
}

impl Store {
    /// Stores the payloads of a scrape of the metrics of this broker or its cluster. `instance` is one topic level.
    ///
    /// # Errors
    /// When it is not certain that they are stored, or the cluster has no stream for them yet.
    #[boxed]
    pub async fn write_own_metrics<'a>(
        self: &'a Arc<Self>,
        instance: &'a str,
        payloads: &[Vec<u8>],
    ) -> Result<(), StoreError> {
        let topic = format!("{}{instance}", series::OWN_PREFIX);
        let mut writer = BatchWriter::without_principal(self.clone());
        if !self.partitions.streams().for_topic(&topic).is_series() {
            return Err(StoreError::Unavailable(
                "the stream for series is not created yet".to_owned(),
            ));
        }

        for payload in payloads {
            writer.add(&Record::new(&topic, b"", payload))?;
        }
        writer.compress();
        writer.flush().await
    }
}
