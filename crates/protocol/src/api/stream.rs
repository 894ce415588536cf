//! Streams: sets of topics with their own partitions, retention and cleanup policy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::FieldChange;

/// Which records a stream removes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum CleanupPolicy {
    /// Records are deleted when they exceed the limit on age or size.
    #[default]
    #[serde(rename = "delete")]
    Delete,
    /// The newest record of each topic and key is kept without limit. A record with a null payload (a tombstone)
    /// deletes its key.
    #[serde(rename = "compact")]
    Compact,
    /// Records are compacted, and are also deleted when they exceed the limit on age or size.
    #[serde(rename = "compact,delete")]
    CompactDelete,
}

impl CleanupPolicy {
    /// Whether a record is removed once its topic and key have a newer record.
    #[must_use]
    pub const fn compacts(self) -> bool {
        !matches!(self, Self::Delete)
    }

    /// Whether the limits on age and size apply.
    #[must_use]
    pub const fn deletes(self) -> bool {
        !matches!(self, Self::Compact)
    }

    /// Returns the value as Kafka's setting `cleanup.policy` spells it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Compact => "compact",
            Self::CompactDelete => "compact,delete",
        }
    }
}

impl std::str::FromStr for CleanupPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut policies: Vec<_> = text.split(',').map(str::trim).collect();
        policies.sort_unstable();
        policies.dedup();
        match policies[..] {
            ["delete"] => Ok(Self::Delete),
            ["compact"] => Ok(Self::Compact),
            ["compact", "delete"] => Ok(Self::CompactDelete),
            _ => Err("the cleanup policy must be delete, compact or compact,delete".to_owned()),
        }
    }
}

/// The settings of a stream that can be changed. A missing value stands for the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct StreamSettings {
    /// Which records are removed.
    pub cleanup: CleanupPolicy,
    /// The replication factor. The default is 3, or the number of brokers if that is lower.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// How long records are kept, in milliseconds; 0 for no limit. The default is the broker's `--retention`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// How many bytes each partition keeps; 0 for no limit. The default is no limit if `retention_ms` is set, and
    /// otherwise the broker's `--retention-size`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_bytes: Option<u64>,
    /// How many bytes each partition keeps on the local disk before its oldest records move to the object store; 0 to
    /// keep all of them. The default is the broker's `--local-retention-size` if it has an object store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_retention_bytes: Option<u64>,
    /// The maximum size of a segment, in bytes. The broker's `--segment-size` is the default and an upper bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub segment_bytes: Option<u64>,
    /// How long a tombstone is kept after it was first compacted, in milliseconds. The default is one day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tombstone_retention_ms: Option<u64>,
    /// A record is not compacted before it has this age, in milliseconds. The default is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction_lag_ms_min: Option<u64>,
    /// Compaction begins when a record has waited for it this long, in milliseconds. The default is one hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction_lag_ms_max: Option<u64>,
    /// The settings of a Kafka topic that have no field here. Only the Kafka API changes them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kafka_configs: BTreeMap<String, String>,
}

/// A change of [`StreamSettings`], as a JSON merge patch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "`StreamSettings` describes the fields")]
pub struct StreamSettingsPatch {
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub cleanup: FieldChange<CleanupPolicy>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub replicas: FieldChange<u32>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub retention_ms: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub retention_bytes: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub local_retention_bytes: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub segment_bytes: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub tombstone_retention_ms: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub compaction_lag_ms_min: FieldChange<u64>,
    #[serde(skip_serializing_if = "FieldChange::is_keep")]
    pub compaction_lag_ms_max: FieldChange<u64>,
}

impl StreamSettingsPatch {
    /// Changes the settings that the patch names.
    pub fn apply(&self, settings: &mut StreamSettings) {
        match self.cleanup {
            FieldChange::Keep => {}
            FieldChange::Reset => settings.cleanup = CleanupPolicy::default(),
            FieldChange::Set(policy) => settings.cleanup = policy,
        }
        self.replicas.apply(&mut settings.replicas);
        self.retention_ms.apply(&mut settings.retention_ms);
        self.retention_bytes.apply(&mut settings.retention_bytes);
        self.local_retention_bytes
            .apply(&mut settings.local_retention_bytes);
        self.segment_bytes.apply(&mut settings.segment_bytes);
        self.tombstone_retention_ms
            .apply(&mut settings.tombstone_retention_ms);
        self.compaction_lag_ms_min
            .apply(&mut settings.compaction_lag_ms_min);
        self.compaction_lag_ms_max
            .apply(&mut settings.compaction_lag_ms_max);
    }
}

/// The definition of a new stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewStream {
    /// The name: 1 to 249 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The topics and patterns that the stream claims. They cannot be changed.
    pub topics: Vec<String>,
    /// The number of partitions. The default is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u32>,
    /// The replication factor. It takes precedence over that in `settings`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// MQTT messages are partitioned by this many leading levels of their topic. With the default, 0, they all go to
    /// the first partition, which keeps the order of each publisher across its topics.
    #[serde(default)]
    pub mqtt_partition_levels: u8,
    /// The settings.
    #[serde(default)]
    pub settings: StreamSettings,
}

/// A stream, as one broker sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct StreamView {
    /// The name.
    pub name: String,
    /// The topics and patterns that the stream claims.
    pub topics: Vec<String>,
    /// The account whose quota the stream counts against; empty if an administrator created it.
    pub owner: String,
    /// Whether the stream is `default`, `audit` or `state`. These cannot be deleted.
    pub built_in: bool,
    /// The number of replicas of each partition.
    pub replicas: u32,
    /// The number of leading topic levels by which MQTT messages are partitioned.
    pub mqtt_partition_levels: u8,
    /// The settings that were given.
    pub settings: StreamSettings,
    /// The settings in force on this broker, with the defaults filled in.
    pub effective: StreamSettings,
    /// The partitions. Kafka clients know a partition by its index in this list.
    pub partitions: Vec<StreamPartitionView>,
}

/// A partition of a stream, as one broker sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct StreamPartitionView {
    /// The id, which is unique in the cluster and never reused.
    pub id: u32,
    /// The broker that leads the partition, if one does.
    pub leader: Option<u64>,
    /// The log start offset.
    pub start: u64,
    /// The high watermark.
    pub end: u64,
    /// The disk space that one replica takes, in bytes.
    pub bytes: u64,
    /// The size of the partition's records in the object store, in bytes.
    pub remote_bytes: u64,
    /// The brokers that have a complete replica.
    pub replicas: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_keeps_missing_settings_and_resets_null_ones() {
        let text = r#"{"replicas":null,"retention_ms":5}"#;
        let patch: StreamSettingsPatch = serde_json::from_str(text).expect("a patch");
        assert_eq!(serde_json::to_string(&patch).expect("JSON"), text);

        let mut settings = StreamSettings {
            replicas: Some(1),
            segment_bytes: Some(7),
            ..StreamSettings::default()
        };
        patch.apply(&mut settings);
        assert_eq!(settings.replicas, None);
        assert_eq!(settings.retention_ms, Some(5));
        assert_eq!(settings.segment_bytes, Some(7));
    }
}
