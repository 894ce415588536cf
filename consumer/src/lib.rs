//! AKLight's consumer: subscribes to topics, checks their samples against rules, and notifies people of problems.
//!
//! ```text
//! broker ─▶ Subscription ─▶ engine ─┬─▶ rules (pure): sample → change
//!    ▲                        │     ├─▶ alerts: one file with offsets, states, unsent messages
//!    └── acknowledgements ────┘     └─▶ notify: console, WhatsApp, webhook, e-mail, records
//!                                        under alerts/ and deliveries/
//! ```
//!
//! [`rules`] judges samples, which means that it checks them against the rules. [`alerts`] keeps the state, and
//! [`notify`] notifies people. [`engine`] connects the three, and [`run`](mod@run) provides sockets, signals and the
//! time. [`alerts`] describes how alerts survive a crash without being lost or repeated. [`replay`] tries rules on
//! stored records. [`watchdog`] notifies people when no rules are evaluated.

pub mod alerts;
mod args;
pub mod engine;
pub mod forgotten;
pub mod lease;
pub mod load;
pub mod notify;
pub mod replay;
pub mod retry;
pub mod rules;
pub mod run;
pub mod sample;
mod setup;
mod takeover;
pub mod watchdog;
pub mod watching;

pub use args::{ConsumerArgs, RetryArgs};
pub use load::check_rules;
pub use retry::alerts_retry;
pub use run::run;
