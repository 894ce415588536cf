//! The client library that all programs of AKLight use, in several forms.
//!
//! | form | for | reconnects by itself |
//! |---|---|---|
//! | [`blocking::ProducerLink`] | programs with a poll loop and no runtime: the producer | yes |
//! | [`Producer`] | async programs that store records | yes |
//! | [`Consumer`] | async programs that follow topics: the consumer, `aklight tail` | yes |
//! | [`ConnectionPool`] | many tasks that each send a request and wait for its response: jobs | yes |
//! | [`Client`] | one request at a time: `aklight fetch`, `topics`, `cluster`, and workers of queues | no |
//!
//! Both producers use the same state machine without sockets (`pipeline`). Producers and subscriptions use
//! the same rule (`dialer`, [`Backoff`]) for which broker is tried next and when. [`Client`] uses the first broker of
//! the list that responds. The client guarantees:
//!
//! - *A reconnection neither loses nor duplicates a record.* A producer keeps each record until a broker has acknowledged it. After a reconnection the producer sends all unacknowledged records again, in order and under the same sequences. PRODUCE_ONCE lets the broker detect repeated records.
//! - *Temporary errors are retried, all others go to the caller.* After `busy` and `unavailable` the request is repeated after a pause ([`aklight_protocol::wire::ErrorCode::is_retryable`]).
//! - *Any broker can be used.* The client goes through the list by itself and resolves names again each time (`ProducerLink` does this only when an address has failed for half a minute). If a broker runs but cannot serve (it has no leader, or is cut off from the others), the client moves on to the next one. A change of broker, an outage and its end are each logged once (`connection_log`).
//! - *Nothing waits forever.* Connecting, replies and idle connections each have a timeout. Where a form waits for its caller, or for a broker to come back, its documentation states this.
//! - *A rejected login loses no record.* Every form reads its key and its certificates again for each connection ([`Login`]), and sends `AUTH` first. If a broker rejects the key, or rejects a registration or a subscription for lack of a permission, the forms that reconnect log this once and try again.
//!
//! The client does not support client certificates, and does not renew tokens.

pub mod backoff;
pub mod blocking;
pub mod config;
mod connection;
mod connection_log;
mod consumer;
mod dial;
mod dialer;
mod dns_cache;
mod error;
pub mod journal;
mod login;
mod nonblocking_socket;
mod offset_for_time;
mod pipeline;
mod pool;
mod producer;
mod queue;
mod socket;
mod stream;
mod tls;
pub mod types;

pub use backoff::Backoff;
pub use config::{BrokersError, ClientConfig, parse_brokers};
pub use connection::Client;
pub use consumer::{Consumer, ConsumerEvent};
pub use dial::can_connect;
pub use error::ClientError;
pub use login::{Credentials, Login, LoginArgs, LoginError};
pub use pool::ConnectionPool;
pub use producer::{DeliveryHandle, Producer};
pub use queue::QueueMessage;
pub use tls::TlsConfig;
pub use types::{
    BrokerInfo, ClusterInfo, FetchRequest, FetchResponse, Message, PartitionInfo, RecordMetadata,
    TopicCount,
};
