//! Turns the points of OTLP into samples of series, as Prometheus does.
//!
//! | OTLP | series |
//! |---|---|
//! | `service.namespace` and `service.name` | the label `job` |
//! | `service.instance.id`, or else the names of the host, pod and container and the process id | the label `instance` |
//! | attributes of the resource that may distinguish it from another with that job and instance | labels of all its series |
//! | all other attributes of the resource than those for `job` and `instance` | the labels of `target_info` |
//! | the name and the version of the scope, if two scopes have a metric of the same name | `otel_scope_name` and `otel_scope_version` |
//! | a gauge or a sum | one series |
//! | a histogram | `…_bucket` for each bound `le`, `…_sum` and `…_count` |
//! | an exponential histogram | a native histogram |
//! | a summary | a series for each `quantile`, `…_sum` and `…_count` |

use std::borrow::Cow;
use std::ops::Range;

use aklight_common::histogram::{BUCKETS_MAX, BucketCount, EXPONENTIAL_SCHEMAS, Histogram};
use aklight_common::labels::NAME;
use aklight_common::sample::{self, STALE, format_float};
use aklight_common::series::{LABELS_BYTES_MAX, MetricType, SeriesError, sanitized};
use aklight_store::history::{Point, SampleBatch};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use foldhash::HashMap;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::exponential_histogram_data_point::Buckets;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::{AsDouble, AsInt};
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, DataPointFlags, ExponentialHistogramDataPoint, Gauge,
    HistogramDataPoint, Metric, Sum, SummaryDataPoint,
};
use serde_json::Value;

use super::{ExportRequest, ResourceMetrics, StartTimes, names, parse_metric, parse_name};
use crate::ingest::too_large;
use crate::problem::Problem;

/// The attributes of a resource that become `job` and `instance`.
const IDENTITY_KEYS: [&str; 3] = ["service.namespace", "service.name", "service.instance.id"];

/// The attributes that make up the label `instance` if the resource has no `service.instance.id`. The host name alone
/// is not enough, because an OpenTelemetry collector reports on many containers of one host.
const INSTANCE_ATTRIBUTES: [&str; 6] = [
    "host.name",
    "k8s.namespace.name",
    "k8s.pod.name",
    "k8s.container.name",
    "container.name",
    "process.pid",
];

/// The beginnings of the attributes that only describe a process or a host. They never become labels of its series.
const DESCRIPTIVE_PREFIXES: &str = "telemetry. otel. os. process. webengine. browser. host.arch host.cpu. host.image. \
    host.ip host.mac host.type container.command container.image. container.label. container.runtime";

/// The namespaces of the semantic conventions that say where a service runs. `service.instance.id` is unique, so they
/// become labels only without it. Other namespaces name what a collector observes, such as a database.
const LOCATION_PREFIXES: &str =
    "service. deployment. host. device. container. k8s. cloud. faas. aws. azure. gcp. heroku.";

/// An attribute of a resource with a longer value is a description, and does not become a label of all its series.
const PROMOTED_BYTES_MAX: usize = 256;

/// The maximum number of labels that are copied to several samples.
const SHARED_LABELS_MAX: usize = 1800;

const OVERLAP: &str = "two processes send the same series (set service.instance.id)";

/// The most buckets of one sign that are read from an exponential histogram. Reducing its scale may merge them.
const FINE_BUCKETS_MAX: usize = BUCKETS_MAX << 4;

type Labels<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// What is known about a request besides its content.
#[derive(Clone, Copy)]
pub(super) struct RequestContext<'a> {
    pub is_json: bool,
    pub account: &'a str,
    pub start_times: &'a StartTimes,
}

/// Adds the data points of one OTLP resource, such as a service instance, to the batch.
struct ResourceConverter<'a> {
    batch: &'a mut SampleBatch,
    request: RequestContext<'a>,
    /// The labels `job` and `instance`, as far as the resource has them.
    source: Labels<'a>,
    /// The labels that the resource and the current scope add to a point which does not have them.
    inherited: Labels<'a>,
    /// The index of the current point in the request.
    ordinal: usize,
    newest_ns: u64,
}

/// The data that all samples of one point share.
struct PointContext<'a> {
    name: &'a str,
    labels: Labels<'a>,
    /// The start and the end of the point's period, in Unix nanoseconds.
    period_ns: Range<u64>,
    temporality: AggregationTemporality,
    is_stale: bool,
}

