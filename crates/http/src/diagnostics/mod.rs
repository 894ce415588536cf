//! `GET /api/diagnostics`: checks everything that alerts depend on, for `aklight doctor` and the web UI.

mod findings;
mod history;
mod targets;

use aklight_auth::{AccountKind, Permission};
use aklight_common::labels::NAME;
use aklight_common::sample::Value as SampleValue;
use aklight_promql::{Annotations, EvalSteps, Query as PromqlQuery};
use aklight_protocol::api::{BrokerState, ClusterView, DiagnosticsView, Finding, TransactionView};
use aklight_protocol::monitoring::{
    DiskSample, MonitoringTopic, Payload as _, UsageSample, topics,
};
use aklight_store::history::HistoryReader;
use aklight_store::{AlertingCheck, ReadinessFailure, StoreHandle};
use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use serde_json::Value;

use self::findings::{
    ConsumerPayload, Diagnostics, NewestRecord, check_brokers, examine, is_consumer_starting,
};
use self::history::BrokerMetric;
use crate::api::latest::{JsonRecord, latest_json};
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// The age from which a transaction is reported, in milliseconds. Kafka Streams gives up after ten seconds by default.
const LONG_TRANSACTION_MS: u64 = 10_000;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct DiagnosticsQuery {
    /// The client's time in Unix milliseconds, to be compared with the broker's.
    client_ms: Option<u64>,
    /// The client's version, to be compared with the broker's.
    client_version: Option<String>,
}

/// Returns the findings of `aklight doctor`.
///
/// Whether writes are accepted is checked only for this broker.
#[cfg_attr(test, utoipa::path(get, path = "/api/diagnostics", params(DiagnosticsQuery),
    responses((status = 200, description = "The findings", body = DiagnosticsView))))]
pub(crate) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Query(query): Query<DiagnosticsQuery>,
) -> Result<Json<DiagnosticsView>, Problem> {
    let now = store.now_ms();
    let cluster = store.cluster().view();
    let version = query
        .client_version
        .unwrap_or_else(|| cluster.version.clone());
    let failures = state.store()?.readiness_failures(AlertingCheck::Skip).await;
    let mut findings = check_writes(
        cluster.reported_by,
        &failures,
        state.authenticator.allows_anonymous(),
    );

    // Each further read would wait for a leader, and the client would give up before the response.
    if !cluster.has_majority() {
        findings.extend(check_brokers(&cluster, &version));
        let text = "hosts and alerts are not checked until most brokers respond";
        findings.push(Finding::note("hosts", text.to_owned()));
        return Ok(Json(DiagnosticsView {
            is_consumer_starting: false,
            findings,
        }));
    }

    let permit = state.api.acquire_read(&store).await;
    let diagnostics = read_diagnostics(&state, &store, &cluster, now, query.client_ms).await?;
    findings.extend(examine(&diagnostics, &version));
    let is_consumer_starting = is_consumer_starting(&diagnostics);
    drop(diagnostics);
    drop(permit);

    findings.extend(check_history(&store, &cluster).await);
    match store.series().query("http", HistoryReader::targets).await {
        Ok(scraped) => findings.extend(targets::check_targets(&scraped)),
        Err(error) => findings.push(failed_check(
            "targets",
            "the scraped targets",
            &error.to_string(),
        )),
    }
    findings.extend(check_transactions(&store.transactions().list()?));

    if store.principal().acl()?.has_any(Permission::Admin) {
        findings.extend(check_accounts(&store).await);
    }

    Ok(Json(DiagnosticsView {
        is_consumer_starting,
        findings,
    }))
}

