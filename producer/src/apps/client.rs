//! The HTTP request of a scrape.
#![expect(clippy::disallowed_methods, reason = "reads the files with secrets")]

use std::fmt;
use std::io::Read;
use std::path::PathBuf;

use aklight_outbound::{http_client, is_unexpected_eof, root_cause};
use flate2::read::MultiGzDecoder;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_ENCODING, HOST, TRANSFER_ENCODING};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url, Version};

use super::ScrapeTarget;

/// The maximum size of an exporter's response, in bytes. A response with the most series that a source may have usually
/// has a fifth of this size.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum number of redirects in a scrape, as in Prometheus.
pub(super) const REDIRECTS_MAX: usize = 10;

/// The hint that is appended to the error of a container that does not respond. Docker drops the packets between two of
/// its networks, so a missing common network shows as a timeout.
pub(super) const NETWORK_HINT: &str = ". If AKLight runs in a container, the two must share a network: in this container's \
    Compose file, add AKLight's network (`aklight` with deploy/single.yml) as an external network";

#[derive(Debug, Clone)]
pub enum ScrapeCredentials {
    /// A user and a password.
    Basic(String, SecretSource),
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
    fn read(&self) -> Result<String, String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => std::fs::read_to_string(path)
                .map(|text| text.trim().to_owned())
                .map_err(|error| format!("{} cannot be read: {error}", path.display())),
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

pub struct ScrapeClient {
    client: Client,
    /// The target's URL, with `server_name` as its host if that is set.
    url: Url,
}

impl ScrapeClient {
    /// Reads the certificates of a target. It starts no thread, so it may be called before the producer forks.
    pub fn new(target: &ScrapeTarget) -> anyhow::Result<Self> {
        let settings = &target.settings;
        let mut url = target.url.clone();
        let follows = settings.follow_redirects;
        let is_container = target.is_container;
        let redirects = Policy::custom(move |attempt| {
            // A container must not make the producer fetch any other address.
            let is_same_origin = attempt
                .previous()
                .iter()
                .all(|previous| previous.origin() == attempt.url().origin());
            let is_allowed = is_same_origin || !is_container;
            if follows && is_allowed && attempt.previous().len() <= REDIRECTS_MAX {
                attempt.follow()
            } else {
                attempt.stop()
            }
        });

        let mut builder =
            http_client(&settings.tls, settings.timeout, settings.timeout)?.redirect(redirects);
        builder = match &settings.proxy {
            Some(proxy) => builder.proxy(proxy.clone()),
            None if settings.proxy_from_environment => builder,
            None => builder.no_proxy(),
        };
        if let Some(server_name) = settings.tls.server_name.clone() {
            let host = url.host_str().unwrap_or_default().to_owned();
            url.set_host(Some(&server_name))?;
            anyhow::ensure!(url.domain().is_some(), "server_name must be a DNS name");
            builder = builder.dns_resolver(ServerNameResolver { server_name, host });
        }

        Ok(Self {
            client: builder.build()?,
            url,
        })
    }

    /// Returns the body of the target's response. An error does not contain the URL, which may have a password.
    pub async fn fetch(&self, target: &ScrapeTarget) -> Result<Vec<u8>, String> {
        let timeout = target.settings.timeout;
        let mut request = self
            .client
            .get(self.url.clone())
            .header(ACCEPT, "text/plain;version=0.0.4,*/*;q=0.1")
            // Exporters that probe other hosts limit their own work by it.
            .header(
                "X-Prometheus-Scrape-Timeout-Seconds",
                timeout.as_secs_f64().to_string(),
            );
        if self.url != target.url {
            request = request.header(HOST, target.url.authority());
        }
        request = match &target.settings.authorization {
            Some(ScrapeCredentials::Basic(user, password)) => {
                request.basic_auth(user, Some(password.read()?))
            }
            Some(ScrapeCredentials::Token(scheme, token)) => {
                request.header(AUTHORIZATION, format!("{scheme} {}", token.read()?))
            }
            None => request,
        };

        let mut response = request
            .send()
            .await
            .map_err(|error| describe_error(error, target))?;
        if !response.status().is_success() {
            return Err(format!("server returned HTTP status {}", response.status()));
        }

        let is_gzip = response
            .headers()
            .get(CONTENT_ENCODING)
            .is_some_and(|encoding| encoding == "gzip");
        let ends_at_close = ends_at_close(&response);

        let mut body = Vec::new();
        while body.len() <= RESPONSE_BYTES_MAX {
            match response.chunk().await {
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(error) if ends_at_close && is_unexpected_eof(&error) => break,
                Err(error) => return Err(describe_error(error, target)),
            }
        }

        // Some exporters compress although they were not asked to.
        if is_gzip && body.len() <= RESPONSE_BYTES_MAX {
            let compressed = std::mem::take(&mut body);
            MultiGzDecoder::new(&compressed[..])
                .take(RESPONSE_BYTES_MAX as u64 + 1)
                .read_to_end(&mut body)
                .map_err(|error| format!("the response is not valid gzip: {error}"))?;
        }

        if body.len() > RESPONSE_BYTES_MAX {
            return Err(format!(
                "the response is longer than {RESPONSE_BYTES_MAX} bytes"
            ));
        }
        Ok(body)
    }
}

/// Whether only the end of the connection shows the end of the body.
pub(super) fn ends_at_close(response: &Response) -> bool {
    response.version() < Version::HTTP_2
        && response.content_length().is_none()
        && !response.headers().contains_key(TRANSFER_ENCODING)
}

/// Returns the reason why a request to a target has failed.
fn describe_error(error: reqwest::Error, target: &ScrapeTarget) -> String {
    let timeout = target.settings.timeout;
    if !error.is_timeout() {
        root_cause(&error)
    } else if target.is_container {
        format!("timed out after {timeout:?}{NETWORK_HINT}")
    } else {
        format!("timed out after {timeout:?}; see scrape_timeout of --scrape-config")
    }
}
