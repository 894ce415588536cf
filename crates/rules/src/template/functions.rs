//! The functions of templates whose result depends only on their arguments.

use std::net::IpAddr;
use std::sync::LazyLock;

use aklight_promql::duration_ms;
use gotmpl::Value;

use super::{map, text};

/// The label that `strvalue` returns.
const STRING_LABEL: &str = "__value__";

pub(super) type Function = fn(&[Value]) -> Option<Value>;

/// Each function returns `None` for arguments that it does not accept.
pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("first", |args| match args {
        [Value::List(samples)] => samples.first().cloned(),
        _ => None,
    }),
    ("label", |args| match args {
        [Value::String(name), sample] => Some(text(label_of(sample, name)?)),
        _ => None,
    }),
    ("sortByLabel", |args| match args {
        [Value::String(name), Value::List(samples)] => {
            let mut sorted = samples.to_vec();
            sorted.sort_by(|left, right| label_of(left, name).cmp(&label_of(right, name)));
            Some(Value::List(sorted.into()))
        }
        _ => None,
    }),
    ("value", |args| match args {
        [Value::Map(sample)] => sample.get("Value").cloned(),
        _ => None,
    }),
    ("humanize", |args| format_number(args, humanize)),
    ("humanize1024", |args| {
        format_number(args, |number| {
            scale_down(
                number,
                1024.0,
                &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"],
            )
        })
    }),
    ("humanizeDuration", |args| {
        format_number(args, humanize_duration)
    }),
    ("humanizePercentage", |args| {
        Some(text(significant(number(args)? * 100.0) + "%"))
    }),
    ("humanizeTimestamp", |args| {
        format_number(args, humanize_timestamp)
    }),
    ("toTime", |args| format_number(args, humanize_timestamp)),
    ("toDuration", |args| format_number(args, go_duration)),
    ("parseDuration", |args| {
        let [duration] = strings(args)?;
        let (sign, unsigned) = match duration.strip_prefix('-') {
            Some(unsigned) => (-1.0, unsigned),
            None => (1.0, duration),
        };
        Some(Value::Float(sign * duration_ms(unsigned)? as f64 / 1000.0))
    }),
    ("index", |args| {
        let (collection, keys) = args.split_first()?;
        keys.iter().try_fold(collection.clone(), index)
    }),
    ("args", |args| {
        let names: Vec<_> = (0..args.len()).map(|index| format!("arg{index}")).collect();
        Some(map(names
            .iter()
            .map(String::as_str)
            .zip(args.iter().cloned())))
    }),
    ("strvalue", |args| match args {
        [sample] => Some(text(label_of(sample, STRING_LABEL)?)),
        _ => None,
    }),
    ("safeHtml", |args| strings(args).map(|[input]| text(input))),
    ("urlQueryEscape", |args| {
        strings(args).map(|[input]| text(query_escape(input)))
    }),
    ("graphLink", |args| expression_link(args, 0)),
    ("tableLink", |args| expression_link(args, 1)),
    ("externalURL", |args| strings(args).map(|[]| text(""))),
    ("pathPrefix", |args| strings(args).map(|[]| text(""))),
    ("stripDomain", |args| {
        strings(args).map(|[address]| text(strip_domain(address)))
    }),
    ("stripPort", |args| {
        strings(args).map(|[address]| text(strip_port(address)))
    }),
    ("title", |args| {
        strings(args).map(|[input]| text(title_case(input)))
    }),
    ("toLower", |args| {
        strings(args).map(|[input]| text(input.to_lowercase()))
    }),
    ("toUpper", |args| {
        strings(args).map(|[input]| text(input.to_uppercase()))
    }),
];

/// Returns the value of a label of an element of [`sample_list`], which is empty if it has no such label.
fn label_of<'a>(sample: &'a Value, name: &str) -> Option<&'a str> {
    let Value::Map(sample) = sample else {
        return None;
    };
    let Value::Map(labels) = sample.get("Labels")? else {
        return None;
    };
    Some(labels.get(name).and_then(Value::as_str).unwrap_or_default())
}

fn strings<const N: usize>(args: &[Value]) -> Option<[&str; N]> {
    args.iter()
        .map(Value::as_str)
        .collect::<Option<Vec<_>>>()?
        .try_into()
        .ok()
}

fn number(args: &[Value]) -> Option<f64> {
    match args {
        [Value::String(text)] => text.parse().ok(),
        [value] => value.as_float(),
        _ => None,
    }
}

fn format_number(args: &[Value], format: fn(f64) -> String) -> Option<Value> {
    let value = number(args)?;
    let formatted = if value.is_finite() {
        format(value)
    } else {
        significant(value)
    };
    Some(text(formatted))
}

/// Formats a number with four significant digits.
fn significant(value: f64) -> String {
    format_float("%.4g", value)
}