/// Reads the newest records of the hosts and the consumers.
async fn read_diagnostics(
    state: &SharedState,
    store: &StoreHandle,
    cluster: &ClusterView,
    now_ms: u64,
    requested_ms: Option<u64>,
) -> Result<Diagnostics, Problem> {
    let budget = store.request_budget();
    let last = async |patterns: &[&str]| latest_json(store, patterns, &budget).await;
    let usage = MonitoringTopic::HostSample {
        host: "+",
        metric: "cost",
    }
    .to_string();
    let disks = MonitoringTopic::HostSample {
        host: "+",
        metric: "disk",
    }
    .to_string();
    let file_systems = MonitoringTopic::FileSystemSample {
        host: "+",
        mount: "+",
    }
    .to_string();

    Ok(Diagnostics {
        cluster: cluster.clone(),
        is_insecure: state.config.is_insecure,
        now_ms,
        requested_ms,
        usage: parse_payloads(last(&[&usage]).await?, UsageSample::from_value),
        host_infos: parse_payloads(last(&[topics::HOST_INFOS]).await?, |_| Some(())),
        disks: parse_payloads(
            last(&[&disks, &file_systems]).await?,
            DiskSample::from_value,
        ),
        consumers: parse_payloads(
            last(&[topics::CONSUMER_STATUSES]).await?,
            ConsumerPayload::from_value,
        ),
    })
}

/// Checks the permissions of all keys and users.
async fn check_accounts(store: &StoreHandle) -> Vec<Finding> {
    let mut findings = Vec::new();
    for kind in [AccountKind::Key, AccountKind::User] {
        match store.accounts().list(kind).await {
            Ok(accounts) => findings.extend(history::check_permissions(&accounts)),
            Err(error) => {
                findings.push(failed_check(
                    "security",
                    "the permissions of the accounts",
                    &error.to_string(),
                ));
                break;
            }
        }
    }
    findings
}

/// Checks the series stores. The queries of an account that may not read their metrics succeed, and return nothing.
async fn check_history(store: &StoreHandle, cluster: &ClusterView) -> Vec<Finding> {
    let metrics = series_metrics(store).await;
    let irregular = irregular_samples(store).await;
    history_findings(cluster, metrics, irregular)
}

/// Returns the findings about the series stores, and one for each query that has failed.
fn history_findings(
    cluster: &ClusterView,
    metrics: Result<Vec<BrokerMetric>, Problem>,
    irregular: Result<Vec<Finding>, Problem>,
) -> Vec<Finding> {
    let mut findings = match metrics {
        Ok(mut metrics) => {
            // The last samples of a broker outlive it by some minutes.
            metrics.retain(|metric| {
                cluster.brokers.iter().any(|broker| {
                    broker.state == BrokerState::Alive && broker.id.to_string() == metric.broker
                })
            });
            history::check_stores(&metrics)
        }
        Err(problem) => vec![failed_check("history", "the series stores", &problem.text)],
    };

    match irregular {
        Ok(irregular) => findings.extend(irregular),
        Err(problem) => {
            let check = "whether all samples are stored as they were sent";
            findings.push(failed_check("history", check, &problem.text));
        }
    }
    findings
}

/// Returns the finding for a check that could not be made. It is a note, because it does not show that alerts fail.
fn failed_check(subject: &str, check: &str, cause: &str) -> Finding {
    Finding::note(subject, format!("could not check {check}: {cause}"))
}

/// Returns a finding for each kind of reason why this broker accepts no writes. As in `/readyz`, the details are shown
/// only if authentication is off, because they name files.
fn check_writes(broker: u64, failures: &[ReadinessFailure], has_details: bool) -> Vec<Finding> {
    failures
        .chunk_by(|failure, next| failure.summary == next.summary)
        .map(|similar| describe_write_failures(broker, similar, has_details))
        .collect()
}

/// Describes failures that have the same summary. There must be at least one.
fn describe_write_failures(
    broker: u64,
    similar: &[ReadinessFailure],
    has_details: bool,
) -> Finding {
    let ReadinessFailure { summary, detail } = &similar[0];
    let detail = if has_details {
        format!(" ({detail})")
    } else {
        String::new()
    };
    let more = if similar.len() > 1 {
        format!(", and {} more of this kind", similar.len() - 1)
    } else {
        String::new()
    };
    Finding::problem(
        "writes",
        format!("broker {broker}: {summary}{detail}{more}; see the broker's log"),
    )
}

