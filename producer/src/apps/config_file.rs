//! Reads the jobs of `--scrape-config`, a configuration file of Prometheus
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#scrape_config>).
//!
//! Invariant: each setting of a job is applied, or the job is refused. That does not affect the other jobs. The other
//! sections of the file cause a warning. docs/reference/compatibility.md lists all settings.
#![expect(clippy::disallowed_methods, reason = "reads the configuration")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytesize::ByteSize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};

use super::discovery::{
    DiscoverySource, DnsConfig, DockerConfig, FileConfig, HttpDiscoveryConfig, TargetGroup,
};
use super::exposition::ExpositionFormat;
use super::http_config::{HttpConfig, WithHttp};
use super::job::ScrapeJob;
use super::relabel::RelabelRule;
use super::target::{
    DEFAULT_PROTOCOLS, DEFAULT_TIMEOUT, ScrapeLimits, ScrapeProtocol, ScrapeSettings, accept_header,
};

/// The default of `scrape_interval` in Prometheus.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

/// What to do about a job that only Prometheus can run.
const AGENT_REMEDY: &str = "let a Prometheus agent scrape this job, and forward its samples with remote_write \
    (docs/guides/from-prometheus.md)";

/// The content of a configuration file.
pub struct ScrapeFile {
    /// Each job by its name, or the reason why it is refused.
    pub(super) jobs: BTreeMap<String, Result<ScrapeJob, String>>,
    /// One sentence for each part of the file that has no effect.
    pub warnings: Vec<String>,
}

/// The fields of a section that AKLight does not know.
#[derive(Default, Deserialize)]
pub(super) struct UnknownFields(BTreeMap<String, Option<IgnoredAny>>);