/// Formats a number with a verb of Go's `fmt`, such as `%g`.
pub(super) fn format_float(verb: &str, value: f64) -> String {
    static FORMAT: LazyLock<Option<gotmpl::Template>> = LazyLock::new(|| {
        gotmpl::Template::new("")
            .parse("{{printf .verb .value}}")
            .ok()
    });

    // The library spells the infinities as Rust does.
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }

    let data = map([("verb", text(verb)), ("value", Value::Float(value))]);
    FORMAT
        .as_ref()
        .and_then(|template| template.execute_to_string(&data).ok())
        .unwrap_or_default()
}

fn scale_down(mut value: f64, base: f64, prefixes: &[&str]) -> String {
    let mut prefix = "";
    for larger in prefixes {
        if value.abs() >= base {
            value /= base;
            prefix = larger;
        }
    }
    significant(value) + prefix
}

fn humanize(mut value: f64) -> String {
    if value == 0.0 || value.abs() >= 1.0 {
        return scale_down(value, 1000.0, &["k", "M", "G", "T", "P", "E", "Z", "Y"]);
    }
    let mut prefix = "";
    for smaller in ["m", "u", "n", "p", "f", "a", "z", "y"] {
        if value.abs() < 1.0 {
            value *= 1000.0;
            prefix = smaller;
        }
    }
    significant(value) + prefix
}

fn humanize_duration(seconds: f64) -> String {
    let sign = if seconds < 0.0 { "-" } else { "" };
    let whole = seconds.abs() as u64;
    let parts = [
        (whole / 86_400, 'd'),
        (whole / 3600 % 24, 'h'),
        (whole / 60 % 60, 'm'),
        (whole % 60, 's'),
    ];
    let parts: Vec<_> = parts
        .iter()
        .skip_while(|(count, _)| *count == 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    if whole < 60 {
        humanize(seconds) + "s"
    } else {
        sign.to_owned() + &parts.join(" ")
    }
}

fn humanize_timestamp(seconds: f64) -> String {
    match jiff::Timestamp::from_millisecond((seconds * 1000.0) as i64) {
        Ok(time) => time.strftime("%Y-%m-%d %H:%M:%S%.f +0000 UTC").to_string(),
        Err(_) => significant(seconds),
    }
}

fn strip_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, _)) if host.starts_with('[') && host.ends_with(']') => &host[1..host.len() - 1],
        Some((host, _)) if !host.contains(':') => host,
        _ => address,
    }
}

fn title_case(input: &str) -> String {
    let words = input.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
    words
        .flat_map(|word| {
            word.chars()
                .take(1)
                .flat_map(char::to_uppercase)
                .chain(word.chars().skip(1))
        })
        .collect()
}

/// Removes the domain from a host name, and keeps its port. An IP address stays as it is.
fn strip_domain(address: &str) -> String {
    let host = strip_port(address);
    if host.parse::<IpAddr>().is_ok() {
        return address.to_owned();
    }
    let port = address.strip_prefix(host).unwrap_or_default();
    host.split('.').next().unwrap_or_default().to_owned() + port
}

/// Returns an element of a list or a map.
fn index(collection: Value, key: &Value) -> Option<Value> {
    match (collection, key) {
        // In Go, a map of strings has an empty string for a missing key.
        (Value::Map(map), Value::String(key)) => {
            Some(map.get(key).cloned().unwrap_or_else(|| text("")))
        }
        (Value::List(list), Value::Int(index)) => list.get(usize::try_from(*index).ok()?).cloned(),
        _ => None,
    }
}

/// Escapes a text for a query string, as Go's `url.QueryEscape` does.
fn query_escape(input: &str) -> String {
    input
        .bytes()
        .map(|byte| match byte {
            b' ' => "+".to_owned(),
            _ if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) => {
                char::from(byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

/// Returns the path at which the web UI of Prometheus shows an expression. Tab 0 is the graph, and 1 the table.
fn expression_link(args: &[Value], tab: u8) -> Option<Value> {
    let [expr] = strings(args)?;
    Some(text(format!(
        "/graph?g0.expr={}&g0.tab={tab}",
        query_escape(expr)
    )))
}

/// Formats seconds as Go prints a `time.Duration`: `1h0m2.5s`, or `1.5ms`.
fn go_duration(seconds: f64) -> String {
    let sign = if seconds < 0.0 { "-" } else { "" };
    let nanos = (seconds.abs() * 1e9) as u64;
    let minutes = nanos / 60_000_000_000;
    let rest = (nanos % 60_000_000_000) as f64;
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{sign}{rest}ns"),
        1_000..1_000_000 => format!("{sign}{}µs", rest / 1e3),
        1_000_000..1_000_000_000 => format!("{sign}{}ms", rest / 1e6),
        _ if minutes == 0 => format!("{sign}{}s", rest / 1e9),
        _ if minutes < 60 => format!("{sign}{minutes}m{}s", rest / 1e9),
        _ => format!("{sign}{}h{}m{}s", minutes / 60, minutes % 60, rest / 1e9),
    }
}
