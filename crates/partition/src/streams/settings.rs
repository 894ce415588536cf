//! Validates the settings of a stream, and fills in their defaults.

use aklight_log::{Retention, SegmentCodec};
use aklight_protocol::api::{CleanupPolicy, StreamSettings};

use super::{AUDIT_STREAM, HISTORY_STREAM, Stream};
use crate::error::StoreError;

const HOUR_MS: u64 = 3_600_000;

/// The default of Kafka's `delete.retention.ms`.
const TOMBSTONE_RETENTION_MS: u64 = 24 * HOUR_MS;

/// The default for the longest wait for compaction. Until then, a reader that lags still sees every update of a key.
const COMPACTION_LAG_MS: u64 = HOUR_MS;

/// The default retention of the audit log. Incidents are often investigated weeks later.
const AUDIT_RETENTION_MS: u64 = 90 * 24 * HOUR_MS;

/// The default limits of the streams `series` and `containers`. A subscriber that is away for longer finds the samples
/// only by queries.
const SERIES_RETENTION_MS: u64 = 6 * HOUR_MS;
const CONTAINERS_RETENTION_MS: u64 = 24 * HOUR_MS;
const SAMPLES_BYTES: u64 = 1 << 30;

/// The default limits of the stream `log-lines`. Two weeks of 50 lines a second take about this much space.
const LOGS_RETENTION_MS: u64 = 14 * 24 * HOUR_MS;
const LOGS_BYTES: u64 = 2 << 30;

/// The default size limit of the streams `audit`, `state` and `history`. A lack of disk space never shortens them, so
/// the limit is also at most `1 / BUILT_IN_DISK_DIVISOR` of the disk.
const BUILT_IN_BYTES: u64 = 256 << 20;
const BUILT_IN_DISK_DIVISOR: u64 = 50;

/// The minimum size of a segment. Each segment costs two files and several syncs.
pub const SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// A size limit holds at least this many segments, because whole segments are deleted.
const SEGMENTS_PER_LIMIT: u64 = 4;

/// The settings of this broker that the defaults of streams come from.
#[derive(Debug, Clone, Copy)]
pub struct StreamDefaults {
    /// The limits on the age and the size of a partition's records.
    pub retention: Retention,
    /// How long the samples of series are kept, in milliseconds; 0 for no limit.
    pub series_retention_ms: u64,
    /// The size at which a segment is sealed.
    pub segment_bytes: u64,
    /// The size of the disk, or `None` if records may fill it.
    pub disk_bytes: Option<u64>,
    /// How many bytes a partition keeps on the local disk, or `None` if there is no object store.
    pub local_bytes: Option<u64>,
}

/// The settings that are in force for the partitions of a stream. See [`StreamSettings`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// Whether old records are deleted, compacted or both.
    pub cleanup: CleanupPolicy,
    /// The limits, which apply only if the cleanup policy deletes.
    pub retention: Retention,
    /// The size of the log above which its oldest segments are moved to the object store, if they are.
    pub local_bytes: Option<u64>,
    /// The size at which a segment is sealed.
    pub segment_bytes: u64,
    /// How long compaction keeps a tombstone.
    pub tombstone_retention_ms: u64,
    /// How old a record must be before it is compacted.
    pub compaction_lag_ms_min: u64,
    /// How long a record may stay uncompacted.
    pub compaction_lag_ms_max: u64,
}

impl RetentionPolicy {
    /// Whether no record is ever deleted for lack of space.
    pub fn is_unlimited(&self) -> bool {
        self.local_bytes.is_some()
            || !self.cleanup.deletes()
            || self.retention == Retention::default()
    }

    /// Returns the policy in the form that users see.
    pub fn to_settings(self) -> StreamSettings {
        StreamSettings {
            cleanup: self.cleanup,
            replicas: None,
            retention_ms: Some(self.retention.age_us.map_or(0, |us| us.div_ceil(1000))),
            retention_bytes: Some(self.retention.bytes.unwrap_or_default()),
            local_retention_bytes: Some(self.local_bytes.unwrap_or_default()),
            segment_bytes: Some(self.segment_bytes),
            tombstone_retention_ms: Some(self.tombstone_retention_ms),
            compaction_lag_ms_min: Some(self.compaction_lag_ms_min),
            compaction_lag_ms_max: Some(self.compaction_lag_ms_max),
            kafka_configs: Default::default(),
        }
    }
}

impl Stream {
    /// Returns the limit on the age of records, in microseconds, if there is one.
    fn retention_us(&self, defaults: &StreamDefaults) -> Option<u64> {
        let age_ms = if let Some(age_ms) = self.settings.retention_ms {
            age_ms
        } else if self.name == AUDIT_STREAM {
            AUDIT_RETENTION_MS
        } else if self.is_logs() {
            LOGS_RETENTION_MS
        } else if self.name == HISTORY_STREAM {
            defaults.series_retention_ms
        } else if self.holds_samples() {
            let default_ms = defaults
                .retention
                .age_us
                .map_or(u64::MAX, |us| us.div_ceil(1000));
            if self.is_series() {
                SERIES_RETENTION_MS.min(default_ms)
            } else {
                CONTAINERS_RETENTION_MS.min(default_ms)
            }
        } else {
            return defaults.retention.age_us.filter(|us| *us > 0);
        };
        // In the settings, 0 means that there is no limit.
        (age_ms > 0).then_some(age_ms.saturating_mul(1000))
    }

