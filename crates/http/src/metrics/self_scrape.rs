//! Stores what `/metrics` shows about AKLight itself, so that it has a history and rules can use it.
//!
//! The series have the job `aklight`. Each broker stores its own metrics with its id as the instance. Queues, consumers
//! and jobs are the same on all brokers. So only the leader of the metadata stores their metrics, with the instance
//! `cluster`, and a sum counts them once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::boxed;
use aklight_common::labels::parse_text;
use aklight_common::sample::STALE;
use aklight_common::series::{self, MetricMetadata, MetricType, RecordHeader, RecordWriter};
use aklight_store::{Store, StoreHandle, run_blocking};

use super::snapshot::ScrapeSnapshot;
use super::{MetricsState, partitions, to_text};
use crate::HttpServer;
use crate::problem::Problem;

const METADATA_INTERVAL_MS: u64 = 3_600_000;

/// What was stored for one instance.
#[derive(Default)]
struct ScrapeState {
    fields: BTreeSet<String>,
    /// The metrics whose metadata was stored in `described_hour`.
    described: BTreeSet<String>,
    described_hour: u64,
}

impl ScrapeState {
    /// Stores metrics in the text format, and a staleness marker for each series that has disappeared.
    async fn store(
        &mut self,
        store: &Arc<Store>,
        instance: &str,
        text: &str,
        ms: u64,
        interval_ms: u64,
    ) -> Result<(), Problem> {
        let (payloads, next) = run_blocking(|| self.encode(text, ms, interval_ms));
        store.write_own_metrics(instance, &payloads).await?;
        *self = next;
        Ok(())
    }

    /// Returns the payloads of a scrape, and the state after they are stored.
    fn encode(&self, text: &str, ms: u64, interval_ms: u64) -> (Vec<Vec<u8>>, Self) {
        let hour = ms / METADATA_INTERVAL_MS;
        let mut described = if self.described_hour == hour {
            self.described.clone()
        } else {
            BTreeSet::new()
        };

        let mut metadata = BTreeMap::new();
        let mut samples = BTreeMap::new();
        let mut help = "";
        for line in text.lines() {
            let mut labels = Vec::new();
            let mut field = String::new();
            match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
                ["#", "HELP", _, text] => help = text,
                ["#", "TYPE", name, kind] if described.insert(name.to_owned()) => {
                    let r#type = if kind == "counter" {
                        MetricType::Counter
                    } else {
                        MetricType::Gauge
                    };
                    metadata.insert(
                        name.to_owned(),
                        MetricMetadata {
                            r#type,
                            unit: String::new(),
                            help: help.to_owned(),
                        },
                    );
                }
                _ if let Some(Ok(value)) =
                    parse_text(line, &mut labels).map(|value| value.trim().parse::<f64>())
                    && series::normalize(&mut labels).is_ok() =>
                {
                    series::put_field(
                        &mut field,
                        labels.iter().map(|(name, value)| (&**name, &**value)),
                    );
                    samples.insert(field, value);
                }
                _ => {}
            }
        }

        let ended = self
            .fields
            .iter()
            .filter(|field| !samples.contains_key(*field))
            .map(|field| (field, &STALE));
        let header = RecordHeader {
            ts: Some(ms.cast_signed()),
            interval_ms: Some(interval_ms),
            metadata,
            ..RecordHeader::default()
        };
        let mut writer = RecordWriter::new(header);
        for (field, value) in samples.iter().chain(ended) {
            let _ = writer.push(field, &(*value).into());
        }

        let next = Self {
            fields: samples.into_keys().collect(),
            described,
            described_hour: hour,
        };
        (writer.finish().1, next)
    }
}

fn broker_text(metrics: &MetricsState, store: &StoreHandle) -> Result<String, Problem> {
    let mut snapshot = ScrapeSnapshot::default();
    partitions::collect(store, &mut snapshot);
    Ok(to_text(&metrics.registry)? + &snapshot.into_text()?)
}

impl HttpServer {
    /// Stores the broker's metrics at each multiple of `interval`, which is at least a millisecond. Runs until it is
    /// dropped.
    #[boxed]
    pub async fn store_own_metrics(self, store: Arc<Store>, interval: Duration) {
        let metrics = &self.state.metrics;
        let handle = store.handle(store.authenticator().broker_principal());
        let interval_ms = interval.as_millis() as u64;
        let mut broker = ScrapeState::default();
        let mut cluster = ScrapeState::default();
        loop {
            let now_ms = handle.now_ms();
            let ms = (now_ms + 1).next_multiple_of(interval_ms);
            tokio::time::sleep(Duration::from_millis(ms - now_ms)).await;

            let id = handle.cluster().own_id();
            let leader = handle.cluster().metadata_leader();
            let scrape = async {
                // With thousands of partitions, this would delay heartbeats.
                let text = run_blocking(|| broker_text(metrics, &handle))?;
                broker
                    .store(&store, &id.to_string(), &text, ms, interval_ms)
                    .await?;
                if leader != Some(id) {
                    cluster.fields.clear();
                    return Ok(());
                }

                let consumers = handle.consumers().list().await?;
                let text = metrics
                    .collect(handle.clone(), consumers, |_, _, _| Ok(()))
                    .await?;
                cluster
                    .store(&store, "cluster", &text, ms, interval_ms)
                    .await
            };

            // The usual causes, such as a lost majority or a full disk, are reported elsewhere.
            if let Err(problem) = scrape.await {
                tracing::debug!(
                    error = problem.text,
                    "the broker's own metrics cannot be stored"
                );
            }
        }
    }
}
