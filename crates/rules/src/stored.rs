//! Rules that the cluster stores. Such a rule is a JSON object with the keys of a rules file.

use std::path::Path;

use aklight_protocol::api::FieldError;
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_protocol::rule_groups::rule_name;
use serde_json::Value;

use crate::{RuleSet, file};

/// The file that the groups of stored rules name.
const FILE: &str = "(stored)";

/// Parses a stored rule. The result has no rule if the rule is disabled.
///
/// # Errors
/// The first error, with its key.
pub fn parse(name: &str, fields: &Value) -> Result<RuleSet, FieldError> {
    let mut keys = vec![("name", Value::from(name))];
    for (key, value) in fields.as_object().into_iter().flatten() {
        if key == "name" {
            return Err(FieldError::new(
                key,
                "the name is a part of the path, not of the rule",
            ));
        }
        if value.is_object() {
            return Err(FieldError::new(
                key,
                "write a text, a number or a list, not an object",
            ));
        }
        if key == "match"
            && value.as_str().is_some_and(|pattern| {
                pattern.starts_with('$') && !pattern.starts_with(LOGS_PREFIX)
            })
        {
            return Err(FieldError::new(
                key,
                "rules do not apply to topics that begin with $, except for logs. For a queue, write a PromQL rule on aklight_queue_messages",
            ));
        }
        keys.push((key, value.clone()));
    }

    // A parser of files skips a disabled rule, but this one may be enabled again without being read.
    let is_disabled = fields["enabled"] == false;
    if is_disabled && keys.len() > 2 {
        let enabled_keys: Vec<_> = keys
            .iter()
            .filter(|(key, _)| *key != "enabled")
            .cloned()
            .collect();
        parse_keys(&enabled_keys)?;
    }

    let rules = parse_keys(&keys)?;
    match rules.list.iter().find_map(super::Rule::pattern_error) {
        Some(error) => Err(FieldError::new("match", error)),
        None => Ok(rules),
    }
}

/// Parses a table with one key on each line, so that the line of an error identifies its key. Texts, numbers and lists
/// have the same form in JSON and in TOML.
fn parse_keys(keys: &[(&str, Value)]) -> Result<RuleSet, FieldError> {
    let lines = keys
        .iter()
        .map(|(key, value)| format!("{} = {value}\n", Value::from(*key)));
    let text = format!("[[rule]]\n{}", lines.collect::<String>());
    file::parse(Path::new(FILE), &text).map_err(|errors| {
        let reason = errors
            .first_reason
            .lines()
            .next()
            .unwrap_or_default()
            .trim();

        // The error for a missing key is on the first line, and quotes the key.
        let quoted = || reason.split('\'').find(|word| file::KEYS.contains(word));
        let key = errors
            .first_line
            .checked_sub(2)
            .and_then(|index| keys.get(index))
            .map(|(key, _)| *key);
        FieldError::new(key.or_else(quoted).unwrap_or("fire"), reason)
    })
}

impl RuleSet {
    /// Replaces every rule called `name` with the rules of `stored`, which may have none.
    pub fn replace(&mut self, name: &str, stored: Self) {
        self.list.retain(|rule| rule.name != name);
        for group in &mut self.groups {
            group.rules.retain(|rule| {
                rule.definition.alert_id.is_none() || rule_name(&rule.definition.name) != name
            });
        }
        self.groups.retain(|group| !group.rules.is_empty());
        self.inhibitions.retain(|rule| rule.name != name);
        self.inhibitions.extend(stored.inhibitions);
        self.list.extend(stored.list);
        self.groups.extend(stored.groups);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::defaults;

    #[test]
    fn an_error_names_its_key() {
        for (fields, key) in [
            (json!({"match": "a/b", "fire": "about 5"}), "fire"),
            (json!({"match": "a/#/b", "fire": "> 5"}), "match"),
            (json!({"fire": "> 5"}), "match"),
            (json!({"match": "a", "fire": "> 5", "for": "soon"}), "for"),
            (
                json!({"match": "a", "fire": "> 5", "for": "soon", "enabled": false}),
                "for",
            ),
            (json!({"expr": "up ==\n== 0"}), "expr"),
            (
                json!({"match": "a", "fire": "> 5", "x\"\nfor": "5m"}),
                "x\"\nfor",
            ),
            (json!({"match": "alerts/#", "fire": "> 5"}), "match"),
            (json!({"match": "$queue/jobs", "fire": "> 5"}), "match"),
        ] {
            assert_eq!(
                parse("r", &fields).expect_err("invalid").field,
                key,
                "{fields}"
            );
        }
    }

    #[test]
    fn a_rule_of_prometheus_keeps_its_routing_and_its_text_when_it_is_stored() {
        let text = r#"
groups:
  - name: g
    interval: 30s
    labels: {team: shop}
    rules:
      - alert: A
        expr: x
        for: 2m
        keep_firing_for: 5m
        labels: {severity: critical}
        annotations: {summary: "at {{ $value }}"}
"#;
        let file =
            crate::prometheus_file::parse(std::path::Path::new("r.yml"), text).expect("valid");
        let original = &file.groups[0];
        let stored = parse("A", &original.rules[0].to_fields(original)).expect("valid");
        assert_eq!(stored.groups[0].interval_ms, original.interval_ms);
        assert_eq!(
            stored.groups[0].rules[0].definition,
            original.rules[0].definition
        );
    }

    #[test]
    fn a_stored_rule_replaces_or_disables_the_rule_of_its_name() {
        let mut rules = defaults();
        let count = rules.list.len();
        let groups = rules.groups.len();
        rules.replace(
            "cpu-high",
            parse("cpu-high", &json!({"expr": "up == 0"})).expect("valid"),
        );
        assert_eq!((rules.list.len(), rules.groups.len()), (count, groups + 1));

        rules.replace(
            "job-failed",
            parse("job-failed", &json!({"enabled": false})).expect("valid"),
        );
        assert_eq!((rules.list.len(), rules.groups.len()), (count - 1, groups));
    }
}
