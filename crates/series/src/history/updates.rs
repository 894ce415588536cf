//! Finds the updates of a container in its stored descriptions, and compares its use before and after each.
//!
//! An update is a change of the image's id under one name. It is derived when it is read, so the producer need not
//! remember containers that were removed, or that were replaced while it did not run.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use aklight_common::Pattern;
use aklight_common::topic::unescape;
use aklight_partition::StoreError;
use aklight_promql::{Annotations, Query, QueryResult};
use aklight_protocol::api::{ContainerUpdate, ContainerUpdates, ErrorsStatus, ImageUsage};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_tsdb::{DAY_MS, LabelMatcher, Samples, SelectedSeries};

use super::HistoryReader;
use crate::decode::ContainerInfo;
use crate::{CONTAINER_FIELD, FIELD, KIND, TOPIC, kind};

/// The time before and after an update that is compared.
const COMPARED_MS: i64 = 3_600_000;

/// How long before a range the previous image is searched for.
const LOOKBACK_MS: i64 = 30 * DAY_MS;

/// The number of updates in a result.
const UPDATES_MAX: usize = 20;

/// The time from which a container had an image.
struct ImagePeriod {
    from_ms: i64,
    image: String,
    image_id: String,
}

/// The periods of a container's images, up to the one that follows a range.
struct ImagePeriods {
    /// The last periods. The first one is only the predecessor of the second.
    recent: VecDeque<ImagePeriod>,
    /// The number of updates in the range.
    count: usize,
    /// When the last of `recent` ends.
    end_ms: i64,
}

impl HistoryReader {
    /// Returns the updates of a container in a range of Unix milliseconds. `host` and `container` are topic levels.
    /// The figures that come from records, and the summary, are left empty.
    ///
    /// # Errors
    /// `Invalid` if they are not, and the errors of every query.
    pub fn updates(
        &self,
        host: &str,
        container: &str,
        times: &RangeInclusive<i64>,
    ) -> Result<ContainerUpdates, StoreError> {
        let topic = MonitoringTopic::ContainerInfo { host, container };
        let searched =
            times.start().saturating_sub(LOOKBACK_MS)..=times.end().saturating_add(COMPARED_MS);
        let Some(descriptions) =
            self.select_field(&topic, CONTAINER_FIELD, kind::JSON, &searched)?
        else {
            return Ok(ContainerUpdates::default());
        };

        let ImagePeriods {
            recent,
            count,
            mut end_ms,
        } = self.image_periods(&descriptions, &searched, times)?;
        let mut updates = Vec::new();
        for (before, after) in recent.iter().zip(recent.iter().skip(1)).rev() {
            let time = after.from_ms;
            let earlier = before.from_ms.max(time - COMPARED_MS)..=time - 1;
            let later = time..=end_ms.min(time + COMPARED_MS) - 1;
            updates.push(ContainerUpdate {
                time,
                before: self.image_usage(host, container, before, &earlier)?,
                after: self.image_usage(host, container, after, &later)?,
                new_errors: Vec::new(),
                errors_status: ErrorsStatus::default(),
                summary: String::new(),
            });
            end_ms = time;
        }
        Ok(ContainerUpdates {
            omitted: count - updates.len(),
            updates,
        })
    }

    fn select_field(
        &self,
        topic: &MonitoringTopic<'_>,
        field: &str,
        kind: &str,
        times: &RangeInclusive<i64>,
    ) -> Result<Option<SelectedSeries>, StoreError> {
        let topic = topic.to_string();
        let pattern =
            Pattern::new(&topic).map_err(|error| StoreError::Invalid(error.to_string()))?;
        let matchers = [
            LabelMatcher::equals(TOPIC, &topic),
            LabelMatcher::equals(FIELD, field),
            LabelMatcher::equals(KIND, kind),
        ];
        Ok(self
            .select_in(&[pattern], &matchers, times.clone().into())?
            .pop())
    }

