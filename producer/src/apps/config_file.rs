//! Reads the targets of `--scrape-config`, a configuration file of Prometheus
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#scrape_config>).
//!
//! Invariant: a setting of a scrape is applied, or it is an error. The other sections of the file cause a warning.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the configuration and the files with secrets"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_outbound::TlsSettings;
use anyhow::{Context, anyhow, bail, ensure};
use reqwest::Url;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use tracing::warn;

use super::client::{ScrapeClient, ScrapeCredentials, SecretSource};
use super::relabel::{LabelMap, RelabelRule};
use super::target::{ScrapeSettings, ScrapeTarget, instance_label};

#[derive(Deserialize)]
struct ConfigFile {
    global: Option<GlobalConfig>,
    scrape_configs: Vec<ScrapeConfig>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct GlobalConfig {
    scrape_interval: Option<String>,
    scrape_timeout: Option<String>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ScrapeConfig {
    job_name: String,
    scrape_interval: Option<String>,
    scrape_timeout: Option<String>,
    scheme: Option<String>,
    metrics_path: Option<String>,
    params: BTreeMap<String, Vec<String>>,
    honor_labels: bool,
    follow_redirects: Option<bool>,
    basic_auth: Option<BasicAuthConfig>,
    authorization: Option<AuthorizationConfig>,
    bearer_token: Option<String>,
    bearer_token_file: Option<PathBuf>,
    tls_config: TlsSettings,
    proxy_url: Option<String>,
    no_proxy: String,
    proxy_from_environment: bool,
    #[serde(deserialize_with = "null_as_empty")]
    static_configs: Vec<StaticConfig>,
    #[serde(deserialize_with = "null_as_empty")]
    relabel_configs: Vec<RelabelRule>,
    #[serde(deserialize_with = "null_as_empty")]
    metric_relabel_configs: Vec<RelabelRule>,
    sample_limit: usize,
}

/// A list whose items are all commented out is null in YAML.
fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BasicAuthConfig {
    username: String,
    password: Option<String>,
    password_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorizationConfig {
    r#type: Option<String>,
    credentials: Option<String>,
    credentials_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StaticConfig {
    #[serde(default)]
    targets: Vec<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Returns the targets of a file. `interval` applies to those for which the file names none.
///
/// # Errors
/// When the file or one that it names cannot be read, or a setting is invalid or not supported.
pub fn load(path: &Path, producer: &str, interval: Duration) -> anyhow::Result<Vec<ScrapeTarget>> {
    // An excerpt of the file in an error could show a password.
    let options = serde_saphyr::options! { with_snippet: false };
    let file: ConfigFile =
        serde_saphyr::from_str_with_options(&std::fs::read_to_string(path)?, options)?;
    let global = file.global.unwrap_or_default();
    for name in file.other.keys().chain(global.other.keys()) {
        warn!(
            "{name} in {} has no effect: a producer reads only the settings of scrapes",
            path.display()
        );
    }

    let mut targets = Vec::new();
    for mut config in file.scrape_configs {
        let job = config.job_name.clone();
        let added = config
            .take_settings(&global, interval, path.parent().unwrap_or(path))
            .and_then(|settings| config.targets(&Arc::new(settings), producer))
            .with_context(|| format!("job '{job}'"))?;
        targets.extend(added);
    }
    Ok(targets)
}

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    crate::ticker::parse_interval(text).map_err(|error| anyhow!("'{text}': {error}"))
}

impl ScrapeConfig {
    /// Relative paths begin at `dir`.
    fn take_settings(
        &mut self,
        global: &GlobalConfig,
        default_interval: Duration,
        dir: &Path,
    ) -> anyhow::Result<ScrapeSettings> {
        ensure!(!self.job_name.is_empty(), "job_name is missing");
        let mut rules = self
            .relabel_configs
            .iter()
            .chain(&self.metric_relabel_configs);
        ensure!(
            rules.all(RelabelRule::is_complete),
            "a relabeling rule needs a target_label"
        );

        let interval = match self
            .scrape_interval
            .as_ref()
            .or(global.scrape_interval.as_ref())
        {
            Some(text) => parse_duration(text)?,
            None => default_interval,
        };
        let mut settings = ScrapeSettings::new(interval);
        if let Some(text) = &self.scrape_timeout {
            let timeout = parse_duration(text)?;
            ensure!(
                timeout <= settings.interval,
                "scrape_timeout is longer than scrape_interval"
            );
            settings.timeout = timeout;
        } else if let Some(text) = &global.scrape_timeout {
            settings.timeout = parse_duration(text)?.min(settings.interval);
        }

        let mut tls = std::mem::take(&mut self.tls_config);
        for path in [&mut tls.ca_file, &mut tls.cert_file, &mut tls.key_file]
            .into_iter()
            .flatten()
        {
            *path = dir.join(&path);
        }

        let proxy = match self.proxy_url.as_deref() {
            Some(url) => {
                let proxy =
                    reqwest::Proxy::all(url).map_err(|_| anyhow!("proxy_url is not a URL"))?;
                Some(proxy.no_proxy(reqwest::NoProxy::from_string(&self.no_proxy)))
            }
            None => None,
        };
        let has_proxy = proxy.is_some() || self.proxy_from_environment;
        ensure!(
            !has_proxy || tls.server_name.is_none(),
            "server_name cannot be used with a proxy"
        );

        Ok(ScrapeSettings {
            authorization: self.take_authorization(dir)?,
            tls,
            proxy,
            proxy_from_environment: self.proxy_from_environment,
            follow_redirects: self.follow_redirects.unwrap_or(true),
            honor_labels: self.honor_labels,
            metric_relabel_rules: std::mem::take(&mut self.metric_relabel_configs),
            sample_limit: Some(self.sample_limit).filter(|limit| *limit > 0),
            ..settings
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
            let password = secret(basic.password, basic.password_file)?;
            given.push(ScrapeCredentials::Basic(basic.username, password));
        }
        if let Some(authorization) = self.authorization.take() {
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

    fn targets(
        &self,
        settings: &Arc<ScrapeSettings>,
        producer: &str,
    ) -> anyhow::Result<Vec<ScrapeTarget>> {
        let mut targets = Vec::new();
        for static_config in &self.static_configs {
            for address in &static_config.targets {
                let mut labels = self.initial_labels(address, static_config);
                if self
                    .relabel_configs
                    .iter()
                    .all(|rule| rule.apply(&mut labels))
                {
                    let target = self.target(&labels, settings, producer)?;
                    ScrapeClient::new(&target)?;
                    targets.push(target);
                }
            }
        }
        Ok(targets)
    }

    /// Returns the labels of the target at `address` before relabeling.
    fn initial_labels<'a>(
        &'a self,
        address: &'a str,
        static_config: &'a StaticConfig,
    ) -> LabelMap<'a> {
        let defaults = [
            ("job", self.job_name.as_str()),
            ("__address__", address),
            ("__scheme__", self.scheme.as_deref().unwrap_or("http")),
            (
                "__metrics_path__",
                self.metrics_path.as_deref().unwrap_or("/metrics"),
            ),
        ];

        let mut labels = LabelMap::new();
        for (name, value) in defaults {
            labels.insert(name.into(), value.into());
        }
        for (name, values) in &self.params {
            if let Some(value) = values.first() {
                labels.insert(format!("__param_{name}").into(), value.into());
            }
        }
        for (name, value) in &static_config.labels {
            labels.insert(name.into(), value.into());
        }
        labels
    }

    /// Creates a target from its labels after relabeling.
    fn target(
        &self,
        labels: &LabelMap<'_>,
        settings: &Arc<ScrapeSettings>,
        producer: &str,
    ) -> anyhow::Result<ScrapeTarget> {
        let get = |name| labels.get(name).map_or("", |value| value);
        for name in ["__scrape_interval__", "__scrape_timeout__"] {
            ensure!(
                get(name).is_empty(),
                "the label {name} is not supported: use another job"
            );
        }

        let scheme = get("__scheme__");
        let address = get("__address__");
        ensure!(
            matches!(scheme, "http" | "https"),
            "scheme must be http or https"
        );

        let mut url = match Url::parse(&format!("{scheme}://{address}")) {
            Ok(url) if !address.contains(['/', '@']) => url,
            _ => bail!("a target is HOST:PORT, without a scheme, a password or a path"),
        };
        url.set_path(get("__metrics_path__"));

        for (label, first_value) in labels {
            let Some(name) = label.strip_prefix("__param_") else {
                continue;
            };
            // A label holds only the first value of a parameter.
            let mut query = url.query_pairs_mut();
            query.append_pair(name, first_value);
            for value in self.params.get(name).into_iter().flatten().skip(1) {
                query.append_pair(name, value);
            }
        }

        let is_reserved = |name: &str| name.starts_with("__") || matches!(name, "job" | "instance");
        let other_labels = labels
            .iter()
            .filter(|(name, value)| !is_reserved(name) && !value.is_empty())
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect();
        Ok(ScrapeTarget {
            job: get("job").to_owned(),
            instance: match get("instance") {
                "" => instance_label(&url, producer),
                instance => instance.to_owned(),
            },
            labels: other_labels,
            url,
            is_container: false,
            settings: settings.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_job(settings: &str) -> Result<Vec<ScrapeTarget>, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = format!(
            "global: {{scrape_timeout: 20s}}\nscrape_configs: [{{job_name: j, {settings}}}]"
        );
        std::fs::write(&file, text).expect("written");
        load(file.path(), "nas", Duration::from_secs(15)).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn relabeling_sends_a_target_to_its_exporter() {
        let targets = load_job(
            "metrics_path: /snmp, params: {module: [a, b]}, scrape_interval: 1m, metric_relabel_configs: null,
             static_configs: [{targets: [switch, printer], labels: {rack: 4}}],
             relabel_configs: [
               {source_labels: [__address__], regex: 'print.*', action: Drop},
               {source_labels: [__address__], target_label: __param_target},
               {source_labels: [__param_target], target_label: instance},
               {target_label: __address__, replacement: '127.0.0.1:9116'}]",
        );
        let [target] = &targets.expect("valid")[..] else {
            panic!("one target")
        };

        assert_eq!(
            target.url.as_str(),
            "http://127.0.0.1:9116/snmp?module=a&module=b&target=switch"
        );
        assert_eq!(
            (&*target.instance, &target.labels[..]),
            ("switch", &[("rack".into(), "4".into())][..])
        );
        assert_eq!(
            (
                target.settings.interval.as_secs(),
                target.settings.timeout.as_secs()
            ),
            (60, 20)
        );
    }

    #[test]
    fn a_setting_that_cannot_be_applied_is_an_error_without_secrets() {
        for (settings, expected) in [
            (
                "bearer_token: s3cret, consul_sd_configs: []",
                "consul_sd_configs",
            ),
            ("scrape_timeout: 1m", "longer than scrape_interval"),
            ("scrape_interval: soon", "'soon'"),
            (
                "bearer_token: s3cret, basic_auth: {username: a}",
                "only one of",
            ),
            (
                "static_configs: [{targets: ['http://a:s3cret@b']}]",
                "HOST:PORT",
            ),
            (
                "static_configs: [{targets: [a]}], tls_config: {ca_file: /no.pem}",
                "/no.pem",
            ),
            ("relabel_configs: [{action: hashmod}]", "hashmod"),
            ("relabel_configs: [{source_labels: [a]}]", "target_label"),
        ] {
            let error = load_job(settings).expect_err(settings);
            assert!(
                error.contains(expected) && !error.contains("s3cret"),
                "{error}"
            );
        }
    }
}
