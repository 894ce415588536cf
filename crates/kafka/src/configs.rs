//! Translates between the settings of a Kafka topic and those of a stream, and handles DescribeConfigs.
//!
//! A setting is accepted only if it is honored, or if it merely tunes Kafka's own storage, so that no client can
//! observe its effect. Those without a field in [`StreamSettings`] are kept in `kafka_configs`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use aklight_common::limits::LINE_BYTES_MAX;
use aklight_protocol::api::{CleanupPolicy, StreamSettings};
use aklight_store::SEGMENT_BYTES_MIN;
use tokio::task::consume_budget;

use super::codec::request::{ConfigChange, ConfigOperation, ConfigResource};
use super::codec::wire::{Encoder, List};
use super::error::{INVALID_CONFIG, INVALID_REQUEST, KafkaError, admin_code_and_message};
use super::server::KafkaClient;
use super::topics;

/// Values of Kafka's `resource_type`.
pub(super) const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;

/// Values of Kafka's `config_source`.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const DEFAULT_CONFIG: i8 = 5;

/// Kafka's value for a retention without limit.
const UNLIMITED: i64 = -1;

/// The highest value of `max.message.bytes`. Such a batch still fits into a request, which may have 16 MiB.
const MESSAGE_BYTES_MAX: i64 = 16_000_000;

/// The settings of a broker that are the defaults for topics, each with its name in a topic.
const BROKER_DEFAULTS: [(&str, &str); 7] = [
    ("log.cleanup.policy", "cleanup.policy"),
    ("log.message.timestamp.type", "message.timestamp.type"),
    ("log.retention.bytes", "retention.bytes"),
    ("log.retention.ms", "retention.ms"),
    ("log.segment.bytes", "segment.bytes"),
    ("message.max.bytes", "max.message.bytes"),
    ("min.insync.replicas", "min.insync.replicas"),
];

/// The settings of a topic or a broker.
#[derive(Default)]
struct ResourceConfigs {
    entries: BTreeMap<String, ConfigEntry>,
    is_read_only: bool,
}

/// The value of one setting.
#[derive(Default)]
struct ConfigEntry {
    value: String,
    /// Whether a user has set the value.
    is_set: bool,
}

impl ConfigEntry {
    fn set_by_user(value: impl Into<String>) -> Self {
        Self {
            value: value.into(),
            is_set: true,
        }
    }

    fn by_default(value: impl Into<String>) -> Self {
        Self {
            value: value.into(),
            is_set: false,
        }
    }
}

/// The facts that decide which settings a topic can have.
#[derive(Clone, Copy)]
struct TopicLimits {
    /// The number of brokers that store a record before it is acknowledged.
    majority: i64,
    has_object_store: bool,
    /// Whether a record is on disk before it is acknowledged, which satisfies any setting of flushes.
    syncs_each_write: bool,
}

fn majority(replicas: u32) -> i64 {
    i64::from(replicas / 2 + 1)
}

/// Applies the changes of a request to the settings of a stream.
pub(super) fn apply(
    client: &KafkaClient,
    settings: &mut StreamSettings,
    changes: List<'_, ConfigChange<'_>>,
) -> Result<(), KafkaError> {
    let replicas = settings
        .replicas
        .unwrap_or_else(|| client.handle.streams().default_replication_factor());
    let limits = TopicLimits {
        majority: majority(replicas),
        has_object_store: client.handle.streams().has_object_store(),
        syncs_each_write: client.handle.streams().syncs_each_write(),
    };
    for change in changes {
        apply_change(settings, change, limits).map_err(|reason| {
            KafkaError::new(INVALID_CONFIG, format!("{:.100}: {reason}", change.name))
        })?;
    }

    if let Some(min_ms) = settings.compaction_lag_ms_min
        && let Some(max_ms) = settings.compaction_lag_ms_max
        && min_ms > max_ms
    {
        let text = "min.compaction.lag.ms must not exceed max.compaction.lag.ms";
        return Err(KafkaError::new(INVALID_CONFIG, text));
    }

    let is_tiered = settings.local_retention_bytes > Some(0)
        || settings
            .kafka_configs
            .get("remote.storage.enable")
            .is_some_and(|enabled| enabled == "true");
    if is_tiered && settings.cleanup.compacts() {
        let text = "a compacted topic stays on the local disk: omit remote.storage.enable and local.retention.bytes";
        return Err(KafkaError::new(INVALID_CONFIG, text));
    }
    Ok(())
}

