//! Helpers for commands that connect to a broker: the flag that lists the brokers, the async runtime,
//! and the function that opens a connection.

use std::net::{TcpStream, ToSocketAddrs};
use std::pin::Pin;
use std::process;
use std::time::Duration;

use aklight_client::{Client, ClientConfig, ClientError, default_http_address, parse_brokers};
use aklight_common::boxed;
use aklight_common::clock::{Clock as _, SystemClock};
use anyhow::Context;
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::context::{ContextFile, SavedContext};
use crate::login::{self, CommandLoginArgs};

/// The default address of the first broker on a host.
const DEFAULT_BROKER: &str = "127.0.0.1:7000";

/// The default HTTP addresses of the brokers of `aklight up`. All are listed, so that commands still work after one of
/// the brokers was killed.
const DEFAULT_HTTP_ADDRESSES: [&str; 3] = ["127.0.0.1:7070", "127.0.0.1:7071", "127.0.0.1:7072"];

/// How long a command waits for a broker to open its port, in milliseconds. The time is short, because usually no
/// broker is running at all.
const CONNECT_TIMEOUT_MS: u64 = 5_000;

/// How long a command waits for a broker that reports that it is starting, in milliseconds.
const START_TIMEOUT_MS: u64 = 60_000;

/// How long [`is_listening`] waits for a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The brokers and the login, for every command that connects to brokers. They come from flags and a saved context.
#[derive(Debug, Clone)]
pub struct BrokerListArgs {
    brokers: AddressList,
    /// The HTTP addresses of the context.
    http: Option<Vec<String>>,
    /// The key and the certificate authorities.
    pub login: CommandLoginArgs,
}

#[derive(Debug, Args)]
struct BrokerFlags {
    /// The brokers to try: host:port, separated by commas [default: those of the context, or 127.0.0.1:7000]
    #[arg(long, env = "AKLIGHT_BROKERS", value_name = "HOST:PORT,…", value_parser = AddressList::parse)]
    brokers: Option<AddressList>,
    /// The saved brokers and login to use [default: those that `aklight context use` has selected]
    #[arg(long, env = "AKLIGHT_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    #[command(flatten)]
    login: CommandLoginArgs,
}

impl BrokerFlags {
    /// Applies the context. The current one is ignored if an address is given, so that its key is never sent to another
    /// cluster.
    fn resolve(self, has_address: bool) -> anyhow::Result<BrokerListArgs> {
        let Self {
            brokers,
            context,
            login,
        } = self;
        let context = context.filter(|name| !name.is_empty());
        let file = if context.is_none() && has_address {
            ContextFile::default()
        } else {
            ContextFile::read()?
        };
        let saved = match context.as_ref().or(file.current.as_ref()) {
            Some(name) => file.get(name)?.clone(),
            None => SavedContext::default(),
        };

        let http = if brokers.is_none() { saved.http } else { None };
        let default = if saved.brokers.is_empty() {
            vec![DEFAULT_BROKER.to_owned()]
        } else {
            saved.brokers
        };
        Ok(BrokerListArgs {
            brokers: brokers.unwrap_or(AddressList(default)),
            http,
            login: login.or(saved.login),
        })
    }
}

impl FromArgMatches for BrokerListArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = BrokerFlags::from_arg_matches(matches)?;
        // `HttpArgs` adds the flag `--http`.
        let has_address = flags.brokers.is_some() || matches.ids().any(|id| id == "http");
        flags
            .resolve(has_address)
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error:#}")))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for BrokerListArgs {
    fn augment_args(command: Command) -> Command {
        BrokerFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        BrokerFlags::augment_args_for_update(command)
    }
}

/// A list of broker addresses whose format has been checked.
#[derive(Debug, Clone)]
pub struct AddressList(pub Vec<String>);

impl AddressList {
    /// Parses addresses that are separated by commas.
    pub fn parse(list: &str) -> Result<Self, String> {
        parse_brokers(list)
            .map(Self)
            .map_err(|error| error.to_string())
    }
}

impl BrokerListArgs {
    /// Returns the configuration of a client.
    #[boxed]
    pub async fn config(&self) -> anyhow::Result<ClientConfig> {
        config(self.line_addresses(), &self.login).await
    }

    /// Returns the configuration for commands that show records with their headers.
    #[boxed]
    pub async fn config_with_headers(&self) -> anyhow::Result<ClientConfig> {
        Ok(ClientConfig {
            include_headers: true,
            ..self.config().await?
        })
    }

    /// Returns the addresses at which the brokers serve clients.
    pub fn line_addresses(&self) -> &[String] {
        &self.brokers.0
    }

    /// Returns the default HTTP addresses of these brokers.
    pub(crate) fn http_addresses(&self) -> Vec<String> {
        if let Some(addresses) = &self.http {
            return addresses.clone();
        }
        if self.brokers.0 == [DEFAULT_BROKER] {
            return DEFAULT_HTTP_ADDRESSES.map(str::to_owned).to_vec();
        }
        self.brokers
            .0
            .iter()
            .filter_map(|address| default_http_address(address))
            .collect()
    }

    /// Connects to the first broker that responds. Waits for a broker that is starting.
    #[boxed]
    pub async fn connect(&self) -> anyhow::Result<Client> {
        wait_for_broker(|| async { Ok(Client::connect(self.config().await?).await?) }).await
    }
}

/// Returns the configuration of a client. The client's id is unique among all running commands. It begins with the id
/// of the login key, because the broker accepts client ids with that prefix without an extra permission.
#[boxed]
pub async fn config(brokers: &[String], login: &CommandLoginArgs) -> anyhow::Result<ClientConfig> {
    let config = ClientConfig::new(brokers.to_vec(), &format!("cli-{}", process::id()));
    Ok(ClientConfig {
        login: login.resolve(brokers).await?,
        prefixes_id: true,
        ..config
    })
}

/// Calls `attempt` until a broker accepts the request or the timeout expires. This lets a command wait for a broker
/// that has just been started, as in `docker compose up -d && aklight keys add …`.
///
/// A request is retried only if no broker has accepted it, so nothing is executed twice.
pub async fn wait_for_broker<T, F>(attempt: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let clock = SystemClock::new();
    let mut has_logged = false;
    loop {
        let had_secret = login::find_secrets().is_ok();
        let error = match attempt().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let timeout_ms = match error.downcast_ref() {
            // A new broker opens its ports before it creates its secret, so the attempt may have lacked the key.
            Some(ClientError::Login { .. }) if !had_secret && login::find_secrets().is_ok() => {
                continue;
            }
            Some(error) if ClientError::is_broker_starting(error) => START_TIMEOUT_MS,
            Some(ClientError::NoBroker { .. } | ClientError::NoHttpBroker { .. }) => {
                CONNECT_TIMEOUT_MS
            }
            _ => 0,
        };

        if clock.monotonic_ms() >= timeout_ms {
            return Err(error);
        }
        if !has_logged {
            has_logged = true;
            anstream::eprintln!("waiting for the broker to start");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether any program accepts connections at `host:port`.
pub fn is_listening(address: &str) -> bool {
    let mut addresses = address.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// Runs an async command to completion. The runtime has only one thread, which is enough because
/// commands mostly wait for the network.
pub fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Without its type, the runtime's code is not compiled again for each command.
    let command: Pin<Box<dyn Future<Output = _>>> = Box::pin(command);
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("the runtime for network requests cannot be started")?
        .block_on(command)
}