/// Returns a finding if a transaction has held back the readers of its topics for long.
fn check_transactions(transactions: &[TransactionView]) -> Option<Finding> {
    let oldest = transactions
        .iter()
        .filter(|transaction| !transaction.topics.is_empty())
        .max_by_key(|transaction| transaction.age_ms)?;
    let text = format!(
        "the transaction of '{}' began {} s ago, and readers get no later messages of {}: see `aklight transactions \
         list`",
        oldest.id.escape_debug(),
        oldest.age_ms / 1000,
        oldest.topics.join(", ")
    );
    (oldest.age_ms > LONG_TRANSACTION_MS).then(|| Finding::note("transactions", text))
}

/// Returns the metrics that the brokers store about their series stores.
async fn series_metrics(store: &StoreHandle) -> Result<Vec<BrokerMetric>, Problem> {
    store
        .series()
        .query("http", |reader| {
            let steps = EvalSteps::new(reader.now_ms(), reader.now_ms(), 1)?;
            let query = PromqlQuery::parse(
                r#"{job="aklight",__name__=~"aklight_series_.+|aklight_object_store_failing"}"#,
                reader.budget(),
            )?;
            let series = query.range_query(steps, reader, &mut Annotations::default())?;
            let metrics = series.iter().filter_map(|series| {
                let Some(Some(SampleValue::Float(value))) = series.values.first() else {
                    return None;
                };
                Some(BrokerMetric {
                    broker: series.labels.get("instance").to_owned(),
                    name: series.labels.get(NAME).to_owned(),
                    value: *value,
                })
            });
            Ok(metrics.collect())
        })
        .await
}

/// Returns a finding for each source of which the history has not stored a sample as it was sent, within the last day.
async fn irregular_samples(store: &StoreHandle) -> Result<Vec<Finding>, Problem> {
    const COUNTER: &str = r#"aklight_series_irregular_samples_total{job="aklight"}"#;

    store
        .series()
        .query("http", |reader| {
            // A counter begins with its first event, which `increase` would miss. Each replica counts the same samples.
            let text = format!(
                "max by (source, reason) (({COUNTER} - {COUNTER} offset 1d) >= 0 or {COUNTER}) > 0"
            );
            let steps = EvalSteps::new(reader.now_ms(), reader.now_ms(), 1)?;
            let query = PromqlQuery::parse(&text, reader.budget())?;
            let series = query.range_query(steps, reader, &mut Annotations::default())?;
            let findings = series.iter().filter_map(|series| {
                let count = series.values.first()?.as_ref()?.float()?;
                Some(history::describe_irregular(
                    series.labels.get("source"),
                    series.labels.get("reason"),
                    count,
                ))
            });
            Ok(findings.collect())
        })
        .await
}

/// Reads the payloads of records with `read`, and leaves out those for which it fails.
fn parse_payloads<T>(
    records: Vec<JsonRecord>,
    read: fn(&Value) -> Option<T>,
) -> Vec<NewestRecord<T>> {
    let parse = |record: JsonRecord| {
        Some(NewestRecord {
            payload: read(&record.payload)?,
            topic: record.topic,
            stored_ms: record.time,
        })
    };
    records.into_iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_fails_is_a_finding() {
        let cluster = ClusterView::default();
        assert!(history_findings(&cluster, Ok(Vec::new()), Ok(Vec::new())).is_empty());

        let findings = history_findings(
            &cluster,
            Err(Problem::unavailable("no leader")),
            Err(Problem::internal("a corrupt block")),
        );
        let expected = [
            "could not check the series stores: no leader",
            "could not check whether all samples are stored as they were sent: a corrupt block",
        ];
        assert_eq!(
            findings,
            expected.map(|text| Finding::note("history", text.to_owned()))
        );
    }
}
