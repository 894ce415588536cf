//! The client of the HTTP API.
//!
//! The key is sent as `Authorization: Bearer`, under the same rules as on the line protocol. These rules depend on the
//! broker's IP address. So this module resolves the broker's name itself, and sends the key only to the addresses that
//! it has checked. The same rules apply to a password in the body of a request.

mod accounts;
mod alerts;
mod cluster;
mod forget;
mod queries;
mod queues;
mod series;
mod settings;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io};

use aklight_common::{Offset, PartitionId, boxed};
use aklight_protocol::api::{
    ConsumerReset, ConsumerSelector, ConsumerView, NewStream, StreamSettingsPatch, StreamView,
    TransactionSelector, TransactionView,
};
use aklight_protocol::wire::BROKER_STARTING;
use reqwest::header::HOST;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::lookup_host;
use tokio::time::timeout;

pub use self::accounts::AccountChange;
pub use self::cluster::Fault;
pub use self::queries::{HistoryOptions, OverviewOptions, SearchOptions};
pub use self::queues::QueueOptions;
use super::config::{ClientConfig, default_http_address};
use super::error::ClientError;
use super::login::Login;
use super::login_error::LoginError;
use super::socket::error_text;

/// The connect timeout. It is short, so that the client fails over quickly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a GET request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a mutation, such as one that removes a broker. It is longer than the broker's own
/// timeout for the work, so it expires only if the broker is paused or disconnected.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(60);

type LoginFuture = Pin<Box<dyn Future<Output = Result<Login, ClientError>> + Send>>;

/// Manages streams, queues, accounts and the cluster through the HTTP API, which each broker describes at
/// `/openapi.json`.
///
/// Requests begin with the broker that responded last. Tasks can share the client in an `Arc`. For a route that has no
/// method here, [`Self::get`] and [`Self::mutate`] decode the response into any type, such as [`serde_json::Value`].
///
/// ```no_run
/// # async fn run(config: aklight_client::ClientConfig) -> Result<(), aklight_client::ClientError> {
/// use aklight_client::AdminClient;
///
/// let admin = AdminClient::new(config);
/// for queue in admin.queues().await? {
///     println!("{}: {} ready", queue.name, queue.counts.ready);
/// }
/// println!("{} brokers", admin.cluster().await?.brokers.len());
/// # Ok(()) }
/// ```
pub struct AdminClient {
    login_for: Box<dyn Fn(String) -> LoginFuture + Send + Sync>,
    addresses: Vec<String>,
    /// The index of the address that is tried first.
    preferred: AtomicUsize,
}

impl fmt::Debug for AdminClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminClient")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// The part of an error response that the client uses.
#[derive(Default, serde::Deserialize)]
struct ProblemDetails {
    /// The broker's explanation. Another program's response has none.
    error: Option<String>,
}

/// Why a request to one broker failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{}", error_text(.0))]
    Resolve(io::Error),
    #[error("its name was not resolved in time")]
    ResolveTimedOut,
    #[error("{}", root_cause(.0))]
    Connect(reqwest::Error),
    /// The broker is starting, and has not executed the request. Holds its explanation.
    #[error("{0}")]
    Starting(String),
    /// The request may have arrived, but no response came.
    #[error("{}", root_cause(.0))]
    NoResponse(reqwest::Error),
    /// The login failed, or the broker rejected the request.
    #[error(transparent)]
    Rejected(ClientError),
}

impl RequestError {
    fn login(address: &str, error: LoginError) -> Self {
        Self::Rejected(ClientError::Login {
            broker: address.to_owned(),
            error,
        })
    }
}

/// The failures of one request at the brokers that were tried.
#[derive(Default)]
struct FailedAttempts {
    /// Each URL that has not responded, with the reason.
    tried: Vec<String>,
    is_starting: bool,
    first_rejection: Option<ClientError>,
}

impl FailedAttempts {
    fn add(&mut self, url: &str, error: RequestError) {
        match error {
            RequestError::Rejected(rejection) => {
                self.first_rejection.get_or_insert(rejection);
            }
            error => {
                self.is_starting |= matches!(error, RequestError::Starting(_));
                self.tried.push(format!("{url} ({error})"));
            }
        }
    }

