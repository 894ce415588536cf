//! Stored settings: those that users change while the cluster runs. Brokers keep them in the cluster's metadata.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The kinds of stored settings. Each kind has its own names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SettingKind {
    /// Notification channels.
    Channels,
    /// Alert rules.
    Rules,
    /// Scrape targets.
    Targets,
    /// Checks and heartbeats.
    Checks,
    /// The charts that are pinned to the overview.
    Charts,
    /// The retention of the cluster. The only name is `default`.
    Retention,
}

impl SettingKind {
    /// Returns the name that paths and commands have.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Channels => "channels",
            Self::Rules => "rules",
            Self::Targets => "targets",
            Self::Checks => "checks",
            Self::Charts => "charts",
            Self::Retention => "retention",
        }
    }

    /// Returns the noun for one setting of this kind.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Channels => "channel",
            Self::Rules => "rule",
            Self::Targets => "target",
            Self::Checks => "check",
            Self::Charts => "chart",
            Self::Retention => "retention",
        }
    }

    /// Returns the fields that are stored encrypted, and that the HTTP API never returns.
    #[must_use]
    pub const fn secret_fields(self) -> &'static [&'static str] {
        match self {
            Self::Channels => &["url", "password", "auth_token"],
            Self::Targets => &["password"],
            Self::Checks => &["headers", "body", "token"],
            Self::Rules | Self::Charts | Self::Retention => &[],
        }
    }
}

/// A value of a setting is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct FieldError {
    /// The field of the setting.
    pub field: String,
    /// What is wrong, and what to write instead. It quotes no secret.
    pub reason: String,
}

impl FieldError {
    /// Creates the error for a field.
    pub fn new(field: &str, reason: impl ToString) -> Self {
        Self {
            field: field.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// A notification channel. If a secret is omitted in a change, the stored one is kept, unless `type`, `server`,
/// `username` or `account_sid` changes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ChannelSetting {
    /// `webhook`, `email` or `whatsapp`.
    pub r#type: String,
    /// Webhook: the URL. It is a secret.
    pub url: Option<String>,
    /// Webhook: ntfy, telegram, slack, discord, teams, matrix, pushover, gotify, alertmanager or json. By default
    /// the URL decides.
    pub service: Option<String>,
    /// E-mail: `smtps://host` (TLS), or `smtp://host:587` (STARTTLS if there is a password).
    pub server: Option<String>,
    /// E-mail: the user at the mail server.
    pub username: Option<String>,
    /// E-mail: the user's password. It is a secret.
    pub password: Option<String>,
    /// WhatsApp: the Twilio account.
    pub account_sid: Option<String>,
    /// WhatsApp: the account's token. It is a secret.
    pub auth_token: Option<String>,
    /// WhatsApp: the approved template to use outside the 24-hour window.
    pub content_sid: Option<String>,
    /// E-mail and WhatsApp: the sender.
    pub from: Option<String>,
    /// E-mail and WhatsApp: the recipients, separated by commas.
    pub to: Option<String>,
    /// The address of the web UI for the links in notifications. The default is the consumer's `--public-url`.
    pub link_url: Option<String>,
    /// The labels of the alerts that the channel gets, as in `{severity="critical"}`. By default it gets all.
    pub selector: Option<String>,
    /// Whether the channel gets the alerts that no selector matches. Without a selector, it gets only those.
    pub default: Option<bool>,
    /// The time between two reminders of an alert whose rule has no `repeat`, as in `4h`. By default only critical
    /// alerts are repeated, every 12 hours.
    pub repeat: Option<String>,
}

/// The common keys of a stored rule. The broker accepts every key of a rules file, and ignores those that are null.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RuleSetting {
    /// The pattern of the topics to check.
    pub r#match: Option<String>,
    /// The field of a record to compare. The default is `value`.
    pub field: Option<String>,
    /// The condition that fires the alert, as in `> 80`.
    pub fire: Option<String>,
    /// The condition that ends it. The default is the opposite of `fire`.
    pub clear: Option<String>,
    /// The alert fires when a topic gets no record for this long.
    pub absent: Option<String>,
    /// The regular expression of the lines that a log rule counts.
    pub lines: Option<String>,
    /// The time in which it counts them. The default is five minutes.
    pub window: Option<String>,
    /// The alert fires for each series that this PromQL expression returns.
    pub expr: Option<String>,
    /// How long the condition must hold.
    pub r#for: Option<String>,
    /// `none`, `info`, `warning` or `critical`. The default is `warning`.
    pub severity: Option<String>,
    /// The text of the notification.
    pub summary: Option<String>,
    /// The names of the channels to notify, whatever their selectors.
    pub notify: Option<Vec<String>>,
    /// The time between two reminders.
    pub repeat: Option<String>,
    /// Further labels of the alerts, each as `name=value`.
    pub labels: Option<Vec<String>>,
    /// For an inhibition rule: the selector of the alerts that send no notification.
    pub inhibit: Option<String>,
    /// For an inhibition rule: the selector of the alerts that inhibit them.
    pub r#while: Option<String>,
    /// For an inhibition rule: the labels in which both alerts must be equal.
    pub equal: Option<Vec<String>>,
    /// `false` turns off the built-in rule, or the rule of a file, that has the same name.
    pub enabled: Option<bool>,
}

/// A Prometheus exporter that the producer of one host scrapes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct TargetSetting {
    /// The name of the host whose producer scrapes the exporter.
    pub host: String,
    /// The URL as that producer reaches it, without a password. The label `instance` is `HOST:PORT` for an exporter on
    /// that host, and `ADDRESS@HOST:PORT` for another one.
    pub url: String,
    /// The label `job`. The default is the name of the target.
    pub job: Option<String>,
    /// The user for basic authentication.
    pub username: Option<String>,
    /// The user's password. It is a secret. If it is omitted in a change, the stored one is kept, unless another field
    /// than `job` changes.
    pub password: Option<String>,
}

