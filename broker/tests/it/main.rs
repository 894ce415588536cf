//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]
#![recursion_limit = "256"]

mod auth_http;
mod auth_line;
mod clocks;
mod cluster;
mod compression;
mod consumers;
mod failover;
mod faults;
mod http;
mod kafka_mqtt;
mod kill9;
mod membership;
mod non_socket_connections;
mod peer_port;
mod proto;
mod protocol;
mod queues;
mod reads;
mod rest;
mod retention;
mod series;
mod single_broker;
mod sparse_topics;
mod streams;
mod streams_http;
mod support;
mod tls_and_auth_mode;
mod unauthenticated;
