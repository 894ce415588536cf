//! Parses a rule file of Prometheus. The format is described in
//! <https://prometheus.io/docs/prometheus/latest/configuration/recording_rules/>. An unknown key is an error.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use serde::Deserialize;
use serde_saphyr::{Location, Spanned};

use crate::error::ErrorCollector;
use crate::query::{INTERVAL_MS_MIN, QueryRule, QueryRuleKind, RuleGroup};
use crate::{RuleErrors, RuleSet};

/// The default of Prometheus's setting `evaluation_interval`, in milliseconds.
const INTERVAL_MS_DEFAULT: u64 = 60_000;

/// The maximum length of the name of an alert or a recorded metric, in bytes.
const NAME_BYTES_MAX: usize = 1_000;

type Text = Spanned<String>;
/// A key without a value has an empty one.
type TextMap = BTreeMap<String, Spanned<Option<String>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileDocument {
    groups: Option<Vec<GroupDocument>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupDocument {
    name: Text,
    interval: Option<Text>,
    query_offset: Option<Text>,
    limit: Option<i64>,
    labels: Option<TextMap>,
    rules: Option<Vec<RuleDocument>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleDocument {
    alert: Option<String>,
    record: Option<String>,
    expr: Text,
    r#for: Option<Text>,
    keep_firing_for: Option<Text>,
    labels: Option<TextMap>,
    annotations: Option<TextMap>,
}

/// Parses the rules in `text`. `file` is shown in errors and in the HTTP API.
///
/// # Errors
/// Every error with its position; only the first one if the structure of the file is wrong.
pub fn parse(file: &Path, text: &str) -> Result<RuleSet, RuleErrors> {
    let mut parser = FileParser {
        text,
        errors: ErrorCollector::new(text),
    };
    let documents = serde_saphyr::from_multiple::<FileDocument>(text).unwrap_or_else(|error| {
        let location = error.location();
        let message = error.without_snippet().to_string();
        let message = message
            .rsplit_once(" at line ")
            .map_or(&*message, |(message, _)| message);
        parser.add_error(
            location,
            format!("not a valid rule file of Prometheus: {message}"),
        );
        Vec::new()
    });

    if documents.len() > 1 {
        parser.add_error(
            None,
            "the file has several YAML documents: write one list of groups",
        );
    }

    let mut rules = RuleSet::default();
    let mut names = HashSet::new();
    for group in documents
        .into_iter()
        .filter_map(|document| document.groups)
        .flatten()
    {
        if group.name.value.is_empty() || !names.insert(group.name.value.clone()) {
            parser.add_error(
                Some(group.name.referenced),
                "each group of a file needs a name of its own",
            );
        }

        let interval_ms = parser.duration_ms(group.interval.as_ref());
        if let Some(interval) = &group.interval
            && (1..INTERVAL_MS_MIN).contains(&interval_ms)
        {
            parser.add_error(
                Some(interval.referenced),
                "the interval must be at least 1s",
            );
        }

        let group_rules = group.rules.iter().flatten();
        rules.add_group(RuleGroup {
            name: group.name.value,
            file: file.display().to_string(),
            interval_ms: if interval_ms == 0 {
                INTERVAL_MS_DEFAULT
            } else {
                interval_ms
            },
            query_offset_ms: parser.duration_ms(group.query_offset.as_ref()),
            limit: group
                .limit
                .and_then(|limit| limit.try_into().ok())
                .unwrap_or(0),
            rules: group_rules
                .filter_map(|rule| parser.parse_rule(rule, group.labels.as_ref()))
                .collect(),
        });
    }
    parser.errors.finish(file, rules)
}

struct FileParser<'a> {
    text: &'a str,
    errors: ErrorCollector<'a>,
}

impl FileParser<'_> {
    fn add_error(&mut self, location: Option<Location>, message: impl Into<String>) {
        let (line, column) = match location {
            Some(location) => (location.line() as usize, location.column() as usize),
            None => (1, 1),
        };
        let start: usize = self
            .text
            .split_inclusive('\n')
            .take(line.saturating_sub(1))
            .map(str::len)
            .sum();
        let offset: usize = self.text[start..]
            .chars()
            .take(column.saturating_sub(1))
            .map(char::len_utf8)
            .sum();
        self.errors.add(start + offset, message);
    }

    /// Returns 0 if there is no valid duration.
    fn duration_ms(&mut self, text: Option<&Text>) -> u64 {
        let Some(Spanned {
            value, referenced, ..
        }) = text.filter(|text| text.value != "0")
        else {
            return 0;
        };
        if let Some(ms) = aklight_promql::duration_ms(value) {
            return ms.cast_unsigned();
        }

        let message =
            format!("'{value}' is not a duration: write a number and a unit, as in 30s or 1h30m");
        self.add_error(Some(*referenced), message);
        0
    }

    fn parse_rule(
        &mut self,
        document: &RuleDocument,
        group_labels: Option<&TextMap>,
    ) -> Option<QueryRule> {
        let RuleDocument {
            alert,
            record,
            expr,
            r#for,
            keep_firing_for,
            labels,
            annotations,
        } = document;
        let for_ms = self.duration_ms(r#for.as_ref());
        let keep_firing_for_ms = self.duration_ms(keep_firing_for.as_ref());
        let has_alert_keys = for_ms > 0
            || keep_firing_for_ms > 0
            || annotations
                .as_ref()
                .is_some_and(|annotations| !annotations.is_empty());

        let alert = alert.as_deref().unwrap_or_default();
        let record = record.as_deref().unwrap_or_default();
        let rule = match (alert, record) {
            (name, "") | ("", name) if name.is_empty() || name.len() > NAME_BYTES_MAX => {
                Err(format!(
                    "a rule needs 'alert' or 'record', with a name of at most {NAME_BYTES_MAX} bytes"
                ))
            }
            (name, "") => QueryRule::new(name, QueryRuleKind::Alerting, &expr.value),
            ("", name) if name.contains(['{', '}']) => Err(format!(
                "'{name}' is not the name of a metric: put labels under 'labels'"
            )),
            ("", _) if has_alert_keys => {
                Err("a recording rule has no 'for', 'keep_firing_for' or 'annotations'".to_owned())
            }
            ("", name) => QueryRule::new(name, QueryRuleKind::Recording, &expr.value),
            _ => Err("a rule has either 'alert' or 'record': write two rules".to_owned()),
        };

        let mut rule = match rule {
            Ok(rule) => rule,
            Err(error) => {
                self.add_error(Some(expr.referenced), error);
                return None;
            }
        };
        rule.definition.for_ms = for_ms;
        rule.definition.keep_firing_for_ms = keep_firing_for_ms;

        for (name, text) in group_labels.into_iter().chain(labels).flatten() {
            if let Err(error) = rule.set_label(name, text.value.as_deref().unwrap_or_default()) {
                self.add_error(Some(text.referenced), format!("{name}: {error}"));
            }
        }
        for (name, text) in annotations.iter().flatten() {
            if let Err(error) = rule.set_annotation(name, text.value.as_deref().unwrap_or_default())
            {
                self.add_error(Some(text.referenced), format!("{name}: {error}"));
            }
        }
        Some(rule)
    }
}
