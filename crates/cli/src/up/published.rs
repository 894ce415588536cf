//! The name by which others reach `aklight serve`, and the address at which it accepts their connections.
//!
//! The two differ behind NAT, and only the first can be a DNS name. A process in a container cannot see at which
//! address and ports the engine has published its own ports, so it must be given those too.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use aklight_broker::config::{ListenerArgs, SecurityArgs, TlsMode, is_local};
use clap::Args;

/// How other hosts reach the server. An empty value counts as unset, because Compose passes unset variables so.
#[derive(Debug, Args)]
pub struct PublishedArgs {
    /// The DNS name or IP address by which other hosts reach this one: in links, in Add host, and for Kafka and MQTT
    /// clients. With it, all clients need a key or a login [default: --bind-address, if that is one address]
    #[arg(long, env = "AKLIGHT_PUBLIC_HOST", value_name = "HOST", value_parser = parse_public_host)]
    public_host: Option<String>,
    /// The IP address at which connections are accepted; in a container, that at which its ports are published. Unless
    /// it is 127.0.0.1, all clients need a key or a login [default: 0.0.0.0 with --public-host, otherwise 127.0.0.1]
    #[arg(long, env = "AKLIGHT_BIND_ADDRESS", value_name = "IP", value_parser = parse_bind_address)]
    bind_address: Option<BindAddress>,
    /// The port at which a container engine publishes that of Kafka
    #[arg(long, env = "AKLIGHT_PUBLISHED_KAFKA_PORT", value_name = "PORT")]
    published_kafka_port: Option<u16>,
    /// The port at which a container engine publishes that of MQTT
    #[arg(long, env = "AKLIGHT_PUBLISHED_MQTT_PORT", value_name = "PORT")]
    published_mqtt_port: Option<u16>,
    /// The address that Connect in the web UI shows for MQTT [default: --public-host, and the published port]
    #[arg(long, env = "AKLIGHT_MQTT_ADVERTISE", value_name = "[HOST]:PORT")]
    pub mqtt_advertise: Option<String>,
}

/// The value of `--bind-address`, or `None` if that is empty.
#[derive(Debug, Clone, Copy)]
struct BindAddress(Option<IpAddr>);

fn parse_bind_address(text: &str) -> Result<BindAddress, &'static str> {
    if text.is_empty() {
        return Ok(BindAddress(None));
    }
    match text.trim_matches(['[', ']']).parse() {
        Ok(address) => Ok(BindAddress(Some(address))),
        Err(_) => Err(
            "write an IP address of this host, or 0.0.0.0; a name belongs into AKLIGHT_PUBLIC_HOST",
        ),
    }
}

/// Returns the host as it is written in a URL.
fn parse_public_host(text: &str) -> Result<String, &'static str> {
    let unbracketed = text.trim_matches(['[', ']']);
    if unbracketed
        .parse()
        .is_ok_and(|address: IpAddr| address.is_unspecified())
    {
        return Err("no host can connect to this address; it belongs into AKLIGHT_BIND_ADDRESS");
    }
    if let Ok(address) = unbracketed.parse::<Ipv6Addr>() {
        return Ok(format!("[{address}]"));
    }

    if !text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    {
        return Err(
            "write only a DNS name or an IP address; a URL belongs into AKLIGHT_PUBLIC_URL",
        );
    }
    Ok(text.to_owned())
}

impl PublishedArgs {
    fn configured_public_host(&self) -> Option<&str> {
        self.public_host.as_deref().filter(|host| !host.is_empty())
    }

    fn configured_bind_address(&self) -> Option<IpAddr> {
        self.bind_address?.0
    }

    /// Returns the address of the listeners for which the user has set none.
    pub fn bind_address(&self) -> IpAddr {
        let default = match self.configured_public_host() {
            Some(host) if is_local(host) => Ipv4Addr::LOCALHOST.into(),
            Some(host) if host.starts_with('[') => Ipv6Addr::UNSPECIFIED.into(),
            Some(_) => Ipv4Addr::UNSPECIFIED.into(),
            None => Ipv4Addr::LOCALHOST.into(),
        };
        self.configured_bind_address().unwrap_or(default)
    }

    /// Whether `--bind-address` lets only this host connect, whatever the listeners are.
    pub fn is_bound_to_loopback(&self) -> bool {
        self.configured_bind_address()
            .is_some_and(|address| address.is_loopback())
    }

    /// Returns the host that clients are given, or `None` if the user has set neither it nor a bind address.
    fn client_host(&self) -> Option<String> {
        if let Some(host) = self.configured_public_host() {
            return Some(host.to_owned());
        }
        Some(match self.configured_bind_address()? {
            address if address.is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        })
    }

