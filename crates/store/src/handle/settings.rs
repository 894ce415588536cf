//! Reads and changes the stored settings. The caller checks their fields.
//!
//! | kind | to list, a principal needs | to change | to read with the secrets |
//! |---|---|---|---|
//! | channels | `admin #` | `admin #` | `read $SYS/settings/channels`, which the role `consumer` has |
//! | rules | `read #` | `read #` and `write actions/alerts` | the same as to list |
//! | charts | `read #` | the same as for rules | |
//! | targets | `read #` | `admin #` | the permission to report as the target's host |
//! | checks | `read #` | `admin #` | the permission to report as one of the check's hosts |
//! | retention | `read #` | `admin #` | |
//!
//! A rule needs `read #`, because a consumer evaluates it with its own permissions. For the same reason, a log rule
//! needs the permission to read its logs.

use std::collections::BTreeMap;

use aklight_auth::{AuthError, Permission};
use aklight_cluster::metadata::{MetadataCommand, SettingChange, StoredSetting, setting_key};
use aklight_common::{Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::read::barrier::{READ_TIMEOUT, SHORT_READ_TIMEOUT};
use aklight_protocol::api::{RetentionSetting, SettingKind, SettingView, StorageView};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::log::ALL_LOGS;
use aklight_protocol::monitoring::topics::ACTIONS;
use aklight_tsdb::DAY_MS;
use serde_json::{Map, Value};

use super::StoreHandle;
use crate::store::Store;

/// The limits on the settings of one kind, and on the JSON of one setting. Every checkpoint of the metadata holds all.
const SETTINGS_MAX: usize = 500;
const SETTING_BYTES_MAX: usize = 8 << 10;

/// A day's growth is estimated only from blocks that cover this many milliseconds.
const ESTIMATE_AFTER_MS: i64 = 3_600_000;

const UNDECRYPTABLE: &str =
    "its secret was encrypted with a cluster secret that this broker does not have: enter it again";

/// Hides the query of a URL, which may hold a token. Returns `None` if it has none.
fn without_query(url: &Value) -> Option<String> {
    url.as_str()?
        .split_once('?')
        .map(|(before, _)| format!("{before}?…"))
}

/// The operations of a [`StoreHandle`] on stored settings.
#[derive(Clone, Copy)]
pub struct SettingsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on stored settings.
    #[must_use]
    pub const fn settings(&self) -> SettingsHandle<'_> {
        SettingsHandle { handle: self }
    }
}

impl Store {
    /// Returns a setting with its secrets in `value`, or without them and with an `error`.
    fn decrypted(&self, kind: SettingKind, name: String, stored: StoredSetting) -> SettingView {
        let StoredSetting {
            mut fields,
            ciphertext,
            revision,
            by,
        } = stored;
        let secrets = match ciphertext {
            Some(ciphertext) => self
                .authenticator
                .decrypt(&setting_key(kind, &name), &ciphertext)
                .and_then(|json| serde_json::from_slice(&json).ok()),
            None => Some(Map::new()),
        };
        let error = secrets.is_none().then(|| UNDECRYPTABLE.to_owned());

        let secrets: Map<String, Value> = secrets.unwrap_or_default();
        let names = secrets
            .keys()
            .filter(|name| kind.secret_fields().contains(&name.as_str()))
            .cloned()
            .collect();
        fields.extend(secrets);
        SettingView {
            name,
            source: SettingView::STORED.to_owned(),
            value: fields.into(),
            secrets: names,
            revision,
            updated_by: by,
            error,
            ..SettingView::default()
        }
    }

    /// Returns a setting with its secrets. The caller checks the permission.
    pub(super) fn setting(&self, kind: SettingKind, name: &str) -> Option<SettingView> {
        let key = setting_key(kind, name);
        let stored = self
            .metadata
            .state()
            .settings(|table| table.0.get(&key).cloned())?;
        Some(self.decrypted(kind, name.to_owned(), stored))
    }

