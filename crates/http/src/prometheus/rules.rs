//! `/api/v1/rules`: AKLight's rules and alerts, for Grafana's list of alerts.
//!
//! A rule is not PromQL. Its `query` here is the selector of `ALERTS` that shows when it has fired.

use std::collections::BTreeMap;

use aklight_promql::Error;
use aklight_store::StoreHandle;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::catalog::{ALERTS, BYTES_MAX, alert_labels};
use super::params::{QueryParams, RulesParams};
use super::{Deadline, put, store_error};
use crate::container_metrics::{parse_payload, readable_pattern};

endpoint!(
    /// Returns the rules of all consumers, each with its alerts that are pending or firing.
    rules, rules_form, "/api/v1/rules", RulesParams, put_rules
);

/// Returns the newest payload of each topic of a pattern that the principal may read.
fn latest_payloads(store: &StoreHandle, pattern: &str) -> Result<Vec<Value>, Error> {
    let (mut payloads, mut bytes) = (Vec::new(), 0);
    if let Some(pattern) = readable_pattern(&store.principal().acl().map_err(store_error)?, pattern)
    {
        let topics = store.latest(&[pattern]).map_err(store_error)?;
        let read = store.read_latest(&topics, &mut |_, _, it| {
            payloads.extend((bytes <= BYTES_MAX).then(|| parse_payload(it.payload, &mut bytes)))
        });
        read.map_err(store_error)?;
    }
    if bytes > BYTES_MAX {
        return Err(Error::Failed(format!(
            "there are too many records for {pattern}: query ALERTS instead"
        )));
    }
    Ok(payloads)
}

fn put_rules(deadline: Deadline<'_>, params: &QueryParams, out: &mut Vec<u8>) -> Result<(), Error> {
    let store = deadline.store;
    let (consumers, alerts) =
        (latest_payloads(store, "consumers/+")?, latest_payloads(store, "alerts/#")?);
    let active = consumers.iter().filter(|consumer| consumer["state"] == "working");
    let names = active.filter_map(|consumer| consumer["rule_names"].as_array()).flatten();
    let mut by_rule: BTreeMap<_, _> =
        names.filter_map(|name| Some((name.as_str()?, Vec::new()))).collect();
    for alert in alerts.iter().filter(|it| it["state"] == "firing" || it["state"] == "pending") {
        by_rule.entry(alert["rule"].as_str().unwrap_or_default()).or_default().push(alert);
    }
    let now = format_time((store.now_us() / 1000).cast_signed());
    let rules: Vec<_> =
        by_rule.iter().map(|(name, alerts)| rule_json(name, alerts, &now)).collect();
    let group = json!({
        "name": "AKLight", "file": "AKLight", "rules": rules, "interval": 1, "evaluationTime": 0, "lastEvaluation": now,
    });
    let is_selected = params.get_all("type").all(|kind| kind != "record");
    put(out, &json!({ "groups": Vec::from_iter(is_selected.then_some(group)) }));
    Ok(())
}

fn rule_json(name: &str, alerts: &[&Value], now: &str) -> Value {
    let state = ["firing", "pending"]
        .into_iter()
        .find(|state| alerts.iter().any(|it| it["state"] == *state));
    let alert = |it: &&Value| {
        json!({
            "labels": alert_labels(it),
            "annotations": { "summary": it["text"].as_str().unwrap_or_default() },
            "state": it["state"],
            "activeAt": format_time(it["since"].as_i64().unwrap_or_default()),
            "value": it["value"].as_f64().unwrap_or(f64::NAN).to_string(),
        })
    };
    json!({
        "type": "alerting", "name": name, "query": format!("{ALERTS}{{alertname={}}}", json!(name)),
        "state": state.unwrap_or("inactive"), "alerts": alerts.iter().map(alert).collect::<Value>(),
        "health": "ok", "duration": 0, "labels": {}, "annotations": {}, "evaluationTime": 0, "lastEvaluation": now,
    })
}

fn format_time(ms: i64) -> String {
    Timestamp::from_millisecond(ms).unwrap_or_default().to_string()
}