/// One of the samples that a data point becomes.
struct PointSample {
    /// The suffix of the metric's name, such as `_bucket`.
    suffix: &'static str,
    /// The label `le` or `quantile`, with its value.
    extra_label: Option<(&'static str, f64)>,
    value: sample::Value,
}

impl PointSample {
    fn new(suffix: &'static str, value: sample::Value) -> Self {
        Self {
            suffix,
            extra_label: None,
            value,
        }
    }

    fn with_label(mut self, name: &'static str, number: f64) -> Self {
        self.extra_label = Some((name, number));
        self
    }
}

pub(super) fn add(
    request: &ExportRequest,
    context: RequestContext<'_>,
    batch: &mut SampleBatch,
) -> Result<(), Problem> {
    let mut ordinal = 0;
    for resource in &request.resource_metrics {
        let attributes = resource
            .resource
            .as_ref()
            .map_or(&[][..], |resource| &resource.attributes);
        let ResourceIdentity {
            job,
            instance,
            has_id,
        } = ResourceIdentity::new(attributes);
        let source = [
            ("job".into(), Cow::from(job)),
            ("instance".into(), instance),
        ]
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .collect();

        let promoted = attributes
            .iter()
            .filter(|attribute| is_promoted(attribute, has_id));
        let inherited = to_labels(promoted);
        let mut converter = ResourceConverter {
            batch,
            request: context,
            source,
            inherited,
            ordinal,
            newest_ns: 0,
        };
        converter.add_scopes(resource)?;
        converter.add_target_info(attributes)?;
        ordinal = converter.ordinal;
    }
    Ok(())
}

/// What sends the metrics or the logs of a resource.
pub(super) struct ResourceIdentity<'a> {
    pub(super) job: String,
    pub(super) instance: Cow<'a, str>,
    /// Whether the resource has a `service.instance.id`.
    has_id: bool,
}

impl<'a> ResourceIdentity<'a> {
    pub(super) fn new(attributes: &'a [KeyValue]) -> Self {
        let find = |key| {
            attributes
                .iter()
                .find(|attribute| attribute.key == key)
                .map(to_text)
                .filter(|text| !text.is_empty())
        };
        let [namespace, name, id] = IDENTITY_KEYS.map(find);
        let job_parts: Vec<_> = [namespace, name].into_iter().flatten().collect();
        let from_location = || {
            let parts: Vec<_> = INSTANCE_ATTRIBUTES.into_iter().filter_map(find).collect();
            parts.join(":").into()
        };
        Self {
            job: job_parts.join("/"),
            has_id: id.is_some(),
            instance: id.unwrap_or_else(from_location),
        }
    }
}

/// Whether an attribute of a resource becomes a label of all its series. `has_id` is whether the resource has a
/// `service.instance.id`.
fn is_promoted(attribute: &KeyValue, has_id: bool) -> bool {
    let has_prefix = |prefixes: &str| {
        prefixes
            .split(' ')
            .any(|prefix| attribute.key.starts_with(prefix))
    };
    let is_implied_by_instance = has_id && has_prefix(LOCATION_PREFIXES);
    !is_implied_by_instance
        && !IDENTITY_KEYS.contains(&&*attribute.key)
        && !has_prefix(DESCRIPTIVE_PREFIXES)
        && to_text(attribute).len() <= PROMOTED_BYTES_MAX
}

/// Returns the labels that all samples of a point have: its own, the inherited ones that it does not override, and
/// those of its source.
fn point_labels<'a>(
    own: &'a Labels<'_>,
    inherited: &'a Labels<'_>,
    source: &'a Labels<'_>,
) -> Vec<(&'a str, &'a str)> {
    let source_has = |name: &str| source.iter().any(|label| label.0 == name);
    let inherited = inherited
        .iter()
        .filter(|(name, _)| own.binary_search_by(|label| label.0.cmp(name)).is_err());
    own.iter()
        .chain(inherited)
        .map(|(name, value)| match &**name {
            "job" if source_has(name) => ("exported_job", &**value),
            "instance" if source_has(name) => ("exported_instance", &**value),
            name => (name, &**value),
        })
        .chain(source.iter().map(|(name, value)| (&**name, &**value)))
        .collect()
}

