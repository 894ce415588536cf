//! The client library of AKLight, for async programs that use tokio.
//!
//! Describe the cluster and the login with [`ClientConfig::builder`], and create clients from the result:
//!
//! | client | purpose | after a lost connection |
//! |---|---|---|
//! | [`Producer`] | stores records exactly once | reconnects and sends them again |
//! | [`Consumer`] | follows topics | reconnects and continues where it was |
//! | [`QueueClient`] | sends, receives and acknowledges the messages of a queue | fails, then uses the next broker |
//! | `AdminClient` | manages streams, queues, accounts and the cluster over HTTP | tries the next broker if that is safe |
//! | [`Client`] | reads stored records and lists topics, over one connection | fails |
//!
//! Every operation fails with a [`ClientError`], and [`ClientError::is_retryable`] says whether to try again.
//!
//! # Features
//!
//! - `admin` (default): `AdminClient`.
//! - `clap`: `LoginArgs`, the flags with which AKLight's own programs log in.
//!
//! # Guarantees
//!
//! - *A reconnection neither loses nor duplicates a record.* A producer keeps each record until a broker has
//!   acknowledged it. After a reconnection the producer sends all unacknowledged records again, in order and under the
//!   same sequences. PRODUCE_ONCE lets the broker detect repeated records.
//! - *A producer or consumer retries temporary errors, and passes all others to the caller.*
//! - *Any broker can be used.* The client goes through the list by itself and resolves names again each time. If a
//!   broker runs but cannot serve (it has no leader, or is partitioned from the others), the client fails over to the
//!   next one. A failover, an outage and its end are each logged once, with `tracing`.
//! - *Nothing waits forever.* Connecting, replies and idle connections each have a timeout. Where a client waits for
//!   its caller, or for a broker to come back, its documentation states this.
//! - *A rejected login loses no record.* The key and the certificates are read again for each connection. If a broker
//!   rejects the key later, a producer or consumer logs this once and tries again.
//! - *A key never crosses a network in clear text*, unless [`ClientBuilder::allow_plaintext_auth`] is set.
//!
//! The client supports only Linux. It does not support client certificates, and does not renew tokens.

#[cfg(feature = "admin")]
mod admin;
#[doc(hidden)]
pub mod blocking;
mod config;
mod connection;
mod connection_log;
mod consumer;
mod dialer;
mod disconnect;
mod dns_cache;
mod error;
mod failover;
mod history;
#[doc(hidden)]
pub mod job_journal;
mod login;
mod login_error;
mod offset_for_time;
mod pipeline;
mod pool;
mod producer;
mod queue;
mod socket;
mod stream;
mod tls;
mod types;

#[cfg(feature = "admin")]
pub use admin::{
    AccountChange, AdminClient, Fault, HistoryOptions, OverviewOptions, QueueOptions, SearchOptions,
};
pub use aklight_common::queue::Receipt;
pub use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
pub use aklight_common::{BrokerId, Offset, PartitionId, Pattern, Topic};
#[cfg(feature = "admin")]
pub use aklight_protocol::api;
#[cfg(feature = "admin")]
pub use aklight_protocol::api::{
    CleanupPolicy, ConsumerKind, ConsumerReset, ConsumerSelector, ConsumerView, FieldChange,
    NewStream, PositionView, StreamPartitionView, StreamSettings, StreamSettingsPatch, StreamView,
    SubscriptionView,
};
pub use aklight_protocol::wire::{ErrorCode, HistoryScope, WireError};
pub use config::{Backoff, ClientBuilder, ClientConfig};
pub use connection::Client;
pub use consumer::{Consumer, ConsumerEvent};
pub use disconnect::DisconnectReason;
pub use error::ClientError;
pub use history::{HistoryRequest, HistoryRow, QuerySample, SampleDigest};
pub use login::Login;
#[cfg(feature = "clap")]
pub use login::args::LoginArgs;
pub use login_error::LoginError;
pub use producer::{DeliveryHandle, Producer};
pub use queue::{QueueClient, QueueMessage};
#[cfg(feature = "admin")]
pub use reqwest::Method;
pub use types::{
    BrokerInfo, ClusterInfo, FetchRequest, FetchResponse, Message, PartitionInfo, RecordMetadata,
    TopicCount,
};
// Hidden items serve AKLight's own programs, and may change in any release.
#[doc(hidden)]
pub use {
    config::{default_http_address, parse_brokers},
    consumer::ConsumerMode,
    failover::FailoverConnection,
    pool::ConnectionPool,
    stream::can_connect,
    types::ProducerRecord,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
