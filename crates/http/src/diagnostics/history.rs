//! Checks the series stores, by the metrics that the brokers store about them, and the permissions for series.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_auth::Account;
use aklight_common::series;
use aklight_protocol::api::Finding;

/// The size of a day is estimated only from this many days on, because the first and the last one are incomplete.
const DAYS_MIN: f64 = 3.0;

/// An estimate of more days than this is not meaningful.
const DAYS_MAX: f64 = 1000.0;

/// A value that a broker has stored about its series store.
pub(super) struct BrokerMetric {
    pub(super) broker: String,
    pub(super) name: String,
    pub(super) value: f64,
}

/// Returns a finding about the series store of each broker.
pub(super) fn check_stores(metrics: &[BrokerMetric]) -> Vec<Finding> {
    let mut by_broker = BTreeMap::<&str, BTreeMap<String, f64>>::new();
    for metric in metrics {
        let name = metric.name.replace("aklight_series_", "");
        by_broker
            .entry(metric.broker.as_str())
            .or_default()
            .insert(name, metric.value);
    }

    by_broker
        .into_iter()
        .map(|(broker, values)| check_store(broker, &values))
        .collect()
}

fn check_store(broker: &str, values: &BTreeMap<String, f64>) -> Finding {
    let metric = |name: &str| values.get(name).copied().unwrap_or_default();

    let corrupt = metric("corrupt_blocks");
    if corrupt > 0.0 {
        let text = format!(
            "broker {broker} has {corrupt} corrupt blocks, so queries of their days fail: start the other brokers, or restore a backup"
        );
        return Finding::problem("history", text);
    }
    if values.get("aklight_object_store_failing") == Some(&1.0) {
        let text = format!(
            "broker {broker} cannot use the object store, so its disk fills up and old data cannot be read: its log says why"
        );
        return Finding::problem("history", text);
    }

    let active = metric("active");
    let days = metric("history_seconds") / 86_400.0;
    let bytes = metric("block_bytes");
    let limit = metric("block_limit_bytes");
    let mut text = format!(
        "broker {broker} has {active} active series, and {:.1} MiB of blocks for {days} days",
        bytes / f64::from(1 << 20)
    );
    if days >= DAYS_MIN && limit > 0.0 {
        let days_that_fit = limit / bytes * (days - 1.0);
        if days_that_fit < DAYS_MAX {
            text += &format!("; about {days_that_fit:.0} days fit (--series-retention-size)");
        } else {
            text += "; there is space for years (--series-retention-size)";
        }
    }
    Finding::ok("history", text)
}

/// Describes acknowledged samples that the history does not have as they were sent.
pub(super) fn describe_irregular(source: &str, reason: &str, count: f64) -> Finding {
    let problem = match reason {
        "conflict" => {
            "samples that are not in the history, which has another value for their time: check whether two senders \
             use this name, and give the messages the same key"
        }
        "expired" => {
            "messages that are older than the history's retention: check the sender's clock"
        }
        "source_limit" => {
            "samples that were refused, because it has too many series: drop some, or raise --max-source-series"
        }
        "replaced_time" => {
            "messages that have the time of their arrival in the history, because their ts is not a plausible time: \
             check the sender's clock"
        }
        _ => "messages with samples that are not valid, and are not in the history",
    };
    let text = format!("{source} has sent {problem} ({count} within a day)");
    Finding::note("history", text)
}

/// Finds the permissions for single metrics. One record holds a whole scrape, so they no longer have an effect.
pub(super) fn check_permissions(accounts: &[Arc<Account>]) -> Vec<Finding> {
    let is_narrow = |permission: &str| {
        let levels = permission
            .split_once(' ')
            .and_then(|(_, pattern)| pattern.strip_prefix(series::PREFIX));
        levels.is_some_and(|levels| levels.split('/').nth(2).is_some_and(|name| name != "#"))
    };

    let mut findings = Vec::new();
    for account in accounts {
        for permission in account.grants.iter().cloned().map(String::from) {
            if is_narrow(&permission) {
                let text = format!(
                    "the permission '{permission}' of {} has no effect: permissions for series end at the instance, as in metrics/series/JOB/INSTANCE/#",
                    account.name
                );
                findings.push(Finding::problem("security", text));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_days_that_fit_follow_from_the_complete_days() {
        let series = |name: &str, value| BrokerMetric {
            broker: "1".to_owned(),
            name: format!("aklight_series_{name}"),
            value,
        };
        let result = [
            series("history_seconds", 950_400.0),
            series("block_bytes", 10_485_760.0),
            series("block_limit_bytes", 104_857_600.0),
        ];
        let findings = check_stores(&result);
        assert!(
            findings[0]
                .text
                .contains("10.0 MiB of blocks for 11 days; about 100 days fit"),
            "{findings:?}"
        );
    }
}
