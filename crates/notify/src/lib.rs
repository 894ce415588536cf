//! Notifies users of alerts: on the console, or by WhatsApp, webhook or e-mail.
//!
//! [`render`] formats the texts, and `truncate` and `sanitize` adapt them to a service. [`console`] prints them. For
//! each other channel, a [`sender`] passes the [`PendingNotification`]s to a delivery service ([`Notifier`]):
//! [`whatsapp`], `webhook` or `email`. [`ChannelArgs`] holds the settings of these services.
//!
//! The console is written at once. The other channels run in the background with bounded queues, and report what they
//! delivered. This crate stores nothing: the caller keeps a notification until it is reported as delivered.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

mod channels;
pub mod console;
mod delivery;
mod email;
pub mod heartbeat;
mod http;
mod notification;
mod notifier;
pub mod render;
mod retry_policy;
mod sanitize;
mod secret;
pub mod sender;
mod smtp;
mod stored;
mod truncate;
mod user_files;
mod webhook;
pub mod whatsapp;

pub use channels::ChannelArgs;
pub use notification::{
    Destination, GROUP_MAX, NOTIFICATIONS_MAX, PendingNotification, mask_number,
};
pub use notifier::Notifier;
pub use retry_policy::RetryPolicy;
pub use webhook::service_names;
