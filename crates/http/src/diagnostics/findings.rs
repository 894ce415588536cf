//! Derives findings about hosts, disks, consumers and notifications from their newest records. Does no I/O.

use aklight_app::format::format_time;
use aklight_protocol::api::{BrokerState, ClusterView, Finding, FindingLevel};
use aklight_rules::monitoring::{NO_CONSUMER_MESSAGE, STALE_AFTER_MS as CONSUMER_STALE_AFTER_MS};
use serde_json::Value;

use super::{elements, text_of};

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

/// What the findings are derived from. The records have the form of a response to `/api/last`.
#[derive(Debug, Default)]
pub struct Diagnostics {
    /// The brokers and the leaders.
    pub cluster: ClusterView,
    /// Whether the broker runs with `--insecure`.
    pub is_insecure: bool,
    /// The client's time when the broker was queried, in Unix milliseconds.
    pub requested_ms: Option<u64>,
    /// For each host, the newest record about the CPU and memory use of its producer.
    pub usage: Value,
    /// The newest records in which users marked hosts as removed (`aklight forget`).
    pub host_infos: Value,
    /// The newest record of each disk.
    pub disks: Value,
    /// The newest record of each consumer.
    pub consumers: Value,
    /// For each notification channel (such as e-mail), the newest record about the delivery of a notification.
    pub deliveries: Value,
}

/// Returns the findings. `version` is that of the client.
pub fn examine(diagnostics: &Diagnostics, version: &str) -> Vec<Finding> {
    let mut findings = check_brokers(&diagnostics.cluster, version);
    findings.extend(check_insecure(diagnostics.is_insecure));
    findings.extend(check_clock(diagnostics));
    findings.extend(check_hosts(&diagnostics.usage, &diagnostics.host_infos));
    findings.extend(check_disks(&diagnostics.disks));
    findings.extend(check_consumers(&diagnostics.consumers));
    findings.extend(check_rules(&diagnostics.consumers));
    findings.extend(check_deliveries(
        &diagnostics.deliveries,
        &diagnostics.consumers,
    ));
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
        let text = format!("broker {id} ({address}) does not respond: restart it");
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
            0 => "has no leader and accepts no records".to_owned(),
            count => format!("and {count} more partitions have no leader and accept no records"),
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

    findings.extend(cluster.describe_under_replicated().map(|text| {
        let advice = match cluster
            .under_replicated()
            .all(|it| !it.target_replicas.is_empty())
        {
            true => "wait until the new replicas are complete",
            false => "start the brokers that do not respond, or add a broker",
        };
        Finding::problem("replicas", format!("{text}: {advice}"))
    }));

    for group in &cluster.groups {
        if aklight_store::replaces_lost_partition(group.start, group.end) {
            let text = format!(
                "{} of the stream {} was lost: its earlier records, and the history of their samples, are missing",
                group.group,
                group.stream.as_deref().unwrap_or("default")
            );
            findings.push(Finding::note("history", text));
        }
    }

    if let count @ 1.. = cluster.reassigning().count() {
        let text =
            format!("partitions are being moved: {count}; `aklight cluster` shows the progress");
        findings.push(Finding::note("replicas", text));
    }

    let remote = cluster.version.clone();
    findings.push(if remote == version {
        Finding::ok("version", remote)
    } else {
        let text = format!("the broker is {remote}, this program {version}: upgrade the older one");
        Finding::note("version", text)
    });
    findings
}

fn check_insecure(is_insecure: bool) -> Option<Finding> {
    let text = "the broker runs with --insecure, so everybody who can connect can read and change everything: \
                start it without this setting, and give its clients keys (`aklight keys`)";
    is_insecure.then(|| Finding::note("security", text.to_owned()))
}

/// Compares the client's clock with the time in the broker's response.
fn check_clock(diagnostics: &Diagnostics) -> Option<Finding> {
    let remote = diagnostics.usage["now"].as_u64()?;
    let skew_ms = remote.abs_diff(diagnostics.requested_ms?);
    Some(if skew_ms < CLOCK_SKEW_MAX_MS {
        Finding::ok("clock", "this host and the broker agree".to_owned())
    } else {
        let direction = if Some(remote) > diagnostics.requested_ms {
            "behind"
        } else {
            "ahead of"
        };
        let text = format!(
            "this host's clock is {} s {direction} the broker's: set the wrong one (timedatectl set-ntp true)",
            skew_ms / 1000
        );
        Finding::problem("clock", text)
    })
}

