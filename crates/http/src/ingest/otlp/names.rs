//! Translates OpenTelemetry metric names to the Prometheus names that dashboards expect:
//! `http.server.duration` in `ms` becomes `http_server_duration_milliseconds`.
//!
//! The rules are those of <https://opentelemetry.io/docs/specs/otel/compatibility/prometheus_and_openmetrics/>.

use aklight_common::series::{MetricType, sanitized};

/// The unit abbreviations of UCUM (Unified Code for Units of Measure), and their full words.
const UNITS: &str = "d=days h=hours min=minutes s=seconds ms=milliseconds us=microseconds ns=nanoseconds \
    By=bytes KiBy=kibibytes MiBy=mebibytes GiBy=gibibytes TiBy=tibibytes KBy=kilobytes MBy=megabytes GBy=gigabytes \
    TBy=terabytes m=meters V=volts A=amperes J=joules W=watts g=grams Cel=celsius Hz=hertz %=percent 1=";

/// The abbreviations and words for the part of a unit after `/`, as in `By/s`.
const PER_UNITS: &str = "s=second m=minute min=minute h=hour d=day w=week mo=month y=year";

/// Returns the name of a metric, and its unit in words.
pub fn prometheus_name(name: &str, unit: &str, kind: MetricType) -> (String, String) {
    let (main, period) = unit.split_once('/').unwrap_or((unit, ""));
    let main = unit_word(main, UNITS);
    let period = unit_word(period, PER_UNITS);
    let period = if period.is_empty() {
        period
    } else {
        format!("per_{period}")
    };
    let mut name = sanitized(name).trim_end_matches('_').to_owned();
    if name.is_empty() {
        return Default::default();
    }

    if kind == MetricType::Counter {
        name = name.strip_suffix("_total").unwrap_or(&name).to_owned();
    }
    let ratio = if unit == "1" && kind == MetricType::Gauge {
        "ratio"
    } else {
        ""
    };
    for suffix in [&main, &period, ratio] {
        if !suffix.is_empty() && !format!("_{name}_").contains(&format!("_{suffix}_")) {
            name = format!("{name}_{suffix}");
        }
    }

    if kind == MetricType::Counter {
        name += "_total";
    }

    let unit = format!("{main}_{period}").trim_matches('_').to_owned();
    (name, unit)
}

/// Returns the full word for a unit. An annotation in braces, such as `{request}`, has no word.
fn unit_word(unit: &str, table: &str) -> String {
    let unit = unit.split('{').next().unwrap_or_default().trim();
    let full_name = table
        .split_whitespace()
        .find_map(|pair| pair.strip_prefix(unit)?.strip_prefix('='));
    full_name.map_or_else(
        || sanitized(unit).trim_matches('_').to_owned(),
        str::to_owned,
    )
}

#[cfg(test)]
mod tests {
    use aklight_common::series::MetricType::{Counter, Gauge, Histogram};

    use super::*;

    #[test]
    fn a_name_gets_its_unit_once_and_a_counter_ends_in_total() {
        for (name, unit, kind, expected) in [
            (
                "http.server.duration",
                "ms",
                Histogram,
                "http_server_duration_milliseconds",
            ),
            ("orders", "{order}", Counter, "orders_total"),
            ("sent.bytes.total", "By", Counter, "sent_bytes_total"),
            ("cpu.total", "s", Counter, "cpu_seconds_total"),
            ("cpu.utilization", "1", Gauge, "cpu_utilization_ratio"),
            ("calls", "1", Counter, "calls_total"),
            ("speed", "m/s", Gauge, "speed_meters_per_second"),
            ("load", "{packet}/s", Gauge, "load_per_second"),
            ("", "s", Counter, ""),
        ] {
            assert_eq!(prometheus_name(name, unit, kind).0, expected);
        }
    }
}
