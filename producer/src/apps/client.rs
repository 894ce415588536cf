//! The HTTP request of a scrape or of a discovery.
#![expect(clippy::disallowed_methods, reason = "reads the files with secrets")]

use std::fmt;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use aklight_outbound::{TlsSettings, http_client, is_unexpected_eof, root_cause};
use flate2::read::MultiGzDecoder;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HOST, HeaderMap, HeaderName,
    TRANSFER_ENCODING,
};
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url, Version};

/// The maximum number of redirects in a scrape, as in Prometheus.
pub(super) const REDIRECTS_MAX: usize = 10;

/// The hint that is appended to the error of a container that does not respond. Docker drops the packets between two of
/// its networks, so a missing common network shows as a timeout.
pub(super) const NETWORK_HINT: &str = ". If AKLight runs in a container, the two must share a network: in this container's \
    Compose file, add AKLight's network (`aklight` with deploy/single.yml) as an external network";

/// The hint that is appended to the error of a connection to the local host.
const LOCALHOST_HINT: &str =
    ". If AKLight runs in a container, its host is called host.docker.internal";

/// How requests are sent. The fields have the meaning of Prometheus's settings.
#[derive(Debug, Default)]
pub struct HttpSettings {
    pub authorization: Option<ScrapeCredentials>,
    pub headers: Vec<(HeaderName, SecretSource)>,
    pub tls: TlsSettings,
    pub proxy: Option<reqwest::Proxy>,
    pub proxy_from_environment: bool,
    pub follow_redirects: bool,
    pub enable_http2: bool,
    pub accepts_gzip: bool,
    /// A Unix socket that takes the place of the URL's host.
    pub socket: Option<PathBuf>,
}

pub struct HttpResponse {
    pub content_type: String,
    pub body: Vec<u8>,
}

/// Why a request has failed. It does not contain the URL, which may have a password.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("timed out after {0:?}")]
    Timeout(Duration),
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    #[error("{0}")]
    Other(String),
}

#[derive(Debug, Clone)]
pub enum ScrapeCredentials {
    /// A user and a password.
    Basic(SecretSource, SecretSource),
    /// A scheme, such as `Bearer`, and its credentials.
    Token(String, SecretSource),
}

#[derive(Clone)]
pub enum SecretSource {
    Text(String),
    /// A file that is read for every scrape, because tokens are replaced while the producer runs.
    File(PathBuf),
}

impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretSource")
    }
}

impl SecretSource {
    fn read(&self) -> Result<String, FetchError> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => std::fs::read_to_string(path)
                .map(|text| text.trim().to_owned())
                .map_err(|error| {
                    FetchError::Other(format!("{} cannot be read: {error}", path.display()))
                }),
        }
    }
}

/// Resolves `server_name` to the addresses of the target's host.
struct ServerNameResolver {
    server_name: String,
    host: String,
}

impl Resolve for ServerNameResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_target = name.as_str().eq_ignore_ascii_case(&self.server_name);
        let address = format!("{}:0", if is_target { &self.host } else { name.as_str() });
        Box::pin(async move { Ok(Box::new(tokio::net::lookup_host(address).await?) as Addrs) })
    }
}

/// A client for one URL.
pub struct HttpClient {
    client: Client,
    /// The URL, with `server_name` as its host if that is set.
    url: Url,
    /// The header `Host`, if it differs from that of `url`.
    host: Option<String>,
    timeout: Duration,
}

