//! Finds targets in a Docker engine: one for each network and TCP port of each running container.

use std::collections::BTreeMap;

use aklight_common::series::label_name;
use anyhow::{Context, bail};
use reqwest::Url;
use reqwest::header::HeaderMap;
use serde::Deserialize;

use super::{DiscoveredLabels, TargetList, fetch_json};
use crate::apps::client::HttpSettings;
use crate::apps::config_file::{Quantity, UnknownFields, null_as_default};

/// The default of `port` in Prometheus.
const DEFAULT_PORT: u16 = 80;

#[derive(Deserialize)]
pub struct DockerConfig {
    host: String,
    port: Option<u16>,
    host_networking_host: Option<String>,
    match_first_network: Option<bool>,
    #[serde(default, deserialize_with = "null_as_default")]
    filters: Vec<ContainerFilter>,
    pub(super) refresh_interval: Option<Quantity>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ContainerFilter {
    name: String,
    values: Vec<String>,
}

/// The parts of the engine's responses that become labels.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Container {
    id: String,
    #[serde(deserialize_with = "null_as_default")]
    names: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "null_as_default")]
    ports: Vec<ContainerPort>,
    #[serde(deserialize_with = "null_as_default")]
    host_config: HostConfig,
    #[serde(deserialize_with = "null_as_default")]
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerPort {
    #[serde(rename = "IP")]
    public_ip: String,
    private_port: u16,
    public_port: u16,
    r#type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(deserialize_with = "null_as_default")]
    networks: BTreeMap<String, Option<Endpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "IPAddress")]
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Network {
    id: String,
    name: String,
    scope: String,
    internal: bool,
    ingress: bool,
    #[serde(deserialize_with = "null_as_default")]
    labels: BTreeMap<String, String>,
}

pub(super) struct DockerDiscovery {
    config: DockerConfig,
    http: HttpSettings,
    containers_url: Url,
    networks_url: Url,
}

fn set(labels: &mut DiscoveredLabels, name: &str, value: impl ToString) {
    labels.insert(format!("__meta_docker_{name}"), value.to_string());
}

impl DockerDiscovery {
    pub(super) fn new(config: DockerConfig, mut http: HttpSettings) -> anyhow::Result<Self> {
        config.unknown.refuse("docker_sd_configs.")?;
        let base = match config.host.trim_end_matches('/').split_once("://") {
            Some(("unix", path)) => {
                http.socket = Some(path.into());
                "http://docker".to_owned()
            }
            Some(("tcp" | "http", address)) => format!("http://{address}"),
            Some(("https", address)) => format!("https://{address}"),
            _ => bail!(
                "the host of docker_sd_configs must begin with unix://, tcp://, http:// or https://"
            ),
        };
        let url = |path| {
            Url::parse(&format!("{base}/{path}"))
                .context("the host of docker_sd_configs is not valid")
        };

        let mut filters = BTreeMap::<_, Vec<&String>>::new();
        for filter in &config.filters {
            filters
                .entry(&filter.name)
                .or_default()
                .extend(&filter.values);
        }
        let mut containers_url = url("containers/json")?;
        containers_url
            .query_pairs_mut()
            .append_pair("filters", &serde_json::to_string(&filters)?);

        Ok(Self {
            networks_url: url("networks")?,
            containers_url,
            http,
            config,
        })
    }

    pub(super) async fn list(&self) -> anyhow::Result<Vec<DiscoveredLabels>> {
        let containers: Vec<Container> =
            fetch_json(&self.containers_url, &self.http, HeaderMap::new())
                .await
                .context("the Docker engine does not list its containers")?;
        let networks: Vec<Network> = fetch_json(&self.networks_url, &self.http, HeaderMap::new())
            .await
            .context("the Docker engine does not list its networks")?;

        let mut list = TargetList::default();
        for container in &containers {
            let owner_id = container
                .host_config
                .network_mode
                .strip_prefix("container:");
            let owner = containers
                .iter()
                .find(|other| Some(other.id.as_str()) == owner_id);
            let endpoints = owner
                .unwrap_or(container)
                .network_settings
                .networks
                .values()
                .flatten();
            let count = if self.config.match_first_network == Some(false) {
                usize::MAX
            } else {
                1
            };
            for endpoint in endpoints.take(count) {
                let network = networks
                    .iter()
                    .find(|network| network.id == endpoint.network_id);
                self.add_targets(container, endpoint, network, &mut list)?;
            }
        }
        // The engine lists the ports in any order.
        list.targets.sort();
        Ok(list.targets)
    }

    /// Adds the targets of a container in one of its networks.
    fn add_targets(
        &self,
        container: &Container,
        endpoint: &Endpoint,
        network: Option<&Network>,
        list: &mut TargetList,
    ) -> anyhow::Result<()> {
        let Some(name) = container.names.first() else {
            return Ok(());
        };
        let mut common = DiscoveredLabels::new();
        set(&mut common, "container_id", &container.id);
        set(&mut common, "container_name", name);
        set(
            &mut common,
            "container_network_mode",
            &container.host_config.network_mode,
        );
        set(&mut common, "network_ip", &endpoint.address);
        for (name, value) in &container.labels {
            set(
                &mut common,
                &format!("container_label_{}", label_name(name)),
                value,
            );
        }

        if let Some(network) = network {
            set(&mut common, "network_id", &network.id);
            set(&mut common, "network_name", &network.name);
            set(&mut common, "network_scope", &network.scope);
            set(&mut common, "network_internal", network.internal);
            set(&mut common, "network_ingress", network.ingress);
            for (name, value) in &network.labels {
                set(
                    &mut common,
                    &format!("network_label_{}", label_name(name)),
                    value,
                );
            }
        }

        let count_before = list.targets.len();
        for port in container.ports.iter().filter(|port| port.r#type == "tcp") {
            let mut labels = common.clone();
            labels.insert(
                "__address__".to_owned(),
                format!("{}:{}", endpoint.address, port.private_port),
            );
            set(&mut labels, "port_private", port.private_port);
            if port.public_port > 0 {
                set(&mut labels, "port_public", port.public_port);
                set(&mut labels, "port_public_ip", &port.public_ip);
            }
            list.push(labels)?;
        }

        if list.targets.len() == count_before {
            let address = if container.host_config.network_mode == "host" {
                self.config
                    .host_networking_host
                    .as_deref()
                    .unwrap_or("localhost")
                    .to_owned()
            } else {
                format!(
                    "{}:{}",
                    endpoint.address,
                    self.config.port.unwrap_or(DEFAULT_PORT)
                )
            };
            common.insert("__address__".to_owned(), address);
            list.push(common)?;
        }
        Ok(())
    }
}
