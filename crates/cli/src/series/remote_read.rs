//! Reads samples from Prometheus, with its remote read API
//! (<https://prometheus.io/docs/prometheus/latest/querying/remote_read_api/>). The messages are those of its
//! `prompb/remote.proto` and `types.proto`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use aklight_outbound::{TlsSettings, http_client, root_cause};
use anyhow::{Context, anyhow, bail};
use prost::Message;
use prost::bytes::Bytes;
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The type `RE` of a matcher.
const REGEX_MATCHER: i32 = 2;

#[derive(Message)]
struct ReadRequest {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<ReadQuery>,
}

#[derive(Message)]
struct ReadQuery {
    #[prost(int64, tag = "1")]
    start_ms: i64,
    #[prost(int64, tag = "2")]
    end_ms: i64,
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<LabelMatcher>,
}

#[derive(Message)]
struct LabelMatcher {
    #[prost(int32, tag = "1")]
    r#type: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

#[derive(Message)]
struct ReadResponse {
    #[prost(message, repeated, tag = "1")]
    results: Vec<SeriesList>,
}

/// The result of a query. A request of remote write has the same form.
#[derive(Message)]
pub struct SeriesList {
    #[prost(message, repeated, tag = "1")]
    pub series: Vec<TimeSeries>,
}

/// A series. Its samples are passed on without being decoded.
#[derive(Message)]
pub struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    pub labels: Vec<LabelPair>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub samples: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub histograms: Vec<Bytes>,
}

#[derive(Clone, Message)]
pub struct LabelPair {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub value: String,
}

#[derive(Deserialize)]
struct ApiResponse<T> {
    data: T,
}

#[derive(Deserialize)]
struct ConfigText {
    yaml: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PrometheusConfig {
    global: GlobalConfig,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GlobalConfig {
    external_labels: BTreeMap<String, String>,
}

/// A running Prometheus.
pub struct PrometheusSource {
    client: Client,
    url: Url,
}

impl PrometheusSource {
    pub fn new(url: Url, ca_file: Option<PathBuf>) -> anyhow::Result<Self> {
        aklight_outbound::check_proxy_variables()?;
        let tls = TlsSettings {
            ca_file,
            ..TlsSettings::default()
        };
        let client = http_client(&tls, CONNECT_TIMEOUT, REQUEST_TIMEOUT)?.build()?;
        Ok(Self { client, url })
    }

    /// Returns the URL without its credentials.
    pub fn public_url(&self) -> String {
        self.url.origin().ascii_serialization() + self.url.path().trim_end_matches('/')
    }

    fn url_of(&self, path: &str) -> Url {
        let mut url = self.url.clone();
        url.set_path(&format!("{}/{path}", self.url.path().trim_end_matches('/')));
        url
    }

    async fn send(&self, request: RequestBuilder) -> anyhow::Result<Bytes> {
        let describe = |error| {
            anyhow!(
                "{} does not respond: {}",
                self.public_url(),
                root_cause(&error)
            )
        };
        let response = request.send().await.map_err(describe)?;
        let status = response.status();
        let path = response.url().path().to_owned();
        let body = response.bytes().await.map_err(describe)?;
        if !status.is_success() {
            bail!(
                "Prometheus has responded to {path} with {status}: {:.300}",
                String::from_utf8_lossy(&body).trim()
            );
        }
        Ok(body)
    }

    async fn get(&self, path: &str) -> anyhow::Result<Bytes> {
        self.send(self.client.get(self.url_of(path))).await
    }

    /// Returns the time of the oldest sample, in Unix milliseconds.
    pub async fn oldest_ms(&self) -> anyhow::Result<i64> {
        let metrics = self.get("metrics").await?;
        let ms = String::from_utf8_lossy(&metrics)
            .lines()
            .find_map(|line| {
                line.strip_prefix("prometheus_tsdb_lowest_timestamp ")?
                    .parse::<f64>()
                    .ok()
            })
            .context("the server does not report its oldest sample: give --start")?;
        Ok(ms as i64)
    }

    /// Returns the labels that remote read adds to all series, and that Prometheus does not store.
    pub async fn external_labels(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let response: ApiResponse<ConfigText> =
            serde_json::from_slice(&self.get("api/v1/status/config").await?)
                .context("the server is not a Prometheus")?;
        let config: PrometheusConfig = serde_saphyr::from_str(&response.data.yaml)?;

        // Where a stored series has such a label itself, the two cannot be distinguished. It is then kept in all.
        let mut labels = BTreeMap::new();
        for (name, value) in config.global.external_labels {
            let stored: ApiResponse<Vec<String>> =
                serde_json::from_slice(&self.get(&format!("api/v1/label/{name}/values")).await?)?;
            if stored.data.contains(&value) {
                tracing::warn!(
                    "{name}=\"{value}\" is an external label and a stored one, so all series without {name} get it"
                );
            } else {
                labels.insert(name, value);
            }
        }
        Ok(labels)
    }

    /// Returns the samples that the metrics and jobs which match two regular expressions have in a range.
    pub async fn read(
        &self,
        metrics: &str,
        jobs: &str,
        times: RangeInclusive<i64>,
    ) -> anyhow::Result<Vec<TimeSeries>> {
        let matcher = |name: &str, value: &str| LabelMatcher {
            r#type: REGEX_MATCHER,
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let query = ReadQuery {
            start_ms: *times.start(),
            end_ms: *times.end(),
            matchers: vec![matcher("__name__", metrics), matcher("job", jobs)],
        };
        let body = snap::raw::Encoder::new().compress_vec(
            &ReadRequest {
                queries: vec![query],
            }
            .encode_to_vec(),
        )?;
        let request = self
            .client
            .post(self.url_of("api/v1/read"))
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONTENT_ENCODING, "snappy")
            .body(body);

        let response = snap::raw::Decoder::new().decompress_vec(&self.send(request).await?)?;
        let results = ReadResponse::decode(Bytes::from(response))?.results;
        Ok(results
            .into_iter()
            .flat_map(|result| result.series)
            .collect())
    }
}
