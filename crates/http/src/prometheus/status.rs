//! The routes with which operators examine and maintain the series: targets, cardinality, federation and deletion.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::labels::{Labels, NAME, put_text};
use aklight_common::sample::format_float;
use aklight_promql::{Error, LOOKBACK_MS};
use aklight_store::history::{HistoryReader, ScrapedTarget};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

#[cfg(test)]
use super::params::{CardinalityParams, SeriesParams, TargetsParams};
use super::params::{QueryParams, required};
use super::{PrometheusRequest, check_size, is_too_large, put, to_problem, to_response};
use crate::AuthenticatedStore;
use crate::problem::Problem;

/// The series of `status/tsdb` are those with a sample in this time, which count towards the limits.
const ACTIVE_MS: i64 = 3_600_000;

/// The default length of the lists of `status/tsdb`, as in Prometheus.
const DEFAULT_TOP_COUNT: usize = 10;

/// Returns the targets that producers scrape. Dropped targets are not listed.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/targets", params(TargetsParams),
    responses((status = 200, description = "The result", body = super::SuccessResponse),
        (status = 400, description = "The request is not valid", body = super::ErrorResponse))))]
pub(crate) async fn targets(request: PrometheusRequest) -> Response {
    request.respond_with_series(put_targets).await
}

/// Returns the names of the jobs that have targets.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/scrape_pools",
    responses((status = 200, description = "The result", body = super::SuccessResponse))))]
pub(crate) async fn scrape_pools(request: PrometheusRequest) -> Response {
    request.respond_with_series(put_scrape_pools).await
}

/// Returns the metrics and the labels that have most series, of those with a sample in the last hour.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/status/tsdb", params(CardinalityParams),
    responses((status = 200, description = "The result", body = super::SuccessResponse),
        (status = 400, description = "The request is not valid", body = super::ErrorResponse))))]
pub(crate) async fn cardinality(request: PrometheusRequest) -> Response {
    request.respond_with_series(put_cardinality).await
}

/// Returns the last sample of each matching series, in the text format, for another Prometheus to scrape.
#[cfg_attr(test, utoipa::path(get, path = "/federate", params(SeriesParams),
    responses((status = 200, description = "The samples", body = String, content_type = "text/plain"),
        (status = 400, description = "The request is not valid", body = super::ErrorResponse))))]
pub(crate) async fn federate(request: PrometheusRequest) -> Response {
    let PrometheusRequest { context, params } = request;
    let result = context
        .query(move |reader| federation_text(reader, &params).map_err(to_problem))
        .await;
    let content_type = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    to_response(result.map(|response| (content_type, response).into_response()))
}

/// Deletes the samples of the matching series from `start` to `end`, and at most until now.
///
/// Samples that are sent later for these series and times are refused.
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/admin/tsdb/delete_series", params(SeriesParams),
    responses((status = 204, description = "No query returns the samples any more"),
        (status = 400, description = "The request is not valid", body = super::ErrorResponse))))]
pub(crate) async fn delete_series(
    AuthenticatedStore(store): AuthenticatedStore,
    request: PrometheusRequest,
) -> Response {
    let deleted = async {
        let params = request.params;
        required("match[]", params.get_all("match[]").next()).map_err(to_problem)?;
        let times = params.time_range().map_err(to_problem)?;
        let selectors = params.get_all("match[]").map(str::to_owned).collect();
        store.series().delete(selectors, times).await?;
        Ok::<_, Problem>(StatusCode::NO_CONTENT.into_response())
    };
    to_response(deleted.await)
}

/// The same as with POST.
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/admin/tsdb/delete_series", params(SeriesParams),
    responses((status = 204, description = "No query returns the samples any more"),
        (status = 400, description = "The request is not valid", body = super::ErrorResponse))))]
pub(crate) async fn put_delete_series(
    store: AuthenticatedStore,
    request: PrometheusRequest,
) -> Response {
    delete_series(store, request).await
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TargetList<'a> {
    active_targets: Vec<ActiveTarget<'a>>,
    dropped_targets: [(); 0],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ActiveTarget<'a> {
    discovered_labels: &'a Labels,
    labels: &'a Labels,
    scrape_pool: &'a str,
    scrape_url: &'a str,
    global_url: &'a str,
    last_error: &'a str,
    last_scrape: String,
    last_scrape_duration: f64,
    health: &'static str,
    scrape_interval: String,
    scrape_timeout: String,
    /// The producer that scrapes the target. Prometheus does not have this field.
    producer: &'a str,
}

impl<'a> From<&'a ScrapedTarget> for ActiveTarget<'a> {
    fn from(target: &'a ScrapedTarget) -> Self {
        let description = &target.description;
        let duration = |ms| {
            humantime::format_duration(Duration::from_millis(ms))
                .to_string()
                .replace(' ', "")
        };
        Self {
            discovered_labels: &description.discovered_labels,
            labels: &target.labels,
            scrape_pool: &description.pool,
            scrape_url: &description.url,
            global_url: &description.url,
            last_error: &description.error,
            last_scrape: jiff::Timestamp::from_millisecond(target.last_scrape_ms)
                .unwrap_or_default()
                .to_string(),
            last_scrape_duration: target.last_scrape_seconds,
            health: if target.is_up { "up" } else { "down" },
            scrape_interval: duration(description.interval_ms),
            scrape_timeout: duration(description.timeout_ms),
            producer: &description.producer,
        }
    }
}