/// Converts attributes to labels. If several keys become one name, as `a.b` and `a_b` do, their values are joined with
/// `;` in the order of the keys, as OpenTelemetry's specification of Prometheus compatibility requires.
fn to_labels<'a>(attributes: impl IntoIterator<Item = &'a KeyValue>) -> Labels<'a> {
    let mut pairs: Vec<_> = attributes
        .into_iter()
        .map(|attribute| (sanitized(&attribute.key), attribute))
        .collect();
    pairs.sort_by(|(one, a), (other, b)| (one, &a.key).cmp(&(other, &b.key)));

    let mut labels: Labels<'a> = pairs
        .into_iter()
        .map(|(name, attribute)| (name, to_text(attribute)))
        .collect();
    labels.dedup_by(|(name, value), (first, values)| {
        if name == first {
            values.to_mut().extend([";", value]);
        }
        name == first
    });
    labels
}

fn to_text(attribute: &KeyValue) -> Cow<'_, str> {
    match &attribute.value {
        Some(AnyValue {
            value: Some(any_value::Value::StringValue(text)),
        }) => text.into(),
        other => match other.as_ref().and_then(to_json) {
            Some(Value::String(text)) => text.into(),
            other => other.map_or("".into(), |json| json.to_string().into()),
        },
    }
}

pub(super) fn to_json(value: &AnyValue) -> Option<Value> {
    use any_value::Value::*;

    let entry = |attribute: &KeyValue| {
        (
            attribute.key.clone(),
            attribute.value.as_ref().and_then(to_json),
        )
    };
    Some(match value.value.as_ref()? {
        StringValue(text) => text.as_str().into(),
        BoolValue(flag) => (*flag).into(),
        IntValue(number) => (*number).into(),
        DoubleValue(number) => (*number).into(),
        BytesValue(bytes) => BASE64_STANDARD.encode(bytes).into(),
        ArrayValue(array) => array.values.iter().map(to_json).collect(),
        KvlistValue(map) => map.values.iter().map(entry).collect(),
        // Only profiles have the string table to which this index refers.
        StringValueStrindex(_) => return None,
    })
}

/// Converts an exponential histogram. Its bucket `i` begins where the native bucket `i` ends. A scale that native
/// histograms lack is reduced to their finest one, whose buckets are 0.3 % wide.
fn to_native(point: &ExponentialHistogramDataPoint) -> Histogram {
    let mut histogram = Histogram {
        schema: point.scale,
        count: point.count as f64,
        sum: point.sum.unwrap_or_default(),
        zero_threshold: point.zero_threshold,
        zero_count: point.zero_count as f64,
        positive: native_buckets(&point.positive),
        negative: native_buckets(&point.negative),
        ..Histogram::default()
    };

    // A histogram with more buckets than were taken keeps its scale, and is then refused for its size.
    if histogram.positive.len().max(histogram.negative.len()) < FINE_BUCKETS_MAX {
        histogram.reduce_schema(*EXPONENTIAL_SCHEMAS.end());
    }
    histogram
}

/// Returns the index and the count of each bucket of one sign that is not empty.
fn native_buckets(buckets: &Option<Buckets>) -> Vec<BucketCount> {
    let buckets = buckets
        .iter()
        .flat_map(|side| (i64::from(side.offset) + 1..).zip(&side.bucket_counts));
    let filled = buckets
        .filter(|(_, count)| **count > 0)
        .take(FINE_BUCKETS_MAX);
    filled
        .map(|(index, count)| BucketCount {
            index: index.try_into().unwrap_or(i32::MAX),
            count: *count as f64,
        })
        .collect::<Vec<_>>()
}

impl<'a> ResourceConverter<'a> {
    fn add_scopes(&mut self, resource: &'a ResourceMetrics) -> Result<(), Problem> {
        let scopes = &resource.scope_metrics;
        let is_json = self.request.is_json;
        // For each name of a metric, the index of its scope, or `None` if several scopes have it.
        let mut owners = HashMap::default();
        if scopes.len() > 1 {
            for (index, scope) in scopes.iter().enumerate() {
                for metric in &scope.metrics {
                    let owner = owners
                        .entry(parse_name(metric, is_json))
                        .or_insert(Some(index));
                    owner.take_if(|owner| scopes[*owner].scope != scope.scope);
                }
            }
        }

        for scope in scopes {
            for metric in &scope.metrics {
                let metric = parse_metric(metric, is_json, &self.batch.budget)?;
                let resource_labels = self.inherited.len();
                if let Some(scope) = &scope.scope
                    && owners.get(&metric.name) == Some(&None)
                {
                    self.inherited.extend([
                        ("otel_scope_name".into(), (&scope.name).into()),
                        ("otel_scope_version".into(), (&scope.version).into()),
                    ]);
                }
                self.add_metric(&metric)?;
                self.inherited.truncate(resource_labels);
            }
        }
        Ok(())
    }

