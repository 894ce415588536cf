//! Parses the text format of Prometheus (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! OpenMetrics is accepted as well, but its exemplars are ignored. A timestamp in a line is ignored too: all samples of
//! a scrape get the time of the scrape.

use std::borrow::Cow;
use std::collections::HashMap;

use aklight_common::series::Kind;

/// A parsed line that holds a sample.
#[derive(Debug, PartialEq)]
pub struct Line<'a> {
    pub name: &'a str,
    pub kind: Kind,
    pub labels: Vec<(&'a str, Cow<'a, str>)>,
    pub value: f64,
}

/// Returns the lines that hold samples. For an invalid line, the item is `Err` with the line's number, counted from 1.
pub fn parse(text: &str) -> impl Iterator<Item = Result<Line<'_>, usize>> {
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
        (!line.is_empty()).then(|| sample(line, &kinds).ok_or(number))
    })
}

fn sample<'a>(line: &'a str, kinds: &HashMap<&str, &str>) -> Option<Line<'a>> {
    let (name, mut rest) = word(line)?;
    let mut labels = Vec::new();
    if let Some(inside) = rest.strip_prefix('{') {
        rest = inside.trim_start();
        while !rest.starts_with('}') {
            let (label, behind) = word(rest)?;
            let (value, behind) =
                quoted(behind.strip_prefix('=')?.trim_start().strip_prefix('"')?)?;
            labels.push((label, value));
            rest = behind.trim_start().strip_prefix(',').unwrap_or(behind).trim_start();
        }
        rest = &rest[1..];
    }
    let families = ["", "_bucket", "_sum", "_count", "_total"]
        .into_iter()
        .filter_map(|it| name.strip_suffix(it));
    let kind = match families.filter_map(|family| kinds.get(family)).next().copied() {
        Some("gauge") => Kind::Gauge,
        Some("counter") => Kind::Counter,
        Some("histogram") => Kind::Histogram,
        Some("summary") => Kind::Summary,
        _ => Kind::Unknown,
    };
    Some(Line { name, kind, labels, value: rest.split_whitespace().next()?.parse().ok()? })
}

/// Splits `text` into the metric or label name at its beginning and the remaining text.
fn word(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'))?;
    (end > 0).then(|| (&text[..end], text[end..].trim_start()))
}

/// Returns the unescaped value of a label and the text after its closing quote. `text` begins after the opening quote.
fn quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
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
    fn types_special_values_and_mistakes_are_recognized() {
        let text = "# HELP a_total x\n# TYPE a_total counter\na_total 1e3 17\n\n# TYPE h histogram\n\
                    h_bucket { le = \"+Inf\" , } +Inf # {id=\"1\"} 2\nb NaN\n<html>\nc{d=\"e} 1\nf\n";
        let shown =
            |it: Line<'_>| format!("{} {:?} {:?} {}", it.name, it.kind, it.labels, it.value);
        let lines: Vec<_> =
            parse(text).map(|line| line.map_or_else(|at| at.to_string(), shown)).collect();
        let valid = [
            "a_total Counter [] 1000",
            r#"h_bucket Histogram [("le", "+Inf")] inf"#,
            "b Unknown [] NaN",
        ];
        assert_eq!(lines, [&valid[..], &["8", "9", "10"]].concat());
    }

    proptest! {
        #[test]
        fn any_value_of_a_label_is_read_back(value in "[a\"\\\\\n,} é]{0,12}", noise in "[a{}=\",\\\\ é1#\n]{0,30}") {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let text = format!("m{{a=\"{escaped}\",b=\"c\"}} 2\n{noise}");
            let labels = vec![("a", value.as_str().into()), ("b", "c".into())];
            let lines: Vec<_> = parse(&text).collect();
            prop_assert_eq!(&lines[0], &Ok(Line { name: "m", kind: Kind::Unknown, labels, value: 2.0 }));
        }
    }
}
