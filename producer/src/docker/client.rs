//! A read-only client for the HTTP API of a container engine.
//!
//! The client wraps bollard and offers only calls that read, and its transport rejects every method but GET. An error
//! elsewhere in this program therefore cannot start, stop or remove a container.
//!
//! An engine supports several versions of its API and rejects requests for older or newer ones. The client therefore
//! first queries which versions the engine supports (`/version`, a request that needs no API version). It then uses the
//! newest version that both the engine and the client support.
//!
//! Each call has a timeout, and the size of its response is limited. TLS and ssh are not supported, but a proxy or a
//! tunnel can provide them. Named pipes are not supported either.

use std::collections::HashMap;
use std::sync::Arc;
use std::{fmt, io};

use aklight_common::json::RESERVED_KEY;
use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, ContainerStatsResponse, ContainerSummary, EventMessage,
};
use bollard::query_parameters::{EventsOptions, StatsOptions};
use bollard::{ClientVersion, Docker};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;
use tokio::time::timeout;
use tracing::debug;

use super::engine::{EngineAddress, EngineError, RESPONSE_TIMEOUT};
use super::events::EVENT_ACTIONS;
use super::transport::EngineTransport;

/// The newest version of the container engine's API that was tested. Docker 29 supports it.
const API_VERSION_MAX: ApiVersion = ApiVersion {
    major: 1,
    minor: 52,
};

/// The version of Docker 23, whose responses have all lines of a container that stops.
const API_VERSION_COMPLETE_LOGS: ApiVersion = ApiVersion {
    major: 1,
    minor: 42,
};

/// The maximum size of a response. A list of a thousand containers takes about 2 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum size of an event, in bytes. A limit is needed because an event contains the container's
/// labels, which can have any size.
const EVENT_BYTES_MAX: usize = 1 << 20;

const EVENTS_PATH: &str = "/events";

/// A version of the container engine's API, such as `1.41`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ApiVersion {
    major: usize,
    minor: usize,
}

