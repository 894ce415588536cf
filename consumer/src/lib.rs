//! AKLight's consumer: subscribes to topics, checks their samples against rules, and notifies users of problems.
//!
//! ```text
//! broker ─▶ Consumer ─▶ engine ─┬─▶ aklight-rules (pure): sample → change
//!    ▲                     │    ├─▶ alerts: one file with offsets, states, notifications
//!    └─ acknowledgements ──┘    ├─▶ aklight-notify: console, WhatsApp, webhook, e-mail
//!                               └─▶ alert_events: records under alerts/ and deliveries/
//! ```
//!
//! [`aklight_rules`] evaluates samples, [`alerts`] keeps the state, and [`aklight_notify`] sends notifications.
//! [`engine`] connects the three, and [`run()`] provides sockets, signals and the time. [`alerts`] describes how alerts
//! survive a crash without being lost or duplicated. [`alert_events`] stores their changes at a broker. [`watchdog`]
//! sends a notification when no rules are evaluated.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

pub mod alert_events;
pub mod alerts;
mod args;
pub mod engine;
pub mod lease;
pub mod manual_send;
mod run;
mod settings;
mod status;
mod stored_settings;
mod takeover;
mod user_files;
pub mod watchdog;

pub use args::ConsumerArgs;
pub use run::run;
pub use stored_settings::{CHANNELS_SUFFIX, has_stored_channel};
pub use user_files::{LoadError, check_rules, load_rules};
