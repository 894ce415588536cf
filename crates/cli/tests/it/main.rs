//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.

mod accounts;
mod alerts;
mod backup;
mod clients;
mod cluster;
mod commands;
mod compatibility;
mod docs;
mod login;
mod repair;
mod stored_data;
mod support;
mod top;
mod up;
mod verify;
mod work;
