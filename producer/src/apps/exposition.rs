//! Parses the text format of Prometheus (<https://prometheus.io/docs/instrumenting/exposition_formats/>) and
//! OpenMetrics (<https://prometheus.io/docs/specs/om/open_metrics_spec/>). Exemplars are not read.

use std::collections::HashMap;

use aklight_common::labels::{NAME, ParsedLabel, parse_text};
use aklight_common::series::{LABELS_BYTES_MAX, MetricMetadata, MetricType, exposed_family_names};

/// A longer line is rejected before its labels are parsed. cAdvisor gives each series the label names of all other
/// containers, with empty values, so a line can be much longer than its series.
const LINE_BYTES_MAX: usize = 16 * LABELS_BYTES_MAX;

/// The format of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpositionFormat {
    Text,
    OpenMetrics,
}

/// A parsed line that holds a sample.
#[derive(Debug, PartialEq)]
pub struct SampleLine<'a> {
    /// The name and the labels, as they are written.
    pub series: &'a str,
    /// The labels, with the name.
    pub labels: Vec<ParsedLabel<'a>>,
    pub value: f64,
    /// The time of the sample in Unix milliseconds, if the line has one.
    pub ms: Option<i64>,
    /// The metric family, if the response has comments on it.
    pub family: Option<MetricFamily<'a>>,
}

/// What the comments `TYPE`, `UNIT` and `HELP` say about a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct MetricFamily<'a> {
    pub name: &'a str,
    r#type: MetricType,
    unit: &'a str,
    help: &'a str,
}

impl MetricFamily<'_> {
    pub fn metadata(self, format: ExpositionFormat) -> MetricMetadata {
        let unescape = |part: &str| match format {
            ExpositionFormat::Text => part.replace(r"\n", "\n"),
            ExpositionFormat::OpenMetrics => part.replace(r"\n", "\n").replace("\\\"", "\""),
        };
        let parts: Vec<_> = self.help.split(r"\\").map(unescape).collect();
        MetricMetadata {
            r#type: self.r#type,
            unit: self.unit.to_owned(),
            help: parts.join(r"\"),
        }
    }
}

/// Yields the samples of a response. An error says what is wrong, and fails the whole scrape.
pub struct ExpositionParser<'a> {
    format: ExpositionFormat,
    lines: std::str::Split<'a, char>,
    line_number: usize,
    families: HashMap<&'a str, MetricFamily<'a>>,
    /// The type in the last comment `TYPE`.
    current_type: MetricType,
}

impl<'a> ExpositionParser<'a> {
    /// # Errors
    /// If the response is not UTF-8, or is OpenMetrics without its end.
    pub fn new(response: &'a [u8], format: ExpositionFormat) -> Result<Self, String> {
        let text = str::from_utf8(response).map_err(|error| {
            let number = response[..error.valid_up_to()]
                .split(|byte| *byte == b'\n')
                .count();
            format!("line {number} is not valid UTF-8")
        })?;
        if format == ExpositionFormat::OpenMetrics && !text.trim_end().ends_with("# EOF") {
            return Err("the response is OpenMetrics, and does not end with # EOF".to_owned());
        }

        Ok(Self {
            format,
            lines: text.split('\n'),
            line_number: 0,
            families: HashMap::new(),
            current_type: MetricType::Unknown,
        })
    }

    /// Reads what follows the `#` of a comment. Returns `None` if it is not valid.
    fn read_comment(&mut self, comment: &'a str) -> Option<()> {
        let (keyword, rest) = split_word(comment);
        let is_unit = keyword == "UNIT" && self.format == ExpositionFormat::OpenMetrics;
        if !matches!(keyword, "TYPE" | "HELP") && !is_unit {
            return Some(());
        }

        let (name, text) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => split_word(rest),
        };
        let text = text.trim_ascii_start();
        let family = self.families.entry(name).or_default();
        family.name = name;
        match keyword {
            "TYPE" => {
                family.r#type = parse_type(text.trim_ascii_end(), self.format)?;
                self.current_type = family.r#type;
            }
            "UNIT" => family.unit = text,
            _ => family.help = text,
        }
        Some(())
    }

    fn read_sample(&self, line: &'a str) -> Option<SampleLine<'a>> {
        let mut labels = Vec::new();
        let rest = parse_text(line, &mut labels)?;
        let series = &line[..line.len() - rest.len()];

        let rest = match self.format {
            ExpositionFormat::Text => rest,
            ExpositionFormat::OpenMetrics => {
                rest.split_once(" # ").map_or(rest, |(sample, _)| sample)
            }
        };
        let mut words = rest.split_ascii_whitespace();
        let value = words.next()?.parse().ok()?;
        let ms = match words.next() {
            Some(word) => Some(parse_timestamp(word, self.format)?),
            None => None,
        };
        if words.next().is_some() {
            return None;
        }

        let bound_label = match self.current_type {
            MetricType::Histogram => "le",
            MetricType::Summary => "quantile",
            _ => "",
        };
        for (name, text) in &mut labels {
            if name == bound_label
                && let Ok(bound) = text.parse()
            {
                *text = format_bound(bound).into();
            }
        }

        let (_, name) = labels.iter().find(|(label, _)| *label == NAME)?;
        let family = exposed_family_names(name).find_map(|name| self.families.get(name).copied());
        Some(SampleLine {
            series,
            labels,
            value,
            ms,
            family,
        })
    }
}