    fn image_periods(
        &self,
        descriptions: &SelectedSeries,
        searched: &RangeInclusive<i64>,
        times: &RangeInclusive<i64>,
    ) -> Result<ImagePeriods, StoreError> {
        let mut periods = ImagePeriods {
            recent: VecDeque::new(),
            count: 0,
            end_ms: i64::MAX,
        };
        let chunks = descriptions.chunks(searched)?;
        let mut samples = Samples::default();
        for chunk in 0..chunks.infos.len() {
            chunks.decode(chunk, &mut samples)?;
            let mut previous = None;
            for (ms, index) in samples.iter() {
                // Most descriptions repeat the previous one.
                if previous.replace(index) != Some(index) {
                    self.charge(0)?;
                    let info = serde_json::from_slice(samples.object(index)).unwrap_or_default();
                    periods.add(ms, info, times);
                }
            }
        }
        Ok(periods)
    }

    fn image_usage(
        &self,
        host: &str,
        container: &str,
        period: &ImagePeriod,
        times: &RangeInclusive<i64>,
    ) -> Result<ImageUsage, StoreError> {
        let values = |metric, field| -> Result<Vec<f64>, StoreError> {
            let topic = MonitoringTopic::ContainerSample {
                host,
                container,
                metric,
            };
            match self.select_field(&topic, field, kind::NUMBER, times)? {
                Some(series) => Ok(series.samples_within(times, &self.budget)?.values),
                None => Ok(Vec::new()),
            }
        };
        let mean = |values: &[f64]| {
            (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
        };

        let memory = values("memory", "bytes")?;
        // The count begins again with each container of the name.
        let restarts = values("restarts", "value")?;
        let increases = restarts
            .array_windows()
            .map(|[earlier, later]| (later - earlier).max(0.0));
        Ok(ImageUsage {
            image: period.image.clone(),
            image_id: period.image_id.clone(),
            from: *times.start(),
            to: *times.end(),
            cpu_percent: mean(&values("cpu", "value")?),
            memory_bytes: mean(&memory),
            memory_bytes_max: memory.iter().copied().reduce(f64::max),
            restarts: (!restarts.is_empty()).then(|| increases.sum::<f64>() as u64),
            alerts: None,
            check_success_percent: self.check_success_percent(host, container, times)?,
        })
    }

    fn check_success_percent(
        &self,
        host: &str,
        container: &str,
        times: &RangeInclusive<i64>,
    ) -> Result<Option<f64>, StoreError> {
        let quoted =
            |level: &str| serde_json::Value::from(String::from_utf8_lossy(&unescape(level)));
        let expr = format!(
            "100 * avg(avg_over_time(probe_success{{host={},container={}}}[{}ms]))",
            quoted(host),
            quoted(container),
            (times.end() - times.start()).max(1)
        );
        let result = Query::parse(&expr, &self.budget)
            .and_then(|query| query.instant_query(*times.end(), self, &mut Annotations::default()))
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;
        match result {
            QueryResult::Vector(series) => Ok(series.first().and_then(|(_, value)| value.float())),
            _ => Ok(None),
        }
    }
}

impl ImagePeriods {
    /// Adds a description from the time `ms`. One of a removed container has no image.
    fn add(&mut self, ms: i64, info: ContainerInfo, times: &RangeInclusive<i64>) {
        let last = self.recent.back();
        if info.image_id.is_empty() || last.is_some_and(|last| last.image_id == info.image_id) {
            return;
        }

        // The first samples may precede the description, and a producer that was stopped describes a container late.
        let started_ms = info.started as i64;
        let earliest_ms = last.map_or(1, |last| last.from_ms + 1);
        let from_ms = if (earliest_ms..ms).contains(&started_ms) {
            started_ms
        } else {
            ms
        };
        if from_ms > *times.end() {
            self.end_ms = self.end_ms.min(from_ms);
            return;
        }

        if from_ms < *times.start() {
            self.recent.clear();
        } else if last.is_some() {
            self.count += 1;
        }
        if self.recent.len() > UPDATES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(ImagePeriod {
            from_ms,
            image: info.image,
            image_id: info.image_id,
        });
    }
}
