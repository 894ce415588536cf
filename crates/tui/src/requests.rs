//! The requests that `aklight top` sends to a broker.
//!
//! Each request has its own connection, so that a slow one does not delay the others. It begins with the broker that
//! responded last, and continues with the others. A request that fails is not retried here, because most are repeated
//! anyway.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aklight_client::{
    AdminClient, Client, ClientConfig, ClientError, ClusterInfo, HistoryOptions, OverviewOptions,
};
use aklight_common::Pattern;
use aklight_common::metrics::charted_fields;
use aklight_protocol::api::{
    BrokerView, ClusterView, History, LatestRecords, Overview, RecordView, RuleSetting, SettingKind,
};
use aklight_protocol::jobs::{SERVER, STATUS};
use aklight_protocol::monitoring::{ActionRecord, AlertState, topics};
use aklight_protocol::worker_report::{REPORT_TTL_MS, REPORTS_PATTERN};

use super::alert::AlertAction;
use super::detail::{ContainerCharts, EVENTS_MAX, TimeRange};
use super::metrics::{CHART_RANGE_MS, MetricList, MetricsQuery, NewRule, ROWS_MAX};
use super::record::ContainerKey;
use super::series::SAMPLES_MAX;
use super::snapshots::{ClusterSnapshot, JobsSnapshot, QueuesSnapshot};

/// The maximum number of containers in a response, which is the limit of a broker.
pub const CONTAINERS_MAX: usize = 1000;

/// The maximum number of alerts in each state.
const ALERTS_MAX: usize = 1000;

/// How long a resolved alert stays in the list.
const RESOLVED_RETENTION_MS: u64 = 86_400_000;

/// The history of the sparklines has this many steps of this length. The widest sparkline has a character for each.
const SPARKLINE_STEPS: u64 = 30;
const SPARKLINE_STEP_MS: u64 = 2_000;

/// A request to a broker.
#[derive(Debug, Clone)]
pub enum BrokerRequest {
    /// The numbers of containers, for the top line.
    Counts,
    /// The hosts and the containers of the list.
    Overview(OverviewOptions),
    /// The CPU use of the last minute, of all hosts and containers.
    RecentCpu,
    /// The state of one container.
    Container(ContainerKey),
    ContainerEvents {
        key: ContainerKey,
        /// By default, the events of the last day are requested.
        from_ms: Option<u64>,
    },
    /// The lines of a container's charts.
    ContainerCharts {
        key: ContainerKey,
        range: TimeRange,
        /// How far the clock of the container's host is behind the broker's.
        clock_lag_ms: i64,
    },
    /// The consumers and the alerts.
    Alerts(AlertScope),
    /// The brokers of the cluster, and the leader of each partition.
    Cluster,
    Queues,
    Jobs,
    /// The list of application and custom metrics, and the chart of the selected metric.
    Metrics(MetricsQuery),
    /// Stores a user's action on an alert.
    AlertAction {
        action: AlertAction,
        /// Names the alert for the user.
        label: String,
        record: Box<ActionRecord>,
    },
    /// Stores a rule.
    AddRule(NewRule),
}

/// Which alerts are requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertScope {
    /// Those that are pending or firing.
    Unresolved,
    /// Also those that ended in the last day.
    WithResolved,
}

/// The parameters of one request for alerts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AlertSelection {
    pub state: AlertState,
    /// The earliest time of a record, in Unix milliseconds.
    pub from_ms: u64,
}

/// The variant of a [`BrokerRequest`].
pub type RequestKind = Discriminant<BrokerRequest>;

impl BrokerRequest {
    pub fn kind(&self) -> RequestKind {
        discriminant(self)
    }
}