impl<'a> Iterator for ExpositionParser<'a> {
    type Item = Result<SampleLine<'a>, String>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let line = self.lines.next()?.trim_ascii_start();
            self.line_number += 1;
            let number = self.line_number;
            if line.len() > LINE_BYTES_MAX {
                return Some(Err(format!(
                    "line {number} is longer than {LINE_BYTES_MAX} bytes"
                )));
            }

            // The error does not quote the line, because any URL can be a target, and its content may be secret.
            let invalid = || format!("line {number} is not in the Prometheus text format");
            match line.strip_prefix('#') {
                Some(comment) if self.read_comment(comment).is_none() => {
                    return Some(Err(invalid()));
                }
                Some(_) => {}
                None if line.is_empty() => {}
                None => return Some(self.read_sample(line).ok_or_else(invalid)),
            }
        }
    }
}

/// Returns the first word of a text, and what follows the space after it.
fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim_ascii_start();
    let (word, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
    (word, rest.trim_ascii_start())
}

fn parse_type(text: &str, format: ExpositionFormat) -> Option<MetricType> {
    match (text, format) {
        ("gauge", _) => Some(MetricType::Gauge),
        ("counter", _) => Some(MetricType::Counter),
        ("histogram", _) => Some(MetricType::Histogram),
        ("summary", _) => Some(MetricType::Summary),
        ("untyped", ExpositionFormat::Text) | ("unknown", ExpositionFormat::OpenMetrics) => {
            Some(MetricType::Unknown)
        }
        ("gaugehistogram", ExpositionFormat::OpenMetrics) => Some(MetricType::GaugeHistogram),
        ("info", ExpositionFormat::OpenMetrics) => Some(MetricType::Info),
        ("stateset", ExpositionFormat::OpenMetrics) => Some(MetricType::StateSet),
        _ => None,
    }
}

/// Returns a timestamp in milliseconds. OpenMetrics writes it in seconds.
fn parse_timestamp(text: &str, format: ExpositionFormat) -> Option<i64> {
    match format {
        ExpositionFormat::Text => text.parse().ok(),
        ExpositionFormat::OpenMetrics => {
            let seconds: f64 = text.parse().ok()?;
            seconds.is_finite().then_some((seconds * 1000.0) as i64)
        }
    }
}

/// Formats the value of `le` or `quantile` as Prometheus 3 stores it: `1.0`, `0.25`, `1e+06`, `+Inf`.
fn format_bound(bound: f64) -> String {
    if bound == 0.0 {
        return "0.0".to_owned();
    }
    let scientific = format!("{bound:e}");
    let exponent = scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)));
    match exponent {
        // These are the exponents for which Go's format `g` writes a plain number.
        Some((_, -4..=5)) => format!("{bound:?}"),
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None if bound.is_nan() => "NaN".to_owned(),
        None if bound > 0.0 => "+Inf".to_owned(),
        None => "-Inf".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &[u8], format: ExpositionFormat) -> Result<Vec<String>, String> {
        let describe = |line: SampleLine<'_>| {
            let metadata = line.family.unwrap_or_default().metadata(format);
            format!(
                "{:?} {:?} {:?} {} {:?}",
                line.labels, metadata.r#type, metadata.help, line.value, line.ms
            )
        };
        ExpositionParser::new(text, format)?
            .map(|line| line.map(describe))
            .collect()
    }

    #[test]
    fn types_timestamps_and_special_values_are_recognized() {
        let text =
            b"# HELP a_total x\\ny\n# TYPE a_total counter\na_total 1e3 17\n\n# TYPE h histogram\n\
                     h_bucket { le = \"1\" , } +Inf\n{\"b.c\"} NaN\n# any comment\n";
        let expected = [
            r#"[("__name__", "a_total")] Counter "x\ny" 1000 Some(17)"#,
            r#"[("__name__", "h_bucket"), ("le", "1.0")] Histogram "" inf None"#,
            r#"[("__name__", "b.c")] Unknown "" NaN None"#,
        ];
        assert_eq!(
            parse(text, ExpositionFormat::Text).expect("valid"),
            expected
        );
    }

    #[test]
    fn openmetrics_has_seconds_exemplars_and_an_end() {
        let text = b"# TYPE a counter\na_total 1 1.5 # {id=\"1\"} 2\n# EOF\n";
        let expected = [r#"[("__name__", "a_total")] Counter "" 1 Some(1500)"#];
        assert_eq!(
            parse(text, ExpositionFormat::OpenMetrics).expect("valid"),
            expected
        );
        assert!(parse(b"a 1\n", ExpositionFormat::OpenMetrics).is_err());
    }

    #[test]
    fn an_error_names_its_line() {
        let lines: [&[u8]; 7] = [
            b"<html>",
            b"c{d=\"e} 1",
            b"f",
            b"b one",
            b"a 1 2 3",
            b"# TYPE a list",
            b"g{h=\"\xff\"} 1",
        ];
        for line in lines {
            let error =
                parse(&[b"a 1\n", line].concat(), ExpositionFormat::Text).expect_err("invalid");
            assert!(error.starts_with("line 2 "), "{error}");
        }
    }

    #[test]
    fn bounds_are_formatted_as_in_prometheus() {
        let bounds = [-0.0, 0.0001, 0.00001, 100_000.0, 1_048_576.0, f64::INFINITY];
        assert_eq!(
            bounds.map(format_bound),
            ["0.0", "0.0001", "1e-05", "100000.0", "1.048576e+06", "+Inf"]
        );
    }
}
