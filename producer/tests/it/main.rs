//! Tests of the real program: its processes, and the records that it sends to a broker.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod containers;
mod delivery;
mod engines;
mod processes;
mod support;
