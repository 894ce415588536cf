//! Formats numbers for tables and charts: short, and where possible with a constant width.

/// The factor between a unit of bytes and the next larger one.
const UNIT_FACTOR: f64 = 1024.0;

/// Formats a percentage with about three digits: `0.4`, `12.5`, `250`.
pub fn percent(value: f64) -> String {
    if value < 99.95 {
        format!("{value:.1}")
    } else {
        format!("{value:.0}")
    }
}

/// Formats a number without a trailing `.0`: `0`, `2.5`, `100`.
pub fn number(value: f64) -> String {
    let text = format!("{value:.1}");
    text.strip_suffix(".0").unwrap_or(&text).to_owned()
}

/// Formats bytes in binary units, as `docker stats` does for memory: `512B`, `1.5K`, `384M`, `15.6G`.
pub fn bytes(value: f64) -> String {
    let mut value = value.max(0.0);
    let mut unit = 'B';
    for next in ['K', 'M', 'G', 'T', 'P'] {
        if value < 999.5 {
            break;
        }
        value /= UNIT_FACTOR;
        unit = next;
    }

    if unit == 'B' || value >= 99.95 {
        format!("{value:.0}{unit}")
    } else {
        format!("{value:.1}{unit}")
    }
}

/// Formats a duration in its largest unit, or in its two largest units: `45s`, `12m`, `3h05m`, `12d00h`, `104d`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    if minutes == 0 {
        format!("{seconds}s")
    } else if hours == 0 {
        format!("{minutes}m")
    } else if days == 0 {
        format!("{hours}h{:02}m", minutes % 60)
    } else if days < 100 {
        format!("{days}d{:02}h", hours % 24)
    } else {
        format!("{days}d")
    }
}

/// Formats the clock skew of a host whose clock lags by `lag_ms`. The text is empty if there is no skew.
pub fn clock_skew(lag_ms: i64) -> String {
    // The measured skew varies, because each sample takes a different time to arrive. Rounding to whole minutes keeps
    // the text from changing all the time.
    let skew = match lag_ms.unsigned_abs() {
        ms @ ..60_000 => ms,
        ms => (ms / 1000 + 30) / 60 * 60_000,
    };
    let skew = duration(skew);
    match lag_ms {
        0 => String::new(),
        1.. => format!("clock {skew} slow"),
        _ => format!("clock {skew} fast"),
    }
}

/// Formats a number in the given unit, such as `percent` or `bytes`.
pub fn in_unit(value: f64, unit: &str) -> String {
    match unit {
        "percent" => format!("{}%", percent(value)),
        "bytes" => bytes(value),
        "bytes/s" => format!("{}/s", bytes(value)),
        _ => number(value),
    }
}

/// Formats any number with three or four significant digits, as in `0.0123`, `12.3` or `12.3M`.
pub fn si_prefixed(value: f64) -> String {
    let prefixes = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (factor, prefix) = prefixes
        .into_iter()
        .find(|(factor, _)| value.abs() >= factor * 10.0)
        .unwrap_or((1.0, ""));
    if value != 0.0 && !(1e-4..1e16).contains(&value.abs()) {
        return format!("{value:.1e}");
    }

    let decimals = (2.0 - (value / factor).abs().log10().floor()).clamp(0.0, 6.0) as usize;
    let text = format!("{:.decimals$}", value / factor);
    let text = if decimals > 0 {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        &text
    };
    format!("{text}{prefix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_bytes_and_durations_are_compact() {
        let format_all = |values: &[f64], formatter: fn(f64) -> String| {
            values
                .iter()
                .map(|value| formatter(*value))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            format_all(&[0.0, 0.44, 12.5, 99.97, 250.4], percent),
            "0.0 0.4 12.5 100 250"
        );
        assert_eq!(
            format_all(
                &[0.0, 999.0, 1000.0, 1536.0, 402_653_184.0, 16_750_372_454.0],
                bytes
            ),
            "0B 999B 1.0K 1.5K 384M 15.6G"
        );

        let times = [
            900,
            45_000,
            720_000,
            11_100_000,
            1_040_000_000,
            9_000_000_000,
        ];
        let times: Vec<String> = times.into_iter().map(duration).collect();
        assert_eq!(times, ["0s", "45s", "12m", "3h05m", "12d00h", "104d"]);
    }
}
