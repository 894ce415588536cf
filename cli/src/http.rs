//! Sends the requests of subcommands to brokers over HTTP: queries (GET), and orders that change something.
//!
//! Several addresses may be given, one for each broker. A query is sent to one broker after another
//! until one answers. An order must not be carried out twice, so the next broker is tried only if the
//! connection to the previous broker could not be opened. If a broker refuses a request, the broker's
//! message is shown. If no broker is ready for the request, the command waits for one to start (see `startup`).
//!
//! The key is sent as `Authorization: Bearer`, under the same rules as on the line protocol. These rules depend on the
//! broker's IP address. So this module resolves the broker's name itself, and sends the key only to the addresses that
//! it has checked. The same rules apply to a password in the body of a request.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::{ClientError, LoginError, parse_brokers};
use anyhow::{Context, bail};
use clap::Args;
use reqwest::header::HOST;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode};
use serde_json::Value;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::connect::BrokerListArgs;
use crate::login::CommandLoginArgs;
use crate::startup::{NoHttpBroker, STARTING, StartupWait};

/// How long opening a connection may take. The limit is short, because a healthy broker in the same network accepts a
/// connection at once. If one broker does not, the next one can be tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a query may take. A healthy broker answers at once.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of an order, such as one that removes a broker. It is longer than the broker's own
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
    login: CommandLoginArgs,
    addresses: Vec<String>,
    /// Whether a request waits for a broker that is starting. After the first query, none does.
    waits: bool,
}

impl HttpArgs {
    /// Returns a client for requests that any of the brokers can answer.
    pub fn any(&self) -> anyhow::Result<Http> {
        Ok(Http { login: self.brokers.login.clone(), addresses: self.addresses(), waits: true })
    }

    /// Returns a client like [`Self::any`] that never waits for a broker to start, for callers that poll.
    pub fn polling(&self) -> anyhow::Result<Http> {
        Ok(Http { waits: false, ..self.any()? })
    }

    /// Returns a client that asks only the first broker of the list. It is for requests whose answer
    /// describes one particular broker.
    pub fn first(&self) -> anyhow::Result<Http> {
        Ok(Http { addresses: self.addresses().into_iter().take(1).collect(), ..self.any()? })
    }

    /// Returns the addresses at which the brokers serve HTTP.
    pub fn addresses(&self) -> Vec<String> {
        self.http.as_ref().map_or_else(|| self.brokers.http(), |http| http.0.clone())
    }
}

/// The reason why a request has no successful answer from one broker.
enum Failure {
    /// The request was not sent, or the broker is still starting. Holds the reason.
    Unsent(String),
    /// The request may have arrived, but no answer came. Holds the reason.
    Unanswered(String),
    /// The login failed, or the broker refused the request.
    Refused(anyhow::Error),
}

impl Failure {
    fn login(address: &str, error: LoginError) -> Self {
        Self::Refused(ClientError::Login { broker: address.to_owned(), error }.into())
    }
}

impl Http {
    /// Returns the address that is tried first. After a query, it is that of the broker that answered.
    pub fn address(&self) -> &str {
        self.addresses.first().map_or("", String::as_str)
    }

