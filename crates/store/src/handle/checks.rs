//! The states of checks, and the pings of heartbeats.
//!
//! A state is computed for each request, from the stored settings and the newest records. So every broker gives the
//! same one, and views and alerts cannot differ.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use aklight_auth::{Permission, is_same_secret};
use aklight_checks::heartbeat::{Heartbeat, Ping, PingKind, ReceivedPing};
use aklight_checks::result::{CONTAINER_JOB, ProbeSource, ReceivedResult, STORED_JOB};
use aklight_checks::status::{CheckRecords, HOST_DOWN_MS_MAX, statuses};
use aklight_common::record::Record;
use aklight_common::{Pattern, boxed, series};
use aklight_partition::StoreError;
use aklight_partition::read::barrier::{self, READ_TIMEOUT, ReadScope};
use aklight_partition::read::latest::{LatestRecord, find_latest};
use aklight_partition::read::remote::read_at_positions;
use aklight_protocol::api::{CheckSetting, CheckStatus, CheckType, SettingKind, SettingView};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::topics::{ALL_PINGS, PINGS_PREFIX};
use serde::Deserialize as _;

use super::StoreHandle;
use crate::store::Store;
use crate::writer::BatchWriter;

/// Longer records are not read as the result of a probe. An agent's have less than half of this.
const RESULT_BYTES_MAX: usize = 8 << 10;

/// How many checks of containers one host may have. It is the number of containers that an agent watches.
const CONTAINER_CHECKS_PER_HOST_MAX: usize = 1024;

/// A heartbeat whose token a client has shown. It allows nothing but pings.
pub struct HeartbeatHandle {
    store: Arc<Store>,
    name: String,
    setting: CheckSetting,
}

impl Store {
    /// Returns the heartbeat for the part `NAME.SECRET` of a ping's path, if there is one.
    #[must_use]
    pub fn authenticate_heartbeat(self: &Arc<Self>, token: &str) -> Option<HeartbeatHandle> {
        let (name, secret) = token.rsplit_once('.')?;
        let view = self.setting(SettingKind::Checks, name)?;
        let setting = CheckSetting::deserialize(&view.value).ok()?;
        if !is_same_secret(setting.token.as_ref()?, secret) {
            return None;
        }

        Some(HeartbeatHandle {
            store: self.clone(),
            name: view.name,
            setting,
        })
    }