fn apply_change(
    settings: &mut StreamSettings,
    change: ConfigChange<'_>,
    limits: TopicLimits,
) -> Result<(), String> {
    let ConfigChange {
        name,
        operation,
        value,
    } = change;
    let listed = value.unwrap_or_default();
    let policies = match operation {
        ConfigOperation::Set => return set(settings, name, value.map(str::trim), limits),
        ConfigOperation::Delete => return set(settings, name, None, limits),
        _ if name != "cleanup.policy" => return Err("this setting is not a list".to_owned()),
        ConfigOperation::Append => format!("{},{listed}", settings.cleanup.as_str()),
        ConfigOperation::Subtract => {
            let is_kept =
                |policy: &&str| listed.split(',').all(|removed| removed.trim() != *policy);
            settings
                .cleanup
                .as_str()
                .split(',')
                .filter(is_kept)
                .collect::<Vec<_>>()
                .join(",")
        }
    };
    set(settings, name, Some(policies.as_str()), limits)
}

/// Sets one setting. `None` restores its default.
fn set(
    settings: &mut StreamSettings,
    name: &str,
    value: Option<&str>,
    limits: TopicLimits,
) -> Result<(), String> {
    let at_least = |min: i64| {
        value
            .map(|text| parse_integer(text, min..=i64::MAX))
            .transpose()
    };
    let number = |min: i64| at_least(min).map(|number| number.map(i64::cast_unsigned));

    // For a stream, 0 stands for no limit. So Kafka's 0 becomes the smallest limit.
    let to_limit = |number: i64| {
        if number == UNLIMITED {
            0
        } else {
            number.max(1).cast_unsigned()
        }
    };
    match name {
        "cleanup.policy" => {
            settings.cleanup = value.map_or(Ok(CleanupPolicy::default()), str::parse)?;
        }
        "retention.ms" => settings.retention_ms = at_least(UNLIMITED)?.map(to_limit),
        "retention.bytes" => settings.retention_bytes = at_least(UNLIMITED)?.map(to_limit),
        // -2 stands for the value of `retention.bytes`, so it keeps all records on the local disk too.
        "local.retention.bytes" if limits.has_object_store => {
            settings.local_retention_bytes =
                at_least(-2)?.map(|bytes| to_limit(bytes.max(UNLIMITED)));
        }
        "segment.bytes" => {
            settings.segment_bytes = number(1)?.map(|bytes| bytes.max(SEGMENT_BYTES_MIN))
        }
        "delete.retention.ms" => settings.tombstone_retention_ms = number(0)?,
        "min.compaction.lag.ms" => settings.compaction_lag_ms_min = number(0)?,
        "max.compaction.lag.ms" => settings.compaction_lag_ms_max = number(1)?,
        _ => {
            let normalized = normalize(name, value.unwrap_or_default(), limits)
                .ok_or("AKLight does not have this setting: check its spelling, or omit it")?;
            match value {
                Some(_) => settings.kafka_configs.insert(name.to_owned(), normalized?),
                None => settings.kafka_configs.remove(name),
            };
        }
    }
    Ok(())
}

