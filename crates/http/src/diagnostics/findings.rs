//! Derives findings about hosts, disks, consumers and notifications from their newest records. Does no I/O.

use aklight_app::format::format_time;
use aklight_protocol::api::{BrokerState, ClusterView, Finding, FindingLevel};
use aklight_protocol::monitoring::{
    ConsumerLease, ConsumerStatus, DiskSample, LeaseState, MonitoringTopic, NO_CONSUMER_MESSAGE,
    Payload as _, STATUS_STALE_AFTER_MS, UsageSample,
};
use serde_json::Value;

/// The time without records from a host after which a problem is reported. Hosts normally send
/// records once a second.
const STALE_AFTER_MS: u64 = 60_000;

/// The clock skew above which a finding is reported.
const CLOCK_SKEW_MAX_MS: u64 = 10_000;

/// How old the newest record of a disk may be before the disk counts as removed. A disk is measured at least once a
/// minute.
const DISK_STALE_AFTER_MS: u64 = 600_000;

/// The smallest percentage of used space at which a disk is reported as full.
const DISK_FULL_PERCENT: f64 = 95.0;

/// The newest record of a topic.
#[derive(Debug)]
pub struct NewestRecord<T> {
    pub topic: String,
    /// When the broker stored the record, in Unix milliseconds.
    pub stored_ms: u64,
    pub payload: T,
}

impl<T> NewestRecord<T> {
    /// Returns the name of the host or the consumer that has written the record.
    fn source(&self) -> &str {
        MonitoringTopic::parse(&self.topic)
            .and_then(MonitoringTopic::source)
            .unwrap_or_default()
    }

    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.stored_ms)
    }
}

/// Both parts of the payload of `consumers/{id}`.
#[derive(Debug)]
pub struct ConsumerPayload {
    lease: ConsumerLease,
    status: ConsumerStatus,
}

impl ConsumerPayload {
    pub fn from_value(payload: &Value) -> Option<Self> {
        Some(Self {
            lease: ConsumerLease::from_value(payload)?,
            status: ConsumerStatus::from_value(payload)?,
        })
    }
}

/// What the findings are derived from.
#[derive(Debug, Default)]
pub struct Diagnostics {
    /// The brokers and the leaders.
    pub cluster: ClusterView,
    /// Whether the broker runs with `--insecure`.
    pub is_insecure: bool,
    /// The broker's time, in Unix milliseconds.
    pub now_ms: u64,
    /// The client's time when the broker was queried, in Unix milliseconds.
    pub requested_ms: Option<u64>,
    /// For each host, the newest record about the CPU and memory use of its producer.
    pub usage: Vec<NewestRecord<UsageSample>>,
    /// The newest records in which users marked hosts as removed (`aklight forget`).
    pub host_infos: Vec<NewestRecord<()>>,
    /// The newest record of each disk.
    pub disks: Vec<NewestRecord<DiskSample>>,
    /// The newest record of each consumer.
    pub consumers: Vec<NewestRecord<ConsumerPayload>>,
}

/// Returns the findings. `version` is that of the client.
pub fn examine(diagnostics: &Diagnostics, version: &str) -> Vec<Finding> {
    let mut findings = check_brokers(&diagnostics.cluster, version);
    findings.extend(check_insecure(diagnostics.is_insecure));
    findings.extend(check_clock(diagnostics));
    findings.extend(check_hosts(diagnostics));
    findings.extend(check_disks(diagnostics));
    findings.extend(check_consumers(diagnostics));
    findings.extend(check_rules(diagnostics));
    findings.extend(check_deliveries(diagnostics));
    findings
}

