//! Formats numbers and times for humans: in sentences, and in [`compact`] form for tables and charts.

pub mod compact;

use std::time::Duration;

use aklight_common::text::{one_line, shorten};
use jiff::Timestamp;

/// Formats a time in RFC 3339, to the second, which both users and programs can read.
#[must_use]
pub fn format_time(ms: u64) -> String {
    let ms = i64::try_from(ms).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(ms - ms.rem_euclid(1000))
        .map_or_else(|_| format!("{ms} ms"), |timestamp| timestamp.to_string())
}

/// Formats a duration as it is written in settings and rules: `1m 30s`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Formats a duration for a sentence, in the largest unit of which it is a multiple: `10 minutes`, `90 seconds`.
#[must_use]
pub fn format_duration_in_words(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [
        (86_400_000, "day"),
        (3_600_000, "hour"),
        (60_000, "minute"),
        (1000, "second"),
    ];
    let (unit_ms, unit) = units
        .into_iter()
        .find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms))
        .unwrap_or((1, "millisecond"));
    let plural = if ms == unit_ms { "" } else { "s" };
    format!("{} {unit}{plural}", ms / unit_ms)
}

/// Formats a measured time for a sentence, as precisely as a reader needs it: `45 s`, `3 min`, `5 h`, `3 d`.
#[must_use]
pub fn format_elapsed(seconds: u64) -> String {
    // A unit is used from twice its length on, so that rounding down never halves the time.
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (unit_seconds, unit) = units
        .into_iter()
        .find(|(unit_seconds, _)| seconds >= 2 * unit_seconds)
        .unwrap_or((1, "s"));
    format!("{} {unit}", seconds / unit_seconds)
}

/// Formats a number with its unit: `93.1 %`, `1.5 MB/s`.
#[must_use]
pub fn format_value(value: f64, unit: &str) -> String {
    match unit {
        "" => format_decimal(value),
        "%" | "percent" => format!("{value:.1} %"),
        "bytes" => format_bytes(value),
        "bytes/s" => format!("{}/s", format_bytes(value)),
        "us" => format!("{} s", format_decimal(value / 1e6)),
        unit => {
            let unit = one_line(unit);
            format!(
                "{} {}",
                format_decimal(value),
                shorten(&unit, UNIT_CHARS_MAX, |_| 1)
            )
        }
    }
}

/// The maximum number of characters of a unit. A unit is one word, and a longer text would hide the rest of the line.
const UNIT_CHARS_MAX: usize = 24;

/// Formats a number with at most two decimals: `0.25`, `4`.
#[must_use]
pub fn format_decimal(value: f64) -> String {
    let text = format!("{value:.2}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn format_bytes(value: f64) -> String {
    const STEP: f64 = 1000.0;
    let mut value = value;
    for unit in ["B", "kB", "MB", "GB"] {
        if value.abs() < STEP {
            let digits = if unit == "B" { 0 } else { 1 };
            return format!("{value:.digits$} {unit}");
        }
        value /= STEP;
    }
    format!("{value:.1} TB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_elapsed_time_has_one_unit() {
        let texts = [119, 184, 7_199, 7_200, 260_000].map(format_elapsed);
        assert_eq!(texts, ["119 s", "3 min", "119 min", "2 h", "3 d"]);
    }

    #[test]
    fn values_are_formatted_with_their_units() {
        let cases = [
            (93.14, "percent", "93.1 %"),
            (12.0, "", "12"),
            (0.126, "", "0.13"),
            (0.5, "", "0.5"),
            (4.0, "", "4"),
            (0.25, "", "0.25"),
            (10.0, "", "10"),
            (3.0, "processes", "3 processes"),
            (999.0, "bytes/s", "999 B/s"),
            (1_500_000.0, "bytes/s", "1.5 MB/s"),
            (2.5e15, "bytes", "2500.0 TB"),
        ];
        for (value, unit, expect) in cases {
            assert_eq!(format_value(value, unit), expect);
        }
    }
}
