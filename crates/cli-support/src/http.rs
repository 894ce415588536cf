//! Sends the requests of subcommands to brokers over HTTP: queries (GET), and mutations.
//!
//! Several addresses may be given, one for each broker. A query is sent to one broker after another until one responds.
//! A mutation must not be applied twice, so the next broker is tried only if the connection to the previous one could
//! not be opened. If a broker rejects a request, its error is shown. If no broker is ready, the command waits for one
//! to start (see `startup`).
//!
//! The key is sent as `Authorization: Bearer`, under the same rules as on the line protocol. These rules depend on the
//! broker's IP address. So this module resolves the broker's name itself, and sends the key only to the addresses that
//! it has checked. The same rules apply to a password in the body of a request.

use std::sync::Arc;
use std::time::Duration;

use aklight_client::{ClientError, LoginError, parse_brokers};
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

/// How long a query may take. A healthy broker responds at once.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a mutation, such as one that removes a broker. It is longer than the broker's own
/// timeout for the work, so it expires only if the broker is paused or disconnected.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(60);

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
    if list.split(',').any(|address| !address.contains(':')) {
        return Err("write host:port, as in 127.0.0.1:7070".to_owned());
    }
    parse_brokers(list).map(Addresses).map_err(|error| error.to_string())
}

/// An HTTP client for a list of brokers. It first tries the broker that responded most recently.
pub struct AdminClient {
    login: CommandLoginArgs,
    addresses: Vec<String>,
    /// Whether a request waits for a broker that is starting. After the first query, none does.
    waits_for_startup: bool,
}

impl HttpArgs {
    /// Returns a client for requests that any of the brokers can serve.
    pub fn any(&self) -> anyhow::Result<AdminClient> {
        Ok(AdminClient {
            login: self.brokers.login.clone(),
            addresses: self.addresses(),
            waits_for_startup: true,
        })
    }

    /// Returns a client like [`Self::any`] that never waits for a broker to start, for callers that poll.
    pub fn polling(&self) -> anyhow::Result<AdminClient> {
        Ok(AdminClient { waits_for_startup: false, ..self.any()? })
    }

    /// Returns a client that uses only the first broker of the list, for responses that describe one particular broker.
    pub fn first(&self) -> anyhow::Result<AdminClient> {
        Ok(AdminClient { addresses: self.addresses().into_iter().take(1).collect(), ..self.any()? })
    }

    /// Returns the addresses at which the brokers serve HTTP.
    pub fn addresses(&self) -> Vec<String> {
        self.http.as_ref().map_or_else(|| self.brokers.http(), |http| http.0.clone())
    }
}

/// Why a request to one broker failed.
enum RequestError {
    /// The request was not sent, or the broker is still starting. Holds the reason.
    Unsent(String),
    /// The request may have arrived, but no response came. Holds the reason.
    NoResponse(String),
    /// The login failed, or the broker refused the request.
    Refused(anyhow::Error),
}

impl RequestError {
    fn login(address: &str, error: LoginError) -> Self {
        Self::Refused(ClientError::Login { broker: address.to_owned(), error }.into())
    }
}

impl AdminClient {
    /// Returns the address that is tried first. After a query, it is that of the broker that responded.
    pub fn address(&self) -> &str {
        self.addresses.first().map_or("", String::as_str)
    }