    fn add_metric(&mut self, metric: &Metric) -> Result<(), Problem> {
        let Some(data) = &metric.data else {
            return Ok(());
        };
        let kind = match data {
            Data::Sum(Sum {
                is_monotonic: true, ..
            }) => MetricType::Counter,
            Data::Sum(_) | Data::Gauge(_) => MetricType::Gauge,
            Data::Histogram(_) | Data::ExponentialHistogram(_) => MetricType::Histogram,
            Data::Summary(_) => MetricType::Summary,
        };

        // The unit "1" is dropped from sums. A sum that can decrease becomes a gauge, and a gauge with that unit would
        // wrongly get the suffix `_ratio`.
        let unit = if matches!(data, Data::Sum(_)) && metric.unit == "1" {
            ""
        } else {
            &metric.unit
        };
        let (name, unit) = names::prometheus_name(&metric.name, unit, kind);
        let temporality = match data {
            Data::Sum(sum) => sum.aggregation_temporality(),
            Data::Histogram(histogram) => histogram.aggregation_temporality(),
            Data::ExponentialHistogram(histogram) => histogram.aggregation_temporality(),
            Data::Gauge(_) | Data::Summary(_) => AggregationTemporality::Unspecified,
        };
        let context = |attributes, period_ns, flags: u32| PointContext {
            name: &name,
            labels: to_labels(attributes),
            period_ns,
            temporality,
            is_stale: flags & DataPointFlags::NoRecordedValueMask as u32 != 0,
        };

        match data {
            Data::Gauge(Gauge { data_points }) | Data::Sum(Sum { data_points, .. }) => {
                for point in data_points {
                    let context = context(
                        &point.attributes,
                        point.start_time_unix_nano..point.time_unix_nano,
                        point.flags,
                    );
                    let value = point.value.map(|value| match value {
                        AsDouble(number) => number,
                        AsInt(number) => number as f64,
                    });
                    match value.or(context.is_stale.then_some(STALE)) {
                        Some(value) if value < 0.0 && kind == MetricType::Counter => {
                            self.reject(&name, "a monotonic sum cannot be negative")
                        }
                        Some(value) => {
                            self.add_point(&context, [PointSample::new("", value.into())])?
                        }
                        None => self.reject(&name, "a point needs asDouble or asInt"),
                    }
                }
            }
            Data::Histogram(histogram) => {
                for point in &histogram.data_points {
                    if ![0, point.explicit_bounds.len() + 1].contains(&point.bucket_counts.len()) {
                        self.reject(&name, "a histogram needs one bucket count more than bounds");
                        continue;
                    }

                    let context = context(
                        &point.attributes,
                        point.start_time_unix_nano..point.time_unix_nano,
                        point.flags,
                    );
                    self.add_histogram_point(&context, point)?;
                }
            }
            Data::ExponentialHistogram(histogram) => {
                for point in &histogram.data_points {
                    let context = context(
                        &point.attributes,
                        point.start_time_unix_nano..point.time_unix_nano,
                        point.flags,
                    );
                    self.add_point(&context, [PointSample::new("", to_native(point).into())])?;
                }
            }
            Data::Summary(summary) => {
                for point in &summary.data_points {
                    let context = context(&point.attributes, 0..point.time_unix_nano, point.flags);
                    self.add_summary_point(&context, point)?;
                }
            }
        }
        self.batch.describe(&name, kind, &unit, &metric.description);
        Ok(())
    }

    /// Adds the cumulative buckets, the count and the sum of a histogram with explicit bounds.
    fn add_histogram_point(
        &mut self,
        context: &PointContext<'_>,
        point: &HistogramDataPoint,
    ) -> Result<(), Problem> {
        let finite = point
            .explicit_bounds
            .iter()
            .zip(&point.bucket_counts)
            .filter(|(bound, _)| bound.is_finite());
        let cumulative = finite.scan(0.0, |total, (bound, count)| {
            *total += *count as f64;
            Some((*bound, *total))
        });
        let buckets =
            cumulative
                .chain([(f64::INFINITY, point.count as f64)])
                .map(|(bound, count)| {
                    PointSample::new("_bucket", count.into()).with_label("le", bound)
                });
        let totals = [PointSample::new("_count", (point.count as f64).into())]
            .into_iter()
            .chain(point.sum.map(|sum| PointSample::new("_sum", sum.into())));
        self.add_point(context, buckets.chain(totals))
    }

