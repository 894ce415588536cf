//! Inhibition, as in Alertmanager: while one alert fires, others with equal labels send no notification.

use std::collections::HashMap;

use aklight_common::labels::Labels;

use crate::alert::Alert;
use crate::selector::LabelSelector;

/// A rule with the keys `inhibit`, `while` and `equal`.
#[derive(Debug, Clone, PartialEq)]
pub struct InhibitRule {
    /// The name of the rule.
    pub name: String,
    /// The alerts that are inhibited.
    pub target: LabelSelector,
    /// The alerts that inhibit them.
    pub source: LabelSelector,
    /// The labels in which both must be equal. A missing label is empty.
    pub equal: Vec<String>,
}

impl InhibitRule {
    fn equal_labels(&self, labels: &Labels) -> Labels {
        labels.filter(|name| self.equal.iter().any(|equal| equal == name))
    }
}

/// The firing alerts that inhibit others, at one point in time.
#[derive(Debug, Default)]
pub struct Inhibitor {
    /// For each rule, the sources by the values of their equal labels.
    sources: Vec<(InhibitRule, HashMap<Labels, InhibitingAlert>)>,
}

#[derive(Debug)]
struct InhibitingAlert {
    rule: String,
    /// Whether it also matches the rule's target.
    is_target: bool,
}

impl Inhibitor {
    /// Finds the sources of the rules among the firing alerts.
    pub fn new<'a>(rules: &[InhibitRule], firing: impl Iterator<Item = &'a Alert> + Clone) -> Self {
        let find_sources = |rule: &InhibitRule| {
            let mut sources = HashMap::new();
            for alert in firing
                .clone()
                .filter(|alert| rule.source.matches(&alert.labels))
            {
                let source = InhibitingAlert {
                    rule: alert.rule.clone(),
                    is_target: rule.target.matches(&alert.labels),
                };
                let key = rule.equal_labels(&alert.labels);
                if !source.is_target || !sources.contains_key(&key) {
                    sources.insert(key, source);
                }
            }
            (rule.clone(), sources)
        };
        Self {
            sources: rules.iter().map(find_sources).collect(),
        }
    }

    /// Returns the name of the rule of an alert that inhibits those with these labels.
    #[must_use]
    pub fn inhibited_by(&self, labels: &Labels) -> Option<&str> {
        self.sources.iter().find_map(|(rule, sources)| {
            if sources.is_empty() || !rule.target.matches(labels) {
                return None;
            }
            let source = sources.get(&rule.equal_labels(labels))?;
            // Alerts that match both sides do not inhibit each other, and so none inhibits itself.
            let is_mutual = source.is_target && rule.source.matches(labels);
            (!is_mutual).then_some(source.rule.as_str())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_inhibits_targets_with_equal_labels_but_not_itself() {
        let rule = InhibitRule {
            name: "host".to_owned(),
            target: "{}".parse().expect("valid"),
            source: r#"alertname="down""#.parse().expect("valid"),
            equal: vec!["host".to_owned()],
        };
        let alert = |name: &str, host: &str| Alert {
            rule: name.to_owned(),
            labels: Labels::new([("alertname", name), ("host", host)]),
            ..Alert::example()
        };
        let firing = [alert("down", "a"), alert("hot", "a"), alert("hot", "b")];

        let inhibitor = Inhibitor::new(&[rule], firing.iter());
        let found = firing
            .each_ref()
            .map(|alert| inhibitor.inhibited_by(&alert.labels));
        assert_eq!(found, [None, Some("down"), None]);
    }
}
