//! The requests that `aklight top` sends to a broker in addition to its subscription. They fetch stored
//! records, read the state of the cluster, the queues or the jobs, or store a user's action on an alert.
//!
//! Each request has a connection of its own, so that a slow one does not delay the others. If the broker
//! cannot be reached, the request fails, and the caller repeats it if it still needs the reply.

use aklight_common::Pattern;
use aklight_common::client::{
    Client, ClientConfig, ClientError, ClusterInfo, FetchRequest, Message,
};
use aklight_common::jobs::{SERVER, STATUS};
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::worker::{REPORTS, SHOWN_MS};
use aklight_consumer::forgotten::Forgotten;

use super::alert::Deed;
use super::jobs::Jobs;
use super::metrics::{Listing, Question};
use super::queues::Queues;
use super::record::{Key, Payload, ROLLUP, Subject};
use crate::cluster::View;
use crate::http::HttpArgs;

/// The maximum number of records that are fetched from a partition for one pattern. If there are more, the newest ones
/// are not fetched, and a chart has a gap before the live records.
const RECORDS_MAX: usize = 20_000;

/// The time span of history that is fetched for the small charts in the list of containers.
const LIST_MS: u64 = 120_000;

/// The time spans of the charts of a container: `MINUTES_MS` for charts of single samples, and `DAY_MS` for charts of
/// means per minute (rollups).
const MINUTES_MS: u64 = 300_000;
const DAY_MS: u64 = 86_400_000;

/// A request to a broker.
#[derive(Debug, Clone)]
pub enum Ask {
    /// Requests the newest record of every topic that `aklight top` displays.
    Newest,
    /// The CPU samples of the last minutes, of all hosts and containers.
    LastMinutes,
    /// The samples and events of a container, and its means per minute (rollups).
    Everything(Key),
    /// The brokers of the cluster, and the leader of each partition.
    Cluster,
    /// The queues and their workers.
    Queues,
    /// The jobs and their server.
    Jobs,
    /// The list of application and custom metrics, and the chart of the selected metric.
    Metrics(Question),
    /// The broker's time.
    Time,
    /// Stores a user's action on an alert. The fields are the action, a text that names the alert or rule for the user,
    /// and the record to store.
    Act(Deed, String, String),
}

/// A broker's reply, or the reason why there is none.
#[derive(Debug)]
pub enum BrokerAnswer {
    /// The stored records that `Ask::Newest` or `Ask::LastMinutes` requested.
    Stored(Vec<Message>),
    /// A container, its samples and events, and its one-minute averages (rollups).
    Everything(Key, Vec<Message>, Vec<Message>),
    /// The state of the cluster.
    Cluster(Box<Members>),
    /// The queues and their workers.
    Queues(Queues),
    /// The jobs and their server.
    Jobs(Jobs),
    /// The search text, and the application and custom metrics that match it.
    Metrics(String, Listing),
    /// The broker's time, in Unix milliseconds.
    Time(u64),
    /// The broker has stored the user's action. The text names the alert or rule for the user.
    Acted(Deed, String),
    /// The request failed, for this reason.
    Failed(Ask, String),
}

/// Two descriptions of the cluster: the one that clients get (`info`), and the brokers' internal state (`view`).
#[derive(Debug, Default)]
pub struct Members {
    /// The information that every broker gives over the line protocol.
    pub info: ClusterInfo,
    /// The state of the cluster, as one broker reports it over HTTP. `None` if no broker answered over HTTP,
    /// or if the answer was about another cluster.
    pub view: Option<View>,
    /// When the information was requested, in Unix milliseconds.
    pub at_ms: u64,
}

/// Sends requests to the brokers, over the line protocol or HTTP.
#[derive(Debug, Clone)]
pub struct Asker {
    /// The settings of the connections, with the addresses of the brokers.
    pub config: ClientConfig,
    /// The addresses at which the brokers serve HTTP.
    pub http: HttpArgs,
}

impl Asker {
    /// Sends a request and returns the reply.
    pub async fn ask(self, ask: Ask, now_ms: u64) -> BrokerAnswer {
        match self.answer(&ask, now_ms).await {
            Ok(answer) => answer,
            Err(error) => BrokerAnswer::Failed(ask, error.to_string()),
        }
    }

    async fn answer(&self, ask: &Ask, now_ms: u64) -> anyhow::Result<BrokerAnswer> {
        let mut client = Client::connect(self.config.clone()).await?;
        let answer = match ask {
            Ask::Newest => BrokerAnswer::Stored(newest(&mut client).await?),
            Ask::LastMinutes => {
                let mut found = Vec::new();
                for pattern in ["metrics/docker/+/cpu", "metrics/docker/+/+/cpu"] {
                    found.extend(since(&mut client, pattern, now_ms - LIST_MS.min(now_ms)).await?);
                }
                BrokerAnswer::Stored(found)
            }
            Ask::Everything(key) => everything(&mut client, key, now_ms).await?,
            Ask::Cluster => {
                let info = client.cluster().await?;
                let view = self.view(&info).await;
                BrokerAnswer::Cluster(Box::new(Members { info, view, at_ms: now_ms }))
            }
            Ask::Queues => BrokerAnswer::Queues(self.queues(now_ms).await?),
            Ask::Jobs => BrokerAnswer::Jobs(jobs(&mut client).await?),
            Ask::Metrics(question) => BrokerAnswer::Metrics(
                question.search.clone(),
                self.metrics(question, now_ms).await?,
            ),
            Ask::Time => BrokerAnswer::Time(client.time_ms().await?),
            Ask::Act(deed, about, record) => {
                client.produce("actions/alerts", b"alerts", record.as_bytes()).await?;
                BrokerAnswer::Acted(*deed, about.clone())
            }
        };
        // The reply has arrived, so an error while closing the connection does not matter.
        let _ = client.quit().await;
        Ok(answer)
    }

