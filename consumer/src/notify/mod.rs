//! Notifies people and programs of alerts. People are notified on the console, or by WhatsApp, webhook
//! or e-mail. Programs can subscribe to the records about alerts.
//!
//! [`message`] writes the texts. [`about`] describes topics, [`fields`] describes the fields of payloads, and [`fit`]
//! and [`harmless`] adapt the texts to a service. [`console`] prints them. For each other channel, a [`sender`] hands
//! them to a delivery service ([`carrier`]): [`whatsapp`], [`webhook`] or [`email`]. [`announce`] records every change
//! under `alerts/` and every delivery under `deliveries/`.
//!
//! The console is written at once. The other channels run in the background with bounded queues, and report what they
//! delivered.

pub mod about;
pub mod announce;
pub mod carrier;
pub mod console;
pub mod email;
pub mod fields;
pub mod figures;
pub mod fit;
pub mod harmless;
pub mod heartbeat;
mod http;
pub mod letter;
pub mod message;
pub mod secret;
pub mod sender;
pub mod sparkline;
pub mod webhook;
pub mod whatsapp;

pub use channels::ChannelArgs;

mod channels;
