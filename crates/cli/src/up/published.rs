//! The addresses that `aklight serve` gives to clients when it runs in a container.
//!
//! A process cannot see at which address and ports the engine has published its own ports, so it must be given them.

use aklight_broker::config::{ListenerArgs, SecurityArgs, TlsMode};
use clap::Args;

/// Where the container's ports are published.
#[derive(Debug, Args)]
pub struct PublishedArgs {
    /// The address at which the engine publishes the ports. It becomes the default host in links, and for Kafka and
    /// MQTT clients
    #[arg(long, env = "AKLIGHT_PUBLISHED_HOST", value_name = "HOST")]
    published_host: Option<String>,
    /// The published port for Kafka clients
    #[arg(
        long,
        env = "AKLIGHT_PUBLISHED_KAFKA_PORT",
        requires = "published_host",
        value_name = "PORT"
    )]
    published_kafka_port: Option<u16>,
    /// The published port for MQTT clients
    #[arg(
        long,
        env = "AKLIGHT_PUBLISHED_MQTT_PORT",
        requires = "published_host",
        value_name = "PORT"
    )]
    published_mqtt_port: Option<u16>,
    /// The address that Connect in the web UI shows for MQTT [default: the published host and port]
    #[arg(long, env = "AKLIGHT_MQTT_ADVERTISE", value_name = "[HOST]:PORT")]
    pub mqtt_advertise: Option<String>,
}

impl PublishedArgs {
    /// Sets each address for clients that the user has not set. The web UI is published at `http_port`.
    pub fn set_defaults(
        &mut self,
        security: &mut SecurityArgs,
        listeners: &mut ListenerArgs,
        http_port: u16,
    ) {
        let Some(host) = self.published_host.as_deref() else {
            return;
        };

        let scheme = match security.tls {
            TlsMode::Required => "https",
            TlsMode::Optional => "http",
        };
        // Links use the name. Other clients get the address, because they may resolve the name to ::1.
        let url_host = if host == "127.0.0.1" {
            "localhost"
        } else {
            host
        };
        set_default(
            &mut security.public_url,
            format!("{scheme}://{url_host}:{http_port}"),
        );

        if let Some(port) = self.published_kafka_port {
            set_default(&mut listeners.kafka_advertise, format!("{host}:{port}"));
        }
        if let Some(port) = self.published_mqtt_port {
            set_default(&mut self.mqtt_advertise, format!("{host}:{port}"));
        }
    }
}

/// An empty setting counts as unset, because Compose passes unset variables as empty strings.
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
    fn addresses_follow_the_published_host_unless_they_are_set() {
        let ports = "--published-kafka-port=19092 --published-mqtt-port=1883";
        assert_eq!(addresses(""), ["", "", ""]);
        assert_eq!(
            addresses(&format!("--published-host=127.0.0.1 {ports}")),
            ["http://localhost:7070", "127.0.0.1:19092", "127.0.0.1:1883"]
        );
        assert_eq!(
            addresses(&format!(
                "--published-host=10.0.0.2 {ports} --tls=required --public-url="
            )),
            ["https://10.0.0.2:7070", "10.0.0.2:19092", "10.0.0.2:1883"]
        );

        let own = "--public-url=https://mon --kafka-advertise=kafka:1 --mqtt-advertise=:2";
        assert_eq!(
            addresses(&format!("--published-host=10.0.0.2 {ports} {own}")),
            ["https://mon", "kafka:1", ":2"]
        );
    }
}