    /// Returns the limit on the size of a partition, if there is one.
    fn retention_bytes(&self, defaults: &StreamDefaults) -> Option<u64> {
        let bytes = if self.settings.retention_bytes.is_some() {
            self.settings.retention_bytes
        } else if self.holds_samples() {
            Some(SAMPLES_BYTES.min(defaults.retention.bytes.unwrap_or(u64::MAX)))
        } else if self.is_logs() {
            Some(LOGS_BYTES)
        } else if self.is_built_in() && !self.is_default() {
            let share = defaults
                .disk_bytes
                .map_or(u64::MAX, |bytes| bytes / BUILT_IN_DISK_DIVISOR);
            Some(BUILT_IN_BYTES.min(share))
        } else if self.settings.retention_ms.is_some() {
            // A size limit that the user did not choose must not shorten a retention that the user did choose.
            None
        } else {
            defaults.retention.bytes
        };
        // In the settings, 0 means that there is no limit.
        bytes.filter(|bytes| *bytes > 0)
    }

    /// Returns how the sealed segments of the stream are compressed.
    pub fn segment_codec(&self) -> SegmentCodec {
        if self.holds_logs() {
            SegmentCodec::Zstd
        } else {
            SegmentCodec::Lz4
        }
    }

    fn can_be_tiered(&self) -> bool {
        self.is_default() || self.is_logs() || !self.is_built_in()
    }

    /// Returns the size of the log above which its oldest segments are moved to the object store, if they are.
    fn local_bytes(&self, defaults: &StreamDefaults) -> Option<u64> {
        let settings = &self.settings;
        let is_tiered = settings.cleanup == CleanupPolicy::Delete
            && self.can_be_tiered()
            && settings
                .kafka_configs
                .get("remote.storage.enable")
                .is_none_or(|enabled| enabled == "true");
        let default_bytes = defaults.local_bytes?;
        let bytes = settings.local_retention_bytes.unwrap_or(default_bytes);
        (is_tiered && bytes > 0).then_some(bytes)
    }

    /// Returns the settings in force: those of the stream, and `defaults` where it has none.
    pub fn policy(&self, defaults: &StreamDefaults) -> RetentionPolicy {
        let settings = &self.settings;
        let retention = Retention {
            age_us: self.retention_us(defaults),
            bytes: self.retention_bytes(defaults),
        };
        let local_bytes = self.local_bytes(defaults);

        let share = if self.is_default() {
            None
        } else {
            retention.bytes.map(|bytes| bytes / SEGMENTS_PER_LIMIT)
        };
        let local_share = local_bytes.map(|bytes| bytes / SEGMENTS_PER_LIMIT);
        let segment_bytes = [share, local_share, settings.segment_bytes]
            .into_iter()
            .flatten()
            .min();

        let compaction_lag_ms_min = settings.compaction_lag_ms_min.unwrap_or_default();
        // Kafka compacts a segment when it is closed, so its users set `segment.ms` to get an earlier compaction.
        let segment_ms = settings
            .kafka_configs
            .get("segment.ms")
            .and_then(|text| text.parse().ok());

        RetentionPolicy {
            cleanup: settings.cleanup,
            retention,
            local_bytes,
            segment_bytes: segment_bytes
                .map_or(u64::MAX, |bytes| bytes.max(SEGMENT_BYTES_MIN))
                .min(defaults.segment_bytes),
            tombstone_retention_ms: settings
                .tombstone_retention_ms
                .unwrap_or(TOMBSTONE_RETENTION_MS),
            compaction_lag_ms_min,
            compaction_lag_ms_max: settings
                .compaction_lag_ms_max
                .unwrap_or(COMPACTION_LAG_MS)
                .min(segment_ms.unwrap_or(u64::MAX))
                .max(compaction_lag_ms_min),
        }
    }

    /// Checks that this stream can have these settings.
    pub(super) fn check_settings(&self, settings: &StreamSettings) -> Result<(), StoreError> {
        if self.is_default() {
            let text = "the stream default has a replica on every broker, and only its retention can be changed: use `aklight retention set`, or --retention and --retention-size of each broker";
            return Err(StoreError::Refused(text.to_owned()));
        }
        if self.is_built_in() && settings.cleanup != CleanupPolicy::Delete {
            let text = format!(
                "the cleanup policy of the stream {} cannot be changed",
                self.name
            );
            return Err(StoreError::Refused(text));
        }
        if self.is_on_all_brokers() && settings.replicas.is_some() {
            return Err(StoreError::Refused(format!(
                "the stream {} has a replica on every broker",
                self.name
            )));
        }
        if settings
            .local_retention_bytes
            .is_some_and(|bytes| bytes > 0)
            && (!self.can_be_tiered() || settings.cleanup.compacts())
        {
            let text = "a compacted stream, or a built-in one other than log-lines, keeps all its records on the local disk: omit the local retention size";
            return Err(StoreError::Invalid(text.to_owned()));
        }
        if settings
            .segment_bytes
            .is_some_and(|bytes| bytes < SEGMENT_BYTES_MIN)
        {
            let text = format!("the segment size must be at least {SEGMENT_BYTES_MIN} bytes");
            return Err(StoreError::Invalid(text));
        }
        if let Some(min) = settings.compaction_lag_ms_min
            && let Some(max) = settings.compaction_lag_ms_max
            && min > max
        {
            let text = "the minimum compaction lag must not exceed the maximum compaction lag";
            return Err(StoreError::Invalid(text.to_owned()));
        }
        Ok(())
    }
}