    fn into_error(self) -> ClientError {
        match self.first_rejection {
            Some(rejection) => rejection,
            None => ClientError::NoHttpBroker {
                tried: self.tried.join(", "),
                is_starting: self.is_starting,
            },
        }
    }
}

impl AdminClient {
    /// Creates a client. Each request opens a connection of its own.
    #[must_use]
    pub fn new(config: ClientConfig) -> Self {
        let ClientConfig {
            brokers,
            mut http_addresses,
            login,
            ..
        } = config;
        if http_addresses.is_empty() {
            http_addresses.extend(
                brokers
                    .iter()
                    .filter_map(|broker| default_http_address(broker)),
            );
        }

        Self::with_login_provider(http_addresses, move |_| {
            std::future::ready(Ok(login.clone()))
        })
    }

    /// Creates a client that calls `login_for` with the address of the broker before each request.
    #[doc(hidden)]
    pub fn with_login_provider<F>(
        addresses: Vec<String>,
        login_for: impl Fn(String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Login, ClientError>> + Send + 'static,
    {
        Self {
            login_for: Box::new(move |address| Box::pin(login_for(address))),
            addresses,
            preferred: AtomicUsize::new(0),
        }
    }

    /// Returns the address that is tried first. After a query, it is that of the broker that responded.
    #[must_use]
    pub fn address(&self) -> &str {
        self.addresses
            .get(self.preferred.load(Ordering::Relaxed))
            .map_or("", String::as_str)
    }

    /// Returns the indexes of the addresses, in the order in which they are tried.
    fn attempt_order(&self) -> impl Iterator<Item = usize> + use<> {
        let first = self.preferred.load(Ordering::Relaxed);
        (first..self.addresses.len()).chain(0..first)
    }

    /// Sends a GET request to one broker after another, until one responds. `path` begins with `/`.
    ///
    /// # Errors
    /// [`ClientError::Http`] or [`ClientError::Login`] if a broker rejects the request. [`ClientError::NoHttpBroker`],
    /// which is retryable, if none responds.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let mut failures = FailedAttempts::default();
        for index in self.attempt_order() {
            let address = &self.addresses[index];
            let url = format!("http://{address}{path}");
            match self
                .send(address, Method::GET, path, None, QUERY_TIMEOUT)
                .await
            {
                Ok(response) => {
                    // The next query then does not wait for an unresponsive broker again.
                    self.preferred.store(index, Ordering::Relaxed);
                    return decode_json(&url, response).await;
                }
                Err(error) => failures.add(&url, error),
            }
        }
        Err(failures.into_error())
    }

    /// Sends a request that is not idempotent, so the next broker is tried only if the
    /// previous one has certainly not accepted it.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`], and with [`ClientError::OutcomeUnknown`], which is not retryable.
    pub async fn mutate<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        self.mutate_with_wait(method, path, body, Duration::ZERO)
            .await
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, ClientError> {
        self.mutate(Method::POST, path, Some(body)).await
    }

    /// Like [`Self::mutate`], for a long poll of up to `wait`.
    async fn mutate_with_wait<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        wait: Duration,
    ) -> Result<T, ClientError> {
        let mut failures = FailedAttempts::default();
        for index in self.attempt_order() {
            let address = &self.addresses[index];
            let url = format!("http://{address}{path}");
            match self
                .send(address, method.clone(), path, body, MUTATION_TIMEOUT + wait)
                .await
            {
                Ok(response) => return decode_json(&url, response).await,
                Err(RequestError::Rejected(error)) => return Err(error),
                Err(RequestError::NoResponse(error)) => {
                    let reason = root_cause(&error);
                    return Err(ClientError::OutcomeUnknown { url, reason });
                }
                Err(error) => failures.add(&url, error),
            }
        }
        Err(failures.into_error())
    }

