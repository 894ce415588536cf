//! AKLight's consumer: subscribes to topics, checks their samples against rules, and notifies users of problems.
//!
//! ```text
//! broker ─▶ Consumer ─▶ engine ─┬─▶ rules (pure): sample → change
//!    ▲                        │     ├─▶ alerts: one file with offsets, states, notifications
//!    └── acknowledgements ────┘     └─▶ notify: console, WhatsApp, webhook, e-mail, records
//!                                        under alerts/ and deliveries/
//! ```
//!
//! [`rules`] evaluates samples, [`alerts`] keeps the state, and [`notify`] sends notifications. [`engine`] connects the
//! three, and [`run()`] provides sockets, signals and the time. [`alerts`] describes how alerts survive a crash without
//! being lost or duplicated. [`backtest`] tests rules on stored records. [`watchdog`] sends a notification when no
//! rules are evaluated.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

pub mod alerts;
mod args;
pub mod backtest;
pub mod engine;
pub mod lease;
pub mod manual_send;
pub mod notify;
pub mod preview;
pub mod removed_hosts;
pub mod rules;
mod run;
pub mod sample;
mod series;
mod settings;
pub mod status;
mod stored_settings;
mod takeover;
mod user_files;
pub mod watchdog;

pub use args::{ConsumerArgs, RetryArgs};
pub use manual_send::alerts_retry;
pub use run::run;
pub use stored_settings::{CHANNELS_SUFFIX, has_stored_channel};
pub use user_files::{LoadError, check_rules, load_rules};
