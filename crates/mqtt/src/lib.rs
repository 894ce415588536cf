//! The server for MQTT 3.1, 3.1.1 and 5.0, as the OASIS standards define them.
//!
//! ```text
//! socket ─▶ codec ─▶ connection ─┬─ connect               the login, and session takeover (`session_owner`)
//!                                ├─ publish               PUBLISH into the store (`headers`, `topic_names`)
//!                                ├─ subscriptions         which new records the client gets
//!                                ├─ delivery              PUBLISH to the client, and the messages in flight
//!                                └─ shared_subscription   `$share/` groups
//! ```
//!
//! [`serve`] accepts clients on TCP ports, also with a `websocket`. [`serve_connection`] serves one client over any byte
//! stream.
//!
//! A `session` holds positions in the log, and never a message. It is saved in the cluster's metadata, so the client
//! can continue at any broker. One task serves a connection. `docs/reference/mqtt.md` describes the server for users.
// The futures of the store are nested more deeply than the default limit allows.
#![recursion_limit = "256"]

pub mod codec;
mod connect;
mod connection;
mod delivery;
mod headers;
mod publish;
mod reason;
mod server;
mod session;
mod session_owner;
mod shared_subscription;
mod statistics;
mod subscriptions;
mod topic_names;
mod websocket;

use std::sync::Arc;

use aklight_common::boxed;
use aklight_net::client_listener::ClientListener;
use aklight_net::framed;
pub use connection::serve_connection;
use futures_util::FutureExt as _;
pub use server::{MqttConfig, MqttServer};

/// Accepts MQTT clients until the broker shuts down.
#[boxed]
pub async fn serve(listener: ClientListener, server: Arc<MqttServer>) {
    let store = server.shared.store.clone();
    let serve = move |connection, _| {
        let server = server.clone();
        async move {
            let stopping = server.shared.store.stopping();
            let detected = stopping
                .run_until_cancelled(websocket::detect(connection, &server))
                .await;
            let Some(connection) = detected.transpose()? else {
                return Ok(());
            };
            serve_connection(connection, server).await
        }
        .boxed()
    };
    framed::serve(listener, store, "mqtt", Box::new(serve)).await;
}