    /// Sends a request that changes nothing and has a body to one broker after another, and returns the bytes of the
    /// first response.
    async fn query_bytes(&self, path: &str, body: &Value) -> Result<Vec<u8>, ClientError> {
        let mut failures = FailedAttempts::default();
        for index in self.attempt_order() {
            let address = &self.addresses[index];
            let error = match self
                .send(address, Method::POST, path, Some(body), MUTATION_TIMEOUT)
                .await
            {
                Ok(response) => match response.bytes().await {
                    Ok(bytes) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(bytes.into());
                    }
                    Err(error) => RequestError::NoResponse(error),
                },
                Err(error) => error,
            };
            failures.add(&format!("http://{address}{path}"), error);
        }
        Err(failures.into_error())
    }

    /// Returns the streams of which the client may read or write a topic.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn streams(&self) -> Result<Vec<StreamView>, ClientError> {
        #[derive(serde::Deserialize)]
        struct StreamList {
            streams: Vec<StreamView>,
        }
        Ok(self.get::<StreamList>("/streams").await?.streams)
    }

    /// Returns a stream, with the current offsets of its partitions.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`]. The status is 404 if there is no such stream.
    pub async fn stream(&self, name: &str) -> Result<StreamView, ClientError> {
        self.get(&stream_path(name, "")?).await
    }

    /// Creates a stream, and waits until it accepts records.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn create_stream(&self, stream: &NewStream) -> Result<StreamView, ClientError> {
        self.mutate(Method::POST, "/streams", Some(&json!(stream)))
            .await
    }

    /// Changes the settings of a stream.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn alter_stream(
        &self,
        name: &str,
        patch: &StreamSettingsPatch,
    ) -> Result<StreamView, ClientError> {
        self.mutate(Method::PATCH, &stream_path(name, "")?, Some(&json!(patch)))
            .await
    }

    /// Raises the number of a stream's partitions to `count`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn set_partition_count(
        &self,
        name: &str,
        count: u32,
    ) -> Result<StreamView, ClientError> {
        let body = json!({ "count": count });
        self.mutate(Method::PUT, &stream_path(name, "/partitions")?, Some(&body))
            .await
    }

    /// Deletes the records of a stream: in one partition or in all, and before an offset or up to the end.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`]. An offset without a partition is [`ClientError::InvalidInput`].
    pub async fn delete_records(
        &self,
        name: &str,
        partition: Option<PartitionId>,
        before: Option<Offset>,
    ) -> Result<StreamView, ClientError> {
        let suffix = match (partition, before) {
            (None, None) => "/records".to_owned(),
            (Some(id), None) => format!("/records?partition={id}"),
            (Some(id), Some(offset)) => format!("/records?partition={id}&before={offset}"),
            (None, Some(_)) => {
                let text = "an offset belongs to one partition: name that partition";
                return Err(ClientError::InvalidInput(text.to_owned()));
            }
        };
        self.mutate(Method::DELETE, &stream_path(name, &suffix)?, None)
            .await
    }

    /// Deletes a stream with its records, and with the history of its metrics.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn delete_stream_with_history(&self, name: &str) -> Result<(), ClientError> {
        self.mutate(
            Method::DELETE,
            &stream_path(name, "?delete_history=true")?,
            None,
        )
        .await
    }

    /// Deletes a stream with its records. A stream that holds the history of metrics is refused.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn delete_stream(&self, name: &str) -> Result<(), ClientError> {
        self.mutate(Method::DELETE, &stream_path(name, "")?, None)
            .await
    }

    /// Returns the native consumers, Kafka groups and MQTT sessions that the client may see, with their lag.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn consumers(&self) -> Result<Vec<ConsumerView>, ClientError> {
        #[derive(serde::Deserialize)]
        struct ConsumerList {
            consumers: Vec<ConsumerView>,
        }
        Ok(self
            .get::<ConsumerList>("/messages/consumers")
            .await?
            .consumers)
    }

    /// Returns a consumer, with its position in each partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`]. The status is 404 if there is no such consumer.
    pub async fn consumer(&self, selector: &ConsumerSelector) -> Result<ConsumerView, ClientError> {
        self.get(&selector.path("")).await
    }

    /// Moves the positions of a consumer backwards or forwards.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`]. The status is 409 while the consumer is connected.
    pub async fn reset_consumer(
        &self,
        selector: &ConsumerSelector,
        reset: &ConsumerReset,
    ) -> Result<ConsumerView, ClientError> {
        self.mutate(Method::POST, &selector.path("/reset"), Some(&json!(reset)))
            .await
    }

    /// Deletes a consumer with its positions.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::reset_consumer`].
    pub async fn delete_consumer(&self, selector: &ConsumerSelector) -> Result<(), ClientError> {
        self.mutate::<Value>(Method::DELETE, &selector.path(""), None)
            .await?;
        Ok(())
    }

    /// Returns the transactions of Kafka producers that are not complete, as far as the client may see them.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn transactions(&self) -> Result<Vec<TransactionView>, ClientError> {
        #[derive(serde::Deserialize)]
        struct TransactionList {
            transactions: Vec<TransactionView>,
        }
        Ok(self
            .get::<TransactionList>("/messages/transactions")
            .await?
            .transactions)
    }

    /// Aborts the open transaction of a transactional id, and fences its producer.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`]. The status is 404 if the id has no open transaction, and 409 if it
    /// has just been committed.
    pub async fn abort_transaction(
        &self,
        selector: &TransactionSelector,
    ) -> Result<(), ClientError> {
        self.mutate::<Value>(
            Method::POST,
            "/messages/transactions/abort",
            Some(&json!(selector)),
        )
        .await?;
        Ok(())
    }

    /// Sends a request to one broker.
    #[boxed]
    async fn send(
        &self,
        address: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let has_password = body.is_some_and(|body| body.get("password").is_some());
        let mut request = self
            .build_request(address, method, path, has_password)
            .await?
            .timeout(timeout);
        if let Some(body) = body {
            request = request.json(body);
        }
        Self::execute(request, address, path).await
    }

    async fn execute(
        request: RequestBuilder,
        address: &str,
        path: &str,
    ) -> Result<Response, RequestError> {
        match request.send().await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(error_from_response(address, path, response).await),
            Err(error) if error.is_connect() => Err(match LoginError::from_tls_error(&error) {
                Some(error) => RequestError::login(address, error),
                None => RequestError::Connect(error),
            }),
            Err(error) => Err(RequestError::NoResponse(error)),
        }
    }

    /// Returns a request with the key and the TLS settings for one broker.
    async fn build_request(
        &self,
        address: &str,
        method: Method,
        path: &str,
        has_password: bool,
    ) -> Result<RequestBuilder, RequestError> {
        let invalid = |text| RequestError::Rejected(ClientError::InvalidInput(text));
        // Any other path would become a part of the URL's host, and could send the key elsewhere.
        if !path.starts_with('/') {
            return Err(invalid(format!("the path '{path}' must begin with /")));
        }

        let login = (self.login_for)(address.to_owned())
            .await
            .map_err(RequestError::Rejected)?;
        let credentials = login
            .read()
            .map_err(|error| RequestError::login(address, error))?;
        let peers: Vec<_> = match timeout(CONNECT_TIMEOUT, lookup_host(address)).await {
            Ok(peers) => peers.map_err(RequestError::Resolve)?.collect(),
            Err(_) => return Err(RequestError::ResolveTimedOut),
        };

        let mut key = None;
        for peer in &peers {
            key = credentials
                .key_for(peer.ip())
                .map_err(|error| RequestError::login(address, error))?;
            if has_password {
                let checked = credentials.check_transport("password", peer.ip());
                checked.map_err(|LoginError(text)| invalid(text))?;
            }
        }

        // Brokers are contacted directly, even if the environment names a proxy.
        let client = Client::builder().no_proxy().redirect(Policy::none());
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let (scheme, host, client) = match credentials.tls_config() {
            Some(trust) => {
                let tls = Arc::unwrap_or_clone(trust.config());
                (
                    "https",
                    trust.expected_host(address),
                    client.tls_backend_preconfigured(tls),
                )
            }
            // The empty list keeps the client from reading the system's certificates, which it would not use.
            None => ("http", host, client.tls_certs_only([])),
        };
        let client = client
            .resolve_to_addrs(host, &peers)
            .connect_timeout(CONNECT_TIMEOUT)
            .build();
        let client = client.map_err(|error| invalid(root_cause(&error)))?;

        // With TLS, the URL must use the host name in the broker's certificate. The `Host` header keeps the address
        // that the user gave, because the broker builds links from it.
        let request = client
            .request(method, format!("{scheme}://{host}:{port}{path}"))
            .header(HOST, address);
        Ok(match key {
            Some(key) => request.bearer_auth(key),
            None => request,
        })
    }
}

