//! The values that one scrape has read from the log, as a collector for prometheus-client.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// The name and the help text of a metric family. It is a counter if the name ends in `_total`, and otherwise a gauge.
#[derive(Debug, Clone, Copy)]
pub(super) struct Family {
    name: &'static str,
    help: &'static str,
}

impl Family {
    pub(super) const fn new(name: &'static str, help: &'static str) -> Self {
        Self { name, help }
    }
}

/// The labels of a series. All series of a container, queue or job share its labels, and may add one extra label.
#[derive(Debug, Clone, Default)]
pub(super) struct Labels {
    shared: Arc<[(&'static str, String)]>,
    extra: Option<(&'static str, &'static str)>,
}

impl Labels {
    /// Omits the labels whose value is empty.
    pub(super) fn new(labels: impl IntoIterator<Item = (&'static str, impl Into<String>)>) -> Self {
        let labels = labels.into_iter().map(|(name, value)| (name, value.into()));
        Self {
            shared: labels.filter(|(_, value)| !value.is_empty()).collect(),
            extra: None,
        }
    }

    pub(super) fn with(&self, extra: impl Into<Option<(&'static str, &'static str)>>) -> Self {
        Self {
            shared: self.shared.clone(),
            extra: extra.into(),
        }
    }
}

/// The values of one scrape, by metric family.
#[derive(Debug, Default)]
pub(super) struct ScrapeSnapshot {
    families: BTreeMap<&'static str, FamilySamples>,
}

#[derive(Debug)]
struct FamilySamples {
    help: &'static str,
    samples: Vec<(Labels, f64)>,
}

impl ScrapeSnapshot {
    /// Adds a value, unless it is missing or not a finite number.
    pub(super) fn add(&mut self, family: Family, labels: &Labels, value: Option<f64>) {
        if let Some(value) = value
            && value.is_finite()
        {
            let entry = self.families.entry(family.name).or_insert(FamilySamples {
                help: family.help,
                samples: Vec::new(),
            });
            entry.samples.push((labels.clone(), value));
        }
    }
}

impl Collector for ScrapeSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, FamilySamples { help, samples }) in &self.families {
            let counter = name.strip_suffix("_total");
            let kind = if counter.is_some() {
                MetricType::Counter
            } else {
                MetricType::Gauge
            };
            let mut family =
                encoder.encode_descriptor(counter.unwrap_or(name), help, None, kind)?;
            for (Labels { shared, extra }, value) in samples {
                let labels = (&shared[..], extra.as_slice());
                let encoder = family.encode_family(&labels)?;
                // As a float, a whole number would be written with `.0`.
                let integer = *value as u64;
                let is_integer = integer as f64 == *value;
                match counter {
                    Some(_) if is_integer => ConstCounter::new(integer).encode(encoder)?,
                    Some(_) => ConstCounter::new(*value).encode(encoder)?,
                    None if is_integer => ConstGauge::new(integer).encode(encoder)?,
                    None => ConstGauge::new(*value).encode(encoder)?,
                }
            }
        }
        Ok(())
    }
}
