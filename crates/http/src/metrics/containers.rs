//! Collects the newest values of containers.
//!
//! The names and the labels of the metrics are defined in the store's `container_metrics`.
//!
//! A container is left out if it was removed, or if a user has hidden its host (`POST /api/forget`). A
//! value is left out if its newest sample is older than a minute and also older than three sampling intervals of its
//! source.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::metrics::number;
use aklight_common::record::Record;
use aklight_protocol::monitoring::{ContainerDescription, Payload as _, topics};
use aklight_store::history::container_metrics::{
    CONTAINER_METRICS, ContainerInfo, ContainerKey, INFO, container_of, labels,
};
use aklight_store::{StoreError, StoreHandle};

use super::snapshot::{Family, Labels, ScrapeSnapshot};
use crate::MetricNamingScheme;
use crate::api::readable_pattern;

/// A value is stale when its newest sample is older than `STALE_US` microseconds, and also older than
/// `STALE_INTERVALS` sampling intervals of its source.
const STALE_US: u64 = 60 * 1_000_000;
const STALE_INTERVALS: u64 = 3;

/// Samples older than this many microseconds are not read. So a metric is shown only if it was measured within this
/// time.
const MAX_AGE_US: u64 = 3600 * 1_000_000;

/// The maximum size of all payloads that one request holds in memory. It is enough for 20,000 containers.
const PAYLOADS_BYTES_MAX: usize = 64 << 20;

/// The topics of the containers' samples.
pub(super) const SAMPLES_PATTERN: &str = topics::CONTAINER_SAMPLES;

/// The newest records of one container. The key is the kind of record, such as `cpu` or `info`. The value is the time
/// at which the record was received, and its payload.
type LatestRecords = BTreeMap<String, (u64, Vec<u8>)>;

/// Adds the newest metrics of the containers that the principal may read.
pub(super) fn collect(
    store: &StoreHandle,
    scheme: MetricNamingScheme,
    snapshot: &mut ScrapeSnapshot,
) -> Result<(), StoreError> {
    let now_us = store.now_us();
    let acl = store.principal().acl()?;
    // Topics that the principal may not read are skipped without an error. So a principal that may read only the
    // samples gets them without the labels from `info/`.
    let find = |pattern| match readable_pattern(&acl, pattern) {
        Some(pattern) => store.blocking_latest(&[pattern]),
        None => Ok(Vec::new()),
    };

    // A topic exists as long as the log holds any of its records. So `find` also returns topics of containers that were
    // removed days ago. Topics whose newest record is older than `MAX_AGE_US` are therefore skipped.
    let mut selected = find(SAMPLES_PATTERN)?;
    selected.retain(|sample| sample.time_us + MAX_AGE_US > now_us);
    let key_of = |topic: &str| container_of(topic).map(|(key, _)| key);
    let active: BTreeSet<_> = selected
        .iter()
        .filter_map(|sample| key_of(&sample.topic))
        .collect();
    let mut infos = find("info/docker/+/+")?;
    infos.retain(|info| key_of(&info.topic).is_some_and(|key| active.contains(&key)));
    selected.append(&mut infos);
    selected.append(&mut find("info/docker/+")?);

    let mut containers: BTreeMap<ContainerKey, LatestRecords> = BTreeMap::new();
    let mut forgotten: BTreeMap<String, u64> = BTreeMap::new();
    let mut bytes = 0;
    let mut visit = |_, _, record: &Record<'_>| {
        if let Some((key, source)) = container_of(record.topic) {
            if source != INFO && is_stale(record, now_us) {
                return;
            }

            bytes += record.payload.len();
            if bytes <= PAYLOADS_BYTES_MAX {
                let newest = (record.time_us, record.payload.to_vec());
                containers
                    .entry(key)
                    .or_default()
                    .insert(source.to_owned(), newest);
            }
        } else if let Some(producer) = record.topic.strip_prefix("info/docker/")
            && ContainerDescription::from_json(record.payload).is_some_and(|host| host.is_removed())
        {
            forgotten.insert(producer.to_owned(), record.time_us);
        }
    };

    store.blocking_read_latest(&selected, &mut visit)?;
    if bytes > PAYLOADS_BYTES_MAX {
        return Err(StoreError::Unavailable(format!(
            "the newest records of the containers have over {} MiB: scrape with a key that may read fewer of them",
            PAYLOADS_BYTES_MAX >> 20
        )));
    }

    for (key, container) in &containers {
        let samples = container.iter().filter(|(source, _)| *source != INFO);
        let last_sample_us = samples.map(|(_, (time_us, _))| time_us).max();
        if last_sample_us > forgotten.get(&key.0) {
            add_container(key, container, scheme, snapshot);
        }
    }
    Ok(())
}

/// Returns whether the next sample after this one is overdue.
fn is_stale(record: &Record<'_>, now_us: u64) -> bool {
    let interval_us = (number(record.payload, "interval_ms").unwrap_or_default() * 1000.0) as u64;
    let timeout_us = STALE_US.max(interval_us.saturating_mul(STALE_INTERVALS));
    record.time_us.saturating_add(timeout_us) <= now_us
}

/// Adds the values of a container, unless it was removed.
fn add_container(
    key: &ContainerKey,
    container: &LatestRecords,
    scheme: MetricNamingScheme,
    snapshot: &mut ScrapeSnapshot,
) {
    let info = container.get(INFO).map_or(&[][..], |(_, payload)| payload);
    let description = ContainerDescription::from_json(info).unwrap_or_default();
    if description.is_removed() {
        return;
    }

    let info = ContainerInfo::from(description);
    let labels = Labels::new(labels(scheme, key, &info));
    for metric in CONTAINER_METRICS
        .iter()
        .filter(|metric| metric.scheme.is_none_or(|own| own == scheme))
    {
        let Some((_, payload)) = container.get(metric.source) else {
            continue;
        };
        snapshot.add(
            Family::new(metric.name, metric.help),
            &labels.with(metric.label),
            metric.value(payload, &info),
        );
    }
}
