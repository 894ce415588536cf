//! Turns the points of OTLP into samples of series, as Prometheus does.
//!
//! | OTLP | series |
//! |---|---|
//! | `service.namespace` and `service.name` | the label `job` |
//! | `service.instance.id`, or else the names of the host, pod and container and the process id | the label `instance` |
//! | the other attributes of the resource | the labels of `target_info` |
//! | a gauge or a sum | one series |
//! | a histogram | `…_bucket` for each bound `le`, `…_sum` and `…_count` |
//! | an exponential histogram | the same, with powers of two as bounds |
//! | a summary | a series for each `quantile`, `…_sum` and `…_count` |

use std::borrow::Cow;
use std::ops::RangeInclusive;

use aklight_common::series::{
    DESCRIPTION_BYTES_MAX, MetricFamily, MetricType, SeriesError, sanitized,
};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::{AsDouble, AsInt};
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, DataPointFlags, ExponentialHistogramDataPoint, Gauge, Metric, Sum,
};
use serde_json::Value;

use super::{ExportRequest, names};
use crate::ingest::batch::{Point, SampleBatch};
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

/// The bucket bounds of exponential histograms are 2 to these powers. 2^-10 seconds is about a millisecond, and 2^30
/// bytes is a GiB.
const EXPONENTS: RangeInclusive<i32> = -10..=30;

type Labels<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// Adds the data points of one OTLP resource, such as a service instance, to the batch.
struct ResourceConverter<'a> {
    batch: &'a mut SampleBatch,
    job: String,
    instance: String,
    /// The index of the current point in the request.
    ordinal: usize,
    newest_ms: u64,
}

/// The data that all samples of one point share.
struct PointContext<'a> {
    family: MetricFamily<'a>,
    labels: Labels<'a>,
    ts_ms: u64,
    is_stale: bool,
    /// The start and the end of the point's period if it is a delta, in nanoseconds.
    delta_ns: Option<(u64, u64)>,
}

pub(super) fn add(
    request: &ExportRequest,
    decode: impl Fn(&[u8]) -> Result<Metric, Problem>,
    batch: &mut SampleBatch,
) -> Result<(), Problem> {
    let mut ordinal = 0;
    for resource_metrics in &request.resource_metrics {
        let attributes = resource_metrics.resource.as_ref().map_or(&[][..], |it| &it.attributes);
        let find = |key| {
            attributes.iter().find(|it| it.key == key).map(to_text).filter(|it| !it.is_empty())
        };
        let [namespace, name, instance] = IDENTITY_KEYS.map(find);
        let job = [namespace, name].into_iter().flatten().collect::<Vec<_>>().join("/");
        let fallback_instance =
            || INSTANCE_ATTRIBUTES.into_iter().filter_map(find).collect::<Vec<_>>().join(":");
        let instance = instance.map_or_else(fallback_instance, Cow::into_owned);
        let mut converter = ResourceConverter { batch, job, instance, ordinal, newest_ms: 0 };
        let mut metrics = resource_metrics.scope_metrics.iter().flat_map(|scope| &scope.metrics);
        metrics.try_for_each(|metric| converter.add_metric(&decode(metric)?))?;
        converter.add_target_info(attributes)?;
        ordinal = converter.ordinal;
    }
    Ok(())
}

/// Converts attributes to labels. If several keys become one name, as `a.b` and `a_b` do, their values are joined with
/// `;` in the order of the keys, as OpenTelemetry's specification of Prometheus compatibility requires.
fn to_labels<'a>(attributes: impl IntoIterator<Item = &'a KeyValue>) -> Labels<'a> {
    let mut pairs: Vec<_> = attributes.into_iter().map(|it| (sanitized(&it.key), it)).collect();
    pairs.sort_by(|(one, a), (other, b)| (one, &a.key).cmp(&(other, &b.key)));
    let mut labels: Labels<'a> = pairs.into_iter().map(|(name, it)| (name, to_text(it))).collect();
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
        Some(AnyValue { value: Some(any_value::Value::StringValue(text)) }) => text.into(),
        other => match other.as_ref().and_then(to_json) {
            Some(Value::String(text)) => text.into(),
            other => other.map_or("".into(), |it| it.to_string().into()),
        },
    }
}

