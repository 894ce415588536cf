//! The metadata endpoints (series, label names, label values and metric metadata), for Grafana's variables and editor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use aklight_promql::{Annotations, Error, Matcher};
use aklight_store::StoreError;
use aklight_store::history::HistoryReader;

#[cfg(test)]
use super::params::{MetadataParams, SeriesParams};
use super::params::{QueryParams, required};
use super::put;
use super::query::{put_annotations, truncated};

endpoint!(
    /// Returns the labels of each matching series.
    series,
    series_form,
    "/api/v1/series",
    SeriesParams,
    respond_with_series(put_series)
);

endpoint!(
    /// Returns the label names.
    names,
    names_form,
    "/api/v1/labels",
    SeriesParams,
    respond_with_series(put_names)
);

endpoint!(
    /// Returns the values of a label. Those of `__name__` are the names of the metrics.
    values,
    values_form,
    "/api/v1/label/{name}/values",
    SeriesParams,
    respond_with_series(put_values),
    "name"
);

endpoint!(
    /// Returns the type, the unit and the help text of each metric that has had samples within a day.
    metadata,
    metadata_form,
    "/api/v1/metadata",
    MetadataParams,
    respond_with_series(put_metadata)
);

/// Writes the sorted union of what `find` returns for each `match[]`, in the range from `start` to `end`.
fn put_union<T: Ord + serde::Serialize, I: IntoIterator<Item = T>>(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
    find: impl Fn(&[Matcher], RangeInclusive<i64>) -> Result<I, StoreError>,
) -> Result<(), Error> {
    let range = params.time_range()?;

    let mut selectors = params.selectors(reader.budget())?;
    if selectors.is_empty() {
        selectors.push(Vec::new());
    }
    let mut results = BTreeSet::new();
    for matchers in &selectors {
        results.extend(find(matchers, range.clone())?);
    }

    let mut annotations = Annotations::default();
    let results = truncated(Vec::from_iter(results), params.limit()?, &mut annotations);
    put(out, &results);
    put_annotations(out, &annotations);
    Ok(())
}

fn put_series(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    required("match[]", params.get_all("match[]").next())?;
    put_union(reader, params, out, |matchers, range| {
        reader.series(matchers, range)
    })
}

fn put_names(reader: &HistoryReader, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    put_union(reader, params, out, |matchers, range| {
        reader.label_texts(None, matchers, range)
    })
}

fn put_values(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let name = params.get_all("name").next().unwrap_or_default();
    let name = unescape_name(name).unwrap_or_else(|| name.to_owned());
    put_union(reader, params, out, |matchers, range| {
        reader.label_texts(Some(&name), matchers, range)
    })
}

/// Decodes a name such as `U__a_2e_b`, which stands for `a.b` in a path. Returns `None` if it does not have that form.
/// See "values" in <https://prometheus.io/docs/instrumenting/escaping_schemes/>.
fn unescape_name(escaped: &str) -> Option<String> {
    let mut name = String::new();
    let mut rest = escaped.strip_prefix("U__")?;
    while let Some((plain, after)) = rest.split_once('_') {
        let (code, after_code) = after.split_once('_')?;
        name.push_str(plain);
        if code.is_empty() {
            name.push('_');
        } else {
            name.push(char::from_u32(u32::from_str_radix(code, 16).ok()?)?);
        }
        rest = after_code;
    }
    Some(name + rest)
}

fn put_metadata(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let metric = params.get_all("metric").next();
    let selected: BTreeMap<_, _> = reader
        .metadata()?
        .into_iter()
        .filter(|(name, _)| metric.is_none_or(|metric| metric == name))
        .take(params.limit()?)
        .map(|(name, metadata)| (name, [metadata]))
        .collect();
    put(out, &selected);
    Ok(())
}
