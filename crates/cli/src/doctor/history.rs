//! Checks the series stores, by the metrics that the brokers store about them, and the permissions for series.

use std::collections::BTreeMap;

use aklight_cli_support::http::HttpSession;
use aklight_cli_support::output::{elements, printable_str};
use aklight_common::series;
use serde_json::Value;

use super::findings::{Finding, FindingLevel};

/// Requests `{job="aklight",__name__=~"aklight_series_.+"}`.
const QUERY_PATH: &str =
    "/api/v1/query?query=%7Bjob%3D%22aklight%22%2C__name__%3D~%22aklight_series_.%2B%22%7D";

/// The size of a day is estimated only from this many days on, because the first and the last one are incomplete.
const DAYS_MIN: f64 = 3.0;

/// An estimate of more days than this is not meaningful.
const DAYS_MAX: f64 = 1000.0;

/// Returns the findings. A request that fails gives none, because the account may lack the permission for it.
pub async fn check(http: &mut HttpSession) -> Vec<Finding> {
    let mut findings = check_stores(&http.get(QUERY_PATH).await.unwrap_or_default());
    for path in ["/auth/keys", "/auth/users"] {
        findings.extend(check_permissions(&http.get(path).await.unwrap_or_default()));
    }
    findings
}

fn check_stores(response: &Value) -> Vec<Finding> {
    let mut by_broker = BTreeMap::<_, BTreeMap<_, f64>>::new();
    for series in elements(&response["data"]["result"]) {
        let value = series["value"][1].as_str().and_then(|text| text.parse().ok());
        let name = printable_str(&series["metric"]["__name__"]).replace("aklight_series_", "");
        by_broker
            .entry(printable_str(&series["metric"]["instance"]))
            .or_default()
            .extend(value.map(|it| (name, it)));
    }
    let finding = |(broker, values): (String, BTreeMap<String, f64>)| {
        let names =
            ["active", "history_seconds", "block_bytes", "block_limit_bytes", "corrupt_blocks"];
        let [active, seconds, bytes, limit, corrupt] =
            names.map(|name| values.get(name).copied().unwrap_or_default());
        let days = seconds / 86_400.0;
        if corrupt > 0.0 {
            let text = format!(
                "broker {broker} has {corrupt} corrupt blocks, so queries of their days fail: start the other brokers, or restore a backup"
            );
            return Finding::problem("history", text);
        }
        let mut text = format!(
            "broker {broker} has {active} active series, and {:.1} MiB of blocks for {days} days",
            bytes / f64::from(1 << 20)
        );
        if days >= DAYS_MIN && limit > 0.0 {
            text += &match limit / bytes * (days - 1.0) {
                days @ ..DAYS_MAX => {
                    format!("; about {days:.0} days fit (--series-retention-size)")
                }
                _ => "; there is space for years (--series-retention-size)".to_owned(),
            };
        }
        Finding { level: FindingLevel::Ok, subject: "history", text }
    };
    by_broker.into_iter().map(finding).collect()
}

/// Finds the permissions for single metrics. One record holds a whole scrape, so they no longer have an effect.
fn check_permissions(accounts: &Value) -> Vec<Finding> {
    let narrow = elements(accounts).iter().flat_map(|account| {
        let is_narrow = |permission: &String| {
            let levels = permission.split_once(' ').and_then(|(_, pattern)| pattern.strip_prefix(series::PREFIX));
            levels.is_some_and(|levels| levels.split('/').nth(2).is_some_and(|name| name != "#"))
        };
        elements(&account["permissions"]).iter().map(printable_str).filter(is_narrow).map(|permission| {
            let text = format!(
                "the permission '{permission}' of {} has no effect: permissions for series end at the instance, as in metrics/series/JOB/INSTANCE/#",
                printable_str(&account["name"])
            );
            Finding::problem("security", text)
        })
    });
    narrow.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_days_that_fit_follow_from_the_complete_days() {
        let series = |name: &str, value: &str| json!({"metric": {"__name__": format!("aklight_series_{name}"), "instance": "1"}, "value": [0, value]});
        let result = [
            series("history_seconds", "950400"),
            series("block_bytes", "10485760"),
            series("block_limit_bytes", "104857600"),
        ];
        let findings = check_stores(&json!({"data": {"result": result}}));
        assert!(
            findings[0].text.contains("10.0 MiB of blocks for 11 days; about 100 days fit"),
            "{findings:?}"
        );
    }
}
