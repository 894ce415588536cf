//! Adds and subtracts native histograms, with the annotations that PromQL demands.

use aklight_common::histogram::Histogram;

use crate::data::Annotations;

pub const MIXED_SCHEMAS: &str =
    "a result was left out, because it would combine exponential and custom buckets";

/// Returns `left + factor * right`, unless the histograms are not compatible.
pub fn add(
    left: &Histogram,
    right: &Histogram,
    factor: f64,
    annotations: &mut Annotations,
) -> Option<Histogram> {
    if left.is_custom() != right.is_custom() {
        annotations.warn(MIXED_SCHEMAS);
    } else if left.bounds != right.bounds {
        annotations.info(
            "histograms with different custom buckets were reduced to the bounds that they share",
        );
    }
    left.add(right, factor)
}
