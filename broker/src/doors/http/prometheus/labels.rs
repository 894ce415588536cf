//! The routes with which Grafana fills its variables and its editor: series, labels, their values, and metadata.
//!
//! `end` is ignored, because the time of a topic's first record is not known without reading the log.

use std::collections::{BTreeMap, BTreeSet};

use aklight_promql::{Error, Labels, NAME};
use serde_json::json;

use super::catalog::{Catalog, Wanted, check_size, labels_bytes};
use super::fields::{Fields, Named, Search, required};
use super::{Deadline, put};

endpoint!(
    /// Returns the labels of each matching series.
    series, series_form, "/api/v1/series", Search, all_series
);

endpoint!(
    /// Returns the names of labels.
    names, names_form, "/api/v1/labels", Search, all_names
);

endpoint!(
    /// Returns the values of a label. Those of `__name__` are the names of the metrics.
    values, values_form, "/api/v1/label/{name}/values", Search, all_values, "name"
);

endpoint!(
    /// Returns the type and the unit of each metric. Only the metrics of containers have a help text.
    metadata, metadata_form, "/api/v1/metadata", Named, all_metadata
);

/// Returns the labels of the series that `match[]` and `start` select.
fn found(
    deadline: Deadline<'_>,
    fields: &Fields,
    only_names: bool,
) -> Result<BTreeSet<Labels>, Error> {
    let (from_ms, mut selectors) = (fields.time("start")?.unwrap_or_default(), fields.selectors()?);
    let is_one_per_name = only_names && selectors.is_empty();
    selectors.resize_with(selectors.len().max(1), Vec::new);
    let (mut all, mut bytes) = (BTreeSet::new(), 0);
    for matchers in &selectors {
        let catalog =
            Catalog::find(deadline.store, Wanted { matchers, from_ms, is_one_per_name, deadline })?;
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
    fields: &Fields,
) -> Result<(), Error> {
    let sorted = BTreeSet::from_iter(items).into_iter().take(fields.limit()?);
    put(out, &sorted.collect::<Vec<_>>());
    Ok(())
}

fn all_series(deadline: Deadline<'_>, fields: &Fields, out: &mut Vec<u8>) -> Result<(), Error> {
    required("match[]", fields.all("match[]").next())?;
    put_sorted(out, found(deadline, fields, false)?, fields)
}

fn all_names(deadline: Deadline<'_>, fields: &Fields, out: &mut Vec<u8>) -> Result<(), Error> {
    put_sorted(out, found(deadline, fields, false)?.iter().flat_map(Labels::keys), fields)
}

fn all_values(deadline: Deadline<'_>, fields: &Fields, out: &mut Vec<u8>) -> Result<(), Error> {
    let name = fields.all("name").next().unwrap_or_default();
    put_sorted(
        out,
        found(deadline, fields, name == NAME)?.iter().filter_map(|it| it.get(name)),
        fields,
    )
}

fn all_metadata(deadline: Deadline<'_>, fields: &Fields, out: &mut Vec<u8>) -> Result<(), Error> {
    let catalog = Catalog::find(
        deadline.store,
        Wanted { matchers: &[], from_ms: 0, is_one_per_name: true, deadline },
    )?;
    let (wanted, limit, mut all) = (fields.all("metric").next(), fields.limit()?, BTreeMap::new());
    for found in &catalog {
        let name = found.family();
        if wanted.is_none_or(|wanted| wanted == name) && all.len() < limit {
            all.insert(
                name,
                json!([{"type": found.kind, "unit": found.unit, "help": found.help()}]),
            );
        }
    }
    put(out, &all);
    Ok(())
}