/// Returns the path of a stream, followed by `suffix`. A name that could select another route is refused.
fn stream_path(name: &str, suffix: &str) -> Result<String, ClientError> {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if matches!(name, "" | "." | "..") || !name.bytes().all(is_name_byte) {
        return Err(ClientError::InvalidInput(format!(
            "'{}' is not the name of a stream, which has only letters, digits, '.', '_' and '-'",
            name.escape_debug()
        )));
    }
    Ok(format!("/streams/{name}{suffix}"))
}

/// Escapes a name, so that it is one segment of a path.
fn path_segment(name: &str) -> String {
    let escaped: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
    escaped.replace('+', "%20").replace("%40", "@")
}

fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    format!("{path}?{query}")
}

/// Decodes the body of a response. A response without content counts as null.
async fn decode_json<T: DeserializeOwned>(url: &str, response: Response) -> Result<T, ClientError> {
    if response.status() == StatusCode::NO_CONTENT
        && let Ok(empty) = serde_json::from_value(Value::Null)
    {
        return Ok(empty);
    }
    let status = response.status().as_u16();
    response.json().await.map_err(|error| {
        let cause = root_cause(&error);
        let message = format!("{url} did not respond with JSON of the expected form ({cause}): is this the HTTP port of a broker?");
        ClientError::Http { status, message }
    })
}

