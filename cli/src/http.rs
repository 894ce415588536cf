//! Sends the requests of subcommands to brokers over HTTP: queries (GET), and orders that change something (POST).
//!
//! Several addresses may be given, one for each broker. A query is sent to one broker after another
//! until one answers. An order must not be carried out twice, so the next broker is tried only if the
//! connection to the previous broker could not be opened. If a broker refuses a request, the broker's
//! message is shown.

use std::time::Duration;

use aklight_common::client::parse_brokers;
use anyhow::{Context, bail};
use clap::Args;
use reqwest::{Client, Response, StatusCode};
use serde_json::Value;

use crate::connect::BrokerListArgs;

/// How long opening a connection may take. The limit is short, because a healthy broker in the same network accepts a
/// connection at once. If one broker does not, the next one can be tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a query may take. A healthy broker answers at once.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a POST request, such as one that removes a broker. It is longer than the broker's own
/// timeout for the work, so it expires only if the broker is paused or disconnected.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of every command that uses HTTP.
#[derive(Debug, Clone, Args)]
pub struct HttpArgs {
    /// Where brokers serve HTTP, if not 70 ports above those of --brokers: host:port, separated by commas
    #[arg(long, env = "AKLIGHT_HTTP", value_name = "HOST:PORT,…", value_parser = addresses)]
    http: Option<Addresses>,
    /// The brokers, as named by `--brokers`.
    #[command(flatten)]
    pub brokers: BrokerListArgs,
}

#[derive(Debug, Clone)]
struct Addresses(Vec<String>);

fn addresses(list: &str) -> Result<Addresses, String> {
    if list.split(',').any(|place| !place.contains(':')) {
        return Err("write host:port, as in 127.0.0.1:7070".to_owned());
    }
    parse_brokers(list).map(Addresses).map_err(|error| error.to_string())
}

/// An HTTP client for a list of brokers. It first tries the broker that answered most recently.
pub struct Http {
    client: Client,
    addresses: Vec<String>,
}

impl HttpArgs {
    /// Returns a client for requests that any of the brokers can answer.
    pub fn any(&self) -> anyhow::Result<Http> {
        Http::new(self.addresses())
    }

    /// Returns a client that asks only the first broker of the list. It is for requests whose answer
    /// describes one particular broker.
    pub fn first(&self) -> anyhow::Result<Http> {
        Http::new(self.addresses().into_iter().take(1).collect())
    }

    fn addresses(&self) -> Vec<String> {
        self.http.as_ref().map_or_else(|| self.brokers.http(), |http| http.0.clone())
    }
}

impl Http {
    fn new(addresses: Vec<String>) -> anyhow::Result<Self> {
        // Brokers are asked directly, even if the environment names a proxy.
        let client = Client::builder().no_proxy().connect_timeout(CONNECT_TIMEOUT).build()?;
        Ok(Self { client, addresses })
    }

    /// Sends a query and returns the answer.
    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        let mut trouble = Vec::new();
        let mut refusal = None;
        for n in 0..self.addresses.len() {
            let url = format!("http://{}{path}", self.addresses[n]);
            match self.client.get(&url).timeout(QUESTION_TIMEOUT).send().await {
                Ok(response) if response.status().is_success() => {
                    let answer = response.json().await;
                    // Moves the broker that answered to the front of the list, so that the next query does not wait for
                    // a silent broker again.
                    self.addresses[..=n].rotate_right(1);
                    return answer.with_context(|| {
                        format!("{url} does not answer in JSON: is this the HTTP port of a broker?")
                    });
                }
                Ok(response) => refusal = refusal.or(Some(refused(&url, response).await)),
                Err(error) => trouble.push(format!("{url} ({})", reason(&error))),
            }
        }
        Err(refusal.unwrap_or_else(|| nobody(&trouble)))
    }

    /// Sends a POST request with the body `order`. Returns the broker's description of what was done.
    pub async fn post(&self, path: &str, order: &Value) -> anyhow::Result<String> {
        let mut trouble = Vec::new();
        for address in &self.addresses {
            let url = format!("http://{address}{path}");
            match self.client.post(&url).timeout(ORDER_TIMEOUT).json(order).send().await {
                Ok(response) if response.status().is_success() => {
                    return done(&url, response).await;
                }
                Ok(response) => return Err(refused(&url, response).await),
                Err(error) if error.is_connect() => {
                    trouble.push(format!("{url} ({})", reason(&error)));
                }
                Err(error) => bail!(
                    "{url} got the request and did not answer ({}): `aklight cluster status` \
                     shows whether it was done",
                    reason(&error)
                ),
            }
        }
        Err(nobody(&trouble))
    }
}

async fn done(url: &str, response: Response) -> anyhow::Result<String> {
    let answer: Value = response.json().await.unwrap_or_default();
    match answer.get("done").and_then(Value::as_str) {
        Some(text) => Ok(text.to_owned()),
        None => bail!("{url} does not report what it did: is this the HTTP port of a broker?"),
    }
}

async fn refused(url: &str, response: Response) -> anyhow::Error {
    let status = response.status();
    let answer: Value = response.json().await.unwrap_or_default();
    match (answer.get("error").and_then(Value::as_str), status) {
        (Some(text), _) => anyhow::anyhow!("{url} refuses: {text}"),
        (None, StatusCode::NOT_FOUND) => {
            anyhow::anyhow!("{url} is not known there: is this the HTTP port of a broker?")
        }
        (None, status) => {
            anyhow::anyhow!("{url} answers {status}: is this the HTTP port of a broker?")
        }
    }
}

fn nobody(trouble: &[String]) -> anyhow::Error {
    anyhow::anyhow!(
        "no broker answers at {}: is one running, and is this its HTTP port?",
        trouble.join(", ")
    )
}

/// Returns the root cause of an error, because the root cause is what a user can act on.
fn reason(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "no answer in time".to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let text = cause.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}
