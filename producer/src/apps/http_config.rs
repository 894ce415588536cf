//! The settings of an HTTP client, which a job and several kinds of discovery have among their own
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#http_config>).

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use aklight_outbound::TlsSettings;
use anyhow::{anyhow, bail, ensure};
use reqwest::header::HeaderName;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::client::{HttpSettings, ScrapeCredentials, SecretSource};
use super::config_file::{UnknownFields, null_as_default};

/// A section of the file: the settings of its HTTP client, and the others.
///
/// `#[serde(flatten)]` would do the same, but it forgets how a scalar was written, so a password could not be `007`.
pub struct WithHttp<T> {
    pub http: HttpConfig,
    pub own: T,
}

#[derive(Default)]
pub struct HttpConfig {
    basic_auth: Option<BasicAuthConfig>,
    authorization: Option<AuthorizationConfig>,
    bearer_token: Option<String>,
    bearer_token_file: Option<PathBuf>,
    tls_config: Option<TlsConfig>,
    proxy_url: Option<String>,
    no_proxy: Option<String>,
    proxy_from_environment: Option<bool>,
    follow_redirects: Option<bool>,
    enable_http2: Option<bool>,
    http_headers: Option<BTreeMap<String, HeaderConfig>>,
}

#[derive(Deserialize)]
struct BasicAuthConfig {
    username: Option<String>,
    username_file: Option<PathBuf>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Deserialize)]
struct AuthorizationConfig {
    r#type: Option<String>,
    credentials: Option<String>,
    credentials_file: Option<PathBuf>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Default, Deserialize)]
struct TlsConfig {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    server_name: Option<String>,
    insecure_skip_verify: Option<bool>,
    min_version: Option<String>,
    max_version: Option<String>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HeaderConfig {
    #[serde(deserialize_with = "null_as_default")]
    values: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    secrets: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    files: Vec<PathBuf>,
}

impl HttpConfig {
    /// Reads the value of a key, if it is a setting of the client. Returns whether it is.
    fn read_field<'de, A: MapAccess<'de>>(
        &mut self,
        key: &str,
        map: &mut A,
    ) -> Result<bool, A::Error> {
        match key {
            "basic_auth" => self.basic_auth = map.next_value()?,
            "authorization" => self.authorization = map.next_value()?,
            "bearer_token" => self.bearer_token = map.next_value()?,
            "bearer_token_file" => self.bearer_token_file = map.next_value()?,
            "tls_config" => self.tls_config = map.next_value()?,
            "proxy_url" => self.proxy_url = map.next_value()?,
            "no_proxy" => self.no_proxy = map.next_value()?,
            "proxy_from_environment" => self.proxy_from_environment = map.next_value()?,
            "follow_redirects" => self.follow_redirects = map.next_value()?,
            "enable_http2" => self.enable_http2 = map.next_value()?,
            "http_headers" => self.http_headers = map.next_value()?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Checks the settings. Relative paths begin at `dir`.
    pub fn into_settings(mut self, dir: &Path) -> anyhow::Result<HttpSettings> {
        let authorization = self.take_authorization(dir)?;
        let tls = self.tls_config.unwrap_or_default().into_settings(dir)?;

        let proxy = match self.proxy_url.as_deref() {
            Some(url) => {
                let proxy =
                    reqwest::Proxy::all(url).map_err(|_| anyhow!("proxy_url is not a URL"))?;
                Some(proxy.no_proxy(reqwest::NoProxy::from_string(
                    &self.no_proxy.unwrap_or_default(),
                )))
            }
            None => None,
        };
        let proxy_from_environment = self.proxy_from_environment.unwrap_or_default();
        let has_proxy = proxy.is_some() || proxy_from_environment;
        ensure!(
            !has_proxy || tls.server_name.is_none(),
            "server_name cannot be used with a proxy"
        );

        let mut headers = Vec::new();
        for (name, config) in self.http_headers.unwrap_or_default() {
            let name = HeaderName::try_from(&name)
                .map_err(|_| anyhow!("'{name}' is not the name of a header"))?;
            let texts = config
                .values
                .into_iter()
                .chain(config.secrets)
                .map(SecretSource::Text);
            let files = config
                .files
                .iter()
                .map(|file| SecretSource::File(dir.join(file)));
            headers.extend(texts.chain(files).map(|value| (name.clone(), value)));
        }

        Ok(HttpSettings {
            authorization,
            headers,
            tls,
            proxy,
            proxy_from_environment,
            follow_redirects: self.follow_redirects.unwrap_or(true),
            enable_http2: self.enable_http2.unwrap_or(true),
            ..HttpSettings::default()
        })
    }

    fn take_authorization(&mut self, dir: &Path) -> anyhow::Result<Option<ScrapeCredentials>> {
        let secret = |text: Option<String>, file: Option<PathBuf>| match (text, file) {
            (Some(_), Some(_)) => bail!("give a secret or its file, not both"),
            (None, Some(file)) => Ok(SecretSource::File(dir.join(file))),
            (text, None) => Ok(SecretSource::Text(text.unwrap_or_default())),
        };

        let mut given = Vec::new();
        if let Some(basic) = self.basic_auth.take() {
            basic.unknown.refuse("basic_auth.")?;
            let username = secret(basic.username, basic.username_file)?;
            let password = secret(basic.password, basic.password_file)?;
            given.push(ScrapeCredentials::Basic(username, password));
        }
        if let Some(authorization) = self.authorization.take() {
            authorization.unknown.refuse("authorization.")?;
            let scheme = authorization.r#type.unwrap_or_else(|| "Bearer".to_owned());
            let token = secret(authorization.credentials, authorization.credentials_file)?;
            given.push(ScrapeCredentials::Token(scheme, token));
        }
        if self.bearer_token.is_some() || self.bearer_token_file.is_some() {
            let token = secret(self.bearer_token.take(), self.bearer_token_file.take())?;
            given.push(ScrapeCredentials::Token("Bearer".to_owned(), token));
        }

        ensure!(
            given.len() <= 1,
            "give only one of basic_auth, authorization and bearer_token"
        );
        Ok(given.pop())
    }
}

impl TlsConfig {
    fn into_settings(self, dir: &Path) -> anyhow::Result<TlsSettings> {
        self.unknown.refuse("tls_config.")?;
        ensure!(
            matches!(
                self.min_version.as_deref(),
                None | Some("TLS10" | "TLS11" | "TLS12")
            ) && matches!(self.max_version.as_deref(), None | Some("TLS13")),
            "AKLight offers TLS 1.2 and 1.3: remove the min_version or max_version that excludes one of them"
        );

        let in_dir = |path: Option<PathBuf>| Some(dir.join(path?));
        Ok(TlsSettings {
            ca_file: in_dir(self.ca_file),
            cert_file: in_dir(self.cert_file),
            key_file: in_dir(self.key_file),
            server_name: self.server_name.filter(|name| !name.is_empty()),
            insecure_skip_verify: self.insecure_skip_verify.unwrap_or_default(),
        })
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for WithHttp<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SectionVisitor(PhantomData))
    }
}

struct SectionVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for SectionVisitor<T> {
    type Value = WithHttp<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let mut http = HttpConfig::default();
        let own_fields = OwnFields {
            map,
            http: &mut http,
        };
        let own = T::deserialize(MapAccessDeserializer::new(own_fields))?;
        Ok(WithHttp { http, own })
    }
}

/// Yields the fields of a section that are not those of its client, and reads the others into `http`.
struct OwnFields<'a, A> {
    map: A,
    http: &'a mut HttpConfig,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for OwnFields<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            if !self.http.read_field(&key, &mut self.map)? {
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}
