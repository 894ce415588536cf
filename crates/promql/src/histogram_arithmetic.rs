//! Adds and subtracts native histograms, with the annotations that PromQL demands.

use aklight_common::histogram::Histogram;

use crate::data::Annotations;

pub const MIXED_SCHEMAS: &str =
    "a result was left out, because it would combine exponential and custom buckets";

/// Returns `one + factor * other`, unless the histograms are not compatible.
pub fn add(
    one: &Histogram,
    other: &Histogram,
    factor: f64,
    annotations: &mut Annotations,
) -> Option<Histogram> {
    if one.is_custom() != other.is_custom() {
        annotations.warn(MIXED_SCHEMAS);
    } else if one.bounds != other.bounds {
        annotations.info(
            "histograms with different custom buckets were reduced to the bounds that they share",
        );
    }
    one.add(other, factor)
}
