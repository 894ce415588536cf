//! Builds and validates the configuration of a client.

use std::path::PathBuf;
use std::time::Duration;

use aklight_protocol::wire::command::check_client_id;

use super::config::{ClientConfig, parse_brokers};
use super::error::ClientError;
use super::login::{CaSource, Key, KeySource, LoginError};

/// Builds a [`ClientConfig`]. Without further settings, a client uses neither a key nor TLS.
///
/// ```
/// use std::time::Duration;
///
/// use aklight_client::ClientConfig;
///
/// let config = ClientConfig::builder("broker1,broker2:7001", "checkout")
///     .key("shop.secret")
///     .request_timeout(Duration::from_secs(30))
///     .build()?;
/// assert_eq!(config.brokers, ["broker1:7000", "broker2:7001"]);
/// # Ok::<(), aklight_client::ClientError>(())
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    brokers: String,
    http_addresses: Option<String>,
    config: ClientConfig,
}

impl ClientConfig {
    /// Starts to build a configuration. `brokers` is a list of `host:port`, separated by commas; the default port is
    /// 7000.
    ///
    /// `id` names the client, and brokers store the offsets of a persistent consumer under it. A client that has a key
    /// registers as `KEY_ID:id`, which needs no permission.
    pub fn builder(brokers: &str, id: &str) -> ClientBuilder {
        let config = Self { prefixes_id: true, include_headers: true, ..Self::new(Vec::new(), id) };
        ClientBuilder { brokers: brokers.to_owned(), http_addresses: None, config }
    }
}

impl ClientBuilder {
    /// Logs in with a key (`ID.SECRET`, as `aklight keys add` prints it) or a token.
    pub fn key(mut self, key: &str) -> Self {
        self.config.login.key = Some(KeySource::Given(Key(key.trim().to_owned())));
        self
    }

    /// Logs in with the key in a file. The file is read for each connection, so the key can be replaced at any time.
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.login.key = Some(KeySource::File(path.into()));
        self
    }

    /// Uses TLS, and trusts the certificate authorities in a PEM file, such as the output of `aklight secret ca`.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.login.ca_source = Some(CaSource::File(path.into()));
        self
    }

    /// Uses TLS, and trusts the certificate authorities of the operating system.
    pub fn system_ca(mut self) -> Self {
        self.config.login.ca_source = Some(CaSource::System);
        self
    }

    /// Sends the key without TLS even to another host. Everybody on the network can then read it.
    pub fn allow_plaintext_auth(mut self) -> Self {
        self.config.login.allows_plaintext_auth = true;
        self
    }

    /// Sets where the brokers serve HTTP, as a list of `host:port`. By default, the ports are 70 above the brokers'.
    pub fn http_addresses(mut self, addresses: &str) -> Self {
        self.http_addresses = Some(addresses.to_owned());
        self
    }

    /// Sets how long a client of the line protocol waits for a reply. The default is 10 seconds. A broker may take six
    /// seconds to report that it is unavailable.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.config.request_timeout = timeout;
        self
    }

    /// Checks the settings, and reads the key and the certificates once. No connection is opened.
    ///
    /// # Errors
    /// [`ClientError::InvalidInput`] if an address, the id, the key or a file is not valid. It is not retryable.
    pub fn build(self) -> Result<ClientConfig, ClientError> {
        let Self { brokers, http_addresses, config } = self;
        check_client_id(config.id.as_bytes()).map_err(ClientError::InvalidInput)?;
        config.login.read().map_err(|LoginError(text)| ClientError::InvalidInput(text))?;
        let http_addresses =
            http_addresses.as_deref().map(parse_brokers).transpose()?.unwrap_or_default();
        Ok(ClientConfig { brokers: parse_brokers(&brokers)?, http_addresses, ..config })
    }
}
