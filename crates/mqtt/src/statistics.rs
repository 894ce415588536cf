//! The topics below `$SYS/broker/`, which health checks subscribe to. They have the names and the forms of Mosquitto's.
//!
//! They describe the broker that the client is connected to, so they are not stored in the log.

use std::time::Duration;

use aklight_store::StoreHandle;

use super::codec::reply::{OutgoingPublish, PacketEncoder};
use super::server::MqttServer;
use super::session::Session;
use super::topic_names::{FilterKind, parse_filter};

/// The time between two messages of a topic, as in Mosquitto.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// Appends a message with QoS 0 for each topic that the session has subscribed to. Returns whether there is one.
pub(super) fn publish(
    server: &MqttServer,
    handle: &StoreHandle,
    session: &Session,
    encoder: &mut PacketEncoder,
    out: &mut Vec<u8>,
) -> bool {
    let patterns: Vec<_> = session
        .subscriptions
        .keys()
        .filter(|filter| filter.starts_with("$SYS/"))
        .filter_map(|filter| parse_filter(filter).ok())
        .collect();
    if patterns.is_empty() {
        return false;
    }

    let statistics = [
        (
            "$SYS/broker/uptime",
            format!("{} seconds", server.started.elapsed().as_secs()),
        ),
        (
            "$SYS/broker/version",
            concat!("AKLight version ", env!("CARGO_PKG_VERSION")).to_owned(),
        ),
        (
            "$SYS/broker/clients/connected",
            server.connection_count().to_string(),
        ),
    ];

    let length = out.len();
    for (topic, payload) in statistics {
        let is_subscribed = patterns
            .iter()
            .any(|(kind, pattern)| *kind == FilterKind::Plain && pattern.matches(topic));
        let may_read = || {
            let acl = handle.principal().acl();
            acl.is_ok_and(|acl| acl.can_read(topic.as_bytes()))
        };
        if is_subscribed && may_read() {
            let packet = OutgoingPublish {
                flags: 0,
                id: None,
                topic,
                properties: Vec::new(),
                payload: payload.as_bytes(),
            };
            encoder.publish(out, packet);
        }
    }
    out.len() > length
}
