//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]
#![allow(clippy::unwrap_used, reason = "tests")]

mod alert_events;
mod channels;
mod crash_recovery;
mod engine;
mod lease;
mod process;
mod rules;
mod support;
mod tls;
mod whatsapp;
mod working_day;
