//! Gives OpenTelemetry's metrics the names that they have in Prometheus, because dashboards expect those:
//! `http.server.duration` in `ms` becomes `http_server_duration_milliseconds`.
//!
//! The rules are those of <https://opentelemetry.io/docs/specs/otel/compatibility/prometheus_and_openmetrics/>.

use aklight_common::series::{Kind, sanitized};

/// The unit abbreviations of UCUM (Unified Code for Units of Measure), and their full words.
const UNITS: &str = "d=days h=hours min=minutes s=seconds ms=milliseconds us=microseconds ns=nanoseconds \
    By=bytes KiBy=kibibytes MiBy=mebibytes GiBy=gibibytes TiBy=tibibytes KBy=kilobytes MBy=megabytes GBy=gigabytes \
    TBy=terabytes m=meters V=volts A=amperes J=joules W=watts g=grams Cel=celsius Hz=hertz %=percent 1=";

/// The abbreviations and words for the part of a unit after `/`, as in `By/s`.
const PERIODS: &str = "s=second m=minute min=minute h=hour d=day w=week mo=month y=year";

/// Returns the name of a metric, and its unit in words.
pub fn of(name: &str, unit: &str, kind: Kind) -> (String, String) {
    let (main, period) = unit.split_once('/').unwrap_or((unit, ""));
    let (main, period) = (word(main, UNITS), word(period, PERIODS));
    let period = if period.is_empty() { period } else { format!("per_{period}") };
    let mut name = sanitized(name).trim_end_matches('_').to_owned();
    if name.is_empty() {
        return Default::default();
    }
    if kind == Kind::Counter {
        name = name.strip_suffix("_total").unwrap_or(&name).to_owned();
    }
    let ratio = if unit == "1" && kind == Kind::Gauge { "ratio" } else { "" };
    for ending in [&main, &period, ratio] {
        if !ending.is_empty() && !format!("_{name}_").contains(&format!("_{ending}_")) {
            name = format!("{name}_{ending}");
        }
    }
    name += if kind == Kind::Counter { "_total" } else { "" };
    (name, format!("{main}_{period}").trim_matches('_').to_owned())
}

/// Returns the full word for a unit. An annotation in braces, such as `{request}`, has no word.
fn word(unit: &str, table: &str) -> String {
    let unit = unit.split('{').next().unwrap_or_default().trim();
    let known =
        table.split_whitespace().find_map(|pair| pair.strip_prefix(unit)?.strip_prefix('='));
    known.map_or_else(|| sanitized(unit).trim_matches('_').to_owned(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_gets_its_unit_once_and_a_counter_ends_in_total() {
        for (name, unit, kind, expected) in [
            ("http.server.duration", "ms", Kind::Histogram, "http_server_duration_milliseconds"),
            ("orders", "{order}", Kind::Counter, "orders_total"),
            ("sent.bytes.total", "By", Kind::Counter, "sent_bytes_total"),
            ("cpu.total", "s", Kind::Counter, "cpu_seconds_total"),
            ("cpu.utilization", "1", Kind::Gauge, "cpu_utilization_ratio"),
            ("calls", "1", Kind::Counter, "calls_total"),
            ("speed", "m/s", Kind::Gauge, "speed_meters_per_second"),
            ("load", "{packet}/s", Kind::Gauge, "load_per_second"),
            ("", "s", Kind::Counter, ""),
        ] {
            assert_eq!(of(name, unit, kind).0, expected);
        }
    }
}