/// Returns the findings that need no records.
pub fn check_brokers(cluster: &ClusterView, version: &str) -> Vec<Finding> {
    let brokers = &cluster.brokers;
    let mut findings = Vec::new();
    for broker in brokers
        .iter()
        .filter(|broker| broker.state != BrokerState::Alive)
    {
        let id = broker.id;
        let address = &broker.address;
        let text = if broker.state == BrokerState::Expected {
            format!(
                "broker {id} has not joined yet: start it, or run `aklight cluster remove {id}`"
            )
        } else {
            format!("broker {id} ({address}) does not respond: restart it")
        };
        findings.push(Finding::problem("broker", text));
    }

    let leaderless: Vec<_> = cluster
        .groups
        .iter()
        .filter(|group| group.leader.is_none())
        .collect();
    if let [first, others @ ..] = leaderless.as_slice() {
        let stream = first
            .stream
            .as_ref()
            .map(|name| format!(" of the stream {name}"));
        let name = format!("{}{}", first.group, stream.unwrap_or_default());
        let problem = match others.len() {
            0 => "has no leader and accepts no messages".to_owned(),
            count => format!("and {count} more partitions have no leader and accept no messages"),
        };
        let text = format!("{name} {problem}: start the brokers that do not respond");
        findings.push(Finding::problem("broker", text));
    }

    if findings.is_empty() {
        let count = brokers.len();
        let text = if count == 1 {
            "responding".into()
        } else {
            format!("all {count} responding")
        };
        findings.push(Finding::ok("broker", text));
    }

    if let Some(text) = cluster.describe_under_replicated() {
        let is_reassigning = cluster
            .under_replicated()
            .all(|group| !group.target_replicas.is_empty());
        let advice = if is_reassigning {
            "wait until the new replicas are complete"
        } else {
            "start the brokers that do not respond, or add a broker"
        };
        findings.push(Finding::problem("replicas", format!("{text}: {advice}")));
    }

    for group in &cluster.groups {
        if aklight_store::replaces_lost_partition(group.start, group.end) {
            let text = format!(
                "{} of the stream {} was lost: its earlier messages, and the history of their samples, are missing",
                group.group,
                group.stream.as_deref().unwrap_or("default")
            );
            findings.push(Finding::note("history", text));
        }
    }

    let count = cluster.reassigning().count();
    if count > 0 {
        let text =
            format!("partitions are being moved: {count}; `aklight cluster` shows the progress");
        findings.push(Finding::note("replicas", text));
    }

    let remote = cluster.version.clone();
    if remote == version {
        findings.push(Finding::ok("version", remote));
    } else {
        let text = format!("the broker is {remote}, this program {version}: upgrade the older one");
        findings.push(Finding::note("version", text));
    }
    findings
}

fn check_insecure(is_insecure: bool) -> Option<Finding> {
    let text = "the broker runs with --insecure, so everybody who can connect can read and change everything: \
                start it without this setting, and give its clients keys (`aklight keys`)";
    is_insecure.then(|| Finding::note("security", text.to_owned()))
}

/// Compares the client's clock with the time in the broker's response.
fn check_clock(diagnostics: &Diagnostics) -> Option<Finding> {
    let remote = diagnostics.now_ms;
    let local = diagnostics.requested_ms?;
    let skew_ms = remote.abs_diff(local);
    if skew_ms < CLOCK_SKEW_MAX_MS {
        let text = "this host and the broker agree";
        return Some(Finding::ok("clock", text.to_owned()));
    }

    let direction = if remote > local { "behind" } else { "ahead of" };
    let text = format!(
        "this host's clock is {} s {direction} the broker's: set the wrong one (timedatectl set-ntp true)",
        skew_ms / 1000
    );
    Some(Finding::problem("clock", text))
}

fn check_hosts(diagnostics: &Diagnostics) -> Vec<Finding> {
    let is_forgotten = |record: &NewestRecord<UsageSample>| {
        diagnostics
            .host_infos
            .iter()
            .any(|info| info.source() == record.source() && info.stored_ms >= record.stored_ms)
    };
    let records: Vec<_> = diagnostics
        .usage
        .iter()
        .filter(|record| !is_forgotten(record))
        .collect();
    if records.is_empty() {
        let text =
            "no host is reporting: start `aklight producer` on each (`aklight serve` has one)";
        return vec![Finding::problem("hosts", text.to_owned())];
    }

    let mut findings = Vec::new();
    for record in &records {
        let name = record.source();
        let time = record.stored_ms;
        let sample = &record.payload;
        let is_stale = record.age_ms(diagnostics.now_ms) > STALE_AFTER_MS;
        let skew_ms = sample.ts.map_or(0, |ts| time.abs_diff(ts));
        if is_stale {
            let text = format!(
                "{name} has sent nothing since {}: does its agent run, and reach the broker? If the host was \
                 decommissioned: aklight forget {name}",
                format_time(time)
            );
            findings.push(Finding::problem("hosts", text));
        } else if skew_ms > CLOCK_SKEW_MAX_MS && !sample.late {
            let text = format!(
                "the clock of {name} is wrong by {} s: timedatectl set-ntp true",
                skew_ms / 1000
            );
            findings.push(Finding::note("clock", text));
        }

        if !is_stale && let Some(error) = &sample.engine_error {
            let text = format!("{name} reports no containers: {error}");
            findings.push(Finding::problem("containers", text));
        }
    }

    if !findings
        .iter()
        .any(|finding| finding.level == FindingLevel::Problem)
    {
        let names: Vec<_> = records.iter().map(|record| record.source()).collect();
        let verb = if names.len() == 1 {
            "is reporting"
        } else {
            "are reporting"
        };
        findings.push(Finding::ok("hosts", format!("{} {verb}", names.join(", "))));
    }
    findings
}

