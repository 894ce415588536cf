//! The configuration of a client: the brokers, the client's id, its login and the timeouts.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use aklight_common::limits::{CLIENT_ID_BYTES_MAX, LINE_BYTES_MAX, RECORD_BYTES_MAX};
use aklight_protocol::HTTP_PORT_OFFSET;
use aklight_protocol::wire::Command;
use aklight_protocol::wire::command::check_client_id;
use backon::{BackoffBuilder, ExponentialBuilder};

use super::error::ClientError;
use super::login::{CaSource, Credentials, KeyOrToken, KeySource, Login};
use super::login_error::LoginError;

/// The maximum length of a reply in bytes. The longest reply contains a record in which every byte is escaped, plus
/// some numeric fields. Escaping turns one byte into at most three (`%XX` in a record's header).
pub(crate) const REPLY_BYTES_MAX: usize = 3 * RECORD_BYTES_MAX + 512;

/// The port of the line protocol if none is given. Brokers serve clients on this port by default.
const PORT_DEFAULT: u16 = 7000;

/// The connect timeout. Three seconds allow TCP to retransmit a lost SYN once or twice
/// (it waits 1 s, then 2 s), but are short enough that the client soon tries the next broker.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);

/// How long the client waits for the first reply on a connection. A broker without a leader replies `unavailable` after
/// five seconds, so the timeout must exceed five seconds. The margin is small, because a broker that is suspended or
/// waiting for its peers accepts connections but does not reply.
const HANDSHAKE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(7);

/// How long the client waits for a reply. It must be more than six seconds, because a broker may take that long to
/// reply `unavailable`. It is also how long a connection may be idle before the client sends a health check.
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter. The limit doubles with each consecutive failure, and each delay is between half of
/// the limit and the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The limit of the delay before the first retry.
    pub initial: Duration,
    /// The limit of every delay.
    pub max: Duration,
}

impl Default for Backoff {
    /// Returns 100 ms, which is too short for users to notice, and 5 s, so that a client soon finds a restarted broker.
    fn default() -> Self {
        Self {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(5),
        }
    }
}

impl Backoff {
    /// Returns the delay before the next attempt. `failures` is the number of consecutive failures before the latest.
    #[must_use]
    pub fn delay(&self, failures: u32) -> Duration {
        // backon's jitter adds up to 100 % to a delay.
        let delays = ExponentialBuilder::new()
            .with_min_delay(self.initial.min(self.max) / 2)
            .with_max_delay(self.max / 2)
            .with_jitter()
            .without_max_times();
        // After 64 doublings, every delay has reached the maximum.
        delays
            .build()
            .nth(failures.min(64) as usize)
            .unwrap_or(self.max)
    }
}

/// The configuration with which every type of client is created. See [`ClientConfig::builder`].
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// The brokers, each as `host:port`. Names are resolved again for every connection.
    pub brokers: Vec<String>,
    /// Where the brokers serve HTTP, each as `host:port`. If the list is empty, the ports are 70 above those of
    /// `brokers`.
    pub http_addresses: Vec<String>,
    /// The id of this client. It must be valid as one level of a topic name, and at most 128 bytes long.
    pub id: String,
    /// Whether a client that logs in with a key registers as `KEY_ID:id` instead of `id`. An account needs no special
    /// permission to use ids that begin with its own key id.
    pub prefixes_id: bool,
    /// Where the client finds its login key and the certificate authorities that it trusts.
    pub login: Login,
    /// An account. The client gets only the permissions on topics that this account has too.
    pub restriction: Option<String>,
    /// The backoff between connection attempts.
    pub backoff: Backoff,
    /// The connect timeout.
    pub connect_timeout: Duration,
    /// How long the client waits for the first reply on a connection.
    pub handshake_timeout: Duration,
    /// How long the client waits for a reply.
    pub request_timeout: Duration,
    /// The maximum length of a line that the brokers accept, in bytes without its newline.
    pub line_bytes_max: usize,
    /// Whether the client requests the headers of records.
    pub include_headers: bool,
}