/// Checks the value of a setting that is kept in `kafka_configs`, and returns it in its canonical spelling. Returns
/// `None` if the name is unknown.
fn normalize(name: &str, value: &str, limits: TopicLimits) -> Option<Result<String, String>> {
    let integer =
        |range: RangeInclusive<i64>| parse_integer(value, range).map(|number| number.to_string());
    let one_of = |allowed: &[&str]| {
        let matching = allowed
            .iter()
            .find(|choice| choice.eq_ignore_ascii_case(value));
        let invalid = || format!("the value must be {}", allowed.join(" or "));
        matching
            .map(|choice| (*choice).to_owned())
            .ok_or_else(invalid)
    };
    let because = |checked: Result<String, String>, reason: &str| {
        checked.map_err(|error| format!("{error}, because {reason}"))
    };
    Some(match name {
        "message.timestamp.type" => one_of(&["CreateTime", "LogAppendTime"]),
        "segment.ms" => integer(1..=i64::MAX),
        // Guarantees that AKLight gives for some values only.
        "min.insync.replicas" => because(
            integer(1..=limits.majority),
            "a majority of the replicas acknowledges each record",
        ),
        "max.message.bytes" => because(integer(0..=MESSAGE_BYTES_MAX), "a request may have 16 MiB"),
        "message.timestamp.before.max.ms"
        | "message.timestamp.after.max.ms"
        | "message.timestamp.difference.max.ms" => integer(0..=i64::MAX),
        "unclean.leader.election.enable" => because(
            one_of(&["false"]),
            "a leader always has all acknowledged records",
        ),
        "flush.messages" if limits.syncs_each_write => integer(1..=i64::MAX),
        "flush.ms" if limits.syncs_each_write => integer(0..=i64::MAX),
        "flush.messages" | "flush.ms" => because(
            integer(i64::MAX..=i64::MAX),
            "this broker does not run with --fsync always",
        ),
        "leader.replication.throttled.replicas" | "follower.replication.throttled.replicas"
            if value.is_empty() =>
        {
            Ok(String::new())
        }
        "leader.replication.throttled.replicas" | "follower.replication.throttled.replicas" => {
            Err("the value must be empty, because replication is not throttled".to_owned())
        }
        "remote.log.copy.disable" | "remote.log.delete.on.disable" => one_of(&["false"]),
        "remote.storage.enable" if limits.has_object_store => one_of(&["true", "false"]),
        "remote.storage.enable" => {
            because(one_of(&["false"]), "the brokers have no --object-store")
        }
        "local.retention.bytes" => because(one_of(&["-2"]), "the brokers have no --object-store"),
        "local.retention.ms" => because(
            one_of(&["-2"]),
            "only local.retention.bytes limits the local records",
        ),
        // Settings that tune Kafka's storage.
        "compression.type" => {
            one_of(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"])
        }
        "compression.gzip.level" | "compression.lz4.level" | "compression.zstd.level" => {
            integer(i32::MIN.into()..=i32::MAX.into())
        }
        "file.delete.delay.ms"
        | "index.interval.bytes"
        | "segment.index.bytes"
        | "segment.jitter.ms" => integer(0..=i64::MAX),
        "message.downconversion.enable" | "preallocate" => one_of(&["true", "false"]),
        "min.cleanable.dirty.ratio" => match value.parse::<f64>() {
            Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio.to_string()),
            _ => Err("the value must be a number from 0 to 1".to_owned()),
        },
        _ => return None,
    })
}

fn parse_integer(text: &str, range: RangeInclusive<i64>) -> Result<i64, String> {
    let number = text
        .parse::<i64>()
        .ok()
        .filter(|number| range.contains(number));
    number.ok_or_else(|| match range.into_inner() {
        (min, max) if min == max => format!("the value must be {min}"),
        (min, i64::MAX) => format!("the value must be an integer of at least {min}"),
        (min, max) => format!("the value must be an integer from {min} to {max}"),
    })
}

/// Returns the settings of the stream to which `topic` is written.
fn stream_configs(client: &KafkaClient, topic: &str) -> BTreeMap<String, ConfigEntry> {
    let stream = client.handle.topics().stream_of(topic);
    let given = stream.settings;
    let effective = stream.effective;
    let number = |given: Option<u64>, effective: Option<u64>| {
        let value = given.or(effective).unwrap_or_default();
        ConfigEntry {
            value: value.to_string(),
            is_set: given.is_some(),
        }
    };
    let limit = |given: Option<u64>, effective: Option<u64>| match given.or(effective) {
        Some(0) => ConfigEntry {
            value: UNLIMITED.to_string(),
            is_set: given.is_some(),
        },
        _ => number(given, effective),
    };
    let default = |value: &str| ConfigEntry::by_default(value);

    let has_cleanup = given.cleanup != CleanupPolicy::default();
    let entries = [
        (
            "cleanup.policy",
            ConfigEntry {
                value: given.cleanup.as_str().to_owned(),
                is_set: has_cleanup,
            },
        ),
        (
            "retention.ms",
            limit(given.retention_ms, effective.retention_ms),
        ),
        (
            "retention.bytes",
            limit(given.retention_bytes, effective.retention_bytes),
        ),
        (
            "segment.bytes",
            number(given.segment_bytes, effective.segment_bytes),
        ),
        (
            "delete.retention.ms",
            number(
                given.tombstone_retention_ms,
                effective.tombstone_retention_ms,
            ),
        ),
        (
            "min.compaction.lag.ms",
            number(given.compaction_lag_ms_min, effective.compaction_lag_ms_min),
        ),
        (
            "max.compaction.lag.ms",
            number(given.compaction_lag_ms_max, effective.compaction_lag_ms_max),
        ),
        ("compression.type", default("uncompressed")),
        ("max.message.bytes", default(&LINE_BYTES_MAX.to_string())),
        ("message.timestamp.type", default("CreateTime")),
        (
            "min.insync.replicas",
            default(&majority(stream.replicas).to_string()),
        ),
        ("unclean.leader.election.enable", default("false")),
    ];

    let mut entries = BTreeMap::from(entries.map(|(name, entry)| (name.to_owned(), entry)));
    if client.handle.streams().has_object_store() {
        let is_tiered = effective.local_retention_bytes != Some(0);
        entries.insert(
            "remote.storage.enable".to_owned(),
            default(&is_tiered.to_string()),
        );
        let local_bytes = limit(given.local_retention_bytes, effective.local_retention_bytes);
        entries.insert("local.retention.bytes".to_owned(), local_bytes);
    }

    for (name, value) in given.kafka_configs {
        entries.insert(name, ConfigEntry::set_by_user(value));
    }
    entries
}

