//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::unwrap_used, reason = "tests")]

mod alert_events;
mod channels;
mod engine;
mod kills;
mod lease;
mod process;
mod rules;
mod support;
mod tls;
mod whatsapp;
mod working_day;
