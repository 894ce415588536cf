//! Checks whether each broker accepts writes. Only a broker itself knows whether its disk is full.

use std::time::Duration;

use aklight_cli_support::output::printable;
use aklight_protocol::api::{BrokerState, ClusterView, Finding};
use reqwest::{Client, StatusCode};

/// How long a broker may take to respond. A healthy one responds at once.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a finding for each reason why a live broker of `cluster` is not ready, except the broker that has reported
/// `cluster`, which checks itself. The brokers are contacted at the addresses that they advertise.
pub async fn check_other_brokers(cluster: &ClusterView) -> Vec<Finding> {
    let mut findings = Vec::new();
    let others = cluster
        .brokers
        .iter()
        .filter(|broker| broker.id != cluster.reported_by);
    for broker in others.filter(|broker| broker.state == BrokerState::Alive) {
        let id = broker.id;
        let address = &broker.http;
        match fetch_reasons(address).await {
            Ok(reasons) => findings.extend(reasons.iter().map(|reason| {
                Finding::problem("writes", format!("broker {id}: {reason}; see the broker's log"))
            })),
            Err(_) => findings.push(Finding::note(
                "writes",
                format!(
                    "broker {id} is not checked, because {} cannot be reached from here: run `aklight doctor` on its host",
                    printable(address.as_bytes())
                ),
            )),
        }
    }
    findings
}

/// Returns the reasons why a broker is not ready. The route needs neither a key nor TLS. Alerting is excluded, because
/// the consumers' own records give a more precise finding.
async fn fetch_reasons(address: &str) -> reqwest::Result<Vec<String>> {
    let client = Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(TIMEOUT)
        .build()?;
    let response = client
        .get(format!("http://{address}/readyz?exclude=alerting"))
        .send()
        .await?;
    if response.status() != StatusCode::SERVICE_UNAVAILABLE {
        response.error_for_status()?;
        return Ok(Vec::new());
    }

    let text = response.text().await?;
    let reasons: Vec<_> = text
        .lines()
        .filter(|line| !line.starts_with("insecure:") && !line.starts_with("warning:"))
        .collect();

    // A reason is repeated for each partition, with details in parentheses.
    let similar =
        reasons.chunk_by(|previous, next| previous.split('(').next() == next.split('(').next());
    let describe = |lines: &[&str]| match lines.len() - 1 {
        0 => printable(lines[0].as_bytes()),
        more => format!(
            "{}, and {more} more of this kind",
            printable(lines[0].as_bytes())
        ),
    };
    Ok(similar.map(describe).collect())
}