    /// Returns some settings of a kind with their secrets, ordered by name. The caller checks the permission.
    pub(super) fn settings_where(
        &self,
        kind: SettingKind,
        is_selected: impl Fn(&StoredSetting) -> bool,
    ) -> Vec<SettingView> {
        let stored: Vec<_> = self.metadata.state().settings(|table| {
            table
                .of_kind(kind)
                .filter(|(_, setting)| is_selected(setting))
                .map(|(name, setting)| (name.to_owned(), setting.clone()))
                .collect()
        });
        stored
            .into_iter()
            .map(|(name, setting)| self.decrypted(kind, name, setting))
            .collect()
    }
}

/// Whether the agent of `host` applies a target or a check.
fn is_for_host(setting: &StoredSetting, host: &str) -> bool {
    let hosts = setting.fields.get("hosts").and_then(Value::as_array);
    let mut names = hosts
        .into_iter()
        .flatten()
        .chain(setting.fields.get("host"));
    names.any(|name| name == host)
}

impl SettingsHandle<'_> {
    pub(super) fn authorize_all(
        &self,
        action: &str,
        permission: Permission,
        topics: &str,
    ) -> Result<(), StoreError> {
        let pattern =
            Pattern::new(topics).map_err(|error| StoreError::Invalid(error.to_string()))?;
        let required = format_args!("{permission} {topics}");
        self.handle
            .principal
            .authorize(action, required, |acl| acl.has(permission, &pattern))?;
        Ok(())
    }

    /// Checks that the principal may change the settings of a kind.
    ///
    /// # Errors
    /// When it lacks a permission.
    pub fn authorize_change(&self, kind: SettingKind) -> Result<(), StoreError> {
        let action = format!("change the {}", kind.as_str());
        if matches!(kind, SettingKind::Rules | SettingKind::Charts) {
            self.authorize_all(&action, Permission::Write, ACTIONS)?;
            return self.authorize_all(&action, Permission::Read, "#");
        }
        self.authorize_all(&action, Permission::Admin, "#")
    }

    /// Returns the settings of a kind without their secrets, ordered by name. If no majority of the brokers responds,
    /// they may be out of date.
    ///
    /// # Errors
    /// When the principal lacks the permission.
    #[boxed]
    pub async fn list(&self, kind: SettingKind) -> Result<Vec<SettingView>, StoreError> {
        let permission = if kind == SettingKind::Channels {
            Permission::Admin
        } else {
            Permission::Read
        };
        self.authorize_all(&format!("list the {}", kind.as_str()), permission, "#")?;
        drop(self.handle.store.metadata.barrier(SHORT_READ_TIMEOUT).await);

        let mut views = self.handle.store.settings_where(kind, |_| true);
        let is_admin = self
            .handle
            .principal
            .acl()?
            .has(Permission::Admin, &Pattern::all());
        for fields in views
            .iter_mut()
            .filter_map(|view| view.value.as_object_mut())
        {
            fields.retain(|name, _| !kind.secret_fields().contains(&name.as_str()));
            if !is_admin && let Some(url) = fields.get("url").and_then(without_query) {
                fields.insert("url".to_owned(), url.into());
            }
        }
        Ok(views)
    }

    /// Returns the settings that a consumer or a producer applies, with their secrets. `scope` is `channels`, `rules`,
    /// `targets/HOST` or `checks/HOST`.
    ///
    /// # Errors
    /// When the principal lacks the permission, or it is not certain that the settings are current. The caller should
    /// then keep those that it has.
    #[boxed]
    pub async fn list_to_apply(&self, scope: &str) -> Result<Vec<SettingView>, StoreError> {
        let action = format!("read the settings {scope}");
        let (kind_name, host) = match scope.split_once('/') {
            Some((kind_name, host)) => (kind_name, Some(host)),
            None => (scope, None),
        };
        let (kind, permission, topics) = match (kind_name, host) {
            ("channels", None) => (
                SettingKind::Channels,
                Permission::Read,
                "$SYS/settings/channels".to_owned(),
            ),
            ("rules", None) => (SettingKind::Rules, Permission::Read, "#".to_owned()),
            ("targets" | "checks", Some(host)) => {
                // An application that may write all metrics must not learn the passwords of exporters.
                self.handle.principal.authorize(
                    format_args!("{action}"),
                    format_args!("producer {host}"),
                    |acl| acl.host() == Some(host) || acl.can_produce_as(host),
                )?;
                let topic = MonitoringTopic::HostSample {
                    host,
                    metric: "cpu",
                };
                let kind = if kind_name == "checks" {
                    SettingKind::Checks
                } else {
                    SettingKind::Targets
                };
                (kind, Permission::Write, topic.to_string())
            }
            _ => {
                return Err(StoreError::Invalid(
                    "write channels, rules, targets/HOST or checks/HOST".to_owned(),
                ));
            }
        };
        self.authorize_all(&action, permission, &topics)?;

        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let is_selected =
            |setting: &StoredSetting| host.is_none_or(|host| is_for_host(setting, host));
        Ok(self.handle.store.settings_where(kind, is_selected))
    }

    /// Returns a setting with its secrets, so that a change can keep them. The caller must not show them.
    ///
    /// # Errors
    /// When the principal may not change the setting, or no majority of the brokers responds.
    #[boxed]
    pub async fn get_to_change(
        &self,
        kind: SettingKind,
        name: &str,
    ) -> Result<Option<SettingView>, StoreError> {
        self.authorize_change(kind)?;
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        Ok(self.handle.store.setting(kind, name))
    }

    /// Stores a setting, or deletes it if `fields` is `None`. `replaces` is the revision that it has now, or 0.
    ///
    /// # Errors
    /// `Refused` if the revision differs, or a limit is reached. Other errors are those
    /// of [`Self::get_to_change`].
    #[boxed]
    pub async fn change(
        &self,
        kind: SettingKind,
        name: &str,
        replaces: u64,
        fields: Option<Map<String, Value>>,
    ) -> Result<(), StoreError> {
        self.authorize_change(kind)?;
        if kind == SettingKind::Rules
            && let Some(rule) = fields.as_ref().filter(|rule| rule.contains_key("lines"))
        {
            let pattern = rule.get("match").and_then(Value::as_str);
            self.authorize_all(
                "save a log rule",
                Permission::Read,
                pattern.unwrap_or(ALL_LOGS),
            )?;
        }

        let metadata = &self.handle.store.metadata;
        let key = setting_key(kind, name);
        if replaces == 0
            && metadata
                .state()
                .settings(|table| table.of_kind(kind).count())
                >= SETTINGS_MAX
        {
            let text = format!(
                "there are {SETTINGS_MAX} {} already: delete one",
                kind.as_str()
            );
            return Err(StoreError::Refused(text));
        }

        let is_heartbeat = |view: SettingView| view.value.get("created_ms").is_some();
        let ends_heartbeat = self
            .handle
            .store
            .setting(kind, name)
            .is_some_and(is_heartbeat)
            && fields
                .as_ref()
                .is_none_or(|fields| !fields.contains_key("created_ms"));
        let setting = fields
            .map(|fields| self.encrypted(kind, &key, fields, replaces))
            .transpose()?;

        // The audit entry is made first, because the change may take effect even if the write times out.
        let action = match &setting {
            Some(setting) => {
                let secrets = if setting.ciphertext.is_some() {
                    ", and its secrets"
                } else {
                    ""
                };
                format!(
                    "set the {} {name}: {}{secrets}",
                    kind.noun(),
                    Value::from(setting.fields.clone())
                )
            }
            None => format!("delete the {} {name}", kind.noun()),
        };
        self.handle.audit(&action);

        let revision = setting.as_ref().map_or(0, |setting| setting.revision);
        let change = SettingChange {
            key: key.clone(),
            replaces,
            setting,
        };
        metadata.write(&MetadataCommand::Setting(change)).await?;

        if metadata.state().settings(|table| table.revision(&key)) != revision {
            let text = format!(
                "another request has changed the {} at the same time: try again",
                kind.noun()
            );
            let error = AuthError::Conflict(text);
            return Err(self.handle.principal.deny(&action, error).into());
        }
        metadata.request_checkpoint();

        // Pings that remain take little space, and do not count for a later heartbeat of this name.
        if ends_heartbeat && let Err(error) = self.handle.clear_pings(name).await {
            tracing::warn!(%error, "the pings of the deleted heartbeat {name} are kept");
        }
        Ok(())
    }

    fn encrypted(
        &self,
        kind: SettingKind,
        key: &str,
        fields: Map<String, Value>,
        replaces: u64,
    ) -> Result<StoredSetting, StoreError> {
        if Value::from(fields.clone()).to_string().len() > SETTING_BYTES_MAX {
            let text = format!(
                "a {} must have at most {SETTING_BYTES_MAX} bytes",
                kind.noun()
            );
            return Err(StoreError::Invalid(text));
        }

        let (secrets, fields): (Map<_, _>, _) = fields.into_iter().partition(|(name, value)| {
            kind.secret_fields().contains(&name.as_str())
                || name == "url" && without_query(value).is_some()
        });
        let ciphertext = if secrets.is_empty() {
            None
        } else {
            let json = Value::from(secrets).to_string();
            Some(
                self.handle
                    .store
                    .authenticator
                    .encrypt(key, json.as_bytes())?,
            )
        };

        let by = self
            .handle
            .principal
            .account_name()
            .unwrap_or_default()
            .to_owned();
        Ok(StoredSetting {
            fields,
            ciphertext,
            revision: self.handle.now_us().max(replaces + 1),
            by,
        })
    }

    /// Returns this broker's disk use, and the retention in force.
    ///
    /// # Errors
    /// When the principal lacks `read #`.
    pub fn storage(&self) -> Result<StorageView, StoreError> {
        self.authorize_all("see the disk use", Permission::Read, "#")?;

        let partitions = &self.handle.store.partitions;
        let stats = &self.handle.store.stats;
        let all = partitions.all();
        let log = partitions.stream_defaults().retention;
        let series = self
            .handle
            .store
            .series_limiter
            .config
            .with_retention(partitions.stored_retention());
        let blocks: Vec<_> = all
            .iter()
            .flat_map(|partition| partition.series().tsdb.manifest().blocks)
            .collect();
        let series_bytes: u64 = blocks.iter().map(|block| block.bytes).sum();

        // The spans are added by day, so that a single very old sample does not count as years.
        let mut days = BTreeMap::<_, (i64, i64)>::new();
        for block in &blocks {
            let (first, last) = days
                .entry(block.day())
                .or_insert((block.min_ms, block.max_ms));
            *first = block.min_ms.min(*first);
            *last = block.max_ms.max(*last);
        }

        let covered_ms: i64 = days.values().map(|(first, last)| last - first).sum();
        let series_bytes_per_day = (covered_ms >= ESTIMATE_AFTER_MS)
            .then(|| (series_bytes as f64 * DAY_MS as f64 / covered_ms as f64) as u64);
        let series_bytes_max = series.bytes_max_on(stats, self.handle.streams().has_object_store());
        let days_that_fit = match (series_bytes_max, series_bytes_per_day) {
            (Some(max), Some(per_day)) => max.checked_div(per_day),
            _ => None,
        };

        Ok(StorageView {
            retention: RetentionSetting {
                series_ms: series
                    .retention
                    .and_then(|retention| retention.as_millis().try_into().ok()),
                series_bytes: series.bytes_max,
                log_ms: log.age_us.map(|us| us / 1000),
                log_bytes: log.bytes,
            },
            free_bytes: stats.disk_free_bytes.get().cast_unsigned(),
            log_bytes: all.iter().map(|partition| partition.bytes()).sum(),
            series_bytes,
            series_bytes_max,
            series_bytes_per_day,
            days_that_fit,
        })
    }
}
