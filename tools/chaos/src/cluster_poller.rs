//! Polls the brokers for the end offset of each partition, and for the leader of each Raft term.
//!
//! The end offsets are read over the line protocol, on a connection that is closed when its broker
//! stops. On one connection the reported offsets never decrease, and they include every record that was
//! acknowledged before the request. Leaders and terms are read over HTTP, from brokers that serve
//! `/cluster`. The HTTP port is the port of the line protocol plus 70.

use std::time::Duration;

use aklight_client::default_http_address;
use aklight_common::{BrokerId, Term};
use aklight_workloads::ConnectionError;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::context::ChaosContext;

/// How often the brokers are polled for their end offsets and leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

/// How long a broker may take to respond. The time is long, because the broker may have to wait for other
/// brokers.
const REPLY_TIMEOUT: Duration = Duration::from_secs(7);

/// How long an HTTP request may take. A broker that takes longer is paused or dead.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls one broker for the end offset of each partition, until the task is cancelled.
pub async fn poll_end_offsets(context: ChaosContext, broker: u64) {
    loop {
        if let Err(reason) = poll_one_incarnation(&context, broker).await {
            tracing::debug!(%broker, %reason, "the broker did not report its end offsets");
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn poll_one_incarnation(context: &ChaosContext, broker: u64) -> Result<(), ConnectionError> {
    let mut connection = context.connect_with_timeout(broker, REPLY_TIMEOUT).await?;
    loop {
        let request_id = Some(context.recorder.record_end_offsets_request());
        for range in connection.offset_ranges().await? {
            // Without a known leader, the broker reports the end offset of its own replica, which may be incomplete.
            if range.has_leader {
                connection.report_end_offset(context, range.partition, range.end, request_id);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls all brokers for the leaders of the partitions and of the metadata, and prints each new leader.
pub async fn poll_leaders(context: ChaosContext) {
    let addresses: Vec<String> = context
        .addresses
        .iter()
        .filter_map(|address| default_http_address(address))
        .collect();
    loop {
        for address in &addresses {
            for observed in context.http.leaders(address).await {
                let GroupLeader {
                    group,
                    number,
                    leader,
                    term,
                    is_shown,
                } = observed;
                if context.recorder.record_leader(number, term, leader) && is_shown {
                    context.timeline.event(&format!(
                        "           broker{leader} leads {group} in term {term}"
                    ));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The leader of a partition or of the metadata.
struct GroupLeader {
    group: String,
    number: u32,
    leader: BrokerId,
    term: Term,
    /// False for the partitions outside the stream `default`, whose elections would fill the output.
    is_shown: bool,
}

/// Sends HTTP requests to brokers. Cheap to clone.
#[derive(Clone)]
pub struct ChaosHttpClient {
    client: reqwest::Client,
}

impl ChaosHttpClient {
    pub fn new() -> anyhow::Result<Self> {
        // Brokers are contacted directly, even if the environment names a proxy.
        Ok(Self {
            client: reqwest::Client::builder()
                .no_proxy()
                .timeout(HTTP_TIMEOUT)
                .build()?,
        })
    }

    /// Returns the leaders that a broker knows, or an empty list if it does not respond.
    async fn leaders(&self, address: &str) -> Vec<GroupLeader> {
        let Ok(response) = self
            .client
            .get(format!("http://{address}/cluster"))
            .send()
            .await
        else {
            return Vec::new();
        };
        let cluster: Value = response.json().await.unwrap_or_default();
        let groups = cluster["groups"].as_array().cloned().unwrap_or_default();
        groups.iter().filter_map(parse_leader).collect()
    }

    /// Instructs a broker to simulate a failure. If `fault` is `alive`, the broker stops simulating it.
    ///
    /// # Errors
    /// The reason why the broker rejected the request or did not respond.
    pub async fn set_fault(
        &self,
        broker: BrokerId,
        address: &str,
        fault: &str,
        ms: Option<u64>,
    ) -> Result<(), String> {
        let mut request = json!({ "broker": broker.get(), "fault": fault });
        if let Some(ms) = ms {
            request["ms"] = json!(ms);
        }
        let url = format!("http://{address}/fault");
        self.request(Method::POST, &url, Some(request), HTTP_TIMEOUT)
            .await
            .map(drop)
    }

    /// Sends a request, and returns the JSON of the response, or null if it has none.
    ///
    /// # Errors
    /// The reason why the broker rejected the request or did not respond.
    pub async fn request(
        &self,
        method: Method,
        url: &str,
        body: Option<Value>,
        timeout: Duration,
    ) -> Result<Value, String> {
        let mut request = self.client.request(method.clone(), url).timeout(timeout);
        if let Some(body) = &body {
            request = request.json(body);
        }
        let response = request
            .send()
            .await
            .map_err(|error| format!("{method} {url}: {error}"))?;
        let status = response.status();
        let text = response.text().await.unwrap_or_default();
        if !status.is_success() {
            return Err(format!("{method} {url} returned {status}: {text}"));
        }
        Ok(serde_json::from_str(&text).unwrap_or_default())
    }
}

fn parse_leader(group: &Value) -> Option<GroupLeader> {
    let name = group["group"].as_str()?;
    let number = match name.strip_prefix("partition ") {
        Some(partition) => partition.parse::<u32>().ok()? + 1,
        None => 0,
    };
    let leader = BrokerId(group["leader"].as_u64()?);
    let term = Term(group["term"].as_u64()?);
    let is_shown = group["stream"]
        .as_str()
        .is_none_or(|stream| stream == "default");
    Some(GroupLeader {
        group: name.to_owned(),
        number,
        leader,
        term,
        is_shown,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_are_parsed_from_the_cluster_status() {
        let parse = |group: &Value| {
            parse_leader(group).map(|observed| (observed.number, observed.leader, observed.term))
        };
        let partition = json!({"group": "partition 1", "leader": 3, "term": 7});
        assert_eq!(parse(&partition), Some((2, BrokerId(3), Term(7))));
        let metadata = json!({"group": "metadata", "leader": 1, "term": 2});
        assert_eq!(parse(&metadata), Some((0, BrokerId(1), Term(2))));
        assert_eq!(
            parse(&json!({"group": "metadata", "leader": null, "term": 2})),
            None
        );
    }

    #[test]
    fn the_http_port_is_seventy_above_the_line_port() {
        assert_eq!(
            default_http_address("localhost:7001").as_deref(),
            Some("localhost:7071")
        );
        assert_eq!(default_http_address("[::1]:65500"), None);
    }
}
