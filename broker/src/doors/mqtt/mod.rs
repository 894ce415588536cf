//! MQTT 3.1, 3.1.1 and 5.0 over TCP, as the OASIS standards define them.
//!
//! ```text
//! socket ─▶ packet ─▶ connection ─┬─ opening         CONNECT: the login, and taking over the session (`held`)
//!                                 ├─ inbox           PUBLISH into the store (`headers`, `names`)
//!                                 ├─ subscriptions   which new records the client gets
//!                                 ├─ delivery        PUBLISH to the client, and what is in flight (`reply`)
//!                                 └─ sharing         shared subscriptions
//! ```
//!
//! A `session` holds positions in the log, and never a message. It is saved in the cluster's metadata, so the client
//! can continue at any broker. One task serves a connection. `docs/mqtt.md` describes the door for users.

mod connection;
mod delivery;
mod door;
mod end;
mod headers;
mod held;
mod inbox;
mod names;
mod opening;
pub mod packet;
mod properties;
mod reason;
mod reply;
mod session;
mod sharing;
mod subscriptions;

use std::sync::Arc;

use crate::doors::framed::Port;

pub use connection::converse;
pub use door::MqttDoor;

/// Accepts MQTT clients until the broker shuts down.
pub async fn serve(port: Port, door: Arc<MqttDoor>) {
    let store = door.common.store.clone();
    port.serve(store, "mqtt", move |link, _| converse(link, door.clone())).await;
}