impl ClientConfig {
    /// Starts to build a configuration. `brokers` is a list of `host:port`, separated by commas; the default port is
    /// 7000.
    ///
    /// `id` names the client, and brokers store the offsets of a persistent consumer under it. A client that has a key
    /// registers as `KEY_ID:id`, which needs no permission.
    pub fn builder(brokers: &str, id: &str) -> ClientBuilder {
        let config = Self {
            prefixes_id: true,
            include_headers: true,
            ..Self::new(Vec::new(), id)
        };
        ClientBuilder {
            brokers: brokers.to_owned(),
            http_addresses: None,
            config,
        }
    }

    /// Returns the default configuration for a client with this `id`. Nothing is validated.
    #[doc(hidden)]
    #[must_use]
    pub fn new(brokers: Vec<String>, id: &str) -> Self {
        Self {
            brokers,
            http_addresses: Vec::new(),
            id: id.to_owned(),
            prefixes_id: false,
            login: Login::default(),
            restriction: None,
            backoff: Backoff::default(),
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            handshake_timeout: HANDSHAKE_TIMEOUT_DEFAULT,
            request_timeout: REQUEST_TIMEOUT_DEFAULT,
            line_bytes_max: LINE_BYTES_MAX,
            include_headers: false,
        }
    }

    /// Returns the `AUTH` line and the id prefix for a new connection to the broker at the address `peer`.
    pub(super) fn handshake(
        &self,
        credentials: &Credentials,
        peer: IpAddr,
    ) -> Result<Handshake, LoginError> {
        let mut auth = Vec::new();
        if let Some(key) = credentials.key_for(peer)? {
            Command::Auth {
                token: key.as_bytes(),
                restriction: self.restriction.as_deref(),
            }
            .encode(&mut auth);
        }

        let id_prefix = if self.prefixes_id
            && let Some(key_id) = credentials.key_id()
        {
            format!("{key_id}:")
        } else {
            String::new()
        };
        Ok(Handshake { auth, id_prefix })
    }
}

/// What a client needs to log in on a new connection: the `AUTH` line and the prefix for its id. This type has no
/// `Debug`, because it holds the key.
#[derive(Default)]
pub(super) struct Handshake {
    /// The `AUTH` line. It is empty if there is no key.
    pub(super) auth: Vec<u8>,
    /// The text to put before the client's id with [`prefixed`].
    pub(super) id_prefix: String,
}

/// Returns `prefix` followed by `id`. If that would be too long, the beginning of `id` is dropped, because generated
/// ids differ at their ends.
pub(super) fn prefixed(prefix: &str, id: &str) -> String {
    let excess = (prefix.len() + id.len()).saturating_sub(CLIENT_ID_BYTES_MAX);
    let start = if prefix.is_empty() {
        0
    } else {
        id.ceil_char_boundary(excess)
    };
    format!("{prefix}{}", &id[start..])
}

/// Returns the default HTTP address of a broker. `address` is the broker's address for clients.
#[must_use]
pub fn default_http_address(address: &str) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_add(HTTP_PORT_OFFSET)?;
    Some(format!("{host}:{port}"))
}

/// Parses a list such as `a:7000,b:7001`. An entry without a port gets port 7000.
///
/// # Errors
/// When an entry is invalid. The error names the entry and shows the correct form.
pub fn parse_brokers(list: &str) -> Result<Vec<String>, ClientError> {
    list.split(',')
        .map(|entry| parse_broker(entry.trim()))
        .collect()
}

