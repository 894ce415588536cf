//! The requests that `aklight top` sends to a broker in addition to its subscription. They fetch stored
//! records, read the state of the cluster, the queues or the jobs, or store a user's action on an alert.
//!
//! Each request has its own connection, so that a slow one does not delay the others. If the broker
//! cannot be reached, the request fails, and the caller retries it if it still needs the reply.

use aklight_cli_support::http::HttpArgs;
use aklight_client::{Client, ClientConfig, ClientError, ClusterInfo, Message};
use aklight_common::Pattern;
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_protocol::api::{BrokerView, ClusterView};
use aklight_protocol::jobs::{SERVER, STATUS};
use aklight_protocol::worker_report::{REPORT_TTL_MS, REPORTS_PATTERN};
use aklight_rules::removed_hosts::RemovedHosts;

use super::alert::AlertAction;
use super::detail::{ContainerCharts, TimeRange};
use super::metrics::{MetricList, MetricsQuery};
use super::record::{ContainerKey, JsonPayload, TopicSubject};
use super::snapshots::{ClusterSnapshot, JobsSnapshot, QueuesSnapshot};

/// The maximum number of records that are fetched from a partition for one pattern. If there are more, the newest ones
/// are not fetched, and a chart has a gap before the live records.
const RECORDS_MAX: usize = 20_000;

/// The time range of history that is fetched for the sparklines in the list of containers.
const SPARKLINE_RANGE_MS: u64 = 120_000;

/// The time ranges of the samples and of the events that are fetched for a container.
const SAMPLE_RANGE_MS: u64 = 300_000;
const EVENT_RANGE_MS: u64 = 86_400_000;

/// A request to a broker.
#[derive(Debug, Clone)]
pub enum BrokerRequest {
    /// Requests the newest record of every topic that `aklight top` displays.
    LatestRecords,
    /// The CPU samples of the last minutes, of all hosts and containers.
    RecentCpu,
    /// The samples and events of a container.
    ContainerHistory(ContainerKey),
    /// The lines of a container's charts over a long range.
    ContainerCharts(ContainerKey, TimeRange),
    /// The brokers of the cluster, and the leader of each partition.
    Cluster,
    Queues,
    Jobs,
    /// The list of application and custom metrics, and the chart of the selected metric.
    Metrics(MetricsQuery),
    Time,
    /// Stores a user's action on an alert. The fields are the action, a text that names the alert or rule for the user,
    /// and the record to store.
    AlertAction(AlertAction, String, String),
}

/// A broker's reply, or the reason why there is none.
#[derive(Debug)]
pub enum BrokerResponse {
    /// The stored records that `BrokerRequest::LatestRecords` or `BrokerRequest::RecentCpu` requested.
    Stored(Vec<Message>),
    /// A container, and its samples and events.
    ContainerHistory(ContainerKey, Vec<Message>),
    ContainerCharts(ContainerKey, TimeRange, ContainerCharts),
    Cluster(Box<ClusterSnapshot>),
    Queues(QueuesSnapshot),
    Jobs(JobsSnapshot),
    /// The search text, and the application and custom metrics that match it.
    Metrics(String, MetricList),
    /// The broker's time, in Unix milliseconds.
    Time(u64),
    /// The broker has stored the user's action. The text names the alert or rule for the user.
    ActionStored(AlertAction, String),
    /// The request failed, for this reason.
    Failed(BrokerRequest, String),
}

/// Sends requests to the brokers, over the line protocol or HTTP.
#[derive(Debug, Clone)]
pub struct RequestSender {
    /// The settings of the connections, with the addresses of the brokers.
    pub config: ClientConfig,
    /// The addresses at which the brokers serve HTTP.
    pub http: HttpArgs,
}

impl RequestSender {
    pub async fn send(self, request: BrokerRequest, now_ms: u64) -> BrokerResponse {
        match self.try_send(&request, now_ms).await {
            Ok(response) => response,
            Err(error) => BrokerResponse::Failed(request, error.to_string()),
        }
    }

    async fn try_send(
        &self,
        request: &BrokerRequest,
        now_ms: u64,
    ) -> anyhow::Result<BrokerResponse> {
        let mut client = Client::connect(self.config.clone()).await?;
        let response = match request {
            BrokerRequest::LatestRecords => {
                BrokerResponse::Stored(latest_records(&mut client).await?)
            }
            BrokerRequest::RecentCpu => {
                let mut records = Vec::new();
                for pattern in ["metrics/docker/+/cpu", "metrics/docker/+/+/cpu"] {
                    let from_ms = now_ms.saturating_sub(SPARKLINE_RANGE_MS);
                    records.extend(fetch_since(&mut client, pattern, from_ms).await?);
                }
                BrokerResponse::Stored(records)
            }
            BrokerRequest::ContainerHistory(key) => {
                fetch_container_history(&mut client, key, now_ms).await?
            }
            BrokerRequest::ContainerCharts(key, range) => {
                let response = self
                    .http
                    .polling()
                    .get(&range.history_path(key, now_ms))
                    .await?;
                BrokerResponse::ContainerCharts(
                    key.clone(),
                    *range,
                    ContainerCharts::new(&response, now_ms.saturating_sub(range.ms)),
                )
            }
            BrokerRequest::Cluster => {
                let info = client.cluster().await?;
                let view = self.fetch_cluster_view(&info).await;
                BrokerResponse::Cluster(Box::new(ClusterSnapshot {
                    info,
                    view,
                    at_ms: now_ms,
                }))
            }
            BrokerRequest::Queues => BrokerResponse::Queues(self.fetch_queues(now_ms).await?),
            BrokerRequest::Jobs => BrokerResponse::Jobs(fetch_jobs(&mut client).await?),
            BrokerRequest::Metrics(query) => BrokerResponse::Metrics(
                query.search.clone(),
                self.fetch_metrics(query, now_ms).await?,
            ),
            BrokerRequest::Time => BrokerResponse::Time(client.time_ms().await?),
            BrokerRequest::AlertAction(action, label, record) => {
                client
                    .produce("actions/alerts", b"alerts", record.as_bytes())
                    .await?;
                BrokerResponse::ActionStored(*action, label.clone())
            }
        };

        // The reply has arrived, so an error while closing the connection does not matter.
        let _ = client.quit().await;
        Ok(response)
    }