    /// Sends a query and returns the answer.
    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        if !std::mem::take(&mut self.waits) {
            return self.try_get(path).await;
        }
        let mut wait = StartupWait::new();
        loop {
            match self.try_get(path).await {
                Ok(answer) => return Ok(answer),
                Err(error) => wait.pause(error).await?,
            }
        }
    }

    async fn try_get(&mut self, path: &str) -> anyhow::Result<Value> {
        let mut trouble = Vec::new();
        let mut refusal = None;
        for n in 0..self.addresses.len() {
            let url = format!("http://{}{path}", self.addresses[n]);
            match self.send(&self.addresses[n], Method::GET, path, None, QUESTION_TIMEOUT).await {
                Ok(response) => {
                    // Moves the broker that answered to the front of the list, so that the next query does not wait for
                    // a silent broker again.
                    self.addresses[..=n].rotate_right(1);
                    return json(&url, response).await;
                }
                Err(Failure::Refused(error)) => refusal = refusal.or(Some(error)),
                Err(Failure::Unsent(why) | Failure::Unanswered(why)) => {
                    trouble.push(format!("{url} ({why})"));
                }
            }
        }
        Err(refusal.unwrap_or_else(|| nobody(&trouble)))
    }

    /// Sends a request that changes something, and returns the answer.
    pub async fn order(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        self.once(method, path, body, ORDER_TIMEOUT).await
    }

    /// Sends a GET request that takes messages out of a queue. The request changes the queue, so it is never repeated
    /// once it was sent. The broker may wait up to `wait` before it answers.
    pub async fn take(&self, path: &str, wait: Duration) -> anyhow::Result<Value> {
        self.once(Method::GET, path, None, ORDER_TIMEOUT + wait).await
    }

    /// Sends a request to the first broker that accepts a connection.
    async fn once(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        patience: Duration,
    ) -> anyhow::Result<Value> {
        let mut wait = StartupWait::new();
        loop {
            match self.try_once(&method, path, body, patience).await {
                Err(error) if self.waits => wait.pause(error).await?,
                result => return result,
            }
        }
    }

    async fn try_once(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
        patience: Duration,
    ) -> anyhow::Result<Value> {
        let mut trouble = Vec::new();
        for address in &self.addresses {
            let url = format!("http://{address}{path}");
            match self.send(address, method.clone(), path, body, patience).await {
                Ok(response) => return json(&url, response).await,
                Err(Failure::Refused(error)) => return Err(error),
                Err(Failure::Unsent(why)) => trouble.push(format!("{url} ({why})")),
                Err(Failure::Unanswered(why)) => bail!(
                    "{url} got the request and did not answer ({why}): check whether it was done, \
                     for example with `aklight cluster status`"
                ),
            }
        }
        Err(nobody(&trouble))
    }

    /// Sends a POST request with the body `order`. Returns the broker's description of what was done.
    pub async fn post(&self, path: &str, order: &Value) -> anyhow::Result<String> {
        let answer = self.order(Method::POST, path, Some(order)).await?;
        answer["done"].as_str().map(str::to_owned).with_context(|| {
            format!("{path} does not report what it did: is this the HTTP port of a broker?")
        })
    }

    /// Sends a request to one broker.
    async fn send(
        &self,
        address: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
        patience: Duration,
    ) -> Result<Response, Failure> {
        let has_password = body.is_some_and(|body| body.get("password").is_some());
        let mut request =
            self.request(address, method, path, has_password).await?.timeout(patience);
        if let Some(body) = body {
            request = request.json(body);
        }
        match request.send().await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(refused(address, path, response).await),
            Err(error) if error.is_connect() => Err(match LoginError::of_handshake(&error) {
                Some(error) => Failure::login(address, error),
                None => Failure::Unsent(reason(&error)),
            }),
            Err(error) => Err(Failure::Unanswered(reason(&error))),
        }
    }

    /// Returns a request with the key and the TLS settings for one broker.
    async fn request(
        &self,
        address: &str,
        method: Method,
        path: &str,
        has_password: bool,
    ) -> Result<RequestBuilder, Failure> {
        let login = self.login.at(&[address.to_owned()]).await.map_err(Failure::Refused)?;
        let credentials = login.read().map_err(|error| Failure::login(address, error))?;
        let peers: Vec<_> = match timeout(CONNECT_TIMEOUT, lookup_host(address)).await {
            Ok(peers) => peers.map_err(|error| Failure::Unsent(plain(&error)))?.collect(),
            Err(_) => return Err(Failure::Unsent("its name was not resolved in time".to_owned())),
        };
        let mut key = None;
        for peer in &peers {
            key = credentials.key_for(peer.ip()).map_err(|error| Failure::login(address, error))?;
            if has_password {
                let checked = credentials.check_transport("password", peer.ip());
                checked.map_err(|LoginError(text)| Failure::Refused(anyhow::anyhow!(text)))?;
            }
        }
        // Brokers are asked directly, even if the environment names a proxy.
        let client = Client::builder().no_proxy().redirect(Policy::none());
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let (scheme, host, client) = match credentials.trust() {
            Some(trust) => {
                let tls = Arc::unwrap_or_clone(trust.config());
                ("https", trust.host_of(address), client.tls_backend_preconfigured(tls))
            }
            // The empty list keeps the client from reading the system's certificates, which it would not use.
            None => ("http", host, client.tls_certs_only([])),
        };
        let client = client.resolve_to_addrs(host, &peers).connect_timeout(CONNECT_TIMEOUT).build();
        let client = client.map_err(|error| Failure::Refused(error.into()))?;
        // With TLS, the URL must use the host name in the broker's certificate. The `Host` header keeps the address
        // that the user gave, because the broker builds links from it.
        let request =
            client.request(method, format!("{scheme}://{host}:{port}{path}")).header(HOST, address);
        Ok(match key {
            Some(key) => request.bearer_auth(key),
            None => request,
        })
    }
}

async fn json(url: &str, response: Response) -> anyhow::Result<Value> {
    response.json().await.with_context(|| {
        format!("{url} does not answer in JSON: is this the HTTP port of a broker?")
    })
}

async fn refused(address: &str, path: &str, response: Response) -> Failure {
    let (status, url) =
        (response.status(), format!("{}://{address}{path}", response.url().scheme()));
    let answer: Value = response.json().await.unwrap_or_default();
    Failure::Refused(match (answer.get("error").and_then(Value::as_str), status) {
        (Some(text), StatusCode::UNAUTHORIZED) => {
            return Failure::login(address, LoginError(format!("the broker answers: {text}")));
        }
        (Some(text), StatusCode::SERVICE_UNAVAILABLE) if text.starts_with(STARTING) => {
            return Failure::Unsent(text.to_owned());
        }
        (Some(text), _) => anyhow::anyhow!("{url} refuses: {text}"),
        (None, StatusCode::NOT_FOUND) => {
            anyhow::anyhow!("{url} is not known there: is this the HTTP port of a broker?")
        }
        (None, status) => {
            anyhow::anyhow!("{url} answers {status}: is this the HTTP port of a broker?")
        }
    })
}

fn nobody(trouble: &[String]) -> anyhow::Error {
    NoHttpBroker(trouble.join(", ")).into()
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
    plain(cause)
}

/// Returns the text of an error in lower case, without the suffix `(os error N)`.
fn plain(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}