fn put_targets(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let state = params.get_all("state").next().unwrap_or("any");
    let has_active = state.eq_ignore_ascii_case("any") || state.eq_ignore_ascii_case("active");
    let pool = params.get_all("scrapePool").next();

    let targets = if has_active {
        reader.targets()?
    } else {
        Vec::new()
    };
    let selected = targets
        .iter()
        .filter(|target| pool.is_none_or(|pool| pool == target.description.pool));
    put(
        out,
        &TargetList {
            active_targets: selected.map(ActiveTarget::from).collect(),
            dropped_targets: [],
        },
    );
    Ok(())
}

fn put_scrape_pools(
    reader: &HistoryReader,
    _: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let mut pools: Vec<_> = reader
        .targets()?
        .into_iter()
        .map(|target| target.description.pool)
        .collect();
    pools.sort_unstable();
    pools.dedup();
    put(out, &BTreeMap::from([("scrapePools", pools)]));
    Ok(())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Cardinality {
    head_stats: HeadStats,
    series_count_by_metric_name: Vec<NamedCount>,
    label_value_count_by_label_name: Vec<NamedCount>,
    memory_in_bytes_by_label_name: Vec<NamedCount>,
    series_count_by_label_value_pair: Vec<NamedCount>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HeadStats {
    num_series: usize,
    num_label_pairs: usize,
    min_time: i64,
    max_time: i64,
}

#[derive(Serialize)]
struct NamedCount {
    name: String,
    value: usize,
}

/// Returns the `limit` items with the highest counts.
fn highest<T: Ord>(
    counts: impl IntoIterator<Item = (T, usize)>,
    limit: usize,
    name: impl Fn(T) -> String,
) -> Vec<NamedCount> {
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_unstable_by(|one, other| other.1.cmp(&one.1).then_with(|| one.0.cmp(&other.0)));
    let named = |(item, value)| NamedCount {
        name: name(item),
        value,
    };
    counts.into_iter().take(limit).map(named).collect()
}

fn put_cardinality(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let limit = if params.get_all("limit").next().is_some() {
        params.limit()?
    } else {
        DEFAULT_TOP_COUNT
    };
    let now_ms = reader.now_ms();
    let mut series = reader.series(&[], now_ms - ACTIVE_MS..=now_ms)?;
    series.sort_unstable_by(|one, other| one.encoded().cmp(other.encoded()));
    series.dedup();

    let mut by_pair = BTreeMap::<(&str, &str), usize>::new();
    for labels in &series {
        let before = by_pair.len();
        for pair in labels.iter() {
            *by_pair.entry(pair).or_default() += 1;
        }
        reader
            .budget()
            .charge((by_pair.len() - before) * 3 * size_of::<((&str, &str), usize)>())?;
    }

    let mut values_by_name = BTreeMap::<&str, usize>::new();
    let mut bytes_by_name = BTreeMap::<&str, usize>::new();
    for (&(name, value), count) in &by_pair {
        *values_by_name.entry(name).or_default() += 1;
        // Prometheus also counts a byte for the length of each.
        *bytes_by_name.entry(name).or_default() += (name.len() + value.len() + 2) * count;
    }
    let by_metric = by_pair
        .iter()
        .filter(|((name, _), _)| *name == NAME)
        .map(|(&(_, metric), &count)| (metric, count));

    put(
        out,
        &Cardinality {
            head_stats: HeadStats {
                num_series: series.len(),
                num_label_pairs: by_pair.len(),
                min_time: now_ms - ACTIVE_MS,
                max_time: now_ms,
            },
            series_count_by_metric_name: highest(by_metric, limit, str::to_owned),
            label_value_count_by_label_name: highest(values_by_name, limit, str::to_owned),
            memory_in_bytes_by_label_name: highest(bytes_by_name, limit, str::to_owned),
            series_count_by_label_value_pair: highest(by_pair, limit, |(name, value)| {
                format!("{name}={value}")
            }),
        },
    );
    Ok(())
}

/// Native histograms are left out, because the text format cannot express them.
fn federation_text(reader: &HistoryReader, params: &QueryParams) -> Result<Vec<u8>, Error> {
    let now_ms = reader.now_ms();
    let mut samples = BTreeMap::new();
    for matchers in params.selectors(reader.budget())? {
        for (labels, sample) in reader.last_samples(&matchers, now_ms - LOOKBACK_MS + 1..=now_ms)? {
            samples.insert((labels.get(NAME).to_owned(), labels), sample);
        }
    }

    let mut out = Vec::new();
    let mut previous_name = "";
    for ((name, labels), sample) in &samples {
        let Some(value) = sample.value.float() else {
            continue;
        };
        if is_too_large(&out) {
            break;
        }

        let mut line = String::new();
        if std::mem::replace(&mut previous_name, name) != name {
            put_text(&mut line, name, std::iter::empty());
            line = format!(
                "# TYPE {} untyped\n",
                line.trim_start_matches('{').trim_end_matches('}')
            );
        }
        // Without an instance, the series would get that of this broker from a server that scrapes it.
        let missing_instance = labels
            .get("instance")
            .is_empty()
            .then_some(("instance", ""));
        put_text(
            &mut line,
            name,
            labels
                .iter()
                .filter(|(label, _)| *label != NAME)
                .chain(missing_instance),
        );
        line += &format!(" {} {}\n", format_float(value), sample.ms);
        out.extend(line.bytes());
    }
    check_size(&out)?;
    Ok(out)
}