fn check_disks(diagnostics: &Diagnostics) -> Vec<Finding> {
    // Disks without a recent record are skipped, because they have been removed.
    let records: Vec<_> = diagnostics
        .disks
        .iter()
        .filter(|record| record.age_ms(diagnostics.now_ms) <= DISK_STALE_AFTER_MS)
        .collect();
    let problems: Vec<_> = records.iter().copied().filter_map(check_disk).collect();
    if problems.is_empty() && !records.is_empty() {
        return vec![Finding::ok("disk", "all have free space".to_owned())];
    }
    problems
}

fn check_disk(record: &NewestRecord<DiskSample>) -> Option<Finding> {
    let sample = &record.payload;
    let mount = sample.mount.as_deref().unwrap_or("/");
    let name = record.source();
    let text = if sample.fs_read_only == Some(true) {
        format!("{mount} of {name} has become read-only: look for disk errors with dmesg")
    } else if let Some(percent) = sample.fs_used_percent
        && percent >= DISK_FULL_PERCENT
    {
        format!("{mount} of {name} is {percent:.0} % full: delete or move something")
    } else {
        return None;
    };
    Some(Finding::problem("disk", text))
}

/// Whether a consumer has just started, and has not evaluated a record yet.
pub fn is_consumer_starting(diagnostics: &Diagnostics) -> bool {
    active_consumers(diagnostics).any(|record| record.payload.lease.is_starting())
}

fn check_consumers(diagnostics: &Diagnostics) -> Vec<Finding> {
    let active: Vec<_> = active_consumers(diagnostics)
        .filter(|record| !record.payload.lease.is_starting())
        .collect();
    if active.is_empty() {
        // A consumer records that it has ended. Without that record, it may still be running.
        let unresponsive = diagnostics.consumers.iter().filter(|record| {
            !matches!(
                record.payload.lease.state,
                LeaseState::Ended | LeaseState::Forgotten
            )
        });
        let text = match unresponsive.max_by_key(|record| record.stored_ms) {
            None => NO_CONSUMER_MESSAGE.to_owned(),
            Some(record) => format!(
                "alerting is down: {} has not evaluated rules since {}. It has crashed or hangs, or the broker \
                 refuses its key or its messages: check its log",
                record.source(),
                format_time(record.stored_ms)
            ),
        };
        return vec![Finding::problem("alerts", text)];
    }

    active.into_iter().map(check_consumer_channels).collect()
}

/// Returns a finding about the channels to which a consumer sends its alerts.
fn check_consumer_channels(record: &NewestRecord<ConsumerPayload>) -> Finding {
    let name = record.source();
    let channels = &record.payload.status.channels;
    if channels.iter().all(|channel| channel == "console") {
        let text = format!(
            "{name} writes alerts to its own log only: to get notifications, add a channel under Settings or with `aklight channels add`"
        );
        return Finding::note("alerts", text);
    }

    Finding::ok(
        "alerts",
        format!("{name} sends alerts to: {}", channels.join(", ")),
    )
}

/// Returns the warnings of the active consumers about rules that cannot fire.
fn check_rules(diagnostics: &Diagnostics) -> Vec<Finding> {
    let mut findings = Vec::new();
    for record in active_consumers(diagnostics) {
        for warning in &record.payload.status.rule_warnings {
            let text = format!("{}: {}", record.source(), warning.text);
            findings.push(if warning.is_error {
                Finding::problem("rules", text)
            } else {
                Finding::note("rules", text)
            });
        }
    }
    findings
}

fn check_deliveries(diagnostics: &Diagnostics) -> Vec<Finding> {
    let errors =
        active_consumers(diagnostics).flat_map(|record| &record.payload.status.channel_errors);
    let findings = errors.map(|error| {
        let text = format!(
            "the channel {} fails: {error}. Repair it, and run: aklight alerts retry",
            error.channel
        );
        Finding::problem("delivery", text)
    });
    findings.collect()
}