    /// Stores records in the topics of pings, which no client may write.
    async fn write_pings(
        self: &Arc<Self>,
        name: &str,
        payloads: &[(PingKind, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let mut writer = BatchWriter::without_principal(self.clone());
        for (kind, payload) in payloads {
            writer.add(&Record::new(&kind.topic(name), name.as_bytes(), payload))?;
        }
        writer.flush().await
    }

    /// Returns the newest ping of each topic that matches `pattern`. The caller has checked the permissions.
    async fn pings(&self, pattern: String) -> Result<HashMap<String, ReceivedPing>, StoreError> {
        // A replica that lags would make a job appear late.
        let patterns = parse_patterns(&[pattern])?;
        let partitions = &self.partitions;
        barrier::catch_up(
            partitions,
            ReadScope::Patterns(&patterns),
            partitions.read_timeout(),
        )
        .await
        .map_err(|error| StoreError::Unavailable(error.to_string()))?;

        let latest = find_latest(partitions, patterns).await?;
        let positions = latest
            .into_iter()
            .map(|newest| (newest.partition, newest.offset));
        let mut pings = HashMap::new();
        read_at_positions(partitions, positions.collect(), |_, _, record| {
            if let Ok(ping) = serde_json::from_slice(record.payload) {
                let time_us = record.time_us;
                pings.insert(record.topic.to_owned(), ReceivedPing { time_us, ping });
            }
        })
        .await?;
        Ok(pings)
    }
}

impl HeartbeatHandle {
    /// Returns the name of the check.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Stores a ping.
    ///
    /// # Errors
    /// When it cannot be committed, or the earlier pings cannot be read. The job should then send it again.
    #[boxed]
    pub async fn ping(&self, kind: PingKind, ping: Ping) -> Result<(), StoreError> {
        let encode = |ping: &Ping| {
            serde_json::to_vec(ping).map_err(|error| StoreError::Internal(error.to_string()))
        };

        let mut payloads = Vec::new();
        if kind == PingKind::Success
            && let Some(late) = self.late_ping().await?
        {
            payloads.push((PingKind::Failure, encode(&late)?));
        }
        let ping = Ping {
            created_ms: self.setting.created_ms.unwrap_or_default(),
            ..ping
        };
        payloads.push((kind, encode(&ping)?));

        self.store.write_pings(&self.name, &payloads).await
    }

    /// Returns the ping which records that the job is late now. Without it, a success would hide that.
    async fn late_ping(&self) -> Result<Option<Ping>, StoreError> {
        // An invalid heartbeat has no deadline.
        let Ok(heartbeat) = Heartbeat::from_setting(&self.setting) else {
            return Ok(None);
        };

        let now_ms = self.store.timestamps.now_us() / 1000;
        let pattern = format!("{PINGS_PREFIX}{}/+", self.name);
        let pings = self.store.pings(pattern).await?;
        Ok(heartbeat.late_ping(|kind| pings.get(&kind.topic(&self.name)), now_ms))
    }
}

impl StoreHandle {
    /// Returns the states of all checks, ordered by name. A check whose records cannot be read is unknown.
    ///
    /// # Errors
    /// When the principal lacks `read #`, or it is not certain that the settings are current.
    #[boxed]
    pub async fn checks(&self) -> Result<Vec<CheckStatus>, StoreError> {
        self.settings()
            .authorize_all("see the checks", Permission::Read, "#")?;
        self.store.metadata.barrier(READ_TIMEOUT).await?;
        let stored = self.store.settings_where(SettingKind::Checks, |_| true);

        let records = self.check_records(&stored).await;
        let mut statuses = statuses(&stored, &records, self.now_ms());

        if self
            .principal
            .acl()?
            .has(Permission::Admin, &Pattern::all())
        {
            add_ping_paths(&mut statuses, &stored);
        }
        Ok(statuses)
    }

    /// Lets retention delete the pings of a heartbeat that is deleted.
    pub(super) async fn clear_pings(&self, name: &str) -> Result<(), StoreError> {
        let payloads = PingKind::ALL.map(|kind| (kind, Vec::new()));
        self.store.write_pings(name, &payloads).await
    }

    async fn check_records(&self, stored: &[SettingView]) -> CheckRecords {
        let mut has_heartbeats = false;
        let mut stored_topics = HashSet::new();
        for view in stored {
            let setting = CheckSetting::deserialize(&view.value).unwrap_or_default();
            has_heartbeats |= setting.r#type == CheckType::Heartbeat;
            for host in setting.hosts.into_iter().flatten() {
                let source = ProbeSource {
                    name: view.name.clone(),
                    host,
                    is_container: false,
                };
                stored_topics.insert(source.topic());
            }
        }

        let results = self.probe_results(&stored_topics).await;
        let has_probes = !stored_topics.is_empty() || results.iter().any(|found| !found.is_empty());
        let hosts_seen_ms = if has_probes {
            self.hosts_seen_ms().await.unwrap_or_default()
        } else {
            HashMap::new()
        };
        let pings = if has_heartbeats {
            // `read #` does not cover these topics, but it allows to see the states that follow from them.
            self.store.pings(ALL_PINGS.to_owned()).await
        } else {
            Ok(HashMap::new())
        };

        let describe = |error| format!("its results cannot be read: {error}");
        CheckRecords {
            results: results.map_err(describe),
            pings: pings.map_err(describe),
            hosts_seen_ms,
        }
    }

    async fn probe_results(
        &self,
        stored_topics: &HashSet<String>,
    ) -> Result<BTreeMap<ProbeSource, ReceivedResult>, StoreError> {
        let prefix_of = |job: &str| format!("{}{job}/", series::PREFIX);
        let patterns =
            parse_patterns(&[STORED_JOB, CONTAINER_JOB].map(|job| prefix_of(job) + "+"))?;
        self.read_barrier(ReadScope::Patterns(&patterns)).await?;

        let container_prefix = prefix_of(CONTAINER_JOB);
        let oldest_us = self.now_ms().saturating_sub(HOST_DOWN_MS_MAX) * 1000;
        let mut latest: Vec<LatestRecord> = self.latest(&patterns).await?.into_iter().collect();
        latest.retain(|newest| {
            stored_topics.contains(&newest.topic)
                || (newest.topic.starts_with(&container_prefix) && newest.time_us >= oldest_us)
        });

        let mut results = BTreeMap::new();
        self.read_latest(&latest, |_, _, record| {
            if record.payload.len() <= RESULT_BYTES_MAX
                && let Some(received) =
                    ReceivedResult::parse(record.topic, record.payload, record.time_us / 1000)
            {
                results.insert(received.source.clone(), received);
            }
        })
        .await?;

        limit_container_checks(&mut results);
        Ok(results)
    }

    /// Returns when each host last sent a sample, unless a user has removed it since.
    async fn hosts_seen_ms(&self) -> Result<HashMap<String, u64>, StoreError> {
        let samples = MonitoringTopic::HostSample {
            host: "+",
            metric: "cpu",
        };
        let mut seen_ms = self.newest_ms_by_host(samples).await?;
        let removed_ms = self
            .newest_ms_by_host(MonitoringTopic::HostInfo { host: "+" })
            .await?;
        seen_ms.retain(|host, ms| removed_ms.get(host) < Some(ms));
        Ok(seen_ms)
    }

    async fn newest_ms_by_host(
        &self,
        topics: MonitoringTopic<'_>,
    ) -> Result<HashMap<String, u64>, StoreError> {
        let latest = self.latest(&parse_patterns(&[topics.to_string()])?).await?;
        let times = latest.into_iter().filter_map(|newest| {
            let host = MonitoringTopic::parse(&newest.topic)?.source()?;
            Some((host.to_owned(), newest.time_us / 1000))
        });
        Ok(times.collect())
    }
}

fn parse_patterns(texts: &[String]) -> Result<Vec<Pattern>, StoreError> {
    texts
        .iter()
        .map(|text| Pattern::new(text).map_err(|error| StoreError::Internal(error.to_string())))
        .collect()
}

/// Keeps the newest results of each host's containers, so that one host's key cannot make every response large.
fn limit_container_checks(results: &mut BTreeMap<ProbeSource, ReceivedResult>) {
    let mut by_age: Vec<_> = results
        .values()
        .filter(|received| received.source.is_container)
        .collect();
    by_age.sort_unstable_by_key(|received| std::cmp::Reverse(received.ms));

    let mut counts = HashMap::<&str, usize>::new();
    let mut excess = Vec::new();
    for ReceivedResult { source, .. } in by_age {
        let count = counts.entry(&source.host).or_default();
        *count += 1;
        if *count > CONTAINER_CHECKS_PER_HOST_MAX {
            excess.push(source.clone());
        }
    }

    for source in &excess {
        results.remove(source);
    }
}

fn add_ping_paths(statuses: &mut [CheckStatus], stored: &[SettingView]) {
    for status in statuses {
        if let Some(heartbeat) = &mut status.heartbeat
            && let Some(view) = stored.iter().find(|view| view.name == status.name)
            && let Some(secret) = view.value["token"].as_str()
        {
            heartbeat.ping_path = Some(format!("/ping/{}.{secret}", view.name));
        }
    }
}
