//! The special values and the text form of floats in samples.

/// The value of a staleness marker, which ends a series. It is a NaN with the bits that Prometheus uses.
pub const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// Whether a value is the staleness marker, and not another NaN.
#[inline]
#[must_use]
pub const fn is_stale(value: f64) -> bool {
    value.to_bits() == STALE.to_bits()
}

/// Formats a number as Prometheus does in labels and responses: without an exponent, and `+Inf` for infinity.
#[must_use]
pub fn format_float(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    }
}