fn active_consumers(
    diagnostics: &Diagnostics,
) -> impl Iterator<Item = &NewestRecord<ConsumerPayload>> {
    diagnostics.consumers.iter().filter(|record| {
        record.age_ms(diagnostics.now_ms) <= STATUS_STALE_AFTER_MS
            && record.payload.lease.state == LeaseState::Working
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_795_229_527_000;

    fn record<T>(topic: &str, payload: Option<T>) -> Vec<NewestRecord<T>> {
        vec![NewestRecord {
            topic: topic.to_owned(),
            stored_ms: NOW - 900,
            payload: payload.expect("a payload"),
        }]
    }

    fn diagnostics() -> Diagnostics {
        Diagnostics {
            now_ms: NOW,
            is_insecure: false,
            cluster: serde_json::from_value(json!({
                "version": "1.2.3",
                "brokers": [{ "id": 1, "address": "h:7000", "state": "alive" }],
                "groups": [{ "group": "partition 0", "leader": 1 }],
            }))
            .expect("a cluster"),
            requested_ms: Some(NOW - 5),
            usage: record(
                "metrics/docker/nas/cost",
                UsageSample::from_value(&json!({ "ts": NOW - 950 })),
            ),
            host_infos: Vec::new(),
            disks: record(
                "metrics/docker/nas/disk",
                DiskSample::from_value(&json!({ "fs_used_percent": 41.5 })),
            ),
            consumers: record(
                "consumers/consumer1",
                ConsumerPayload::from_value(
                    &json!({ "state": "working", "channels": ["console", "webhook"] }),
                ),
            ),
        }
    }

    /// Returns the texts of all findings except those of the level `Ok`.
    fn problems(diagnostics: &Diagnostics) -> Vec<String> {
        let findings = examine(diagnostics, "1.2.3").into_iter();
        let findings = findings.filter(|finding| finding.level != FindingLevel::Ok);
        findings
            .map(|finding| format!("{} {}", finding.subject, finding.text))
            .collect()
    }

    #[test]
    fn a_healthy_system_has_only_ok_findings() {
        assert_eq!(problems(&diagnostics()), Vec::<String>::new());
        assert_eq!(examine(&diagnostics(), "1.2.3").len(), 6);
    }

    #[test]
    fn each_problem_is_reported_with_a_fix() {
        type Change = fn(&mut Diagnostics);

        let cases: [(Change, &str); 17] = [
            (
                |diagnostics| diagnostics.cluster.brokers[0].state = BrokerState::Expected,
                "has not joined yet: start it",
            ),
            (
                |diagnostics| diagnostics.cluster.brokers[0].state = BrokerState::Dead,
                "does not respond: restart it",
            ),
            (
                |diagnostics| diagnostics.cluster.groups[0].leader = None,
                "partition 0 has no leader",
            ),
            (
                |diagnostics| {
                    diagnostics.cluster.groups[0].leader = None;
                    diagnostics.cluster.groups[0].stream = Some("logs".into());
                    diagnostics.cluster.groups = vec![diagnostics.cluster.groups[0].clone(); 1_000];
                },
                "partition 0 of the stream logs and 999 more partitions have no leader",
            ),
            (
                |diagnostics| diagnostics.cluster.version = "1.3.0".into(),
                "the broker is 1.3.0, this program 1.2.3",
            ),
            (
                |diagnostics| diagnostics.requested_ms = Some(NOW + 180_000),
                "180 s ahead of the broker's",
            ),
            (
                |diagnostics| diagnostics.usage.clear(),
                "no host is reporting",
            ),
            (
                |diagnostics| {
                    diagnostics.host_infos = record("info/docker/nas", Some(()));
                    diagnostics.host_infos[0].stored_ms = NOW;
                },
                "no host is reporting",
            ),
            (
                |diagnostics| diagnostics.usage[0].stored_ms = NOW - 200_000,
                "nas has sent nothing since",
            ),
            (
                |diagnostics| diagnostics.usage[0].payload.engine_error = Some("no".into()),
                "reports no containers",
            ),
            (
                |diagnostics| diagnostics.disks[0].payload.fs_used_percent = Some(99.0),
                "is 99 % full",
            ),
            (
                |diagnostics| diagnostics.disks[0].payload.fs_read_only = Some(true),
                "read-only",
            ),
            (
                |diagnostics| diagnostics.consumers[0].stored_ms = NOW - 30_000,
                "consumer1 has not evaluated rules since",
            ),
            (
                |diagnostics| diagnostics.consumers[0].payload.lease.evaluating = Some(false),
                "consumer1 has not evaluated rules since",
            ),
            (
                |diagnostics| diagnostics.consumers[0].payload.lease.state = LeaseState::Ended,
                "No consumer is running",
            ),
            (
                |diagnostics| {
                    diagnostics.consumers[0].payload.status.channels = vec!["console".into()]
                },
                "its own log only",
            ),
            (
                |diagnostics| {
                    diagnostics.consumers[0].payload.status.channel_errors =
                        vec![aklight_protocol::monitoring::ChannelError {
                            channel: "phone".into(),
                            reason: "404".into(),
                            undelivered: 2,
                        }];
                },
                "the channel phone fails: 404; 2 alerts have not arrived",
            ),
        ];

        for (change, expected) in cases {
            let mut diagnostics = diagnostics();
            change(&mut diagnostics);
            let output = problems(&diagnostics).join("\n");
            assert!(output.contains(expected), "{expected}: {output}");
        }
    }
}