    /// Sets each address for clients that the user has not set, and requires authentication if there is a public host.
    /// The web UI is published at `http_port`.
    pub fn set_defaults(
        &mut self,
        security: &mut SecurityArgs,
        listeners: &mut ListenerArgs,
        http_port: u16,
    ) {
        let Some(host) = self.client_host() else {
            return;
        };

        // Even if only loopback is bound, a proxy may bring other hosts to that name.
        if self.configured_public_host().is_some() && !is_local(&host) && !security.insecure {
            security.require_auth = true;
        }

        let scheme = match security.tls {
            TlsMode::Required => "https",
            TlsMode::Optional => "http",
        };
        // Links use the name. Other clients get the address, because they may resolve the name to ::1.
        let url_host = if host == "127.0.0.1" {
            "localhost"
        } else {
            &host
        };
        set_default(
            &mut security.public_url,
            format!("{scheme}://{url_host}:{http_port}"),
        );

        let kafka_port = self
            .published_kafka_port
            .or(only_port(listeners.listen_kafka.as_deref()));
        if let Some(port) = kafka_port {
            set_default(&mut listeners.kafka_advertise, format!("{host}:{port}"));
        }
        let mqtt_port = self
            .published_mqtt_port
            .or(only_port(listeners.listen_mqtt.as_deref()));
        if let Some(port) = mqtt_port {
            set_default(&mut self.mqtt_advertise, format!("{host}:{port}"));
        }
    }
}

/// Returns the port of a list of listeners that has one address, unless that is a loopback address.
fn only_port(listeners: Option<&str>) -> Option<u16> {
    let address: SocketAddr = listeners?.parse().ok()?;
    (!address.ip().is_loopback()).then_some(address.port())
}

fn set_default(setting: &mut Option<String>, default: String) {
    if setting.as_deref().is_none_or(str::is_empty) {
        *setting = Some(default);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Settings {
        #[command(flatten)]
        published: PublishedArgs,
        #[command(flatten)]
        security: SecurityArgs,
        #[command(flatten)]
        listeners: ListenerArgs,
    }

    /// Returns the addresses of the web UI, Kafka and MQTT.
    fn addresses(flags: &str) -> [String; 3] {
        let mut settings = Settings::parse_from(format!("serve {flags}").split_whitespace());
        settings
            .published
            .set_defaults(&mut settings.security, &mut settings.listeners, 7070);
        [
            settings.security.public_url,
            settings.listeners.kafka_advertise,
            settings.published.mqtt_advertise,
        ]
        .map(Option::unwrap_or_default)
    }

    #[test]
    fn addresses_follow_the_public_host_unless_they_are_set() {
        let ports = "--published-kafka-port=19092 --published-mqtt-port=1883";
        assert_eq!(addresses(""), ["", "", ""]);
        assert_eq!(
            addresses(&format!("--public-host= --bind-address=127.0.0.1 {ports}")),
            ["http://localhost:7070", "127.0.0.1:19092", "127.0.0.1:1883"]
        );
        assert_eq!(
            addresses(&format!(
                "--bind-address=10.0.0.2 {ports} --tls=required --public-url="
            )),
            ["https://10.0.0.2:7070", "10.0.0.2:19092", "10.0.0.2:1883"]
        );

        let own = "--public-url=https://mon --kafka-advertise=kafka:1 --mqtt-advertise=:2";
        assert_eq!(
            addresses(&format!("--public-host=10.0.0.2 {ports} {own}")),
            ["https://mon", "kafka:1", ":2"]
        );
    }

    #[test]
    fn the_public_host_may_be_a_name_and_the_bind_address_may_not() {
        assert_eq!(
            addresses(
                "--public-host=mon.example.com --bind-address=10.0.0.2 --listen-kafka=0.0.0.0:9092"
            ),
            ["http://mon.example.com:7070", "mon.example.com:9092", ""]
        );
        assert_eq!(
            addresses("--public-host=fd00::1")[0],
            "http://[fd00::1]:7070"
        );

        for (flag, hint) in [
            ("--bind-address=mon.example.com", "AKLIGHT_PUBLIC_HOST"),
            ("--public-host=http://mon", "AKLIGHT_PUBLIC_URL"),
            ("--public-host=0.0.0.0", "AKLIGHT_BIND_ADDRESS"),
        ] {
            let error = Settings::try_parse_from(["serve", flag])
                .err()
                .expect("an error");
            assert!(error.to_string().contains(hint), "{error}");
        }
    }

    #[test]
    fn a_public_host_requires_authentication_even_behind_a_proxy() {
        for (flags, expected) in [
            ("--public-host=mon --bind-address=127.0.0.1", true),
            ("--public-host=mon --insecure", false),
            ("--public-host=localhost", false),
            ("--public-host= --bind-address=127.0.0.1", false),
        ] {
            let mut settings = Settings::parse_from(format!("serve {flags}").split_whitespace());
            settings
                .published
                .set_defaults(&mut settings.security, &mut settings.listeners, 7070);
            assert_eq!(settings.security.require_auth, expected, "{flags}");
        }
    }

    #[test]
    fn a_public_host_opens_the_listeners_unless_a_bind_address_is_set() {
        for (flags, expected) in [
            ("", "127.0.0.1"),
            ("--public-host=localhost", "127.0.0.1"),
            ("--public-host=mon --bind-address=", "0.0.0.0"),
            ("--public-host=mon --bind-address=10.0.0.2", "10.0.0.2"),
        ] {
            let settings = Settings::parse_from(format!("serve {flags}").split_whitespace());
            assert_eq!(
                settings.published.bind_address().to_string(),
                expected,
                "{flags}"
            );
        }
    }
}