fn check_hosts(usage: &Value, host_infos: &Value) -> Vec<Finding> {
    let now = usage["now"].as_u64().unwrap_or_default();
    let is_forgotten = |record: &&Value| {
        let host_infos = elements(&host_infos["records"]).iter();
        let mut matching = host_infos.filter(|info| topic_level(info, 2) == topic_level(record, 2));
        matching.any(|info| info["time"].as_u64() >= record["time"].as_u64())
    };
    let records: Vec<_> = elements(&usage["records"])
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
        let name = topic_level(record, 2);
        let time = stored_ms(record);
        let sample = &record["payload"];
        let is_stale = now.saturating_sub(time) > STALE_AFTER_MS;
        let skew_ms = sample["ts"].as_u64().map_or(0, |ts| time.abs_diff(ts));
        if is_stale {
            let text = format!(
                "{name} has sent nothing since {}: does its producer run, and reach the broker? If the host was \
                 decommissioned: aklight forget {name}",
                format_time(time)
            );
            findings.push(Finding::problem("hosts", text));
        } else if skew_ms > CLOCK_SKEW_MAX_MS && sample["late"] != true {
            let text = format!(
                "the clock of {name} is wrong by {} s: timedatectl set-ntp true",
                skew_ms / 1000
            );
            findings.push(Finding::note("clock", text));
        }

        if let (false, Some(error)) = (is_stale, sample["engine_error"].as_str()) {
            let text = format!("{name} reports no containers: {error}");
            findings.push(Finding::problem("containers", text));
        }
    }

    if !findings
        .iter()
        .any(|finding| finding.level == FindingLevel::Problem)
    {
        let names: Vec<_> = records
            .iter()
            .map(|record| topic_level(record, 2))
            .collect();
        let verb = if names.len() == 1 {
            "is reporting"
        } else {
            "are reporting"
        };
        findings.push(Finding::ok("hosts", format!("{} {verb}", names.join(", "))));
    }
    findings
}

fn check_disks(disks: &Value) -> Vec<Finding> {
    // Disks without a recent record are skipped, because they have been removed.
    let records: Vec<_> = recent_records(disks, DISK_STALE_AFTER_MS).collect();
    let full = records.iter().filter_map(|record| {
        let sample = &record["payload"];
        let mount = sample["mount"].as_str().unwrap_or("/");
        let name = topic_level(record, 2);
        let text = if sample["fs_read_only"] == 1 {
            format!("{mount} of {name} has become read-only: look for disk errors with dmesg")
        } else {
            let percent = sample["fs_used_percent"]
                .as_f64()
                .filter(|it| *it >= DISK_FULL_PERCENT)?;
            format!("{mount} of {name} is {percent:.0} % full: delete or move something")
        };
        Some(Finding::problem("disk", text))
    });

    let full: Vec<_> = full.collect();
    if full.is_empty() && !records.is_empty() {
        return vec![Finding::ok("disk", "all have free space".to_owned())];
    }
    full
}

/// Whether a consumer has just started, and has not evaluated a record yet. `consumers` holds their newest records.
pub fn is_consumer_starting(consumers: &Value) -> bool {
    active_consumers(consumers).any(|record| record["payload"]["evaluating"] == false)
}

fn check_consumers(consumers: &Value) -> Vec<Finding> {
    let is_evaluating = |record: &&Value| record["payload"]["evaluating"] != false;
    let active: Vec<_> = active_consumers(consumers).filter(is_evaluating).collect();
    if active.is_empty() {
        // A consumer records that it has ended. Without that record, it may still be running.
        let unresponsive = elements(&consumers["records"]).iter().filter(|record| {
            record["payload"]["state"] != "ended" && record["payload"]["state"] != "forgotten"
        });
        let text = match unresponsive.max_by_key(|record| record["time"].as_u64()) {
            None => NO_CONSUMER_MESSAGE.to_owned(),
            Some(record) => format!(
                "alerting is down: {} has not evaluated rules since {}. It has crashed or hangs, or the broker \
                 refuses its key or its records: check its log",
                topic_level(record, 1),
                format_time(stored_ms(record))
            ),
        };
        return vec![Finding::problem("alerts", text)];
    }

    let finding = |record: &Value| {
        let name = topic_level(record, 1);
        let channels = elements(&record["payload"]["channels"]);
        let channels: Vec<_> = channels.iter().map(text_of).collect();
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
    };
    active.into_iter().map(finding).collect()
}

/// Returns the warnings of the active consumers about rules that cannot fire.
fn check_rules(consumers: &Value) -> Vec<Finding> {
    let findings = active_consumers(consumers).flat_map(|record| {
        elements(&record["payload"]["rule_warnings"])
            .iter()
            .map(move |warning| {
                let finding = if warning["is_error"] == true {
                    Finding::problem
                } else {
                    Finding::note
                };
                let text = text_of(&warning["text"]);
                finding("rules", format!("{}: {text}", topic_level(record, 1)))
            })
    });
    findings.collect()
}

