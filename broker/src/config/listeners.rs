//! The settings of the Kafka and MQTT servers. Each server is disabled unless it is given an address.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use aklight_app::settings::with_default_unit;
use aklight_mqtt::MqttConfig;
use aklight_net::host_of;
use clap::Args;

/// The lowest limit on the size of an MQTT packet, which is about the size of MQTT's longest string.
const PACKET_BYTES_MIN: usize = 64 << 10;

/// The highest limit on the size of an MQTT packet. A connection holds a whole packet in memory.
const PACKET_BYTES_MAX: usize = 16 << 20;

/// The settings for Kafka and MQTT clients.
#[derive(Debug, Clone, Default, Args)]
pub struct ListenerArgs {
    /// Where Kafka clients connect, usually 127.0.0.1:9092; several addresses serve several networks [default: nowhere]
    #[arg(long, env = "AKLIGHT_LISTEN_KAFKA", value_name = "ADDR,…")]
    pub listen_kafka: Option<String>,

    /// For each address of --listen-kafka, the host:port at which its clients reach this broker [default: the host of
    /// --advertise or of the address, and its port]
    #[arg(long, env = "AKLIGHT_KAFKA_ADVERTISE", value_name = "HOST:PORT,…")]
    pub kafka_advertise: Option<String>,

    /// Where MQTT clients connect, usually 127.0.0.1:1883 [default: nowhere]
    #[arg(long, env = "AKLIGHT_LISTEN_MQTT", value_name = "ADDR,…")]
    pub listen_mqtt: Option<String>,

    /// The longest keep-alive that a client of MQTT 5 may use; a number means seconds, and 0 lets clients choose
    #[arg(long, env = "AKLIGHT_MQTT_MAX_KEEPALIVE", default_value_t = 0, value_name = "DURATION",
          value_parser = parse_keep_alive)]
    pub mqtt_max_keepalive: u16,

    /// The maximum size of an MQTT packet, from 64KiB to 16MiB
    #[arg(long, env = "AKLIGHT_MQTT_MAX_PACKET_SIZE", default_value = "2MiB", value_name = "SIZE",
          value_parser = parse_packet_size)]
    pub mqtt_max_packet_size: usize,

    /// The pages on other hosts that may use MQTT over WebSockets, as in `https://dashboard.example.com`, or * for all
    /// [default: none]
    #[arg(long, env = "AKLIGHT_MQTT_ORIGINS", value_name = "ORIGIN,…")]
    pub mqtt_origins: Option<String>,
}

/// The validated settings for Kafka and MQTT clients.
#[derive(Debug, Clone, Default)]
pub struct ListenerConfig {
    /// The addresses that Kafka clients connect to.
    pub kafka: Vec<SocketAddr>,
    /// The advertised `host:port` for each address in `kafka`. The list is empty if the user has given none.
    pub kafka_advertise: Vec<String>,
    /// The addresses that MQTT clients connect to.
    pub mqtt: Vec<SocketAddr>,
    /// The settings of the MQTT server.
    pub mqtt_server: MqttConfig,
}

impl ListenerArgs {
    /// Checks the settings, and adds their errors to `errors`.
    pub fn resolve(&self, errors: &mut Vec<String>) -> ListenerConfig {
        let mut addresses = |flag, list| {
            split_list(list)
                .filter_map(|text| parse_address(flag, text, errors))
                .collect()
        };
        let kafka: Vec<_> = addresses("--listen-kafka", self.listen_kafka.as_deref());
        let mqtt = addresses("--listen-mqtt", self.listen_mqtt.as_deref());

        let kafka_advertise: Vec<_> = split_list(self.kafka_advertise.as_deref())
            .map(str::to_owned)
            .collect();
        let listeners = split_list(self.listen_kafka.as_deref()).count();
        if !kafka_advertise.is_empty() && kafka_advertise.len() != listeners {
            let text = "--kafka-advertise needs one HOST:PORT for each address of --listen-kafka";
            errors.push(text.to_owned());
        }

        for endpoint in &kafka_advertise {
            let host = host_of(endpoint);
            let is_unspecified = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
            if port_of(endpoint).is_none() || host.is_empty() || is_unspecified {
                errors.push(format!(
                    "--kafka-advertise {endpoint}: clients cannot connect to that; write the name and the port under which they reach this broker, as in localhost:9092"
                ));
            }
        }

        let origins: Vec<_> = split_list(self.mqtt_origins.as_deref())
            .map(|origin| origin.trim_end_matches('/').to_owned())
            .collect();
        for invalid in origins.iter().filter(|origin| !is_valid_origin(origin)) {
            errors.push(format!("--mqtt-origins has '{invalid}': write a scheme and a host, as in https://dashboard.example.com"));
        }

        ListenerConfig {
            kafka,
            kafka_advertise,
            mqtt,
            mqtt_server: MqttConfig {
                keep_alive_max: self.mqtt_max_keepalive,
                packet_bytes_max: self.mqtt_max_packet_size,
                origins,
            },
        }
    }
}

fn is_valid_origin(origin: &str) -> bool {
    origin == "*"
        || origin
            .split_once("://")
            .is_some_and(|(_, host)| !host.contains('/'))
}

fn parse_packet_size(text: &str) -> Result<usize, &'static str> {
    let bytes = text
        .parse::<bytesize::ByteSize>()
        .ok()
        .and_then(|size| usize::try_from(size.0).ok());
    bytes
        .filter(|bytes| (PACKET_BYTES_MIN..=PACKET_BYTES_MAX).contains(bytes))
        .ok_or("write a size from 64KiB to 16MiB")
}

/// Returns the duration in seconds, the unit of MQTT.
fn parse_keep_alive(text: &str) -> Result<u16, &'static str> {
    humantime::parse_duration(&with_default_unit(text, "s"))
        .ok()
        .filter(|duration| duration.subsec_nanos() == 0)
        .and_then(|duration| duration.as_secs().try_into().ok())
        .ok_or("write whole seconds up to 65535s, as in 90s or 5m")
}

pub(super) fn split_list(list: Option<&str>) -> impl Iterator<Item = &str> {
    list.unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Returns the address for `HOST:PORT`, or adds the error to `errors`.
pub(super) fn parse_address(
    flag: &str,
    text: &str,
    errors: &mut Vec<String>,
) -> Option<SocketAddr> {
    let reason = match text.to_socket_addrs().map(|mut found| found.next()) {
        Ok(Some(address)) => return Some(address),
        Ok(None) => "the name has no address".to_owned(),
        Err(error) => {
            let port = text.parse::<u16>().unwrap_or(7000);
            format!("{error}; write HOST:PORT, as in 127.0.0.1:{port}")
        }
    };
    errors.push(format!("{flag} {text}: {reason}"));
    None
}

/// Returns the port of `HOST:PORT`, unless it is missing or 0.
pub(super) fn port_of(address: &str) -> Option<u16> {
    let (_, port) = address.rsplit_once(':')?;
    port.parse().ok().filter(|port| *port > 0)
}