fn parse_broker(entry: &str) -> Result<String, ClientError> {
    if entry.is_empty() {
        let text = "the list of brokers has an empty entry: write host:port,host:port";
        return Err(ClientError::InvalidInput(text.to_owned()));
    }

    let malformed = || {
        ClientError::InvalidInput(format!(
            "'{entry}' is not a broker address: write host:port, as in broker1:7000 or [::1]:7000"
        ))
    };

    // An IPv6 address needs brackets if a port follows, because the address itself contains colons.
    let host_end = match entry.strip_prefix('[') {
        Some(rest) => rest.find(']').ok_or_else(malformed)? + 2,
        None => entry.find(':').unwrap_or(entry.len()),
    };
    let (host, port) = entry.split_at(host_end);
    let is_valid_host = host
        .bytes()
        .any(|byte| byte.is_ascii_alphanumeric() || byte == b':')
        && host
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'|'));
    if !is_valid_host {
        return Err(malformed());
    }
    if port.is_empty() {
        return Ok(format!("{host}:{PORT_DEFAULT}"));
    }

    let port: u16 = port
        .strip_prefix(':')
        .and_then(|digits| digits.parse().ok())
        .ok_or_else(malformed)?;
    if port == 0 {
        return Err(malformed());
    }
    Ok(format!("{host}:{port}"))
}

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

impl ClientBuilder {
    /// Logs in with a key (`ID.SECRET`, as `aklight keys add` prints it) or a token.
    pub fn key(mut self, key: &str) -> Self {
        self.config.login.key = Some(KeySource::Given(KeyOrToken(key.trim().to_owned())));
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

    /// Sends the key without TLS even to another host. Anyone on the network can then read it.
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
        let Self {
            brokers,
            http_addresses,
            config,
        } = self;
        check_client_id(config.id.as_bytes()).map_err(ClientError::InvalidInput)?;
        config
            .login
            .read()
            .map_err(|LoginError(text)| ClientError::InvalidInput(text))?;

        let http_addresses = match http_addresses {
            Some(list) => parse_brokers(&list)?,
            None => Vec::new(),
        };
        Ok(ClientConfig {
            brokers: parse_brokers(&brokers)?,
            http_addresses,
            ..config
        })
    }
}

/// Converts a timeout to milliseconds.
pub(crate) fn timeout_to_ms(timeout: Duration) -> u64 {
    /// Replaces a timeout that does not fit. The current time can be added to it without an overflow.
    const ENDLESS_MS: u64 = u64::MAX / 2;

    u64::try_from(timeout.as_millis()).unwrap_or(ENDLESS_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_are_hosts_with_or_without_a_port() {
        let brokers = parse_brokers("a:7001, b ,[::1]:7002,[::1],10.0.0.1").expect("brokers");
        assert_eq!(
            brokers,
            [
                "a:7001",
                "b:7000",
                "[::1]:7002",
                "[::1]:7000",
                "10.0.0.1:7000"
            ]
        );
    }

    #[test]
    fn an_id_with_a_prefix_keeps_its_end_and_fits() {
        assert_eq!(prefixed("shop:", "cli-7"), "shop:cli-7");
        let prefix = format!("{}:", "k".repeat(64));
        let long = prefixed(&prefix, &format!("{}.turns.0123abcd", "😀".repeat(24)));
        assert!(
            long.starts_with(&prefix) && long.ends_with("😀.turns.0123abcd"),
            "{long}"
        );
        assert!(long.len() <= CLIENT_ID_BYTES_MAX);
    }

    #[test]
    fn an_invalid_broker_address_is_named() {
        for bad in [
            "a:",
            "a:x",
            "a:0",
            "a:70000",
            ":7000",
            "a:1:2",
            "[::1",
            "http://a:1",
            "a b",
        ] {
            let error = parse_brokers(&format!("ok:7000,{bad}")).expect_err(bad);
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("'{bad}' is not a broker address")),
                "{error}"
            );
        }
        for list in ["", "a:1,"] {
            assert!(
                parse_brokers(list)
                    .expect_err(list)
                    .to_string()
                    .contains("an empty entry")
            );
        }
    }
}
