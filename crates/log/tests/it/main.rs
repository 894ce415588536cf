//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod chunks;
mod compressed;
mod count;
mod disk_space;
mod driven;
mod faults;
mod format_compatibility;
mod golden;
mod inline_append;
mod log;
mod model;
mod pool;
mod repair;
mod repair_model;
mod roll;
mod support;
mod verify;
