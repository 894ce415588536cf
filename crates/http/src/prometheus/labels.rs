//! The routes with which Grafana fills its variables and its editor: series, labels, their values, and metadata.
//!
//! `end` is ignored, because the time of a topic's first record is not known without reading the log.

use std::collections::{BTreeMap, BTreeSet};

use aklight_promql::{Error, Labels, NAME};
use serde_json::json;

use super::catalog::{Catalog, SeriesFilter, check_size, labels_bytes};
use super::params::{MetadataParams, QueryParams, SeriesParams, required};
use super::{Deadline, put};

endpoint!(
    /// Returns the labels of each matching series.
    series, series_form, "/api/v1/series", SeriesParams, all_series
);

endpoint!(
    /// Returns the names of labels.
    names, names_form, "/api/v1/labels", SeriesParams, all_names
);

endpoint!(
    /// Returns the values of a label. Those of `__name__` are the names of the metrics.
    values, values_form, "/api/v1/label/{name}/values", SeriesParams, all_values, "name"
);

endpoint!(
    /// Returns the type and the unit of each metric. Only the metrics of containers have a help text.
    metadata, metadata_form, "/api/v1/metadata", MetadataParams, all_metadata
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
    let (mut all, mut bytes) = (BTreeSet::new(), 0);
    for matchers in &selectors {
        let filter = SeriesFilter { matchers, from_ms, is_one_per_name, deadline };
        let catalog = Catalog::find(deadline.store, filter)?;
        for found in catalog {
            let size = labels_bytes(&found.labels);
            bytes += if all.insert(found.labels) { size } else { 0 };
        }
        check_size(bytes)?;
    }
    Ok(all)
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

fn all_series(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    required("match[]", params.all("match[]").next())?;
    put_sorted(out, matching_labels(deadline, params, false)?, params)
}

fn all_names(deadline: Deadline<'_>, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    put_sorted(out, matching_labels(deadline, params, false)?.iter().flat_map(Labels::keys), params)
}

fn all_values(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let name = params.all("name").next().unwrap_or_default();
    let all = matching_labels(deadline, params, name == NAME)?;
    put_sorted(out, all.iter().filter_map(|it| it.get(name)), params)
}

fn all_metadata(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let filter = SeriesFilter { matchers: &[], from_ms: 0, is_one_per_name: true, deadline };
    let catalog = Catalog::find(deadline.store, filter)?;
    let (metric, limit, mut all) = (params.all("metric").next(), params.limit()?, BTreeMap::new());
    for found in &catalog {
        let name = found.family();
        if metric.is_none_or(|metric| metric == name) && all.len() < limit {
            let metadata = json!([{"type": found.kind, "unit": found.unit, "help": found.help()}]);
            all.insert(name, metadata);
        }
    }
    put(out, &all);
    Ok(())
}
