//! Polls the brokers for the state of the cluster, and for the states of checks.
//!
//! The states of the brokers become samples for the rule `broker-down`. Only a broker that has contact with a leader is
//! trusted, because one that is partitioned reports all others as dead. If no broker has such contact and at least half
//! are dead, the majority is lost. No alert can be stored then, so this is reported to the watchdog as the cause.

use std::time::Duration;

use aklight_client::{BrokerInfo, Client, ClientConfig, ClientError, ClusterInfo};
use aklight_protocol::api::CheckStatus;
use aklight_rules::container::{BROKERS, CHECKS};
use tokio::sync::mpsc;

use super::MainLoop;
use super::probe::PartitionProbe;
use crate::engine::BROKER_POLL_INTERVAL;
use crate::watchdog::{EvalProgress, FailureSource};

/// The additional backoff after a refused login. Brokers limit the rate of failed logins, and the lease needs them
/// more.
const LOGIN_BACKOFF: Duration = Duration::from_secs(30);

/// What a broker has reported.
pub(super) enum PolledState {
    Cluster(ClusterInfo),
    Checks(Result<Vec<CheckStatus>, String>),
}

impl MainLoop {
    /// Evaluates the rules for the states of the brokers and this consumer's lag, or for those of the checks.
    pub(super) fn on_polled_state(&mut self, state: &PolledState) {
        if !self.can_evaluate() {
            return;
        }

        // A consumer without state has no lease records that would show progress while no samples arrive.
        if self.lease_task.is_none() && self.activity.is_established() {
            self.activity.has_evaluated = true;
        }

        let now_ms = self.now_ms();
        match state {
            PolledState::Cluster(cluster) => {
                let polled_ms = self.clock.monotonic_ms();
                self.engine
                    .on_partitions(&cluster.partitions, polled_ms, now_ms);
                if self.evaluates(&format!("{BROKERS}1")) {
                    self.engine.on_brokers(&cluster.brokers, now_ms);
                }
            }
            PolledState::Checks(checks) if self.evaluates_checks() => {
                self.engine
                    .on_checks(checks.as_deref().map_err(String::as_str), now_ms);
            }
            PolledState::Checks(_) => {}
        }
    }

    pub(super) fn evaluates_checks(&self) -> bool {
        self.evaluates(&format!("{CHECKS}probe/name"))
    }

    /// Whether this consumer evaluates topics like `example`. Consumers that share the work by patterns must not all
    /// report the same broker or check.
    fn evaluates(&self, example: &str) -> bool {
        !self.args.has_custom_patterns()
            || self
                .args
                .patterns
                .iter()
                .any(|pattern| pattern.matches(example))
    }
}

/// Sends the states to `states` every few seconds, and probes the partitions, while the cluster has a leader.
pub(super) async fn poll(
    mut config: ClientConfig,
    mut probe: PartitionProbe,
    progress: EvalProgress,
    states: mpsc::Sender<PolledState>,
) {
    let mut client = None;
    loop {
        tokio::time::sleep(BROKER_POLL_INTERVAL).await;
        let mut error = None;
        let mut is_refused = false;
        for _ in 0..config.brokers.len() {
            match request_cluster(&config, &mut client).await {
                Ok(cluster)
                    if cluster
                        .partitions
                        .iter()
                        .any(|partition| partition.leader.is_some()) =>
                {
                    // If the main loop has not taken the previous list yet, it gets the next one.
                    let _ = states.try_send(PolledState::Cluster(cluster.clone()));
                    error = None;
                    is_refused = false;
                    if let Some(connection) = &mut client {
                        let failure = probe
                            .probe_partitions(connection, &cluster.partitions)
                            .await;
                        // After a timeout, the late response would be taken for that of the next request.
                        if failure.is_some() {
                            client = None;
                        }
                        progress.set_error(FailureSource::Partition, failure);
                    }

                    let checks = request_checks(&config, &mut client).await;
                    let _ = states.try_send(PolledState::Checks(checks));
                    break;
                }
                Ok(cluster) => {
                    // It is reported at once, because each dead broker that is tried next may take seconds.
                    error = describe_quorum_loss(&cluster.brokers).or(error);
                    progress.set_error(FailureSource::Cluster, error.clone());
                }
                Err(ClientError::Login { .. }) => is_refused = true,
                Err(_) => {}
            }
            client = None;
            config.brokers.rotate_left(1);
        }

        progress.set_error(FailureSource::Cluster, error);
        if is_refused {
            tokio::time::sleep(LOGIN_BACKOFF).await;
        }
    }
}

/// Returns the open connection, or connects to the first broker of `config`.
async fn connection<'a>(
    config: &ClientConfig,
    client: &'a mut Option<Client>,
) -> Result<&'a mut Client, ClientError> {
    if let Some(client) = client {
        return Ok(client);
    }
    let brokers = config.brokers.iter().take(1).cloned().collect();
    let connected = Client::connect(ClientConfig {
        brokers,
        ..config.clone()
    })
    .await?;
    Ok(client.insert(connected))
}

async fn request_cluster(
    config: &ClientConfig,
    client: &mut Option<Client>,
) -> Result<ClusterInfo, ClientError> {
    connection(config, client).await?.cluster().await
}

async fn request_checks(
    config: &ClientConfig,
    client: &mut Option<Client>,
) -> Result<Vec<CheckStatus>, String> {
    let result = async { connection(config, client).await?.checks().await }.await;
    match result {
        Ok(checks) => Ok(checks),
        Err(ClientError::Rejected(error)) => Err(error.text),
        Err(error) => {
            *client = None;
            Err(error.to_string())
        }
    }
}

/// Describes the loss of the majority, or returns `None` if most brokers are alive.
fn describe_quorum_loss(brokers: &[BrokerInfo]) -> Option<String> {
    let dead: Vec<_> = brokers
        .iter()
        .filter(|broker| broker.state == "dead")
        .map(|broker| format!("broker {}", broker.id))
        .collect();
    if dead.is_empty() || 2 * dead.len() < brokers.len() {
        return None;
    }
    Some(format!(
        "the cluster has lost its majority and stores nothing; dead: {}",
        dead.join(", ")
    ))
}
