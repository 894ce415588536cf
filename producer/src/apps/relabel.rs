//! The rules of `relabel_configs` and `metric_relabel_configs`
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#relabel_config>).

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::re2::{self, GroupMode};
use anyhow::{bail, ensure};
use md5::{Digest as _, Md5};
use regex_lite::Regex;
use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};

use super::config_file::null_as_default;

/// Labels by name.
pub type LabelMap<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RelabelRule {
    #[serde(deserialize_with = "null_as_default")]
    source_labels: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    separator: String,
    regex: AnchoredRegex,
    target_label: String,
    #[serde(deserialize_with = "null_as_default")]
    replacement: String,
    modulus: u64,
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
    HashMod,
    LabelMap,
    LabelKeep,
    LabelDrop,
}

fn ignoring_case<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RelabelAction, D::Error> {
    let name = String::deserialize(deserializer)?.to_lowercase();
    RelabelAction::deserialize(name.into_deserializer())
}

/// A regular expression that must match a whole value, or the reason why it is refused. That concerns only its job, so
/// it is no error of the file.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Option<String>")]
struct AnchoredRegex(Result<Regex, String>);

impl From<Option<String>> for AnchoredRegex {
    fn from(text: Option<String>) -> Self {
        let text = text.unwrap_or_default();
        let compiled = re2::translate_anchored(&text, GroupMode::Capturing)
            .map_err(|error| error.to_string())
            .and_then(|translated| Regex::new(&translated).map_err(|error| error.to_string()));
        Self(compiled.map_err(|reason| format!("the regex '{text:.100}' cannot be used: {reason}")))
    }
}

impl Default for RelabelRule {
    fn default() -> Self {
        Self {
            source_labels: Vec::new(),
            separator: ";".to_owned(),
            regex: Some("(.*)".to_owned()).into(),
            target_label: String::new(),
            replacement: "$1".to_owned(),
            modulus: 0,
            action: RelabelAction::Replace,
        }
    }
}

impl RelabelRule {
    /// Fails if the rule lacks something that its action needs.
    pub fn check(&self) -> anyhow::Result<()> {
        use RelabelAction::{DropEqual, HashMod, KeepEqual, Lowercase, Replace, Uppercase};

        if let Err(reason) = &self.regex.0 {
            bail!("{reason}");
        }
        let needs_target = matches!(
            self.action,
            Replace | Lowercase | Uppercase | KeepEqual | DropEqual | HashMod
        );
        ensure!(
            !needs_target || !self.target_label.is_empty(),
            "a relabeling rule needs a target_label"
        );
        ensure!(
            self.action != HashMod || self.modulus > 0,
            "the action hashmod needs a modulus"
        );
        Ok(())
    }

    /// Changes the labels. Returns `false` if the target or the series is dropped. The rule must have been checked.
    pub fn apply(&self, labels: &mut LabelMap<'_>) -> bool {
        let get = |name: &String| labels.get(name.as_str()).map_or("", |value| value);
        let value = self
            .source_labels
            .iter()
            .map(get)
            .collect::<Vec<_>>()
            .join(&self.separator);
        let AnchoredRegex(Ok(regex)) = &self.regex else {
            return false;
        };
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
            RelabelAction::HashMod => {
                // Prometheus uses the last eight bytes of the digest.
                let hash = u128::from_be_bytes(Md5::digest(&value).into()) as u64;
                vec![(self.target_label.clone(), (hash % self.modulus).to_string())]
            }
            RelabelAction::Replace => match (
                expand(&value, &self.target_label),
                expand(&value, &self.replacement),
            ) {
                (Some(name), Some(replacement)) if !name.is_empty() => vec![(name, replacement)],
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