fn check_deliveries(deliveries: &Value, consumers: &Value) -> Vec<Finding> {
    // A channel that no consumer uses any more is ignored.
    let is_used = |record: &&Value| {
        elements(&consumers["records"]).iter().any(|consumer| {
            let channels = elements(&consumer["payload"]["channels"]);
            topic_level(consumer, 1) == topic_level(record, 1)
                && channels
                    .iter()
                    .any(|channel| text_of(channel) == topic_level(record, 2))
        })
    };
    let failed = elements(&deliveries["records"]).iter().filter(is_used).filter_map(|record| {
        let status = &record["payload"]["status"];
        let reason = text_of(&record["payload"]["reason"]);
        (status == "failed" || status == "delayed").then(|| {
            let time = format_time(stored_ms(record));
            let text = format!(
                "the last notification via {} did not arrive ({time}): {reason}. Try again: aklight alerts test",
                topic_level(record, 2)
            );
            Finding::problem("delivery", text)
        })
    });
    failed.collect()
}

/// Returns the time at which the broker stored a record, in Unix milliseconds.
fn stored_ms(record: &Value) -> u64 {
    record["time"].as_u64().unwrap_or_default()
}

/// Returns the records in a response to `/api/last` that are at most `age_ms_max` old.
fn recent_records(response: &Value, age_ms_max: u64) -> impl Iterator<Item = &Value> {
    let now = response["now"].as_u64().unwrap_or_default();
    let records = elements(&response["records"]).iter();
    records.filter(move |record| now.saturating_sub(stored_ms(record)) <= age_ms_max)
}

fn active_consumers(consumers: &Value) -> impl Iterator<Item = &Value> {
    let records = recent_records(consumers, CONSUMER_STALE_AFTER_MS);
    records.filter(|record| record["payload"]["state"] == "working")
}

/// Returns level `n` of a record's topic.
fn topic_level(record: &Value, n: usize) -> String {
    let topic = record["topic"].as_str().unwrap_or_default();
    topic.split('/').nth(n).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_795_229_527_000;

    fn diagnostics() -> Diagnostics {
        let record = |topic: &str, payload: Value| json!({ "now": NOW, "records": [{ "topic": topic, "time": NOW - 900, "payload": payload }] });
        Diagnostics {
            is_insecure: false,
            cluster: serde_json::from_value(json!({
                "version": "1.2.3",
                "brokers": [{ "id": 1, "address": "h:7000", "state": "alive" }],
                "groups": [{ "group": "partition 0", "leader": 1 }],
            }))
            .expect("a cluster"),
            requested_ms: Some(NOW - 5),
            usage: record("metrics/docker/nas/cost", json!({ "ts": NOW - 950 })),
            host_infos: json!({ "now": NOW, "records": [] }),
            disks: record(
                "metrics/docker/nas/disk",
                json!({ "fs_used_percent": 41.5 }),
            ),
            consumers: record(
                "consumers/consumer1",
                json!({ "state": "working", "channels": ["console", "webhook"] }),
            ),
            deliveries: record(
                "deliveries/consumer1/webhook",
                json!({ "status": "delivered" }),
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

        let cases: [(Change, &str); 16] = [
            (
                |it| it.cluster.brokers[0].state = BrokerState::Dead,
                "does not respond: restart it",
            ),
            (
                |it| it.cluster.groups[0].leader = None,
                "partition 0 has no leader",
            ),
            (
                |it| {
                    it.cluster.groups[0].leader = None;
                    it.cluster.groups[0].stream = Some("logs".into());
                    it.cluster.groups = vec![it.cluster.groups[0].clone(); 1_000];
                },
                "partition 0 of the stream logs and 999 more partitions have no leader",
            ),
            (
                |it| it.cluster.version = "1.3.0".into(),
                "the broker is 1.3.0, this program 1.2.3",
            ),
            (
                |it| it.requested_ms = Some(NOW + 180_000),
                "180 s ahead of the broker's",
            ),
            (|it| it.usage["records"] = json!([]), "no host is reporting"),
            (
                |it| {
                    it.host_infos["records"] = json!([{ "topic": "info/docker/nas", "time": NOW }])
                },
                "no host is reporting",
            ),
            (
                |it| it.usage["records"][0]["time"] = json!(NOW - 200_000),
                "nas has sent nothing since",
            ),
            (
                |it| it.usage["records"][0]["payload"]["engine_error"] = json!("no"),
                "reports no containers",
            ),
            (
                |it| it.disks["records"][0]["payload"]["fs_used_percent"] = json!(99),
                "is 99 % full",
            ),
            (
                |it| it.disks["records"][0]["payload"]["fs_read_only"] = json!(1),
                "read-only",
            ),
            (
                |it| it.consumers["records"][0]["time"] = json!(NOW - 30_000),
                "consumer1 has not evaluated rules since",
            ),
            (
                |it| it.consumers["records"][0]["payload"]["evaluating"] = json!(false),
                "consumer1 has not evaluated rules since",
            ),
            (
                |it| it.consumers["records"][0]["payload"]["state"] = json!("ended"),
                "No consumer is running",
            ),
            (
                |it| it.consumers["records"][0]["payload"]["channels"] = json!(["console"]),
                "its own log only",
            ),
            (
                |it| {
                    it.deliveries["records"][0]["payload"] =
                        json!({ "status": "failed", "reason": "404" })
                },
                "did not arrive",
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
