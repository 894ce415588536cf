//! Decides whether the type of a column can hold a value that is given as text.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use datafusion::arrow::datatypes::{DataType, Field, TimeUnit};
use datafusion::common::exec_datafusion_err;
use datafusion::error::{DataFusionError, Result};

/// The largest exponent that is expanded into digits. No integer or decimal type has more than 76 digits.
const EXPONENT_MAX: usize = 200;

/// The number of characters of a value that an error shows.
const EXCERPT_CHARS_MAX: usize = 100;

/// Returns the text in a form that Arrow parses without loss. Returns an error if the conversion would be lossy.
///
/// Text that is invalid for the type may be returned unchanged, because Arrow rejects it.
pub fn to_lossless<'a>(text: &'a str, column: &Field) -> Result<Cow<'a, str>> {
    use DataType::{
        Date32, Decimal32, Decimal64, Decimal128, Decimal256, Float32, Float64, Int64, Time32,
        Time64, Timestamp,
    };

    let unchanged = |fits: bool| fits.then_some(Cow::Borrowed(text));
    let lossless = match column.data_type() {
        // Arrow would round a number just below the range to the smallest one.
        Int64 => fixed_point(text.trim_ascii(), 0).filter(|digits| digits.parse::<i64>().is_ok()),
        kind if kind.is_integer() => fixed_point(text.trim_ascii(), 0),
        Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => {
            fixed_point(text.trim_ascii(), usize::try_from(*scale).unwrap_or(0))
        }
        Float32 => unchanged(fits_float::<f32>(text.trim_ascii())),
        Float64 => unchanged(fits_float::<f64>(text.trim_ascii())),
        Date32 => {
            let time = text
                .split_once(['T', 't', ' '])
                .map_or("", |(_, time)| time);
            unchanged(!time.contains(|digit: char| ('1'..='9').contains(&digit)))
        }
        Timestamp(unit, _) | Time32(unit) | Time64(unit) => {
            let digits_max = match unit {
                TimeUnit::Second => 0,
                TimeUnit::Millisecond => 3,
                TimeUnit::Microsecond => 6,
                TimeUnit::Nanosecond => 9,
            };
            let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
            let fits = fraction
                .bytes()
                .take_while(u8::is_ascii_digit)
                .skip(digits_max)
                .all(|digit| digit == b'0');
            unchanged(fits)
        }
        _ => unchanged(true),
    };
    lossless.ok_or_else(|| {
        let excerpt: String = text.chars().take(EXCERPT_CHARS_MAX).collect();
        type_mismatch(column, format!("it cannot hold the value {excerpt}"))
    })
}

/// Rejects a number that is evidently not in the unit of its column of dates or timestamps. Unix seconds or
/// milliseconds in a `TIMESTAMP`, which counts nanoseconds, would become a time in January 1970.
pub fn check_time_unit(number: &str, column: &Field) -> Result<()> {
    // The timestamps are those from Unix seconds of 1973 to the next coarser unit in the year 2286. The date is the
    // first day of the year 10000.
    let (wrong_unit_range, unit) = match column.data_type() {
        DataType::Timestamp(TimeUnit::Nanosecond, _) => (1e8..1e16, "nanoseconds"),
        DataType::Timestamp(TimeUnit::Microsecond, _) => (1e8..1e13, "microseconds"),
        DataType::Date32 => (2_932_897.0..f64::INFINITY, "days"),
        _ => return Ok(()),
    };
    if number
        .parse()
        .is_ok_and(|number: f64| wrong_unit_range.contains(&number))
    {
        return Err(exec_datafusion_err!(
            "the column {} reads a number as {unit} since 1970, but {number} has another unit. Declare the column as \
             TIMESTAMP(0) for Unix seconds, as TIMESTAMP(3) for milliseconds, or as BIGINT",
            column.name()
        ));
    }
    Ok(())
}

/// Returns the error for a value that does not fit its column.
pub fn type_mismatch(column: &Field, reason: impl Display) -> DataFusionError {
    exec_datafusion_err!(
        "the column {} has the type {}: {reason}. Declare the column with a type that fits, such as DOUBLE, \
         DECIMAL(38, 9) or VARCHAR, in CREATE OR REPLACE EXTERNAL TABLE",
        column.name(),
        column.data_type()
    )
}

/// Returns a number without an exponent, or `None` if it needs more than `scale` digits after the point.
fn fixed_point(text: &str, scale: usize) -> Option<Cow<'_, str>> {
    if text.bytes().any(|byte| matches!(byte, b'e' | b'E')) {
        let expanded = without_exponent(text)?;
        let number = fixed_point(&expanded, scale)?.into_owned();
        return Some(Cow::Owned(number));
    }
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fits = fraction.bytes().skip(scale).all(|digit| digit == b'0');
    fits.then_some(if scale == 0 { integer } else { text }.into())
}