async fn error_from_response(address: &str, path: &str, response: Response) -> RequestError {
    let status = response.status();
    let url = format!("{}://{address}{path}", response.url().scheme());
    let problem: ProblemDetails = response.json().await.unwrap_or_default();
    error_from_problem(address, &url, status, problem)
}

fn error_from_problem(
    address: &str,
    url: &str,
    status: StatusCode,
    problem: ProblemDetails,
) -> RequestError {
    let message = match (problem.error, status) {
        (Some(text), StatusCode::UNAUTHORIZED) => {
            return RequestError::login(
                address,
                LoginError(format!("the broker responds with: {text}")),
            );
        }
        (Some(text), StatusCode::SERVICE_UNAVAILABLE) if text.starts_with(BROKER_STARTING) => {
            return RequestError::Starting(text);
        }
        // The reason comes first, because a status line may have space only for the beginning.
        (Some(text), _) => format!("{text} (refused by {url})"),
        (None, StatusCode::NOT_FOUND) => {
            format!("{url} was not found: is this the HTTP port of a broker?")
        }
        (None, status) => format!("{url} returned {status}: is this the HTTP port of a broker?"),
    };
    RequestError::Rejected(ClientError::Http {
        status: status.as_u16(),
        message,
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "http://b1:7070/cluster";

    fn request_error(status: StatusCode, text: &str) -> RequestError {
        let problem = ProblemDetails {
            error: Some(text.to_owned()),
        };
        error_from_problem("b1:7070", URL, status, problem)
    }

    #[test]
    fn a_starting_broker_is_reported_among_other_failures() {
        let mut failures = FailedAttempts::default();
        failures.add(
            URL,
            request_error(StatusCode::SERVICE_UNAVAILABLE, BROKER_STARTING),
        );
        failures.add(URL, RequestError::ResolveTimedOut);
        assert!(failures.into_error().is_broker_starting());

        let mut failures = FailedAttempts::default();
        failures.add(URL, RequestError::ResolveTimedOut);
        assert!(!failures.into_error().is_broker_starting());
    }

    #[test]
    fn a_refusal_begins_with_its_reason() {
        let RequestError::Rejected(error) = request_error(StatusCode::FORBIDDEN, "ada may not")
        else {
            panic!("not a rejection");
        };
        assert_eq!(error.to_string(), format!("ada may not (refused by {URL})"));
    }
}
