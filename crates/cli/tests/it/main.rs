//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod accounts;
mod alerts;
mod backup;
mod client_commands;
mod cluster;
mod command_line;
mod docs;
mod format_version;
mod login;
mod repair;
mod stream_readers;
mod streams;
mod support;
mod top;
mod up;
mod verify;
mod work;
