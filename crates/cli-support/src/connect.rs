//! Helpers for commands that connect to a broker: the flag that lists the brokers, the async runtime,
//! and the function that opens a connection.

use std::future::Future;
use std::process;

use aklight_client::{Client, ClientConfig, default_http_address, parse_brokers};
use anyhow::Context;
use clap::Args;

use crate::login::CommandLoginArgs;
use crate::startup::wait_for_broker;

/// The default address of the first broker on a host.
const DEFAULT_BROKER: &str = "127.0.0.1:7000";

/// The default HTTP addresses of the brokers of `aklight up`. All are listed, so that commands still work after one of
/// the brokers was killed.
const DEFAULT_HTTP: [&str; 3] = ["127.0.0.1:7070", "127.0.0.1:7071", "127.0.0.1:7072"];

/// The flags that name the brokers and the login, for every command that connects to them.
#[derive(Debug, Clone, Args)]
pub struct BrokerListArgs {
    /// The brokers to try: host:port, separated by commas
    #[arg(long, env = "AKLIGHT_BROKERS", default_value = DEFAULT_BROKER,
          value_name = "HOST:PORT,…", value_parser = parse_broker_list)]
    brokers: Brokers,
    /// The key and the certificate authorities.
    #[command(flatten)]
    pub login: CommandLoginArgs,
}

/// A list of broker addresses whose format has been checked.
#[derive(Debug, Clone)]
struct Brokers(Vec<String>);

fn parse_broker_list(list: &str) -> Result<Brokers, String> {
    parse_brokers(list).map(Brokers).map_err(|error| error.to_string())
}

impl BrokerListArgs {
    /// Returns the configuration of a client.
    pub async fn config(&self) -> anyhow::Result<ClientConfig> {
        config(self.line_addresses(), &self.login).await
    }

    /// Returns the configuration for commands that show records with their headers.
    pub async fn config_with_headers(&self) -> anyhow::Result<ClientConfig> {
        Ok(ClientConfig { include_headers: true, ..self.config().await? })
    }

    /// Returns the addresses at which the brokers serve clients.
    pub fn line_addresses(&self) -> &[String] {
        &self.brokers.0
    }

    /// Returns the default HTTP addresses of these brokers.
    pub fn http(&self) -> Vec<String> {
        if self.brokers.0 == [DEFAULT_BROKER] {
            return DEFAULT_HTTP.map(str::to_owned).to_vec();
        }
        self.brokers.0.iter().filter_map(|address| default_http_address(address)).collect()
    }

    /// Connects to the first broker that responds. Waits for a broker that is starting.
    pub async fn connect(&self) -> anyhow::Result<Client> {
        wait_for_broker(|| async { Ok(Client::connect(self.config().await?).await?) }).await
    }
}

/// Returns the configuration of a client. The client's id is unique among all running commands. It begins with the id
/// of the login key, because the broker accepts client ids with that prefix without an extra permission.
pub async fn config(brokers: &[String], login: &CommandLoginArgs) -> anyhow::Result<ClientConfig> {
    let config = ClientConfig::new(brokers.to_vec(), &format!("cli-{}", process::id()));
    Ok(ClientConfig { login: login.resolve(brokers).await?, prefixes_id: true, ..config })
}

/// Runs an async command to completion. The runtime has only one thread, which is enough because
/// commands mostly wait for the network.
pub fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("the runtime for network requests cannot be started")?
        .block_on(command)
}