    /// Sends a query and returns the response.
    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        if !std::mem::take(&mut self.waits_for_startup) {
            return self.try_get(path).await;
        }
        let mut wait = StartupWait::new();
        loop {
            match self.try_get(path).await {
                Ok(response) => return Ok(response),
                Err(error) => wait.pause(error).await?,
            }
        }
    }

    async fn try_get(&mut self, path: &str) -> anyhow::Result<Value> {
        let mut failures = Vec::new();
        let mut refusal = None;
        for n in 0..self.addresses.len() {
            let url = format!("http://{}{path}", self.addresses[n]);
            match self.send(&self.addresses[n], Method::GET, path, None, QUERY_TIMEOUT).await {
                Ok(response) => {
                    // Moves the broker that responded to the front of the list, so that the next query does not wait
                    // for a silent broker again.
                    self.addresses[..=n].rotate_right(1);
                    return json(&url, response).await;
                }
                Err(RequestError::Refused(error)) => refusal = refusal.or(Some(error)),
                Err(RequestError::Unsent(reason) | RequestError::NoResponse(reason)) => {
                    failures.push(format!("{url} ({reason})"));
                }
            }
        }
        Err(refusal.unwrap_or_else(|| no_broker_error(&failures)))
    }

    /// Sends a request that changes something, and returns the response.
    pub async fn mutate(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        self.send_once(method, path, body, MUTATION_TIMEOUT).await
    }

    /// Sends a GET request that takes messages out of a queue. The request changes the queue, so it is never repeated
    /// once it was sent. The broker may wait up to `wait` before it responds.
    pub async fn receive(&self, path: &str, wait: Duration) -> anyhow::Result<Value> {
        self.send_once(Method::GET, path, None, MUTATION_TIMEOUT + wait).await
    }

    /// Sends a request to the first broker that accepts a connection.
    async fn send_once(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> anyhow::Result<Value> {
        let mut wait = StartupWait::new();
        loop {
            match self.try_send_once(&method, path, body, timeout).await {
                Err(error) if self.waits_for_startup => wait.pause(error).await?,
                result => return result,
            }
        }
    }

    async fn try_send_once(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> anyhow::Result<Value> {
        let mut failures = Vec::new();
        for address in &self.addresses {
            let url = format!("http://{address}{path}");
            match self.send(address, method.clone(), path, body, timeout).await {
                Ok(response) => return json(&url, response).await,
                Err(RequestError::Refused(error)) => return Err(error),
                Err(RequestError::Unsent(reason)) => failures.push(format!("{url} ({reason})")),
                Err(RequestError::NoResponse(reason)) => bail!(
                    "{url} received the request but did not respond ({reason}): check whether it was done, \
                     for example with `aklight cluster status`"
                ),
            }
        }
        Err(no_broker_error(&failures))
    }

    /// Sends a POST request. Returns the broker's description of the result.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<String> {
        let response = self.mutate(Method::POST, path, Some(body)).await?;
        response["done"].as_str().map(str::to_owned).with_context(|| {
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
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let has_password = body.is_some_and(|body| body.get("password").is_some());
        let mut request = self.request(address, method, path, has_password).await?.timeout(timeout);
        if let Some(body) = body {
            request = request.json(body);
        }
        match request.send().await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(error_from_response(address, path, response).await),
            Err(error) if error.is_connect() => Err(match LoginError::from_tls_error(&error) {
                Some(error) => RequestError::login(address, error),
                None => RequestError::Unsent(root_cause(&error)),
            }),
            Err(error) => Err(RequestError::NoResponse(root_cause(&error))),
        }
    }

    /// Returns a request with the key and the TLS settings for one broker.
    async fn request(
        &self,
        address: &str,
        method: Method,
        path: &str,
        has_password: bool,
    ) -> Result<RequestBuilder, RequestError> {
        let login =
            self.login.resolve(&[address.to_owned()]).await.map_err(RequestError::Refused)?;
        let credentials = login.read().map_err(|error| RequestError::login(address, error))?;
        let peers: Vec<_> = match timeout(CONNECT_TIMEOUT, lookup_host(address)).await {
            Ok(peers) => peers.map_err(|error| RequestError::Unsent(error_text(&error)))?.collect(),
            Err(_) => {
                return Err(RequestError::Unsent("its name was not resolved in time".to_owned()));
            }
        };
        let mut key = None;
        for peer in &peers {
            key = credentials
                .key_for(peer.ip())
                .map_err(|error| RequestError::login(address, error))?;
            if has_password {
                let checked = credentials.check_transport("password", peer.ip());
                checked.map_err(|LoginError(text)| RequestError::Refused(anyhow::anyhow!(text)))?;
            }
        }
        // Brokers are contacted directly, even if the environment names a proxy.
        let client = Client::builder().no_proxy().redirect(Policy::none());
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let (scheme, host, client) = match credentials.tls_config() {
            Some(trust) => {
                let tls = Arc::unwrap_or_clone(trust.config());
                ("https", trust.expected_host(address), client.tls_backend_preconfigured(tls))
            }
            // The empty list keeps the client from reading the system's certificates, which it would not use.
            None => ("http", host, client.tls_certs_only([])),
        };
        let client = client.resolve_to_addrs(host, &peers).connect_timeout(CONNECT_TIMEOUT).build();
        let client = client.map_err(|error| RequestError::Refused(error.into()))?;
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
        format!("{url} did not respond with JSON: is this the HTTP port of a broker?")
    })
}

async fn error_from_response(address: &str, path: &str, response: Response) -> RequestError {
    let (status, url) =
        (response.status(), format!("{}://{address}{path}", response.url().scheme()));
    let response: Value = response.json().await.unwrap_or_default();
    RequestError::Refused(match (response.get("error").and_then(Value::as_str), status) {
        (Some(text), StatusCode::UNAUTHORIZED) => {
            return RequestError::login(
                address,
                LoginError(format!("the broker responds with: {text}")),
            );
        }
        (Some(text), StatusCode::SERVICE_UNAVAILABLE) if text.starts_with(STARTING) => {
            return RequestError::Unsent(text.to_owned());
        }
        (Some(text), _) => anyhow::anyhow!("{url} refuses: {text}"),
        (None, StatusCode::NOT_FOUND) => {
            anyhow::anyhow!("{url} was not found: is this the HTTP port of a broker?")
        }
        (None, status) => {
            anyhow::anyhow!("{url} returned {status}: is this the HTTP port of a broker?")
        }
    })
}

fn no_broker_error(failures: &[String]) -> anyhow::Error {
    NoHttpBroker(failures.join(", ")).into()
}

/// Returns the root cause of an error, because the root cause is what a user can act on.
fn root_cause(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "timed out".to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    error_text(cause)
}

/// Returns the text of an error in lower case, without the suffix `(os error N)`.
fn error_text(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}