fn to_json(value: &AnyValue) -> Option<Value> {
    use any_value::Value::*;
    let entry = |it: &KeyValue| (it.key.clone(), it.value.as_ref().and_then(to_json));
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

/// Merges the buckets of an exponential histogram into buckets whose bounds are powers of two. Returns the bound and
/// the count of each. The first bucket also counts all smaller values.
///
/// The original bounds differ from point to point, but `sum by (le)` needs the same bounds in every series.
fn log2_buckets(point: &ExponentialHistogramDataPoint) -> Vec<(f64, f64)> {
    let (offset, counts) =
        point.positive.as_ref().map_or((0, &[][..]), |it| (it.offset, &it.bucket_counts));
    let mut buckets: Vec<_> = EXPONENTS.map(|power| (f64::from(power).exp2(), 0.0)).collect();
    buckets[0].1 =
        (point.count as f64 - counts.iter().map(|count| *count as f64).sum::<f64>()).max(0.0);
    for (index, count) in (i64::from(offset)..).zip(counts) {
        let power = ((index + 1) as f64 / f64::from(point.scale).exp2()).ceil();
        if let Some((_, sum)) = buckets.get_mut((power - f64::from(*EXPONENTS.start())) as usize) {
            *sum += *count as f64;
        }
    }
    buckets
}

impl ResourceConverter<'_> {
    fn add_metric(&mut self, metric: &Metric) -> Result<(), Problem> {
        let Some(data) = &metric.data else { return Ok(()) };
        let kind = match data {
            Data::Sum(Sum { is_monotonic: true, .. }) => MetricType::Counter,
            Data::Sum(_) | Data::Gauge(_) => MetricType::Gauge,
            Data::Histogram(_) | Data::ExponentialHistogram(_) => MetricType::Histogram,
            Data::Summary(_) => MetricType::Summary,
        };
        // The unit "1" is dropped from sums. A sum that can decrease becomes a gauge, and a gauge with that unit would
        // wrongly get the suffix `_ratio`.
        let unit =
            if matches!(data, Data::Sum(_)) && metric.unit == "1" { "" } else { &metric.unit };
        let (name, unit) = names::prometheus_name(&metric.name, unit, kind);
        let family = MetricFamily { name: &name, kind, unit: &unit };
        let temporality = match data {
            Data::Sum(it) => it.aggregation_temporality,
            Data::Histogram(it) => it.aggregation_temporality,
            Data::ExponentialHistogram(it) => it.aggregation_temporality,
            Data::Gauge(_) | Data::Summary(_) => AggregationTemporality::Unspecified as i32,
        };
        let context = |attributes, (start, nanos): (u64, u64), flags: u32| PointContext {
            family,
            labels: to_labels(attributes),
            ts_ms: nanos / 1_000_000,
            is_stale: flags & DataPointFlags::NoRecordedValueMask as u32 != 0,
            delta_ns: (temporality == AggregationTemporality::Delta as i32)
                .then_some((start, nanos)),
        };
        match data {
            Data::Gauge(Gauge { data_points }) | Data::Sum(Sum { data_points, .. }) => {
                for it in data_points {
                    let period = (it.start_time_unix_nano, it.time_unix_nano);
                    let context = context(&it.attributes, period, it.flags);
                    let value = it.value.map(|value| match value {
                        AsDouble(number) => number,
                        AsInt(number) => number as f64,
                    });
                    match value.or(context.is_stale.then_some(f64::NAN)) {
                        Some(value) if value < 0.0 && kind == MetricType::Counter => {
                            self.reject(&context, "a monotonic sum cannot be negative");
                        }
                        Some(value) => self.add_point(&context, [("", None, value)])?,
                        None => self.reject(&context, "a point needs asDouble or asInt"),
                    }
                }
            }
            Data::Histogram(histogram) => {
                for it in &histogram.data_points {
                    let period = (it.start_time_unix_nano, it.time_unix_nano);
                    let context = context(&it.attributes, period, it.flags);
                    if ![0, it.explicit_bounds.len() + 1].contains(&it.bucket_counts.len()) {
                        let reason = "a histogram needs one bucket count more than bounds";
                        self.reject(&context, reason);
                        continue;
                    }
                    let buckets = it.explicit_bounds.iter().zip(&it.bucket_counts);
                    let buckets = buckets.map(|(bound, n)| (*bound, *n as f64));
                    self.add_histogram(&context, buckets, it.count, it.sum)?;
                }
            }
            Data::ExponentialHistogram(histogram) => {
                for it in &histogram.data_points {
                    let period = (it.start_time_unix_nano, it.time_unix_nano);
                    let context = context(&it.attributes, period, it.flags);
                    self.add_histogram(&context, log2_buckets(it).into_iter(), it.count, it.sum)?;
                }
            }
            Data::Summary(summary) => {
                for it in &summary.data_points {
                    let context = context(&it.attributes, (0, it.time_unix_nano), it.flags);
                    let quantiles = it.quantile_values.iter();
                    let quantiles =
                        quantiles.map(|it| ("", Some(("quantile", it.quantile)), it.value));
                    let totals = [("_sum", None, it.sum), ("_count", None, it.count as f64)];
                    self.add_point(&context, quantiles.chain(totals))?;
                }
            }
        }
        Ok(())
    }

    fn reject(&mut self, context: &PointContext<'_>, reason: &str) {
        self.ordinal += 1;
        self.batch.rejections.add(reason, context.family.name, [self.ordinal]);
    }

    /// Adds a histogram. Each bucket is given as its upper bound and its count, which is not cumulative.
    fn add_histogram(
        &mut self,
        context: &PointContext<'_>,
        buckets: impl Iterator<Item = (f64, f64)>,
        count: u64,
        sum: Option<f64>,
    ) -> Result<(), Problem> {
        let finite =
            buckets.filter(|(bound, _)| bound.is_finite()).scan(0.0, |total, (bound, n)| {
                *total += n;
                Some((bound, *total))
            });
        let buckets = finite.chain([(f64::INFINITY, count as f64)]);
        let buckets = buckets.map(|(bound, count)| ("_bucket", Some(("le", bound)), count));
        let totals =
            [("_count", None, count as f64)].into_iter().chain(sum.map(|sum| ("_sum", None, sum)));
        self.add_point(context, buckets.chain(totals))
    }

    /// Adds the samples of one point. Each sample is given as a suffix for the metric's name, an optional extra label,
    /// and a value.
    fn add_point(
        &mut self,
        context: &PointContext<'_>,
        samples: impl IntoIterator<Item = (&'static str, Option<(&'static str, f64)>, f64)>,
    ) -> Result<(), Problem> {
        let PointContext { family, ts_ms, .. } = *context;
        (self.ordinal, self.newest_ms) = (self.ordinal + 1, self.newest_ms.max(ts_ms));
        // The name is checked before it is copied for each sample.
        if !(1..DESCRIPTION_BYTES_MAX).contains(&family.name.len()) {
            let error =
                if family.name.is_empty() { SeriesError::NoName } else { SeriesError::TooLong };
            self.batch.rejections.add(&error.to_string(), family.name, [self.ordinal]);
            return Ok(());
        }
        for (suffix, extra_label, value) in samples {
            let name = Cow::from(family.name) + suffix;
            let extra_label =
                extra_label.map(|(name, number)| (name, number.to_string().replace("inf", "+Inf")));
            let mut labels = Vec::with_capacity(context.labels.len() + 3);
            labels.extend(context.labels.iter().map(|(name, value)| (&**name, &**value)));
            let source = [("job", self.job.as_str()), ("instance", &self.instance)];
            labels.extend(source.into_iter().filter(|(_, value)| !value.is_empty()));
            labels.extend(extra_label.iter().map(|(name, value)| (*name, value.as_str())));
            let unit = if matches!(suffix, "_bucket" | "_count") { "" } else { family.unit };
            let delta = context.delta_ns.map(|(start, end)| {
                crc32c::crc32c([start, end, value.to_bits()].map(u64::to_le_bytes).as_flattened())
            });
            let value = Some(value).filter(|_| !context.is_stale);
            let point = Point { ts_ms, value, ordinal: self.ordinal, delta };
            self.batch.add(MetricFamily { name: &name, unit, ..family }, labels, vec![point])?;
        }
        Ok(())
    }

    /// Adds the series that describes the resource. Long attributes, such as a command line, are left out.
    fn add_target_info(&mut self, attributes: &[KeyValue]) -> Result<(), Problem> {
        let mut labels =
            to_labels(attributes.iter().filter(|it| !IDENTITY_KEYS.contains(&it.key.as_str())));
        labels.sort_by_key(|(name, value)| name.len() + value.len());
        let mut bytes = 0;
        labels.retain(|(name, value)| {
            bytes += name.len() + value.len() + r#""":"","#.len();
            bytes <= DESCRIPTION_BYTES_MAX / 2
        });
        if labels.is_empty() || self.newest_ms == 0 {
            return Ok(());
        }
        let family = MetricFamily { name: "target_info", kind: MetricType::Gauge, unit: "" };
        let ts_ms = self.newest_ms;
        let context = PointContext { family, labels, ts_ms, is_stale: false, delta_ns: None };
        self.add_point(&context, [("", None, 1.0)])
    }
}