/// Converts a number such as `-1.25e1` to `-12.5`. The result may have leading or trailing zeros.
fn without_exponent(text: &str) -> Option<String> {
    let (mantissa, exponent) = text.split_once(['e', 'E'])?;
    let exponent: isize = exponent.parse().ok()?;
    let sign_bytes = if mantissa.starts_with(['-', '+']) {
        1
    } else {
        0
    };
    let (sign, mantissa) = mantissa.split_at(sign_bytes);
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [integer, fraction].concat();
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || exponent.unsigned_abs() > EXPONENT_MAX {
        return None;
    }

    let zeros = "0".repeat(exponent.unsigned_abs());
    let padded = format!("{zeros}{digits}{zeros}");
    let point = (zeros.len() + integer.len()).checked_add_signed(exponent)?;
    let (integer, fraction) = padded.split_at(point);
    let integer = integer.trim_start_matches('0');
    let integer = if integer.is_empty() { "0" } else { integer };
    Some(format!("{sign}{integer}.{fraction}"))
}

/// Whether a floating-point type can hold a number. A fraction such as 0.1 is rounded to the nearest value, as in every
/// program. An integer must keep its digits, because it may be an id.
fn fits_float<F: FromStr + Display + Into<f64> + Copy>(text: &str) -> bool {
    let Ok(number) = text.parse::<F>() else {
        return true;
    };
    let digits = text.trim_start_matches(['-', '+', '0']);
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        let number = number.into();
        let is_nonzero = |digit: char| ('1'..='9').contains(&digit);
        // Overflow gives an infinity, and underflow gives zero.
        return (number.is_finite() && number != 0.0) || !mantissa.contains(is_nonzero);
    }

    // Six digits fit every type. A larger number is written by its exact digits, or by the shortest that identify it.
    let is_written_as = |written: String| written.trim_start_matches('-') == digits;
    digits.len() <= 6 || is_written_as(number.to_string()) || is_written_as(format!("{number:.0}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_another_unit_is_refused() {
        for (kind, number, is_accepted) in [
            ("Timestamp(ns)", "1700000000", false),
            ("Timestamp(ns)", "1700000000000000", false),
            ("Timestamp(ns)", "1700000000000000000", true),
            ("Timestamp(ns)", "0", true),
            ("Timestamp(ms)", "1700000000000", true),
            ("Date32", "20240501", false),
            ("Date32", "19844", true),
        ] {
            let column = Field::new("c", kind.parse().expect("a type"), true);
            assert_eq!(
                check_time_unit(number, &column).is_ok(),
                is_accepted,
                "{number} as {kind}"
            );
        }
    }

    #[test]
    fn a_value_is_exact_or_rejected() {
        for (kind, text, expected) in [
            ("Int32", "10.0", Some("10")),
            ("Int64", "-1.25e2", Some("-125")),
            ("Int64", "9007199254740993.0", Some("9007199254740993")),
            ("Int64", "-9223372036854775809", None),
            ("Int32", "9.99", None),
            ("Int32", "1e-3", None),
            ("Int32", "1e999999", None),
            ("Decimal128(10, 2)", "9.990", Some("9.990")),
            ("Decimal128(10, 2)", "5e-2", Some("0.0500")),
            ("Decimal128(10, 2)", "9.999", None),
            ("Float64", "0.1", Some("0.1")),
            ("Float64", "-inf", Some("-inf")),
            (
                "Float64",
                "18446744073709551616",
                Some("18446744073709551616"),
            ),
            (
                "Float64",
                "18446744073709552000",
                Some("18446744073709552000"),
            ),
            ("Float64", "9007199254740993", None),
            ("Float64", "1e999", None),
            ("Float32", "16777217", None),
            ("Float32", "1e-60", None),
            ("Float32", "0.0e-60", Some("0.0e-60")),
            ("Date32", "2024-05-01 00:00:00", Some("2024-05-01 00:00:00")),
            ("Date32", "2024-05-01T10:00:00", None),
            (
                "Timestamp(ms)",
                "2024-05-01 10:00:00.1230+01",
                Some("2024-05-01 10:00:00.1230+01"),
            ),
            ("Timestamp(s)", "2024-05-01 10:00:00.5", None),
        ] {
            let column = Field::new("c", kind.parse().expect("a type"), true);
            assert_eq!(
                to_lossless(text, &column).ok().as_deref(),
                expected,
                "{text} as {kind}"
            );
        }
    }
}
