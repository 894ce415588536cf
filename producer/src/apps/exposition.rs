//! Parses the Prometheus text exposition format (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! OpenMetrics is accepted as well, but its exemplars are ignored. A timestamp in a line is ignored too: all samples of
//! a scrape get the time of the scrape.

use std::borrow::Cow;
use std::collections::HashMap;

use aklight_common::series::MetricType;

/// A parsed line that holds a sample.
#[derive(Debug, PartialEq)]
pub struct SampleLine<'a> {
    pub name: &'a str,
    pub kind: MetricType,
    pub labels: Vec<(&'a str, Cow<'a, str>)>,
    pub value: f64,
}

/// Returns the lines that hold samples. For an invalid line, the item is `Err` with the line's number, counted from 1.
pub fn parse(text: &str) -> impl Iterator<Item = Result<SampleLine<'_>, usize>> {
    let mut kinds = HashMap::new();
    (1..).zip(text.lines().map(str::trim)).filter_map(move |(number, line)| {
        if let Some(comment) = line.strip_prefix('#') {
            let mut words = comment.split_whitespace();
            if let (Some("TYPE"), Some(name), Some(kind)) =
                (words.next(), words.next(), words.next())
            {
                kinds.insert(name, kind);
            }
            return None;
        }
        (!line.is_empty()).then(|| parse_sample(line, &kinds).ok_or(number))
    })
}

fn parse_sample<'a>(line: &'a str, kinds: &HashMap<&str, &str>) -> Option<SampleLine<'a>> {
    let (name, mut rest) = split_name(line)?;
    let mut labels = Vec::new();
    if let Some(inside) = rest.strip_prefix('{') {
        rest = inside.trim_start();
        while !rest.starts_with('}') {
            let (label, remainder) = split_name(rest)?;
            let (value, remainder) =
                split_quoted(remainder.strip_prefix('=')?.trim_start().strip_prefix('"')?)?;
            labels.push((label, value));
            rest = remainder.trim_start().strip_prefix(',').unwrap_or(remainder).trim_start();
        }
        rest = &rest[1..];
    }
    let families = ["", "_bucket", "_sum", "_count", "_total"]
        .into_iter()
        .filter_map(|it| name.strip_suffix(it));
    let kind = match families.filter_map(|family| kinds.get(family)).next().copied() {
        Some("gauge") => MetricType::Gauge,
        Some("counter") => MetricType::Counter,
        Some("histogram") => MetricType::Histogram,
        Some("summary") => MetricType::Summary,
        _ => MetricType::Unknown,
    };
    Some(SampleLine { name, kind, labels, value: rest.split_whitespace().next()?.parse().ok()? })
}

/// Splits `text` into the metric or label name at its beginning and the remaining text.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'))?;
    (end > 0).then(|| (&text[..end], text[end..].trim_start()))
}

/// Returns the unescaped value of a label and the text after its closing quote. `text` begins after the opening quote.
fn split_quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let end = text.find(['"', '\\'])?;
    if text[end..].starts_with('"') {
        return Some((text[..end].into(), &text[end + 1..]));
    }
    let (mut value, mut chars) = (String::new(), text.chars());
    loop {
        match chars.next()? {
            '"' => return Some((value.into(), chars.as_str())),
            '\\' => match chars.next()? {
                'n' => value.push('\n'),
                c @ ('\\' | '"') => value.push(c),
                other => value.extend(['\\', other]),
            },
            c => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn types_special_values_and_errors_are_recognized() {
        let text = "# HELP a_total x\n# TYPE a_total counter\na_total 1e3 17\n\n# TYPE h histogram\n\
                    h_bucket { le = \"+Inf\" , } +Inf # {id=\"1\"} 2\nb NaN\n<html>\nc{d=\"e} 1\nf\n";
        let format_line =
            |it: SampleLine<'_>| format!("{} {:?} {:?} {}", it.name, it.kind, it.labels, it.value);
        let lines: Vec<_> = parse(text)
            .map(|line| line.map_or_else(|number| number.to_string(), format_line))
            .collect();
        let valid = [
            "a_total Counter [] 1000",
            r#"h_bucket Histogram [("le", "+Inf")] inf"#,
            "b Unknown [] NaN",
        ];
        assert_eq!(lines, [&valid[..], &["8", "9", "10"]].concat());
    }

    proptest! {
        #[test]
        fn any_label_value_round_trips(value in "[a\"\\\\\n,} é]{0,12}", noise in "[a{}=\",\\\\ é1#\n]{0,30}") {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let text = format!("m{{a=\"{escaped}\",b=\"c\"}} 2\n{noise}");
            let labels = vec![("a", value.as_str().into()), ("b", "c".into())];
            let lines: Vec<_> = parse(&text).collect();
            prop_assert_eq!(&lines[0], &Ok(SampleLine { name: "m", kind: MetricType::Unknown, labels, value: 2.0 }));
        }
    }
}
