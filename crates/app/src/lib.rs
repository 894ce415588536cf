//! What AKLight's programs share: settings from flags, variables and files, logging, formatting, a circuit breaker,
//! keep-alive messages, and safe handling of files and ports.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

pub mod atomic_file;
pub mod circuit_breaker;
#[cfg(feature = "encryption")]
pub mod encryption;
pub mod file_mode;
pub mod format;
pub mod keep_alive;
pub mod logging;
pub mod name_service;
pub mod port_reservation;
pub mod settings;