impl ApiVersion {
    fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self {
            major: major.parse().ok()?,
            minor: minor.parse().ok()?,
        })
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl EngineError {
    fn new(error: Error, path: &str, transport: &EngineTransport) -> Self {
        let path = path.to_owned();
        match error {
            _ if transport.is_over_limit() => Self::invalid(&path, "it is too long"),
            Error::RequestTimeoutError => Self::Timeout(path),
            Error::DockerResponseServerError {
                status_code,
                message,
            } => Self::ErrorStatus {
                path,
                status: status_code,
                message: message.trim().to_owned(),
            },
            Error::JsonDataError { .. } | Error::JsonSerdeError { .. } => {
                Self::invalid(&path, error)
            }
            Error::IOError { err } => err
                .downcast()
                .unwrap_or_else(|err: io::Error| Self::Connection(Box::new(err.into()))),
            error => Self::Connection(Box::new(error)),
        }
    }

    fn invalid(path: &str, reason: impl fmt::Display) -> Self {
        Self::InvalidResponse {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// A container engine that has responded to a first request.
#[derive(Debug)]
pub struct DockerClient {
    pub address: EngineAddress,
    version: ApiVersion,
    product: String,
    pub is_podman: bool,
}

impl DockerClient {
    /// Queries the container engine for its name and its supported API versions, and chooses the version to use.
    ///
    /// # Errors
    /// When the engine does not respond, or the response is not valid.
    pub async fn connect(address: &EngineAddress) -> Result<Self, EngineError> {
        let mut client = Self {
            address: address.clone(),
            version: API_VERSION_MAX,
            product: String::new(),
            is_podman: false,
        };

        let path = "/version";
        let info = client
            .call(
                path,
                |docker| async move { unversioned(docker).version().await },
            )
            .await?;

        let newest = info.api_version.unwrap_or_default();
        let newest = ApiVersion::parse(&newest)
            .ok_or_else(|| EngineError::invalid(path, format!("'{newest}' is not a version")))?;
        let oldest = info
            .min_api_version
            .as_deref()
            .and_then(ApiVersion::parse)
            .unwrap_or(newest);
        client.version = newest.min(API_VERSION_MAX).max(oldest);

        // Docker names its component "Engine", Podman "Podman Engine".
        client.is_podman = info
            .components
            .iter()
            .flatten()
            .any(|component| component.name.contains("Podman"));
        let name = if client.is_podman { "Podman" } else { "Docker" };
        client.product = format!("{name} {}", info.version.unwrap_or_default());
        Ok(client)
    }

    /// Returns the container engine's name, address and API version, for the log.
    pub fn description(&self) -> String {
        format!("{} at {}, API {}", self.product, self.address, self.version)
    }

    /// Whether a response that follows a log may end before the last lines of the container are in it.
    pub(crate) fn may_omit_last_lines(&self) -> bool {
        self.is_podman || self.version < API_VERSION_COMPLETE_LOGS
    }

    /// Lists all containers, the newest first.
    ///
    /// # Errors
    /// When there is no response, or the response is not valid.
    pub async fn list(&self) -> Result<Vec<ContainerSummary>, EngineError> {
        self.get_json("/containers/json", "?all=true", |json| {
            let containers: Vec<Value> = serde_json::from_value(json)?;
            containers.into_iter().map(parse_valid_fields).collect()
        })
        .await
    }

    /// Returns the details of a container, or `None` if it does not exist.
    ///
    /// # Errors
    /// When there is no response, or the response is not valid.
    pub async fn inspect(&self, id: &str) -> Result<Option<ContainerInspectResponse>, EngineError> {
        let path = format!("/containers/{id}/json");
        none_if_not_found(self.get_json(&path, "", parse_valid_fields).await.map(Some))
    }

    /// Returns the measurements of a container, or `None` if it does not exist. Podman also sends none for a container
    /// that has just exited.
    ///
    /// # Errors
    /// When there is no response, or the response is not valid.
    pub async fn stats(&self, id: &str) -> Result<Option<ContainerStatsResponse>, EngineError> {
        let options = StatsOptions {
            stream: false,
            one_shot: true,
        };
        let stats =
            |docker: Docker| async move { docker.stats(id, Some(options)).try_next().await };
        none_if_not_found(self.call(&format!("/containers/{id}/stats"), stats).await)
    }

    /// Requests the log of a container, with the time of each line. There is no timeout, because Podman responds only
    /// when there is a line.
    ///
    /// # Errors
    /// When the engine cannot be reached, or does not provide the log.
    pub async fn logs(&self, id: &str, query: LogQuery) -> Result<LogStream, EngineError> {
        let path = format!("/containers/{id}/logs");
        let mut uri = format!(
            "/v{}{path}?stdout=true&stderr=true&timestamps=true",
            self.version
        );
        if query.follows {
            uri += "&follow=true";
        }
        if let Some(lines) = query.tail {
            uri += &format!("&tail={lines}");
        }
        if let Some(nanos) = query.since_ns {
            uri += &format!("&since={}", nanosecond_timestamp(nanos));
        }

        let transport = EngineTransport::new(&self.address, RESPONSE_BYTES_MAX);
        match transport.clone().open(uri).await {
            Ok(body) => Ok(LogStream { body, transport }),
            Err(error) => Err(EngineError::new(error, &path, &transport)),
        }
    }

    /// Requests an event stream. `since` and `until` are Unix times in nanoseconds. The stream begins at `since`, or
    /// now if `since` is `None`. It ends at `until`, or never if `until` is `None`. It includes past events only if the
    /// container engine still retains them.
    ///
    /// # Errors
    /// When there is no response.
    pub async fn events(
        &self,
        since: Option<u64>,
        until: Option<u64>,
    ) -> Result<EventStream, EngineError> {
        let options = EventsOptions {
            since: since.map(nanosecond_timestamp),
            until: until.map(nanosecond_timestamp),
            filters: Some(event_filters(&["container"], &EVENT_ACTIONS)),
        };
        self.open_events(options).await
    }

    /// Requests the events from now on. Those of Docker include the events of networks, such as `connect`.
    ///
    /// # Errors
    /// When there is no response.
    pub async fn events_with_connections(&self) -> Result<EventStream, EngineError> {
        if self.is_podman {
            return self.events(None, None).await;
        }

        let actions = [EVENT_ACTIONS.as_slice(), &["connect"]].concat();
        let options = EventsOptions {
            filters: Some(event_filters(&["container", "network"], &actions)),
            ..EventsOptions::default()
        };
        self.open_events(options).await
    }

    async fn open_events(&self, options: EventsOptions) -> Result<EventStream, EngineError> {
        let transport = EngineTransport::new(&self.address, EVENT_BYTES_MAX);
        let accepted = &transport.accepted;
        let events = self.call_with_transport(&transport, EVENTS_PATH, |docker| async move {
            // bollard sends the request when the stream is first polled. The caller must not miss the events that occur
            // before it does that, so the stream is polled here until the engine has accepted the request.
            let mut events = docker.events(Some(options));
            let first = tokio::select! {
                () = accepted.notified() => None,
                first = events.try_next() => first?,
            };
            Ok(stream::iter(first.map(Ok)).chain(events).boxed())
        });
        Ok(EventStream {
            events: events.await?,
            transport,
        })
    }

    /// Requests JSON, which `parse` parses in place of bollard.
    async fn get_json<T>(
        &self,
        path: &str,
        query: &str,
        parse: fn(Value) -> Result<T, Error>,
    ) -> Result<T, EngineError> {
        let uri = format!("/v{}{path}{query}", self.version);
        let transport = EngineTransport::new(&self.address, RESPONSE_BYTES_MAX);
        let request = |_| async {
            let body = transport.clone().get(uri).await?;
            // An image can have a label with the reserved name. Engines write it without escapes.
            let json = String::from_utf8_lossy(&body).replace(RESERVED_KEY, "reserved");
            parse(serde_json::from_str(&json)?)
        };
        self.call_with_transport(&transport, path, request).await
    }

    async fn call<T, F: Future<Output = Result<T, Error>>>(
        &self,
        path: &str,
        request: impl FnOnce(Docker) -> F,
    ) -> Result<T, EngineError> {
        let transport = EngineTransport::new(&self.address, RESPONSE_BYTES_MAX);
        self.call_with_transport(&transport, path, request).await
    }

    /// Runs `request` within the timeout. `path` names the request in errors.
    async fn call_with_transport<T, F: Future<Output = Result<T, Error>>>(
        &self,
        transport: &Arc<EngineTransport>,
        path: &str,
        request: impl FnOnce(Docker) -> F,
    ) -> Result<T, EngineError> {
        let sender = transport.clone();
        let docker = Docker::connect_with_custom_transport(
            move |request| sender.clone().send(request),
            Some("http://engine"),
            RESPONSE_TIMEOUT.as_secs(),
            &ClientVersion {
                major_version: self.version.major,
                minor_version: self.version.minor,
            },
        );

        let to_engine_error = |error| EngineError::new(error, path, transport);
        let response = Box::pin(request(docker.map_err(to_engine_error)?));
        // bollard's own timeout ends when the header of the response has arrived.
        timeout(RESPONSE_TIMEOUT, response)
            .await
            .unwrap_or(Err(Error::RequestTimeoutError))
            .map_err(to_engine_error)
    }
}

/// The part of a container's log that is requested.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogQuery {
    /// The response begins this many lines before the end. Without it, it has the whole log.
    pub tail: Option<usize>,
    /// Lines before this time are omitted, in Unix nanoseconds.
    pub since_ns: Option<u64>,
    /// Whether the response continues until the container stops.
    pub follows: bool,
}

/// The response with a container's log.
pub struct LogStream {
    body: Incoming,
    transport: Arc<EngineTransport>,
}

impl LogStream {
    /// Returns the next bytes, or `None` at the end. This method is cancel safe.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        let frame = self.body.frame().await.transpose();
        let frame = frame.map_err(|error| EngineError::Connection(Box::new(error.into())))?;
        self.transport.reset_limit();
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

fn event_filters(types: &[&str], actions: &[&str]) -> HashMap<String, Vec<String>> {
    let owned = |values: &[&str]| values.iter().map(ToString::to_string).collect();
    HashMap::from([
        ("type".to_owned(), owned(types)),
        ("event".to_owned(), owned(actions)),
    ])
}

/// Formats Unix nanoseconds for the parameters `since` and `until`.
fn nanosecond_timestamp(nanos: u64) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

pub struct EventStream {
    events: BoxStream<'static, Result<EventMessage, Error>>,
    transport: Arc<EngineTransport>,
}

impl EventStream {
    /// Returns the next event. This method is cancel safe: after a cancelled call, the next call continues
    /// at the same point in the stream.
    ///
    /// # Errors
    /// When the stream ends or breaks, or contains something that is not an event.
    pub async fn next(&mut self) -> Result<EventMessage, EngineError> {
        let event = self
            .events
            .next()
            .await
            .ok_or(EngineError::EventStreamClosed)?
            .map_err(|error| EngineError::new(error, EVENTS_PATH, &self.transport))?;
        self.transport.reset_limit();
        Ok(event)
    }
}

/// Removes the API version from the URI of each request, which bollard's options cannot express.
fn unversioned(docker: Docker) -> Docker {
    let version = format!("/v{API_VERSION_MAX}/");
    docker.with_request_modifier(move |mut request| {
        if let Ok(uri) = request.uri().to_string().replacen(&version, "/", 1).parse() {
            *request.uri_mut() = uri;
        }
        request
    })
}

/// Parses the description of a container without the fields that do not fit bollard's types.
///
/// bollard rejects a whole response for one such field, and engines send them: Docker accepts `--expose 80/http` and
/// `--isolation Default`, and Podman has states of its own. One container must not hide all others.
fn parse_valid_fields<T: DeserializeOwned>(mut json: Value) -> Result<T, Error> {
    loop {
        let error = match serde_path_to_error::deserialize(&json) {
            Ok(parsed) => return Ok(parsed),
            Err(error) => error,
        };
        if remove_field(&mut json, error.path().iter().collect()).is_none() {
            return Err(error.into_inner().into());
        }
        debug!("a field in the description of a container is ignored: {error}");
    }
}

/// Removes the innermost named field on `path`, and returns its value.
fn remove_field(mut json: &mut Value, mut path: Vec<&Segment>) -> Option<Value> {
    let name = loop {
        if let Segment::Map { key } = path.pop()? {
            break key;
        }
    };
    for segment in path {
        json = match segment {
            Segment::Map { key } => json.get_mut(key)?,
            Segment::Seq { index } => json.get_mut(index)?,
            Segment::Enum { .. } | Segment::Unknown => return None,
        };
    }
    json.as_object_mut()?.remove(name)
}

fn none_if_not_found<T>(
    response: Result<Option<T>, EngineError>,
) -> Result<Option<T>, EngineError> {
    match response {
        Err(EngineError::ErrorStatus { status: 404, .. }) => Ok(None),
        response => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_their_numbers() {
        let parse = |text| ApiVersion::parse(text).expect("a version");
        assert!(parse("1.9") < parse("1.41"));
        assert_eq!(ApiVersion::parse("one"), None);
    }

    #[tokio::test]
    async fn a_call_that_changes_a_container_is_not_sent() {
        let address = EngineAddress::Unix("/nonexistent".into());
        let client = DockerClient {
            address,
            version: API_VERSION_MAX,
            product: String::new(),
            is_podman: false,
        };
        let kill = |docker: Docker| async move { docker.kill_container("web", None).await };
        let error = client
            .call("kill", kill)
            .await
            .expect_err("a POST request")
            .to_string();
        assert!(error.contains("only GET requests are allowed"), "{error}");

        let error = client.list().await.expect_err("no socket").to_string();
        assert!(
            error.starts_with("unix:///nonexistent cannot be reached"),
            "{error}"
        );
    }
}
