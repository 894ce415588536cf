//! Parses the Prometheus text exposition format (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! OpenMetrics is accepted as well, but its exemplars are ignored. A timestamp in a line is ignored too: all samples of
//! a scrape get the time of the scrape.

use std::collections::HashMap;

use aklight_common::labels::{NAME, ParsedLabel, parse_text};
use aklight_common::series::{MetricMetadata, MetricType, family_names};

/// A longer line is rejected before its labels are parsed. The labels of a valid series have a quarter of this length.
const LINE_BYTES_MAX: usize = 16 << 10;

/// A parsed line that holds a sample.
#[derive(Debug, PartialEq)]
pub struct SampleLine<'a> {
    /// The labels, with the name.
    pub labels: Vec<ParsedLabel<'a>>,
    pub value: f64,
    /// The name of the metric family and its comments, if the response has any.
    pub family: Option<(&'a str, FamilyComments<'a>)>,
}

/// The texts of the comments `TYPE`, `UNIT` and `HELP`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FamilyComments<'a> {
    r#type: &'a str,
    unit: &'a str,
    help: &'a str,
}

impl FamilyComments<'_> {
    pub fn metadata(self) -> MetricMetadata {
        let r#type = match self.r#type {
            "gauge" => MetricType::Gauge,
            "counter" => MetricType::Counter,
            "histogram" => MetricType::Histogram,
            "summary" => MetricType::Summary,
            _ => MetricType::Unknown,
        };
        let parts: Vec<_> = self
            .help
            .split(r"\\")
            .map(|part| part.replace(r"\n", "\n"))
            .collect();
        MetricMetadata {
            r#type,
            unit: self.unit.to_owned(),
            help: parts.join(r"\"),
        }
    }
}

/// Returns the lines that hold samples. For an invalid line, the item is `Err` with the line's number, counted from 1.
pub fn parse(response: &[u8]) -> impl Iterator<Item = Result<SampleLine<'_>, usize>> {
    let mut families = HashMap::<_, FamilyComments<'_>>::new();
    let lines = response
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii);
    (1..)
        .zip(lines)
        .filter(|(_, line)| !line.is_empty())
        .filter_map(move |(number, line)| {
            let text = str::from_utf8(line)
                .ok()
                .filter(|text| text.len() <= LINE_BYTES_MAX);
            if !line.starts_with(b"#") {
                let sample = text.and_then(|text| parse_sample(text, &families));
                return Some(sample.ok_or(number));
            }

            let (keyword, rest) = text?[1..].trim_start().split_once([' ', '\t'])?;
            let (name, text) = rest.trim_start().split_once([' ', '\t'])?;
            let name = name.trim_matches('"');
            let text = text.trim_start();
            match keyword {
                "TYPE" => families.entry(name).or_default().r#type = text,
                "UNIT" => families.entry(name).or_default().unit = text,
                "HELP" => families.entry(name).or_default().help = text,
                _ => {}
            }
            None
        })
}

fn parse_sample<'a>(
    line: &'a str,
    families: &HashMap<&'a str, FamilyComments<'a>>,
) -> Option<SampleLine<'a>> {
    let mut labels = Vec::new();
    let value = parse_text(line, &mut labels)?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;
    let (_, name) = labels.iter().find(|(label, _)| *label == NAME)?;
    let family = family_names(name)
        .find_map(|name| families.get_key_value(name))
        .map(|(name, comments)| (*name, *comments));
    Some(SampleLine {
        labels,
        value,
        family,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_special_values_and_errors_are_recognized() {
        let text = b"# HELP a_total x\\ny\n# TYPE a_total counter\na_total 1e3 17\n\n# TYPE h histogram\n\
                     h_bucket { le = \"+Inf\" , } +Inf # {id=\"1\"} 2\n{\"b.c\"} NaN\n<html>\nc{d=\"e} 1\nf\n\
                     g{h=\"\xff\"} 1\n# HELP i \xff\n";
        let format_line = |line: SampleLine<'_>| {
            let metadata = line
                .family
                .map(|(_, comments)| comments.metadata())
                .unwrap_or_default();
            format!(
                "{:?} {:?} {:?} {}",
                line.labels, metadata.r#type, metadata.help, line.value
            )
        };
        let lines: Vec<_> = parse(text)
            .map(|line| line.map_or_else(|number| number.to_string(), format_line))
            .collect();
        let valid = [
            r#"[("__name__", "a_total")] Counter "x\ny" 1000"#,
            r#"[("__name__", "h_bucket"), ("le", "+Inf")] Histogram "" inf"#,
            r#"[("__name__", "b.c")] Unknown "" NaN"#,
        ];
        assert_eq!(lines, [&valid[..], &["8", "9", "10", "11"]].concat());
    }
}
