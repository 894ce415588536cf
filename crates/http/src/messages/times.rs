//! Parses the durations and timestamps in requests. Each can be a string or, in JSON, a number.

use serde::Deserialize;

/// The maximum length of a duration string, in bytes. Some longer strings make `humantime` overflow and panic.
const DURATION_BYTES_MAX: usize = 20;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(
    untagged,
    expecting = "a duration or a time must be a number or a string"
)]
pub(super) enum NumberOrText {
    Number(f64),
    Text(String),
}

impl NumberOrText {
    fn into_text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text,
        }
    }
}

/// A duration in milliseconds. It is written as in `20s` or `500ms`. A bare number means seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "NumberOrText")]
pub(super) struct DurationMillis(pub(super) u64);

impl DurationMillis {
    /// Returns the milliseconds as a `u32`, or `u32::MAX` if they do not fit. The store rejects that value with an
    /// error that states the limit.
    pub(super) fn saturating_ms(self) -> u32 {
        u32::try_from(self.0).unwrap_or(u32::MAX)
    }

    fn parse_with_unit(text: &str) -> Option<Self> {
        if text.len() > DURATION_BYTES_MAX {
            return None;
        }
        humantime::parse_duration(text)
            .ok()?
            .as_millis()
            .try_into()
            .ok()
            .map(Self)
    }
}

impl TryFrom<NumberOrText> for DurationMillis {
    type Error = &'static str;

    fn try_from(input: NumberOrText) -> Result<Self, Self::Error> {
        let text = input.into_text();
        let duration = match text.parse::<f64>() {
            Ok(seconds) => (seconds.is_finite() && seconds >= 0.0)
                .then(|| Self((seconds * 1000.0).round() as u64)),
            Err(_) => Self::parse_with_unit(&text),
        };
        duration.ok_or("write a duration as in 20s, 500ms or 2h, or as a number of seconds")
    }
}

/// A time in the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "NumberOrText")]
pub(super) enum StartTime {
    /// Unix milliseconds.
    At(u64),
    Ago(DurationMillis),
}

impl StartTime {
    /// Returns the time in microseconds since the Unix epoch.
    pub(super) const fn unix_us(self, now_us: u64) -> u64 {
        match self {
            Self::At(ms) => ms.saturating_mul(1000),
            Self::Ago(DurationMillis(ms)) => now_us.saturating_sub(ms.saturating_mul(1000)),
        }
    }
}

impl TryFrom<NumberOrText> for StartTime {
    type Error = &'static str;

    fn try_from(input: NumberOrText) -> Result<Self, Self::Error> {
        let text = input.into_text();
        if text == "start" {
            return Ok(Self::At(0));
        }
        if let Ok(unix_ms) = text.parse() {
            return Ok(Self::At(unix_ms));
        }
        if let Ok(date) = text.parse::<jiff::Timestamp>() {
            return Ok(Self::At(date.as_millisecond().try_into().unwrap_or(0)));
        }
        DurationMillis::parse_with_unit(&text).map(Self::Ago).ok_or(
            "write a time as start, as in 2h for two hours ago, as in 2026-12-24T18:00:00Z, or as Unix milliseconds",
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_bare_duration_is_seconds() {
        for (input, ms) in [
            (json!("20"), 20_000),
            (json!(0.5), 500),
            (json!("1m 500ms"), 60_500),
        ] {
            assert_eq!(
                from_value::<DurationMillis>(input).ok(),
                Some(DurationMillis(ms))
            );
        }
        for invalid in [
            "",
            "-1",
            "NaN",
            "inf",
            "soon",
            "18446744073709551615s1000ms",
        ] {
            assert!(
                from_value::<DurationMillis>(json!(invalid)).is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn a_bare_time_is_unix_milliseconds() {
        let us = |input| {
            from_value::<StartTime>(input)
                .expect("a time")
                .unix_us(5_000_000)
        };
        assert_eq!(
            [us(json!(7)), us(json!("7")), us(json!("start"))],
            [7000, 7000, 0]
        );
        assert_eq!(
            [us(json!("2s")), us(json!("1970-01-01T00:00:01Z"))],
            [3_000_000, 1_000_000]
        );
    }
}
