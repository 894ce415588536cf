//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod chunks;
mod compressed;
mod faults;
mod format_compatibility;
mod golden;
mod inline_append;
mod log;
mod model;
mod no_writer_thread;
mod repair;
mod repair_model;
mod support;
mod verify;
