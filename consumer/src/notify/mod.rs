//! Notifies users and programs of alerts. Users are notified on the console, or by WhatsApp, webhook or e-mail.
//! Programs can subscribe to the alert events.
//!
//! [`render`] formats the texts. [`subject`] describes topics, `fields` describes the fields of payloads, and
//! `truncate` and `sanitize` adapt the texts to a service. [`console`] prints them. For each other channel, a
//! [`sender`] passes them to a delivery service (`notifier`): `whatsapp`, `webhook` or `email`. [`alert_events`]
//! records every change under `alerts/` and every delivery under `deliveries/`.
//!
//! The console is written at once. The other channels run in the background with bounded queues, and report what they
//! delivered.

pub mod alert_events;
mod channels;
pub mod console;
mod delivery;
mod email;
pub(crate) mod fields;
pub(crate) mod heartbeat;
mod http;
mod notifier;
pub mod render;
mod sanitize;
mod secret;
pub mod sender;
mod smtp;
pub(crate) mod sparkline;
mod stored;
pub mod subject;
mod truncate;
mod webhook;
pub(crate) mod whatsapp;

pub use channels::ChannelArgs;
pub use notifier::Notifier;