    /// Requests the queues, and the recent reports of their workers.
    async fn fetch_queues(&self, now_ms: u64) -> anyhow::Result<QueuesSnapshot> {
        let mut http = self.http.polling();
        let queues = http.get("/messages/queues").await?;
        let pattern = REPORTS_PATTERN.replace('+', "%2B");
        let from = now_ms.saturating_sub(REPORT_TTL_MS);
        // A failure of this request is tolerated, because an account may see queues without permission to read the
        // reports.
        let reports = http
            .get(&format!("/api/last?match={pattern}&from={from}"))
            .await;
        Ok(QueuesSnapshot::new(&queues, reports.as_ref().ok())?)
    }

    async fn fetch_metrics(&self, query: &MetricsQuery, now_ms: u64) -> anyhow::Result<MetricList> {
        let mut http = self.http.polling();
        let mut listing = MetricList::new(&http.get(&query.path()).await?);
        if let Some(row) = listing.rows.get(listing.selected_index(query)) {
            listing.set_chart(row.topic.clone(), &http.get(&row.chart_path(now_ms)).await?);
        }
        Ok(listing)
    }

    /// Returns the cluster state that a broker reports over HTTP. Returns `None` if the state is about
    /// another cluster than `info`, which happens if the user gave the wrong HTTP addresses.
    async fn fetch_cluster_view(&self, info: &ClusterInfo) -> Option<ClusterView> {
        let view: ClusterView =
            serde_json::from_value(self.http.polling().get("/cluster").await.ok()?).ok()?;
        let is_member = |BrokerView { id, address, .. }: &BrokerView| {
            info.brokers
                .iter()
                .any(|broker| broker.id.get() == *id && broker.address == *address)
        };
        let is_same_cluster = view.brokers.iter().all(is_member);
        is_same_cluster.then_some(view)
    }
}

/// Returns the newest record of each topic that `aklight top` shows. If a user has removed a host
/// with `aklight forget`, its records are left out, except for its tombstone.
pub async fn latest_records(client: &mut Client) -> Result<Vec<Message>, ClientError> {
    let mut records = Vec::new();
    for pattern in [
        "info/docker/#",
        "metrics/docker/#",
        "alerts/#",
        "consumers/+",
    ] {
        if let Ok(pattern) = Pattern::new(pattern) {
            records.extend(client.last(&pattern).await?);
        }
    }

    let forgotten = RemovedHosts::from_records(records.iter());
    records.retain(|message| {
        let topic = message.topic.as_str();
        let is_tombstone = matches!(
            TopicSubject::from_topic(topic),
            Some(TopicSubject::HostInfo(_))
        );
        is_tombstone == forgotten.covers(topic)
    });
    Ok(records)
}

async fn fetch_jobs(client: &mut Client) -> anyhow::Result<JobsSnapshot> {
    let now_ms = client.time_ms().await?;
    let statuses = client.last(&Pattern::new(&format!("{STATUS}/+"))?).await?;
    let leases = match client.last(&Pattern::new(SERVER)?).await {
        // An account that may see jobs may still lack permission to read the jobs server's lease.
        Err(ClientError::Rejected(error)) if error.code.is_auth_error() => None,
        leases => Some(leases?),
    };
    Ok(JobsSnapshot::new(&statuses, leases.as_deref(), now_ms))
}

async fn fetch_container_history(
    client: &mut Client,
    key: &ContainerKey,
    now_ms: u64,
) -> Result<BrokerResponse, ClientError> {
    let ContainerKey {
        producer,
        container,
    } = key;
    let samples_from_ms = now_ms.saturating_sub(SAMPLE_RANGE_MS);
    let day_ago_ms = now_ms.saturating_sub(EVENT_RANGE_MS);
    let samples = format!("metrics/docker/{producer}/{container}/#");
    let mut stored = fetch_since(client, &samples, samples_from_ms).await?;
    let events = format!("events/docker/{producer}/{container}");
    stored.extend(fetch_since(client, &events, day_ago_ms).await?);
    Ok(BrokerResponse::ContainerHistory(key.clone(), stored))
}

/// Returns the matching records that were measured since `from_ms`. Returns an empty list if the pattern
/// exceeds the maximum length of a topic.
async fn fetch_since(
    client: &mut Client,
    pattern: &str,
    from_ms: u64,
) -> Result<Vec<Message>, ClientError> {
    let mut records = Vec::new();
    let Ok(pattern) = Pattern::new(pattern) else {
        return Ok(records);
    };
    for partition in client.partitions_for(&pattern).await? {
        let ts = |message: &Message| JsonPayload::from_message(message).map(|payload| payload.ts());
        let mut offset = client
            .offset_for_time(&pattern, &partition, from_ms, ts)
            .await?;
        let len_max = records.len() + RECORDS_MAX;
        while offset < partition.end && records.len() < len_max {
            let (page, next) = client
                .fetch_page(&pattern, partition.id, offset, FETCH_RECORDS_DEFAULT)
                .await?;
            records.extend(page);
            if next <= offset {
                break;
            }
            offset = next;
        }
    }
    Ok(records)
}
