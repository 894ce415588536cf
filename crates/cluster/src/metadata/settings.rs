//! The stored settings. This table is a part of the metadata, so every broker has it.
//!
//! A change is a compare-and-swap on the setting's revision, so it is idempotent.

use std::collections::BTreeMap;

use aklight_protocol::api::{RetentionSetting, SettingKind};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A setting, as the metadata holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSetting {
    /// The fields that are not secret.
    pub fields: Map<String, Value>,
    /// The other fields, as an encrypted JSON object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ciphertext: Option<String>,
    /// The time of the last change, in Unix microseconds. Encrypting the secrets again does not change it.
    pub revision: u64,
    /// The account that made the last change.
    pub by: String,
}

/// Creates, replaces or deletes a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    /// The kind and the name, with a slash between them.
    pub key: String,
    /// The change takes effect only if the setting has this revision. 0 means that it must not exist.
    pub replaces: u64,
    /// The new setting, or `None` to delete it.
    pub setting: Option<StoredSetting>,
}

/// All settings, by their keys.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SettingTable(pub BTreeMap<String, StoredSetting>);

/// Returns the key of a setting in the table.
pub fn setting_key(kind: SettingKind, name: &str) -> String {
    format!("{}/{name}", kind.as_str())
}

impl SettingTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the settings of a kind with their names, in the order of the names.
    pub fn of_kind(&self, kind: SettingKind) -> impl Iterator<Item = (&str, &StoredSetting)> {
        let prefix = setting_key(kind, "");
        self.0
            .range(prefix.clone()..)
            .map_while(move |(key, setting)| Some((key.strip_prefix(&prefix)?, setting)))
    }

    /// Returns the revision of a setting, or 0 if it does not exist.
    pub fn revision(&self, key: &str) -> u64 {
        self.0.get(key).map_or(0, |setting| setting.revision)
    }

    pub(super) fn retention(&self) -> RetentionSetting {
        let stored = self
            .0
            .get(&setting_key(SettingKind::Retention, RetentionSetting::NAME));
        stored
            .and_then(|setting| RetentionSetting::deserialize(&setting.fields).ok())
            .unwrap_or_default()
    }

    pub(super) fn apply(&mut self, change: SettingChange) {
        let SettingChange {
            key,
            replaces,
            setting,
        } = change;
        if self.revision(&key) == replaces {
            match setting {
                Some(setting) => self.0.insert(key, setting),
                None => self.0.remove(&key),
            };
        }
    }
}