    /// Requests the queues, and the recent reports of their workers.
    async fn queues(&self, now_ms: u64) -> anyhow::Result<Queues> {
        let mut http = self.http.polling()?;
        let queues = http.get("/messages/queues").await?;
        let (pattern, from) = (REPORTS.replace('+', "%2B"), now_ms.saturating_sub(SHOWN_MS));
        // A failure of this request is tolerated, because an account may see queues without the right to read the
        // reports.
        let reports = http.get(&format!("/api/last?match={pattern}&from={from}")).await;
        Ok(Queues::new(&queues, reports.as_ref().ok())?)
    }

    async fn metrics(&self, question: &Question, now_ms: u64) -> anyhow::Result<Listing> {
        let mut http = self.http.polling()?;
        let mut listing = Listing::new(&http.get(&question.path()).await?);
        if let Some(row) = listing.rows.get(listing.place(question)) {
            listing.set_chart(row.topic.clone(), &http.get(&row.chart_path(now_ms)).await?);
        }
        Ok(listing)
    }

    /// Returns the cluster state that a broker reports over HTTP. Returns `None` if the state is about
    /// another cluster than `info`, which happens if the user gave the wrong HTTP addresses.
    async fn view(&self, info: &ClusterInfo) -> Option<View> {
        let view: View =
            serde_json::from_value(self.http.polling().ok()?.get("/cluster").await.ok()?).ok()?;
        let of_cluster = |(id, address): (u64, &str)| {
            info.brokers.iter().any(|known| known.id.get() == id && known.address == address)
        };
        let same = view.members().all(of_cluster);
        same.then_some(view)
    }
}

/// Returns the newest record of each topic that `aklight top` shows. If a user has removed a machine
/// with `aklight forget`, its records are left out, except for the record that marks it as forgotten.
pub async fn newest(client: &mut Client) -> Result<Vec<Message>, ClientError> {
    let mut found = Vec::new();
    for pattern in ["info/docker/#", "metrics/docker/#", "alerts/#", "consumers/+"] {
        if let Ok(pattern) = Pattern::new(pattern) {
            found.extend(client.last(&pattern).await?);
        }
    }
    let forgotten = Forgotten::among(found.iter());
    found.retain(|message| {
        let is_word = matches!(Subject::of(message.topic.as_str()), Some(Subject::Machine(_)));
        is_word == forgotten.covers(message.topic.as_str())
    });
    Ok(found)
}

async fn jobs(client: &mut Client) -> anyhow::Result<Jobs> {
    let now_ms = client.time_ms().await?;
    let statuses = client.last(&Pattern::new(&format!("{STATUS}/+"))?).await?;
    let leases = match client.last(&Pattern::new(SERVER)?).await {
        // An account that may see jobs may still lack the right to read the jobs server's lease.
        Err(ClientError::Refused(error)) if error.code.is_denial() => None,
        leases => Some(leases?),
    };
    Ok(Jobs::new(&statuses, leases.as_deref(), now_ms))
}

async fn everything(
    client: &mut Client,
    key: &Key,
    now_ms: u64,
) -> Result<BrokerAnswer, ClientError> {
    let Key { producer, container } = key;
    let minutes = now_ms.saturating_sub(MINUTES_MS);
    let day = now_ms.saturating_sub(DAY_MS);
    let samples = format!("metrics/docker/{producer}/{container}/#");
    let mut stored = since(client, &samples, minutes).await?;
    let events = format!("events/docker/{producer}/{container}");
    stored.extend(since(client, &events, day).await?);
    let rollups = since(client, &format!("{ROLLUP}{samples}"), day).await?;
    Ok(BrokerAnswer::Everything(key.clone(), stored, rollups))
}

/// Returns the matching records that were measured since `from_ms`. Returns an empty list if the pattern
/// exceeds the maximum length of a topic.
async fn since(
    client: &mut Client,
    pattern: &str,
    from_ms: u64,
) -> Result<Vec<Message>, ClientError> {
    let mut found = Vec::new();
    let Ok(pattern) = Pattern::new(pattern) else { return Ok(found) };
    for partition in client.cluster().await?.partitions {
        let ts = |message: &Message| Payload::of(message).map(|payload| payload.ts());
        let mut offset = client.first_since(&pattern, &partition, from_ms, ts).await?;
        let full = found.len() + RECORDS_MAX;
        while offset < partition.end && found.len() < full {
            let (pattern, partition) = (pattern.clone(), Some(partition.id));
            let max = FETCH_RECORDS_DEFAULT;
            let request = FetchRequest { pattern, offset, partition, max, wait_ms: 0 };
            let fetched = client.fetch(&request).await?;
            let next = fetched.next.iter().map(|(_, next)| *next).find(|next| *next > offset);
            found.extend(fetched.messages);
            match next {
                Some(next) => offset = next,
                None => break,
            }
        }
    }
    Ok(found)
}