/// A broker's reply, or the reason why there is none.
#[derive(Debug)]
pub enum BrokerResponse {
    /// The address of the broker, and an overview that lists nothing.
    Counts(String, Box<Overview>),
    /// The address of the broker, and its overview.
    Overview(String, Box<Overview>),
    RecentCpu(History),
    /// A container, and an overview that lists at most that container.
    Container(ContainerKey, Box<Overview>),
    ContainerEvents(ContainerKey, LatestRecords),
    ContainerCharts(ContainerKey, TimeRange, ContainerCharts),
    Alerts {
        /// `None` if the user may not read the alerts.
        alerts: Option<AlertList>,
        /// `None` if the user may not read the consumers.
        consumers: Option<LatestRecords>,
    },
    Cluster(Box<ClusterSnapshot>),
    Queues(QueuesSnapshot),
    Jobs(JobsSnapshot),
    /// The search text, and the application and custom metrics that match it.
    Metrics(String, MetricList),
    /// The broker has stored the user's action or rule. Holds the confirmation for the user.
    Stored(String),
    /// The request failed, for this reason.
    Failed(BrokerRequest, String),
}

/// The newest records of the alerts.
#[derive(Debug, Default)]
pub struct AlertList {
    pub records: Vec<RecordView>,
    /// The number of firing and pending alerts that did not fit into the responses.
    pub omitted: u64,
}

/// Sends requests to the brokers, over HTTP or the line protocol.
#[derive(Debug, Clone)]
pub struct RequestSender {
    /// The settings of the connections over the line protocol.
    config: ClientConfig,
    admin: Arc<AdminClient>,
    /// The patterns that the user may not read.
    forbidden: Arc<Mutex<BTreeSet<String>>>,
}

impl RequestSender {
    pub fn new(config: ClientConfig, admin: AdminClient) -> Self {
        Self {
            config,
            admin: Arc::new(admin),
            forbidden: Arc::default(),
        }
    }

    /// Sends a request. `now_ms` is the broker's time. Fails only if the login is refused, as for a revoked key.
    pub async fn send(self, request: BrokerRequest, now_ms: u64) -> anyhow::Result<BrokerResponse> {
        match self.try_send(&request, now_ms).await {
            Ok(response) => Ok(response),
            Err(error) if matches!(error.downcast_ref(), Some(ClientError::Login { .. })) => {
                Err(error)
            }
            Err(error) => Ok(BrokerResponse::Failed(request, error.to_string())),
        }
    }

    async fn try_send(
        &self,
        request: &BrokerRequest,
        now_ms: u64,
    ) -> anyhow::Result<BrokerResponse> {
        let admin = &self.admin;
        let response = match request {
            BrokerRequest::Counts => {
                let overview = admin.overview(0, 0).await?;
                BrokerResponse::Counts(admin.address().to_owned(), Box::new(overview))
            }
            BrokerRequest::Overview(options) => {
                let overview = admin.overview_with(options).await?;
                BrokerResponse::Overview(admin.address().to_owned(), Box::new(overview))
            }
            BrokerRequest::RecentCpu => {
                let options = recent_cpu_options(now_ms);
                BrokerResponse::RecentCpu(admin.history(&options).await?)
            }
            BrokerRequest::Container(key) => {
                let options = OverviewOptions {
                    host: Some(key.producer.clone()),
                    container: Some(key.container.clone()),
                    containers: 1,
                    ..OverviewOptions::default()
                };
                let overview = admin.overview_with(&options).await?;
                BrokerResponse::Container(key.clone(), Box::new(overview))
            }
            BrokerRequest::ContainerEvents { key, from_ms } => {
                let events = self.fetch_events(key, *from_ms, now_ms).await?;
                BrokerResponse::ContainerEvents(key.clone(), events)
            }
            BrokerRequest::ContainerCharts {
                key,
                range,
                clock_lag_ms,
            } => {
                let options = chart_options(key, *range, *clock_lag_ms, now_ms);
                let history = admin.history(&options).await?;
                let charts = ContainerCharts::new(&history, options.from_ms);
                BrokerResponse::ContainerCharts(key.clone(), *range, charts)
            }
            BrokerRequest::Alerts(scope) => {
                let alerts = self.fetch_alerts(*scope, now_ms).await?;
                let request = admin.latest_records(topics::CONSUMER_STATUSES);
                let consumers = self
                    .if_permitted(topics::CONSUMER_STATUSES, request)
                    .await?;
                BrokerResponse::Alerts { alerts, consumers }
            }
            BrokerRequest::Cluster => {
                BrokerResponse::Cluster(Box::new(self.fetch_cluster(now_ms).await?))
            }
            BrokerRequest::Queues => BrokerResponse::Queues(self.fetch_queues(now_ms).await?),
            BrokerRequest::Jobs => BrokerResponse::Jobs(self.fetch_jobs().await?),
            BrokerRequest::Metrics(query) => {
                let listing = self.fetch_metrics(query, now_ms).await?;
                BrokerResponse::Metrics(query.search.clone(), listing)
            }
            BrokerRequest::AlertAction {
                action,
                label,
                record,
            } => {
                admin.submit_action(record).await?;
                BrokerResponse::Stored(format!("{} {label}", action.confirmation()))
            }
            BrokerRequest::AddRule(rule) => {
                let fields = RuleSetting {
                    r#match: Some(rule.topic.clone()),
                    fire: Some(rule.fire.clone()),
                    ..RuleSetting::default()
                };
                admin
                    .put_setting(SettingKind::Rules, &rule.name, &fields, None)
                    .await?;
                BrokerResponse::Stored(format!("added the rule {}: {}", rule.name, rule.fire))
            }
        };
        Ok(response)
    }