impl UnknownFields {
    /// Returns the names of those that have a value.
    fn names(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|(_, value)| value.is_some())
            .map(|(name, _)| name.as_str())
    }

    /// Fails if there is such a field. `prefix` names the section in the error.
    pub(super) fn refuse(&self, prefix: &str) -> anyhow::Result<()> {
        let Some(name) = self.names().next() else {
            return Ok(());
        };
        match name {
            "ca" | "cert" | "key" => {
                bail!("{prefix}{name} is not supported: write it to a file, and use {name}_file")
            }
            _ if name.ends_with("_sd_configs") => {
                bail!("the discovery {name} is not supported: {AGENT_REMEDY}")
            }
            _ => bail!(
                "the setting {prefix}{name} is not supported: check its spelling, remove it, or {AGENT_REMEDY}"
            ),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigFile {
    #[serde(deserialize_with = "null_as_default")]
    global: GlobalConfig,
    #[serde(deserialize_with = "null_as_default")]
    scrape_configs: Vec<WithHttp<JobConfig>>,
    #[serde(deserialize_with = "null_as_default")]
    scrape_config_files: Vec<PathBuf>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Default, Deserialize)]
struct GlobalConfig {
    #[serde(flatten)]
    defaults: InheritedConfig,
    #[serde(flatten)]
    unknown: UnknownFields,
}

/// The settings of a job whose default is in the section `global`.
#[derive(Default, Deserialize)]
struct InheritedConfig {
    scrape_interval: Option<Quantity>,
    scrape_timeout: Option<Quantity>,
    scrape_protocols: Option<Vec<String>>,
    body_size_limit: Option<Quantity>,
    sample_limit: Option<Count>,
    target_limit: Option<Count>,
    label_limit: Option<Count>,
    label_name_length_limit: Option<Count>,
    label_value_length_limit: Option<Count>,
    metric_name_validation_scheme: Option<String>,
    metric_name_escaping_scheme: Option<String>,
    extra_scrape_metrics: Option<bool>,
    scrape_native_histograms: Option<bool>,
    convert_classic_histograms_to_nhcb: Option<bool>,
    // These two hold with any value: classic histograms are always scraped, and no dropped target is kept.
    #[serde(rename = "always_scrape_classic_histograms")]
    _always_scrape_classic_histograms: Option<bool>,
    #[serde(rename = "keep_dropped_targets")]
    _keep_dropped_targets: Option<Count>,
}

/// A whole number, which may be written as `1e4`.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "f64")]
struct Count(usize);

impl TryFrom<f64> for Count {
    type Error = &'static str;

    fn try_from(number: f64) -> Result<Self, Self::Error> {
        if number < 0.0 || number.fract() != 0.0 {
            return Err("a limit must be a whole number, or 0 for none");
        }
        Ok(Self(number as usize))
    }
}

/// A duration or a size, such as `30s` or `10MB`. Only 0 needs no unit.
#[derive(Clone, Deserialize)]
#[serde(untagged)]
pub(super) enum Quantity {
    Text(String),
    Number(u64),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JobConfig {
    job_name: String,
    scheme: Option<String>,
    metrics_path: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    params: BTreeMap<String, Option<Vec<String>>>,
    honor_labels: Option<bool>,
    honor_timestamps: Option<bool>,
    track_timestamps_staleness: Option<bool>,
    enable_compression: Option<bool>,
    fallback_scrape_protocol: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    relabel_configs: Vec<RelabelRule>,
    #[serde(deserialize_with = "null_as_default")]
    metric_relabel_configs: Vec<RelabelRule>,
    #[serde(deserialize_with = "null_as_default")]
    static_configs: Vec<TargetGroup>,
    #[serde(deserialize_with = "null_as_default")]
    file_sd_configs: Vec<FileConfig>,
    #[serde(deserialize_with = "null_as_default")]
    dns_sd_configs: Vec<DnsConfig>,
    #[serde(deserialize_with = "null_as_default")]
    http_sd_configs: Vec<WithHttp<HttpDiscoveryConfig>>,
    #[serde(deserialize_with = "null_as_default")]
    docker_sd_configs: Vec<WithHttp<DockerConfig>>,
    #[serde(flatten)]
    inherited: InheritedConfig,
    #[serde(flatten)]
    unknown: UnknownFields,
}

/// A list or a mapping whose items are all commented out is null in YAML.
pub(super) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Reads a file of YAML. An empty one has the default value.
pub(super) fn read_yaml<T: DeserializeOwned + Default>(path: &Path) -> anyhow::Result<T> {
    // An excerpt of the file in an error could show a password.
    let options = serde_saphyr::options! { with_snippet: false };
    let parsed: Option<T> =
        serde_saphyr::from_str_with_options(&std::fs::read_to_string(path)?, options)?;
    Ok(parsed.unwrap_or_default())
}

/// Returns the files that match a pattern with `*`, `?` or `[…]`, ordered by name.
pub(super) fn matching_files(pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = ::glob::glob(&pattern.to_string_lossy())
        .with_context(|| format!("{} is not a valid pattern", pattern.display()))?;
    Ok(paths.collect::<Result<_, _>>()?)
}

/// Reads a file, and those that it names in `scrape_config_files`.
///
/// # Errors
/// When one of them cannot be read, or Prometheus would not accept its structure either.
pub fn load(path: &Path) -> anyhow::Result<ScrapeFile> {
    let dir_of = |path: &Path| path.parent().unwrap_or(path).to_owned();
    let file: ConfigFile = read_yaml(path)?;
    let unknown = file.unknown.names().chain(file.global.unknown.names());
    let warnings = unknown.map(|name| describe_unused(name, path)).collect();

    let mut sections = vec![(dir_of(path), file.scrape_configs)];
    for pattern in &file.scrape_config_files {
        for included in matching_files(&dir_of(path).join(pattern))? {
            let content: ConfigFile =
                read_yaml(&included).with_context(|| included.display().to_string())?;
            sections.push((dir_of(&included), content.scrape_configs));
        }
    }

    let mut jobs = BTreeMap::new();
    for (dir, configs) in sections {
        for WithHttp { http, own } in configs {
            let name = own.job_name.clone();
            ensure!(!name.is_empty(), "a job has no job_name");
            ensure!(!jobs.contains_key(&name), "two jobs have the name '{name}'");
            let job = own.into_job(http, &file.global.defaults, &dir);
            jobs.insert(name, job.map_err(|error| format!("{error:#}")));
        }
    }
    Ok(ScrapeFile { jobs, warnings })
}

impl ScrapeFile {
    /// Returns one sentence for each job that is refused.
    pub fn refusals(&self) -> impl Iterator<Item = String> {
        self.jobs.iter().filter_map(|(name, job)| {
            let reason = job.as_ref().err()?;
            Some(format!("the job '{name}' is not scraped: {reason}"))
        })
    }
}

fn describe_unused(name: &str, path: &Path) -> String {
    let remedy = match name {
        "rule_files" | "evaluation_interval" | "rule_query_offset" => {
            "the consumer evaluates rules: give it the files with --rules"
        }
        "alerting" => "the consumer sends alerts: see `aklight channels`",
        "external_labels" => {
            "as in Prometheus, the stored series do not get them: add labels with relabel_configs"
        }
        _ => "a producer reads only the settings of scrapes",
    };
    format!("{name} in {} has no effect: {remedy}", path.display())
}

pub(super) fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    crate::ticker::parse_interval(text).map_err(|error| anyhow!("'{text}': {error}"))
}

impl Quantity {
    /// Returns the text of a setting, unless it is missing or 0, which both select the default.
    fn text(setting: Option<&Self>) -> Option<String> {
        match setting? {
            Self::Number(0) => None,
            Self::Number(number) => Some(number.to_string()),
            Self::Text(text) if matches!(&**text, "0" | "0s" | "0B") => None,
            Self::Text(text) => Some(text.clone()),
        }
    }

    pub(super) fn duration(setting: Option<&Self>) -> anyhow::Result<Option<Duration>> {
        Self::text(setting)
            .as_deref()
            .map(parse_duration)
            .transpose()
    }

    fn bytes(setting: Option<&Self>) -> anyhow::Result<Option<usize>> {
        let Some(text) = Self::text(setting) else {
            return Ok(None);
        };
        // In Prometheus, a megabyte has 1024 × 1024 bytes.
        let binary = ["K", "M", "G", "T"]
            .iter()
            .fold(text.clone(), |text, prefix| {
                text.replace(&format!("{prefix}B"), &format!("{prefix}iB"))
            });
        let size: ByteSize = binary
            .parse()
            .map_err(|_| anyhow!("'{text}' is not a size, such as 100MB"))?;
        Ok(Some(size.as_u64().try_into()?))
    }
}

impl InheritedConfig {
    /// Returns the interval and the timeout.
    fn timing(&self, global: &Self) -> anyhow::Result<(Duration, Duration)> {
        let interval = Quantity::duration(self.scrape_interval.as_ref())?
            .or(Quantity::duration(global.scrape_interval.as_ref())?)
            .unwrap_or(DEFAULT_INTERVAL);
        let global_timeout =
            Quantity::duration(global.scrape_timeout.as_ref())?.unwrap_or(DEFAULT_TIMEOUT);
        let timeout = Quantity::duration(self.scrape_timeout.as_ref())?
            .unwrap_or(global_timeout.min(interval));
        ensure!(
            timeout <= interval,
            "scrape_timeout is longer than scrape_interval"
        );
        Ok((interval, timeout))
    }

    fn limits(&self, global: &Self) -> anyhow::Result<ScrapeLimits> {
        let limit = |field: fn(&Self) -> Option<Count>| {
            [self, global]
                .into_iter()
                .filter_map(field)
                .map(|Count(limit)| limit)
                .find(|limit| *limit > 0)
        };
        let validation_scheme = self
            .metric_name_validation_scheme
            .as_ref()
            .or(global.metric_name_validation_scheme.as_ref());
        let has_legacy_names = match validation_scheme.map(String::as_str) {
            None | Some("" | "utf8") => false,
            Some("legacy") => true,
            Some(_) => bail!("metric_name_validation_scheme must be utf8 or legacy"),
        };

        Ok(ScrapeLimits {
            body_bytes: Quantity::bytes(self.body_size_limit.as_ref())?
                .or(Quantity::bytes(global.body_size_limit.as_ref())?),
            samples: limit(|config| config.sample_limit),
            targets: limit(|config| config.target_limit),
            labels: limit(|config| config.label_limit),
            label_name_bytes: limit(|config| config.label_name_length_limit),
            label_value_bytes: limit(|config| config.label_value_length_limit),
            has_legacy_names,
        })
    }

    /// Returns the header `Accept`.
    fn accept(&self, global: &Self, has_legacy_names: bool) -> anyhow::Result<String> {
        let native_settings = [
            (
                "scrape_native_histograms",
                self.scrape_native_histograms
                    .or(global.scrape_native_histograms),
            ),
            (
                "convert_classic_histograms_to_nhcb",
                self.convert_classic_histograms_to_nhcb
                    .or(global.convert_classic_histograms_to_nhcb),
            ),
        ];
        for (name, is_enabled) in native_settings {
            ensure!(
                is_enabled != Some(true),
                "the setting {name} is not supported: remove it, or {AGENT_REMEDY}"
            );
        }

        let protocols = match self
            .scrape_protocols
            .as_ref()
            .or(global.scrape_protocols.as_ref())
        {
            Some(names) => names
                .iter()
                .map(|name| parse_protocol(name))
                .collect::<anyhow::Result<Vec<_>>>()?,
            None => DEFAULT_PROTOCOLS.to_vec(),
        };
        let default_escaping = if has_legacy_names {
            "underscores"
        } else {
            "allow-utf-8"
        };
        let escaping = self
            .metric_name_escaping_scheme
            .as_ref()
            .or(global.metric_name_escaping_scheme.as_ref());
        let escaping = escaping.map_or(default_escaping, String::as_str);
        ensure!(
            matches!(escaping, "allow-utf-8" | "underscores" | "dots" | "values"),
            "metric_name_escaping_scheme must be allow-utf-8, underscores, dots or values"
        );
        Ok(accept_header(&protocols, escaping))
    }
}

fn parse_protocol(name: &str) -> anyhow::Result<ScrapeProtocol> {
    let protocol = DEFAULT_PROTOCOLS
        .into_iter()
        .find(|protocol| protocol.name.eq_ignore_ascii_case(name));
    protocol.ok_or_else(|| {
        anyhow!("the protocol {name} is not supported: name only text protocols, or {AGENT_REMEDY}")
    })
}

impl JobConfig {
    /// Relative paths begin at `dir`.
    fn into_job(
        self,
        http: HttpConfig,
        global: &InheritedConfig,
        dir: &Path,
    ) -> anyhow::Result<ScrapeJob> {
        self.unknown.refuse("")?;
        for rule in self
            .relabel_configs
            .iter()
            .chain(&self.metric_relabel_configs)
        {
            rule.check()?;
        }

        let (interval, timeout) = self.inherited.timing(global)?;
        let limits = self.inherited.limits(global)?;
        let fallback_format: Option<ExpositionFormat> = match &self.fallback_scrape_protocol {
            Some(name) => Some(parse_protocol(name)?.format),
            None => None,
        };
        let mut http = http.into_settings(dir)?;
        http.accepts_gzip = self.enable_compression.unwrap_or(true);
        let settings = ScrapeSettings {
            http,
            accept: self.inherited.accept(global, limits.has_legacy_names)?,
            fallback_format,
            honor_labels: self.honor_labels.unwrap_or_default(),
            honor_timestamps: self.honor_timestamps.unwrap_or(true),
            track_timestamps_staleness: self.track_timestamps_staleness.unwrap_or_default(),
            has_extra_metrics: self
                .inherited
                .extra_scrape_metrics
                .or(global.extra_scrape_metrics)
                == Some(true),
            metric_relabel_rules: self.metric_relabel_configs,
            limits,
        };

        let mut sources = Vec::new();
        for config in self.file_sd_configs {
            sources.extend(DiscoverySource::from_files(config, dir)?);
        }
        for config in self.dns_sd_configs {
            sources.extend(DiscoverySource::from_dns(config)?);
        }
        for config in self.http_sd_configs {
            sources.push(DiscoverySource::from_http(config, dir)?);
        }
        for config in self.docker_sd_configs {
            sources.push(DiscoverySource::from_docker(config, dir)?);
        }

        Ok(ScrapeJob {
            name: self.job_name,
            scheme: self.scheme.unwrap_or_else(|| "http".to_owned()),
            metrics_path: self.metrics_path.unwrap_or_else(|| "/metrics".to_owned()),
            params: self
                .params
                .into_iter()
                .filter_map(|(name, values)| Some((name, values?)))
                .collect(),
            interval,
            timeout,
            relabel_rules: self.relabel_configs,
            static_targets: self
                .static_configs
                .iter()
                .flat_map(TargetGroup::label_sets)
                .collect(),
            sources,
            settings: Arc::new(settings),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::ScrapeTarget;

    /// Returns the static targets of a job, or the reason why it or one of them is refused.
    fn load_job(settings: &str) -> Result<Vec<ScrapeTarget>, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = format!(
            "global: {{scrape_timeout: 20s, scrape_interval: 30s}}\n\
             scrape_configs: [{{job_name: j, {settings}}}, {{job_name: other}}]"
        );
        std::fs::write(&file, text).expect("written");
        let mut jobs = load(file.path()).expect("a valid file").jobs;
        assert!(jobs["other"].is_ok());

        let job = jobs.remove("j").expect("the job")?;
        let targets = job.targets("nas");
        for target in &targets {
            target.url.clone()?;
        }
        Ok(targets)
    }

    #[test]
    fn relabeling_sends_a_target_to_its_exporter() {
        let targets = load_job(
            "metrics_path: /snmp, params: {module: [a, b]}, scrape_interval: 1m, metric_relabel_configs: null,
             basic_auth: {username: a, password: 007}, sample_limit: 5e0, consul_sd_configs: null,
             static_configs: [{targets: [switch, printer], labels: {rack: 1.10}}],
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
            target.url.as_ref().map(reqwest::Url::as_str),
            Ok("http://127.0.0.1:9116/snmp?module=a&module=b&target=switch")
        );
        assert_eq!(
            target.labels.to_string(),
            r#"{instance="switch",job="j",rack="1.10"}"#
        );
        assert_eq!(target.interval.as_secs(), 60);
        assert_eq!(target.timeout.as_secs(), 20);
        assert_eq!(target.settings.limits.samples, Some(5));
    }

    #[test]
    fn a_parameter_whose_values_are_commented_out_is_left_out() {
        let targets = load_job("params: {a: null, b: [1]}, static_configs: [{targets: [web]}]");

        assert_eq!(
            targets.expect("valid")[0]
                .url
                .as_ref()
                .map(reqwest::Url::as_str),
            Ok("http://web/metrics?b=1")
        );
    }

    #[test]
    fn a_setting_that_cannot_be_applied_refuses_only_its_job_and_shows_no_secret() {
        for (settings, expected) in [
            (
                "bearer_token: s3cret, consul_sd_configs: [{}]",
                "consul_sd_configs is not supported: let a Prometheus agent",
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
            ("tls_config: {key: s3cret}", "key_file"),
            (
                "relabel_configs: [{action: hashmod, target_label: a}]",
                "modulus",
            ),
            ("relabel_configs: [{source_labels: [a]}]", "target_label"),
            (
                "relabel_configs: [{target_label: a, regex: '(?=a)'}]",
                "look-around",
            ),
        ] {
            let error = load_job(settings).expect_err(settings);
            assert!(
                error.contains(expected) && !error.contains("s3cret"),
                "{error}"
            );
        }
    }
}
