//! Rules that users add on the web UI, with the same keys as in a rules file.

use std::path::Path;

use aklight_protocol::monitoring::RuntimeRule;
use serde::Serialize;

use crate::{Rule, file};

/// The maximum number of rules that can be added on the web UI. Users who need more write a rules file.
pub const RUNTIME_RULES_MAX: usize = 100;

/// An added rule, in the form of the TOML table that would define it in a rules file.
#[derive(Serialize)]
struct RuleTable<'a> {
    name: &'a str,
    r#match: &'a str,
    fire: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    r#for: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    severity: Option<&'a str>,
}

#[derive(Serialize)]
struct RulesFile<'a> {
    rule: [RuleTable<'a>; 1],
}

/// Returns the rule, or its errors as for a rules file.
pub fn parse(added: &RuntimeRule) -> Result<Rule, String> {
    let RuntimeRule {
        rule,
        r#match,
        fire,
        r#for,
        severity,
        ..
    } = added;
    let table = RuleTable {
        name: rule,
        r#match,
        fire,
        r#for: r#for.as_deref(),
        severity: severity.as_deref(),
    };

    let text = toml::to_string(&RulesFile { rule: [table] }).map_err(|error| error.to_string())?;
    let rules = file::parse(Path::new(rule), &text).map_err(|errors| errors.to_string())?;
    rules
        .list
        .into_iter()
        .next()
        .ok_or_else(|| "it contains no rule".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Condition, Severity};

    #[test]
    fn a_runtime_rule_is_parsed_and_validated_like_a_file_rule() {
        let added = RuntimeRule {
            rule: "shop-orders".to_owned(),
            r#match: "metrics/shop/or\"ders".to_owned(),
            fire: "> 100".to_owned(),
            r#for: Some("5m".to_owned()),
            severity: Some("critical".to_owned()),
            by: "anna".to_owned(),
        };
        let rule = parse(&added).expect("a rule");
        assert_eq!(
            (rule.name.as_str(), rule.severity),
            ("shop-orders", Severity::Critical)
        );
        assert_eq!(rule.pattern.as_str(), "metrics/shop/or\"ders");

        let Condition::Value(condition) = rule.condition else {
            panic!("{rule:?}")
        };
        assert_eq!(condition.for_ms, 300_000);

        let invalid = RuntimeRule {
            fire: "about 100".to_owned(),
            ..added
        };
        assert!(parse(&invalid).expect_err("refused").contains("about 100"));
    }
}
