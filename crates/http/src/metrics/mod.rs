//! `GET /metrics`: returns this broker's own metrics (`aklight_…`), then the newest values of every
//! container in its log (`containers`), then queues and their workers (`queues`), then jobs (`jobs`).
//!
//! Every broker replicates all records, so all brokers report the same container values. So a scraper needs the
//! container values of only one broker.
//!
//! The broker's own metrics describe all topics, so they need the permission `read #`. A principal with a narrower
//! permission gets only the containers, queues, jobs, workers and consumers (`consumers`) that it may see.
//!
//! The response is Prometheus text, version 0.0.4, which all scrapers can read. prometheus-client writes
//! the newer format, OpenMetrics, and `to_text` converts it to the older one.

mod consumers;
mod containers;
mod jobs;
mod partitions;
mod queues;
mod self_scrape;
mod snapshot;

use std::sync::Arc;

use aklight_auth::Permission;
use aklight_common::Pattern;
use aklight_protocol::api::ConsumerView;
use aklight_store::stats::Stats;
use aklight_store::{StoreError, StoreHandle};
use axum::extract::{ConnectInfo, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;

use self::snapshot::ScrapeSnapshot;
use super::api::readable_pattern;
use super::limits::ConnectionContext;
use super::problem::Problem;
use super::{AuthenticatedStore, SharedState};
use crate::MetricNamingScheme;

/// The maximum number of scrapes that read the log at once. Many scrapes at the same time must not slow down the
/// broker.
const CONCURRENT_READS_MAX: usize = 1;

const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The state that all scrapes share.
pub(super) struct MetricsState {
    names: MetricNamingScheme,
    registry: Registry,
    read_permits: Arc<Semaphore>,
}

impl MetricsState {
    pub(super) fn new(stats: &Stats, names: MetricNamingScheme) -> Self {
        let mut registry = Registry::with_prefix("aklight");
        stats.register(&mut registry);
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "The broker's version", build);
        let read_permits = Arc::new(Semaphore::new(CONCURRENT_READS_MAX));
        Self {
            names,
            registry,
            read_permits,
        }
    }

    /// Returns the metrics of queues, jobs and consumers as text, and those that `collect_more` adds.
    async fn collect(
        &self,
        store: StoreHandle,
        consumers: Vec<ConsumerView>,
        collect_more: impl FnOnce(
            &StoreHandle,
            MetricNamingScheme,
            &mut ScrapeSnapshot,
        ) -> Result<(), StoreError>
        + Send
        + 'static,
    ) -> Result<String, Problem> {
        let names = self.names;
        let queues = store.queues().await?;
        let permit = self.read_permits.clone().acquire_owned().await;
        let task = aklight_store::spawn_blocking(move || {
            // The permit is held until the read is done, even if the client no longer waits for the response.
            let _permit = permit;
            let mut snapshot = ScrapeSnapshot::default();
            collect_more(&store, names, &mut snapshot)?;
            queues::collect(&store, &queues, &mut snapshot)?;
            jobs::collect(&store, &mut snapshot)?;
            consumers::collect(&consumers, &mut snapshot);
            snapshot.into_text()
        });
        task.await.map_err(|_| Problem::shutting_down())?
    }
}

/// Returns metrics for Prometheus.
///
/// The response has the broker's own metrics if the account has the permission `read #`. It also has the latest values
/// of the containers that the account may read, under the names that `--metric-names` selects.
#[cfg_attr(test, utoipa::path(get, path = "/metrics",
    responses((status = 200, description = "Prometheus text, version 0.0.4", body = String))))]
pub(super) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
) -> Result<Response, Problem> {
    let metrics = &state.metrics;
    let consumers = store.consumers().list().await?;
    let acl = store
        .principal()
        .authorize("GET /metrics", "read metrics/docker/#", |acl| {
            readable_pattern(acl, containers::SAMPLES_PATTERN).is_some()
                || queues::can_read_any(acl)
                || jobs::can_read_any(acl)
                || !consumers.is_empty()
        })?;

    let reads_all = acl.has(Permission::Read, &Pattern::all());
    let broker_metrics = if reads_all {
        to_text(&metrics.registry)?
    } else {
        String::new()
    };
    let log_metrics = metrics
        .collect(store, consumers, move |store, names, snapshot| {
            if reads_all {
                partitions::collect(store, snapshot);
            }
            containers::collect(store, names, snapshot)
        })
        .await?;

    let text = broker_metrics + &log_metrics;
    let body = state.api.response_budget.track(text.into(), conn.permit());
    Ok(([(header::CONTENT_TYPE, TEXT_FORMAT)], body).into_response())
}

impl ScrapeSnapshot {
    fn into_text(self) -> Result<String, Problem> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        to_text(&registry)
    }
}

/// Encodes a registry as OpenMetrics, and converts that to the older Prometheus format. The sample lines are the
/// same in both formats. The metadata lines differ:
///
/// * OpenMetrics names a counter `x` in its metadata and `x_total` in its samples. The older format
///   uses `x_total` in both.
/// * The older format has no type `info`. Such a metric becomes a gauge with the name `x_info`.
/// * The older format has no `# UNIT` lines. They are omitted.
fn to_text(registry: &Registry) -> Result<String, Problem> {
    let mut openmetrics = String::new();
    encode_registry(&mut openmetrics, registry).map_err(Problem::internal)?;

    let mut text = String::with_capacity(openmetrics.len());
    let mut help = None;
    for line in openmetrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ');
            continue;
        }

        if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                other => ("", other),
            };
            let help = help.take().map_or("", |(_, help)| help);
            text += &format!("# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n");
        } else if !line.starts_with('#') {
            text += line;
            text.push('\n');
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::snapshot::{Family, Labels};
    use super::*;

    #[test]
    fn families_are_grouped_and_labels_are_escaped() {
        let mut snapshot = ScrapeSnapshot::default();
        let a = Family::new("a", "A.");
        let b = Family::new("b_total", "B.");
        let special = Labels::new([("name", "we\\b\n\"1\""), ("none", "")]);
        snapshot.add(a, &special, Some(1.5));
        snapshot.add(b, &Labels::new([("x", "y")]).with(("z", "w")), Some(2.0));
        snapshot.add(a, &Labels::new([("name", "2")]), Some(3.0));
        snapshot.add(b, &special, None);
        assert_eq!(
            snapshot.into_text().expect("encodes"),
            "# HELP a A.\n# TYPE a gauge\na{name=\"we\\\\b\\n\\\"1\\\"\"} 1.5\na{name=\"2\"} 3\n# HELP b_total B.\n# TYPE b_total counter\nb_total{x=\"y\",z=\"w\"} 2\n"
        );
    }

    #[test]
    fn family_names_match_their_sample_names() {
        let metrics = MetricsState::new(&Stats::default(), MetricNamingScheme::default());
        let text = to_text(&metrics.registry).expect("encodes");
        for expected in [
            "# HELP aklight_records_stored_total Records acknowledged to producers.\n# TYPE aklight_records_stored_total counter\naklight_records_stored_total 0\n",
            "# TYPE aklight_build_info gauge\naklight_build_info{version=",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }

        assert!(
            !text.contains("# EOF") && !text.contains("# UNIT"),
            "{text}"
        );
    }
}
