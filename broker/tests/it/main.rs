//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod auth_http;
mod auth_line;
mod clocks;
mod cluster;
mod compression;
mod failover;
mod faults;
mod http;
mod kafka_mqtt;
mod kill9;
mod long_term_history;
mod membership;
mod peer_port;
mod pipes;
mod proto;
mod protocol;
mod queues;
mod reads;
mod rest;
mod retention;
mod secure;
mod series;
mod single;
mod sparse_topics;
mod support;
mod unauthenticated;