    /// Adds the quantiles, the sum and the count of a summary.
    fn add_summary_point(
        &mut self,
        context: &PointContext<'_>,
        point: &SummaryDataPoint,
    ) -> Result<(), Problem> {
        let quantiles = point.quantile_values.iter().map(|quantile| {
            PointSample::new("", quantile.value.into()).with_label("quantile", quantile.quantile)
        });
        let totals = [
            PointSample::new("_sum", point.sum.into()),
            PointSample::new("_count", (point.count as f64).into()),
        ];
        self.add_point(context, quantiles.chain(totals))
    }

    fn reject(&mut self, name: &str, reason: &str) {
        self.ordinal += 1;
        self.batch.rejections.add(reason, name, [self.ordinal]);
    }

    /// Adds the samples of one point. Each sample is given as a suffix for the metric's name, an optional extra label,
    /// and a value.
    fn add_point(
        &mut self,
        context: &PointContext<'_>,
        samples: impl IntoIterator<Item = PointSample>,
    ) -> Result<(), Problem> {
        let PointContext {
            name,
            temporality,
            is_stale,
            ..
        } = *context;
        let start_ns = context.period_ns.start;
        let end_ns = context.period_ns.end;
        self.ordinal += 1;
        self.newest_ns = self.newest_ns.max(end_ns);

        // The sizes are checked first, because the work below is repeated for each point and each sample.
        if self.inherited.len() > SHARED_LABELS_MAX {
            return Err(too_large());
        }
        if !(1..LABELS_BYTES_MAX).contains(&name.len()) || context.labels.len() > SHARED_LABELS_MAX
        {
            let error = if name.is_empty() {
                SeriesError::NoName
            } else {
                SeriesError::TooLong
            };
            self.batch
                .rejections
                .add(&error.to_string(), name, [self.ordinal]);
            return Ok(());
        }

        let shared = point_labels(&context.labels, &self.inherited, &self.source);

        let is_checked = temporality == AggregationTemporality::Cumulative
            && shared
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>()
                <= LABELS_BYTES_MAX;
        if is_checked
            && !self.request.start_times.admit(
                &(self.request.account, name, &shared),
                start_ns,
                end_ns,
            )
        {
            self.batch.rejections.add(OVERLAP, name, [self.ordinal]);
            return Ok(());
        }

        let delta = (temporality == AggregationTemporality::Delta).then_some((start_ns, end_ns));
        // A delta without a value adds nothing to its total.
        if delta.is_some() && is_stale {
            return Ok(());
        }

        for PointSample {
            suffix,
            extra_label,
            value,
        } in samples
        {
            let name = Cow::from(name) + suffix;
            let extra_label = extra_label.map(|(name, number)| (name, format_float(number)));
            let extra_label = extra_label
                .iter()
                .map(|(name, value)| (*name, value.as_str()));
            let mut labels = shared
                .iter()
                .copied()
                .chain([(NAME, &*name)])
                .chain(extra_label)
                .collect();
            let point = Point {
                ms: (end_ns / 1_000_000).cast_signed(),
                value: if is_stale { STALE.into() } else { value },
                ordinal: self.ordinal,
                delta,
            };
            crate::ingest::add(self.batch, &mut labels, &[point])?;
        }
        Ok(())
    }

    /// Adds the series that describes the resource. Long attributes, such as a command line, are left out.
    fn add_target_info(&mut self, attributes: &[KeyValue]) -> Result<(), Problem> {
        let mut labels = to_labels(
            attributes
                .iter()
                .filter(|attribute| !IDENTITY_KEYS.contains(&attribute.key.as_str())),
        );
        labels.sort_by_key(|(name, value)| name.len() + value.len());

        let mut bytes = 0;
        labels.retain(|(name, value)| {
            bytes += name.len() + value.len() + r#""":"","#.len();
            bytes <= LABELS_BYTES_MAX / 2
        });
        if labels.is_empty() || self.newest_ns == 0 {
            return Ok(());
        }

        self.inherited.clear();
        let name = "target_info";
        let context = PointContext {
            name,
            labels,
            period_ns: 0..self.newest_ns,
            temporality: AggregationTemporality::Unspecified,
            is_stale: false,
        };
        self.add_point(&context, [PointSample::new("", 1.0.into())])?;
        self.batch.describe(
            name,
            MetricType::Gauge,
            "",
            "The attributes of an OpenTelemetry resource.",
        );
        Ok(())
    }
}