fn broker_configs(client: &KafkaClient) -> BTreeMap<String, ConfigEntry> {
    // No claim matches the empty name, so these are the settings of the stream `default`.
    let mut defaults = stream_configs(client, "");
    let defaults = BROKER_DEFAULTS
        .map(|(name, in_topic)| (name, defaults.remove(in_topic).unwrap_or_default().value));
    let others = [
        ("auto.create.topics.enable", "true".to_owned()),
        (
            "default.replication.factor",
            client
                .handle
                .streams()
                .default_replication_factor()
                .to_string(),
        ),
        ("delete.topic.enable", "true".to_owned()),
        (
            "num.partitions",
            topics::default_partitions(client).to_string(),
        ),
    ];
    defaults
        .into_iter()
        .chain(others)
        .map(|(name, value)| (name.to_owned(), ConfigEntry::by_default(value)))
        .collect()
}

fn resource_configs(
    client: &KafkaClient,
    kind: i8,
    name: &str,
) -> Result<ResourceConfigs, KafkaError> {
    match kind {
        RESOURCE_TOPIC => {
            let pattern = topics::authorize_use(client, name)?;
            let is_read_only = !topics::layout(client, &pattern)?.is_exclusive;
            Ok(ResourceConfigs {
                entries: stream_configs(client, pattern.as_str()),
                is_read_only,
            })
        }
        // The empty name stands for the settings that were changed for all brokers while they run.
        RESOURCE_BROKER if name.is_empty() => Ok(ResourceConfigs::default()),
        RESOURCE_BROKER if name == client.own_node_id().to_string() => Ok(ResourceConfigs {
            entries: broker_configs(client),
            is_read_only: true,
        }),
        _ => {
            let text =
                "a broker describes only topics and itself: name a topic, or this broker's id";
            Err(KafkaError::new(INVALID_REQUEST, text))
        }
    }
}

/// Handles DescribeConfigs.
pub(super) async fn describe(
    client: &KafkaClient,
    resources: List<'_, ConfigResource<'_>>,
    out: &mut Encoder,
) {
    let refreshed = topics::refresh(client).await;
    out.throttle(0).count(resources.len());
    for ConfigResource { kind, name, keys } in resources {
        let described = refreshed
            .clone()
            .and_then(|()| resource_configs(client, kind, name));
        let (code, text) = admin_code_and_message(&described, INVALID_REQUEST);
        out.i16(code).nullable_string(text).i8(kind).string(name);

        let ResourceConfigs {
            mut entries,
            is_read_only,
        } = described.unwrap_or_default();
        if let Some(keys) = keys.filter(|keys| keys.len() > 0) {
            entries = keys.filter_map(|key| entries.remove_entry(key)).collect();
        }

        out.count(entries.len());
        for (key, ConfigEntry { value, is_set }) in entries {
            let source = if out.version == 0 {
                // Version 0 has the flag `is_default` in this place.
                i8::from(!is_set)
            } else if is_set {
                DYNAMIC_TOPIC_CONFIG
            } else {
                DEFAULT_CONFIG
            };
            out.string(&key)
                .string(&value)
                .i8(is_read_only.into())
                .i8(source);
            out.i8(0).since(1).count(0);
        }
        consume_budget().await;
    }
}
