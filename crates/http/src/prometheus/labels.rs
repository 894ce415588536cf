//! The metadata endpoints (series, label names, label values and metric metadata), for Grafana's variables and editor.
//!
//! `end` is ignored, because the time of a topic's first record is not known without reading the log.

use std::collections::{BTreeMap, BTreeSet};

use aklight_promql::{Error, Labels, NAME};
use serde_json::json;

use super::catalog::{SeriesCatalog, SeriesFilter, check_size, labels_bytes};
use super::params::{MetadataParams, QueryParams, SeriesParams, required};
use super::{Deadline, put};

endpoint!(
    /// Returns the labels of each matching series.
    series, series_form, "/api/v1/series", SeriesParams, put_series
);

endpoint!(
    /// Returns the label names.
    names, names_form, "/api/v1/labels", SeriesParams, put_names
);

endpoint!(
    /// Returns the values of a label. Those of `__name__` are the names of the metrics.
    values, values_form, "/api/v1/label/{name}/values", SeriesParams, put_values, "name"
);

endpoint!(
    /// Returns the type and the unit of each metric. Only the metrics of containers have a help text.
    metadata, metadata_form, "/api/v1/metadata", MetadataParams, put_metadata
);

/// Returns the labels of the series that `match[]` and `start` select.
fn matching_labels(
    deadline: Deadline<'_>,
    params: &QueryParams,
    only_names: bool,
) -> Result<BTreeSet<Labels>, Error> {
    let (from_ms, mut selectors) = (params.time("start")?.unwrap_or_default(), params.selectors()?);
    let is_one_per_name = only_names && selectors.is_empty();
    selectors.resize_with(selectors.len().max(1), Vec::new);
    let (mut label_sets, mut bytes) = (BTreeSet::new(), 0);
    for matchers in &selectors {
        let filter = SeriesFilter { matchers, from_ms, is_one_per_name, deadline };
        let catalog = SeriesCatalog::find(deadline.store, filter)?;
        for entry in catalog {
            let size = labels_bytes(&entry.labels);
            bytes += if label_sets.insert(entry.labels) { size } else { 0 };
        }
        check_size(bytes)?;
    }
    Ok(label_sets)
}

fn put_sorted<T: Ord + serde::Serialize>(
    out: &mut Vec<u8>,
    items: impl IntoIterator<Item = T>,
    params: &QueryParams,
) -> Result<(), Error> {
    let sorted = BTreeSet::from_iter(items).into_iter().take(params.limit()?);
    put(out, &sorted.collect::<Vec<_>>());
    Ok(())
}

fn put_series(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    required("match[]", params.get_all("match[]").next())?;
    put_sorted(out, matching_labels(deadline, params, false)?, params)
}

fn put_names(deadline: Deadline<'_>, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    put_sorted(out, matching_labels(deadline, params, false)?.iter().flat_map(Labels::keys), params)
}

fn put_values(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let name = params.get_all("name").next().unwrap_or_default();
    let label_sets = matching_labels(deadline, params, name == NAME)?;
    put_sorted(out, label_sets.iter().filter_map(|it| it.get(name)), params)
}

fn put_metadata(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let filter = SeriesFilter { matchers: &[], from_ms: 0, is_one_per_name: true, deadline };
    let catalog = SeriesCatalog::find(deadline.store, filter)?;
    let (metric, limit, mut by_name) =
        (params.get_all("metric").next(), params.limit()?, BTreeMap::new());
    for entry in &catalog {
        let name = entry.family();
        if metric.is_none_or(|metric| metric == name) && by_name.len() < limit {
            let metadata = json!([{"type": entry.kind, "unit": entry.unit, "help": entry.help()}]);
            by_name.insert(name, metadata);
        }
    }
    put(out, &by_name);
    Ok(())
}