    /// Awaits a request for the records of `pattern`. Returns `None` if the user may not read them, because the rest of
    /// the screen is still useful then. A refused request is not sent again, since a broker audits each refusal.
    async fn if_permitted(
        &self,
        pattern: &str,
        request: impl Future<Output = Result<LatestRecords, ClientError>>,
    ) -> Result<Option<LatestRecords>, ClientError> {
        if self.forbidden().contains(pattern) {
            return Ok(None);
        }
        match request.await {
            Ok(records) => Ok(Some(records)),
            Err(ClientError::Http { status: 403, .. }) => {
                self.forbidden().insert(pattern.to_owned());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn forbidden(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.forbidden
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn fetch_events(
        &self,
        key: &ContainerKey,
        from_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<LatestRecords, ClientError> {
        let topic = format!(
            "{}{}{}/{}",
            topics::HISTORY_PREFIX,
            topics::EVENTS_PREFIX,
            key.producer,
            key.container
        );
        let request = self.admin.recent_records(&topic, from_ms, EVENTS_MAX);
        let events = self.if_permitted(&topic, request).await?;
        Ok(events.unwrap_or(LatestRecords {
            now: now_ms,
            omitted: 0,
            records: Vec::new(),
        }))
    }

    /// Requests each state separately, so that records in other states cannot displace a firing alert. Returns `None`
    /// if the user may not read the alerts.
    async fn fetch_alerts(
        &self,
        scope: AlertScope,
        now_ms: u64,
    ) -> Result<Option<AlertList>, ClientError> {
        let mut alerts = AlertList::default();
        for AlertSelection { state, from_ms } in alert_selections(scope, now_ms) {
            let condition = format!("state={}", state.as_str());
            let request = self.admin.latest_records_matching(
                topics::ALL_ALERTS,
                &condition,
                from_ms,
                ALERTS_MAX,
            );
            let Some(response) = self.if_permitted(topics::ALL_ALERTS, request).await? else {
                return Ok(None);
            };
            if state != AlertState::Ok {
                alerts.omitted += response.omitted;
            }
            alerts.records.extend(response.records);
        }
        Ok(Some(alerts))
    }

    /// Requests the queues, and the recent reports of their workers.
    async fn fetch_queues(&self, now_ms: u64) -> Result<QueuesSnapshot, ClientError> {
        let queues = self.admin.queues().await?;

        // A failure of this request is tolerated, because an account may see queues without permission to read the
        // reports.
        let from_ms = now_ms.saturating_sub(REPORT_TTL_MS);
        let reports = self
            .admin
            .latest_records_since(REPORTS_PATTERN, from_ms)
            .await
            .ok();
        Ok(QueuesSnapshot::new(queues, reports.as_ref()))
    }

    async fn fetch_metrics(&self, query: &MetricsQuery, now_ms: u64) -> anyhow::Result<MetricList> {
        let samples = self
            .admin
            .last_samples("metrics/#", topics::ALL_SAMPLES, &query.search, ROWS_MAX)
            .await?;
        let mut listing = MetricList::new(&samples);
        if let Some(row) = listing.rows.get(listing.selected_index(query)) {
            let topic = row.topic.clone();
            let options = HistoryOptions {
                patterns: vec![topic.clone()],
                from_ms: now_ms.saturating_sub(CHART_RANGE_MS),
                to_ms: now_ms,
                points: SAMPLES_MAX as u64,
                ..HistoryOptions::default()
            };
            let history = self.admin.history(&options).await?;
            listing.set_chart(topic, &history);
        }
        Ok(listing)
    }

    async fn fetch_cluster(&self, now_ms: u64) -> anyhow::Result<ClusterSnapshot> {
        let mut client = Client::connect(self.config.clone()).await?;
        let info = client.cluster().await?;
        // The reply has arrived, so an error while closing the connection does not matter.
        let _ = client.quit().await;
        let view = self.fetch_cluster_view(&info).await;
        Ok(ClusterSnapshot {
            info,
            view,
            at_ms: now_ms,
        })
    }

    /// Returns the cluster state that a broker reports over HTTP. Returns `None` if the state is about
    /// another cluster than `info`, which happens if the user gave the wrong HTTP addresses.
    async fn fetch_cluster_view(&self, info: &ClusterInfo) -> Option<ClusterView> {
        let view = self.admin.cluster().await.ok()?;
        let is_same_cluster = view.brokers.iter().all(|broker| is_member(info, broker));
        is_same_cluster.then_some(view)
    }

    async fn fetch_jobs(&self) -> anyhow::Result<JobsSnapshot> {
        let mut client = Client::connect(self.config.clone()).await?;
        let now_ms = client.time_ms().await?;
        let statuses = client.last(&Pattern::new(&format!("{STATUS}/+"))?).await?;
        let leases = match client.last(&Pattern::new(SERVER)?).await {
            // An account that may see jobs may still lack permission to read the jobs server's lease.
            Err(ClientError::Rejected(error)) if error.code.is_auth_error() => None,
            leases => Some(leases?),
        };
        // The replies have arrived, so an error while closing the connection does not matter.
        let _ = client.quit().await;
        Ok(JobsSnapshot::new(&statuses, leases.as_deref(), now_ms))
    }
}

fn is_member(cluster: &ClusterInfo, broker: &BrokerView) -> bool {
    cluster
        .brokers
        .iter()
        .any(|member| member.id.get() == broker.id && member.address == broker.address)
}

/// Returns the requests for the alerts of a scope. Pending alerts are requested before firing ones, so that an alert
/// that fires between the two requests is not missed.
pub fn alert_selections(scope: AlertScope, now_ms: u64) -> Vec<AlertSelection> {
    let mut selections = Vec::new();
    if scope == AlertScope::WithResolved {
        selections.push(AlertSelection {
            state: AlertState::Ok,
            from_ms: now_ms.saturating_sub(RESOLVED_RETENTION_MS),
        });
    }
    for state in [AlertState::Pending, AlertState::Firing] {
        selections.push(AlertSelection { state, from_ms: 0 });
    }
    selections
}

fn recent_cpu_options(now_ms: u64) -> HistoryOptions {
    // The steps of all responses begin at the same times, so a later response replaces the values of an earlier one.
    let to_ms = now_ms.next_multiple_of(SPARKLINE_STEP_MS);
    HistoryOptions {
        patterns: vec![
            "metrics/docker/+/cpu".to_owned(),
            "metrics/docker/+/+/cpu".to_owned(),
        ],
        from_ms: to_ms.saturating_sub(SPARKLINE_STEPS * SPARKLINE_STEP_MS),
        to_ms,
        points: SPARKLINE_STEPS,
        ..HistoryOptions::default()
    }
}

fn chart_options(
    key: &ContainerKey,
    range: TimeRange,
    clock_lag_ms: i64,
    now_ms: u64,
) -> HistoryOptions {
    let metrics = ["cpu", "memory", "network", "disk"];
    HistoryOptions {
        patterns: metrics.iter().map(|metric| key.topic(metric)).collect(),
        fields: charted_fields().map(str::to_owned).collect(),
        from_ms: now_ms.saturating_sub(range.ms),
        to_ms: now_ms,
        points: SAMPLES_MAX as u64,
        clock_lag_ms,
    }
}