impl HttpClient {
    /// Reads the certificates of the settings. `is_container` says that a container's label has named the URL.
    pub fn new(
        url: &Url,
        settings: &HttpSettings,
        timeout: Duration,
        is_container: bool,
    ) -> anyhow::Result<Self> {
        let mut url = url.clone();
        let follows = settings.follow_redirects;
        // A container must not make the producer fetch any other address. The library removes only the standard
        // credentials from a request to one.
        let may_leave_origin = !is_container && settings.headers.is_empty();
        let redirects = Policy::custom(move |attempt| {
            let is_same_origin = attempt
                .previous()
                .iter()
                .all(|previous| previous.origin() == attempt.url().origin());
            let is_allowed = is_same_origin || may_leave_origin;
            if follows && is_allowed && attempt.previous().len() <= REDIRECTS_MAX {
                attempt.follow()
            } else {
                attempt.stop()
            }
        });

        let mut builder = http_client(&settings.tls, timeout, timeout)?
            .redirect(redirects)
            .referer(false);
        builder = match &settings.proxy {
            Some(proxy) => builder.proxy(proxy.clone()),
            None if settings.proxy_from_environment => {
                aklight_outbound::check_proxy_variables()?;
                builder
            }
            None => builder.no_proxy(),
        };
        if !settings.enable_http2 {
            builder = builder.http1_only();
        }
        if let Some(path) = &settings.socket {
            builder = builder.unix_socket(path.clone());
        }

        let mut host_header = None;
        if let Some(server_name) = settings.tls.server_name.clone() {
            host_header = url.authority().rsplit('@').next().map(str::to_owned);
            let host = url.host_str().unwrap_or_default().to_owned();
            url.set_host(Some(&server_name))?;
            anyhow::ensure!(url.domain().is_some(), "server_name must be a DNS name");
            builder = builder.dns_resolver(ServerNameResolver { server_name, host });
        }

        Ok(Self {
            client: builder.build()?,
            url,
            host: host_header,
            timeout,
        })
    }

    fn request(
        &self,
        settings: &HttpSettings,
        headers: HeaderMap,
    ) -> Result<RequestBuilder, FetchError> {
        let mut request = self.client.get(self.url.clone()).headers(headers);
        if settings.accepts_gzip {
            request = request.header(ACCEPT_ENCODING, "gzip");
        }
        if let Some(host) = &self.host {
            request = request.header(HOST, host);
        }
        for (name, value) in &settings.headers {
            request = request.header(name, value.read()?);
        }

        Ok(match &settings.authorization {
            Some(ScrapeCredentials::Basic(user, password)) => {
                request.basic_auth(user.read()?, Some(password.read()?))
            }
            Some(ScrapeCredentials::Token(scheme, token)) => {
                request.header(AUTHORIZATION, format!("{scheme} {}", token.read()?))
            }
            None => request,
        })
    }

    /// Sends a request. The body of the response may have `bytes_max` after decompression.
    pub async fn fetch(
        &self,
        settings: &HttpSettings,
        headers: HeaderMap,
        bytes_max: usize,
    ) -> Result<HttpResponse, FetchError> {
        let describe = |error: reqwest::Error| {
            if error.is_timeout() {
                FetchError::Timeout(self.timeout)
            } else if error.is_connect()
                && matches!(self.url.host_str(), Some("localhost" | "127.0.0.1"))
            {
                FetchError::Other(root_cause(&error) + LOCALHOST_HINT)
            } else {
                FetchError::Other(root_cause(&error))
            }
        };
        let mut response = self
            .request(settings, headers)?
            .send()
            .await
            .map_err(describe)?;
        if response.status() != StatusCode::OK {
            return Err(FetchError::Other(format!(
                "server returned HTTP status {}",
                response.status()
            )));
        }

        let header = |name| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let content_type = header(CONTENT_TYPE).to_owned();
        let is_gzip = header(CONTENT_ENCODING) == "gzip";
        let ends_at_close = ends_at_close(&response);

        let mut body = Vec::new();
        while body.len() <= bytes_max {
            match response.chunk().await {
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(error) if ends_at_close && is_unexpected_eof(&error) => break,
                Err(error) => return Err(describe(error)),
            }
        }

        // Some exporters compress although they were not asked to.
        if is_gzip && body.len() <= bytes_max {
            let compressed = std::mem::take(&mut body);
            MultiGzDecoder::new(&compressed[..])
                .take((bytes_max as u64).saturating_add(1))
                .read_to_end(&mut body)
                .map_err(|error| {
                    FetchError::Other(format!("the response is not valid gzip: {error}"))
                })?;
        }

        if body.len() > bytes_max {
            return Err(FetchError::TooLong(bytes_max));
        }
        Ok(HttpResponse { content_type, body })
    }
}

/// Whether only the end of the connection shows the end of the body.
pub(super) fn ends_at_close(response: &Response) -> bool {
    response.version() < Version::HTTP_2
        && response.content_length().is_none()
        && !response.headers().contains_key(TRANSFER_ENCODING)
}