/// A chart that is pinned to the overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ChartSetting {
    /// The heading.
    pub title: String,
    /// The PromQL expression.
    pub expr: String,
}

/// Limits that replace the flags of every broker. Where a field is missing, the flag applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RetentionSetting {
    /// How long samples are kept, in milliseconds: `--series-retention`.
    pub series_ms: Option<u64>,
    /// The maximum size of the samples at each broker, in bytes: `--series-retention-size`.
    pub series_bytes: Option<u64>,
    /// How long records are kept, in milliseconds: `--retention`.
    pub log_ms: Option<u64>,
    /// The maximum size of each partition, in bytes: `--retention-size`.
    pub log_bytes: Option<u64>,
}

impl RetentionSetting {
    /// The name of the only setting of this kind.
    pub const NAME: &str = "default";
}

/// A setting without its secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct SettingView {
    /// The name.
    pub name: String,
    /// `stored`; or, for a setting that this API cannot change, `built in`, `environment` or a file.
    pub source: String,
    /// The fields.
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub value: Value,
    /// The names of the secret fields that have a value.
    pub secrets: Vec<String>,
    /// The time of the last change in Unix microseconds, which also identifies that change; 0 if it is not stored.
    pub revision: u64,
    /// The account that made the last change.
    pub updated_by: String,
    /// For a channel or a rule: the running consumers that use this revision.
    pub applied_by: Vec<String>,
    /// For a stored channel or rule: the source of the one of the same name that it replaces.
    pub replaces: Option<String>,
    /// Why the setting has no effect.
    pub error: Option<String>,
}

impl SettingView {
    /// The `source` of a setting that the cluster stores.
    pub const STORED: &str = "stored";
}

/// The payload of `consumers/{id}/settings`: the channels and the rules that a consumer uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppliedSettings {
    /// The settings by the name of their kind. Stored ones have no `value`.
    pub settings: BTreeMap<String, Vec<SettingView>>,
}

/// The disk use and the retention in force at one broker. A limit is null if there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StorageView {
    /// The limits in force.
    pub retention: RetentionSetting,
    /// The free space on the disk, in bytes.
    pub free_bytes: u64,
    /// The size of all logs, in bytes.
    pub log_bytes: u64,
    /// The size of the samples in blocks, in bytes.
    pub series_bytes: u64,
    /// The space for samples in bytes: the lower of `retention.series_bytes` and their share of the disk.
    pub series_bytes_max: Option<u64>,
    /// How many bytes of samples a day has added on average. It is null until the blocks cover an hour.
    pub series_bytes_per_day: Option<u64>,
    /// How many such days fit into `series_bytes_max`.
    pub days_that_fit: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct Settings {
    pub settings: Vec<SettingView>,
}

/// A request for test notifications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ChannelTest {
    /// The name of the channel. By default, all channels of the running consumers are tested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel: Option<String>,
    /// The user's name. The default is `page`. When authentication is required, the account name is stored instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

/// The delivery of a test notification to one recipient.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct TestDelivery {
    pub id: String,
    /// The consumer that has sent it.
    pub consumer: String,
    /// The kind of channel, such as `webhook`.
    pub channel: String,
    pub to: String,
    /// `sent`, `delivered`, `failed`; or `queued` if the service has not responded in time.
    pub status: String,
    /// Why it has failed.
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct ChannelTestResponse {
    /// Whether every recipient's service has accepted the notification.
    pub is_success: bool,
    pub deliveries: Vec<TestDelivery>,
}
