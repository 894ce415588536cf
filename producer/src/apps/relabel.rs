//! The rules of `relabel_configs` and `metric_relabel_configs`
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#relabel_config>).

use std::borrow::Cow;
use std::collections::BTreeMap;

use regex_lite::Regex;
use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};

/// Labels by name.
pub type LabelMap<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RelabelRule {
    source_labels: Vec<String>,
    separator: String,
    regex: AnchoredRegex,
    target_label: String,
    replacement: String,
    #[serde(deserialize_with = "ignoring_case")]
    action: RelabelAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RelabelAction {
    Replace,
    Lowercase,
    Uppercase,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    LabelMap,
    LabelKeep,
    LabelDrop,
}

fn ignoring_case<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RelabelAction, D::Error> {
    let name = String::deserialize(deserializer)?.to_lowercase();
    RelabelAction::deserialize(name.into_deserializer())
}

/// A regular expression that must match a whole value.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct AnchoredRegex(Regex);

impl TryFrom<String> for AnchoredRegex {
    type Error = regex_lite::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Regex::new(&format!("^(?s:{text})$")).map(Self)
    }
}

impl Default for RelabelRule {
    fn default() -> Self {
        Self {
            source_labels: Vec::new(),
            separator: ";".to_owned(),
            regex: "(.*)".to_owned().try_into().expect("a valid expression"),
            target_label: String::new(),
            replacement: "$1".to_owned(),
            action: RelabelAction::Replace,
        }
    }
}

impl RelabelRule {
    /// Whether the rule has a `target_label`, if its action needs one.
    pub fn is_complete(&self) -> bool {
        use RelabelAction::{DropEqual, KeepEqual, Lowercase, Replace, Uppercase};
        !self.target_label.is_empty()
            || !matches!(
                self.action,
                Replace | Lowercase | Uppercase | KeepEqual | DropEqual
            )
    }

    /// Changes the labels. Returns `false` if the target or the series is dropped.
    pub fn apply(&self, labels: &mut LabelMap<'_>) -> bool {
        let get = |name: &String| labels.get(name.as_str()).map_or("", |value| value);
        let value = self
            .source_labels
            .iter()
            .map(get)
            .collect::<Vec<_>>()
            .join(&self.separator);
        let AnchoredRegex(regex) = &self.regex;
        let expand = |text: &str, template: &str| {
            let mut result = String::new();
            regex.captures(text)?.expand(template, &mut result);
            Some(result)
        };

        let changes: Vec<(String, String)> = match self.action {
            RelabelAction::Keep => return regex.is_match(&value),
            RelabelAction::Drop => return !regex.is_match(&value),
            RelabelAction::KeepEqual => return value == get(&self.target_label),
            RelabelAction::DropEqual => return value != get(&self.target_label),
            RelabelAction::LabelKeep | RelabelAction::LabelDrop => {
                let keeps_matches = self.action == RelabelAction::LabelKeep;
                labels.retain(|name, _| regex.is_match(name) == keeps_matches);
                return true;
            }
            RelabelAction::Lowercase => vec![(self.target_label.clone(), value.to_lowercase())],
            RelabelAction::Uppercase => vec![(self.target_label.clone(), value.to_uppercase())],
            RelabelAction::Replace => match (
                expand(&value, &self.target_label),
                expand(&value, &self.replacement),
            ) {
                (Some(name), Some(replacement)) => vec![(name, replacement)],
                _ => Vec::new(),
            },
            RelabelAction::LabelMap => labels
                .iter()
                .filter_map(|(name, value)| {
                    Some((expand(name, &self.replacement)?, value.to_string()))
                })
                .collect(),
        };

        for (name, value) in changes {
            if value.is_empty() {
                labels.remove(name.as_str());
            } else {
                labels.insert(name.into(), value.into());
            }
        }
        true
    }
}
